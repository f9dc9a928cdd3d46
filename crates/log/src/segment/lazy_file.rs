//! A file that is opened on demand and closed after it has been idle for a while.
//!
//! Closing only drops the handle held here, so a caller that still has a handle keeps the file open.
//! `LazyFile` deliberately does not track whether the file is dirty. Its owner must not close the file before
//! the data is durable, or a failed write-back could go unnoticed.
//!
//! While the process has many files open, a file that is only read is not kept open.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwapOption;

use super::chain::{Chain, ChainedFile};
use crate::disk::{BlockingMode, Disk, DiskFile, Metadata, OpenMode};

pub(crate) struct LazyFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    mode: OpenMode,
    opened: ArcSwapOption<Opened>,
    /// Whether the file has been used since the last [`LazyFile::close_if_idle`].
    is_used: AtomicBool,
    /// Only a segment that this process appends to has one. Every handle includes it.
    chain: Option<Arc<Chain>>,
}

struct Opened(Arc<dyn DiskFile>);

impl LazyFile {
    pub(crate) fn new(disk: Arc<dyn Disk>, path: PathBuf, mode: OpenMode) -> Self {
        Self {
            disk,
            path,
            mode,
            opened: ArcSwapOption::empty(),
            is_used: AtomicBool::new(false),
            chain: None,
        }
    }

    /// Gives the file a chain, and `file` as its open handle.
    pub(crate) fn with_chain(mut self, file: Arc<dyn DiskFile>) -> Self {
        self.chain = Some(Arc::new(Chain::new()));
        self.opened.store(Some(Arc::new(Opened(self.include_chain(file)))));
        self
    }

    pub(crate) fn chain(&self) -> Option<&Chain> {
        self.chain.as_deref()
    }

    fn include_chain(&self, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        match &self.chain {
            Some(chain) => Arc::new(ChainedFile { file, chain: Arc::clone(chain) }),
            None => file,
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the metadata for the path without opening the file.
    pub(crate) fn metadata(&self) -> io::Result<Metadata> {
        self.disk.metadata(&self.path)
    }

    pub(crate) fn is_open(&self) -> bool {
        self.opened.load().is_some()
    }

    pub(crate) fn get(&self) -> io::Result<Arc<dyn DiskFile>> {
        self.open(|| !self.disk.has_many_open_files())
    }

    /// Like `get`, but always keeps the file open, so that it is flushed through the handle that wrote it.
    pub(crate) fn get_for_writing(&self) -> io::Result<Arc<dyn DiskFile>> {
        self.open(|| true)
    }

    fn open(&self, should_keep: impl FnOnce() -> bool) -> io::Result<Arc<dyn DiskFile>> {
        if !self.is_used.load(Ordering::Relaxed) {
            self.is_used.store(true, Ordering::Relaxed);
        }
        if let Some(opened) = &*self.opened.load() {
            return Ok(Arc::clone(&opened.0));
        }
        let file = self.include_chain(self.disk.open(&self.path, self.mode)?);
        if !should_keep() {
            return Ok(file);
        }

        let opened = Some(Arc::new(Opened(file)));
        // The first thread to open the file wins, so that data is flushed through the handle that wrote it.
        let before = self.opened.compare_and_swap(&None::<Arc<Opened>>, opened.clone());
        let winner = before
            .as_ref()
            .or(opened.as_ref())
            .expect("either the existing handle or the new one should be present");
        Ok(Arc::clone(&winner.0))
    }

    /// Like `get`, but fails with `WouldBlock` in non-blocking mode if the file is closed, because opening it
    /// may block.
    pub(crate) fn get_with_mode(&self, blocking_mode: BlockingMode) -> io::Result<Arc<dyn DiskFile>> {
        if blocking_mode == BlockingMode::NonBlocking && !self.is_open() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        self.get()
    }

    /// Drops the cached handle.
    pub(crate) fn close(&self) {
        self.opened.store(None);
    }

    /// Drops the cached handle unless the file has been used since the last call. Returns whether a handle
    /// was dropped.
    pub(crate) fn close_if_idle(&self) -> bool {
        // A swap is far slower than a load, because it has to look at every thread.
        !self.is_used.swap(false, Ordering::Relaxed)
            && self.opened.load().is_some()
            && self.opened.swap(None).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{MemoryDisk, write_all_at};

    #[test]
    fn idle_file_is_closed_but_existing_handles_stay_valid() {
        let disk = Arc::new(MemoryDisk::new());
        let path = PathBuf::from("/f");
        write_all_at(&*disk.open(&path, OpenMode::Create).unwrap(), b"abc", 0).unwrap();
        let file = LazyFile::new(disk.clone(), path.clone(), OpenMode::Read);
        assert!(!file.close_if_idle(), "the file was never opened");
        let error = file.get_with_mode(BlockingMode::NonBlocking).err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
        let handle = file.get_with_mode(BlockingMode::Blocking).unwrap();
        assert!(file.get_with_mode(BlockingMode::NonBlocking).is_ok());
        assert!(Arc::ptr_eq(&handle, &file.get().unwrap()));
        assert!(!file.close_if_idle(), "the file was just used");
        assert!(file.close_if_idle());
        assert_eq!(handle.len().unwrap(), 3);
        assert!(!Arc::ptr_eq(&handle, &file.get().unwrap()));
        disk.remove_file(&path).unwrap();
        assert!(!file.close_if_idle() && file.close_if_idle());
        assert_eq!(file.get().err().unwrap().kind(), io::ErrorKind::NotFound);
    }
}
