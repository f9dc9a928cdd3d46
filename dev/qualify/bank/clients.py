"""Transactional producers, readers and value formats, all from third-party clients."""

import json
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from pathlib import Path
from threading import Event
from typing import Any

import tools
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from klamm_nodes import wait_until

from .sites import PATIENCE_S, POLL_S, Site

PARTITIONS = 3
# How long a client blocks before it checks whether it should stop.
STEP_S = 0.5
CONNECTION = {"log_level": 0, "retry.backoff.ms": 10, "retry.backoff.max.ms": 100}
# A new cluster returns these until it has created and loaded the topic of the groups' offsets.
COORDINATOR_ERRORS = [
    KafkaError.NOT_COORDINATOR,
    KafkaError.COORDINATOR_NOT_AVAILABLE,
    KafkaError.COORDINATOR_LOAD_IN_PROGRESS,
]

Value = dict[str, int]


class StoppedError(Exception):
    """A client was stopped while it waited for the cluster."""


class PythonProducer:
    """librdkafka, which uses transaction version 1."""

    def __init__(self, site: Site, name: str, stopped: Event, timeout_s: int = PATIENCE_S) -> None:
        settings = {"transactional.id": name, "transaction.timeout.ms": 1000 * timeout_s, "linger.ms": 2}
        self._producer = Producer({"bootstrap.servers": site.address, **CONNECTION, **settings})
        self._stopped = stopped
        # The client looks for its coordinator only twice a second while it has no connection.
        self._producer.list_topics(timeout=PATIENCE_S)
        self._complete(self._producer.init_transactions)

    def begin(self) -> None:
        self._producer.begin_transaction()

    def send(self, topic: str, partition: int, key: bytes, value: bytes) -> None:
        self._producer.produce(topic, value, key, partition)

    def send_offsets(self, offsets: list[TopicPartition], consumer: Consumer) -> None:
        group = consumer.consumer_group_metadata()
        self._complete(lambda timeout_s: self._producer.send_offsets_to_transaction(offsets, group, timeout_s))

    def flush(self) -> None:
        for _ in self._steps():
            if self._producer.flush(STEP_S) == 0:
                return

    def commit(self) -> None:
        self._complete(self._producer.commit_transaction)

    def abort(self) -> None:
        self._complete(self._producer.abort_transaction)

    def _complete(self, call: Callable[[float], object]) -> None:
        for _ in self._steps():
            try:
                call(STEP_S)
            except KafkaException as error:
                if not error.args[0].retriable():
                    raise
            else:
                return

    def _steps(self) -> Iterator[None]:
        deadline = time.monotonic() + PATIENCE_S
        while not self._stopped.is_set():
            assert time.monotonic() < deadline, f"a producer has waited for {PATIENCE_S} s"
            yield
        raise StoppedError


class JavaProducer:
    """Kafka's own producer, which uses transaction version 2. RemoteProducer.java carries out each call."""

    @staticmethod
    def compile() -> None:
        source = Path(__file__).with_name("RemoteProducer.java")
        subprocess.run(["javac", "-proc:none", "-cp", f"{tools.kafka_libraries()}/*", "-d", ".", source], check=True)

    def __init__(self, site: Site, name: str) -> None:
        options = ["-Xmx100m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", tools.JAVA_LOGGING]
        command = ["java", *options, "-cp", f".:{tools.kafka_libraries()}/*", "RemoteProducer", site.address, name]
        self._log = f"{site.name}-java.log"
        with open(self._log, "w") as log:
            self._child = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, bufsize=0
            )

    def begin(self) -> None:
        self._call("begin")

    def send(self, topic: str, partition: int, key: bytes, value: bytes) -> None:
        self._call(f"send {topic} {partition} {key.hex()} {value.hex()}")

    def flush(self) -> None:
        self._call("flush")

    def commit(self) -> None:
        self._call("commit")

    def abort(self) -> None:
        self._call("abort")

    def kill(self) -> None:
        self._child.kill()
        self._child.wait()

    def _call(self, line: str) -> None:
        assert self._child.stdin is not None and self._child.stdout is not None
        self._child.stdin.write(f"{line}\n".encode())
        assert self._child.stdout.readline() == b"done\n", f"the Java producer has failed; see {self._log}"


class JsonFormat:
    def encode(self, topic: str, value: Value) -> bytes:
        return json.dumps(value).encode()

    def decode(self, topic: str, data: bytes) -> Value:
        return dict(json.loads(data))


class AvroFormat:
    """Registers a schema for each new set of fields. An instance belongs to one thread."""

    def __init__(self, site: Site) -> None:
        self._registry = SchemaRegistryClient({"url": site.registry, "max.retries": 0})
        self._serializers: dict[tuple[str, ...], Any] = {}
        self._deserializer = AvroDeserializer(self._registry)

    def encode(self, topic: str, value: Value) -> bytes:
        key = (topic, *value)
        if key not in self._serializers:
            fields = [{"name": name, "type": "int", "default": 0} for name in value]
            schema = json.dumps({"type": "record", "name": "Entry", "fields": fields})
            self._serializers[key] = AvroSerializer(self._registry, schema)
        return bytes(self._serializers[key](value, SerializationContext(topic, MessageField.VALUE)))

    def decode(self, topic: str, data: bytes) -> Value:
        return dict(self._deserializer(data, SerializationContext(topic, MessageField.VALUE)))


def value_format(site: Site, is_avro: bool) -> JsonFormat | AvroFormat:
    return AvroFormat(site) if is_avro else JsonFormat()


class Reader:
    """Reads the committed records of all partitions of some topics, from the group's offsets or from the start."""

    def __init__(self, site: Site, topics: Iterable[str], group: str | None = None) -> None:
        settings = {
            "group.id": group or "reader",
            "isolation.level": "read_committed",
            "auto.offset.reset": "error",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "fetch.wait.max.ms": 50,
        }
        self.consumer = Consumer({"bootstrap.servers": site.address, **CONNECTION, **settings})
        self._unfinished = {(topic, partition) for topic in topics for partition in range(PARTITIONS)}
        partitions = [TopicPartition(topic, partition, OFFSET_BEGINNING) for topic, partition in self._unfinished]
        if group:
            partitions = wait_until("the group has a coordinator", lambda: self._committed(partitions), PATIENCE_S)
        self.consumer.assign(partitions)

    def poll(self, count: int) -> list[Message]:
        records = []
        for message in self.consumer.consume(count, POLL_S):
            if (error := message.error()) is None:
                records.append(message)
            elif error.code() == KafkaError._PARTITION_EOF:
                self._unfinished.discard((message.topic(), message.partition()))
            else:
                raise KafkaException(error)
        return records

    def to_end(self) -> list[Message]:
        records = []
        deadline = time.monotonic() + PATIENCE_S
        while self._unfinished:
            assert time.monotonic() < deadline, f"cannot read to the end of {sorted(self._unfinished)}"
            records += self.poll(10_000)
        return records

    def close(self) -> None:
        self.consumer.close()

    def _committed(self, partitions: list[TopicPartition]) -> list[TopicPartition]:
        try:
            positions = self.consumer.committed(partitions, PATIENCE_S)
        except KafkaException as error:
            if error.args[0].code() not in COORDINATOR_ERRORS:
                raise
            return []

        assert not any(position.error for position in positions), f"cannot read the group's offsets: {positions}"
        return [
            position if position.offset >= 0 else TopicPartition(position.topic, position.partition, OFFSET_BEGINNING)
            for position in positions
        ]


def read(site: Site, topics: Iterable[str]) -> list[Message]:
    with closing(Reader(site, topics)) as reader:
        return reader.to_end()
