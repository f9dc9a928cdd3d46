# A cluster of three Klamm nodes, which keeps serving while one of them is down. Nothing requires authentication, so the ports are
# published on this machine's loopback interface only.
#
#                   from this machine                                  from other services
#   Kafka           127.0.0.1:19092,127.0.0.1:29092,127.0.0.1:39092    klamm-1:9092,klamm-2:9092,klamm-3:9092
#   Console         http://localhost:8080
name: klamm-cluster

x-node: &node
  image: ${KLAMM_IMAGE_NAME:-klamm:0.4.0}
  # A node is healthy once it has caught up, so `docker compose up --wait` shows when the next one may restart.
  healthcheck:
    test: [CMD, klamm, probe, --synced]
    interval: 2s
    start_period: 5m
  stop_grace_period: 2m

x-environment: &environment
  CLUSTER_ID: KlammComposeCluster00A
  KAFKA_PROCESS_ROLES: broker,controller
  KAFKA_CONTROLLER_QUORUM_BOOTSTRAP_SERVERS: klamm-1:9093,klamm-2:9093,klamm-3:9093
  KAFKA_LISTENERS: INTERNAL://:9092,CONTROLLER://:9093,HOST://:9094
  KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: INTERNAL:PLAINTEXT,CONTROLLER:PLAINTEXT,HOST:PLAINTEXT
  KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
  KAFKA_INTER_BROKER_LISTENER_NAME: INTERNAL
  KAFKA_DEFAULT_REPLICATION_FACTOR: 3
  KAFKA_MIN_INSYNC_REPLICAS: 2
  KAFKA_KLAMM_CONSOLE_ANONYMOUS: full
  KAFKA_KLAMM_HTTP_HOSTS: localhost,klamm-1,klamm-2,klamm-3

services:
  klamm-1:
    <<: *node
    ports:
      - 127.0.0.1:19092:9094
      - 127.0.0.1:8080:8080
    environment:
      <<: *environment
      KAFKA_NODE_ID: 1
      KAFKA_ADVERTISED_LISTENERS: INTERNAL://klamm-1:9092,HOST://127.0.0.1:19092
    volumes:
      - data-1:/var/lib/klamm

  klamm-2:
    <<: *node
    ports:
      - 127.0.0.1:29092:9094
    environment:
      <<: *environment
      KAFKA_NODE_ID: 2
      KAFKA_ADVERTISED_LISTENERS: INTERNAL://klamm-2:9092,HOST://127.0.0.1:29092
    volumes:
      - data-2:/var/lib/klamm

  klamm-3:
    <<: *node
    ports:
      - 127.0.0.1:39092:9094
    environment:
      <<: *environment
      KAFKA_NODE_ID: 3
      KAFKA_ADVERTISED_LISTENERS: INTERNAL://klamm-3:9092,HOST://127.0.0.1:39092
    volumes:
      - data-3:/var/lib/klamm

volumes:
  data-1:
  data-2:
  data-3:
