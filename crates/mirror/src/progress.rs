//! Tracks how far behind a partition is, in offsets and in time. This module is pure.
//!
//! Each fetch tells where the source ended when it was sent. Once the copy reaches that offset, it is *complete* as of that time.

use std::collections::VecDeque;

/// How many of the source's ends are remembered while the copy is behind.
const SAMPLES_MAX: usize = 32;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Activity {
    /// The partition is being verified, and has not failed repeatedly.
    #[default]
    Starting,
    Copying,
    Waiting,
    Stopped,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Progress {
    /// The epoch of the link that these figures belong to.
    pub epoch: i64,
    pub activity: Activity,
    pub source_end: Option<i64>,
    pub target_start: i64,
    pub target_end: i64,
    /// The copy has every record that the source had at this time.
    pub complete_at_ms: Option<i64>,
    /// When the mirror first saw the partition.
    pub seen_at_ms: i64,
    /// When the target was last known to have no records.
    pub empty_at_ms: Option<i64>,
    /// The timestamp of the last batch that was copied.
    pub timestamp: Option<i64>,
    pub has_transactions: bool,
    /// The offset and the time of the fetches in which the source had compacted records before they were copied.
    pub compactions: VecDeque<(i64, i64)>,
    /// The source's leader epoch that last caused a verification.
    pub leader_epoch: Option<i32>,
    /// The source's ends that the copy has not reached, each with the last time at which it was seen.
    pub samples: VecDeque<(i64, i64)>,
}

impl Progress {
    pub(crate) fn record_source_end(&mut self, end: i64, at_ms: i64) {
        self.source_end = Some(end);
        self.samples.retain(|(earlier_end, _)| *earlier_end < end);
        self.samples.push_back((end, at_ms));
        thin_out(&mut self.samples, SAMPLES_MAX, |(_, at_ms)| *at_ms);
        self.record_target_end(self.target_end);
    }

    pub(crate) fn record_target_end(&mut self, end: i64) {
        if end < self.target_end {
            self.complete_at_ms = None;
        }
        self.target_end = end;

        let reached_count = self.samples.partition_point(|(source_end, _)| *source_end <= end);
        let reached_at = self.samples.drain(..reached_count).map(|(_, at_ms)| at_ms).max();
        self.complete_at_ms = self.complete_at_ms.max(reached_at);
    }

    pub(crate) fn record_compaction(&mut self, offset: i64, at_ms: i64) {
        self.compactions.push_back((offset, at_ms));
        if self.compactions.len() > SAMPLES_MAX
            && let Some((first_offset, _)) = self.compactions.pop_front()
        {
            self.compactions[0].0 = first_offset;
        }
    }

    /// Returns whether the copy up to `end` is what the source had at this time. A later compaction may have replaced a value
    /// with one after `end`.
    pub(crate) fn had_state(&self, end: i64, at_ms: i64) -> bool {
        self.target_end >= end
            && self.compactions.iter().all(|(offset, found_at_ms)| *offset >= end || *found_at_ms < at_ms)
    }

    pub(crate) fn lag_offsets(&self) -> i64 {
        self.source_end.map_or(0, |end| (end - self.target_end).max(0))
    }

    /// Until a partition has been complete once, this is estimated from its records' timestamps.
    pub(crate) fn lag_ms(&self, now_ms: i64) -> i64 {
        let estimate =
            self.timestamp.filter(|timestamp| *timestamp > 0).unwrap_or(i64::MAX).min(self.seen_at_ms);
        now_ms - self.complete_at_ms.unwrap_or(estimate)
    }

    /// Returns whether the source may have removed a tombstone for a key that the copy has.
    pub(crate) fn may_miss_tombstones(&self, retention_ms: i64, verified_at_ms: i64, now_ms: i64) -> bool {
        // While the partition was not being copied, the retention may have been lower than it is now.
        if self.complete_at_ms.is_some_and(|complete_at| complete_at < verified_at_ms) {
            return true;
        }

        // Half of the time is left as a margin for the clocks, and for a setting that has been changed.
        self.complete_at_ms.max(self.empty_at_ms).is_none_or(|safe_at| now_ms - safe_at >= retention_ms / 2)
    }

    /// Returns whether group offsets that were read at this time must wait, because the copy may lack records that preceded them. An
    /// unavailable partition holds up the groups only if it is known to be behind or to take part in transactions.
    pub(crate) fn holds_back(&self, read_at_ms: i64) -> bool {
        let is_relevant = match self.activity {
            Activity::Starting | Activity::Copying => true,
            Activity::Waiting => self.has_transactions || self.lag_offsets() > 0,
            Activity::Stopped => false,
        };
        is_relevant && self.complete_at_ms <= Some(read_at_ms)
    }
}

/// Keeps a series within `len_max` by removing the item whose neighbours are closest in time. The first and the last always stay.
pub(crate) fn thin_out<T>(series: &mut VecDeque<T>, len_max: usize, time: impl Fn(&T) -> i64) {
    if series.len() > len_max
        && let Some(index) =
            (1..series.len() - 1).min_by_key(|index| time(&series[index + 1]) - time(&series[index - 1]))
    {
        series.remove(index);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_steady_lag_is_never_underestimated() {
        let mut progress = Progress::default();
        for now in 1..5_000 {
            progress.record_source_end(now, now);
            progress.record_target_end((now - 1_000).max(0));
            assert!(now < 1_000 || (1_000..1_100).contains(&progress.lag_ms(now)), "at {now}");
        }
    }

    #[test]
    fn only_a_later_compaction_of_earlier_offsets_changes_a_state() {
        let mut progress = Progress { target_end: 100, ..Progress::default() };
        (50..100).for_each(|offset| progress.record_compaction(offset, offset));
        let states = [(50, 0), (51, 50), (100, 100), (101, 100)];
        assert_eq!(states.map(|(end, at_ms)| progress.had_state(end, at_ms)), [true, false, true, false]);
    }

    #[test]
    fn group_offsets_wait_for_the_records_before_them() {
        let mut progress = Progress { activity: Activity::Copying, ..Progress::default() };
        progress.record_source_end(0, 10);
        progress.record_source_end(5, 30);
        assert_eq!([9, 20].map(|at| progress.holds_back(at)), [false, true]);

        progress.record_target_end(5);
        assert_eq!([20, 40].map(|at| progress.holds_back(at)), [false, true]);

        progress.activity = Activity::Waiting;
        assert!(!progress.holds_back(40));
        progress.has_transactions = true;
        assert!(progress.holds_back(40));
    }
}
