"""Prepares and measures the machine itself: its memory, its disk and the kernel's threads."""

import mmap
import os
import statistics
import time
from contextlib import suppress
from pathlib import Path

from nodes import thread_cpu_s

# Workers write back pages and complete I/O. The others write the journals of ext4 and XFS.
WRITE_BACK_NAMES = ("kworker/", "jbd2/", "xfsaild/")
HUGE_PAGE_BYTES = 2 << 20
FLUSH_BYTES = 4096
FLUSH_COUNT = 300
BANDWIDTH_MIB = 256


def write_back_cpu_s() -> dict[Path, float]:
    """Return the CPU time of each of the kernel's write-back threads. A container sees none of them."""
    times_s = {}
    for thread in Path("/proc").glob("[0-9]*"):
        with suppress(FileNotFoundError, ProcessLookupError, PermissionError):
            if (thread / "comm").read_text(errors="replace").startswith(WRITE_BACK_NAMES):
                times_s[thread] = thread_cpu_s(thread)
    return times_s


def touch_memory(size_bytes: int) -> None:
    """Use and free this much memory, because the first use of a page is slow in a virtual machine.

    The page cache takes both small pages and large folios, which come from different free lists.
    """
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
    # A kernel without transparent huge pages refuses the advice.
    with mmap.mmap(-1, size_bytes, flags) as memory, suppress(OSError):
        memory.madvise(mmap.MADV_HUGEPAGE)
        for position in range(0, size_bytes, HUGE_PAGE_BYTES):
            memory[position] = 1
    mmap.mmap(-1, size_bytes, flags | mmap.MAP_POPULATE).close()


def flush_ms(directory: Path) -> float:
    """Return the median time to overwrite one block of a file and flush it, as a journal does."""
    path = directory / "flush-probe"
    times_s = []
    with path.open("wb", buffering=0) as file:
        # One large write would create large folios, and each flush would then write a whole folio.
        for _ in range(FLUSH_COUNT):
            file.write(bytes(FLUSH_BYTES))
        os.sync()

        for index in range(FLUSH_COUNT):
            block = os.urandom(FLUSH_BYTES)
            started_s = time.monotonic()
            os.pwrite(file.fileno(), block, index * FLUSH_BYTES)
            os.fdatasync(file.fileno())
            times_s.append(time.monotonic() - started_s)
    path.unlink()
    return 1000 * statistics.median(times_s)


def bandwidth_mb_per_s(directory: Path) -> float:
    """Return the rate at which a new file is written and flushed."""
    path = directory / "bandwidth-probe"
    block = os.urandom(1 << 20)
    touch_memory(BANDWIDTH_MIB << 20)
    with path.open("wb", buffering=0) as file:
        started_s = time.monotonic()
        for _ in range(BANDWIDTH_MIB):
            file.write(block)
        os.fdatasync(file.fileno())
        elapsed_s = time.monotonic() - started_s
    path.unlink()
    return BANDWIDTH_MIB * len(block) / 1e6 / elapsed_s
