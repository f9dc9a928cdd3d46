"""The cycles of clients that come and go. Each function runs one cycle for each number, and leaves its state to expire."""

import struct
import threading
from collections.abc import Callable
from contextlib import closing

from klamm_nodes import Cluster, wait_until
from scaling import messages
from scaling.messages import Partition
from scaling.wire import NULL_STRING, Connection, Reader, Request, array, batch, int32, string

# The groups and the transactions use this topic.
SHARED = Partition("shared", 0)
ELECTED = "elected"
NODE_IDS = [1, 2, 3]
TIMEOUT_MS = 60_000
SESSION_TIMEOUT_MS = 5_000
RETRY_PAUSE_S = 0.005
# Flexible versions end the header and each structure with this, and use it for a null.
NO_TAGS = NULL = b"\0"


def compact(text: str) -> bytes:
    return bytes([len(text) + 1]) + text.encode()


def compact_array(elements: list[bytes]) -> bytes:
    assert len(elements) < 127, "the length must fit into one byte"
    return bytes([len(elements) + 1]) + b"".join(elements)


def retry(what: str, succeeds: Callable[[], object]) -> None:
    wait_until(what, succeeds, pause_s=RETRY_PAUSE_S)


class Clients(threading.local):
    """Each thread has its own connections."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.nodes = {node.id: Connection(node.port or 0) for node in cluster.nodes}

    def create_topic(self, name: str, partition_count: int) -> None:
        request = messages.create_topic(name, [NODE_IDS] * partition_count, {})
        assert messages.read_create_topic(self.nodes[1].call(request))[0] == 0

    def connections(self, numbers: range) -> None:
        """Each client has its own software name, and abandons a fetch session."""
        position = struct.pack(">qqi", 0, -1, 1)
        limits = struct.pack(">iiiibii", -1, 0, 0, 1, 0, 0, 0)
        fetch = Request(1, 7, limits + messages.by_topic([SHARED], position) + array([]))
        for number in numbers:
            with closing(Connection(self.cluster.nodes[number % 3].port or 0)) as client:
                versions = Request(18, 3, NO_TAGS + compact(f"client-{number}") + compact("1") + NO_TAGS)
                assert client.call(versions).int16() == 0
                assert client.call(fetch).numbers("ih")[1] == 0

    def topics(self, numbers: range) -> None:
        names = [f"topic-{number}" for number in numbers]
        layout = struct.pack(">ih", -1, -1) + array([int32(0) + array(map(int32, NODE_IDS))]) + array([])
        self.nodes[1].call(Request(19, 2, array(string(name) + layout for name in names) + int32(TIMEOUT_MS) + b"\0"))

        write = messages.produce([Partition(name, 0) for name in names], batch(b"a"))
        retry("the topics take records", lambda: self.has_produced(write))
        assert not any(messages.read_delete_topics(self.nodes[1].call(messages.delete_topics(names))).values())

    def groups(self, numbers: range) -> None:
        for number in numbers:
            (self.classic_group if number % 2 else self.consumer_group)(f"group-{number}")

    def classic_group(self, name: str) -> None:
        subscription = struct.pack(">h", 0) + array([string(SHARED.topic)]) + int32(0)
        protocols = array([string("range") + int32(len(subscription)) + subscription])
        join = string(name) + int32(SESSION_TIMEOUT_MS) * 2 + string("") + string("consumer") + protocols
        coordinator, response = self.call_coordinator(name, Request(11, 2, join), "ih")
        generation, _protocol, member = response.int32(), response.string(), response.string()

        identity = string(name) + int32(generation) + string(member)
        assert coordinator.call(Request(14, 0, identity + array([string(member) + int32(0)]))).int16() == 0
        offsets = messages.by_topic([SHARED], struct.pack(">q", 1) + NULL_STRING)
        committed = coordinator.call(Request(8, 2, identity + struct.pack(">q", -1) + offsets))
        assert bytes(committed.data).endswith(b"\0\0")

    def consumer_group(self, name: str) -> None:
        member = compact(name) + compact("member") + int32(0) + NULL + NULL + int32(TIMEOUT_MS)
        subscription = compact_array([compact(SHARED.topic)]) + NULL + NULL + compact_array([])
        self.call_coordinator(name, Request(68, 1, NO_TAGS + member + subscription + NO_TAGS), "bih")

    def transactions(self, numbers: range) -> None:
        for number in numbers:
            self.transaction(f"transaction-{number}")

    def transaction(self, name: str) -> None:
        coordinator, response = self.call_coordinator(name, messages.init_producer_id(name), "ih", is_group=False)
        _, producer = messages.read_init_producer_id(Reader(response.data[4:]))

        assert not messages.read_add_partitions(coordinator.call(messages.add_partitions(name, producer, [SHARED])))
        assert self.has_produced(messages.produce([SHARED], batch(b"a", producer), transactional_id=name))
        assert not messages.read_commit(coordinator.call(messages.commit(name, producer)))

    def elections(self, numbers: range) -> None:
        """Moves the leaders of as many partitions to the next node. The calls must come in order."""
        first = numbers.start // len(numbers) % 3
        replicas = NODE_IDS[first:] + NODE_IDS[:first]
        partitions = [Partition(ELECTED, index) for index in range(len(numbers))]
        moves = [int32(index) + compact_array(list(map(int32, replicas))) + NO_TAGS for _, index in partitions]
        topic = compact(ELECTED) + compact_array(moves) + NO_TAGS
        self.nodes[1].call(Request(45, 0, NO_TAGS + int32(TIMEOUT_MS) + compact_array([topic]) + NO_TAGS))

        def have_moved() -> bool:
            self.nodes[1].call(Request(43, 1, b"\0" + messages.by_topic(partitions) + int32(TIMEOUT_MS)))
            _, states = messages.read_metadata(self.nodes[replicas[0]].call(messages.metadata([ELECTED])))
            return all(states[partition].leader == replicas[0] for partition in partitions)

        retry("the leaders have moved", have_moved)

    def has_produced(self, request: Request) -> bool:
        return not any(append.error for append in messages.read_produce(self.nodes[1].call(request)).values())

    def call_coordinator(
        self, key: str, request: Request, head: str, is_group: bool = True
    ) -> tuple[Connection, Reader]:
        """Returns the coordinator and its response. `head` is the layout of the fields that end with the error code."""

        def attempt() -> tuple[Connection, Reader] | None:
            find = Request(10, 1, string(key) + bytes([not is_group]))
            error, node_id = messages.read_find_coordinator(self.nodes[1].call(find))
            if not error:
                response = self.nodes[node_id].call(request)
                error = response.numbers(head)[-1]
            assert not error or error in messages.COORDINATOR_ERRORS, f"{key} has got the error {error}"
            return None if error else (self.nodes[node_id], response)

        return wait_until(f"{key} has a coordinator", attempt, pause_s=RETRY_PAUSE_S)
