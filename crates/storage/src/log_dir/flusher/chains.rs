//! Connects a directory's [`ChainBudget`] to its disk and its write-backs.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use klamm_host::Host;
use klamm_log::{ChainBudget, CommitJournal, LogError};

use crate::log_dir::DirState;

impl DirState {
    /// Returns the budget for the segments' chains, once the directory has a journal.
    pub fn chains(&self) -> Option<&Arc<ChainBudget>> {
        self.flusher.chains.get()
    }

    /// Starts a write-back if the chains need one. Call this before an append.
    ///
    /// # Errors
    /// Fails while the last space of a full disk belongs to the chains.
    pub(crate) fn check_chains(&self, host: &Host) -> Result<(), Arc<LogError>> {
        let Some(chains) = self.chains() else { return Ok(()) };
        let is_draining = chains.is_draining();
        if (is_draining || chains.is_running_out()) && !self.flusher.is_writing_back.load(Ordering::SeqCst) {
            self.expedite_write_back(host);
        }

        if is_draining { Err(Arc::new(self.full_error("append to"))) } else { Ok(()) }
    }

    pub(super) fn full_error(&self, action: &'static str) -> LogError {
        LogError::Io { action, path: self.path.clone(), source: io::ErrorKind::StorageFull.into() }
    }

    /// Creates the budget. The chains of a node may be as large as one journal. This blocks.
    pub(super) fn allow_chains(&self, host: &Host, journal: &CommitJournal) {
        let reserve_bytes = 2 * u64::from(journal.half_bytes()) / self.flusher.dir_count as u64;
        self.flusher.chains.get_or_init(|| {
            ChainBudget::new(journal.reserve_file(), reserve_bytes, host.scale_down_factor())
        });
        self.review_chains(host);
    }

    /// Turns chains off before the disk is full, and on again afterwards. This blocks.
    pub(crate) fn review_chains(&self, host: &Host) {
        let Some(chains) = self.chains() else { return };
        // The reserve would make a capped directory evict or reject records early.
        let is_capped = self.cap.segment_bytes().is_some();
        chains.review(if is_capped { 0 } else { host.disk().available_bytes(&self.path).unwrap_or(0) });
    }
}
