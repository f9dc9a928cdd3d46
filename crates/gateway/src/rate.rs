//! A limit on requests per second, which allows one second's requests at once. This module is pure.

use std::time::Duration;

const BURST: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Rate {
    interval: Duration,
    /// The time at which the admitted requests would have been admitted at an even pace.
    due: Duration,
}

impl Rate {
    pub(crate) fn per_second(count: u32) -> Self {
        Self { interval: BURST / count, due: Duration::ZERO }
    }

    /// `now` is monotonic. A refused request uses up nothing.
    pub(crate) fn admit(&mut self, now: Duration) -> bool {
        let due = self.due.max(now) + self.interval;
        let is_admitted = due <= now + BURST;
        if is_admitted {
            self.due = due;
        }
        is_admitted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_gets_the_burst_and_then_the_rate() {
        let mut rate = Rate::per_second(100);
        let mut admitted = |ms| (0..1000).filter(|_| rate.admit(Duration::from_millis(ms))).count();
        assert_eq!([0, 0, 100, 350, 60_000].map(&mut admitted), [100, 0, 10, 25, 100]);
    }
}
