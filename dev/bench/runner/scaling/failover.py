"""Counts the flushes of the surviving nodes when a node that leads a third of the partitions is killed."""

import time

from report import Row
from workloads import Samples

from .client import Client
from .disk import SlowDisk

# A node defers some flushes. The pauses leave out those of the first writes, and include those of the failover.
IDLE_S = 3


def measure(disk: SlowDisk, partition_count: int) -> Samples:
    with disk.cluster() as cluster, Client(cluster) as client:
        partitions = client.create("many", partition_count)
        victim = client.choose_victim()
        survivors = [node for node in cluster.nodes if node.id != victim]
        time.sleep(IDLE_S)

        counts_before = disk.counts(*survivors)
        started_s = time.monotonic()
        client.kill(victim)
        client.write_to_each(partitions)
        failover_s = time.monotonic() - started_s
        time.sleep(IDLE_S)
        flushes = disk.counts(*survivors).since(counts_before).flushes

    label = f"Slow disk: a failover with {partition_count:,} partitions"
    return {
        Row(label, "Flushes of the surviving nodes"): flushes,
        Row(label, "Time from killing a node to a write to each, s"): failover_s,
    }
