"""Runs 10,000 cycles of each kind and then ten times as many, and compares the heaps once their state has expired.

KLAMM is the binary, with klamm-connect beside it. An argument replaces the first count.
"""

import os
import sys
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from harness import KLAMM, klamm
from klamm_nodes import CLUSTER_ID, Cluster, Klamm, Node, wait_until
from machines import Sickness, isolate, shell
from reporting import progress, report

from cycles.clients import ELECTED, NODE_IDS, SHARED, Clients
from cycles.copies import Copies

FIRST_COUNT = int(sys.argv[1]) if sys.argv[1:] else 10_000
CYCLES_PER_CALL = 100
THREAD_COUNT = 8
GROWTH_MIB_MAX = 2
# The cycles are ordinary work, and must not push real warnings out of a support bundle.
WARNINGS_MAX = 100
# Caches and idle buffers are given up within this time.
SETTLING_S = 70
QUICK_EXPIRY = {
    "klamm.durability": "page_cache",
    "group.initial.rebalance.delay.ms": 0,
    "group.min.session.timeout.ms": 1000,
    "offsets.retention.minutes": 1,
    "offsets.retention.check.interval.ms": 1000,
    "transactional.id.expiration.ms": 5000,
    "transaction.remove.expired.transaction.cleanup.interval.ms": 1000,
    "producer.id.expiration.ms": 5000,
    "producer.id.expiration.check.interval.ms": 1000,
    # An active segment keeps its indexes in memory, until it rolls.
    "metadata.log.segment.bytes": 8 << 20,
    "offsets.topic.segment.bytes": 1 << 20,
    "transaction.state.log.segment.bytes": 1 << 20,
    "log.segment.bytes": 1 << 20,
    "log.segment.delete.delay.ms": 1000,
    "log.retention.check.interval.ms": 1000,
}

Cycles = Callable[[range], None]


def run(cycles: Cycles, numbers: range, thread_count: int) -> None:
    started = time.monotonic()
    calls = [numbers[start : start + CYCLES_PER_CALL] for start in range(0, len(numbers), CYCLES_PER_CALL)]
    with ThreadPoolExecutor(thread_count) as pool:
        list(pool.map(cycles, calls))
    progress(f"{len(numbers)} cycles of {cycles.__name__} took {time.monotonic() - started:.0f} s")


def has_no_state(cluster: Cluster) -> bool:
    lists = [klamm(noun, "list", "-b", cluster.bootstrap).stdout for noun in ("group", "transaction")]
    return not any("group-" in text or "transaction-" in text for text in lists)


def measure(heaps: Mapping[str, Sickness]) -> dict[str, float]:
    """The lowest of several samples leaves out the buffers of requests that are under way."""
    samples = []
    for _ in range(5):
        samples.append({name: heap.heap_mib() for name, heap in heaps.items()})
        time.sleep(1)
    return {name: min(sample[name] for sample in samples) for name in heaps}


def compare(name: str, first: float, second: float) -> str:
    text = f"{name} keeps {first:.2f} MiB after {FIRST_COUNT} cycles, and {second:.2f} MiB after {10 * FIRST_COUNT} more"
    assert second - first <= GROWTH_MIB_MAX, text
    return text


def check_logs(cluster: Cluster) -> str:
    counts = [node.log.read_text().count(" WARN ") for node in cluster.nodes]
    text = f"the nodes have logged {counts} warnings"
    assert max(counts) <= WARNINGS_MAX, text
    return text


def main() -> bool:
    isolate()
    # The disks are in memory, and the logs stay outside them.
    os.mkdir("cycles")
    os.chdir("cycles")
    shell("ln -s ../sick_node.so .; mkdir disk; mount -t tmpfs none disk")

    heaps = {f"node-{number}": Sickness(f"node-{number}") for number in NODE_IDS}
    products = {name: Klamm(KLAMM, ["--cluster-id", CLUSTER_ID], heap.wrapper) for name, heap in heaps.items()}
    cluster = Cluster(Node(name, product, number) for number, (name, product) in zip(NODE_IDS, products.items(), strict=True))
    cluster.configure(lambda node: QUICK_EXPIRY | {"log.dirs": f"disk/{node.id}"}).start()
    wait_until("the cluster is healthy", lambda: not klamm("cluster", "health", "-b", cluster.bootstrap, check=False).returncode)

    clients = Clients(cluster)
    clients.create_topic(SHARED.topic, 1)
    clients.create_topic(ELECTED, CYCLES_PER_CALL)
    copies = Copies(QUICK_EXPIRY)

    figures = []
    for numbers in range(FIRST_COUNT), range(FIRST_COUNT, 11 * FIRST_COUNT):
        for cycles in clients.topics, clients.groups, clients.transactions:
            run(cycles, numbers, THREAD_COUNT)
        for cycles in clients.elections, copies.records:
            run(cycles, numbers, 1)
        # Fetch sessions outlive the wait below. These cycles come last, so that both figures include a full cache of them.
        run(clients.connections, numbers, THREAD_COUNT)

        copies.wait_for_mirror(numbers.stop)
        time.sleep(SETTLING_S)
        cluster.wait_until("all groups and transactions have expired", partial(has_no_state, cluster), pause_s=5)
        figures.append(measure(heaps | copies.heaps))
        progress(f"the heaps have {figures[-1]} MiB")

    verdicts = [report(partial(compare, name, first, figures[1][name])) for name, first in figures[0].items()]
    return report(partial(check_logs, cluster)) and all(verdicts)


sys.exit(0 if main() else 1)
