"""Tests of the stage itself: it must leave other mounts alone, and it must notice a loss."""

import mmap
import os

from machines import shell

from .cuts import Cuts
from .disks import Disk
from .guard import ForeignMountError
from .records import LostRecordsError

# A cut that directly follows a background flush loses nothing.
CUTS_MAX = 10


def guard_refuses_other_mounts(file_system: str) -> str:
    """All of these mounts belong to the run, so a broken guard does no harm."""
    disk = Disk("guarded", file_system)
    other = Disk("other", file_system)

    shell(f"mount --bind {other.path} {disk.path}")
    _expect_refusal(disk, "another image covers it")
    disk.unmount()

    disk.unmount()
    _expect_refusal(disk, "it is not mounted")

    (other.path / "proof").write_text("this file system still works")
    return "the guard refuses another image, and a directory without its image"


def cut_loses_write_cache(file_system: str) -> str:
    """A direct overwrite reaches the disk's cache at once, so only losing that cache can undo it."""
    disk = Disk("cached", file_system, has_cache=True)
    file = os.open(disk.path / "page", os.O_WRONLY | os.O_CREAT | os.O_DIRECT, 0o600)
    with mmap.mmap(-1, mmap.PAGESIZE) as page:
        os.pwrite(file, page, 0)
        os.fsync(file)
        page[0] = 1
        os.pwrite(file, page, 0)
    os.close(file)

    disk.cut_power()
    disk.restore_power()
    assert (disk.path / "page").read_bytes() == bytes(mmap.PAGESIZE), "a cut must keep exactly the flushed write"
    return "a cut loses a direct write that was not flushed"


def page_cache_loses_records(cuts: Cuts) -> str:
    """Only lost records count. Any other failure could come from a broken stage."""
    for _ in range(CUTS_MAX):
        try:
            cuts.apply(cuts.under_load)
        except LostRecordsError as error:
            return f"the comparison fails with page_cache, as it must: {error}"
    raise AssertionError(f"{CUTS_MAX} cuts lost nothing with page_cache, so they prove nothing on this file system")


def _expect_refusal(disk: Disk, situation: str) -> None:
    try:
        disk.cut_power()
    except ForeignMountError:
        return
    raise AssertionError(f"{disk.path} was shut down although {situation}")
