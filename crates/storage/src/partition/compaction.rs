//! Keeps compaction from removing a tombstone or a marker that another replica still needs.
//!
//! Each replica compacts by itself. It removes them only below an offset that all assigned replicas are known to have.
//! That knowledge lasts until the partition changes, because the change may add a replica or replace its disk.
//!
//! A new replica could still copy a value from one leader, and continue with another one that removed the value and its
//! tombstone earlier. Its first copy therefore starts again if the leader changes.
//!
//! A replica can also return from an old snapshot of its disk. Each replica therefore stores the offset below which it may have
//! removed tombstones, so that a follower that is behind it can tell.

use std::sync::{Arc, MutexGuard};

use klamm_host::Host;
use klamm_log::{Log, LogError};
use klamm_protocol::ids::Offset;
use klamm_protocol::time::MonoMs;
use klamm_replication::follower::FirstCopy;
use klamm_util::sync::Poison;

use super::Partition;

#[derive(Default)]
pub(super) struct CompactionState {
    partition_epoch: i32,
    replicated_end: Offset,
    /// The end of the batches that compaction has kept for other replicas, and since when it has kept any.
    held: Option<(Offset, MonoMs)>,
}

impl Partition {
    /// Records that every replica had the records below `end` in this partition epoch.
    pub fn confirm_replicated(&self, partition_epoch: i32, end: Offset) {
        let mut state = self.compaction();
        if state.partition_epoch == partition_epoch {
            state.replicated_end = state.replicated_end.max(end);
        }
    }

    pub(super) fn set_partition_epoch(&self, partition_epoch: i32) {
        let mut state = self.compaction();
        if std::mem::replace(&mut state.partition_epoch, partition_epoch) != partition_epoch {
            state.replicated_end = Offset(0);
        }
    }

    /// Returns the offset below which tombstones and markers may be removed.
    pub(crate) fn replicated_end(&self) -> Offset {
        if self.is_sole_replica() { Offset(i64::MAX) } else { self.compaction().replicated_end }
    }

    /// Records what a cleaning has kept for other replicas.
    pub(crate) fn set_held_end(&self, held_end: Option<Offset>, now: MonoMs) {
        let mut state = self.compaction();
        let since = state.held.filter(|(end, _)| *end > state.replicated_end).map_or(now, |(_, since)| since);
        state.held = held_end.map(|end| (end, since));
    }

    /// Returns whether all replicas now have what the last cleaning kept for them.
    pub(crate) fn can_release_held(&self) -> bool {
        let held = self.compaction().held;
        held.is_some_and(|(end, _)| end <= self.replicated_end())
    }

    /// Returns since when expired tombstones or markers have been waiting for another replica.
    pub fn held_back_since(&self) -> Option<MonoMs> {
        let held = self.compaction().held;
        held.filter(|(end, _)| *end > self.replicated_end()).map(|(_, since)| since)
    }

    /// Returns the first copy of this compacted log, if it has not finished.
    pub fn first_copy(&self) -> Option<FirstCopy> {
        self.record().first_copy
    }

    /// Durably records that the first copy begins or has finished.
    pub async fn set_first_copy(
        self: &Arc<Self>,
        host: &Host,
        copy: Option<FirstCopy>,
    ) -> Result<(), LogError> {
        let partition = self.clone();
        let stored = self.with_log_blocking(host, move |log| {
            // A crash must not take a finished copy back to where it was incomplete.
            log.flush()?;
            partition.update_record(log, |record| record.first_copy = copy)
        });
        stored.await.unwrap_or(Ok(())).inspect_err(|error| self.report_error(error))
    }

    /// Returns the offset below which this log may lack tombstones and markers.
    pub fn tombstone_end(&self) -> Offset {
        self.record().tombstone_end
    }

    /// Durably raises that offset, before the log is cleaned or copies a cleaned one.
    ///
    /// # Errors
    /// Fails if the disk does.
    pub fn raise_tombstone_end(&self, log: &Log, end: Offset) -> Result<(), LogError> {
        self.update_record(log, |record| record.tombstone_end = record.tombstone_end.max(end))
    }

    /// Lowers that offset to the end of a truncated log, whose new records have all their tombstones.
    pub(crate) fn lower_tombstone_end(&self, log: &Log) {
        let end = log.view().limits().end.offset;
        // A value that is too high only costs a follower a new copy.
        let _ = self.update_record(log, |record| record.tombstone_end = record.tombstone_end.min(end));
    }

    fn compaction(&self) -> MutexGuard<'_, CompactionState> {
        self.compaction.lock().unpoisoned()
    }
}
