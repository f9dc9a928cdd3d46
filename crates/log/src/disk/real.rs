//! The real disk. This is the only file in the crate that makes system calls directly: `cachestat(2)`,
//! `sync_file_range(2)` and `fcntl` locks on Linux, each with a simple fallback for other systems.

#![allow(unsafe_code)]

use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::{DirectoryEntry, Disk, DiskFile, DiskLock, FileSystem, Metadata, OpenMode, ReadAt, Residency};

/// The file systems of the operating system.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

/// A longer write is split at multiples of this size. The kernel allocates the pages of one write as one
/// block of memory, and the host of a virtual machine reclaims free blocks of 128 KiB or more. Touching such
/// a block again cost 2.5 us/KiB: writing 600 MiB took 1.5 s of CPU time in 1 MiB writes and 0.13 s in 64 KiB
/// writes (0.11 s if the host had reclaimed nothing).
const WRITE_BYTES_MAX: usize = 64 * 1024;

/// A direct read is sent to the device in chunks of this size, and a concurrent flush waits for one chunk.
/// Larger chunks delay the flush for longer. Smaller ones delay it more often and use more CPU. ADR 0012 has
/// the measurements.
const DIRECT_READ_BYTES_MAX: usize = 64 * 1024;

const FAR_PAST_EOF: u64 = 1 << 62;

/// The number of [`RealFile`]s. It is global because the limit on descriptors applies to the whole process.
static OPEN_FILE_COUNT: AtomicU64 = AtomicU64::new(0);

struct RealFile(File);

impl RealFile {
    fn new(file: File) -> Self {
        OPEN_FILE_COUNT.fetch_add(1, Ordering::Relaxed);
        Self(file)
    }
}

impl Drop for RealFile {
    fn drop(&mut self) {
        OPEN_FILE_COUNT.fetch_sub(1, Ordering::Relaxed);
    }
}

struct RealLock {
    _held: File,
}

impl DiskLock for RealLock {}

/// A file system, identified by any open file on it. Here that file is a directory.
#[cfg(target_os = "linux")]
struct RealFileSystem(File);

#[cfg(target_os = "linux")]
impl FileSystem for RealFileSystem {
    fn sync(&self) -> io::Result<()> {
        Ok(rustix::fs::syncfs(&self.0)?)
    }
}

impl Disk for RealDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true);
        match mode {
            OpenMode::Read => &mut options,
            OpenMode::Write => options.write(true),
            OpenMode::Create => options.write(true).create(true).truncate(false),
            OpenMode::CreateNew => options.write(true).create_new(true),
        };
        Ok(Arc::new(RealFile::new(options.open(path)?)))
    }

    fn has_many_open_files(&self) -> bool {
        let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        limit.is_some_and(|limit| OPEN_FILE_COUNT.load(Ordering::Relaxed) > limit / 2)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::create_dir_all(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir_all(path)
    }

    fn list_dir(&self, path: &Path) -> io::Result<Vec<DirectoryEntry>> {
        let mut entries = Vec::new();
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            let is_dir = entry.file_type()?.is_dir();
            if let Ok(name) = entry.file_name().into_string() {
                entries.push(DirectoryEntry { name, is_dir });
            }
        }
        entries.sort();
        Ok(entries)
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        let metadata = fs::metadata(path)?;
        let modified_ms = metadata
            .modified()
            .ok()
            .and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok())
            .and_then(|since| i64::try_from(since.as_millis()).ok())
            .unwrap_or(0);
        Ok(Metadata { len_bytes: metadata.len(), is_dir: metadata.is_dir(), modified_ms })
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        // The parent of a relative path with one component is the empty path.
        let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        File::open(path)?.sync_all()
    }

    /// Older kernels are unsupported, because their `syncfs` does not report failed writes.
    #[cfg(target_os = "linux")]
    fn file_system(&self, path: &Path) -> io::Result<Arc<dyn FileSystem>> {
        if !syncfs_reports_errors(rustix::system::uname().release().to_bytes()) {
            return Err(io::ErrorKind::Unsupported.into());
        }
        Ok(Arc::new(RealFileSystem(File::open(path)?)))
    }

    /// This is unsupported, because `sync(2)` does not report errors.
    #[cfg(not(target_os = "linux"))]
    fn file_system(&self, _path: &Path) -> io::Result<Arc<dyn FileSystem>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn lock_file(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        lock(&file)?;
        Ok(Box::new(RealLock { _held: file }))
    }

    fn available_bytes(&self, path: &Path) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(path)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    fn total_bytes(&self, path: &Path) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(path)?;
        Ok(stat.f_blocks.saturating_mul(stat.f_frsize))
    }
}

/// Returns how many bytes of `slices` one call writes. A write that is longer than [`WRITE_BYTES_MAX`] stops
/// at the next multiple of that size, and a shorter one is written in full.
fn next_write_len(slices: &[IoSlice<'_>], position: u64) -> usize {
    let mut total = 0;
    let is_long = slices.iter().any(|slice| {
        total += slice.len();
        total > WRITE_BYTES_MAX
    });
    if is_long { WRITE_BYTES_MAX - (position % WRITE_BYTES_MAX as u64) as usize } else { total }
}

/// Returns the first `len_bytes` bytes of `slices`.
fn truncate_slices<'a>(slices: &'a [IoSlice<'_>], mut len_bytes: usize) -> Vec<IoSlice<'a>> {
    let mut kept = Vec::with_capacity(slices.len().min(8));
    for slice in slices {
        if len_bytes == 0 {
            break;
        }
        let len = slice.len().min(len_bytes);
        kept.push(IoSlice::new(&slice[..len]));
        len_bytes -= len;
    }
    kept
}

impl ReadAt for RealFile {
    fn read_at(&self, buf: &mut [u8], position: u64) -> io::Result<usize> {
        self.0.read_at(buf, position)
    }
}

impl DiskFile for RealFile {
    #[cfg(target_os = "linux")]
    fn read_at_nonblocking(&self, buf: &mut [u8], position: u64) -> io::Result<usize> {
        use rustix::io::{Errno, ReadWriteFlags, preadv2};
        let read_nowait = |buf: &mut [u8], position| {
            preadv2(&self.0, &mut [io::IoSliceMut::new(buf)], position, ReadWriteFlags::NOWAIT)
        };
        match read_nowait(buf, position) {
            // The file system, an old kernel or a sandbox does not support non-blocking reads.
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => self.0.read_at(buf, position),
            // XFS rejects every non-blocking read while the file is being written, even one far past the end
            // of the file. In that case, read normally if the range is cached.
            Err(Errno::AGAIN)
                if read_nowait(&mut [0], FAR_PAST_EOF) == Err(Errno::AGAIN)
                    && self.residency(position, buf.len() as u64) == Residency::Hot =>
            {
                self.0.read_at(buf, position)
            }
            read => Ok(read?),
        }
    }

    #[cfg(not(target_os = "linux"))]
    fn read_at_nonblocking(&self, buf: &mut [u8], position: u64) -> io::Result<usize> {
        self.0.read_at(buf, position)
    }

    /// Opens a second file description through `/proc`, which works even if the file was renamed. Setting
    /// `O_DIRECT` on the existing one would affect all readers.
    #[cfg(target_os = "linux")]
    fn read_direct(&self, buf: &mut [u8], position: u64) -> io::Result<usize> {
        use std::os::fd::AsRawFd;
        use std::os::unix::fs::OpenOptionsExt;
        let path = format!("/proc/self/fd/{}", self.0.as_raw_fd());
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

    #[cfg(not(target_os = "linux"))]
    fn read_direct(&self, _buf: &mut [u8], _position: u64) -> io::Result<usize> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn write_vectored_at(&self, slices: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        let len_bytes = next_write_len(slices, position);
        match truncate_slices(slices, len_bytes).as_slice() {
            [one] => self.0.write_at(one, position),
            several => write_vectored_at(&self.0, several, position),
        }
    }

    #[cfg(target_os = "linux")]
    fn write_out(&self, position: u64, len_bytes: u64) -> io::Result<()> {
        use std::os::fd::AsRawFd;
        let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE
            | libc::SYNC_FILE_RANGE_WRITE
            | libc::SYNC_FILE_RANGE_WAIT_AFTER;
        // SAFETY: the call takes no pointers, so it cannot access this process's memory.
        let call = |position: u64, len_bytes: u64, flags| match unsafe {
            libc::sync_file_range(self.0.as_raw_fd(), position.cast_signed(), len_bytes.cast_signed(), flags)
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

    /// Does nothing, so the later sync does all the work.
    #[cfg(not(target_os = "linux"))]
    fn write_out(&self, _position: u64, _len_bytes: u64) -> io::Result<()> {
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.0.sync_all()
    }

    fn set_len(&self, len_bytes: u64) -> io::Result<()> {
        self.0.set_len(len_bytes)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn fd(&self) -> Option<BorrowedFd<'_>> {
        Some(self.0.as_fd())
    }

    fn residency(&self, position: u64, len_bytes: u64) -> Residency {
        if len_bytes == 0 {
            return Residency::Hot;
        }
        match cached_pages(&self.0, position, len_bytes) {
            None => Residency::Unknown,
            Some(cached) if cached >= page_count(position, len_bytes) => Residency::Hot,
            Some(_) => Residency::Cold,
        }
    }

    fn is_uncached(&self, position: u64, len_bytes: u64) -> bool {
        cached_pages(&self.0, position, len_bytes) == Some(0)
    }

    #[cfg(target_os = "linux")]
    fn evict_clean_pages(&self, position: u64, len_bytes: u64) -> io::Result<()> {
        let len_bytes = std::num::NonZeroU64::new(len_bytes);
        Ok(rustix::fs::fadvise(&self.0, position, len_bytes, rustix::fs::Advice::DontNeed)?)
    }

    /// Does nothing. On these systems, the caller can only write the data again.
    #[cfg(not(target_os = "linux"))]
    fn evict_clean_pages(&self, _position: u64, _len_bytes: u64) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(not(any(target_os = "macos", target_os = "ios")))]
fn write_vectored_at(file: &File, slices: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
    Ok(rustix::io::pwritev(file, slices, position)?)
}

#[cfg(any(target_os = "macos", target_os = "ios"))]
fn write_vectored_at(file: &File, slices: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
    // A short write is allowed: the caller continues with the next slice.
    slices.iter().find(|slice| !slice.is_empty()).map_or(Ok(0), |slice| file.write_at(slice, position))
}

/// Takes an `fcntl` lock, because Java's `FileChannel.lock` uses those and does not see `flock` locks. The
/// lock belongs to the open file description, so it is not lost when the process closes another handle to the
/// file.
#[cfg(target_os = "linux")]
fn lock(file: &File) -> io::Result<()> {
    use std::os::fd::AsRawFd;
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

#[cfg(not(target_os = "linux"))]
fn lock(file: &File) -> io::Result<()> {
    match rustix::fs::fcntl_lock(file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(()),
        Err(rustix::io::Errno::ACCESS | rustix::io::Errno::AGAIN) => Err(io::ErrorKind::WouldBlock.into()),
        Err(error) => Err(error.into()),
    }
}

/// Returns how often the calling thread has blocked in the kernel, for example on a disk or a lock.
/// Preemption is not counted.
#[cfg(target_os = "linux")]
#[must_use]
pub fn thread_waits() -> i64 {
    // SAFETY: `rusage` is a plain C struct for which all zeros is a valid value.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: `usage` outlives the call, which writes nothing else and cannot fail with these arguments.
    unsafe { libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage) };
    usage.ru_nvcsw
}

/// The count is not available on this system. Every call returns a different value, so any slow operation is
/// treated as having blocked.
#[cfg(not(target_os = "linux"))]
#[must_use]
pub fn thread_waits() -> i64 {
    use std::sync::atomic::{AtomicI64, Ordering};
    static CALLS: AtomicI64 = AtomicI64::new(0);
    CALLS.fetch_add(1, Ordering::Relaxed)
}

/// Returns whether `syncfs` reports failed writes on this kernel release. It does so since Linux 5.8.
#[cfg(target_os = "linux")]
fn syncfs_reports_errors(release: &[u8]) -> bool {
    let mut numbers = release.split(|byte| !byte.is_ascii_digit()).map(|digits| {
        std::str::from_utf8(digits).ok().and_then(|digits| digits.parse::<u32>().ok()).unwrap_or(0)
    });
    (numbers.next(), numbers.next()) >= (Some(5), Some(8))
}

/// Returns how many pages of a range are in the page cache, or `None` if the system cannot provide that.
#[cfg(target_os = "linux")]
fn cached_pages(file: &File, position: u64, len_bytes: u64) -> Option<u64> {
    use std::os::fd::AsRawFd;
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

#[cfg(not(target_os = "linux"))]
fn cached_pages(_file: &File, _position: u64, _len_bytes: u64) -> Option<u64> {
    None
}

fn page_count(position: u64, len_bytes: u64) -> u64 {
    let page_bytes = rustix::param::page_size() as u64;
    (position + len_bytes).div_ceil(page_bytes) - position / page_bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{DIRECT_ALIGN_BYTES, read_full_at, write_all_vectored_at};

    #[test]
    fn vectored_write_beyond_the_slice_limit_is_complete() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk.open(&dir.path().join("f"), OpenMode::CreateNew).unwrap();
        let parts: Vec<[u8; 3]> = (0..3000u32).map(|i| [i as u8, (i >> 8) as u8, 7]).collect();
        let mut slices: Vec<IoSlice<'_>> = parts.iter().map(|p| IoSlice::new(p)).collect();
        write_all_vectored_at(&*file, &mut slices, 5).unwrap();
        let mut buffer = vec![0; 9000];
        assert_eq!(read_full_at(&*file, &mut buffer, 5).unwrap(), 9000);
        assert_eq!(buffer, parts.concat());
        assert_eq!(file.len().unwrap(), 9005);
    }

    #[test]
    fn long_write_is_split_at_aligned_positions_and_short_write_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk.open(&dir.path().join("f"), OpenMode::CreateNew).unwrap();
        let head = [1u8; 61];
        let body = vec![2u8; 3 * WRITE_BYTES_MAX];
        let long = [IoSlice::new(&head), IoSlice::new(&body)];
        let mut position = 7;
        position += file.write_vectored_at(&long, position).unwrap() as u64;
        assert_eq!(position, WRITE_BYTES_MAX as u64);
        position += file.write_vectored_at(&long, position).unwrap() as u64;
        assert_eq!(position, 2 * WRITE_BYTES_MAX as u64);
        let short = [IoSlice::new(&head), IoSlice::new(&body[..WRITE_BYTES_MAX - head.len()])];
        assert_eq!(file.write_vectored_at(&short, position + 9).unwrap(), WRITE_BYTES_MAX);
        write_all_vectored_at(&*file, &mut [IoSlice::new(&head), IoSlice::new(&body)], 7).unwrap();
        let mut buffer = vec![0; head.len() + body.len()];
        assert_eq!(read_full_at(&*file, &mut buffer, 7).unwrap(), buffer.len());
        assert_eq!(buffer, [&head[..], &body[..]].concat());
    }

    #[test]
    fn freshly_written_data_is_never_cold() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk.open(&dir.path().join("f"), OpenMode::CreateNew).unwrap();
        super::super::write_all_at(&*file, &[1; 100_000], 0).unwrap();
        assert_ne!(file.residency(10, 90_000), Residency::Cold);
        let mut buffer = [0; 90_000];
        assert_eq!(file.read_at_nonblocking(&mut buffer, 10).unwrap(), buffer.len());
        assert!(buffer.iter().all(|byte| *byte == 1));
        assert_eq!(
            file.read_at_nonblocking(&mut buffer, 100_000).unwrap(),
            0,
            "a read at the end of the file does not block"
        );
    }

    /// A rejected read triggers readahead. Pages that are still in flight must not be treated as cached.
    #[test]
    #[cfg(target_os = "linux")]
    fn nonblocking_read_never_waits_for_the_device() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk.open(&dir.path().join("f"), OpenMode::CreateNew).unwrap();
        let len_bytes = 64 << 20;
        super::super::write_all_at(&*file, &vec![1; len_bytes], 0).unwrap();
        file.sync_all().unwrap();
        let evict = rustix::fs::Advice::DontNeed;
        rustix::fs::fadvise(file.fd().unwrap(), 0, None, evict).unwrap();
        let mut buffer = [0; 4096];
        let flags = rustix::io::ReadWriteFlags::NOWAIT;
        let probe =
            rustix::io::preadv2(file.fd().unwrap(), &mut [io::IoSliceMut::new(&mut buffer)], 0, flags);
        if matches!(probe, Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS)) {
            return;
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
    #[cfg(target_os = "linux")]
    fn direct_read_returns_the_written_data_after_a_rename() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        let file = RealDisk.open(&path, OpenMode::CreateNew).unwrap();
        let bytes: Vec<u8> = (0..2 * DIRECT_READ_BYTES_MAX + 5).map(|at| (at / 7) as u8).collect();
        crate::disk::write_all_at(&*file, &bytes, 0).unwrap();
        let mut allocation = vec![0; 3 * DIRECT_READ_BYTES_MAX];
        let start = allocation.as_ptr().align_offset(DIRECT_ALIGN_BYTES);
        let into = &mut allocation[start..start + 2 * DIRECT_READ_BYTES_MAX + DIRECT_ALIGN_BYTES];
        // The direct read must not depend on the file's name.
        std::fs::rename(&path, dir.path().join("g")).unwrap();
        match file.read_direct(into, DIRECT_ALIGN_BYTES as u64) {
            Ok(count) => assert_eq!(into[..count], bytes[DIRECT_ALIGN_BYTES..]),
            // Not every file system supports direct reads. That is the only acceptable error.
            Err(error) => assert_eq!(error.kind(), io::ErrorKind::InvalidInput, "{error}"),
        }
    }

    #[test]
    #[cfg(target_os = "linux")]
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
    fn lock_is_exclusive_and_released_on_drop() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(".lock");
        let held = RealDisk.lock_file(&path).unwrap();
        let error = RealDisk.lock_file(&path).err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
        drop(held);
        RealDisk.lock_file(&path).unwrap();
    }

    #[test]
    fn atomic_write_replaces_the_file_and_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("checkpoint");
        for text in ["long old content", "new"] {
            RealDisk.write_file_atomically(&path, text.as_bytes()).unwrap();
            assert_eq!(RealDisk.read_file(&path, 100).unwrap(), text.as_bytes());
        }
        assert_eq!(RealDisk.list_dir(dir.path()).unwrap().len(), 1);
        let error = RealDisk.read_file(&path, 2).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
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
