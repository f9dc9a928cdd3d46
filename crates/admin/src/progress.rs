//! How far a group has come in one partition. The lag monitor, the console and the commands all count with this. Pure.
//!
//! A group has finished everything before its offset. A queue has also finished some records after it, such as those behind a job
//! that waits for a retry. A consumer group is thus a queue without such records.
//!
//! Counts are of offsets, so they include transaction markers and the gaps of compaction.

use std::ops::Range;

use klamm_client::admin::ShareOffset;

/// The progress of one group in one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The committed offset of a consumer group, or the start offset of a queue.
    pub offset: i64,
    finished: Finished,
    waiting_count: i64,
}

/// The finished records after the offset.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Finished {
    /// Their ranges, in ascending order.
    Listed(Vec<Range<i64>>),
    /// The broker does not list them, and reports at most how many records are not finished.
    Unlisted { lag: Option<i64> },
}

/// What moving the offset does to the records that still exist.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResetEffect {
    /// The unfinished records that will never be delivered.
    pub skipped: i64,
    /// The finished records that will be delivered again.
    pub repeated: i64,
    /// Whether both counts are only upper bounds.
    pub is_bound: bool,
}

impl Progress {
    /// Returns the progress of a consumer group.
    #[must_use]
    pub fn committed(offset: i64) -> Self {
        Self { offset, finished: Finished::Listed(Vec::new()), waiting_count: 0 }
    }

    /// Returns the progress of a queue, or `None` if it has not started.
    #[must_use]
    pub fn of_queue(state: ShareOffset, finished: Option<Vec<Range<i64>>>) -> Option<Self> {
        Some(Self {
            offset: state.start_offset?,
            finished: finished.map_or(Finished::Unlisted { lag: state.lag }, Finished::Listed),
            waiting_count: state.waiting,
        })
    }

    /// Returns the number of unfinished records in a log with these bounds. As in Kafka's tool, it is negative if the group is
    /// beyond the end.
    #[must_use]
    pub fn lag(&self, log: &Range<i64>) -> i64 {
        if self.offset > log.end { log.end - self.offset } else { self.unfinished_in(log) }
    }

    /// Returns the part of the lag that waits for a retry.
    #[must_use]
    pub fn waiting(&self, log: &Range<i64>) -> i64 {
        self.waiting_count.min(self.unfinished_in(log))
    }

    /// Returns the number of records that were deleted before the group had finished them.
    #[must_use]
    pub fn deleted(&self, log: &Range<i64>) -> i64 {
        self.unfinished_in(&(0..log.end)) - self.unfinished_in(log)
    }

    /// Returns the oldest record that is not known to be finished, or the end of the log.
    #[must_use]
    pub fn first_unfinished(&self, log: &Range<i64>) -> i64 {
        let first = self.offset.max(log.start);
        let Finished::Listed(ranges) = &self.finished else { return first.min(log.end) };
        ranges.iter().find(|range| range.contains(&first)).map_or(first, |range| range.end).min(log.end)
    }

    /// Returns the oldest record that a member could take, or the end of the log. If the broker does not tell which that is, such
    /// records are taken to be the newest.
    #[must_use]
    pub fn oldest_due(&self, log: &Range<i64>) -> i64 {
        match self.finished {
            Finished::Listed(_) if self.waiting_count == 0 => self.first_unfinished(log),
            _ => log.end - self.unfinished_in(log) + self.waiting(log),
        }
    }

    /// Returns the number of finished records after the offset, if the broker lists them or `end` lets it be derived.
    ///
    /// `end` must have been fetched before the progress, so that new records do not count as finished.
    #[must_use]
    pub fn finished_count(&self, end: Option<i64>) -> Option<i64> {
        match &self.finished {
            Finished::Listed(ranges) => Some(overlap(ranges, &(self.offset..i64::MAX))),
            Finished::Unlisted { lag } => Some((end? - self.offset).saturating_sub((*lag)?).max(0)),
        }
    }

    /// Returns what a reset to `new` does. It makes a queue forget which later records it has finished.
    #[must_use]
    pub fn effect_of_reset(&self, log: &Range<i64>, new: i64) -> ResetEffect {
        let skipped = self.unfinished_in(&(log.start..new));
        let delivered = (log.end - new).max(0);
        if let Finished::Listed(_) = self.finished {
            return ResetEffect {
                skipped,
                repeated: delivered - self.unfinished_in(&(new..log.end)),
                is_bound: false,
            };
        }

        let finished = self.finished_count(Some(log.end));
        let is_uniform = finished == Some(0) || self.unfinished_in(log) == 0;
        let is_undivided = log.start <= self.offset && (new == log.end || new <= self.offset);
        ResetEffect {
            skipped,
            repeated: finished.map_or(delivered, |count| delivered.min(count + (self.offset - new).max(0))),
            is_bound: !(is_uniform || is_undivided && finished.is_some()),
        }
    }

    /// The result is an upper bound if the finished records are not listed.
    fn unfinished_in(&self, offsets: &Range<i64>) -> i64 {
        let offsets = offsets.start.max(self.offset)..offsets.end;
        let count = (offsets.end - offsets.start).max(0);
        match &self.finished {
            Finished::Listed(ranges) => count - overlap(ranges, &offsets),
            Finished::Unlisted { lag } => lag.map_or(count, |lag| lag.min(count)),
        }
    }
}

fn overlap(ranges: &[Range<i64>], offsets: &Range<i64>) -> i64 {
    let length =
        |range: &Range<i64>| range.end.min(offsets.end).saturating_sub(range.start.max(offsets.start));
    ranges.iter().fold(0, |sum, range| sum.saturating_add(length(range).max(0)))
}

/// Returns the lag in a partition. Without progress, only the members know where they began, so it is unknown unless the log is
/// empty.
#[must_use]
pub fn lag(progress: Option<&Progress>, log: &Range<i64>) -> Option<i64> {
    progress.map(|progress| progress.lag(log)).or(log.is_empty().then_some(0))
}

/// Adds up the lags of a group. The total is unknown if a part is, or if there are no parts.
///
/// A partition in which the group is beyond the end neither hides unread records nor counts as caught up.
#[must_use]
pub fn total_lag(lags: &[Option<i64>]) -> Option<i64> {
    let (mut unread, mut beyond) = (0_i64, 0_i64);
    for lag in lags {
        unread = unread.saturating_add((*lag)?.max(0));
        beyond = beyond.saturating_add((*lag)?.min(0));
    }
    lags.first().map(|_| if unread > 0 { unread } else { beyond })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_total_is_zero_only_if_every_partition_is_known_to_be_caught_up() {
        let totals = [[0, 0, 0], [5, -5, 2], [0, -992, -1]].map(|lags| total_lag(&lags.map(Some)));
        assert_eq!(totals, [0, 7, -993].map(Some));
        assert_eq!([total_lag(&[Some(0), None]), total_lag(&[])], [None; 2]);
    }

    proptest! {
        #[test]
        fn counts_are_exact_with_ranges_and_otherwise_exact_or_marked_as_bounds(
            is_finished in proptest::collection::vec(any::<bool>(), 0..12),
            start in 0..12_i64,
            new in 0..12_i64,
        ) {
            let end = is_finished.len() as i64;
            let log = start.min(end)..end;
            let new = new.clamp(log.start, end);
            let count = |offsets: Range<i64>, wanted| offsets.filter(|at| is_finished[*at as usize] == wanted).count() as i64;
            let offset = (0..end).find(|at| !is_finished[*at as usize]).unwrap_or(end);
            let ranges = (offset..end).filter(|at| is_finished[*at as usize]).map(|at| at..at + 1).collect();
            let effect = ResetEffect { skipped: count(log.start..new, false), repeated: count(new..end, true), is_bound: false };

            let listed = Progress { offset, finished: Finished::Listed(ranges), waiting_count: 0 };
            prop_assert_eq!(listed.effect_of_reset(&log, new), effect);
            prop_assert_eq!([listed.lag(&log), listed.deleted(&log)], [count(log.clone(), false), count(0..log.start, false)]);

            for lag in [Some(count(0..end, false)), None] {
                let guess = Progress { finished: Finished::Unlisted { lag }, ..listed.clone() }.effect_of_reset(&log, new);
                prop_assert!(guess == effect || guess.is_bound && guess.skipped >= effect.skipped && guess.repeated >= effect.repeated);
            }
        }
    }
}
