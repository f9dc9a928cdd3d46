//! The windows of aggregations and joins.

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

    pub(crate) fn validate(&self) -> Result<(), InvalidWindows> {
        if self.size_ms == 0 {
            Err(InvalidWindows::ZeroSize)
        } else if !(1..=self.size_ms).contains(&self.advance_ms) {
            Err(InvalidWindows::Advance { size_ms: self.size_ms })
        } else if self.size_ms / self.advance_ms > OVERLAP_MAX {
            Err(InvalidWindows::TooMuchOverlap)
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

/// Windows that end at each record, and begin just after each record.
///
/// There is one window for each distinct set of a key's records that lie within the time difference of each other.
/// A window includes both its start and its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub struct SlidingWindows {
    pub(crate) difference_ms: i64,
    pub(crate) grace_ms: i64,
}

impl SlidingWindows {
    /// Returns windows whose records are at most `difference` apart, without a grace period.
    pub const fn of(difference: Duration) -> Self {
        Self { difference_ms: millis(difference), grace_ms: 0 }
    }

    /// Keeps each window open for `grace` after its end, for records that arrive out of order.
    pub const fn grace(self, grace: Duration) -> Self {
        Self { grace_ms: millis(grace), ..self }
    }

    /// Returns the end of the window that begins at `start`.
    #[must_use]
    pub const fn end_of(&self, start: i64) -> i64 {
        start.saturating_add(self.difference_ms)
    }
}

/// Sessions, which are runs of a key's records with no gap longer than a limit.
///
/// A record that falls between two sessions can merge them. A session closes when the operator has seen a timestamp
/// beyond its end plus the gap and the grace period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub struct SessionWindows {
    pub(crate) gap_ms: i64,
    pub(crate) grace_ms: i64,
}

impl SessionWindows {
    /// Returns sessions that end after `gap` without a record, and have no grace period.
    pub const fn with_gap(gap: Duration) -> Self {
        Self { gap_ms: millis(gap), grace_ms: 0 }
    }

    /// Keeps each session open for `grace` after its gap, for records that arrive out of order.
    pub const fn grace(self, grace: Duration) -> Self {
        Self { grace_ms: millis(grace), ..self }
    }
}

/// [`TimeWindows`] or [`SlidingWindows`]. Both have a fixed size, so a start identifies a window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FixedWindows(pub(crate) Windowing);

impl From<TimeWindows> for FixedWindows {
    fn from(windows: TimeWindows) -> Self {
        Self(Windowing::Time(windows))
    }
}

impl From<SlidingWindows> for FixedWindows {
    fn from(windows: SlidingWindows) -> Self {
        Self(Windowing::Sliding(windows))
    }
}

/// The windows of an aggregation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Windowing {
    Time(TimeWindows),
    Sliding(SlidingWindows),
    Session(SessionWindows),
}

impl Windowing {
    pub(crate) fn validate(self) -> Result<(), InvalidWindows> {
        match self {
            Self::Time(windows) => windows.validate(),
            Self::Session(windows) if windows.gap_ms == 0 => Err(InvalidWindows::ZeroGap),
            Self::Session(_) | Self::Sliding(_) => Ok(()),
        }
    }

    /// Returns the size of the windows, if they have one that their keys do not contain.
    pub(crate) fn size_ms(self) -> Option<i64> {
        match self {
            Self::Time(windows) => Some(windows.size_ms),
            Self::Sliding(windows) => Some(windows.difference_ms),
            Self::Session(_) => None,
        }
    }

    /// Returns how long a window stays open after its end.
    pub(crate) fn closing_delay_ms(self) -> i64 {
        match self {
            Self::Time(windows) => windows.grace_ms,
            Self::Sliding(windows) => windows.grace_ms,
            Self::Session(windows) => windows.gap_ms.saturating_add(windows.grace_ms),
        }
    }

    /// Returns how long a store must keep a window, and what that time consists of.
    pub(crate) fn retention_ms_min(self) -> (i64, &'static str) {
        let (size_ms, description) = match self {
            Self::Time(windows) => (windows.size_ms, "the window size"),
            Self::Sliding(windows) => (windows.difference_ms.saturating_mul(2), "twice the time difference"),
            Self::Session(_) => (0, "the session gap"),
        };
        (size_ms.saturating_add(self.closing_delay_ms()), description)
    }

    /// Returns the end of the window in an encoded key.
    pub(crate) fn end_in(self, key: &[u8]) -> Option<i64> {
        let (rest, start) = key.split_last_chunk()?;
        let start = i64::from_be_bytes(*start);
        Some(match self {
            Self::Time(windows) => windows.end_of(start),
            Self::Sliding(windows) => windows.end_of(start),
            Self::Session(_) => i64::from_be_bytes(*rest.last_chunk()?),
        })
    }
}

/// How far apart the timestamps of two streams' records may be for them to be joined.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use klamm_streams::JoinWindows;
///
/// // A record matches the other stream's records from its own time until ten minutes later.
/// let following = JoinWindows::within(Duration::from_secs(600)).before(Duration::ZERO);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub struct JoinWindows {
    pub(crate) before_ms: i64,
    pub(crate) after_ms: i64,
    pub(crate) grace_ms: i64,
}

impl JoinWindows {
    /// Joins records that are at most `difference` apart, without a grace period.
    pub const fn within(difference: Duration) -> Self {
        Self { before_ms: millis(difference), after_ms: millis(difference), grace_ms: 0 }
    }

    /// Sets how much earlier than the left record the right one may be.
    pub const fn before(self, difference: Duration) -> Self {
        Self { before_ms: millis(difference), ..self }
    }

    /// Sets how much later than the left record the right one may be.
    pub const fn after(self, difference: Duration) -> Self {
        Self { after_ms: millis(difference), ..self }
    }

    /// Keeps each record for `grace` longer, for records that arrive out of order.
    pub const fn grace(self, grace: Duration) -> Self {
        Self { grace_ms: millis(grace), ..self }
    }

    pub(crate) fn retention_ms(self) -> i64 {
        self.before_ms.saturating_add(self.after_ms).saturating_add(self.grace_ms)
    }
}

/// Converts a duration to whole milliseconds, saturating at the largest timestamp.
pub(crate) const fn millis(duration: Duration) -> i64 {
    if duration.as_millis() > i64::MAX as u128 { i64::MAX } else { duration.as_millis() as i64 }
}

/// The reason why an aggregation cannot use its windows.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidWindows {
    #[error("the window size must be at least 1 ms")]
    ZeroSize,
    #[error("the windows must advance by at least 1 ms and at most their size of {size_ms} ms")]
    Advance { size_ms: i64 },
    #[error("each record would belong to more than {OVERLAP_MAX} windows; advance them by more")]
    TooMuchOverlap,
    #[error("the session gap must be at least 1 ms")]
    ZeroGap,
    #[error("the retention must be at least {description} plus the grace period, or {minimum_ms} ms")]
    ShortRetention { description: &'static str, minimum_ms: i64 },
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
