//! The queue of records between the controller, which decides them, and the task that writes them.
//!
//! The controller appends the records of each decision here. [`super::member`] writes everything that has accumulated with
//! one flush, and reports back how far the log is committed.
//!
//! **Invariants:** records are committed in the order decided, those of one decision together. After a failed write
//! nothing more is taken: what is on disk is no longer known. Only a full disk that took nothing is no such failure: all
//! that is not committed is refused, and nothing is taken until the controller has gone back to what is.

use std::sync::{Arc, Mutex, MutexGuard};

use klamm_cluster::features::MetadataVersion;
use klamm_cluster::record::MetadataRecord;
use klamm_protocol::ids::Offset;
use tokio::sync::Notify;

/// The log as the controller sees it.
#[derive(Clone)]
pub(super) struct MetadataLog {
    shared: Arc<Shared>,
}

struct Shared {
    state: Mutex<State>,
    /// There is something to write.
    work: Notify,
    /// More is committed, or nothing that is not will be.
    settled: Notify,
}

struct State {
    /// Whether it takes decisions.
    standing: Result<(), NotTaken>,
    committed: Offset,
    /// Behind everything decided.
    end: Offset,
    /// What the next round writes.
    decided: Vec<Vec<MetadataRecord>>,
    /// In whose formats.
    version: MetadataVersion,
}

/// Why the log takes no decisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NotTaken {
    /// It had no room. It takes some again once the controller has gone back to what is committed.
    Full,
    /// A write failed, or this node is no longer the leader.
    Ended,
}

impl MetadataLog {
    /// The log that ends at `end`; everything below is committed.
    pub(super) fn new(end: Offset) -> Self {
        let state = State {
            standing: Ok(()),
            committed: end,
            end,
            decided: Vec::new(),
            version: MetadataVersion::MIN,
        };
        let shared = Shared { state: Mutex::new(state), work: Notify::new(), settled: Notify::new() };
        Self { shared: Arc::new(shared) }
    }

    /// Takes a decision. `decide` is told the offset of its first record; nothing comes between. Returns the offset
    /// behind the last one. Written with the next round, which [`MetadataLog::write`] begins.
    pub(super) fn propose(
        &self,
        decide: impl FnOnce(Offset) -> (Vec<MetadataRecord>, MetadataVersion),
    ) -> Result<Offset, NotTaken> {
        let mut state = self.state();
        state.standing?;
        let (records, version) = decide(state.end);
        if !records.is_empty() {
            state.end = state.end.plus(records.len() as i64);
            state.decided.push(records);
            state.version = version;
        }
        Ok(state.end)
    }

    /// Has what was decided written: one flush for all of it.
    pub(super) fn write(&self) {
        self.shared.work.notify_one();
    }

    /// Returns when [`MetadataLog::progress`] may have changed since it last returned.
    pub(super) async fn settled(&self) {
        self.shared.settled.notified().await;
    }

    /// Everything below this offset is committed; if the log takes no decisions, nothing above it will be.
    pub(super) fn progress(&self) -> (Offset, Result<(), NotTaken>) {
        let state = self.state();
        (state.committed, state.standing)
    }

    /// The controller has gone back to what is committed.
    pub(super) fn resume(&self) {
        self.state().standing = Ok(());
    }

    pub(super) fn has_ended(&self) -> bool {
        self.progress().1 == Err(NotTaken::Ended)
    }

    /// Ends the log at once: somebody else leads it, and what is not committed may never be.
    pub(super) fn abandon(&self) {
        // This also runs while a panic unwinds, when the lock may be poisoned.
        if let Ok(mut state) = self.shared.state.lock() {
            state.decided.clear();
            state.standing = Err(NotTaken::Ended);
        }
        self.shared.settled.notify_one();
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.shared.state.lock().expect("a decision that panics ends the log")
    }

    /// What is decided and not written, in whose formats to write it, and where it begins.
    pub(super) fn take_decided(&self) -> (Vec<Vec<MetadataRecord>>, MetadataVersion, Offset) {
        let mut state = self.state();
        (std::mem::take(&mut state.decided), state.version, state.committed)
    }

    /// The same as it is before `count` records that no decision made: the next one begins behind those.
    pub(super) fn take_decided_before(&self, count: usize) -> (Vec<Vec<MetadataRecord>>, MetadataVersion) {
        let mut state = self.state();
        state.end = state.end.plus(count as i64);
        (std::mem::take(&mut state.decided), state.version)
    }

    /// Everything below `end` is committed.
    pub(super) fn commit(&self, end: Offset) {
        self.settle(|state| state.committed = end);
    }

    /// Returns when there may be something to write.
    pub(super) async fn decided(&self) {
        self.shared.work.notified().await;
    }

    /// Drops everything that is not committed.
    pub(super) fn refuse(&self) {
        self.settle(|state| {
            state.decided.clear();
            state.end = state.committed;
            state.standing = Err(NotTaken::Full);
        });
    }

    fn settle(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state());
        self.shared.settled.notify_one();
    }
}

#[cfg(test)]
mod tests;
