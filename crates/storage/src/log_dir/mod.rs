//! The state of one log directory, shared by everything that writes to it.
//!
//! Code that encounters a disk error reports it here: [`DirState::record_error`] for a failed write, and
//! [`DirState::fail`] for a failed flush. A failure wakes the broker, which closes the partitions and
//! notifies the controller (see `broker/src/node/directories/watching.rs`).
//!
//! **Invariants:** a directory goes offline at most once and stays offline until a restart. The first cause
//! is kept and logged once. A transient error that leaves no torn data, such as a full disk or too many open
//! files, does not take the directory offline (see `docs/adr/0010-full-disk.md`).

mod cap;
mod flag;
pub mod flusher;
mod node;
mod work_queue;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use klamm_log::{LogError, Reserve};
use klamm_protocol::ids::DirectoryId;
use tokio::sync::{Notify, Semaphore};

pub(crate) use cap::Writer;
pub use cap::{CapState, CapUsage};
pub use flag::ChangeFlag;
use flusher::DirFlusher;
use klamm_host::{DirPressure, Host};
pub use node::{NodeState, PendingAborts};
use work_queue::WorkQueue;

/// How many jobs on the logs of one directory may block a thread at a time. Hundreds of threads do not make a disk faster,
/// and they slow down every later update of an `ArcSwap`, which checks one slot per thread.
pub(crate) const BLOCKING_JOBS_MAX: usize = 16;

/// The health of one log directory.
pub struct DirState {
    /// The directory's path.
    pub path: PathBuf,
    /// The directory ID from `meta.properties`.
    pub id: DirectoryId,
    /// Tracks how slow writes to this directory are.
    pub pressure: DirPressure,
    pub(crate) work_queue: WorkQueue,
    /// Has a permit for each of the [`BLOCKING_JOBS_MAX`] jobs.
    pub(crate) blocking_jobs: Arc<Semaphore>,
    pub(crate) flusher: DirFlusher,
    /// The reserve file, whose space is released when the disk is full.
    pub reserve: Arc<Reserve>,
    /// The cap on the directory's size, and its use.
    pub cap: CapState,
    pub(crate) node: Arc<NodeState>,
    failure: OnceLock<Arc<LogError>>,
    /// Whether a write has failed for lack of space since the last [`DirState::check_space`].
    has_space_error: AtomicBool,
    is_full: AtomicBool,
    /// Whether a call to the disk has been running for so long that the next one would probably block too.
    pub(crate) is_delayed: AtomicBool,
    /// Whether the high watermark of a replicated partition has moved since the checkpoints were last
    /// written.
    pub has_watermark_moved: ChangeFlag,
    /// Whether a log has grown since the recovery points were last prepared.
    pub(crate) has_appended: ChangeFlag,
    /// Whether an acknowledgement may be waiting, so that it can time out.
    pub has_waiting_acks: ChangeFlag,
    /// Notified when a directory fails. All directories of a broker share it.
    failure_notify: Arc<Notify>,
}

impl DirState {
    pub(crate) fn new(
        path: &Path,
        id: DirectoryId,
        failure_notify: Arc<Notify>,
        flusher: DirFlusher,
        reserve: Arc<Reserve>,
        cap: CapState,
        node: Arc<NodeState>,
    ) -> Arc<Self> {
        let path = path.to_owned();
        let failure = OnceLock::new();
        Arc::new(Self {
            path,
            id,
            pressure: DirPressure::default(),
            work_queue: WorkQueue::default(),
            blocking_jobs: Arc::new(Semaphore::new(BLOCKING_JOBS_MAX)),
            flusher,
            reserve,
            cap,
            node,
            failure,
            has_space_error: AtomicBool::new(false),
            is_full: AtomicBool::new(false),
            is_delayed: AtomicBool::new(false),
            has_watermark_moved: ChangeFlag::default(),
            has_appended: ChangeFlag::default(),
            has_waiting_acks: ChangeFlag::default(),
            failure_notify,
        })
    }

    /// Returns the error that took the directory offline, if any.
    pub fn failure(&self) -> Option<&Arc<LogError>> {
        self.failure.get()
    }

    /// Returns whether the directory has failed. An offline directory is no longer read or written.
    pub fn is_offline(&self) -> bool {
        self.failure.get().is_some()
    }

    /// Takes the directory offline regardless of the kind of error. Call this after a failed flush.
    pub fn fail(&self, error: &LogError) {
        let poisoned = LogError::Poisoned { path: self.path.clone(), reason: error.to_string() };
        if self.failure.set(Arc::new(poisoned)).is_ok() {
            tracing::error!(
                directory = %self.path.display(), %error,
                "this log directory has failed and is offline; other directories are unaffected. \
                 Check the disk and its free space, then restart the broker"
            );
            self.node.has_new_fault.set();
            self.failure_notify.notify_one();
        }
    }

    /// Takes the directory offline if `error` indicates a broken disk or files in an unknown state. A full
    /// disk is only recorded for [`DirState::check_space`].
    pub fn record_error(&self, error: &LogError) {
        if error.is_disk_failure() {
            self.fail(error);
        } else if error.is_full() {
            self.has_space_error.store(true, Ordering::Relaxed);
        }
    }

    /// Returns `true` from the time a write finds the disk full until the disk has spare space again.
    pub fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    /// Returns the error for a write that the directory's cap has no space for.
    pub fn cap_error(&self, action: &'static str) -> LogError {
        let source =
            io::Error::new(io::ErrorKind::QuotaExceeded, "the log directory is too close to its cap");
        LogError::Io { action, path: self.path.clone(), source }
    }

    /// Returns whether [`DirState::check_space`] needs to run.
    pub fn may_be_full(&self) -> bool {
        !self.is_offline() && (self.is_full() || self.has_space_error.load(Ordering::Relaxed))
    }

    /// Updates [`DirState::is_full`], and returns `true` if it changed. This call blocks.
    pub fn check_space(&self, host: &Host) -> bool {
        // No flush may come that would give the chains' reserve back.
        self.review_chains(host);
        self.has_space_error.store(false, Ordering::Relaxed);
        let is_full = !self.reserve.has_spare_space();
        self.is_full.swap(is_full, Ordering::Relaxed) != is_full
    }
}
