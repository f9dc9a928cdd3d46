//! A leader's decisions: when to copy a segment, where the log starts, and which remote segments to delete.
//!
//! **Invariant:** missing information never moves the log start offset. A lost epoch file or metadata record would
//! otherwise make consumers skip records, and would then delete them.

use std::sync::Arc;

use klamm_protocol::ids::{LeaderEpoch, Offset};
use klamm_protocol::time::WallMs;

use crate::documents::PartitionNote;
use crate::lineage::{Extent, Lineage};
use crate::segment::{RemoteSegment, SegmentState};

/// The limits for a whole log, local and remote.
#[derive(Clone, Copy, Debug, Default)]
pub struct Retention {
    /// `retention.bytes`, or `None` for no limit.
    pub bytes_max: Option<u64>,
    /// `retention.ms`, or `None` for no limit.
    pub age_ms_max: Option<i64>,
}

/// How long a closed segment waits before it is copied. Reaching either limit ends the wait.
#[derive(Clone, Copy, Debug)]
pub struct CopyLag {
    /// `remote.copy.lag.bytes`.
    pub bytes: Option<u64>,
    /// `remote.copy.lag.ms`.
    pub age_ms: Option<i64>,
}

impl Retention {
    fn has_expired(self, segment: &RemoteSegment, now: WallMs) -> bool {
        self.age_ms_max.is_some_and(|max| now.0.saturating_sub(segment.max_timestamp_ms) > max)
    }
}

impl CopyLag {
    /// Returns whether to copy a segment of this age, after which `later_bytes` have been written.
    #[must_use]
    pub fn has_passed(&self, age_ms: i64, later_bytes: u64) -> bool {
        // A timestamp in the future must not hold back the whole partition.
        let is_old = self.age_ms.map(|lag_ms| age_ms >= lag_ms || age_ms < 0);
        let is_far = self.bytes.map(|lag_bytes| later_bytes >= lag_bytes);
        matches!((is_old, is_far), (Some(true), _) | (_, Some(true)) | (None, None))
    }
}

impl Lineage {
    /// Applies retention to the records that are only in remote storage, and returns the new log start offset. This also
    /// passes the records that an earlier leader has deleted.
    #[must_use]
    pub fn retained_start(&self, retention: Retention, local_bytes: u64, now: WallMs) -> Offset {
        if self.first_without_epoch().is_some() {
            return self.log_start;
        }
        let extents = Vec::from_iter(self.extents(self.log_start..self.local_start));
        let first_available = extents.first().map_or(self.local_start, |extent| extent.offsets.start);
        // A log drops its epochs below the log start offset, so the first epoch is evidence of a deletion too.
        let known_deleted = self.catalog.deleted_end().max(self.first_epoch_start());
        let mut start = first_available.min(known_deleted).max(self.log_start);
        let mut later_bytes = local_bytes + extents.iter().map(Extent::size_bytes).sum::<u64>();
        for extent in extents {
            later_bytes -= extent.size_bytes();

            let is_excess = retention.bytes_max.is_some_and(|max| later_bytes >= max);
            if !is_excess && !retention.has_expired(&extent.segment, now) {
                break;
            }
            start = extent.offsets.end;
        }
        start
    }

    /// Returns the start offset that an earlier leader's note proves. It never passes a local record: a backup may have been
    /// restored in order to get that record back.
    #[must_use]
    pub fn noted_start(&self, note: &PartitionNote) -> Offset {
        let first_later = self.epochs.iter().find(|entry| entry.epoch.0 > note.leader_epoch);
        let limit = first_later.map_or(self.local_start, |entry| entry.start.min(self.local_start));
        Offset(note.start).min(limit).max(self.log_start)
    }

    /// Returns whether `segment` was written after the log's last record.
    #[must_use]
    pub fn is_behind(&self, segment: &RemoteSegment) -> bool {
        match self.epoch_at(self.log_end.plus(-1)) {
            Some(epoch) => (segment.last_epoch(), segment.offsets.end) > (epoch, self.log_end),
            None => segment.offsets.end > self.log_end,
        }
    }

    /// Returns whether the log should have `offset` in remote storage, but the metadata has no segment for it.
    #[must_use]
    pub fn is_lost(&self, offset: Offset) -> bool {
        let start = self.retained_start(Retention::default(), 0, WallMs(0));
        (start..self.local_start).contains(&offset)
            && self.first_without_epoch().is_none()
            && self.extent_at(offset).is_none()
    }

    /// Returns whether all records of `segment` are from epochs before the log's first.
    #[must_use]
    pub fn predates_log(&self, segment: &RemoteSegment) -> bool {
        self.epochs
            .first()
            .is_some_and(|first| first.start <= self.log_start && segment.last_epoch() < first.epoch)
    }

    /// Returns the segments that the leader of `leader_epoch` deletes, oldest first.
    pub fn deletable(
        &self,
        leader_epoch: LeaderEpoch,
        retention: Retention,
        now: WallMs,
    ) -> impl Iterator<Item = &Arc<RemoteSegment>> {
        let copied_end = self.copied_end();
        // A leader that has lost its disk knows no earlier epoch. The records may still be restored, so they keep their
        // retention time.
        let is_obsolete = move |segment: &RemoteSegment| {
            segment.offsets.end <= self.log_start
                || self.predates_log(segment) && retention.has_expired(segment, now)
        };
        // A segment from a later epoch shows that this broker is no longer the leader.
        let known = self.catalog.segments().filter(move |segment| segment.last_epoch() <= leader_epoch);
        known.filter(move |segment| match segment.state {
            // The record that finishes the copy may still be on its way, and a replica would then rely on it. Deleting
            // the segment is only safe once its records have another copy.
            SegmentState::CopyStarted => {
                !segment.may_be_copying(now) && self.common_extent(segment, copied_end).is_none()
            }
            SegmentState::CopyFinished => is_obsolete(segment),
            SegmentState::DeleteStarted | SegmentState::DeleteFinished => true,
        })
    }
}
