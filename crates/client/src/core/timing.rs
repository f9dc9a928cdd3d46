//! Retry backoff and timers for the state machines.

use klamm_protocol::time::MonoMs;

use crate::config::ConfigValues;

/// A seeded pseudo-random number generator (SplitMix64).
#[derive(Clone, Debug)]
pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ mixed >> 31) % bound
    }
}

/// Exponential backoff. The delay doubles with each failure up to a limit, and has 20% jitter so that clients
/// do not all retry at the same time (KIP-580).
#[derive(Clone, Debug)]
pub(crate) struct Backoff {
    initial_ms: u64,
    max_ms: u64,
    rng: Rng,
    failures: u32,
    /// The earliest time of the next attempt.
    pub(crate) until: MonoMs,
}

impl Backoff {
    /// Creates a backoff from the properties `<prefix>.ms` and `<prefix>.max.ms`.
    pub(crate) fn from_values(values: &ConfigValues, prefix: &str, seed: u64) -> Self {
        let initial_ms = values.number(&format!("{prefix}.ms"));
        let max_ms = values.number(&format!("{prefix}.max.ms"));
        Self { initial_ms, max_ms, rng: Rng(seed), failures: 0, until: MonoMs(0) }
    }

    pub(crate) fn fail(&mut self, now: MonoMs) -> MonoMs {
        let ms = self.initial_ms.saturating_mul(1 << self.failures.min(32)).min(self.max_ms);
        self.failures = self.failures.saturating_add(1);
        self.until = now.plus_ms((ms.saturating_mul(80 + self.rng.below(41)) / 100).max(1));
        self.until
    }

    pub(crate) fn reset(&mut self) {
        self.failures = 0;
        self.until = MonoMs(0);
    }

    pub(crate) fn failures(&self) -> u32 {
        self.failures
    }
}

/// The clock for one poll of a state machine. It remembers the earliest deadline that was checked and is not
/// yet due, so a timeout cannot be missed.
pub(crate) struct Timer {
    pub(crate) now: MonoMs,
    /// The time at which to poll again.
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
        let mut backoff = Backoff::from_values(&ConfigValues::default(), "retry.backoff", 1);
        let waits = [100, 200, 400, 800, 1_000, 1_000].map(|ms| backoff.fail(MonoMs(0)).0 * 100 / ms);
        assert!(
            waits.iter().all(|percent| (80..=120).contains(percent)) && waits[4] != waits[5],
            "{waits:?}"
        );
    }
}
