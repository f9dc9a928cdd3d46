import sys

from testcontainers.community.kafka import KafkaContainer

with KafkaContainer("klamm-kafka:8.0.0").with_kraft() as kafka:
    print(kafka.get_bootstrap_server(), flush=True)
    sys.stdin.read()
