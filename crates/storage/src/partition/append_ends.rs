//! Remembers the log positions at which appends above the high watermark ended, so that the high watermark
//! can be raised without reading a file.

use std::collections::VecDeque;

use klamm_log::LogPosition;
use klamm_protocol::ids::Offset;

/// When this many positions are stored, every second one is dropped, and the high watermark rises in larger
/// steps.
const POSITIONS_MAX: usize = 1 << 12;

/// The end positions of appends, in increasing order.
#[derive(Debug, Default)]
pub(super) struct AppendEnds(VecDeque<LogPosition>);

impl AppendEnds {
    /// Records the current end of the log.
    pub(super) fn push(&mut self, end: LogPosition) {
        if self.0.back().is_some_and(|last| last.offset >= end.offset) {
            return;
        }
        if self.0.len() == POSITIONS_MAX {
            let mut is_kept = false;
            self.0.retain(|_| {
                is_kept = !is_kept;
                is_kept
            });
        }
        self.0.push_back(end);
    }

    /// Removes all positions at or below `offset`, and returns the last of them.
    pub(super) fn take_up_to(&mut self, offset: Offset) -> Option<LogPosition> {
        let mut last = None;
        while let Some(end) = self.0.pop_front_if(|end| end.offset <= offset) {
            last = Some(end);
        }
        last
    }

    /// Removes the positions after `end`, following a log truncation.
    pub(super) fn truncate(&mut self, end: Offset) {
        while self.0.pop_back_if(|last| last.offset > end).is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(offset: i64) -> LogPosition {
        LogPosition { offset: Offset(offset), ..LogPosition::default() }
    }

    #[test]
    fn take_up_to_returns_the_last_end_at_or_below_the_offset_once() {
        let mut ends = AppendEnds::default();
        for offset in [3, 5, 5, 9, 12] {
            ends.push(at(offset));
        }
        assert_eq!(ends.take_up_to(Offset(2)), None);
        assert_eq!(ends.take_up_to(Offset(8)), Some(at(5)));
        assert_eq!(ends.take_up_to(Offset(8)), None);
        ends.truncate(Offset(10));
        assert_eq!(ends.take_up_to(Offset(100)), Some(at(9)));
    }

    #[test]
    fn memory_stays_bounded_when_a_follower_lags() {
        let mut ends = AppendEnds::default();
        for offset in 0..100_000 {
            ends.push(at(offset));
        }
        assert!(ends.0.len() <= POSITIONS_MAX);
        assert_eq!(ends.0.back(), Some(&at(99_999)));
    }
}
