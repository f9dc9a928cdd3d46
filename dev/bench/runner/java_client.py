"""Runs Kafka's own benchmark tools in one long-lived JVM, and reads their results.

The tools keep their default settings. Every method that sends or reads records checks that none is missing.
"""

import re
import subprocess
import threading
import uuid
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple, Self

import tools
from nodes import JAVA_TUNING, STEP_TIMEOUT_S
from tools import BenchmarkError

RECORD_BYTES = 1024
# The heap is that of the tools' start scripts. The locale determines how the tools print numbers.
JAVA_OPTIONS = ["-Xmx512m", *JAVA_TUNING, "-Duser.language=en", "-Duser.country=US"]
EXIT_PREFIX = "tool-exit "
ERROR_CHARACTERS_MAX = 4_000


class Production(NamedTuple):
    """The rate that the tool printed, and the metrics of the group `producer-metrics` by name."""

    records_per_s: float
    metrics: dict[str, float]


class Latency(NamedTuple):
    """The tool rounds its percentiles down to whole milliseconds."""

    mean_ms: float
    p99_ms: float


class JavaClient:
    """A JVM that starts on first use, and is killed at the end of the block."""

    def __init__(self) -> None:
        self.process: subprocess.Popen[str] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self.process:
            self.process.kill()
            self.process.communicate()
            self.process = None

    def produce(
        self, bootstrap: str, topic: str, count: int, settings: Sequence[str] = (), record_bytes: int = RECORD_BYTES
    ) -> Production:
        """Send records at full speed. Each setting has the form KEY=VALUE."""
        arguments = ["--record-size", record_bytes, "--throughput", -1, "--print-metrics"]
        if settings:
            arguments += ["--command-property", *settings]
        output = self.run("ProducerPerformance", *target(bootstrap, topic, count), *arguments)

        summary = find(r"^(\d+) records sent, ([\d.]+) records/sec.* 99\.9th", output)
        printed = re.findall(r"^producer-metrics:([\w-]+):\S+\s+: (\S+)$", output, re.MULTILINE)
        metrics = {name: float(value) for name, value in printed}
        if int(summary[1]) != count or metrics["record-error-total"]:
            raise failure(f"only {summary[1]} of {count} records were acknowledged", output[: summary.end()])
        return Production(float(summary[2]), metrics)

    def consume(self, bootstrap: str, topic: str, count: int) -> float:
        """Read a topic that has `count` records, and return the records per second without the rebalance time."""
        output = self.run("ConsumerPerformance", *target(bootstrap, topic, count), "--group", uuid.uuid4())

        names = find(r"^start\.time, .*", output)[0].split(", ")
        values = find(r"^\d{4}-\d\d-\d\d [\d:]+, .*", output)[0].split(", ")
        result = dict(zip(names, values, strict=True))
        if int(result["data.consumed.in.nMsg"]) != count:
            raise failure(f"the consumer did not read exactly {count} records", output)
        return float(result["fetch.nMsg.sec"])

    def latency(self, bootstrap: str, topic: str, count: int) -> Latency:
        """Send and read one record at a time. The tool fails if it does not read the record that it sent."""
        arguments = ["--producer-acks", "all", "--record-size", RECORD_BYTES]
        output = self.run("EndToEndLatency", *target(bootstrap, topic, count), *arguments)
        return Latency(float(find(r"^Avg latency: ([\d.]+)", output)[1]), float(find(r" 99th = (\d+)", output)[1]))

    def run(self, tool: str, *arguments: object) -> str:
        """Run a class of `org.apache.kafka.tools`, and return its output."""
        if self.process is None:
            command = [*tools.java(*JAVA_OPTIONS), str(Path(__file__).with_name("ToolDriver.java"))]
            self.process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
            )
        assert self.process.stdin and self.process.stdout
        print(tool, *arguments, sep="\t", file=self.process.stdin, flush=True)

        lines: list[str] = []
        watchdog = threading.Timer(STEP_TIMEOUT_S, self.process.kill)
        watchdog.start()
        try:
            for line in self.process.stdout:
                if line.startswith(EXIT_PREFIX):
                    if status := int(line.removeprefix(EXIT_PREFIX)):
                        raise failure(f"{tool} exited with {status}", "".join(lines))
                    return "".join(lines)
                lines.append(line)
        finally:
            watchdog.cancel()
        raise failure(f"the JVM exited during {tool}, or was killed after {STEP_TIMEOUT_S} seconds", "".join(lines))


def tls_settings(certificate: Path) -> list[str]:
    return ["security.protocol=SSL", "ssl.truststore.type=PEM", f"ssl.truststore.location={certificate}"]


def target(bootstrap: str, topic: str, count: int) -> list[object]:
    return ["--bootstrap-server", bootstrap, "--topic", topic, "--num-records", count]


def find(pattern: str, output: str) -> re.Match[str]:
    if found := re.search(pattern, output, re.MULTILINE):
        return found
    raise failure("the tool did not print its result", output)


def failure(message: str, output: str) -> BenchmarkError:
    return BenchmarkError(f"{message}:\n{output[-ERROR_CHARACTERS_MAX:]}")
