//! Decides how much new data a partition may have to be copied to the commit journal. This module does no I/O.
//!
//! The journal saves flushes, but its bytes are written twice. That halves the throughput of a disk that is short of
//! bandwidth, and nothing tells a broker whether its disk is. Under a heavy load, the flusher therefore tries the other
//! choice now and then, and keeps the one that commits more bytes. A light load always uses the journal.

/// A partition with at most this many new bytes is always copied, so that it does not wait for other files.
pub(super) const SMALL_BYTES_MAX: u32 = 8 << 10;
/// A partition with more new bytes than this is never copied.
const LARGE_BYTES_MAX: u32 = 128 << 10;
/// The time over which a choice is measured. It spans several time slices of a throttled disk.
const PERIOD_US: f64 = 400_000.0;
/// The time after a change that is not measured. The journal puts its second write off, which the other choice would pay for.
const SETTLING_US: u64 = 250_000;
/// A load is heavy if its appends that are not small add up to this many MB/s.
const HEAVY_RATE_MIN: f64 = 8.0;
/// Rates that differ by less than this share count as equal. Bypassing then wins, because it takes less CPU time.
const TOLERANCE: f64 = 0.1;
/// At an equal rate, bypassing loses if its rounds are this many times as long. Producers with a fixed rate notice that.
const SLOWDOWN_MAX: f64 = 1.5;
/// The most that one trial counts for, as a share of the rate. A stall must not decide many later trials.
const GAIN_MAX: f64 = 0.3;
/// The number of periods between trials grows within these bounds while they confirm the choice.
const TRIAL_INTERVAL_MIN: u32 = 4;
const TRIAL_INTERVAL_MAX: u32 = 128;

/// How a choice has done in one period.
#[derive(Clone, Copy)]
struct Outcome {
    /// In MB/s.
    rate: f64,
    /// The duration of the round of an average byte.
    round_us: f64,
}

#[derive(Default)]
pub(super) struct CopyLimit {
    is_bypassing: bool,
    period_start_us: u64,
    period_bytes: f64,
    /// The sum of the durations of the period's rounds, each multiplied by its bytes.
    period_byte_us: f64,
    /// During a trial, the outcome of the period before it.
    before_trial: Option<Outcome>,
    /// The moving average of what bypassing has gained in the trials.
    gain: f64,
    periods_until_trial: u32,
    trial_interval: u32,
}

impl CopyLimit {
    /// Returns the most bytes of one partition that a round should copy.
    pub(super) fn bytes_max(&self) -> u32 {
        if self.is_bypassing { SMALL_BYTES_MAX } else { LARGE_BYTES_MAX }
    }

    /// Records a round that has just ended. `bytes` counts only its appends that are not small.
    pub(super) fn record(&mut self, now_us: u64, bytes: u64, round_us: u64) {
        let Some(period_us) = now_us.checked_sub(self.period_start_us) else { return };
        self.period_bytes += bytes as f64;
        self.period_byte_us += bytes as f64 * round_us as f64;

        let period_us = period_us as f64;
        if period_us >= PERIOD_US {
            let bytes = std::mem::take(&mut self.period_bytes).max(1.0);
            let round_us = std::mem::take(&mut self.period_byte_us) / bytes;
            let was_bypassing = self.is_bypassing;
            self.end_period(Outcome { rate: bytes / period_us, round_us });
            self.period_start_us = now_us + if self.is_bypassing == was_bypassing { 0 } else { SETTLING_US };
        }
    }

    fn end_period(&mut self, outcome: Outcome) {
        if outcome.rate < HEAVY_RATE_MIN && self.before_trial.is_none() {
            // The next heavy load may be a different one.
            let periods_until_trial = self.periods_until_trial.saturating_sub(1).min(TRIAL_INTERVAL_MIN);
            *self = Self { periods_until_trial, ..Self::default() };
        } else if let Some(before) = self.before_trial.take() {
            let (bypassed, journaled) = if self.is_bypassing { (outcome, before) } else { (before, outcome) };
            self.end_trial(bypassed, journaled);
        } else if self.periods_until_trial > 0 {
            self.periods_until_trial -= 1;
        } else {
            self.before_trial = Some(outcome);
            self.is_bypassing = !self.is_bypassing;
        }
    }

    fn end_trial(&mut self, bypassed: Outcome, journaled: Outcome) {
        let speedup = bypassed.rate / journaled.rate - 1.0;
        let is_too_slow = speedup < TOLERANCE && bypassed.round_us > SLOWDOWN_MAX * journaled.round_us;
        let gain = if is_too_slow { -GAIN_MAX } else { speedup + TOLERANCE };
        self.gain = self.gain.midpoint(gain.clamp(-GAIN_MAX, GAIN_MAX));

        let has_trial_won = (gain > 0.0) == self.is_bypassing;
        let interval = if has_trial_won { 0 } else { 4 * self.trial_interval };
        self.trial_interval = interval.clamp(TRIAL_INTERVAL_MIN, TRIAL_INTERVAL_MAX);
        self.periods_until_trial = self.trial_interval;
        self.is_bypassing = self.gain > 0.0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a minute of load, and returns the share of the time for which it bypassed the journal. Each choice has a rate in
    /// MB/s, and a duration of its rounds in microseconds.
    fn bypassed_share(limit: &mut CopyLimit, journaled: (u64, u64), bypassed: (u64, u64)) -> f64 {
        let start_us = limit.period_start_us;
        let steps = (1..=6_000).filter(|step| {
            let is_bypassing = limit.bytes_max() == SMALL_BYTES_MAX;
            let (rate, round_us) = if is_bypassing { bypassed } else { journaled };
            limit.record(start_us + step * 10_000, rate * 10_000, round_us);
            is_bypassing
        });
        steps.count() as f64 / 6_000.0
    }

    #[test]
    fn a_heavy_load_takes_the_faster_path_and_follows_a_change() {
        let mut limit = CopyLimit::default();
        assert!(bypassed_share(&mut limit, (62, 40_000), (125, 20_000)) > 0.9, "bandwidth is short");
        bypassed_share(&mut limit, (37, 2_000), (20, 3_700));
        assert!(bypassed_share(&mut limit, (37, 2_000), (20, 3_700)) < 0.03, "flushes are slow");
    }

    #[test]
    fn a_light_load_and_a_load_with_a_fixed_rate_keep_the_journal() {
        assert_eq!(bypassed_share(&mut CopyLimit::default(), (5, 500), (7, 400)), 0.0);
        assert!(bypassed_share(&mut CopyLimit::default(), (50, 1_000), (51, 15_000)) < 0.05);
    }
}
