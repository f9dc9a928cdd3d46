//! Tumbling and hopping windows.

use std::time::Duration;

/// The most windows that one record may belong to. Each of them costs a read and a write.
const OVERLAP_MAX: i64 = 100_000;

/// Windows of a fixed size, aligned to the Unix epoch.
///
/// A window includes its start and excludes its end. It accepts records until the operator has seen a timestamp
/// at or after its end plus the grace period. Later records are dropped.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use klamm_streams::TimeWindows;
///
/// // Tumbling windows of one minute, which accept records that are up to ten seconds late.
/// let tumbling = TimeWindows::of(Duration::from_secs(60)).grace(Duration::from_secs(10));
/// // Hopping windows of five minutes, one starting each minute.
/// let hopping = TimeWindows::of(Duration::from_secs(300)).advance_by(Duration::from_secs(60));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub struct TimeWindows {
    pub(crate) size_ms: i64,
    pub(crate) advance_ms: i64,
    pub(crate) grace_ms: i64,
}

impl TimeWindows {
    /// Returns tumbling windows of the given size, without a grace period.
    pub const fn of(size: Duration) -> Self {
        Self { size_ms: millis(size), advance_ms: millis(size), grace_ms: 0 }
    }

    /// Starts a window every `advance`, so that the windows overlap.
    pub const fn advance_by(self, advance: Duration) -> Self {
        Self { advance_ms: millis(advance), ..self }
    }

    /// Keeps each window open for `grace` after its end, for records that arrive out of order.
    pub const fn grace(self, grace: Duration) -> Self {
        Self { grace_ms: millis(grace), ..self }
    }

    /// Returns the end of the window that begins at `start`.
    #[must_use]
    pub const fn end_of(&self, start: i64) -> i64 {
        start.saturating_add(self.size_ms)
    }

    pub(crate) fn validate(&self) -> Result<(), String> {
        if self.size_ms == 0 {
            Err("the window size must be at least 1 ms".to_owned())
        } else if !(1..=self.size_ms).contains(&self.advance_ms) {
            Err(format!(
                "the windows must advance by at least 1 ms and at most their size of {} ms",
                self.size_ms
            ))
        } else if self.size_ms / self.advance_ms > OVERLAP_MAX {
            Err(format!("each record would belong to more than {OVERLAP_MAX} windows; advance them by more"))
        } else {
            Ok(())
        }
    }

    /// Returns the starts of the windows that contain `timestamp`, in ascending order.
    pub(crate) fn starts(self, timestamp: i64) -> impl Iterator<Item = i64> {
        let next = move |start: &i64| start.checked_add(self.advance_ms);
        std::iter::successors(Some(self.first_start(timestamp)), next)
            .take_while(move |start| *start <= timestamp)
    }

    /// Returns whether two timestamps belong to exactly the same windows.
    pub(crate) fn have_same_windows(self, timestamp: i64, other: i64) -> bool {
        self.first_start(timestamp) == self.first_start(other)
            && timestamp / self.advance_ms == other / self.advance_ms
    }

    fn first_start(self, timestamp: i64) -> i64 {
        (timestamp - (self.size_ms - self.advance_ms)).max(0) / self.advance_ms * self.advance_ms
    }
}

/// Converts a duration to whole milliseconds, saturating at the largest timestamp.
pub(crate) const fn millis(duration: Duration) -> i64 {
    if duration.as_millis() > i64::MAX as u128 { i64::MAX } else { duration.as_millis() as i64 }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_timestamp_belongs_to_every_aligned_window_that_contains_it(
            size_ms in 1..40_i64,
            advance_ms in 1..40_i64,
            timestamp in 0..200_i64,
        ) {
            let windows = TimeWindows { size_ms, advance_ms: advance_ms.min(size_ms), grace_ms: 0 };
            let expected = (0..=timestamp).filter(|start| start % windows.advance_ms == 0 && timestamp < start + size_ms);
            prop_assert_eq!(Vec::from_iter(windows.starts(timestamp)), Vec::from_iter(expected));
        }
    }

    #[test]
    fn the_largest_timestamp_does_not_overflow() {
        let windows = TimeWindows::of(Duration::from_secs(10)).advance_by(Duration::from_secs(5));
        assert_eq!(windows.starts(i64::MAX).count(), 2);
    }
}
