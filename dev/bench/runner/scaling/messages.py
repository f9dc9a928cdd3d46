"""The requests that the workloads send, each followed by the function that reads its response."""

import struct
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from nodes import STEP_TIMEOUT_S

from .wire import NULL_STRING, ProducerState, Reader, Request, array, int32, string

ACKS_ALL = -1
CONSUMER_REPLICA_ID = -1
READ_UNCOMMITTED = 0
# These are the defaults of Java's producer.
PRODUCE_TIMEOUT_MS = 30_000
TRANSACTION_TIMEOUT_MS = 60_000
# These are the defaults of Java's consumer.
FETCH_WAIT_MS = 500
FETCH_BYTES_MIN = 1
FETCH_BYTES_MAX = 50 << 20
PARTITION_BYTES_MAX = 1 << 20
ADMIN_TIMEOUT_MS = 1000 * STEP_TIMEOUT_S
# UNKNOWN_TOPIC_OR_PARTITION, LEADER_NOT_AVAILABLE and NOT_LEADER_OR_FOLLOWER.
LEADERSHIP_ERRORS = {3, 5, 6}
# COORDINATOR_LOAD_IN_PROGRESS, COORDINATOR_NOT_AVAILABLE, NOT_COORDINATOR and CONCURRENT_TRANSACTIONS.
COORDINATOR_ERRORS = {14, 15, 16, 51}


class Partition(NamedTuple):
    topic: str
    number: int


class Leadership(NamedTuple):
    leader: int
    isr: tuple[int, ...]


class Append(NamedTuple):
    error: int
    offset: int


def by_topic(partitions: Iterable[Partition], suffix: bytes = b"") -> bytes:
    """Encode an array of topics, each with an array of partition numbers that are followed by `suffix`."""
    topics = defaultdict(list)
    for partition in partitions:
        topics[partition.topic].append(int32(partition.number) + suffix)
    return array(string(topic) + array(entries) for topic, entries in topics.items())


def metadata(topics: Iterable[str]) -> Request:
    return Request(3, 1, array(map(string, topics)))


def read_metadata(response: Reader) -> tuple[list[int], dict[Partition, Leadership]]:
    """Return the ids of the brokers, and the partitions of those topics that the node knows."""
    brokers = []
    for _ in range(response.int32()):
        brokers.append(response.int32())
        _host, _port, _rack = response.string(), response.int32(), response.string()
    _controller = response.int32()

    partitions = {}
    for _ in range(response.int32()):
        _error, topic, _is_internal = response.int16(), response.string(), response.numbers("b")
        for _ in range(response.int32()):
            _error, number, leader = response.numbers("hii")
            _replicas = response.int32_array()
            partitions[Partition(topic, number)] = Leadership(leader, response.int32_array())
    return brokers, partitions


def produce(
    partitions: Iterable[Partition], batch: bytes, acks: int = ACKS_ALL, transactional_id: str | None = None
) -> Request:
    """Return a request that appends the same batch to each partition."""
    head = string(transactional_id) if transactional_id else NULL_STRING
    head += struct.pack(">hi", acks, PRODUCE_TIMEOUT_MS)
    return Request(0, 7, head + by_topic(partitions, int32(len(batch)) + batch))


def read_produce(response: Reader) -> dict[Partition, Append]:
    appends = {}
    for _ in range(response.int32()):
        topic = response.string()
        for _ in range(response.int32()):
            number, error, offset, _append_time, _log_start_offset = response.numbers("ihqqq")
            appends[Partition(topic, number)] = Append(error, offset)
    return appends


def fetch(topic: str, offsets: Mapping[int, int]) -> Request:
    """Return a request without a session, for the offset of each partition number."""
    head = struct.pack(">iiiib", CONSUMER_REPLICA_ID, FETCH_WAIT_MS, FETCH_BYTES_MIN, FETCH_BYTES_MAX, READ_UNCOMMITTED)
    partitions = array(struct.pack(">iqi", number, offset, PARTITION_BYTES_MAX) for number, offset in offsets.items())
    return Request(1, 4, head + array([string(topic) + partitions]))


def read_fetch(response: Reader) -> Iterator[tuple[int, int, memoryview]]:
    """Yield the number, the error code and the records of each partition."""
    _throttle_ms = response.int32()
    for _ in range(response.int32()):
        _topic = response.string()
        for _ in range(response.int32()):
            number, error, _high_watermark, _last_stable_offset, aborted_count, length = response.numbers("ihqqii")
            assert aborted_count <= 0, "only read_committed lists aborted transactions"
            yield number, error, response.take(max(length, 0))


def create_topic(name: str, replicas: Sequence[Sequence[int]], settings: Mapping[str, str]) -> Request:
    """Return a request for a topic that has one partition for each list of replicas."""
    assignments = array(int32(number) + array(map(int32, ids)) for number, ids in enumerate(replicas))
    configs = array(string(key) + string(value) for key, value in settings.items())
    topic = string(name) + struct.pack(">ih", -1, -1) + assignments + configs
    return Request(19, 2, array([topic]) + struct.pack(">i?", ADMIN_TIMEOUT_MS, False))


def read_create_topic(response: Reader) -> tuple[int, str]:
    """Return the error code and its message."""
    _throttle_ms, _count, _name = response.int32(), response.int32(), response.string()
    return response.int16(), response.string()


def delete_topics(names: Iterable[str]) -> Request:
    return Request(20, 1, array(map(string, names)) + int32(ADMIN_TIMEOUT_MS))


def read_delete_topics(response: Reader) -> dict[str, int]:
    """Return the error code of each topic."""
    _throttle_ms = response.int32()
    return dict(response.array(lambda: (response.string(), response.int16())))


def find_transaction_coordinator(transactional_id: str) -> Request:
    return Request(10, 1, string(transactional_id) + b"\x01")


def read_find_coordinator(response: Reader) -> tuple[int, int]:
    """Return the error code and the coordinator's id."""
    _throttle_ms, error = response.numbers("ih")
    _message = response.string()
    return error, response.int32()


def init_producer_id(transactional_id: str | None) -> Request:
    head = string(transactional_id) if transactional_id else NULL_STRING
    return Request(22, 1, head + int32(TRANSACTION_TIMEOUT_MS))


def read_init_producer_id(response: Reader) -> tuple[int, ProducerState]:
    _throttle_ms, error, producer_id, epoch = response.numbers("ihqh")
    return error, ProducerState(producer_id, epoch, 0)


def add_partitions(transactional_id: str, producer: ProducerState, partitions: Iterable[Partition]) -> Request:
    head = string(transactional_id) + struct.pack(">qh", producer.id, producer.epoch)
    return Request(24, 1, head + by_topic(partitions))


def read_add_partitions(response: Reader) -> set[int]:
    """Return the error codes of the partitions that failed."""
    _throttle_ms = response.int32()
    errors = set()
    for _ in range(response.int32()):
        _topic = response.string()
        errors |= {error for _number, error in response.array(lambda: response.numbers("ih"))}
    return errors - {0}


def commit(transactional_id: str, producer: ProducerState) -> Request:
    return Request(26, 1, string(transactional_id) + struct.pack(">qh?", producer.id, producer.epoch, True))


def read_commit(response: Reader) -> set[int]:
    """Return the error code, if there is one."""
    _throttle_ms, error = response.numbers("ih")
    return {error} - {0}
