"""The `scaling` group: Klamm nodes on a disk with slow flushes.

Besides times, it reports counts of flushes, threads and connections, because those carry over to larger machines.
"""

import argparse
import itertools
from collections.abc import Generator, Mapping
from pathlib import Path

from klamm_nodes import Klamm
from report import Row
from workloads import Samples

from . import deletion, descriptors, disk, failover, latency, restart, transactions, window

FIXED_WORKLOADS = {"latency": latency.measure, "window": window.measure, "transactions": transactions.measure}
# These run once for each partition count.
SIZED_WORKLOADS = {
    "failover": failover.measure,
    "restart": restart.measure,
    "deletion": deletion.measure,
    "descriptors": descriptors.measure,
}
WORKLOADS = [*FIXED_WORKLOADS, *SIZED_WORKLOADS]


def measure(
    options: argparse.Namespace, programs: Mapping[str, Klamm], directory: Path
) -> Generator[tuple[str, Samples]]:
    """Run the selected workloads, each on new clusters, and yield the product and the samples as soon as one ends."""
    names = [name for name in WORKLOADS if name in (options.workload or WORKLOADS)]
    if not names:
        return
    with disk.create(programs["flushed"], directory, options.flush_ms) as slow_disk:
        yield "flushed", {Row("Slow disk: a bare flush loop", "Flush time, ms"): slow_disk.flush_ms}
        turns = [(product, slow_disk.running(klamm)) for product, klamm in programs.items()]
        for _ in range(options.scaling_rounds):
            for name, (product, product_disk) in itertools.product(names, turns):
                if name in FIXED_WORKLOADS:
                    yield product, FIXED_WORKLOADS[name](product_disk)
                else:
                    for partition_count in options.partitions or [1_000 if options.quick else 3_000]:
                        yield product, SIZED_WORKLOADS[name](product_disk, partition_count)
            turns.reverse()
