"""Prepares and measures the machine itself: its memory, its disk and the kernel's threads."""

import mmap
import os
import statistics
import time
from contextlib import ExitStack, suppress
from pathlib import Path

from nodes import thread_cpu_s

# Workers write back pages and complete I/O. The others write the journals of ext4 and XFS.
WRITE_BACK_NAMES = ("kworker/", "jbd2/", "xfsaild/")
# The huge pages that the brokers of a cluster ask for.
HUGE_BYTES = 256 << 20
GAP_BYTES = 1 << 20
# Python has no name for this advice of Linux.
MADV_COLD = 20
FLUSH_BYTES = 4096
FLUSH_COUNT = 300
BANDWIDTH_MIB = 256
KEPT_MEMORY = ExitStack()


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

    Within two seconds, the kernel gives free blocks of 2 MiB back to its host, which would undo that in the middle of some runs.
    One page of each MiB therefore stays in use until the next call. The page cache takes the gaps before any larger block.
    """
    KEPT_MEMORY.close()
    memory = KEPT_MEMORY.enter_context(touched(size_bytes))
    for position in range(mmap.PAGESIZE, size_bytes, GAP_BYTES):
        # The first advice splits the huge page, without which the second would free nothing.
        for advice in (MADV_COLD, mmap.MADV_DONTNEED):
            memory.madvise(advice, position, GAP_BYTES - mmap.PAGESIZE)

    # The small blocks that were free before may never have been used either.
    mmap.mmap(-1, size_bytes, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | mmap.MAP_POPULATE).close()
    touched(HUGE_BYTES).close()


def touched(size_bytes: int) -> mmap.mmap:
    """Return memory that has been written to. It has huge pages if possible, because the page cache takes large blocks."""
    memory = mmap.mmap(-1, size_bytes, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    # A kernel without transparent huge pages refuses the advice.
    with suppress(OSError):
        memory.madvise(mmap.MADV_HUGEPAGE)
    # A split would free a page that has only zeros.
    memory[:: mmap.PAGESIZE] = b"x" * len(range(0, size_bytes, mmap.PAGESIZE))
    return memory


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
