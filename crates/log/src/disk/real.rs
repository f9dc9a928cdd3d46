//! The disk of the machine. The only file of this crate with system calls of its own:
//! `cachestat(2)`, `sync_file_range(2)` and fcntl locks on Linux, each with a small fallback elsewhere.

#![allow(unsafe_code)]

use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use super::{DirectoryEntry, Disk, DiskFile, DiskLock, FileSystem, Metadata, OpenMode, ReadAt, Residency};

/// The machine's file systems.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

/// A longer write is cut at the multiples of this. The kernel makes the pages of one write one block of
/// memory, and a virtual machine's host takes back free blocks of 128 KiB and more: touching them
/// anew cost 2.5 us/KiB, 600 MiB by 1 MiB 1.5 s of CPU and by 64 KiB 0.13 (0.11 where
/// the host had taken nothing).
const ONE_WRITE_BYTES: usize = 64 * 1024;

/// A read past the page cache goes to the device in pieces of this size: a flush waits behind one of them. Larger ones
/// hold it up for longer, smaller ones more often, and cost more CPU (ADR 0012 has the figures).
const DIRECT_READ_BYTES_MAX: usize = 64 * 1024;

const FAR_BEHIND_THE_END: u64 = 1 << 62;

struct RealFile(File);

struct RealLock {
    _held: File,
}

impl DiskLock for RealLock {}

/// Any file on it, here a directory.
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
        Ok(Arc::new(RealFile(options.open(path)?)))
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
        // "" is how a relative path names its parent.
        let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        File::open(path)?.sync_all()
    }

    /// Older kernels do not tell of writes that failed.
    #[cfg(target_os = "linux")]
    fn file_system(&self, path: &Path) -> io::Result<Arc<dyn FileSystem>> {
        if !tells_of_lost_writes(rustix::system::uname().release().to_bytes()) {
            return Err(io::ErrorKind::Unsupported.into());
        }
        Ok(Arc::new(RealFileSystem(File::open(path)?)))
    }

    /// `sync(2)` tells nothing of errors.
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

/// What one call writes of `slices`: all of it, or as far as the next multiple of
/// [`ONE_WRITE_BYTES`] if it is longer than that.
fn one_write_bytes(slices: &[IoSlice<'_>], position: u64) -> usize {
    let mut total = 0;
    let is_long = slices.iter().any(|slice| {
        total += slice.len();
        total > ONE_WRITE_BYTES
    });
    if is_long { ONE_WRITE_BYTES - (position % ONE_WRITE_BYTES as u64) as usize } else { total }
}

/// The first `room` bytes of `slices`.
fn cut<'a>(slices: &'a [IoSlice<'_>], mut room: usize) -> Vec<IoSlice<'a>> {
    let mut kept = Vec::with_capacity(slices.len().min(8));
    for slice in slices {
        if room == 0 {
            break;
        }
        let len = slice.len().min(room);
        kept.push(IoSlice::new(&slice[..len]));
        room -= len;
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
    fn read_at_now(&self, buf: &mut [u8], position: u64) -> io::Result<usize> {
        use rustix::io::{Errno, ReadWriteFlags, preadv2};
        let read_now = |buf: &mut [u8], position| {
            preadv2(&self.0, &mut [io::IoSliceMut::new(buf)], position, ReadWriteFlags::NOWAIT)
        };
        match read_now(buf, position) {
            // The file system, or an old kernel or a sandbox, has no such reads.
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => self.0.read_at(buf, position),
            // XFS refuses all reads while somebody writes to the file, one far behind its end as well.
            Err(Errno::AGAIN)
                if read_now(&mut [0], FAR_BEHIND_THE_END) == Err(Errno::AGAIN)
                    && self.residency(position, buf.len() as u64) == Residency::Hot =>
            {
                self.0.read_at(buf, position)
            }
            read => Ok(read?),
        }
    }

    #[cfg(not(target_os = "linux"))]
    fn read_at_now(&self, buf: &mut [u8], position: u64) -> io::Result<usize> {
        self.0.read_at(buf, position)
    }

    /// Through another description of the same file, whatever its name is now: the flag would be that of all readers.
    #[cfg(target_os = "linux")]
    fn read_past_cache(&self, buf: &mut [u8], position: u64) -> io::Result<usize> {
        use std::os::fd::AsRawFd;
        use std::os::unix::fs::OpenOptionsExt;
        let path = format!("/proc/self/fd/{}", self.0.as_raw_fd());
        let file = OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(path)?;
        let mut count = 0;
        for piece in buf.chunks_mut(DIRECT_READ_BYTES_MAX) {
            let read = file.read_at(piece, position + count as u64)?;
            count += read;
            if read < piece.len() {
                break;
            }
        }
        Ok(count)
    }

    #[cfg(not(target_os = "linux"))]
    fn read_past_cache(&self, _buf: &mut [u8], _position: u64) -> io::Result<usize> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn write_vectored_at(&self, slices: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        let room = one_write_bytes(slices, position);
        match cut(slices, room).as_slice() {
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
        // SAFETY: takes no memory of ours.
        let call = |position: u64, len_bytes: u64, flags| match unsafe {
            libc::sync_file_range(self.0.as_raw_fd(), position.cast_signed(), len_bytes.cast_signed(), flags)
        } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        };
        call(position, len_bytes, flags).or_else(|error| {
            // Without flags it looks at nothing, so it fails only where there is no such call (some sandboxes): the sync
            // then has it all to do. Any other error is a lost write's, told this once.
            if call(0, 0, 0).is_err() { Ok(()) } else { Err(error) }
        })
    }

    /// The sync has it all to do.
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
            Some(cached) if cached >= pages_of(position, len_bytes) => Residency::Hot,
            Some(_) => Residency::Cold,
        }
    }

    fn is_on_device_alone(&self, position: u64, len_bytes: u64) -> bool {
        cached_pages(&self.0, position, len_bytes) == Some(0)
    }

    #[cfg(target_os = "linux")]
    fn forget_clean(&self, position: u64, len_bytes: u64) -> io::Result<()> {
        let len_bytes = std::num::NonZeroU64::new(len_bytes);
        Ok(rustix::fs::fadvise(&self.0, position, len_bytes, rustix::fs::Advice::DontNeed)?)
    }

    /// Writing it again is all that can be done.
    #[cfg(not(target_os = "linux"))]
    fn forget_clean(&self, _position: u64, _len_bytes: u64) -> io::Result<()> {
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

/// Java's `FileChannel.lock` is fcntl's; flock is another lock that it does not see. The
/// lock of the open file description is not lost when the process closes another handle.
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

/// How often the calling thread has waited in the kernel, for a disk or a lock; losing its CPU is no wait.
#[cfg(target_os = "linux")]
#[must_use]
pub fn thread_waits() -> i64 {
    // SAFETY: `rusage` is a plain C struct for which all zeros is a valid value.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: `usage` outlives the call, which writes nothing else and cannot fail with these arguments.
    unsafe { libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage) };
    usage.ru_nvcsw
}

/// Not known here: every moment differs, so that whatever takes long counts as a wait.
#[cfg(not(target_os = "linux"))]
#[must_use]
pub fn thread_waits() -> i64 {
    use std::sync::atomic::{AtomicI64, Ordering};
    static CALLS: AtomicI64 = AtomicI64::new(0);
    CALLS.fetch_add(1, Ordering::Relaxed)
}

/// `syncfs` does from Linux 5.8 on.
#[cfg(target_os = "linux")]
fn tells_of_lost_writes(release: &[u8]) -> bool {
    let mut numbers = release.split(|byte| !byte.is_ascii_digit()).map(|digits| {
        std::str::from_utf8(digits).ok().and_then(|digits| digits.parse::<u32>().ok()).unwrap_or(0)
    });
    (numbers.next(), numbers.next()) >= (Some(5), Some(8))
}

/// How many pages of a range lie in memory; `None` where the system cannot tell.
#[cfg(target_os = "linux")]
fn cached_pages(file: &File, position: u64, len_bytes: u64) -> Option<u64> {
    use std::os::fd::AsRawFd;
    /// `cachestat`'s number, the same on every architecture; Linux 6.5 and later.
    const CACHESTAT: libc::c_long = 451;
    /// Of `struct cachestat`: cached, dirty, writeback, evicted, recently evicted.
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

fn pages_of(position: u64, len_bytes: u64) -> u64 {
    let page_bytes = rustix::param::page_size() as u64;
    (position + len_bytes).div_ceil(page_bytes) - position / page_bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{DIRECT_ALIGN_BYTES, read_full_at, write_all_vectored_at};

    #[test]
    fn vectored_writes_past_the_slice_limit_arrive_whole() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk.open(&dir.path().join("f"), OpenMode::CreateNew).unwrap();
        let parts: Vec<[u8; 3]> = (0..3000u32).map(|i| [i as u8, (i >> 8) as u8, 7]).collect();
        let mut slices: Vec<IoSlice<'_>> = parts.iter().map(|p| IoSlice::new(p)).collect();
        write_all_vectored_at(&*file, &mut slices, 5).unwrap();
        let mut back = vec![0; 9000];
        assert_eq!(read_full_at(&*file, &mut back, 5).unwrap(), 9000);
        assert_eq!(back, parts.concat());
        assert_eq!(file.len().unwrap(), 9005);
    }

    #[test]
    fn a_long_write_is_cut_at_multiples_and_a_short_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk.open(&dir.path().join("f"), OpenMode::CreateNew).unwrap();
        let (head, body) = ([1u8; 61], vec![2u8; 3 * ONE_WRITE_BYTES]);
        let long = [IoSlice::new(&head), IoSlice::new(&body)];
        let mut position = 7;
        position += file.write_vectored_at(&long, position).unwrap() as u64;
        assert_eq!(position, ONE_WRITE_BYTES as u64);
        position += file.write_vectored_at(&long, position).unwrap() as u64;
        assert_eq!(position, 2 * ONE_WRITE_BYTES as u64);
        let short = [IoSlice::new(&head), IoSlice::new(&body[..ONE_WRITE_BYTES - head.len()])];
        assert_eq!(file.write_vectored_at(&short, position + 9).unwrap(), ONE_WRITE_BYTES);
        write_all_vectored_at(&*file, &mut [IoSlice::new(&head), IoSlice::new(&body)], 7).unwrap();
        let mut back = vec![0; head.len() + body.len()];
        assert_eq!(read_full_at(&*file, &mut back, 7).unwrap(), back.len());
        assert_eq!(back, [&head[..], &body[..]].concat());
    }

    #[test]
    fn what_was_just_written_is_never_cold() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk.open(&dir.path().join("f"), OpenMode::CreateNew).unwrap();
        super::super::write_all_at(&*file, &[1; 100_000], 0).unwrap();
        assert_ne!(file.residency(10, 90_000), Residency::Cold);
        let mut back = [0; 90_000];
        assert_eq!(file.read_at_now(&mut back, 10).unwrap(), back.len());
        assert!(back.iter().all(|byte| *byte == 1));
        assert_eq!(file.read_at_now(&mut back, 100_000).unwrap(), 0, "the end is no wait");
    }

    /// The device reads ahead of a refused read; what is on its way is no more there than before.
    #[test]
    #[cfg(target_os = "linux")]
    fn who_reads_only_memory_never_waits_for_the_device() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk.open(&dir.path().join("f"), OpenMode::CreateNew).unwrap();
        let len_bytes = 64 << 20;
        super::super::write_all_at(&*file, &vec![1; len_bytes], 0).unwrap();
        file.sync_all().unwrap();
        let evict = rustix::fs::Advice::DontNeed;
        rustix::fs::fadvise(file.fd().unwrap(), 0, None, evict).unwrap();
        let mut back = [0; 4096];
        let flags = rustix::io::ReadWriteFlags::NOWAIT;
        let asked = rustix::io::preadv2(file.fd().unwrap(), &mut [io::IoSliceMut::new(&mut back)], 0, flags);
        if matches!(asked, Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS)) {
            return;
        }
        let waited = (0..8).filter(|part| {
            let (position, waits_before) = (part * len_bytes as u64 / 8, thread_waits());
            let _ = (file.read_at_now(&mut back, position), file.read_at_now(&mut back, position));
            thread_waits() != waits_before
        });
        // A thread waits for something else now and then.
        assert!(waited.count() < 4, "the device was waited for");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_read_past_the_cache_sees_what_was_written_and_leaves_nothing_behind() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        let file = RealDisk.open(&path, OpenMode::CreateNew).unwrap();
        let bytes: Vec<u8> = (0..2 * DIRECT_READ_BYTES_MAX + 5).map(|at| (at / 7) as u8).collect();
        crate::disk::write_all_at(&*file, &bytes, 0).unwrap();
        let mut room = vec![0; 3 * DIRECT_READ_BYTES_MAX];
        let start = room.as_ptr().align_offset(DIRECT_ALIGN_BYTES);
        let into = &mut room[start..start + 2 * DIRECT_READ_BYTES_MAX + DIRECT_ALIGN_BYTES];
        // The name is not how it is found.
        std::fs::rename(&path, dir.path().join("g")).unwrap();
        match file.read_past_cache(into, DIRECT_ALIGN_BYTES as u64) {
            Ok(count) => assert_eq!(into[..count], bytes[DIRECT_ALIGN_BYTES..]),
            // Not every file system has such reads; then there is nothing else to be.
            Err(error) => assert_eq!(error.kind(), io::ErrorKind::InvalidInput, "{error}"),
        }
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn old_kernels_sync_file_by_file() {
        for (release, tells) in [
            ("5.8.0-63-generic", true),
            ("6.18.44", true),
            ("10", true),
            ("5.7.19", false),
            ("4.19.0-27", false),
        ] {
            assert_eq!(tells_of_lost_writes(release.as_bytes()), tells, "{release}");
        }
    }

    #[test]
    fn a_lock_is_held_once_and_freed_by_dropping_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(".lock");
        let held = RealDisk.lock_file(&path).unwrap();
        let error = RealDisk.lock_file(&path).err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
        drop(held);
        RealDisk.lock_file(&path).unwrap();
    }

    #[test]
    fn an_atomic_write_replaces_and_leaves_no_other_name() {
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
    fn a_thread_that_sleeps_has_waited_and_one_that_works_has_not() {
        let waits_while = |job: &dyn Fn()| {
            let before = thread_waits();
            job();
            thread_waits() - before
        };
        // A thread that loses its CPU may have no time left to sleep, and one that works may wait for a page.
        let sleep = || std::thread::park_timeout(std::time::Duration::from_millis(1));
        assert!((0..10).any(|_| waits_while(&sleep) >= 1));
        let work = || {
            std::hint::black_box((0..std::hint::black_box(1_000_000u64)).sum::<u64>());
        };
        assert!((0..10).any(|_| waits_while(&work) == 0));
    }
}
