"""The `volume` group: workloads of `capacity`, on a simulated cloud volume."""

import os
from pathlib import Path

import capacity
from scaling import disk

NAME = "Cloud volume"
SHAPES = {"volume-full": capacity.SHAPES["capacity-full"], "volume-large": capacity.SHAPES["capacity-large"]}
# The limits are those of a default gp3 volume of AWS.
BYTES_PER_S = 125_000_000
WRITES_PER_S = 3_000
FLUSH_MS = 1


def create(directory: Path) -> disk.Library | None:
    """Return the library that slows the directory's block device down, or None if that has no statistics."""
    device = directory.stat().st_dev
    statistics = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    # The counters stay at zero if the device's `queue/iostats` is off.
    if not statistics.exists() or not any(map(int, statistics.read_text().split())):
        return None

    limits = [f"SLOW_DISK_BYTES_PER_S={BYTES_PER_S}", f"SLOW_DISK_WRITES_PER_S={WRITES_PER_S}"]
    return disk.compile_library(directory, directory / "counts", FLUSH_MS, f"SLOW_DISK_STAT={statistics}", *limits)
