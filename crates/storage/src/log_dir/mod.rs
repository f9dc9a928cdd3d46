//! The state of one log directory, shared by everything that writes to it.
//!
//! Whoever meets an error of the disk says so here: [`DirState::note`] for a write that failed, [`DirState::fail`]
//! for a flush. What follows (closing the partitions, telling the controller) is the broker's
//! (`broker/src/directories/watching.rs`), which is woken.
//!
//! **Invariants:** a directory goes offline once and stays so until a restart; the first reason is kept
//! and logged once. What leaves nothing torn and may pass (a full disk, too many open files) does not take
//! it offline (docs/adr/0010-full-disk.md).

pub mod flusher;
mod work_queue;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use klamm_log::{LogError, Reserve};
use klamm_protocol::ids::DirectoryId;
use tokio::sync::Notify;

use flusher::DirFlusher;
use klamm_host::DirPressure;
use work_queue::WorkQueue;

/// One log directory's health.
pub struct DirState {
    /// Where it is.
    pub path: PathBuf,
    /// Its identity, from `meta.properties`.
    pub id: DirectoryId,
    /// How slow its writes are.
    pub pressure: DirPressure,
    pub(crate) work_queue: WorkQueue,
    pub(crate) flusher: DirFlusher,
    /// Room kept for a full disk.
    pub reserve: Arc<Reserve>,
    failure: OnceLock<Arc<LogError>>,
    /// A write has failed for lack of space since the last [`DirState::check_space`].
    was_refused: AtomicBool,
    is_full: AtomicBool,
    /// The high watermark of a replicated partition has moved since the checkpoints were last written.
    has_watermark_moved: AtomicBool,
    /// Shared by all directories of a broker.
    watch: Arc<Notify>,
}

impl DirState {
    pub(crate) fn new(
        path: &Path,
        id: DirectoryId,
        watch: Arc<Notify>,
        flusher: DirFlusher,
        reserve: Arc<Reserve>,
    ) -> Arc<Self> {
        let (path, failure) = (path.to_owned(), OnceLock::new());
        Arc::new(Self {
            path,
            id,
            pressure: DirPressure::default(),
            work_queue: WorkQueue::default(),
            flusher,
            reserve,
            failure,
            was_refused: AtomicBool::new(false),
            is_full: AtomicBool::new(false),
            has_watermark_moved: AtomicBool::new(false),
            watch,
        })
    }

    /// Why nothing here is read or written any more.
    pub fn failure(&self) -> Option<&Arc<LogError>> {
        self.failure.get()
    }

    /// True once it has failed: nothing here is read or written any more.
    pub fn is_offline(&self) -> bool {
        self.failure.get().is_some()
    }

    /// Takes the directory offline: after a failed flush, whatever it said.
    pub fn fail(&self, error: &LogError) {
        let poisoned = LogError::Poisoned { path: self.path.clone(), reason: error.to_string() };
        if self.failure.set(Arc::new(poisoned)).is_ok() {
            tracing::error!(
                directory = %self.path.display(), %error,
                "this log directory has failed and is offline; the others go on. Look at the disk, then restart"
            );
            self.watch.notify_one();
        }
    }

    /// Takes the directory offline if `error` tells of a broken disk or of files in an unknown state. A full disk is noted
    /// for [`DirState::check_space`].
    pub fn note(&self, error: &LogError) {
        if error.is_disk_failure() {
            self.fail(error);
        } else if error.is_full() {
            self.was_refused.store(true, Ordering::Relaxed);
        }
    }

    /// True from a write that found the disk full until the disk has spare space again.
    pub fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    /// True if [`DirState::check_space`] has something to find out.
    pub fn may_be_full(&self) -> bool {
        !self.is_offline() && (self.is_full() || self.was_refused.load(Ordering::Relaxed))
    }

    /// Updates [`DirState::is_full`], and returns true if it changed. This blocks.
    pub fn check_space(&self) -> bool {
        self.was_refused.store(false, Ordering::Relaxed);
        let is_full = !self.reserve.has_spare_space();
        self.is_full.swap(is_full, Ordering::Relaxed) != is_full
    }

    pub(crate) fn note_watermark_moved(&self) {
        // Read first, so that the partitions of a directory do not contend for one cache line.
        if !self.has_watermark_moved.load(Ordering::Relaxed) {
            self.has_watermark_moved.store(true, Ordering::Release);
        }
    }

    pub(crate) fn take_watermark_moved(&self) -> bool {
        self.has_watermark_moved.swap(false, Ordering::Acquire)
    }
}
