"""Measures three Klamm nodes that have thousands of partitions, each with three replicas."""

import os
import time
from collections.abc import Callable

import load
from confluent_kafka.admin import PartitionMetadata
from load import Admin
from nodes import MeasuredCluster
from report import Row
from workloads import Samples, Steady

PARTITIONS_PER_TOPIC = 100


def measure(cluster: MeasuredCluster, partition_count: int, idle_s: float, steady_s: float) -> Samples:
    """Create the partitions in a new cluster, leave them idle, and then kill and restart a node."""
    label = f"Three nodes, librdkafka: {partition_count:,} partitions"
    topics = [f"idle-{it}" for it in range(partition_count // PARTITIONS_PER_TOPIC)]
    admin = Admin(cluster)
    empty_mib = cluster.resident_mib()
    samples: Samples = {}

    started_s = time.monotonic()
    for topic in topics:
        admin.create(topic, PARTITIONS_PER_TOPIC)
    load.write_to_each(cluster, topics, PARTITIONS_PER_TOPIC)
    samples[Row(label, "Time to create them and write to each, s")] = time.monotonic() - started_s

    os.sync()
    time.sleep(idle_s / 2)
    cpu_before_s = cluster.cpu_s()
    time.sleep(idle_s)
    samples[Row(label, "CPU of all nodes while idle, % of a core")] = (
        100 * (cluster.cpu_s() - cpu_before_s) / idle_s
    )
    samples[Row(label, "Memory per node, MiB")] = cluster.resident_mib()
    added_kib = 1024 * (cluster.resident_mib() - empty_mib)
    samples[Row(label, "Additional memory per replica, KiB")] = added_kib / partition_count
    steady_label = f"Three nodes, librdkafka: 500 records/s beside {partition_count:,} idle partitions"
    samples |= Steady(steady_label, steady_s)(admin)

    def partitions_are(condition: Callable[[PartitionMetadata], bool]) -> bool:
        described = admin.partitions()
        return len(described) == partition_count and all(map(condition, described))

    cluster.wait_until("the ISRs are full", lambda: partitions_are(lambda it: len(it.isrs) == 3))
    # The time would otherwise depend on whether the node happens to be the active controller.
    victim_id = next(it for it in (1, 2, 3) if it != cluster.active_controller())
    victim = cluster.node(victim_id)
    started_s = time.monotonic()
    victim.kill()
    admin = Admin(cluster)
    cluster.wait_until("others lead", lambda: partitions_are(lambda it: it.leader not in (-1, victim_id)), 0.05)
    samples[Row(label, "Time from killing a node to new leaders, s")] = time.monotonic() - started_s
    load.write_to_each(cluster, topics, PARTITIONS_PER_TOPIC)
    samples[Row(label, "Time from killing a node to a write to each, s")] = time.monotonic() - started_s

    started_s = time.monotonic()
    victim.start()
    cluster.wait_until("the ISRs are full", lambda: partitions_are(lambda it: len(it.isrs) == 3), 0.25)
    samples[Row(label, "Time from restarting it until it is in sync, s")] = time.monotonic() - started_s
    return samples
