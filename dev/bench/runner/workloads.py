"""The workloads that run librdkafka in rounds, on one node or on three. Each returns one sample per row."""

import os
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import count
from pathlib import Path

import load
import machine
from load import Admin, Input
from meter import add_rates, measuring_cpu
from nodes import DURABILITIES
from report import CPU, Row, percentile_ms

P99 = "p99 latency, ms"
DISK_P99 = "p99 of a bare flush loop at the same time, ms"
WRITTEN = "Bytes written to the device per replica byte"
TOPIC_NUMBERS = count()

Samples = dict[Row, float]
Workload = Callable[[Admin], Samples]


@dataclass(frozen=True)
class Bulk:
    """Produces records at full speed, and fetches them if `fetch_label` is set."""

    label: str
    records: Input
    partition_count: int = 1
    settings: Sequence[str] = ()
    fetch_label: str | None = None
    certificate: Path | None = None

    def __call__(self, admin: Admin) -> Samples:
        cluster = admin.cluster
        bootstrap = cluster.running_bootstrap()
        security = []
        if self.certificate:
            bootstrap = f"127.0.0.1:{cluster.tls_port}"
            security = ["security.protocol=ssl", f"ssl.ca.location={self.certificate}"]

        def measure(label: str, work: Callable[[], None]) -> Samples:
            with measuring_cpu(cluster, label, self.records.count) as samples:
                started_s = time.monotonic()
                work()
                elapsed_s = time.monotonic() - started_s
            add_rates(samples, label, self.records.count, elapsed_s)
            return samples

        with admin.topic(f"bulk-{next(TOPIC_NUMBERS)}", self.partition_count) as topic:
            settle(len(cluster.nodes) * self.records.count * self.records.record_bytes)
            settings = [*self.settings, *security]
            written_before = cluster.written_bytes()
            samples = measure(self.label, lambda: load.produce(bootstrap, topic, self.records, settings))
            written_bytes = cluster.written_bytes() - written_before
            samples[Row(self.label, WRITTEN)] = written_bytes / cluster.replica_bytes(topic)
            if self.fetch_label:
                total = self.records.count + self.partition_count
                samples |= measure(self.fetch_label, lambda: load.fetch(bootstrap, topic, total, security))
        return samples


@dataclass(frozen=True)
class Steady:
    """Produces at a low, fixed rate, optionally while another topic is written at full speed."""

    label: str
    duration_s: float
    beside: Input | None = None

    def __call__(self, admin: Admin) -> Samples:
        cluster = admin.cluster
        is_flushed = DURABILITIES.get(cluster.product) == "flushed"
        with ExitStack() as stack:
            topic = stack.enter_context(admin.topic(f"steady-{next(TOPIC_NUMBERS)}", 1))
            if self.beside:
                other = stack.enter_context(admin.topic(f"bulk-{next(TOPIC_NUMBERS)}", 1))
            settle(2 << 30 if self.beside else 0)
            if self.beside:
                stack.enter_context(load.producing(cluster.running_bootstrap(), other, self.beside))
            if is_flushed:
                file = cluster.directory / "probe"
                probe = stack.enter_context(load.flushing_steadily(file, self.duration_s))
            cpu_before_s = cluster.cpu_s()
            latencies_s = load.produce_steadily(cluster, topic, self.duration_s)
            cpu_us = (cluster.cpu_s() - cpu_before_s) * 1e6 / load.steady_count(self.duration_s)
        samples = {} if self.beside else {Row(self.label, CPU): cpu_us}
        samples[Row(self.label, "p50 latency, ms")] = percentile_ms(latencies_s, 0.5)
        samples[Row(self.label, P99)] = percentile_ms(latencies_s, 0.99)
        if is_flushed:
            samples[Row(self.label, DISK_P99)] = percentile_ms(probe.result(), 0.99)
        return samples


def settle(written_bytes: int) -> None:
    """Keep what an earlier workload has left behind from affecting the next one."""
    # The brokers delete the previous topic in the background.
    time.sleep(0.4)
    os.sync()
    # The clients need memory too.
    machine.touch_memory(written_bytes + (1 << 30))
