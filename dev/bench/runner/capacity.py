"""The `capacity` group: one node on one core, and a producer of pre-encoded requests on another.

Kafka's own clients cost more than a broker does, so they cannot show how much a broker can take.
"""

import os
import select
import socket
import struct
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from itertools import count
from typing import Literal, NamedTuple

import consumer
from java_workloads import PROBE_COUNT, Rates, record_count
from load import Admin
from meter import add_rates, measuring_cpu
from nodes import STEP_TIMEOUT_S, MeasuredCluster
from report import RATE, Row
from scaling import messages, wire
from tools import BenchmarkError
from workloads import TOPIC_NUMBERS, WRITTEN, Samples, settle

PRODUCER_BUSY = "CPU of the producer, % of its core"
CONSUMER_BUSY = "CPU of the consumer, % of its core"
PEAK_MEMORY = "Peak memory, MiB"
# The positions of fields in a record batch. The checksum covers everything after itself.
CRC_START, CRC_END = 17, 21
SEQUENCE_START, SEQUENCE_END = 53, 57
# A response of Produce v7 has this many bytes besides the topic's name and the partitions' entries.
RESPONSE_HEAD_BYTES, RESPONSE_TAIL_BYTES = 18, 4
ENTRY_BYTES = 30
# This is the low byte of the error code in an entry. No error code is a multiple of 256.
ENTRY_ERROR = 5


class Shape(NamedTuple):
    """A request has `batch_count` batches for different partitions, and `window` requests are in flight.

    A current consumer reads the records as they arrive, and a late one reads them after the producer has ended.
    """

    name: str
    batch_count: int
    records_per_batch: int
    record_bytes: int
    partition_count: int
    connection_count: int
    window: int
    consumer: Literal["current", "late"] | None = None


FULL = Shape("60 batches of 15 records", 60, 15, 1024, 120, connection_count=1, window=5)
SHAPES = {
    "capacity-full": FULL,
    "capacity-large": Shape("4 batches of 120 records", 4, 120, 1024, 4, connection_count=1, window=5),
    "capacity-spread": Shape("60 of 1,200 partitions", 60, 15, 1024, 1200, connection_count=1, window=5),
    "capacity-small": Shape("10 batches of 1 record", 10, 1, 1024, 100, connection_count=8, window=5),
    "capacity-single": Shape("1 record of 100 B", 1, 1, 100, 1, connection_count=64, window=1),
    "capacity-current": FULL._replace(name=f"{FULL.name}, with a current consumer", consumer="current"),
    "capacity-late": FULL._replace(name="a late consumer of 120 partitions", consumer="late"),
}


def broker_core() -> int:
    return min(os.sched_getaffinity(0))


def client_core() -> int:
    return max(os.sched_getaffinity(0))


@dataclass(frozen=True)
class Capacity:
    """Produces at full speed for about `duration_s`."""

    rates: Rates
    duration_s: float
    label: str
    shape: Shape

    def __call__(self, admin: Admin) -> Samples:
        key = (self.label, admin.product)
        if key not in self.rates:
            self.measure(admin, PROBE_COUNT)
        stored_bytes = self.shape.record_bytes + wire.BATCH_HEADER_BYTES // self.shape.records_per_batch
        return self.measure(admin, record_count(admin.cluster, self.rates[key], self.duration_s, stored_bytes))

    def measure(self, admin: Admin, wanted_count: int) -> Samples:
        cluster = admin.cluster
        shape = self.shape
        records_per_turn = shape.connection_count * shape.batch_count * shape.records_per_batch
        request_count = max(shape.window, wanted_count // records_per_turn)
        total = request_count * records_per_turn

        with admin.topic(f"capacity-{next(TOPIC_NUMBERS)}", shape.partition_count) as topic, ExitStack() as stack:
            producers = [
                stack.enter_context(closing(Producer(cluster, topic, shape, request_count, number)))
                for number in range(shape.connection_count)
            ]
            if shape.consumer:
                port = cluster.nodes[0].port
                consume = stack.enter_context(consumer.prepare(client_core(), port, topic, shape.partition_count))
            # Each partition got a record when the topic was created.
            stored_count = total + shape.partition_count

            settle(total * shape.record_bytes)
            cluster.reset_peak_memory()
            written_before = cluster.written_bytes()
            with measuring_cpu(cluster, self.label, total) as samples, on_last_core():
                own_before_s = time.thread_time()
                started_s = time.monotonic()
                consumer_cpu_s = consume(stored_count) if shape.consumer == "current" else None
                drive(producers)
                if consumer_cpu_s:
                    # The consumer would wait in vain for a batch that was refused.
                    check_responses(producers)
                    consumer_cpu_s.result()
                elapsed_s = time.monotonic() - started_s
                own_s = time.thread_time() - own_before_s
            check_responses(producers)

            written_bytes = cluster.written_bytes() - written_before
            add_rates(samples, self.label, total, elapsed_s)
            samples[Row(self.label, WRITTEN)] = written_bytes / cluster.replica_bytes(topic)
            samples[Row(self.label, PEAK_MEMORY)] = cluster.resident_mib("VmHWM")
            samples[Row(self.label, PRODUCER_BUSY)] = 100 * own_s / elapsed_s
            if consumer_cpu_s:
                samples[Row(self.label, CONSUMER_BUSY)] = 100 * consumer_cpu_s.result() / elapsed_s

            if shape.consumer == "late":
                samples = self.measure_late(cluster, consume, stored_count)
        self.rates[self.label, admin.product] = total / elapsed_s
        return samples

    def measure_late(self, cluster: MeasuredCluster, consume: Callable[[int], Future[float]], total: int) -> Samples:
        cluster.reset_peak_memory()
        with measuring_cpu(cluster, self.label, total) as samples:
            started_s = time.monotonic()
            consumer_cpu_s = consume(total).result()
            elapsed_s = time.monotonic() - started_s
        return {
            Row(self.label, RATE): total / elapsed_s / 1000,
            **samples,
            Row(self.label, PEAK_MEMORY): cluster.resident_mib("VmHWM"),
            Row(self.label, CONSUMER_BUSY): 100 * consumer_cpu_s / elapsed_s,
        }


class Producer:
    """An idempotent producer with one connection. During a run it only counts the bytes of the responses."""

    def __init__(self, cluster: MeasuredCluster, topic: str, shape: Shape, request_count: int, number: int) -> None:
        self.connection = wire.Connection(cluster.nodes[0].port)
        self.state = wire.ProducerState(-1, -1, 0)
        cluster.wait_until("a producer has an id", self.obtain_id, 0.02)

        # With a timeout of its own, Python would call `poll` before each send and receive.
        self.socket = self.connection.socket
        self.socket.settimeout(None)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.pack("ll", STEP_TIMEOUT_S, 0))

        self.shape = shape
        self.request_count = request_count
        self.sent_count = 0
        batches = Batches(self.state, shape)
        self.requests = requests(batches, request_parts(topic, shape, batches.template, number), shape)
        self.head_bytes = RESPONSE_HEAD_BYTES + len(topic)
        self.response_bytes = self.head_bytes + shape.batch_count * ENTRY_BYTES + RESPONSE_TAIL_BYTES
        self.responses = bytearray()

    def close(self) -> None:
        self.connection.close()

    def obtain_id(self) -> bool:
        error, self.state = messages.read_init_producer_id(self.connection.call(messages.init_producer_id(None)))
        if error and error not in messages.COORDINATOR_ERRORS:
            raise BenchmarkError(f"InitProducerId failed with error {error}")
        return not error

    def fill_window(self) -> bool:
        """Send what the window allows, and return whether any response is still missing."""
        answered_count = len(self.responses) // self.response_bytes
        while self.sent_count < self.request_count and self.sent_count - answered_count < self.shape.window:
            self.socket.sendall(next(self.requests))
            self.sent_count += 1
        return answered_count < self.request_count

    def receive(self) -> None:
        data = self.socket.recv(self.shape.window * self.response_bytes)
        if not data:
            raise BenchmarkError("the node closed a producer's connection")
        self.responses += data

    def check_responses(self) -> None:
        for index in range(self.shape.batch_count):
            position = self.head_bytes + index * ENTRY_BYTES + ENTRY_ERROR
            if errors := set(self.responses[position :: self.response_bytes]) - {0}:
                raise BenchmarkError(f"batches were refused with the errors {sorted(errors)}")


class Batches:
    """Gives one batch new sequence numbers, without computing its checksum again in Python.

    A CRC is linear, so each bit of the sequence number always flips the same bits of the checksum.
    """

    def __init__(self, producer: wire.ProducerState, shape: Shape) -> None:
        self.template = wire.batch(os.urandom(shape.record_bytes), producer, shape.records_per_batch)
        self.sequence = 0
        self.crc = wire.crc32c(self.encode(0, 0)[CRC_END:])
        self.flips = [wire.crc32c(self.encode(1 << bit, 0)[CRC_END:]) ^ self.crc for bit in range(31)]

    def with_sequence(self, sequence: int) -> bytes:
        # Consecutive numbers differ in few bits, so this starts from the previous checksum.
        changed = sequence ^ self.sequence
        for bit in range(changed.bit_length()):
            if changed >> bit & 1:
                self.crc ^= self.flips[bit]
        self.sequence = sequence
        return self.encode(sequence, self.crc)

    def encode(self, sequence: int, crc: int) -> bytes:
        batch = bytearray(self.template)
        batch[CRC_START:CRC_END] = crc.to_bytes(4)
        batch[SEQUENCE_START:SEQUENCE_END] = sequence.to_bytes(4)
        return bytes(batch)


def request_parts(topic: str, shape: Shape, batch: bytes, number: int) -> list[list[bytes]]:
    """Return requests that write to each partition once, each as the bytes around its batches."""
    assert shape.partition_count % shape.batch_count == 0, "all batches of a request have the same sequence number"
    parts = []
    for first in range(0, shape.partition_count, shape.batch_count):
        # Each producer starts at different partitions.
        start = (first + number * shape.batch_count) % shape.partition_count
        partitions = [messages.Partition(topic, start + index) for index in range(shape.batch_count)]
        parts.append(wire.frame(messages.produce(partitions, batch)).split(batch))
    return parts


def requests(batches: Batches, parts: list[list[bytes]], shape: Shape) -> Iterator[bytes]:
    for sequence in count(0, shape.records_per_batch):
        yield from map(batches.with_sequence(sequence).join, parts)


def drive(producers: list[Producer]) -> None:
    """Keep the windows full until every request has a response."""
    active = {producer.socket.fileno(): producer for producer in producers}
    with select.epoll() as poller:
        for descriptor, producer in active.items():
            poller.register(descriptor, select.EPOLLIN)
            producer.fill_window()

        while active:
            events = poller.poll(STEP_TIMEOUT_S, len(producers))
            if not events:
                raise BenchmarkError(f"the node sent no response for {STEP_TIMEOUT_S} seconds")
            for descriptor, _ in events:
                producer = active[descriptor]
                producer.receive()
                if not producer.fill_window():
                    poller.unregister(descriptor)
                    del active[descriptor]


def check_responses(producers: list[Producer]) -> None:
    for producer in producers:
        producer.check_responses()


@contextmanager
def on_last_core() -> Iterator[None]:
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {client_core()})
    try:
        yield
    finally:
        os.sched_setaffinity(0, cores)
