//! A rate limiter without I/O or a clock, used for cleaner I/O, partition moves and new connections.
//!
//! Work that is done ahead of the rate delays the next permitted time. Idle time does not accumulate credit.

use klamm_protocol::time::MonoMs;

/// Limits the rate of one kind of work.
#[derive(Debug, Default)]
pub struct Throttle {
    /// The time, in milliseconds, by which the work so far would have been finished at the permitted rate.
    free_at_ms: f64,
}

impl Throttle {
    /// Records `amount` of work and returns the time at which the caller may continue.
    pub fn record(&mut self, amount: u64, amount_per_second: f64, now: MonoMs) -> MonoMs {
        let now_ms = now.0 as f64;
        let took_ms = amount as f64 * 1000.0 / amount_per_second.max(1.0);
        self.free_at_ms = self.free_at_ms.max(now_ms) + took_ms;
        // A delay of less than a millisecond is not worth a pause.
        if self.free_at_ms < now_ms + 1.0 { now } else { MonoMs(self.free_at_ms as u64) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_is_delayed_to_the_rate_and_idle_time_gives_no_credit() {
        let mut throttle = Throttle::default();
        assert_eq!(throttle.record(500, 1000.0, MonoMs(0)), MonoMs(500));
        assert_eq!(
            throttle.record(500, 1000.0, MonoMs(100)),
            MonoMs(1000),
            "a second cleaner waits for the first"
        );
        assert_eq!(throttle.record(1000, 1000.0, MonoMs(9000)), MonoMs(10_000));
        assert_eq!(throttle.record(1 << 40, f64::MAX, MonoMs(20_000)), MonoMs(20_000));
        let mut throttle = Throttle::default();
        let small = (0..1000).map(|_| throttle.record(1, 1000.0, MonoMs(0)).0).max();
        assert_eq!(small, Some(1000), "delays of less than a millisecond add up");
    }
}
