//! Decides when to zero the bytes that cleared rounds have left in a half of the journal.
//!
//! They are copies of records, which must not outlive a tombstone or a deleted topic. Rounds always start at the beginning of a
//! half, so a steady load overwrites them by itself. Only the end that no round has reached for a whole period is zeroed.
//!
//! **Invariant:** a byte is overwritten or zeroed by the end of the period after the one in which it was written.

use std::ops::Range;

use klamm_protocol::time::MonoMs;

/// Two periods, and the delays until each is seen to have ended, must stay within a minute.
const PERIOD_MS: u64 = 20_000;

#[derive(Clone, Copy, Default)]
pub(super) struct Residue {
    /// The end of the bytes that were written before this period.
    earlier_end: u32,
    /// The end of the bytes that were written in this period.
    recent_end: u32,
    period_start: MonoMs,
}

impl Residue {
    pub(super) fn is_empty(&self) -> bool {
        self.earlier_end == 0 && self.recent_end == 0
    }

    /// Records that rounds have overwritten the half up to `end`.
    pub(super) fn record_use(&mut self, end: u32) {
        self.recent_end = self.recent_end.max(end);
    }

    /// Returns the positions to zero now.
    pub(super) fn take_stale(&mut self, now: MonoMs) -> Range<u32> {
        if now.since_ms(self.period_start) < PERIOD_MS {
            return 0..0;
        }
        let stale = self.recent_end..self.earlier_end;
        *self = Self { earlier_end: self.recent_end, recent_end: 0, period_start: now };
        stale
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn no_byte_outlives_two_periods(uses in prop::collection::vec((1..=5_000_u64, 0..24_u32), 0..80)) {
            let mut residue = Residue::default();
            let mut written_at = [None; 8];
            let mut now = MonoMs(0);
            for (pause_ms, end) in uses {
                now = now.plus_ms(pause_ms);
                let end = if end <= 8 { end } else { end % 2 };
                written_at[..end as usize].fill(Some(now));
                residue.record_use(end);
                residue.take_stale(now).for_each(|position| written_at[position as usize] = None);

                prop_assert!(written_at.iter().flatten().all(|at| now.since_ms(*at) < 2 * (PERIOD_MS + 5_000)));
                prop_assert_eq!(residue.is_empty(), written_at == [None; 8]);
            }
        }
    }

    #[test]
    fn a_steady_load_needs_no_zeroing() {
        let mut residue = Residue::default();
        for second in 0..100 {
            residue.record_use(4_096);
            assert!(residue.take_stale(MonoMs(second * 1_000)).is_empty());
        }
    }
}
