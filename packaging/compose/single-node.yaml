# One Klamm node for development, with the console and the schema registry. Nothing requires authentication, so the ports are
# published on this machine's loopback interface only.
#
#                   from this machine        from other services
#   Kafka           127.0.0.1:9092           klamm:19092
#   Console         http://localhost:8080
#   Registry        http://localhost:8081    http://klamm:8081
name: klamm

services:
  klamm:
    image: ${KLAMM_IMAGE_NAME:-klamm:0.4.0}
    ports:
      - 127.0.0.1:9092:9092
      - 127.0.0.1:8080:8080
      - 127.0.0.1:8081:8081
    environment:
      KAFKA_LISTENERS: HOST://:9092,INTERNAL://:19092
      KAFKA_ADVERTISED_LISTENERS: HOST://127.0.0.1:9092,INTERNAL://klamm:19092
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: HOST:PLAINTEXT,INTERNAL:PLAINTEXT
      KAFKA_KLAMM_REGISTRY_LISTENER: ":8081"
      KAFKA_KLAMM_CONSOLE_ANONYMOUS: full
      KAFKA_KLAMM_HTTP_HOSTS: localhost,klamm
    volumes:
      - data:/var/lib/klamm
    stop_grace_period: 2m

volumes:
  data:
