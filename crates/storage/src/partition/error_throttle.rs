//! Rate-limits the log messages about disk errors and about recovery from them.
//!
//! This module does not log. It only tells its caller when a message is due.
//!
//! **Invariant:** recovery is reported only after an error was reported, and not before the next error
//! message would have been due, because a full disk occasionally accepts a small batch.

use std::sync::atomic::{AtomicU64, Ordering};

use klamm_protocol::time::MonoMs;

/// The minimum time between error messages. A full disk rejects every retry of every producer.
const INTERVAL_MS: u64 = 10_000;

/// Tracks when an error was last logged for a disk.
#[derive(Debug, Default)]
pub struct ErrorThrottle {
    /// When the next error message is due, or 0 if there is no ongoing error.
    next_ms: AtomicU64,
}

impl ErrorThrottle {
    /// Records a failed append, and returns true if the error should be logged.
    pub fn should_log_error(&self, now: MonoMs) -> bool {
        let is_due = now.0 >= self.next_ms.load(Ordering::Relaxed);
        if is_due {
            self.next_ms.store(now.plus_ms(INTERVAL_MS).0, Ordering::Relaxed);
        }
        is_due
    }

    /// Records a successful append, and returns true if the recovery should be logged. `now` is called only
    /// after an error.
    pub fn should_log_recovery(&self, now: impl FnOnce() -> MonoMs) -> bool {
        let next_ms = self.next_ms.load(Ordering::Relaxed);
        let has_recovered = next_ms != 0 && now().0 >= next_ms;
        if has_recovered {
            self.next_ms.store(0, Ordering::Relaxed);
        }
        has_recovered
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_rate_limited_and_recovery_is_logged_once() {
        let throttle = ErrorThrottle::default();
        assert!(!throttle.should_log_recovery(|| unreachable!("the clock is read only after an error")));
        assert!(throttle.should_log_error(MonoMs(5)));
        assert!(!throttle.should_log_error(MonoMs(6)), "the second error is suppressed");
        assert!(!throttle.should_log_recovery(|| MonoMs(7)), "one small batch that fits is not a recovery");
        assert!(throttle.should_log_error(MonoMs(10_005)));
        assert!(throttle.should_log_recovery(|| MonoMs(20_005)));
        assert!(!throttle.should_log_recovery(|| MonoMs(40_000)), "the recovery was already logged");
        assert!(throttle.should_log_error(MonoMs(40_001)), "a new error is logged immediately");
    }
}
