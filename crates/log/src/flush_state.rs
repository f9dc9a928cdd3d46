//! State that the flushes of one log share: changes other than appended bytes, the flush lock, and the first
//! failure.
//!
//! The published view holds this state, so that a flush does not need the appender. The flushes themselves
//! are in [`crate::flush`].

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use klamm_util::sync::Poison;

use crate::disk::{Disk, DiskMutex};
use crate::error::LogError;
use crate::segment::SegmentFile;

/// The state that the flushes of one log share.
pub(crate) struct FlushState {
    pub disk: Arc<dyn Disk>,
    pub dir: PathBuf,
    /// Whether a link or a mount point puts some of the files on another file system than the log directory's.
    pub is_elsewhere: bool,
    /// Counts new entries in the partition's directory.
    pub dir_changes: ChangeCounter,
    /// Counts truncations of the active segment after failed writes. Until a truncation is durable, the
    /// device may still hold the failed batches at positions that now belong to other batches.
    pub truncations: ChangeCounter,
    /// Counts unflushed writes to the leader epoch checkpoint.
    pub epoch_changes: ChangeCounter,
    /// Segments that were removed from the head of the view while they had bytes that may not be durable. If
    /// their removal is not durable either, recovery finds them and they must be complete, because recovery
    /// discards everything after a gap.
    released: Mutex<Vec<Arc<SegmentFile>>>,
    /// Held while a flush runs.
    flush_lock: DiskMutex<()>,
    /// The reason for the first flush failure.
    failure: OnceLock<String>,
}

/// Counts changes and tracks up to which one they are durable. A flush covers only the changes that were
/// counted before it read the counter.
pub(crate) struct ChangeCounter {
    count: AtomicU64,
    durable: AtomicU64,
}

impl ChangeCounter {
    fn new(count: u64) -> Self {
        Self { count: AtomicU64::new(count), durable: AtomicU64::new(0) }
    }

    pub(crate) fn increment(&self) {
        self.count.fetch_add(1, Ordering::AcqRel);
    }

    pub(crate) fn count(&self) -> u64 {
        self.count.load(Ordering::Acquire)
    }

    pub(crate) fn are_durable(&self, up_to: u64) -> bool {
        up_to <= self.durable.load(Ordering::Acquire)
    }

    pub(crate) fn mark_durable(&self, up_to: u64) {
        self.durable.fetch_max(up_to, Ordering::AcqRel);
    }
}

impl FlushState {
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: PathBuf, is_elsewhere: bool) -> Self {
        // The directory entries that exist when a log is opened may date from just before a crash, so they
        // are not assumed to be durable.
        let dir_changes = ChangeCounter::new(1);
        let truncations = ChangeCounter::new(0);
        let released = Mutex::default();
        let flush_lock = DiskMutex::default();
        Self {
            disk,
            dir,
            is_elsewhere,
            dir_changes,
            truncations,
            epoch_changes: ChangeCounter::new(0),
            released,
            flush_lock,
            failure: OnceLock::new(),
        }
    }

    /// Acquires the flush lock. Fails if an earlier flush has failed.
    pub(crate) fn lock(&self) -> Result<MutexGuard<'_, ()>, LogError> {
        // A flush that panicked counts as failed, because it is unknown how much it made durable.
        let guard = self.flush_lock.lock().map_err(|_| self.poison("a flush panicked".to_owned()))?;
        match self.failure.get() {
            None => Ok(guard),
            Some(reason) => Err(self.poison(reason.clone())),
        }
    }

    pub(crate) fn released(&self) -> MutexGuard<'_, Vec<Arc<SegmentFile>>> {
        self.released.lock().unpoisoned()
    }

    /// Records the error of a flush that may have started. Running out of file descriptors does not count as
    /// a failure.
    pub(crate) fn record_error(&self, error: &LogError) {
        if !error.lacks_descriptors() {
            drop(self.poison(error.to_string()));
        }
    }

    /// Writes a segment's chain, for a caller that holds the flush lock. A chain that finds no space loses nothing and can be
    /// written later. Any other error counts as a failed flush.
    pub(crate) fn write_chain(&self, file: &SegmentFile) -> Result<(), LogError> {
        let written = file.write_chain().map_err(LogError::io("append to", file.path()));
        written.map_err(|error| if error.is_full() { error } else { self.poison(error.to_string()) })
    }

    pub(crate) fn poison(&self, reason: String) -> LogError {
        let reason = self.failure.get_or_init(|| reason).clone();
        LogError::Poisoned { path: self.dir.clone(), reason }
    }

    /// Returns the reason for the first flush failure.
    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.get().map(String::as_str)
    }
}
