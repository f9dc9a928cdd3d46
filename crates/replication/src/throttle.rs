//! The byte budget of a replication throttle.
//!
//! Traffic adds to a debt, which is paid off at the permitted rate. A replica that is catching up may transfer one
//! small response whenever there is no debt. That paces it evenly, whereas Kafka lets it use up several seconds' worth
//! at once. A batch that exceeds the response size still passes, and causes a longer pause.
//!
//! The debt is kept in bytes, so a higher rate shortens the current pause. A lower rate does not lengthen it.

use std::num::NonZeroU64;

use klamm_protocol::time::MonoMs;

/// A throttled response holds the bytes of this much time.
const RESPONSE_MS: u64 = 100;
/// The unused time that is credited. It makes up for the time that a round trip and a flush take.
const CREDIT_MS_MAX: u64 = 250;
/// The longest pause that in-sync traffic can cause after it has ended. It equals the length of Kafka's quota windows.
const IN_SYNC_DEBT_MS_MAX: u64 = 11_000;

/// A rate in bytes per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate(pub NonZeroU64);

impl Rate {
    /// Returns the size limit for a throttled response.
    #[must_use]
    pub fn response_bytes_max(self) -> u64 {
        (self.bytes_in(RESPONSE_MS) as u64).max(1)
    }

    fn bytes_in(self, duration_ms: u64) -> f64 {
        self.0.get() as f64 * duration_ms as f64 / 1_000.0
    }
}

/// The traffic that counts against one rate.
#[derive(Clone, Debug, Default)]
pub struct Budget {
    /// A negative debt is credit.
    debt_bytes: f64,
    updated_at: MonoMs,
    last_rate: Option<Rate>,
}

impl Budget {
    /// Returns when the next throttled response may be transferred.
    pub fn ready_at(&mut self, rate: Rate, now: MonoMs) -> MonoMs {
        self.pay_off(rate, now);
        let pause_ms = self.debt_bytes.max(0.0) / rate.bytes_in(1);
        now.plus_ms(pause_ms.ceil() as u64)
    }

    /// Records bytes that had to wait for this budget.
    pub fn record_throttled(&mut self, bytes: u64, rate: Rate, now: MonoMs) {
        self.pay_off(rate, now);
        self.debt_bytes += bytes as f64;
    }

    /// Records bytes of an in-sync replica, which never waits.
    pub fn record_in_sync(&mut self, bytes: u64, rate: Rate, now: MonoMs) {
        self.pay_off(rate, now);
        let capped = (self.debt_bytes + bytes as f64).min(rate.bytes_in(IN_SYNC_DEBT_MS_MAX));
        self.debt_bytes = self.debt_bytes.max(capped);
    }

    fn pay_off(&mut self, rate: Rate, now: MonoMs) {
        if let Some(last) = self.last_rate.replace(rate).filter(|last| last.0 > rate.0) {
            self.debt_bytes *= rate.bytes_in(1) / last.bytes_in(1);
        }
        let paid = rate.bytes_in(now.since_ms(self.updated_at));
        self.debt_bytes = (self.debt_bytes - paid).max(-rate.bytes_in(CREDIT_MS_MAX));
        self.updated_at = self.updated_at.max(now);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn rate(bytes_per_second: u64) -> Rate {
        Rate(NonZeroU64::new(bytes_per_second).unwrap())
    }

    proptest! {
        #[test]
        fn a_transfer_keeps_to_the_rate_whatever_its_batch_size_and_round_trip_time(
            bytes_per_second in 1_000..100_000_000_u64,
            batch_bytes in 100..2_000_000_u64,
            round_trip_ms in 1..40_u64,
        ) {
            let rate = rate(bytes_per_second);
            let response_bytes = (rate.response_bytes_max() / batch_bytes).max(1) * batch_bytes;
            let mut budget = Budget::default();
            let mut now = MonoMs(0);
            for _ in 0..1_000 {
                now = budget.ready_at(rate, now).plus_ms(round_trip_ms);
                budget.record_throttled(response_bytes, rate, now);
            }
            let achieved = response_bytes as f64 * 1e6 / now.0 as f64;
            prop_assert!((achieved / bytes_per_second as f64 - 1.0).abs() < 0.01, "{achieved}");
        }
    }

    #[test]
    fn in_sync_traffic_causes_a_bounded_pause_and_forgives_no_debt() {
        let mut budget = Budget::default();
        budget.record_in_sync(1 << 30, rate(1_000), MonoMs(0));
        assert_eq!(budget.ready_at(rate(1_000), MonoMs(0)), MonoMs(11_000));
        budget.record_throttled(50_000, rate(1_000), MonoMs(11_000));
        budget.record_in_sync(1, rate(1_000), MonoMs(11_000));
        assert_eq!(budget.ready_at(rate(1_000), MonoMs(11_000)), MonoMs(61_000));
    }

    #[test]
    fn a_higher_rate_shortens_the_current_pause_and_a_lower_one_keeps_it() {
        let mut budget = Budget::default();
        budget.record_throttled(1_000_000, rate(1), MonoMs(0));
        assert_eq!(budget.ready_at(rate(1_000_000), MonoMs(0)), MonoMs(1_000));
        assert_eq!(budget.ready_at(rate(250_000), MonoMs(0)), MonoMs(1_000));
    }

    #[test]
    fn idle_time_permits_only_a_short_burst() {
        let mut budget = Budget::default();
        budget.record_throttled(1_000, rate(1_000), MonoMs(3_600_000));
        assert_eq!(budget.ready_at(rate(1_000), MonoMs(3_600_000)), MonoMs(3_600_750));
    }
}
