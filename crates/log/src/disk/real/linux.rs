//! The disk's system calls that only Linux has. `portable` has the same functions for other systems.

#![allow(unsafe_code)]

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use rustix::mm::{Advice, madvise};

use super::residency;
use crate::disk::{FileSystem, HUGE_PAGE_BYTES, Residency};

/// A direct read is sent to the device in chunks of this size, and a concurrent flush waits for one chunk.
/// Larger chunks delay the flush for longer. Smaller ones delay it more often and use more CPU. ADR 0012 has
/// the measurements.
const DIRECT_READ_BYTES_MAX: usize = 64 * 1024;

pub(super) const DIRECT_FLAG: Option<i32> = Some(libc::O_DIRECT);

const FAR_PAST_EOF: u64 = 1 << 62;

/// The magic numbers of the file systems whose `syncfs` does all that `fsync` does for each file: ext4, XFS, btrfs and
/// tmpfs. Linux leaves the call to each file system. It does nothing on FUSE and SMB, and hides failed writes on overlayfs.
const SYNCFS_MAGICS: [u32; 4] = [0xEF53, 0x5846_5342, 0x9123_683E, 0x0102_1994];

/// The magic numbers of the file systems on which released space can be written at once: ext4 and XFS. On tmpfs, that space
/// would be memory.
const IN_PLACE_MAGICS: [u32; 2] = [0xEF53, 0x5846_5342];

/// A file system, identified by any open file on it. Here that file is a directory.
struct RealFileSystem(File);

impl FileSystem for RealFileSystem {
    fn sync(&self) -> io::Result<()> {
        // Unlike rustix's direct system call, this one is seen by the benchmarks' slow disk.
        // SAFETY: the call takes no pointers, so it cannot access this process's memory.
        match unsafe { libc::syncfs(self.0.as_raw_fd()) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

/// Older kernels are unsupported, because their `syncfs` does not report failed writes.
pub(super) fn file_system(path: &Path) -> io::Result<Arc<dyn FileSystem>> {
    let dir = File::open(path)?;
    let is_trusted = SYNCFS_MAGICS.contains(&magic(&dir)?)
        && syncfs_reports_errors(rustix::system::uname().release().to_bytes());
    if is_trusted { Ok(Arc::new(RealFileSystem(dir))) } else { Err(io::ErrorKind::Unsupported.into()) }
}

fn magic(file: &File) -> io::Result<u32> {
    // The field's type differs between platforms, but every magic number has 32 bits.
    Ok(rustix::fs::fstatfs(file)?.f_type as u32)
}

/// Each read of a growing file would otherwise update its access time. This clears the flag for direct I/O.
pub(super) fn skip_access_times(file: &File) {
    // Only the file's owner may do this.
    let _ = rustix::fs::fcntl_setfl(file, rustix::fs::OFlags::NOATIME);
}

pub(super) fn allocate(file: &File, position: u64, len_bytes: u64) -> io::Result<()> {
    if !IN_PLACE_MAGICS.contains(&magic(file)?) {
        return Err(io::ErrorKind::Unsupported.into());
    }
    Ok(rustix::fs::fallocate(file, rustix::fs::FallocateFlags::KEEP_SIZE, position, len_bytes)?)
}

pub(super) fn read_at_nonblocking(file: &File, buf: &mut [u8], position: u64) -> io::Result<usize> {
    use rustix::io::{Errno, ReadWriteFlags, preadv2};
    let read_nowait = |buf: &mut [u8], position| {
        preadv2(file, &mut [io::IoSliceMut::new(buf)], position, ReadWriteFlags::NOWAIT)
    };
    match read_nowait(buf, position) {
        // The file system, an old kernel or a sandbox does not support non-blocking reads.
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => file.read_at(buf, position),
        // XFS rejects every non-blocking read while the file is being written, even one far past the end
        // of the file. In that case, read normally if the range is cached.
        Err(Errno::AGAIN)
            if read_nowait(&mut [0], FAR_PAST_EOF) == Err(Errno::AGAIN)
                && residency(file, position, buf.len() as u64) == Residency::Hot =>
        {
            file.read_at(buf, position)
        }
        read => Ok(read?),
    }
}

/// Opens a second file description through `/proc`, which works even if the file was renamed. Setting
/// `O_DIRECT` on the existing one would affect all readers.
pub(super) fn read_direct(file: &File, buf: &mut [u8], position: u64) -> io::Result<usize> {
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let file = OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(path)?;
    let mut count = 0;
    for chunk in buf.chunks_mut(DIRECT_READ_BYTES_MAX) {
        let read = file.read_at(chunk, position + count as u64)?;
        count += read;
        if read < chunk.len() {
            break;
        }
    }
    Ok(count)
}

pub(super) fn write_out(file: &File, position: u64, len_bytes: u64) -> io::Result<()> {
    let flags =
        libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: the call takes no pointers, so it cannot access this process's memory.
    let call = |position: u64, len_bytes: u64, flags| match unsafe {
        libc::sync_file_range(file.as_raw_fd(), position.cast_signed(), len_bytes.cast_signed(), flags)
    } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    };
    call(position, len_bytes, flags).or_else(|error| {
        // Without flags the call does nothing, so it fails only if it is unavailable, as in some
        // sandboxes. The later sync then does all the work. Any other error reports a lost write, and is
        // reported only once.
        if call(0, 0, 0).is_err() { Ok(()) } else { Err(error) }
    })
}

pub(super) fn evict_clean_pages(file: &File, position: u64, len_bytes: u64) -> io::Result<()> {
    let len_bytes = std::num::NonZeroU64::new(len_bytes);
    Ok(rustix::fs::fadvise(file, position, len_bytes, rustix::fs::Advice::DontNeed)?)
}

/// Takes an `fcntl` lock, because Java's `FileChannel.lock` uses those and does not see `flock` locks. The
/// lock belongs to the open file description, so it is not lost when the process closes another handle to the
/// file.
pub(super) fn lock(file: &File) -> io::Result<()> {
    // SAFETY: `flock` is a plain C struct for which all zeros is a valid value.
    let mut range: libc::flock = unsafe { std::mem::zeroed() };
    range.l_type = libc::F_WRLCK as libc::c_short;
    range.l_whence = libc::SEEK_SET as libc::c_short;
    // SAFETY: the descriptor is open for the call and `range` outlives it.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_OFD_SETLK, &raw const range) };
    if result == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        Some(libc::EACCES | libc::EAGAIN) => Err(io::ErrorKind::WouldBlock.into()),
        _ => Err(error),
    }
}

/// Returns how often the calling thread has blocked in the kernel, for example on a disk or a lock.
/// Preemption is not counted.
#[must_use]
pub fn thread_waits() -> i64 {
    // SAFETY: `rusage` is a plain C struct for which all zeros is a valid value.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: `usage` outlives the call, which writes nothing else and cannot fail with these arguments.
    unsafe { libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage) };
    usage.ru_nvcsw
}

/// Returns whether `syncfs` reports failed writes on this kernel release. It does so since Linux 5.8.
fn syncfs_reports_errors(release: &[u8]) -> bool {
    let mut numbers = release.split(|byte| !byte.is_ascii_digit()).map(|digits| {
        std::str::from_utf8(digits).ok().and_then(|digits| digits.parse::<u32>().ok()).unwrap_or(0)
    });
    (numbers.next(), numbers.next()) >= (Some(5), Some(8))
}

/// Returns how many pages of a range are in the page cache, or `None` if the system cannot provide that.
pub(super) fn cached_pages(file: &File, position: u64, len_bytes: u64) -> Option<u64> {
    /// The system call number of `cachestat` (Linux 6.5 and later), which is the same on every architecture.
    const CACHESTAT: libc::c_long = 451;
    /// The fields of `struct cachestat` are: cached, dirty, writeback, evicted and recently evicted.
    const CACHED: usize = 0;
    const WRITEBACK: usize = 2;
    let range: [u64; 2] = [position, len_bytes];
    let mut pages = [0u64; 5];
    // SAFETY: `range` and `pages` have the layout of `struct cachestat_range` and
    // `struct cachestat` (two and five u64), and outlive the call.
    let result = unsafe {
        libc::syscall(CACHESTAT, file.as_raw_fd(), range.as_ptr(), pages.as_mut_ptr(), 0 as libc::c_uint)
    };
    // A page under write-back is counted as cached too.
    debug_assert!(pages[WRITEBACK] <= pages[CACHED]);
    (result == 0).then_some(pages[CACHED])
}

/// Asks for huge pages for a buffer through which much data will stream.
pub(crate) fn advise_huge_pages<Byte>(memory: &mut [Byte]) {
    const { assert!(size_of::<Byte>() == 1) };
    let start = memory.as_ptr().addr().next_multiple_of(HUGE_PAGE_BYTES) - memory.as_ptr().addr();
    let pages = memory.get_mut(start..).unwrap_or_default().as_chunks_mut::<HUGE_PAGE_BYTES>().0;
    if !pages.is_empty() {
        // SAFETY: the range is borrowed, and this advice does not change its contents. Without it, the memory is only slower.
        let _ = unsafe { madvise(pages.as_mut_ptr().cast(), size_of_val(pages), Advice::LinuxHugepage) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{DIRECT_ALIGN_BYTES, Disk, OpenMode, RealDisk, write_all_at};

    /// A rejected read triggers readahead. Pages that are still in flight must not be treated as cached.
    #[test]
    fn nonblocking_read_never_waits_for_the_device() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk.open(&dir.path().join("f"), OpenMode::CreateNew).unwrap();
        let len_bytes = 64 << 20;
        write_all_at(&*file, &vec![1; len_bytes], 0).unwrap();
        file.sync_all().unwrap();
        let evict = rustix::fs::Advice::DontNeed;
        rustix::fs::fadvise(file.fd().unwrap(), 0, None, evict).unwrap();

        let mut buffer = [0; 4096];
        let flags = rustix::io::ReadWriteFlags::NOWAIT;
        let probe =
            rustix::io::preadv2(file.fd().unwrap(), &mut [io::IoSliceMut::new(&mut buffer)], 0, flags);
        if matches!(probe, Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS)) {
            return eprintln!("\nskipped: the file system of TMPDIR has no non-blocking reads");
        }

        let waited = (0..8).filter(|part| {
            let position = part * len_bytes as u64 / 8;
            let waits_before = thread_waits();
            let _ = file.read_at_nonblocking(&mut buffer, position);
            let _ = file.read_at_nonblocking(&mut buffer, position);
            thread_waits() != waits_before
        });
        // A thread occasionally blocks for unrelated reasons.
        assert!(waited.count() < 4, "a non-blocking read waited for the device");
    }

    #[test]
    fn direct_read_returns_the_written_data_after_a_rename() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        let file = RealDisk.open(&path, OpenMode::CreateNew).unwrap();
        let bytes: Vec<u8> = (0..2 * DIRECT_READ_BYTES_MAX + 5).map(|at| (at / 7) as u8).collect();
        write_all_at(&*file, &bytes, 0).unwrap();
        let mut allocation = vec![0; 3 * DIRECT_READ_BYTES_MAX];
        let start = allocation.as_ptr().align_offset(DIRECT_ALIGN_BYTES);
        let into = &mut allocation[start..start + 2 * DIRECT_READ_BYTES_MAX + DIRECT_ALIGN_BYTES];
        // The direct read must not depend on the file's name.
        std::fs::rename(&path, dir.path().join("g")).unwrap();
        match file.read_direct(into, DIRECT_ALIGN_BYTES as u64) {
            Ok(count) => assert_eq!(into[..count], bytes[DIRECT_ALIGN_BYTES..]),
            Err(error) => {
                assert_eq!(error.kind(), io::ErrorKind::InvalidInput, "{error}");
                eprintln!("\nskipped: the file system of TMPDIR has no direct reads");
            }
        }
    }

    #[test]
    fn syncfs_is_not_used_on_an_unknown_file_system() {
        let error = file_system(Path::new("/proc")).err().expect("procfs is not on the list");
        assert_eq!(error.kind(), io::ErrorKind::Unsupported);
    }

    #[test]
    fn syncfs_is_used_only_from_linux_5_8() {
        for (release, expected) in [
            ("5.8.0-63-generic", true),
            ("6.18.44", true),
            ("10", true),
            ("5.7.19", false),
            ("4.19.0-27", false),
        ] {
            assert_eq!(syncfs_reports_errors(release.as_bytes()), expected, "{release}");
        }
    }

    #[test]
    fn thread_waits_counts_sleeping_but_not_computing() {
        let waits_while = |job: &dyn Fn()| {
            let before = thread_waits();
            job();
            thread_waits() - before
        };
        // A preempted thread may have no time left to sleep, and a busy one may block on a page fault, so
        // each check gets several attempts.
        let sleep = || std::thread::park_timeout(std::time::Duration::from_millis(1));
        assert!((0..10).any(|_| waits_while(&sleep) >= 1));
        let work = || {
            std::hint::black_box((0..std::hint::black_box(1_000_000u64)).sum::<u64>());
        };
        assert!((0..10).any(|_| waits_while(&work) == 0));
    }
}
