"""Real file systems in loop-mounted images, which can be filled and can lose power.

Nothing here cleans up. The images and the mounts exist only in the run's mount namespace, and the kernel frees a loop
device with its mount. They therefore all end with the process, even if it is killed.
"""

import errno
import fcntl
import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from machines import shell

from .guard import open_own_mount

ROOT = Path("disks")
# XFS needs at least 300 MiB. The images are sparse.
IMAGE_BYTES = 512 << 20
# Without these options, a small ext4 gets blocks of 1 KiB, unlike a real disk.
MKFS_OPTIONS = {"ext4": "-T default -m 0"}
# XFS_IOC_GOINGDOWN, which ext4 and btrfs have adopted, and its flag for writing neither data nor the journal.
SHUTDOWN = 0x8004587D
NO_LOG_FLUSH = struct.pack("I", 2)
FILLER = "filler"
FILL_STEPS_BYTES = [16 << 20, 1 << 20, 64 << 10, 4 << 10]


def mount_root() -> None:
    """Keeps the images in memory. A directory whose image is not mounted is then not on the machine's disk either."""
    assert os.getpid() == 1, "the run must have its own namespaces; unset KLAMM_ISOLATED"
    ROOT.mkdir()
    shell(f"mount -t tmpfs images {ROOT}")


class Disk:
    """The image of a disk with a write cache is on another disk. A flush reaches that one as an `fsync` of the image."""

    def __init__(self, name: str, file_system: str, *, has_cache: bool = False, size_bytes: int = IMAGE_BYTES) -> None:
        self.file_system = file_system
        self.path = ROOT / name
        self.medium = Disk(f"{name}-medium", "ext4", size_bytes=2 * size_bytes) if has_cache else None
        self.image: Path = (self.medium.path if self.medium else ROOT) / f"{name}.image"

        self.path.mkdir()
        with self.image.open("xb") as image:
            image.truncate(size_bytes)
        shell(f"mkfs.{file_system} -q {MKFS_OPTIONS.get(file_system, '')} {self.image} >/dev/null")
        self.mount()

    def mount(self) -> None:
        shell(f"mount -t {self.file_system} -o loop {self.image} {self.path}")

    def unmount(self) -> None:
        shell(f"umount {self.path}")

    def cut_power(self) -> None:
        """Discards all that the file system has not yet written, and the write cache. Call `restore_power` next."""
        with open_own_mount(self.path, self.image, self.file_system) as directory:
            # The cache goes first, because shutting ext4 down would flush it.
            if self.medium:
                self.medium.cut_power()
            fcntl.ioctl(directory, SHUTDOWN, NO_LOG_FLUSH)

    def restore_power(self) -> None:
        self.unmount()
        if self.medium:
            self.medium.restore_power()
        self.mount()

    def fill(self) -> None:
        """Takes all free space, and keeps it across a cut."""
        with open_own_mount(self.path, self.image, self.file_system) as directory, _until_full():
            filler = os.open(FILLER, os.O_WRONLY | os.O_CREAT, 0o600, dir_fd=directory)
            try:
                for step in FILL_STEPS_BYTES:
                    with _until_full():
                        while True:
                            os.posix_fallocate(filler, os.fstat(filler).st_size, step)
                os.fsync(filler)
            finally:
                os.close(filler)

    def free(self) -> None:
        (self.path / FILLER).unlink(missing_ok=True)
        # Otherwise, the next cut could bring the filler back.
        shell(f"sync --file-system {self.path}")


def can_cut_power(file_system: str) -> bool:
    """Only recent kernels can shut down btrfs."""
    disk = Disk("probe", file_system)
    try:
        disk.cut_power()
    except OSError as error:
        if file_system != "btrfs" or error.errno != errno.ENOTTY:
            raise
        return False
    finally:
        disk.unmount()
        disk.image.unlink()
    return True


@contextmanager
def _until_full() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
