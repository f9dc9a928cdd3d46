//! When to try again, and when to look again.

use klamm_protocol::time::MonoMs;

use crate::config::Values;

/// Numbers that look random, from a seed (SplitMix64).
#[derive(Clone, Debug)]
pub(crate) struct Dice(pub(crate) u64);

impl Dice {
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ mixed >> 31) % bound
    }
}

/// Doubles with each failure up to a limit, give or take a fifth (KIP-580), so that clients do not come back at once.
#[derive(Clone, Debug)]
pub(crate) struct Backoff {
    first_ms: u64,
    most_ms: u64,
    dice: Dice,
    failures: u32,
    /// When the next try may be.
    pub(crate) until: MonoMs,
}

impl Backoff {
    /// By the properties `<stem>.ms` and `<stem>.max.ms`.
    pub(crate) fn of(values: &Values, stem: &str, seed: u64) -> Self {
        let [first_ms, most_ms] = ["ms", "max.ms"].map(|end| values.number(&format!("{stem}.{end}")));
        Self { first_ms, most_ms, dice: Dice(seed), failures: 0, until: MonoMs(0) }
    }

    pub(crate) fn fail(&mut self, now: MonoMs) -> MonoMs {
        let ms = self.first_ms.saturating_mul(1 << self.failures.min(32)).min(self.most_ms);
        self.failures = self.failures.saturating_add(1);
        self.until = now.plus_ms((ms.saturating_mul(80 + self.dice.below(41)) / 100).max(1));
        self.until
    }

    pub(crate) fn reset(&mut self) {
        (self.failures, self.until) = (0, MonoMs(0));
    }

    pub(crate) fn failures(&self) -> u32 {
        self.failures
    }
}

/// The time of one poll. Whatever is found not to be due yet is remembered, so no timeout can be forgotten.
pub(crate) struct Timer {
    pub(crate) now: MonoMs,
    /// When to poll again.
    pub(crate) next: MonoMs,
}

pub(crate) const NEVER: MonoMs = MonoMs(u64::MAX);

impl Timer {
    pub(crate) fn at(now: MonoMs) -> Self {
        Self { now, next: NEVER }
    }

    pub(crate) fn is_due(&mut self, at: MonoMs) -> bool {
        if at > self.now {
            self.wake_at(at);
        }
        at <= self.now
    }

    pub(crate) fn wake_at(&mut self, at: MonoMs) {
        self.next = self.next.min(at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backoff_doubles_to_its_limit_with_jitter() {
        let mut backoff = Backoff::of(&Values::default(), "retry.backoff", 1);
        let waits = [100, 200, 400, 800, 1_000, 1_000].map(|ms| backoff.fail(MonoMs(0)).0 * 100 / ms);
        assert!(
            waits.iter().all(|percent| (80..=120).contains(percent)) && waits[4] != waits[5],
            "{waits:?}"
        );
    }
}
