"""The benchmarks of single features. Each is a script or a program, which this module prepares."""

import os
import shlex
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import nodes
import tools
from klamm_nodes import free_port

SCRIPTS = tools.ROOT / "dev/bench/scripts"
SHARED_MODULES = ["python", *(f"e2e/tests/{it}" for it in ("connect", "gateway", "identity", "moving", "tiered"))]
KAFKA_TOOLS = {
    "kafka-consumer-groups.sh": "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand",
    "kafka-share-consumer-perf-test.sh": "org.apache.kafka.tools.ShareConsumerPerformance",
}


@dataclass(frozen=True)
class Run:
    """The broker under test, an empty directory, and the arguments after the suite's name."""

    klamm: Path
    directory: Path
    arguments: list[str]

    def execute(self, *command: str | Path, cwd: Path | None = None) -> None:
        """Run a command that finds `klamm` and the linked programs on its PATH."""
        self.link(self.klamm, "klamm")
        environment = os.environ | {"PATH": f"{self.programs()}:{os.environ['PATH']}"}
        environment["PYTHONPATH"] = ":".join(str(tools.ROOT / "dev" / folder) for folder in SHARED_MODULES)
        if cwd is None:
            environment["TMPDIR"] = str(self.directory)
        subprocess.run(command, cwd=cwd or self.directory, env=environment, check=True)

    def programs(self) -> Path:
        (self.directory / "bin").mkdir(exist_ok=True)
        return self.directory / "bin"

    def link(self, program: Path, name: str) -> None:
        (self.programs() / name).symlink_to(program)

    def link_kafka_tools(self) -> None:
        *java, option, class_path = map(shlex.quote, tools.java())
        for name, main_class in KAFKA_TOOLS.items():
            script = self.programs() / name
            command = f'{" ".join(java)} $JAVA_OPTS {option} {class_path} {main_class} "$@"'
            script.write_text(f"#!/bin/sh\nexec {command}\n")
            script.chmod(0o755)


@dataclass(frozen=True)
class Suite:
    summary: str
    run: Callable[[Run], None]


def script(name: str, takes_klamm: bool = False) -> Callable[[Run], None]:
    return lambda run: run.execute(SCRIPTS / name, *[run.klamm] * takes_klamm, *run.arguments)


def scenario(name: str) -> Callable[[Run], None]:
    """A Python script that needs only the binary."""

    def execute(run: Run) -> None:
        os.environ["KLAMM"] = str(run.klamm)
        run.execute(sys.executable, "-B", SCRIPTS / name, *run.arguments)

    return execute


def program(name: str) -> Callable[[Run], None]:
    return lambda run: run.execute(tools.build("klamm-bench", name), *run.arguments, cwd=Path.cwd())


def streams(run: Run) -> None:
    application = tools.build("klamm-bench", "streams_app")
    class_path = f"{tools.kafka_libraries()}/*"
    run.execute(sys.executable, "-B", SCRIPTS / "streams.py", run.klamm, application, class_path, *run.arguments)


def connect(run: Run) -> None:
    worker = run.klamm.with_name("klamm-connect")
    if not worker.exists():
        run.link(tools.build("klamm-connect", "klamm-connect"), worker.name)
    os.environ |= {
        "KLAMM": str(run.klamm),
        "JAVA_LIBS": str(tools.kafka_libraries()),
        "JAVA_PLUGINS": str(tools.debezium_plugins()),
    }
    # With a working directory, TMPDIR stays as it is. PostgreSQL may run as a user who cannot enter the run's.
    run.execute(sys.executable, "-B", SCRIPTS / "connect.py", *run.arguments, cwd=run.directory)


def iceberg(run: Run) -> None:
    if not run.klamm.with_name("klamm-connect").exists():
        run.link(tools.build("klamm-connect", "klamm-connect"), "klamm-connect")
    os.environ |= {"JAVA_LIBS": str(tools.iceberg_sink_libraries()), "JAVA_PLUGINS": "plugins"}
    scenario("iceberg.py")(run)


def moving(run: Run) -> None:
    os.environ |= {
        "KLAMM": str(run.klamm),
        "JAVA_LIBS": str(tools.kafka_libraries()),
        "MIRROR_MAKER_LIBS": str(tools.mirror_maker_libraries()),
    }
    run.execute(sys.executable, "-B", SCRIPTS / "moving.py", *run.arguments)


def logins(run: Run) -> None:
    tools.require("kinit", "krb5-user krb5-kdc krb5-admin-server")
    os.environ |= {"KLAMM": str(run.klamm), "JAVA_LIBS": str(tools.kafka_libraries())}
    run.execute(sys.executable, "-B", SCRIPTS / "logins.py")


def gateway(run: Run) -> None:
    tools.require("wrk", "wrk")
    os.environ["RIVAL_PYTHON"] = str(tools.environment(tools.CLIENT_PACKAGE, "aiohttp==3.14.5", "uvloop==0.24.0"))
    scenario("gateway.py")(run)


def test_cluster(run: Run) -> None:
    os.environ |= {
        "KLAMM_BIN": str(run.klamm),
        "JAVA_LIBS": str(tools.kafka_libraries()),
        "SPRING_LIBS": str(tools.spring_libraries()),
    }
    run.execute(sys.executable, "-B", SCRIPTS / "test_cluster.py", *run.arguments)


def tiered(run: Run) -> None:
    tools.require("kcat", "kcat")
    os.environ |= {
        "KLAMM": str(run.klamm),
        "JAVA_LIBS": str(tools.kafka_libraries()),
    }
    run.execute(sys.executable, "-B", SCRIPTS / "tiered.py", *run.arguments)


def moves(run: Run) -> None:
    run.execute(sys.executable, "-B", SCRIPTS / "moves.py", run.klamm, tools.kafka_libraries(), *run.arguments)


def lag(run: Run) -> None:
    run.link_kafka_tools()
    run.execute(SCRIPTS / "lag.sh", *(run.arguments or [str(free_port())]))


def queues(run: Run) -> None:
    if run.arguments not in [[it] for it in ("throughput", "latency", "first", "memory", "beside")]:
        raise tools.BenchmarkError("name one of: throughput, latency, first, memory, beside")
    run.link(tools.build("klamm-bench", "queue_bench"), "queue_bench")
    run.link_kafka_tools()
    with ExitStack() as stack:
        brokers = []
        for product in ("flushed", "page-cache", "kafka"):
            cluster = stack.enter_context(nodes.prepare(product, nodes.under_test(run.klamm), run.directory, 1))
            cluster.start()
            brokers.append(f"{product}={cluster.bootstrap}={cluster.nodes[0].pid}")
        run.execute(SCRIPTS / "queues.sh", *run.arguments, *brokers)


def clients(run: Run) -> None:
    with nodes.prepare("page-cache", nodes.under_test(run.klamm), run.directory, 1) as cluster:
        cluster.start()
        command = ["cargo", "run", "--release", "--", cluster.bootstrap, *run.arguments]
        run.execute(*command, cwd=tools.ROOT / "dev/bench/clients")


SUITES = {
    "streams": Suite("klamm-streams beside Kafka Streams", streams),
    "connect": Suite("postgres-source beside Debezium", connect),
    "iceberg": Suite("iceberg-sink beside Iceberg's Java sink", iceberg),
    "gateway": Suite("signed requests beside the same endpoint in Python, and a feed with 1,000 viewers", gateway),
    "clients": Suite("klamm-client beside three other Rust clients", clients),
    "queues": Suite("share groups beside Kafka's", queues),
    "moves": Suite("partition moves and their throttles", moves),
    "delays": Suite("a queue behind a waiting retry, and ten million scheduled records", scenario("delays.py")),
    "logins": Suite("the CPU time of a Kerberos login, beside Kafka", logins),
    "test-cluster": Suite("the start of a test cluster, and Spring's tests on it, beside Kafka", test_cluster),
    "backup": Suite("the rates of a backup and a restore beside the mirror, and their memory", scenario("backup.py")),
    "moving": Suite("the pause of a replacement in place, and the mirror beside MirrorMaker 2 and librdkafka", moving),
    "tiered": Suite("copying to remote storage and reading from it, beside Kafka", tiered),
    "disk-cap": Suite("the peak size and the throughput with a disk cap", script("disk-cap.sh", True)),
    "quotas": Suite("the cost of quotas and of /metrics", script("quotas.sh")),
    "lag": Suite("the cost of the lag monitor", lag),
    "console": Suite("the response times of the console", script("console.sh")),
    "console-memory": Suite("the memory of the console's live view and exports", scenario("console_memory.py")),
    "registry": Suite("the cost of the schema registry", script("registry.sh", True)),
    "coordinator": Suite("groups and transactions on a running broker", program("coordinator_bench")),
}
