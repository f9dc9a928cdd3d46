"""Measures how many of the requests that Java's producer keeps in flight share a flush."""

from java_client import JavaClient
from java_workloads import record_count
from load import Admin
from nodes import SIZE_NAMES
from report import RATE, Row
from workloads import Samples

from .disk import SlowDisk

DURATION_S = 4
# These unmeasured runs warm the client up, and each refines the estimate of the rate.
WARM_UP_DURATIONS_S = (1, 1, 2)
FIRST_RECORDS_PER_S = 1_000


def measure(disk: SlowDisk) -> Samples:
    samples: Samples = {}
    with JavaClient() as client:
        for node_count in (1, 3):
            for partition_count in (1, 100):
                samples |= measure_case(disk, client, node_count, partition_count)
    return samples


def measure_case(disk: SlowDisk, client: JavaClient, node_count: int, partition_count: int) -> Samples:
    with disk.cluster(node_count=node_count) as cluster:
        admin = Admin(cluster)
        with admin.topic("window", partition_count) as topic:
            rate: float = FIRST_RECORDS_PER_S
            for duration_s in WARM_UP_DURATIONS_S:
                rate = client.produce(cluster.bootstrap, topic, record_count(cluster, rate, duration_s)).records_per_s

            leader = cluster.node(admin.leader(topic))
            counts_before = disk.counts(leader)
            rate, metrics = client.produce(cluster.bootstrap, topic, record_count(cluster, rate, DURATION_S))
            flushes = disk.counts(leader).since(counts_before).flushes

    values = {RATE: rate / 1000, "Mean time of a request, flush times": metrics["request-latency-avg"] / disk.flush_ms}
    if partition_count == 1 and flushes:
        # The metric request-total would also count the requests for metadata and for a producer id.
        request_count = metrics["record-send-total"] / metrics["records-per-request-avg"]
        values["Produce requests per flush of the leader"] = request_count / flushes
    partitions = "1 partition" if partition_count == 1 else f"{partition_count} partitions"
    label = f"Slow disk, Java: produce 1 KiB to {partitions} on {SIZE_NAMES[node_count].lower()}"
    return {Row(label, metric): value for metric, value in values.items()}
