//! The fallbacks for the system calls in `linux`. They are slower under load, but flush the same data.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use crate::disk::FileSystem;

pub(super) const DIRECT_FLAG: Option<i32> = None;

/// Returns a different value on every call, because this system does not count how often a thread has blocked.
/// Any slow operation is therefore treated as having blocked.
#[must_use]
pub fn thread_waits() -> i64 {
    static CALLS: AtomicI64 = AtomicI64::new(0);
    CALLS.fetch_add(1, Ordering::Relaxed)
}

/// This is unsupported, because `sync(2)` does not report errors.
pub(super) fn file_system(_path: &Path) -> io::Result<Arc<dyn FileSystem>> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(super) fn skip_access_times(_file: &File) {}

pub(crate) fn advise_huge_pages<Byte>(_memory: &mut [Byte]) {}

/// Without allocated space, segments have no chains.
pub(super) fn allocate(_file: &File, _position: u64, _len_bytes: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Reads normally, and so may wait for the device.
pub(super) fn read_at_nonblocking(file: &File, buf: &mut [u8], position: u64) -> io::Result<usize> {
    file.read_at(buf, position)
}

pub(super) fn read_direct(_file: &File, _buf: &mut [u8], _position: u64) -> io::Result<usize> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Does nothing, so the later sync does all the work.
pub(super) fn write_out(_file: &File, _position: u64, _len_bytes: u64) -> io::Result<()> {
    Ok(())
}

/// Does nothing. On these systems, the caller can only write the data again.
pub(super) fn evict_clean_pages(_file: &File, _position: u64, _len_bytes: u64) -> io::Result<()> {
    Ok(())
}

/// Takes a `flock` lock. On macOS and the BSDs, it conflicts with the `fcntl` lock that Kafka takes. Unlike
/// that lock, it is not lost when the process closes another handle to the file.
pub(super) fn lock(file: &File) -> io::Result<()> {
    Ok(file.try_lock()?)
}

pub(super) fn cached_pages(_file: &File, _position: u64, _len_bytes: u64) -> Option<u64> {
    None
}
