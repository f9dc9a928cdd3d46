"""A consumer that costs less than a broker does, because it reads only the headers of the batches.

It runs in a process of its own, so that it does not share the producer's interpreter lock.
"""

import os
import socket
import struct
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from contextlib import closing, contextmanager
from functools import cache

from nodes import STEP_TIMEOUT_S
from scaling import messages, wire
from tools import BenchmarkError

# A response also has a few bytes for each partition, besides the records.
BUFFER_BYTES = messages.FETCH_BYTES_MAX + (1 << 20)
# These are the base offset, the length and the last offset delta of a batch.
BATCH_HEAD = struct.Struct(">qi11xi")
# The length of a batch leaves out the base offset and itself.
LENGTH_END = 12


@contextmanager
def prepare(core: int, port: int, topic: str, partition_count: int) -> Iterator[Callable[[int], Future[float]]]:
    """Start the process on this core, and yield a function that makes it `consume` a number of records."""
    with ProcessPoolExecutor(1) as executor:
        try:
            executor.submit(initialize, core).result()
            yield lambda record_count: executor.submit(consume, port, topic, partition_count, record_count)
        finally:
            # If the producer has failed, the consumer still waits for its records.
            executor.kill_workers()


def initialize(core: int) -> None:
    os.sched_setaffinity(0, {core})
    response_buffer()


@cache
def response_buffer() -> bytearray:
    # Filling the buffer keeps its page faults out of the measurement.
    return bytearray(b"\xff") * BUFFER_BYTES


def consume(port: int, topic: str, partition_count: int, record_count: int) -> float:
    """Read a topic that has or will have exactly this many records, and return the CPU time that it took."""
    cpu_before_s = time.thread_time()
    offsets = dict.fromkeys(range(partition_count), 0)
    progress_s = time.monotonic()
    with closing(wire.Connection(port)) as connection:
        while (read_count := sum(offsets.values())) < record_count:
            if time.monotonic() - progress_s > STEP_TIMEOUT_S:
                raise BenchmarkError(f"the consumer got only {read_count:,} of {record_count:,} records")
            connection.send(messages.fetch(topic, offsets))
            for number, error, records in messages.read_fetch(receive(connection.socket)):
                if error:
                    raise BenchmarkError(f"a fetch of {topic}-{number} failed with error {error}")
                if records:
                    # As in Java's consumer, the partition moves to the end, so that it cannot starve the others.
                    offsets[number] = next_offset(records, offsets.pop(number))
            if sum(offsets.values()) > read_count:
                progress_s = time.monotonic()

    if read_count > record_count:
        raise BenchmarkError(f"the consumer got {read_count:,} records instead of {record_count:,}")
    return time.thread_time() - cpu_before_s


def receive(connection: socket.socket) -> wire.Reader:
    """Receive a response, which stays valid until the next call."""
    buffer = memoryview(response_buffer())
    receive_into(connection, buffer[:4])
    length = int.from_bytes(buffer[:4])
    if length > len(buffer):
        raise BenchmarkError(f"a fetch response has {length:,} bytes, which is more than its request allows")
    receive_into(connection, buffer[:length])

    response = wire.Reader(buffer[:length])
    _correlation_id = response.int32()
    return response


def receive_into(connection: socket.socket, rest: memoryview) -> None:
    while rest:
        received_bytes = connection.recv_into(rest)
        if not received_bytes:
            raise BenchmarkError("the node closed the consumer's connection")
        rest = rest[received_bytes:]


def next_offset(records: memoryview, offset: int) -> int:
    """Check that the batches continue at `offset` without a gap, and return the offset after the last whole one."""
    position = 0
    while position + BATCH_HEAD.size <= len(records):
        base_offset, length, last_offset_delta = BATCH_HEAD.unpack_from(records, position)
        if base_offset != offset:
            raise BenchmarkError(f"the consumer expected offset {offset}, but got {base_offset}")
        position += LENGTH_END + length
        if position <= len(records):
            offset += last_offset_delta + 1
    return offset
