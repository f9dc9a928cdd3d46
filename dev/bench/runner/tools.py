"""Builds or downloads the programs that the benchmarks run."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

KAFKA_VERSION = "4.4.0"
DEBEZIUM_VERSION = "3.7.1.Final"
MIRROR_MAKER_VERSION = "4.3.1"
SPRING_BOOT_VERSION = "4.2.0"
JUNIT_VERSION = "6.1.3"
CLIENT_PACKAGE = "confluent-kafka[avro]==2.16.2"
ROOT = Path(__file__).resolve().parents[3]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
CACHE = Path.home() / ".cache" / "klamm-bench"
ARTIFACTS = [
    *(("org.apache.kafka", it, KAFKA_VERSION) for it in ("kafka_2.13", "kafka-tools", "kafka-streams")),
    ("org.slf4j", "slf4j-simple", "1.7.36"),
]
JAVA_LOGGING = "-Dorg.slf4j.simpleLogger.defaultLogLevel=error"


class BenchmarkError(Exception):
    """A program is missing or has failed, or its results were wrong."""


def progress(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def require(program: str, package: str) -> None:
    if not shutil.which(program):
        raise BenchmarkError(f"{program} is missing; install it, for example from the package {package}")


def environment(*packages: str) -> Path:
    """Return the interpreter of a virtual environment that has these packages."""
    home = CACHE / "-".join(packages).replace("[", "-").replace("]", "").replace("==", "-")
    if not (home / "complete").exists():
        progress(f"installing {', '.join(packages)} in {home}")
        subprocess.run([sys.executable, "-m", "venv", "--clear", home], check=True)
        pip: list[str | Path] = [home / "bin/pip", "install", "--quiet", "--disable-pip-version-check"]
        subprocess.run([*pip, *packages], check=True)
        (home / "complete").touch()
    return home / "bin/python"


def enter_environment() -> None:
    """Restart this program in a virtual environment that has the client library."""
    python = environment(CLIENT_PACKAGE)
    if Path(sys.prefix) != python.parents[1]:
        os.execv(python, [str(python), "-B", *sys.argv])


def build(package: str, binary: str) -> Path:
    """Build a program. The `dist` profile takes much longer, so only programs that are measured get it."""
    profile = "release" if binary == "coordinator_bench" else "dist"
    command = ["cargo", "build", "--profile", profile, "--package", package, "--bin", binary]
    subprocess.run(command, cwd=ROOT, check=True)
    return TARGET / profile / binary


@cache
def kafka_libraries() -> Path:
    """Return the directory with Kafka's jars, which are downloaded on first use."""
    return download(f"kafka-{KAFKA_VERSION}", ARTIFACTS) / "libs"


def debezium_plugins() -> Path:
    """Return a plugin path for Kafka Connect, in which `libs` is Debezium's connector."""
    artifact = ("io.debezium", "debezium-connector-postgres", DEBEZIUM_VERSION)
    return download(f"debezium-{DEBEZIUM_VERSION}", [artifact], "-DexcludeGroupIds=org.apache.kafka,org.slf4j")


def iceberg_sink_libraries() -> Path:
    """Return the jars of Iceberg's sink, with the last release of Kafka Connect that it runs on."""
    artifacts = [
        ("org.apache.kafka", "connect-runtime", "4.3.1"),
        ("org.apache.hadoop", "hadoop-client-runtime", "3.5.0"),
    ]
    artifacts += [("org.apache.iceberg", f"iceberg-{it}", "1.12.0") for it in ("kafka-connect", "parquet", "orc")]
    return download("iceberg-sink-1.12.0", artifacts) / "libs"


def mirror_maker_libraries() -> Path:
    artifact = ("org.apache.kafka", "connect-mirror", MIRROR_MAKER_VERSION)
    return download(f"mirror-maker-{MIRROR_MAKER_VERSION}", [artifact]) / "libs"


def spring_libraries() -> Path:
    starters = ["spring-boot-starter-kafka", "spring-boot-starter-kafka-test"]
    artifacts = [("org.springframework.boot", starter, SPRING_BOOT_VERSION) for starter in starters]
    console = ("org.junit.platform", "junit-platform-console", JUNIT_VERSION)
    return download(f"spring-boot-{SPRING_BOOT_VERSION}", [*artifacts, console]) / "libs"


def download(name: str, artifacts: list[tuple[str, str, str]], *options: str) -> Path:
    """Return a directory whose subdirectory `libs` has the artifacts and their dependencies."""
    require("java", "default-jdk-headless")
    home = CACHE / name
    if not (home / "complete").exists():
        require("mvn", "maven")
        progress(f"downloading {name} to {home}")
        shutil.rmtree(home, ignore_errors=True)
        home.mkdir(parents=True)
        dependencies = "".join(
            f"<dependency><groupId>{group}</groupId><artifactId>{artifact}</artifactId>"
            f"<version>{version}</version></dependency>"
            for group, artifact, version in artifacts
        )
        (home / "pom.xml").write_text(
            "<project><modelVersion>4.0.0</modelVersion><groupId>bench</groupId>"
            "<artifactId>kafka</artifactId><version>1</version>"
            f"<dependencies>{dependencies}</dependencies></project>"
        )
        goal = ["dependency:copy-dependencies", "-DoutputDirectory=libs", "-DincludeScope=runtime", *options]
        subprocess.run(["mvn", "-q", "-B", *goal], cwd=home, stdout=sys.stderr, check=True)
        (home / "complete").touch()
    return home


def java(*options: str) -> list[str]:
    """Return the command that runs one of Kafka's classes, without the name of that class."""
    return ["java", JAVA_LOGGING, *options, "-cp", f"{kafka_libraries()}/*"]


@contextmanager
def scratch_directory(parent: Path | None) -> Iterator[Path]:
    """Create a directory for all data. The default is not in /tmp, which is often in memory."""
    parent = (parent or TARGET / "bench").resolve()
    parent.mkdir(parents=True, exist_ok=True)
    # Unwind on SIGTERM too, so that the brokers are stopped and their data is deleted.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="run-", dir=parent) as name:
        yield Path(name)
