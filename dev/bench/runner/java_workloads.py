"""The workloads that run Kafka's own tools in rounds. Each returns one sample per row."""

import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from java_client import RECORD_BYTES, JavaClient, tls_settings
from load import Admin
from meter import add_rates, measuring_cpu
from nodes import MeasuredCluster, read_field
from report import RATE, Row
from workloads import TOPIC_NUMBERS, WRITTEN, Samples, settle

# A run of this many records gives the first estimate of a product's rate.
PROBE_COUNT = 30_000
# The share of the available memory and of the free disk space that the replicas of one run may fill.
SPACE_SHARE_MAX = 0.5

# The records per second of the latest run, by label and product.
Rates = dict[tuple[str, str], float]


@dataclass(frozen=True)
class JavaBulk:
    """Produces at full speed for about `duration_s`, and consumes the records if `consume_label` is set."""

    client: JavaClient
    rates: Rates
    duration_s: float
    label: str
    partition_count: int = 1
    consume_label: str | None = None
    certificate: Path | None = None
    record_bytes: int = RECORD_BYTES
    settings: Sequence[str] = ()

    def __call__(self, admin: Admin) -> Samples:
        key = (self.label, admin.product)
        if key not in self.rates:
            self.measure(admin, PROBE_COUNT)
        return self.measure(admin, record_count(admin.cluster, self.rates[key], self.duration_s, self.record_bytes))

    def measure(self, admin: Admin, count: int) -> Samples:
        cluster = admin.cluster
        bootstrap = f"127.0.0.1:{cluster.tls_port}" if self.certificate else cluster.running_bootstrap()
        settings = [*self.settings, *(tls_settings(self.certificate) if self.certificate else [])]

        with admin.topic(f"java-{next(TOPIC_NUMBERS)}", self.partition_count) as topic:
            settle(len(cluster.nodes) * count * self.record_bytes)
            written_before = cluster.written_bytes()
            with measuring_cpu(cluster, self.label, count) as samples:
                rate = self.client.produce(bootstrap, topic, count, settings, self.record_bytes).records_per_s
            add_rates(samples, self.label, count, count / rate)
            samples |= {
                Row(self.label, WRITTEN): (cluster.written_bytes() - written_before) / cluster.replica_bytes(topic),
                Row(self.label, "Length of a run, s"): count / rate,
            }
            self.rates[self.label, admin.product] = rate

            if self.consume_label:
                # Each partition got a record when the topic was created.
                total = count + self.partition_count
                with measuring_cpu(cluster, self.consume_label, total) as consumed:
                    rate = self.client.consume(cluster.running_bootstrap(), topic, total)
                samples |= consumed | {Row(self.consume_label, RATE): rate / 1000}
        return samples


@dataclass(frozen=True)
class JavaLatency:
    """Sends one record at a time, and measures the time until a consumer has it."""

    client: JavaClient
    label: str
    count: int

    def __call__(self, admin: Admin) -> Samples:
        cluster = admin.cluster
        with admin.topic(f"java-{next(TOPIC_NUMBERS)}", 1) as topic:
            settle(0)
            with measuring_cpu(cluster, self.label, self.count) as samples:
                latency = self.client.latency(cluster.running_bootstrap(), topic, self.count)
        return samples | {
            Row(self.label, "Mean end-to-end latency, ms"): latency.mean_ms,
            Row(self.label, "p99 end-to-end latency, whole ms"): latency.p99_ms,
        }


def record_count(
    cluster: MeasuredCluster, records_per_s: float, duration_s: float, record_bytes: int = RECORD_BYTES
) -> int:
    """Return the records for a run of this length, or fewer if they would not fit in the page cache or on the disk."""
    memory_bytes = 1024 * read_field(Path("/proc/meminfo"), "MemAvailable")
    space_bytes = SPACE_SHARE_MAX * min(memory_bytes, shutil.disk_usage(cluster.directory).free)
    count_max = space_bytes / (len(cluster.nodes) * record_bytes)
    return max(1, int(min(records_per_s * duration_s, count_max)))
