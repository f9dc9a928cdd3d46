"""The `brokers` suite: runs each group of workloads on all products, and prints the table."""

import argparse
import os
import platform
import resource
import time
from contextlib import ExitStack, closing
from functools import cache, partial
from pathlib import Path

import capacity
import machine
import nodes
import partitions
import scaling
import tools
import volume
import warmth
from confluent_kafka import KafkaException
from java_client import JavaClient
from java_workloads import JavaBulk, JavaLatency, Rates
from klamm_nodes import Klamm
from load import Admin, Input
from nodes import KAFKA_TOPIC_SETTINGS, SIZE_NAMES
from report import CPU, JAVA, RATE, Results, Row, number
from scaling.disk import Library
from tools import BenchmarkError
from workloads import DISK_P99, P99, Bulk, Samples, Steady, Workload

JAVA_WORKLOADS = ["java", "java-tls", "java-spread", "java-100b", "java-lz4", "java-latency"]
NODE_WORKLOADS = [*JAVA_WORKLOADS, "1k", "100b", "unbatched", "spread", "lz4", "zstd", "tls", "nagle"]
NODE_WORKLOADS += ["steady", "beside"]
CLUSTER_WORKLOADS = ["java", "java-spread", "java-latency", "1k", "100b", "spread", "idempotent", "idempotent-spread"]
WORKLOADS = {
    "node": NODE_WORKLOADS,
    "cluster": CLUSTER_WORKLOADS,
    "capacity": list(capacity.SHAPES),
    "volume": list(volume.SHAPES),
    "scaling": scaling.WORKLOADS,
}
ONE_CORE = "One core"
SUMMARY_ROWS = [
    "One node, Java: produce 1 KiB",
    "One node, Java: produce 1 KiB to 100 partitions",
    "One node, Java: produce 100 B to 100 partitions",
    "One node, Java: produce 1 KiB to 100 partitions, lz4",
    "Three nodes, Java: produce 1 KiB",
    "Three nodes, Java: produce 1 KiB to 100 partitions",
    *(f"{ONE_CORE}: {shape.name}" for shape in capacity.SHAPES.values()),
    *(f"{volume.NAME}: {shape.name}" for shape in volume.SHAPES.values()),
    "One node, Java: consume 1 KiB from 100 partitions",
]
# Only these products wait for flushes, and run under the library that slows them down.
SLOW_DISK_PRODUCTS = ("flushed", "baseline")
SPREAD_SETTINGS = ["batch.size=16384", "sticky.partitioning.linger.ms=0"]
IDEMPOTENT = "enable.idempotence=true"
# With more partitions only the first product runs, because each takes ten minutes or longer.
COMPARED_PARTITIONS_MAX = 3_000
# The p99 of this many records rests on a hundred of them.
LATENCY_COUNT = 10_000
# The sizes of the Java workloads in each product's unmeasured pass.
SHORT_PASS_S = 3
SHORT_LATENCY_COUNT = 2_000
# Shorter runs would spend much of Kafka's warm-up on creating and deleting topics.
WARM_UP_RUN_S = 10


def check(options: argparse.Namespace) -> None:
    """Fail before the build if a program is missing or an option cannot be used."""
    tools.require("kcat", "kcat")
    tools.require("openssl", "openssl")
    if options.baseline and not (options.baseline.is_file() and os.access(options.baseline, os.X_OK)):
        raise BenchmarkError(f"--baseline needs a Klamm binary, but {options.baseline} is not an executable file")
    if options.perf:
        tools.require("perf", "linux-perf")
        options.perf.mkdir(parents=True, exist_ok=True)
    if "capacity" in options.group or "volume" in options.group:
        tools.require("taskset", "util-linux")
    if "volume" in options.group or "scaling" in options.group:
        tools.require("rustc", "rustup")
    if "scaling" in options.group:
        tools.require("prlimit", "util-linux")
        if "flushed" not in options.product:
            raise BenchmarkError("the group scaling needs the product flushed")
    known = dict.fromkeys(name for group in options.group for name in WORKLOADS.get(group, []))
    if options.workload and not known:
        raise BenchmarkError(f"only these groups have workloads: {', '.join(WORKLOADS)}")
    if not set(options.workload or []) <= set(known):
        raise BenchmarkError(f"--workload must be one of: {', '.join(known)}")
    if any(it % partitions.PARTITIONS_PER_TOPIC for it in options.partitions or []):
        raise BenchmarkError(f"--partitions must be a multiple of {partitions.PARTITIONS_PER_TOPIC}")
    if options.chart and not ("kafka" in options.product and options.chart.parent.is_dir()):
        raise BenchmarkError("--chart needs the product kafka, and a file in a directory that exists")

    selected = set(options.workload or known)
    if options.chart and selected.isdisjoint(JAVA_WORKLOADS):
        raise BenchmarkError(f"--chart needs one of the workloads {', '.join(JAVA_WORKLOADS)}")
    if has_kafka(options) or not selected.isdisjoint([*JAVA_WORKLOADS, "window"]):
        tools.kafka_libraries()


def has_kafka(options: argparse.Namespace) -> bool:
    return any(product in KAFKA_TOPIC_SETTINGS for product in options.product)


def run(options: argparse.Namespace, klamm: Path, directory: Path) -> None:
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    suite = Suite(options, klamm, directory)
    started_s = time.monotonic()
    flush_before_ms = machine.flush_ms(directory)
    tools.progress(f"one flush of the disk takes {number(flush_before_ms, 2)} ms")
    try:
        if "start" in options.group:
            suite.measure_start()
        with suite.java:
            if "node" in options.group:
                suite.measure_rounds(1, NODE_WORKLOADS)
            if "cluster" in options.group:
                suite.measure_rounds(3, CLUSTER_WORKLOADS)
        if "capacity" in options.group:
            suite.measure_rounds(1, WORKLOADS["capacity"], capacity.broker_core())
        if "volume" in options.group:
            suite.measure_volume()
        if "partitions" in options.group:
            suite.measure_partitions()
        if "scaling" in options.group:
            suite.measure_scaling()
    except KafkaException as error:
        raise BenchmarkError(error) from error
    finally:
        # The rows that were measured before a failure are still worth having.
        suite.add_quotients()
        table = suite.results.table()
        if options.summary:
            tools.progress(f"\n{table}\n")
            table = suite.results.ratio_table(SUMMARY_ROWS)
        print(table, *suite.notes, sep="\n\n")
    flushes = f"{number(flush_before_ms, 2)} ms before the run and {number(machine.flush_ms(directory), 2)} ms after it"
    print(f"\nOne flush of the disk took {flushes}. It writes {machine.bandwidth_mb_per_s(directory):.0f} MB/s.")
    minutes = (time.monotonic() - started_s) / 60
    host = f"{os.cpu_count()} cores, Linux {platform.release()}"
    peer = f", Kafka {tools.KAFKA_VERSION}" if has_kafka(options) else ""
    print(f"\n{options.rounds} rounds in {minutes:.0f} minutes, {host}{peer}")
    if options.chart:
        options.chart.write_text(suite.results.chart())


class Suite:
    def __init__(self, options: argparse.Namespace, klamm: Path, directory: Path) -> None:
        self.options = options
        self.programs = dict.fromkeys(options.product, nodes.under_test(klamm, options.set or []))
        if options.baseline:
            self.programs["baseline"] = nodes.under_test(options.baseline.resolve(), options.set or [])
        self.directory = directory
        self.results = Results()
        self.notes: list[str] = []
        self.java = JavaClient()
        self.rates: Rates = {}
        self.certificate = nodes.create_certificate(directory)
        self.steady_s = 2 if options.quick else 5
        self.input = cache(self.create_input)

    def create_input(self, count: int, record_bytes: int) -> Input:
        return Input.create(self.directory, count // (2 if self.options.quick else 1), record_bytes)

    def workloads(self, names: list[str], node_count: int, duration_s: float, latency_count: int) -> list[Workload]:
        def workload(name: str) -> Workload:
            if shape := capacity.SHAPES.get(name):
                return capacity.Capacity(self.rates, duration_s, f"{ONE_CORE}: {shape.name}", shape)
            if shape := volume.SHAPES.get(name):
                return capacity.Capacity(self.rates, duration_s, f"{volume.NAME}: {shape.name}", shape)
            if name in JAVA_WORKLOADS:
                return self.java_workload(name, node_count, duration_s, latency_count)
            return self.librdkafka_workload(name, node_count)

        return [workload(name) for name in names]

    def java_workload(self, name: str, node_count: int, duration_s: float, latency_count: int) -> Workload:
        prefix = f"{SIZE_NAMES[node_count]}, {JAVA}"
        bulk = partial(JavaBulk, self.java, self.rates, duration_s)
        match name:
            case "java":
                consume_label = f"{prefix}: consume 1 KiB" if node_count == 1 else None
                return bulk(f"{prefix}: produce 1 KiB", 1, consume_label)
            case "java-tls":
                return bulk(f"{prefix}: produce 1 KiB, TLS", certificate=self.certificate)
            case "java-spread":
                consume_label = f"{prefix}: consume 1 KiB from 100 partitions" if node_count == 1 else None
                return bulk(f"{prefix}: produce 1 KiB to 100 partitions", 100, consume_label)
            case "java-100b":
                return bulk(f"{prefix}: produce 100 B to 100 partitions", 100, record_bytes=100)
            case "java-lz4":
                return bulk(f"{prefix}: produce 1 KiB to 100 partitions, lz4", 100, settings=["compression.type=lz4"])
            case _:
                assert name == "java-latency"
                return JavaLatency(self.java, f"{prefix}: one record at a time", latency_count)

    def librdkafka_workload(self, name: str, node_count: int) -> Workload:
        prefix = f"{SIZE_NAMES[node_count]}, {'librdkafka' if name in ('steady', 'beside') else 'kcat'}"
        large = self.input(400_000 if node_count == 1 else 200_000, 1024)
        match name:
            case "1k":
                fetch_label = f"{prefix}: fetch 1 KiB" if node_count == 1 else None
                return Bulk(f"{prefix}: produce 1 KiB", large, node_count, fetch_label=fetch_label)
            case "100b":
                return Bulk(f"{prefix}: produce 100 B", self.input(2_000_000, 100), node_count)
            case "unbatched":
                settings = ["batch.num.messages=1", "linger.ms=0"]
                return Bulk(f"{prefix}: produce 100 B, one per batch", self.input(40_000, 100), 1, settings)
            case "spread":
                label = f"{prefix}: produce 1 KiB to 100 partitions"
                return Bulk(label, self.input(200_000, 1024), 100, SPREAD_SETTINGS)
            case "idempotent":
                return Bulk(f"{prefix}: produce 1 KiB, idempotent", large, node_count, [IDEMPOTENT])
            case "idempotent-spread":
                label = f"{prefix}: produce 1 KiB to 100 partitions, idempotent"
                return Bulk(label, large, 100, [*SPREAD_SETTINGS, IDEMPOTENT])
            case "lz4" | "zstd":
                labels = [f"{prefix}: {verb} 1 KiB, {name}" for verb in ("produce", "fetch")]
                return Bulk(labels[0], self.input(200_000, 1024), 1, [f"compression.type={name}"], labels[1])
            case "tls":
                labels = [f"{prefix}: {verb} 1 KiB, TLS" for verb in ("produce", "fetch")]
                return Bulk(labels[0], large, fetch_label=labels[1], certificate=self.certificate)
            case "nagle":
                # Over TLS, kcat writes each record separately. Nagle's algorithm combines those writes.
                label = f"{prefix}: produce 1 KiB, TLS with Nagle's algorithm"
                return Bulk(label, large, 1, ["socket.nagle.disable=false"], certificate=self.certificate)
            case "steady":
                return Steady(f"{prefix}: 500 records/s", self.steady_s)
            case _:
                assert name == "beside"
                return Steady(f"{prefix}: 500 records/s beside a bulk producer", self.steady_s, large)

    def record(self, product: str, samples: Samples) -> None:
        self.results.add(product, samples)
        for workload in dict.fromkeys(row.workload for row in samples):
            values = (f"{row.metric}: {number(it)}" for row, it in samples.items() if row.workload == workload)
            tools.progress(f"{workload} ({product}): {'; '.join(values)}")

    def turns(self, round_number: int) -> list[str]:
        """Return the products in an order that is reversed in every other round."""
        products: list[str] = self.options.product
        return products[:: 1 if round_number % 2 == 0 else -1]

    def measure_start(self) -> None:
        label = "One node: first start"
        for round_number in range(self.options.rounds):
            for product in self.turns(round_number):
                # A setting of topics does not change the start.
                if product == "kafka-flushed":
                    continue
                with nodes.prepare(product, self.programs[product], self.directory, 1) as cluster:
                    os.sync()
                    started_s = time.monotonic()
                    cluster.start(pause_s=0.0005)
                    samples = {Row(label, "Time until it listens, ms"): 1000 * (time.monotonic() - started_s)}
                    time.sleep(1)
                    samples[Row(label, "Memory, MiB")] = cluster.resident_mib()
                    samples[Row(label, "Memory without mapped files, MiB")] = cluster.resident_mib("RssAnon")
                    self.record(product, samples)

    def selected(self, names: list[str]) -> list[str]:
        return [name for name in names if name in (self.options.workload or names)]

    def measure_rounds(
        self, node_count: int, names: list[str], core: int | None = None, slow_disk: Library | None = None
    ) -> None:
        names = self.selected(names)
        if not names:
            return
        seconds = self.options.seconds
        workloads = self.workloads(names, node_count, seconds, LATENCY_COUNT)
        certificate = self.certificate if node_count == 1 else None
        size_name = SIZE_NAMES[node_count] if core is None else ONE_CORE
        programs = self.programs
        if slow_disk:
            size_name = volume.NAME
            programs = {product: slow_disk.preloaded(klamm) for product, klamm in self.slow_disk_programs().items()}

        with ExitStack() as stack:
            clusters = {}
            admins = {}
            for product, program in programs.items():
                name = "kafka" if product in KAFKA_TOPIC_SETTINGS else product
                if name not in clusters:
                    prepared = nodes.prepare(name, program, self.directory, node_count, certificate, core)
                    clusters[name] = stack.enter_context(prepared)
                    clusters[name].start()
                    if slow_disk:
                        slow_disk.check_loaded(clusters[name])
                admins[product] = Admin(clusters[name], product)

            # Kafka's warm-up also warms the client, so the short pass after it estimates the rates well.
            kafka = clusters.get("kafka")
            if kafka:
                tools.progress(f"warming Kafka up for at most {self.options.warm_up_minutes:g} minutes")
                warm_up = self.workloads(names, node_count, min(seconds, WARM_UP_RUN_S), LATENCY_COUNT)
                columns = [admin for admin in admins.values() if admin.cluster is kafka]
                outcome = warmth.warm_up(columns, warm_up, self.options.warm_up_minutes)
                self.notes.append(f"{size_name}: {outcome}")
            tools.progress("running an unmeasured pass")
            for workload in self.workloads(names, node_count, min(seconds, SHORT_PASS_S), SHORT_LATENCY_COUNT):
                for admin in admins.values():
                    if admin.cluster is not kafka:
                        workload(admin)

            for cluster in clusters.values():
                cluster.profiles = None if cluster is kafka else self.options.perf
            meter = warmth.CompilerMeter(kafka) if kafka else None
            for round_number in range(self.options.rounds):
                for workload in workloads:
                    for product in self.turns(round_number):
                        if product in admins:
                            self.record(product, workload(admins[product]))
            if meter:
                self.notes[-1] += f" They used {meter.share():.1%} in the measured rounds."

            label = f"{size_name}: after all workloads"
            for product, cluster in clusters.items():
                self.record(product, {Row(label, "Memory per node, MiB"): cluster.resident_mib()})

    def slow_disk_programs(self) -> dict[str, Klamm]:
        return {product: klamm for product, klamm in self.programs.items() if product in SLOW_DISK_PRODUCTS}

    def measure_volume(self) -> None:
        if not self.slow_disk_programs() or not self.selected(WORKLOADS["volume"]):
            return
        if slow_disk := volume.create(self.directory):
            self.measure_rounds(1, WORKLOADS["volume"], capacity.broker_core(), slow_disk)
        else:
            reason = f"{self.directory.parent} has no block device statistics"
            self.notes.append(f"{volume.NAME}: the rows are left out, because {reason}. Choose another --directory.")

    def measure_partitions(self) -> None:
        # Three Kafka nodes with thousands of partitions overload a small machine, which says little about Kafka.
        products = [product for product in self.options.product if product not in KAFKA_TOPIC_SETTINGS]
        for count in self.options.partitions or ([1_000] if self.options.quick else [3_000, 30_000]):
            for product in products:
                if product != products[0] and count > COMPARED_PARTITIONS_MAX:
                    tools.progress(f"{product} is left out with {count:,} partitions")
                    continue
                with nodes.prepare(product, self.programs[product], self.directory, 3) as cluster:
                    cluster.start()
                    idle_s = 10 if self.options.quick else 30
                    self.record(product, partitions.measure(cluster, count, idle_s, self.steady_s))

    def measure_scaling(self) -> None:
        with closing(scaling.measure(self.options, self.slow_disk_programs(), self.directory)) as results:
            for product, samples in results:
                self.record(product, samples)

    def add_quotients(self) -> None:
        """Add the rows that compare two workloads of the same product, or Klamm's two durabilities."""
        for verb, variant in [("produce", "TLS"), ("produce", "TLS with Nagle's algorithm"), ("fetch", "TLS")]:
            plain = f"One node, kcat: {verb} 1 KiB"
            row = Row(f"{plain}, {variant}", "CPU relative to plaintext")
            self.results.add_quotient(row, Row(row.workload, CPU), Row(plain, CPU))
        three = "Three nodes, kcat: produce 1 KiB"
        one = Row("One node, kcat: produce 1 KiB", CPU)
        self.results.add_quotient(Row(three, "CPU relative to one node"), Row(three, CPU), one)
        for workload in (f"{three}, idempotent", f"{three} to 100 partitions, idempotent"):
            flushed = self.results.median(Row(workload, RATE), "flushed")
            page_cache = self.results.median(Row(workload, RATE), "page-cache")
            if flushed and page_cache:
                self.results.add("flushed", {Row(workload, "Rate relative to the page cache's"): flushed / page_cache})
        for row in [it for it in self.results.samples if it.metric == DISK_P99]:
            self.results.add_quotient(Row(row.workload, "p99 relative to that loop"), Row(row.workload, P99), row)
