"""Runs Klamm on a disk with slow flushes, which `dev/bench/preload/slow_disk.rs` simulates."""

import shutil
import struct
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

import nodes
import tools
from klamm_nodes import Klamm, Node
from nodes import STEP_TIMEOUT_S, MeasuredCluster
from tools import BenchmarkError

FLUSH_LOOP = Path(__file__).with_name("flush_loop.py")
MEMORY_FILE_SYSTEM = Path("/dev/shm")
# This leaves room for 30,000 partitions with three replicas, each of which has a few files of one page.
MEMORY_BYTES_MIN = 3 << 30


class Counts(NamedTuple):
    """The calls that the library has counted, in the order of its `Counter`."""

    fsync: int
    fdatasync: int
    syncfs: int
    connections: int
    threads_started: int

    @property
    def flushes(self) -> int:
        return self.fsync + self.fdatasync + self.syncfs

    def since(self, earlier: Counts) -> Counts:
        return Counts(*(now - before for now, before in zip(self, earlier, strict=True)))


class Library(NamedTuple):
    """The command that runs a program under the library, and the directory in which it keeps the counts."""

    wrapper: list[str]
    counts_directory: Path

    def preloaded(self, klamm: Klamm) -> Klamm:
        return replace(klamm, wrapper=self.wrapper)

    def check_loaded(self, cluster: MeasuredCluster) -> None:
        if not all((self.counts_directory / str(node.pid)).exists() for node in cluster.nodes):
            raise BenchmarkError("the slow disk needs a dynamically linked binary")


@dataclass(frozen=True)
class SlowDisk:
    """Starts clusters under the library. `flush_ms` is the measured time of a flush, not the configured delay."""

    klamm: Klamm
    data: Path
    library: Library
    flush_ms: float

    @contextmanager
    def cluster(self, descriptors_max: int | None = None, node_count: int = 3) -> Iterator[MeasuredCluster]:
        """Start the nodes, which are killed and deleted at the end of the block."""
        # Klamm raises its soft limit to the hard limit, so both are set.
        limit = ["prlimit", f"--nofile={descriptors_max}:{descriptors_max}"] if descriptors_max else []
        klamm = replace(self.klamm, wrapper=[*limit, *self.klamm.wrapper])
        with nodes.prepare("flushed", klamm, self.data, node_count) as cluster:
            cluster.start()
            self.library.check_loaded(cluster)
            yield cluster

    def running(self, klamm: Klamm) -> SlowDisk:
        """Return the same disk with another binary."""
        return replace(self, klamm=self.library.preloaded(klamm))

    def counts(self, *running: Node) -> Counts:
        """Return the sum of the nodes' calls since each was last started."""
        files = [(self.library.counts_directory / str(node.pid)).read_bytes() for node in running]
        rows = [struct.unpack(f"{len(Counts._fields)}Q", content) for content in files]
        return Counts(*map(sum, zip(*rows, strict=True)))


@contextmanager
def create(klamm: Klamm, directory: Path, delay_ms: float) -> Iterator[SlowDisk]:
    """Compile the library and measure its flush time. The data is kept in memory if there is enough space."""
    is_in_memory = MEMORY_FILE_SYSTEM.is_dir() and shutil.disk_usage(MEMORY_FILE_SYSTEM).free >= MEMORY_BYTES_MIN
    if not is_in_memory:
        tools.progress(f"{MEMORY_FILE_SYSTEM} is too small, so a flush takes the real disk's time as well")
    with tempfile.TemporaryDirectory(prefix="klamm-", dir=MEMORY_FILE_SYSTEM if is_in_memory else directory) as name:
        data = Path(name)
        library = compile_library(directory, data / "counts", delay_ms)

        loop = [*library.wrapper, sys.executable, "-B", str(FLUSH_LOOP), str(data / "probe")]
        flush_ms = float(subprocess.check_output(loop, timeout=STEP_TIMEOUT_S))
        if flush_ms < delay_ms:
            raise BenchmarkError(f"a flush took only {flush_ms:.3f} ms, so the library was not loaded")
        yield SlowDisk(library.preloaded(klamm), data, library, flush_ms)


def compile_library(directory: Path, counts_directory: Path, delay_ms: float, *variables: str) -> Library:
    """Compile the library into `directory`. The variables are further settings of it, as `NAME=VALUE`."""
    file = directory / "slow_disk.so"
    options = ["--edition=2024", "--crate-type=cdylib", "-Copt-level=2", "-Cpanic=abort"]
    subprocess.run(["rustc", *options, "-o", file, "dev/bench/preload/slow_disk.rs"], cwd=tools.ROOT, check=True)

    counts_directory.mkdir()
    wrapper = ["env", f"LD_PRELOAD={file}", f"SLOW_DISK_COUNTS={counts_directory}"]
    wrapper += [f"SLOW_DISK_FLUSH_US={round(1000 * delay_ms)}", *variables]
    return Library(wrapper, counts_directory)
