//! A disk that counts its running calls, so that another thread can notice one that does not return.
//!
//! A call reads no clock and takes no lock. It joins one of two groups, and the watcher sees whether the older group empties.

use std::io::{self, IoSlice};
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, RwLock};

use klamm_util::sync::Poison;

use super::{DirectoryEntry, Disk, DiskFile, DiskLock, FileSystem, Metadata, OpenMode, ReadAt, Residency};

/// The running calls for the files below one directory.
#[derive(Debug, Default)]
pub struct CallWatch {
    /// The group that new calls join.
    current: AtomicUsize,
    running: [AtomicUsize; 2],
}

impl CallWatch {
    /// Returns false if some call has been running ever since this last returned true.
    pub fn advance(&self) -> bool {
        let older = 1 - self.current.load(Relaxed);
        let has_ended = self.running[older].load(Relaxed) == 0;
        if has_ended {
            self.current.store(older, Relaxed);
        }
        has_ended
    }

    fn run<T>(&self, call: impl FnOnce() -> T) -> T {
        let group = &self.running[self.current.load(Relaxed)];
        group.fetch_add(1, Relaxed);
        let result = call();
        group.fetch_sub(1, Relaxed);
        result
    }
}

/// Adds [`Disk::watch`] to another disk.
pub struct WatchedDisk {
    inner: Arc<dyn Disk>,
    watches: RwLock<Vec<(PathBuf, Arc<CallWatch>)>>,
}

impl WatchedDisk {
    /// Wraps `inner`.
    pub fn new(inner: Arc<dyn Disk>) -> Self {
        Self { inner, watches: RwLock::default() }
    }

    fn watch_of(&self, path: &Path) -> Arc<CallWatch> {
        let watches = self.watches.read().unpoisoned();
        let enclosing = watches.iter().filter(|(dir, _)| path.starts_with(dir));
        let innermost = enclosing.max_by_key(|(dir, _)| dir.as_os_str().len());
        innermost.map(|(_, watch)| watch.clone()).unwrap_or_default()
    }

    fn run<T>(&self, path: &Path, call: impl FnOnce() -> T) -> T {
        self.watch_of(path).run(call)
    }
}

impl Disk for WatchedDisk {
    fn watch(&self, dir: &Path) -> Arc<CallWatch> {
        let watch = Arc::<CallWatch>::default();
        let mut watches = self.watches.write().unpoisoned();
        watches.retain(|(watched, _)| watched != dir);
        watches.push((dir.to_owned(), watch.clone()));
        watch
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let watch = self.watch_of(path);
        let inner = watch.run(|| self.inner.open(path, mode))?;
        Ok(Arc::new(Watched { inner, watch }))
    }

    fn file_system(&self, path: &Path) -> io::Result<Arc<dyn FileSystem>> {
        Ok(Arc::new(Watched { inner: self.inner.file_system(path)?, watch: self.watch_of(path) }))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.run(path, || self.inner.create_dir_all(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.run(from, || self.inner.rename(from, to))
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.run(from, || self.inner.link(from, to))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.run(path, || self.inner.remove_file(path))
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        // This is many calls, so it can take long on a healthy disk.
        self.inner.remove_dir_all(path)
    }

    fn list_dir(&self, path: &Path) -> io::Result<Vec<DirectoryEntry>> {
        self.run(path, || self.inner.list_dir(path))
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        self.run(path, || self.inner.metadata(path))
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.run(path, || self.inner.sync_dir(path))
    }

    fn lock_file(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        self.inner.lock_file(path)
    }

    fn total_bytes(&self, path: &Path) -> io::Result<u64> {
        self.run(path, || self.inner.total_bytes(path))
    }

    fn available_bytes(&self, path: &Path) -> io::Result<u64> {
        self.run(path, || self.inner.available_bytes(path))
    }

    fn has_many_open_files(&self) -> bool {
        self.inner.has_many_open_files()
    }
}

struct Watched<T: ?Sized> {
    inner: Arc<T>,
    watch: Arc<CallWatch>,
}

impl FileSystem for Watched<dyn FileSystem> {
    fn sync(&self) -> io::Result<()> {
        self.watch.run(|| self.inner.sync())
    }
}

impl ReadAt for Watched<dyn DiskFile> {
    fn read_at(&self, buf: &mut [u8], position: u64) -> io::Result<usize> {
        self.watch.run(|| self.inner.read_at(buf, position))
    }
}

impl DiskFile for Watched<dyn DiskFile> {
    fn read_at_nonblocking(&self, buf: &mut [u8], position: u64) -> io::Result<usize> {
        self.inner.read_at_nonblocking(buf, position)
    }

    fn read_direct(&self, buf: &mut [u8], position: u64) -> io::Result<usize> {
        self.watch.run(|| self.inner.read_direct(buf, position))
    }

    fn write_vectored_at(&self, slices: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        self.watch.run(|| self.inner.write_vectored_at(slices, position))
    }

    fn allocate(&self, position: u64, len_bytes: u64) -> io::Result<()> {
        self.watch.run(|| self.inner.allocate(position, len_bytes))
    }

    fn release_spare_space(&self) -> io::Result<()> {
        self.watch.run(|| self.inner.release_spare_space())
    }

    fn write_out(&self, position: u64, len_bytes: u64) -> io::Result<()> {
        self.watch.run(|| self.inner.write_out(position, len_bytes))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.watch.run(|| self.inner.sync_data())
    }

    fn sync_all(&self) -> io::Result<()> {
        self.watch.run(|| self.inner.sync_all())
    }

    fn set_len(&self, len_bytes: u64) -> io::Result<()> {
        self.watch.run(|| self.inner.set_len(len_bytes))
    }

    fn len(&self) -> io::Result<u64> {
        self.watch.run(|| self.inner.len())
    }

    fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.inner.fd()
    }

    fn residency(&self, position: u64, len_bytes: u64) -> Residency {
        self.inner.residency(position, len_bytes)
    }

    fn is_uncached(&self, position: u64, len_bytes: u64) -> bool {
        self.inner.is_uncached(position, len_bytes)
    }

    fn evict_clean_pages(&self, position: u64, len_bytes: u64) -> io::Result<()> {
        self.inner.evict_clean_pages(position, len_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_calls_do_not_hide_a_long_one() {
        let watch = CallWatch::default();
        watch.run(|| {
            assert!(watch.advance());
            for _ in 0..3 {
                watch.run(|| ());
                assert!(!watch.advance());
            }
        });
        for _ in 0..3 {
            assert!(watch.run(|| watch.advance()), "a busy disk does not hang");
        }
    }
}
