"""Runs workloads on Kafka until its JIT compilers are nearly idle."""

import time
from collections.abc import Sequence

import tools
from load import Admin
from nodes import MeasuredCluster
from workloads import Workload

COMPILER_SHARE_MAX = 0.05


class CompilerMeter:
    """Measures the compilers' share of a cluster's CPU time, from the creation of the meter."""

    def __init__(self, cluster: MeasuredCluster) -> None:
        self.cluster = cluster
        self.compiler_before_s = cluster.compiler_cpu_s()
        self.other_before_s = cluster.cpu_s()

    def share(self) -> float:
        compiler_s = self.cluster.compiler_cpu_s() - self.compiler_before_s
        return compiler_s / (compiler_s + self.cluster.cpu_s() - self.other_before_s)


def warm_up(columns: Sequence[Admin], workloads: Sequence[Workload], minutes_max: float) -> str:
    """Run at least one whole pass for each of Kafka's columns, and return a sentence that says how warm Kafka is."""
    started_s = time.monotonic()
    while True:
        meter = CompilerMeter(columns[0].cluster)
        for workload in workloads:
            for admin in columns:
                workload(admin)
        share = meter.share()

        minutes = (time.monotonic() - started_s) / 60
        is_warm = share < COMPILER_SHARE_MAX
        outcome = (
            f"Kafka was {'warm' if is_warm else 'NOT warm'} after {minutes:.1f} minutes. Its compilers used "
            f"{share:.1%} of its CPU in the last pass (warm is under {COMPILER_SHARE_MAX:.0%})."
        )
        tools.progress(outcome)
        if is_warm or minutes >= minutes_max:
            return outcome
