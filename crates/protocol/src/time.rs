//! The only time types used outside the host. Callers pass the values in, and this module never reads a
//! clock.

use std::ops::RangeInclusive;

/// A time in milliseconds on a monotonic clock with an arbitrary start. Use it for timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct MonoMs(pub u64);

/// A wall-clock time in milliseconds since 1970. The wall clock may jump. Use it for timestamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct WallMs(pub i64);

impl WallMs {
    /// The range of a time about which nothing is known.
    pub const ANY: RangeInclusive<Self> = Self(0)..=Self(i64::MAX);

    /// Returns the time `ms` milliseconds later, saturating on overflow.
    #[must_use]
    pub const fn plus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_add_unsigned(ms))
    }
}

impl MonoMs {
    /// Returns the time `ms` milliseconds later, saturating on overflow.
    #[must_use]
    pub const fn plus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }

    /// Returns the milliseconds elapsed since `earlier`, or 0 if `earlier` is later than `self`.
    #[must_use]
    pub const fn since_ms(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// Milliseconds on a monotonic clock that, unlike [`MonoMs`], keeps running while the machine is suspended. It carries a time of
/// day forward. Timeouts do not use it, because all of them would expire when the machine wakes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BootMs(pub u64);

impl BootMs {
    /// Returns the milliseconds since `earlier`, or 0 if that is later.
    #[must_use]
    pub const fn since_ms(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// The wall-clock time, together with the time that the clock would show if it had not been adjusted since
/// the process started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Clocks {
    /// The current wall-clock time.
    pub wall: WallMs,
    /// The wall-clock time without any adjustments made since the process started, except those that the node has accepted.
    pub unadjusted_wall: WallMs,
}

impl Clocks {
    /// Returns the earlier of the two times.
    #[must_use]
    pub fn earlier(self) -> WallMs {
        self.wall.min(self.unadjusted_wall)
    }

    /// Returns the age in milliseconds of `then`, a recorded wall-clock timestamp. Returns `None` if `then`
    /// is in the future, which means that the clock was set back.
    ///
    /// Setting the clock forward does not make anything older, because the result is the smaller non-negative
    /// age of the two clocks. A timestamp recorded before the adjustment is therefore measured against the
    /// unadjusted clock, and one recorded after it against the actual clock.
    #[must_use]
    pub fn ms_since(self, then: i64) -> Option<i64> {
        let clocks = [self.wall, self.unadjusted_wall].into_iter();
        clocks.map(|now| now.0.saturating_sub(then)).filter(|ms| *ms >= 0).min()
    }
}

/// Treats the clock as never having been adjusted.
impl From<WallMs> for Clocks {
    fn from(wall: WallMs) -> Self {
        Self { wall, unadjusted_wall: wall }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjusting_the_clock_neither_speeds_up_nor_stops_aging() {
        let since = |wall, unadjusted_wall, then| {
            Clocks { wall: WallMs(wall), unadjusted_wall: WallMs(unadjusted_wall) }.ms_since(then)
        };
        assert_eq!(since(100, 100, 90), Some(10));
        // The clock was set forward. One timestamp is from before the adjustment and one from after it.
        assert_eq!((since(1_100, 100, 90), since(1_100, 100, 1_095)), (Some(10), Some(5)));
        // The same, with a clock that was set back.
        assert_eq!((since(100, 1_100, 1_090), since(100, 1_100, 95)), (Some(10), Some(5)));
        // The timestamp is in the future on both clocks.
        assert_eq!(since(100, 200, 201), None);
        assert_eq!((since(0, 0, i64::MIN), since(0, 0, i64::MAX)), (Some(i64::MAX), None));
    }
}
