//! Decides how much new data a partition may have to be copied to the commit journal. This module does no I/O.
//!
//! The journal saves flushes, but its bytes are written twice. That halves the throughput of a disk that is short of bandwidth.
//! Such a disk takes long for a large round, and large appends then bypass the journal for a while.

/// A partition with at most this many new bytes is always copied, so that it does not wait for other files.
pub(super) const SMALL_BYTES_MAX: u32 = 8 << 10;
/// The most that one round copies, which bounds its buffer. With its padding, that fits into 8 MiB.
pub(super) const ROUND_BYTES_MAX: u32 = (8 << 20) - 8_192;
/// The valve opens after a round of at least this size that takes at least this long.
const LARGE_ROUND_BYTES: u64 = 512 << 10;
const SLOW_ROUND_US: u64 = 20_000;
/// How long the valve stays open.
const OPEN_US: u64 = 1_000_000;

#[derive(Default)]
pub(super) struct Valve {
    open_until_us: Option<u64>,
}

impl Valve {
    /// Returns the most bytes of one partition that a round should copy.
    pub(super) fn bytes_max(&self) -> u32 {
        if self.open_until_us.is_some() { SMALL_BYTES_MAX } else { ROUND_BYTES_MAX }
    }

    /// Records a round that has just ended. `copied_bytes` are those of its appends that it has journaled and that are not small.
    pub(super) fn record(&mut self, now_us: u64, copied_bytes: u64, round_us: u64) {
        self.open_until_us.take_if(|until_us| *until_us <= now_us);
        if copied_bytes >= LARGE_ROUND_BYTES && round_us >= SLOW_ROUND_US {
            self.open_until_us = Some(now_us + OPEN_US);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_round_that_is_both_large_and_slow_opens_the_valve_for_a_second() {
        let mut valve = Valve::default();
        valve.record(0, 4 << 20, 5_000);
        valve.record(0, 80 << 10, 100_000);
        assert_eq!(valve.bytes_max(), ROUND_BYTES_MAX);

        valve.record(0, 1 << 20, 25_000);
        valve.record(999_000, 0, 50_000);
        assert_eq!(valve.bytes_max(), SMALL_BYTES_MAX);
        valve.record(1_000_000, 0, 50_000);
        assert_eq!(valve.bytes_max(), ROUND_BYTES_MAX);
    }
}
