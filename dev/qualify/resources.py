"""Decides whether the memory, descriptors and disk use of one node level off."""

import os
import re
import shutil
from statistics import median

from brokers import CAP_MIB, REMOTE_CACHE_MIB, Broker
from harness import opener
from reporting import progress

# How much each figure may rise from the second quarter of the run to the last. The disk has a cap instead.
SLACK = {"MiB resident": 16, "MiB of heap": 8, "descriptors": 60}
DISK_MIB_MAX = 1.1 * CAP_MIB
# A figure's minimum must not rise by more than this in each of two consecutive quarters.
STEADY_SLACK = {"MiB resident": 4, "MiB of heap": 4, "descriptors": 20, "MiB of disk": 8}
# A shorter run has not filled the node's caches and its disk cap.
MINUTES_MIN = 20


class Resources:
    def __init__(self, node: Broker) -> None:
        self.node = node
        self.samples: list[dict[str, float]] = []

    def sample(self) -> None:
        cached_mib = self._cached_mib()
        sample = {
            "MiB resident": self.node.resident_mib("RssAnon") - cached_mib,
            "MiB of heap": self.node.machine.sickness.heap_mib() - cached_mib,
            "descriptors": len(os.listdir(f"/proc/{self.node.pid}/fd")),
            "MiB of disk": shutil.disk_usage(self.node.data).used >> 20,
        }
        self.samples.append(sample)
        progress(f"  node {self.node.id} has {', '.join(f'{value:.0f} {name}' for name, value in sample.items())}")

    def levels(self) -> str:
        """Medians show a large rise, and minima a slow leak. Both ignore the peaks that faults cause."""
        count = len(self.samples)
        assert count >= 4, f"there are only {count} samples"
        quarters = [self.samples[count * index // 4 : count * (index + 1) // 4] for index in (1, 2, 3)]

        findings = []
        for name, steady_slack in STEADY_SLACK.items():
            second, third, last = (median(sample[name] for sample in quarter) for quarter in quarters)
            findings.append(f"{second:.0f}, {third:.0f}, {last:.0f} {name}")
            limit = second + SLACK[name] if name in SLACK else DISK_MIB_MAX
            assert last <= limit, f"node {self.node.id} keeps growing: {findings[-1]}"

            minima = [min(sample[name] for sample in quarter) for quarter in quarters]
            rise = min(minima[1] - minima[0], minima[2] - minima[1])
            assert rise <= steady_slack, f"node {self.node.id} gains at least {rise:.0f} {name} in each quarter"
        return f"node {self.node.id} in the last three quarters: {'; '.join(findings)}"

    def _cached_mib(self) -> float:
        """Estimates the size of the remote cache, which fills slowly enough to look like a leak."""
        with opener.open(f"http://{self.node.http_address}/metrics", timeout=60) as response:
            (read_bytes,) = re.findall(rb"\nklamm_remote_read_bytes_total (\S+)", response.read())
        return min(float(read_bytes) / (1 << 20), REMOTE_CACHE_MIB)
