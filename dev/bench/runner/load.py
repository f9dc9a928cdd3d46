"""Puts load on a cluster with librdkafka: through kcat in bulk, and otherwise through Python.

Every function checks that all of its records were acknowledged or read.
"""

import json
import os
import random
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from confluent_kafka import KafkaError, KafkaException, Message, Producer
from confluent_kafka.admin import AdminClient, NewTopic, PartitionMetadata
from nodes import KAFKA_TOPIC_SETTINGS, STEP_TIMEOUT_S, MeasuredCluster, knows
from tools import BenchmarkError

BULK_SETTINGS = ["acks=all", "linger.ms=5", "batch.size=65536", "socket.nagle.disable=true"]
# With its default limits, librdkafka pauses for a second whenever its queue is full.
FETCH_SETTINGS = ["queued.min.messages=10000000", "queued.max.messages.kbytes=2097151"]
STEADY_RATE = 500
# The first records of a new producer also wait for its metadata and its connection.
STEADY_SKIPPED_COUNT = 100


@dataclass(frozen=True)
class Input:
    """A file with one record per line."""

    path: Path
    count: int
    record_bytes: int

    @classmethod
    def create(cls, directory: Path, count: int, record_bytes: int) -> Input:
        """Write events that resemble JSON, and that compress to between a quarter and a half."""
        path = directory / f"input-{count}-{record_bytes}"
        generator = random.Random(0)
        words = [generator.randbytes(generator.randint(2, 5)).hex() for _ in range(200)]

        def line() -> bytes:
            events = [
                {"id": generator.getrandbits(32), "page": generator.choice(words), "status": "shown"}
                for _ in range(record_bytes // 40)
            ]
            return json.dumps(events).encode()[:record_bytes].ljust(record_bytes) + b"\n"

        # No batch is large enough to hold a line twice.
        lines = [line() for _ in range(min(count, 5_000))]
        with path.open("wb") as file:
            file.writelines(lines[index % len(lines)] for index in range(count))
        return cls(path, count, record_bytes)


class Admin:
    """Creates, deletes and describes topics for one column of the table, which is the cluster's by default."""

    def __init__(self, cluster: MeasuredCluster, product: str | None = None) -> None:
        self.cluster = cluster
        self.product = product or cluster.product
        self.client = AdminClient({"bootstrap.servers": cluster.running_bootstrap(), "log_level": 0})
        cluster.wait_until("all brokers are listed", lambda: self.broker_count() == len(cluster.running()), 0.05)

    def broker_count(self) -> int:
        try:
            return len(self.client.list_topics("_none", timeout=5).brokers)
        except KafkaException:
            return 0

    def partitions(self) -> list[PartitionMetadata]:
        try:
            topics = self.client.list_topics(timeout=10).topics.values()
        except KafkaException:
            return []
        return [partition for it in topics for partition in it.partitions.values()]

    def leader(self, topic: str) -> int:
        """Return the node that leads the topic's first partition."""
        return int(self.client.list_topics(topic, STEP_TIMEOUT_S).topics[topic].partitions[0].leader)

    def create(self, topic: str, partition_count: int) -> None:
        request = [NewTopic(topic, partition_count, config=KAFKA_TOPIC_SETTINGS.get(self.product, {}))]
        timeouts = {"operation_timeout": STEP_TIMEOUT_S, "request_timeout": STEP_TIMEOUT_S}
        self.client.create_topics(request, **timeouts)[topic].result()

    @contextmanager
    def topic(self, name: str, partition_count: int) -> Iterator[str]:
        """Create a topic that is ready for records, and delete it at the end of the block."""
        self.create(name, partition_count)
        write_to_each(self.cluster, [name], partition_count)
        yield name
        self.client.delete_topics([name])[name].result()
        # Deleting gigabytes takes seconds, which must not overlap the next measurement.
        self.cluster.wait_until(f"the files of {name} are deleted", lambda: not self.cluster.has_files(name), 0.05)


def kcat(bootstrap: str, topic: str, settings: Sequence[str], *arguments: object) -> list[str]:
    command = ["kcat", "-q", "-b", bootstrap, "-t", topic, *(f"-X{it}" for it in settings)]
    return [*command, *map(str, arguments)]


def run_client(command: Sequence[str]) -> None:
    """Run a client, and return as soon as it exits. `subprocess.run` polls every 50 ms if it has a timeout."""
    timed_out = threading.Event()
    with subprocess.Popen(command) as client:

        def time_out() -> None:
            timed_out.set()
            client.kill()

        watchdog = threading.Timer(STEP_TIMEOUT_S, time_out)
        watchdog.start()
        try:
            status = client.wait()
        finally:
            watchdog.cancel()
    if status != 0 and timed_out.is_set():
        raise subprocess.TimeoutExpired(command, STEP_TIMEOUT_S)
    if status != 0:
        raise subprocess.CalledProcessError(status, command)


def produce(bootstrap: str, topic: str, records: Input, settings: Sequence[str] = ()) -> None:
    """Send all records. kcat fails if one of them is not acknowledged."""
    command = kcat(bootstrap, topic, [*BULK_SETTINGS, *settings], "-P", "-l", records.path)
    run_client(command)


def fetch(bootstrap: str, topic: str, count: int, settings: Sequence[str] = ()) -> None:
    """Read records from the beginning. kcat ends only when it has received `count` of them."""
    arguments = ["-C", "-o", "beginning", "-c", count, "-f", ""]
    command = kcat(bootstrap, topic, [*FETCH_SETTINGS, *settings], *arguments)
    run_client(command)


@contextmanager
def producing(bootstrap: str, topic: str, records: Input) -> Iterator[None]:
    """Send the records at full speed, over and over, until the end of the block."""
    with (
        subprocess.Popen(kcat(bootstrap, topic, BULK_SETTINGS, "-P"), stdin=subprocess.PIPE) as client,
        subprocess.Popen(["cat", *[records.path] * 100], stdout=client.stdin) as source,
    ):
        try:
            yield
            if client.poll() is not None or source.poll() is not None:
                raise BenchmarkError("the bulk producer ended early")
        finally:
            source.kill()
            client.kill()


class TimedProducer:
    """A producer that records the latency of each record."""

    def __init__(self, cluster: MeasuredCluster, linger_ms: int) -> None:
        self.latencies_s: list[float] = []
        settings = {"bootstrap.servers": cluster.running_bootstrap(), "acks": "all", "linger.ms": linger_ms}
        settings |= {"message.timeout.ms": STEP_TIMEOUT_S * 1000, "log_level": 0}
        self.client = Producer(settings | {"socket.nagle.disable": True, "on_delivery": self.on_delivery})

    def on_delivery(self, error: KafkaError | None, message: Message) -> None:
        if error:
            raise BenchmarkError(f"a record for {message.topic()} failed: {error}")
        self.latencies_s.append(message.latency())


def write_to_each(cluster: MeasuredCluster, topics: Sequence[str], partition_count: int) -> None:
    """Write one record to each partition, and wait for all acknowledgements."""
    # librdkafka fails its records if one node does not know a topic that another one has described.
    last = topics[-1]
    cluster.wait_until(f"all nodes know {last}", lambda: all(knows(node, last) for node in cluster.running()), 0.02)
    producer = TimedProducer(cluster, 5)
    for topic in topics:
        # Otherwise the producer would look the topic up only at its next scan, once a second.
        producer.client.list_topics(topic, STEP_TIMEOUT_S)
        for partition in range(partition_count):
            producer.client.produce(topic, b"first", partition=partition)
        producer.client.poll(0)
    producer.client.flush()


def produce_steadily(cluster: MeasuredCluster, topic: str, duration_s: float) -> list[float]:
    """Send 1 KiB records at a fixed rate, however slow the broker is, and return their latencies."""
    producer = TimedProducer(cluster, 0)
    producer.client.list_topics(topic, STEP_TIMEOUT_S)
    started_s = time.monotonic()
    for index in range(steady_count(duration_s)):
        while (wait_s := started_s + index / STEADY_RATE - time.monotonic()) > 0:
            producer.client.poll(max(wait_s, 0.001))
        producer.client.produce(topic, bytes(1024), partition=0)
    producer.client.flush()
    return producer.latencies_s[STEADY_SKIPPED_COUNT:]


def steady_count(duration_s: float) -> int:
    return int(duration_s * STEADY_RATE) + STEADY_SKIPPED_COUNT


@contextmanager
def flushing_steadily(path: Path, duration_s: float) -> Iterator[Future[list[float]]]:
    """Run `flush_steadily` in another process, during the block."""
    with ProcessPoolExecutor(1) as executor:
        yield executor.submit(flush_steadily, path, duration_s)


def flush_steadily(path: Path, duration_s: float) -> list[float]:
    """Do the least that a broker must do for `produce_steadily`: append what is due, and flush it.

    As there, the latency of a record counts from the time at which it was due.
    """
    latencies_s: list[float] = []
    with path.open("wb", buffering=0) as file:
        started_s = time.monotonic()
        while (done := len(latencies_s)) < steady_count(duration_s):
            was_idle = (wait_s := started_s + done / STEADY_RATE - time.monotonic()) > 0
            time.sleep(max(wait_s, 0))
            woken_s = time.monotonic()
            count = max(1, int((woken_s - started_s) * STEADY_RATE) + 1 - done)
            file.write(bytes(1024 * count))
            os.fdatasync(file.fileno())
            ended_s = time.monotonic()
            # The time by which a sleep overruns is not the disk's.
            due_s = (woken_s if was_idle else started_s + (done + it) / STEADY_RATE for it in range(count))
            latencies_s += [ended_s - it for it in due_s]
    path.unlink()
    return latencies_s[STEADY_SKIPPED_COUNT:]
