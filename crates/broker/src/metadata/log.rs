//! The metadata log between who decides and who follows.
//!
//! The controller decides at the end of the log and leaves its records there; a task writes all that came meanwhile with
//! one flush, which commits them, and hands them on. Of a quorum it is [`super::member`] that writes and commits.
//!
//! **Invariants:** records are committed in the order decided, those of one decision together. After a failed write
//! nothing more is taken: what is on disk is no longer known. Only a full disk that took nothing is no such failure: all
//! that is not committed is refused, and nothing is taken until the controller has gone back to what is.

use std::sync::{Arc, Mutex, MutexGuard};

use klamm_cluster::features::MetadataVersion;
use klamm_cluster::image::MetadataImage;
use klamm_cluster::record::MetadataRecord;
use klamm_protocol::ids::Offset;
use klamm_protocol::time::WallMs;
use tokio::sync::{Notify, mpsc, oneshot};

use super::error::MetadataError;
use super::store::MetadataStore;
use klamm_host::{Host, Pool};
use klamm_storage::log_dirs::LogDirs;

/// Rounds that the follower may be behind; then writing waits for it.
pub(super) const ROUNDS_BEHIND_MAX: usize = 16;

/// The log as the controller and the follower see it.
#[derive(Clone)]
pub(super) struct MetadataLog {
    shared: Arc<Shared>,
}

struct Shared {
    state: Mutex<State>,
    /// There is something to write, or nothing will come any more.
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
    /// A snapshot that was asked for.
    snapshot: Option<Snapshot>,
}

/// Why the log takes no decisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NotTaken {
    /// It had no room. It takes some again once the controller has gone back to what is committed.
    Full,
    /// A write failed, or it is closed.
    Ended,
}

/// Records that are committed.
pub(super) struct Committed {
    /// The offset of the first record.
    pub(super) first: Offset,
    pub(super) batches: Vec<Vec<MetadataRecord>>,
    /// Behind all that is committed with them.
    pub(super) end: Offset,
    pub(super) written_at: WallMs,
    /// A snapshot of what they lead to is wanted: see [`MetadataLog::give_snapshot`].
    pub(super) is_snapshot_due: bool,
}

/// An image that stands for everything below its end.
pub(super) struct Snapshot {
    pub(super) image: MetadataImage,
    /// When the last of it was written.
    pub(super) written_at: WallMs,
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
            snapshot: None,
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

    /// Has a snapshot written.
    pub(super) fn give_snapshot(&self, snapshot: Snapshot) {
        self.state().snapshot = Some(snapshot);
        self.shared.work.notify_one();
    }

    pub(super) fn has_ended(&self) -> bool {
        self.progress().1 == Err(NotTaken::Ended)
    }

    /// Ends the log once all that was asked of it is done.
    pub(super) fn close(&self) {
        self.state().standing = Err(NotTaken::Ended);
        self.shared.work.notify_one();
    }

    /// Ends the log at once: somebody else leads it, and what is not committed may never be.
    pub(super) fn abandon(&self) {
        self.settle(|state| {
            state.decided.clear();
            state.standing = Err(NotTaken::Ended);
        });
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

    fn take_snapshot(&self) -> (Option<Snapshot>, Result<(), NotTaken>) {
        let mut state = self.state();
        (state.snapshot.take(), state.standing)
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

/// Writes the log.
pub(super) struct LogWriter<H: Host> {
    host: H,
    log: MetadataLog,
    /// `None` after a failed write.
    store: Option<MetadataStore>,
}

impl<H: Host> LogWriter<H> {
    pub(super) fn new(host: H, log: MetadataLog, store: MetadataStore) -> Self {
        Self { host, log, store: Some(store) }
    }

    /// Writes what is decided, with one flush; `None` if that is nothing.
    pub(super) async fn write_round(&mut self) -> Result<Option<Committed>, MetadataError> {
        let (batches, version, first) = self.log.take_decided();
        if batches.is_empty() {
            return Ok(None);
        }
        let mut store = self.store.take().ok_or(MetadataError::Gone)?;
        let written_at = self.host.wall();
        let append = move || {
            let written = store.append(&batches, version, written_at);
            (store, batches, written)
        };
        let (store, batches, written) = self.host.offload(Pool::Flush, append).await;
        if let Err(error) = written {
            if error.is_full() && store.ends_at(first) {
                self.store = Some(store);
                self.log.refuse();
            }
            return Err(error);
        }
        let (end, is_snapshot_due) = (store.next_offset(), store.is_snapshot_due());
        self.store = Some(store);
        self.log.commit(end);
        Ok(Some(Committed { first, batches, end, written_at, is_snapshot_due }))
    }

    /// Writes until the log is closed, and then gives the store back; or until a write fails.
    pub(super) async fn run(
        mut self,
        dirs: Arc<LogDirs>,
        follower: mpsc::Sender<Committed>,
        closed: oneshot::Sender<MetadataStore>,
    ) {
        loop {
            match self.write_round().await {
                // Without a follower there are no answers, and the node reports itself not ready.
                Ok(Some(committed)) => drop(follower.send(committed).await),
                Ok(None) => {
                    let (snapshot, standing) = self.log.take_snapshot();
                    if let Some(snapshot) = snapshot {
                        self.write_snapshot(snapshot).await;
                    } else if standing == Err(NotTaken::Ended) {
                        break;
                    } else {
                        self.log.decided().await;
                    }
                }
                Err(error) if self.store.is_some() => tracing::error!(
                    %error,
                    "no topic or configuration can change: the disk is full, and so is what was kept for this. Make \
                     room beside the log directories"
                ),
                Err(error) => {
                    if let Some(error) = error.of_files() {
                        dirs.note_metadata_error(error);
                    }
                    tracing::error!(
                        %error,
                        "the metadata log failed: no topic or configuration can change until a restart"
                    );
                    break;
                }
            }
        }
        if let Some(store) = self.store.take() {
            let _ = closed.send(store);
        }
    }

    /// Bounds the replay of the next start.
    async fn write_snapshot(&mut self, Snapshot { image, written_at }: Snapshot) {
        let Some(mut store) = self.store.take_if(|store| store.is_snapshot_due()) else { return };
        let now = self.host.wall();
        let write = move || {
            let written = store.write_snapshot(&image, written_at, now);
            (store, written)
        };
        let (store, written) = self.host.offload(Pool::Flush, write).await;
        self.store = Some(store);
        if let Err(error) = written {
            // The log holds everything; the next start replays more of it.
            tracing::warn!(%error, "cannot write a metadata snapshot");
        }
    }
}

impl<H: Host> Drop for LogWriter<H> {
    /// However it ended, nobody waits for it.
    fn drop(&mut self) {
        if let Ok(mut state) = self.log.shared.state.lock() {
            state.standing = Err(NotTaken::Ended);
        }
        self.log.shared.settled.notify_one();
    }
}

#[cfg(test)]
mod tests;
