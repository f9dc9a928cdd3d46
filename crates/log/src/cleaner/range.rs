//! Determines which part of a log can be cleaned and how urgently.
//!
//! As in Kafka, the cleanable range consists of the whole segments below the active segment, the last stable
//! offset and the first segment that is younger than `min.compaction.lag.ms`. The part after the cleaner
//! checkpoint is dirty. A log is due for cleaning based on the dirty share of its bytes, or on the age of the
//! dirty part compared with `max.compaction.lag.ms`.

use std::ops::Range;

use klamm_protocol::ids::Offset;
use klamm_protocol::time::WallMs;

use crate::disk::BlockingMode;
use crate::error::ReadError;
use crate::read::PartitionView;

/// A topic's compaction lag settings, together with the current time.
#[derive(Clone, Copy, Debug)]
pub struct CompactionLags {
    /// `min.compaction.lag.ms`.
    pub min_ms: i64,
    /// `max.compaction.lag.ms`.
    pub max_ms: i64,
    /// The current time.
    pub now: WallMs,
}

/// The part of a log that can be cleaned.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CleanableRange {
    /// The first dirty offset. Everything below it has already been cleaned.
    pub first_dirty: Offset,
    /// The offset at which cleaning must stop. This is the base offset of a segment.
    pub first_uncleanable: Offset,
    /// The total size of the segments that have already been cleaned.
    pub clean_bytes: u64,
    /// The total size of the dirty segments that can be cleaned.
    pub cleanable_bytes: u64,
    /// The time by which `max.compaction.lag.ms` is exceeded.
    pub overdue_ms: i64,
    /// Whether the checkpoint was outside the log. If so, the whole log is treated as dirty.
    pub is_checkpoint_invalid: bool,
}

/// A summary of a segment. The timestamps are only read if a lag setting needs them, and are -1 otherwise.
#[derive(Clone, Copy, Debug)]
struct SegmentSummary {
    base: Offset,
    size_bytes: u64,
    /// The largest timestamp, or the file's modification time if no record has a timestamp.
    newest: i64,
    /// The largest timestamp of the first batch.
    oldest: i64,
}

impl CleanableRange {
    /// Computes the cleanable range of a log that has been cleaned up to `checkpoint`. It does not pass
    /// `settled_end`. If a lag is configured, this reads a few bytes from each dirty segment.
    pub fn compute(
        view: &PartitionView,
        checkpoint: Option<Offset>,
        settled_end: Offset,
        lags: &CompactionLags,
    ) -> Result<Self, ReadError> {
        let (limits, segments) = view.load();
        let range = limits.log_start..limits.end.offset;
        let (first_dirty, is_checkpoint_invalid) = first_dirty(checkpoint, &range);
        let first = segments.floor(first_dirty);
        let closed = &segments[..segments.len() - 1];

        let mut summaries = Vec::with_capacity(closed.len());
        for (index, segment) in closed.iter().enumerate() {
            let is_dirty = index >= first && segment.size_bytes() > 0;
            let mut summary = SegmentSummary {
                base: segment.base_offset(),
                size_bytes: u64::from(segment.size_bytes()),
                newest: -1,
                oldest: -1,
            };

            if is_dirty && lags.min_ms > 0 {
                let newest = segment.timestamp_for_age().map_err(|error| segment.read_error(error))?;
                summary.newest = newest.unwrap_or(-1);
            }
            if is_dirty && lags.max_ms < i64::MAX {
                let entry = segment
                    .first_at_or_after(0, segment.size_bytes(), BlockingMode::Blocking)
                    .map_err(|error| error.into_read_error(segment.file().path()))?;
                summary.oldest = entry.map_or(-1, |entry| entry.max_timestamp);
            }
            summaries.push(summary);
        }

        let active = segments.active().base_offset();
        let cleanable =
            compute_range(&summaries, active, limits.last_stable.offset.min(settled_end), first_dirty, lags);
        Ok(Self { is_checkpoint_invalid, ..cleanable })
    }

    /// Returns the dirty share of the bytes, from 0 to 1.
    #[must_use]
    pub fn dirty_ratio(&self) -> f64 {
        match self.clean_bytes + self.cleanable_bytes {
            0 => 0.0,
            total => self.cleanable_bytes as f64 / total as f64,
        }
    }

    /// Returns whether the log should be cleaned. `ratio_min` is `min.cleanable.dirty.ratio`.
    #[must_use]
    pub fn is_due(&self, ratio_min: f64) -> bool {
        self.cleanable_bytes > 0 && (self.overdue_ms > 0 || self.dirty_ratio() > ratio_min)
    }

    pub(super) fn dirty(&self) -> Range<Offset> {
        self.first_dirty..self.first_uncleanable
    }
}

/// Returns the checkpoint, or the log start offset if there is none within the log. The flag is set if the
/// checkpoint is outside the log.
fn first_dirty(checkpoint: Option<Offset>, log: &Range<Offset>) -> (Offset, bool) {
    match checkpoint {
        Some(offset) if offset >= log.start && offset <= log.end => (offset, false),
        Some(_) => (log.start, true),
        None => (log.start, false),
    }
}

fn compute_range(
    closed: &[SegmentSummary],
    active: Offset,
    last_stable: Offset,
    first_dirty: Offset,
    lags: &CompactionLags,
) -> CleanableRange {
    let is_dirty = |index: usize| closed.get(index + 1).map_or(active, |next| next.base) > first_dirty;
    let young_from = lags.now.0.saturating_sub(lags.min_ms);
    let is_young = |(index, summary): &(usize, &SegmentSummary)| {
        is_dirty(*index) && lags.min_ms > 0 && summary.size_bytes > 0 && summary.newest > young_from
    };
    let young = closed.iter().enumerate().find(is_young).map(|(_, summary)| summary.base);
    let bound = active.min(last_stable).min(young.unwrap_or(active));

    // Only whole segments are cleaned, so the segment that contains the bound is left alone.
    let bases = || closed.iter().map(|summary| summary.base).chain([active]);
    let first_uncleanable = bases().rev().find(|base| *base <= bound).unwrap_or(bound);
    let mut range = CleanableRange {
        first_dirty,
        first_uncleanable,
        clean_bytes: 0,
        cleanable_bytes: 0,
        overdue_ms: 0,
        is_checkpoint_invalid: false,
    };

    let overdue_before = lags.now.0.saturating_sub(lags.max_ms.max(0));
    for (index, summary) in closed.iter().enumerate() {
        if !is_dirty(index) {
            range.clean_bytes += summary.size_bytes;
            continue;
        }
        if summary.oldest > 0 {
            range.overdue_ms = range.overdue_ms.max(overdue_before.saturating_sub(summary.oldest));
        }
        if summary.base < first_uncleanable {
            range.cleanable_bytes += summary.size_bytes;
        }
    }
    range
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(base: i64, size_bytes: u64, oldest: i64, newest: i64) -> SegmentSummary {
        SegmentSummary { base: Offset(base), size_bytes, newest, oldest }
    }

    fn range_for(active: i64, last_stable: i64, first_dirty: i64, lags: CompactionLags) -> CleanableRange {
        let closed = [summary(0, 10, 5, 10), summary(100, 20, 15, 30), summary(200, 40, 25, 20)];
        compute_range(&closed, Offset(active), Offset(last_stable), Offset(first_dirty), &lags)
    }

    const NO_LAGS: CompactionLags = CompactionLags { min_ms: 0, max_ms: i64::MAX, now: WallMs(100) };

    #[test]
    fn whole_segments_below_every_bound_are_cleaned() {
        let range = range_for(300, 300, 0, NO_LAGS);
        assert_eq!((range.first_uncleanable.0, range.cleanable_bytes, range.clean_bytes), (300, 70, 0));
        let range = range_for(300, 250, 100, NO_LAGS);
        assert_eq!((range.first_uncleanable.0, range.cleanable_bytes, range.clean_bytes), (200, 20, 10));
        assert!((range.dirty_ratio() - 2.0 / 3.0).abs() < 1e-9);
        assert!(range.is_due(0.5) && !range.is_due(0.7));
        // If the key map filled up in the middle of a segment, that segment is still dirty.
        let range = range_for(300, 300, 150, NO_LAGS);
        assert_eq!((range.clean_bytes, range.cleanable_bytes), (10, 60));
        let range = range_for(300, 300, 300, NO_LAGS);
        assert_eq!((range.clean_bytes, range.cleanable_bytes), (70, 0));
        assert!(!range.is_due(0.0));
        assert!(
            !range_for(300, 50, 0, NO_LAGS).is_due(0.0),
            "no whole segment is below the open transaction"
        );
    }

    #[test]
    fn min_lag_excludes_young_segments_and_max_lag_makes_old_ones_due() {
        let range = range_for(300, 300, 0, CompactionLags { min_ms: 75, ..NO_LAGS });
        assert_eq!(range.first_uncleanable.0, 100, "a record with timestamp 30 is newer than 100 - 75");
        let range = range_for(300, 300, 0, CompactionLags { min_ms: 70, ..NO_LAGS });
        assert_eq!(range.first_uncleanable.0, 300);
        let range = range_for(300, 300, 100, CompactionLags { max_ms: 80, ..NO_LAGS });
        assert_eq!(range.overdue_ms, 5, "15 is older than 100 - 80");
        assert!(range.is_due(0.99));
        assert_eq!(range_for(300, 300, 100, CompactionLags { max_ms: 85, ..NO_LAGS }).overdue_ms, 0);
    }

    #[test]
    fn checkpoint_outside_the_log_is_ignored() {
        let log = Offset(10)..Offset(20);
        assert_eq!(first_dirty(None, &log), (Offset(10), false));
        assert_eq!(first_dirty(Some(Offset(20)), &log), (Offset(20), false));
        assert_eq!(first_dirty(Some(Offset(9)), &log), (Offset(10), true));
        assert_eq!(first_dirty(Some(Offset(21)), &log), (Offset(10), true));
    }
}
