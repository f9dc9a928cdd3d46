"""Counts the connections that brokers open to each other while many producers run transactions.

The producers add their partitions explicitly, as librdkafka does. Each leader verifies that with the coordinator,
which later sends the markers to each leader.
"""

import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from klamm_nodes import wait_until
from report import Row
from tools import BenchmarkError
from workloads import Samples

from . import messages, wire
from .client import NODE_IDS, RECORD_BYTES, RETRY_PAUSE_S, Client
from .disk import SlowDisk
from .messages import COORDINATOR_ERRORS, Partition
from .usage import PEAK_THREADS, ThreadSampler
from .wire import ProducerState

PRODUCER_COUNT = 100
TRANSACTIONS_PER_PRODUCER = 20
PARTITIONS_PER_LEADER = 4
RETRY_TIMEOUT_S = 60
# A leader returns NOT_ENOUGH_REPLICAS, before it appends, if the coordinator could not verify the transaction.
RETRIED_ERRORS = COORDINATOR_ERRORS | {19}


def measure(disk: SlowDisk) -> Samples:
    with disk.cluster() as cluster, ExitStack() as stack:
        admin = stack.enter_context(Client(cluster))
        groups = admin.group_by_leader(admin.create("orders", PARTITIONS_PER_LEADER * len(NODE_IDS)))
        producers = []
        for number in range(PRODUCER_COUNT):
            partitions = {leader: led[number % len(led)] for leader, led in groups.items()}
            producers.append(Producer(stack.enter_context(Client(cluster)), f"producer-{number}", partitions))

        counts_before = disk.counts(*cluster.nodes)
        cpu_before_s = cluster.cpu_s()
        started_s = time.monotonic()
        with ThreadSampler(*cluster.nodes) as threads, ThreadPoolExecutor(PRODUCER_COUNT) as pool:
            list(pool.map(Producer.run, producers))
        duration_s = time.monotonic() - started_s
        cpu_s = cluster.cpu_s() - cpu_before_s
        counts = disk.counts(*cluster.nodes).since(counts_before)

    total = PRODUCER_COUNT * TRANSACTIONS_PER_PRODUCER
    label = f"Slow disk: {total:,} transactions of {PRODUCER_COUNT} producers"
    return {
        Row(label, "New connections between brokers"): counts.connections,
        Row(label, "Transactions/s"): total / duration_s,
        Row(label, "CPU per transaction, us"): 1e6 * cpu_s / total,
        Row(label, "Flushes per transaction"): counts.flushes / total,
        Row(label, PEAK_THREADS): threads.peak,
    }


class Producer:
    """Each of its transactions writes one record to one partition of each leader."""

    def __init__(self, client: Client, name: str, partitions: Mapping[int, Partition]) -> None:
        self.client = client
        self.name = name
        self.partitions = partitions
        self.coordinator = -1
        self.state = ProducerState(-1, -1, 0)
        self.unwritten: set[int] = set()
        for leader in partitions:
            client.connection(leader)
        self.retry("InitProducerId", self.initialize)

    def run(self) -> None:
        for _ in range(TRANSACTIONS_PER_PRODUCER):
            self.retry("AddPartitionsToTxn", self.add_partitions)
            self.unwritten = set(self.partitions)
            self.retry("Produce", self.write)
            self.retry("EndTxn", self.commit)
            self.state = self.state._replace(sequence=self.state.sequence + 1)

    def retry(self, api: str, attempt: Callable[[], set[int]]) -> None:
        """Repeat an attempt until it returns no error codes."""

        def succeeds() -> bool:
            errors = attempt()
            if errors - RETRIED_ERRORS:
                raise BenchmarkError(f"{api} of {self.name} failed with the errors {sorted(errors)}")
            return not errors

        wait_until(f"{api} of {self.name} succeeds", succeeds, RETRY_TIMEOUT_S, RETRY_PAUSE_S)

    def initialize(self) -> set[int]:
        response = self.client.connection(NODE_IDS[0]).call(messages.find_transaction_coordinator(self.name))
        error, self.coordinator = messages.read_find_coordinator(response)
        if not error:
            error, self.state = messages.read_init_producer_id(self.call(messages.init_producer_id(self.name)))
        return {error} - {0}

    def add_partitions(self) -> set[int]:
        request = messages.add_partitions(self.name, self.state, self.partitions.values())
        return messages.read_add_partitions(self.call(request))

    def write(self) -> set[int]:
        batch = wire.batch(bytes(RECORD_BYTES), self.state, attributes=wire.TRANSACTIONAL_ATTRIBUTE)
        for leader in self.unwritten:
            request = messages.produce([self.partitions[leader]], batch, transactional_id=self.name)
            self.client.connection(leader).send(request)

        errors = {}
        for leader in self.unwritten:
            appends = messages.read_produce(self.client.connection(leader).receive())
            if error := appends[self.partitions[leader]].error:
                errors[leader] = error
        self.unwritten = set(errors)
        return set(errors.values())

    def commit(self) -> set[int]:
        return messages.read_commit(self.call(messages.commit(self.name, self.state)))

    def call(self, request: wire.Request) -> wire.Reader:
        return self.client.connection(self.coordinator).call(request)
