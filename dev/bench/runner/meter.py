"""Measures the CPU time that a cluster takes for one run, and profiles that run if `--perf` is given."""

import os
import re
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager

import machine
from nodes import MeasuredCluster
from report import CPU, FINAL_SYNC, RATE, SUSTAINED_RATE, TOTAL_CPU, Row
from tools import BenchmarkError

# perf can fail if a thread exits while it attaches, as the idle threads of a node do.
PERF_ATTEMPTS_MAX = 5


@contextmanager
def measuring_cpu(cluster: MeasuredCluster, label: str, record_count: int) -> Iterator[dict[Row, float]]:
    """Yield samples, to which the CPU time per record is added at the end of the block."""
    samples: dict[Row, float] = {}
    with profiling(cluster, label):
        kernel_before_s = machine.write_back_cpu_s()
        nodes_before_s = cluster.cpu_s()
        yield samples
        nodes_s = cluster.cpu_s() - nodes_before_s
    samples[Row(label, CPU)] = nodes_s * 1e6 / record_count

    # Otherwise, a product that does not flush would leave most of its write-back until after a short run.
    sync_started_s = time.monotonic()
    os.sync()
    samples[Row(label, FINAL_SYNC)] = 1000 * (time.monotonic() - sync_started_s)
    if kernel_after_s := machine.write_back_cpu_s():
        kernel_s = sum(after_s - kernel_before_s.get(thread, 0) for thread, after_s in kernel_after_s.items())
        samples[Row(label, TOTAL_CPU)] = (nodes_s + kernel_s) * 1e6 / record_count


def add_rates(samples: dict[Row, float], label: str, record_count: int, elapsed_s: float) -> None:
    """Add a producer's rates to the samples of `measuring_cpu`."""
    samples[Row(label, RATE)] = record_count / elapsed_s / 1000
    sync_s = samples[Row(label, FINAL_SYNC)] / 1000
    samples[Row(label, SUSTAINED_RATE)] = record_count / (elapsed_s + sync_s) / 1000


@contextmanager
def profiling(cluster: MeasuredCluster, label: str) -> Iterator[None]:
    """Run `perf record` on the nodes during the block, if the cluster has a directory for profiles."""
    if cluster.profiles is None:
        yield
        return

    file = cluster.profiles / (re.sub(r"\W+", "-", f"{cluster.product} {label}".lower()) + ".data")
    pids = ",".join(str(node.pid) for node in cluster.running())
    # perf records while `cat` runs. Its echo shows that the recording has begun, and the end of its input ends it.
    command = ["perf", "record", "-g", "--no-buildid-cache", "--pid", pids, "--output", str(file), "--", "cat"]
    for _ in range(PERF_ATTEMPTS_MAX):
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as perf:
            assert perf.stdin and perf.stdout
            perf.stdin.write(b"\n")
            if perf.stdout.readline():
                yield
                return
    raise BenchmarkError("perf could not record the nodes")
