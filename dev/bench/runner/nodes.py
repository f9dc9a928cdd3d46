"""Gives Klamm and Kafka the same properties, and adds up the resource usage of their nodes."""

import json
import os
import re
import shutil
import socket
import struct
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import cache
from pathlib import Path

import tools
from klamm_nodes import CLUSTER_ID, Cluster, Kafka, Klamm, Node, Settings, free_port

# No step takes nearly this long, so a step that does has stalled.
STEP_TIMEOUT_S = 900
DURABILITIES = {"flushed": "flushed", "page-cache": "page_cache", "baseline": "flushed"}
# The settings of the topics of each column that runs on Kafka. These columns share the same warm nodes.
KAFKA_TOPIC_SETTINGS = {"kafka": {}, "kafka-flushed": {"flush.messages": "1"}}
SIZE_NAMES = {1: "One node", 3: "Three nodes"}
# These are the options of Kafka's own start scripts.
JAVA_TUNING = ["-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20"]
JAVA_TUNING += ["-XX:InitiatingHeapOccupancyPercent=35", "-XX:MaxInlineLevel=15"]
# The CPU time of a compiler thread can only be read while it exists, so idle ones must not exit.
JAVA_OPTIONS = ["-Xms1g", "-Xmx1g", *JAVA_TUNING, "-XX:-UseDynamicNumberOfCompilerThreads"]
# The kernel truncates the name of a thread to 15 bytes.
COMPILER_NAMES = ("C1 CompilerThre", "C2 CompilerThre")


class MeasuredCluster(Cluster):
    """The nodes of one product, which is `kafka` or a key of `DURABILITIES`. Each is both broker and controller."""

    def __init__(self, product: str, klamm: Klamm, directory: Path, size: int, core: int | None) -> None:
        pin = [] if core is None else ["taskset", "--cpu-list", str(core)]
        klamm = replace(klamm, wrapper=[*pin, *klamm.wrapper])
        program = Kafka([*pin, *tools.java(*JAVA_OPTIONS)]) if product == "kafka" else klamm
        nodes = [Node(directory / f"{product}-{node_id}", program, node_id) for node_id in range(1, size + 1)]
        super().__init__(nodes, STEP_TIMEOUT_S)
        self.product = product
        self.directory = directory
        self.tls_port = free_port()
        self.profiles: Path | None = None

    def running_bootstrap(self) -> str:
        return ",".join(node.address for node in self.running())

    def cpu_s(self) -> float:
        """Return the CPU time of all nodes, without that of Java's compilers."""
        compiler_s = self.compiler_cpu_s()
        return sum(node.cpu_seconds() for node in self.running()) - compiler_s

    def compiler_cpu_s(self) -> float:
        if self.product != "kafka":
            return 0
        return sum(thread_cpu_s(thread) for node in self.running() for thread in compiler_threads(node.pid))

    def written_bytes(self) -> int:
        """Return the bytes that the nodes have written directly, or have left for the kernel to write back."""
        return sum(read_field(Path(f"/proc/{node.pid}/io"), "write_bytes") for node in self.running())

    def replica_bytes(self, topic: str) -> int:
        """Return the size of the segments of all replicas of a topic."""
        return sum(file.stat().st_size for node in self.nodes for file in node.data.glob(f"{topic}-*/*.log"))

    def has_files(self, topic: str) -> bool:
        return any(name.startswith(f"{topic}-") for node in self.running() for name in os.listdir(node.data))

    def resident_mib(self, field: str = "VmRSS") -> float:
        """Return the mean of a field of /proc/PID/status over the nodes."""
        return sum(node.resident_mib(field) for node in self.running()) / len(self.running())

    def reset_peak_memory(self) -> None:
        """Lower each node's `VmHWM` to the memory that is resident now."""
        for node in self.running():
            Path(f"/proc/{node.pid}/clear_refs").write_text("5")

    def active_controller(self) -> int:
        state = self.nodes[0].data / "__cluster_metadata-0/quorum-state"
        return int(json.loads(state.read_text())["leaderId"])


@cache
def compiler_threads(pid: int) -> list[Path]:
    """Return the directories in /proc of a JVM's compiler threads."""
    threads = []
    for thread in Path(f"/proc/{pid}/task").iterdir():
        # Other threads can exit at any time.
        with suppress(FileNotFoundError, ProcessLookupError):
            if (thread / "comm").read_text().startswith(COMPILER_NAMES):
                threads.append(thread)
    if not threads:
        raise tools.BenchmarkError("Kafka's JVM has no C1 or C2 compiler threads; use a JDK with HotSpot")
    return threads


def thread_cpu_s(thread: Path) -> float:
    # This file counts nanoseconds, whereas `stat` counts ticks of 10 ms.
    return int((thread / "schedstat").read_text().split()[0]) / 1e9


def read_field(file: Path, name: str) -> int:
    """Return a number from a file in /proc whose lines have the form `NAME: NUMBER`."""
    found = re.search(rf"^{name}:\s+(\d+)", file.read_text(), re.MULTILINE)
    assert found is not None, f"{file} has no field {name}"
    return int(found[1])


def knows(node: Node, topic: str) -> bool:
    """Ask one node for a topic's metadata. A client library would choose the node itself."""
    name = struct.pack(">h", len(topic)) + topic.encode()
    # This is Metadata, version 1, without a client id.
    request = struct.pack(">hhihi", 3, 1, 0, -1, 1) + name
    with socket.create_connection(("127.0.0.1", node.port), STEP_TIMEOUT_S) as connection:
        connection.sendall(struct.pack(">i", len(request)) + request)
        with connection.makefile("rb") as stream:
            response = stream.read(int.from_bytes(stream.read(4), "big"))
    # The error code precedes the name.
    return bytes(2) + name in response


def create_certificate(directory: Path) -> Path:
    """Return a file with a key and its self-signed certificate."""
    key = directory / "key.pem"
    both = directory / "server.pem"
    options = "-x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=127.0.0.1"
    command = ["openssl", "req", *options.split(), "-addext", "subjectAltName=IP:127.0.0.1"]
    subprocess.run([*command, "-keyout", key, "-out", both], check=True, capture_output=True)
    both.write_text(key.read_text() + both.read_text())
    return both


def under_test(binary: Path, settings: Sequence[str] = ()) -> Klamm:
    """Return Klamm with the settings that it gets in addition to those of all products."""
    return Klamm(binary, ["--cluster-id", CLUSTER_ID, *(f"--set={setting}" for setting in settings)])


@contextmanager
def prepare(
    product: str, klamm: Klamm, parent: Path, size: int, certificate: Path | None = None, core: int | None = None
) -> Iterator[MeasuredCluster]:
    """Configure a cluster without starting it. It is killed and deleted at the end of the block."""
    cluster = MeasuredCluster(product, klamm, parent / product, size, core)

    def settings_of(node: Node) -> Settings:
        settings = common_settings(size)
        if certificate:
            assert size == 1, "the cluster has one TLS port"
            settings["listeners"] = f"{node.listeners()},SSL://127.0.0.1:{cluster.tls_port}"
            settings |= {"ssl.keystore.type": "PEM", "ssl.keystore.location": certificate}
        if product != "kafka":
            settings |= {"klamm.durability": DURABILITIES[product], "klamm.registry.listener": ""}
        return settings

    try:
        cluster.directory.mkdir(parents=True)
        yield cluster.configure(settings_of).format()
    finally:
        cluster.kill()
        shutil.rmtree(cluster.directory, ignore_errors=True)


def common_settings(size: int) -> dict[str, object]:
    return {
        "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SSL:SSL",
        "default.replication.factor": size,
        "min.insync.replicas": min(size, 2),
        "offsets.topic.replication.factor": size,
        "transaction.state.log.replication.factor": size,
        "transaction.state.log.min.isr": min(size, 2),
        "share.coordinator.state.topic.replication.factor": size,
        "share.coordinator.state.topic.min.isr": min(size, 2),
        "auto.create.topics.enable": "false",
        "group.initial.rebalance.delay.ms": 0,
        # With 0, Kafka would look for files to delete every millisecond.
        "log.segment.delete.delay.ms": 100,
    }
