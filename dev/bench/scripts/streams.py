#!/usr/bin/env python3
"""Compare klamm-streams with Java's Kafka Streams, and print a table of medians and ratios.

    cargo xtask bench streams [OPTIONS]

The script starts a broker on loopback, writes the input, runs both sides in turn with one
worker thread each, and checks their committed output. It needs Linux, a JDK 25 or later,
and about 5 GB of disk space. The rows are:

1. CPU time per record of a stateless map. It is that of the whole process during the
   second half of the input, so that Java's compilers have had time to settle.
2. The same for a count.
3. The time from the first restored record until all tasks run, which leaves out the start
   of the JVM. The state directory is empty, and the guarantee is exactly-once.
4. The time from starting the process to its first committed output, after the run of row 3
   was killed while it was updating rows. Both sides have a group.instance.id, so that
   neither waits for a session timeout.
5. Peak resident memory of a windowed count.
6. Peak resident memory of a count whose state exceeds klamm.memory.bytes (Rust only).
7. CPU time per pair of records in a join of two streams with exactly-once, as in row 1.
8. Wall time per record of a map that waits 10 ms. Java's blocks, and Rust's runs 64 at a time.
"""

import argparse
import os
import queue
import shutil
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from klamm_nodes import Klamm, Node, NodeError

# The heap holds Java's fetch buffers, producer buffer and record cache with room to spare.
JAVA_OPTIONS = ["-Xmx512m", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error"]
PARTITIONS = 4
# No step takes nearly this many seconds, so a step that does has stalled.
STEP_TIMEOUT_S = 300
MIB = 1 << 20
SIDES = ("java", "rust")
# The stores of the workloads that write text. Each of the others writes counts, and has one store.
TEXT_WORKLOADS = {"map": [], "calls": [], "join": ["store-this-join-store", "store-other-join-store"]}


class BenchmarkError(Exception):
    """A process failed, or its results were wrong."""


class Row(NamedTuple):
    """A line of the table. The target limits the ratio, or Rust's value if Java has none."""

    number: int
    label: str
    target: float


class Summary(NamedTuple):
    """The committed content of an output topic."""

    records: int
    keys: int
    count_sum: int


class Report(NamedTuple):
    """A line of a process's output, with the clocks at which it was received."""

    line: str
    wall_s: float
    cpu_s: float
    compiler_cpu_s: float


@dataclass(frozen=True)
class Job:
    """One application on one side. Its name is the application id and the output topic."""

    side: str
    name: str
    workload: str
    input_topic: str
    records: int
    partitions: int
    properties: Sequence[str]


class Process:
    """A child process that reports its progress on stdout and ends when stdin is closed."""

    def __init__(self, child: subprocess.Popen[str]) -> None:
        self.child = child
        self.reports: queue.Queue[Report | None] = queue.Queue()
        threading.Thread(target=self.read_reports, daemon=True).start()

    def read_reports(self) -> None:
        assert self.child.stdout is not None
        directory = Path(f"/proc/{self.child.pid}")
        for line in self.child.stdout:
            wall_s = time.monotonic()
            cpu_s = cpu_seconds(directory)
            compiler_s = sum(cpu_seconds(it, "CompilerThre") for it in directory.glob("task/*"))
            self.reports.put(Report(line.strip(), wall_s, cpu_s, compiler_s))
        self.reports.put(None)

    def wait_for(self, *words: object) -> Report:
        """Return the next report that begins with these words."""
        expected = [str(word) for word in words]
        try:
            while report := self.reports.get(timeout=STEP_TIMEOUT_S):
                if report.line.split()[: len(expected)] == expected:
                    return report
        except queue.Empty:
            raise BenchmarkError(f"{self.child.args!r} stalled before {expected}") from None
        raise BenchmarkError(f"{self.child.args!r} ended before {expected}")

    def close(self) -> float:
        """Let the application commit and end, and return its peak resident memory in MiB."""
        assert self.child.stdin is not None
        self.child.stdin.close()
        deadline_s = time.monotonic() + STEP_TIMEOUT_S
        while time.monotonic() < deadline_s:
            pid, status, usage = os.wait4(self.child.pid, os.WNOHANG)
            if pid:
                self.child.returncode = os.waitstatus_to_exitcode(status)
                expect(f"the exit code of {self.child.args!r}", self.child.returncode, 0)
                return usage.ru_maxrss / 1024
            time.sleep(0.05)
        raise BenchmarkError(f"{self.child.args!r} did not close")


class Benchmark:
    """Runs the rows against one broker, and collects their samples."""

    def __init__(self, options: argparse.Namespace, directory: Path, address: str) -> None:
        self.options = options
        self.directory = directory
        self.address = address
        self.rust = [str(options.streams_app), address]
        self.java: list[str] = []
        self.job_count = 0
        self.samples: dict[Row, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))

    def scaled(self, count: int) -> int:
        return count // 20 if self.options.quick else count

    def turns(self, rounds: int, sides: Sequence[str] = SIDES) -> list[str]:
        """Return the order in which the sides run."""
        rounds = self.options.rounds or (1 if self.options.quick else rounds)
        return [side for side in sides if self.options.only in (None, side)] * rounds

    def record(self, row: Row, side: str, value: float, note: str) -> None:
        self.samples[row][side].append(value)
        print(f"{row.number}. {row.label}, {side}: {value:.2f} ({note})", file=sys.stderr)

    def klamm(self, *arguments: object) -> None:
        output_of(self.options.klamm, *arguments, "--quiet", "-b", self.address)

    @contextmanager
    def topic(self, name: str, partitions: int, *configs: str) -> Iterator[str]:
        self.klamm("topic", "create", name, "-p", partitions, *(f"-c{it}" for it in configs))
        yield name
        self.klamm("topic", "delete", name, "--yes")

    def load(self, topic: str, records: int, keys: int, value_bytes: int, *flags: str) -> None:
        output_of(*self.rust, "load", topic, records, keys, value_bytes, *flags)

    def summarize(self, job: Job) -> Summary:
        flags = ["--text"] if job.workload in TEXT_WORKLOADS else []
        output = output_of(*self.rust, "summarize", job.name, job.partitions, *flags)
        return Summary(*map(int, output.split()))

    @contextmanager
    def job(
        self,
        side: str,
        workload: str,
        input_topic: str,
        records: int,
        partitions: int = PARTITIONS,
        properties: Sequence[str] = (),
    ) -> Iterator[Job]:
        """Create an application's output topic, and delete all of its data afterwards."""
        self.job_count += 1
        name = f"{side}-{self.job_count}"
        state = self.directory / name
        properties = [f"state.dir={state}", "num.stream.threads=1", *properties]
        if side == "java":
            properties += self.options.java_set
        with self.topic(name, partitions):
            yield Job(side, name, workload, input_topic, records, partitions, properties)
        for store in TEXT_WORKLOADS.get(workload, ["store"]):
            self.klamm("topic", "delete", f"{name}-{store}-changelog", "--yes")
        shutil.rmtree(state, ignore_errors=True)

    def command(self, job: Job) -> list[object]:
        if job.side == "java" and not self.java:
            self.java = [*compile_java(self.options.class_path, self.directory), self.address]
        program = self.java if job.side == "java" else self.rust
        topics = [job.input_topic, job.name]
        return [*program, "run", job.workload, job.name, *topics, job.records, *job.properties]

    def run_to_end(self, job: Job, keys: int | None) -> tuple[float, float, str]:
        """Process the input. Return the CPU time per record, the peak memory and a note."""
        with start(*self.command(job)) as process:
            half = process.wait_for("processed", job.records // 2)
            end = process.wait_for("processed", job.records)
            # The last results of a join need records of its other input, which are not counted.
            deadline_s = time.monotonic() + STEP_TIMEOUT_S
            while job.workload == "join" and time.monotonic() < deadline_s:
                if self.summarize(job).records >= job.records:
                    break
            peak_mib = process.close()
        summary = self.summarize(job)
        # The record cache merges updates, so only the final counts are the same in every run.
        results = summary.records if job.workload in TEXT_WORKLOADS else summary.count_sum
        expect(f"the results of {job.name}", results, job.records)
        if keys is not None:
            expect(f"the keys of {job.name}", summary.keys, keys)
        cpu_s = end.cpu_s - half.cpu_s
        cpu_us = cpu_s * 1e6 / (job.records // 2)
        rate = job.records // 2 / (end.wall_s - half.wall_s)
        note = f"{cpu_us:.2f} us a record, {rate:,.0f} records/s, {peak_mib:.0f} MiB"
        note += f", {summary.records:,} records written"
        if job.side == "java":
            note += f", {(end.compiler_cpu_s - half.compiler_cpu_s) / cpu_s:.0%} of the CPU in JIT"
        return cpu_us, peak_mib, note

    def measure_map(self) -> None:
        records = self.scaled(16_000_000)
        row = Row(1, "map of 100-byte values, CPU us a record", 0.5)
        with self.topic("map-input", PARTITIONS) as topic:
            self.load(topic, records, self.scaled(1_000_000), 100)
            for side in self.turns(3):
                with self.job(side, "map", topic, records) as job:
                    cpu_us, _, note = self.run_to_end(job, None)
                self.record(row, side, cpu_us, note)

    def measure_count(self) -> None:
        records = self.scaled(4_000_000)
        keys = self.scaled(1_000_000)
        row = Row(2, f"count of {keys:,} keys, CPU us a record", 0.6)
        with self.topic("count-input", PARTITIONS) as topic:
            self.load(topic, records, keys, 16)
            for side in self.turns(3):
                with self.job(side, "count", topic, records) as job:
                    cpu_us, _, note = self.run_to_end(job, keys)
                self.record(row, side, cpu_us, note)

    def measure_restore(self) -> None:
        rows = self.scaled(5_000_000)
        updates = self.scaled(200_000)
        properties = ["processing.guarantee=exactly_once_v2", "group.instance.id=benchmark"]
        for turn, side in enumerate(self.turns(2)):
            with (
                self.topic(f"updates-{turn}", PARTITIONS) as topic,
                self.job(side, "rows", topic, updates, properties=properties) as job,
            ):
                changelog = f"{job.name}-store-changelog"
                self.klamm("topic", "create", changelog, "-p", PARTITIONS, "-ccleanup.policy=compact")
                self.load(changelog, rows, rows, 200, "--rows")
                self.restore_and_kill(job, rows)
                if 4 in self.options.rows:
                    self.restart(job)

    def restore_and_kill(self, job: Job, rows: int) -> None:
        with start(*self.command(job)) as process:
            first = process.wait_for("restoring")
            last = process.wait_for("restored")
            expect(f"the restored rows of {job.name}", int(last.line.split()[1]), rows)
            if 3 in self.options.rows:
                row = Row(3, f"restore of {rows:,} rows of 200 bytes, s", 0.6)
                note = f"{last.cpu_s - first.cpu_s:.1f} s of CPU"
                self.record(row, job.side, last.wall_s - first.wall_s, note)
            if 4 in self.options.rows:
                self.load(job.input_topic, job.records, job.records, 16)
                process.wait_for("processed", job.records // 2)

    def restart(self, job: Job) -> None:
        with start(*self.rust, "watch", job.name, job.partitions) as watcher:
            watcher.wait_for("ready")
            started_s = time.monotonic()
            with start(*self.command(job)) as process:
                elapsed_s = watcher.wait_for("committed").wall_s - started_s
                running = process.wait_for("restored")
                deadline_s = time.monotonic() + STEP_TIMEOUT_S
                while self.summarize(job).keys < job.records and time.monotonic() < deadline_s:
                    time.sleep(0.5)
                process.close()
        # Each updated row was restored with a counter of 1, and was incremented exactly once.
        expected = Summary(job.records, job.records, 2 * job.records)
        expect(f"the results of {job.name}", self.summarize(job), expected)
        row = Row(4, "first committed output after kill -9, s", 0.2)
        note = f"{running.line} rows, all tasks ran after {running.wall_s - started_s:.2f} s"
        self.record(row, job.side, elapsed_s, note)

    def measure_windows(self) -> None:
        records = self.scaled(3_000_000)
        partitions = 32
        row = Row(5, f"windowed count on {partitions} partitions, peak MiB", 0.4)
        with self.topic("window-input", partitions) as topic:
            self.load(topic, records, self.scaled(1_000_000), 16)
            for side in self.turns(1):
                with self.job(side, "windowed-count", topic, records, partitions) as job:
                    _, peak_mib, note = self.run_to_end(job, None)
                self.record(row, side, peak_mib, note)

    def measure_budget(self) -> None:
        records = self.scaled(12_000_000)
        keys = self.scaled(10_000_000)
        with self.topic("budget-input", PARTITIONS) as topic:
            self.load(topic, records, keys, 16)
            for budget_mib in (256, 64):
                row = Row(6, f"count of {keys:,} keys in {budget_mib} MiB, peak MiB", budget_mib)
                properties = [f"klamm.memory.bytes={budget_mib * MIB}"]
                for side in self.turns(1, ["rust"]):
                    with self.job(side, "count", topic, records, properties=properties) as job:
                        _, peak_mib, note = self.run_to_end(job, keys)
                    self.record(row, side, peak_mib, note)

    def measure_join(self) -> None:
        records = self.scaled(1_000_000)
        row = Row(7, "join of two streams with exactly-once, CPU us a pair", 0.7)
        properties = ["processing.guarantee=exactly_once_v2"]
        end = f"--end-ms={int(time.time() * 1000)}"
        with (
            self.topic("join-input", PARTITIONS) as topic,
            self.topic("join-input-right", PARTITIONS) as right,
        ):
            for side_topic in (topic, right):
                self.load(side_topic, records, records, 100, end)
            for side in self.turns(2):
                with self.job(side, "join", topic, records, properties=properties) as job:
                    cpu_us, _, note = self.run_to_end(job, None)
                self.record(row, side, cpu_us, note)

    def measure_calls(self) -> None:
        row = Row(8, "map with calls of 10 ms, ms a record", 0.05)
        for side in self.turns(1):
            records = self.scaled(2_000 if side == "java" else 60_000)
            with (
                self.topic(f"calls-input-{self.job_count}", 1) as topic,
                self.job(side, "calls", topic, records, 1) as job,
            ):
                self.load(topic, records, records, 100)
                with start(*self.command(job)) as process:
                    half = process.wait_for("processed", records // 2)
                    end = process.wait_for("processed", records)
                    process.close()
                expect(f"the results of {job.name}", self.summarize(job).records, records)
            elapsed_ms = (end.wall_s - half.wall_s) * 1000
            self.record(row, side, elapsed_ms / (records // 2), f"{records:,} records")

    def print_table(self) -> None:
        print("| Row | Runs | Java | Rust | Ratio | At most | Met |")
        print("|---|---:|---:|---:|---:|---:|---|")
        for row, samples in self.samples.items():
            java, rust = (statistics.median(samples[it]) if samples[it] else None for it in SIDES)
            ratio = rust / java if java and rust else None
            judged = rust if row.number == 6 else ratio
            verdict = "-" if judged is None else "yes" if judged <= row.target else "no"
            figures = " | ".join("-" if it is None else f"{it:.3g}" for it in (java, rust, ratio))
            runs = max(map(len, samples.values()))
            print(f"| {row.number}. {row.label} | {runs} | {figures} | {row.target} | {verdict} |")


def expect(subject: str, found: object, expected: object) -> None:
    if found != expected:
        raise BenchmarkError(f"{subject}: expected {expected}, found {found}")


def cpu_seconds(directory: Path, name_part: str = "") -> float:
    """Return the CPU time of a process or thread in /proc, or 0 if its name does not match."""
    try:
        name, _, rest = (directory / "stat").read_text().rpartition(")")
    except OSError:
        return 0
    user_ticks, system_ticks = map(int, rest.split()[11:13])
    return (user_ticks + system_ticks) / os.sysconf("SC_CLK_TCK") if name_part in name else 0


def output_of(*command: object) -> str:
    arguments = [str(it) for it in command]
    return subprocess.check_output(arguments, text=True, timeout=STEP_TIMEOUT_S)


@contextmanager
def start(*command: object) -> Iterator[Process]:
    """Start a process, and kill it with SIGKILL at the end of the block if it is still running."""
    arguments = [str(it) for it in command]
    child = subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    try:
        yield Process(child)
    finally:
        child.kill()
        child.wait()


@contextmanager
def start_broker(klamm: Path, directory: Path) -> Iterator[str]:
    """Start a single broker on loopback, and return its address once it responds."""
    settings = {
        "klamm.http.listener": "",
        "klamm.registry.listener": "",
        "group.initial.rebalance.delay.ms": 0,
        "log.segment.delete.delay.ms": 0,
    }
    with Node(directory / "broker", Klamm(klamm)).configure(settings).start().ready() as node:
        output_of(klamm, "topic", "list", "--quiet", "--timeout", "30s", "-b", node.address)
        yield node.address


def compile_java(class_path: str, directory: Path) -> list[str]:
    """Compile StreamsApp.java, and return the command that runs it."""
    source = Path(__file__).with_name("StreamsApp.java")
    output_of("javac", "-cp", class_path, "-d", directory, source)
    # RocksDB unpacks its library into the temporary directory, and a killed JVM leaves it there.
    options = [*JAVA_OPTIONS, f"-Djava.io.tmpdir={directory}"]
    return ["java", *options, "-cp", f"{directory}:{class_path}", "StreamsApp"]


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    all_rows = range(1, 9)
    add = parser.add_argument
    add("klamm", type=Path, help="the broker's binary")
    add("streams_app", type=Path, help="the Rust application's binary")
    add("class_path", help="the jars of Kafka Streams")
    add("--rows", type=int, nargs="+", choices=all_rows, default=all_rows, help="the rows to run")
    add("--quick", action="store_true", help="check the setup with a twentieth of the data")
    add("--rounds", type=int, help="how often each side runs (default: 1 to 3, by row)")
    add("--only", choices=SIDES, help="run only one side, for example to profile it")
    add("--bootstrap", help="use the broker at this address instead of starting Klamm")
    add("--java-set", action="append", default=[], metavar="KEY=VALUE", help="a property for Java")
    add("--directory", type=Path, help="where to create the temporary directory for all data")
    options = parser.parse_args()
    options.klamm = options.klamm.resolve()
    options.streams_app = options.streams_app.resolve()
    return options


def main() -> None:
    options = parse_options()
    with (
        tempfile.TemporaryDirectory(prefix="klamm-streams-", dir=options.directory) as name,
        nullcontext(options.bootstrap)
        if options.bootstrap
        else start_broker(options.klamm, Path(name)) as address,
    ):
        benchmark = Benchmark(options, Path(name), address)
        for rows, measure in [
            ({1}, benchmark.measure_map),
            ({2}, benchmark.measure_count),
            ({3, 4}, benchmark.measure_restore),
            ({5}, benchmark.measure_windows),
            ({6}, benchmark.measure_budget),
            ({7}, benchmark.measure_join),
            ({8}, benchmark.measure_calls),
        ]:
            if rows.intersection(options.rows):
                measure()
        benchmark.print_table()


if __name__ == "__main__":
    try:
        main()
    except (BenchmarkError, NodeError, subprocess.SubprocessError, OSError) as error:
        sys.exit(f"error: {error}")
