//! Detects slow log directories from the duration of their writes.

use std::sync::atomic::{AtomicU64, Ordering};

use klamm_protocol::time::MonoMs;

/// Tracks whether a log directory's writes are slow. Slowness is a property of a directory, not of a
/// partition.
///
/// A write can also take long because its thread was preempted, which says nothing about the directory. After
/// the first long write, later writes are therefore watched to see whether the thread blocked in the kernel.
#[derive(Debug, Default)]
pub struct DirPressure {
    is_never_watched: bool,
    slow_until_ms: AtomicU64,
    watched_until_ms: AtomicU64,
}

impl DirPressure {
    /// A write that blocks its thread for this long marks the directory as slow. In measurements, an append
    /// takes 5 to 50 us, and a stalled one takes 5 ms or more.
    pub const SLOW_WRITE_MS: u64 = 3;
    /// The directory is considered slow for this multiple of the slow write's duration. By then, either
    /// stalls are rare again or another one has extended the period. Until then, each append costs two thread
    /// switches.
    pub const SLOW_FACTOR: u64 = 10;
    /// The maximum time for which one write marks the directory as slow.
    pub const SLOW_MS_MAX: u64 = 1_000;
    /// How long after a long write the following writes are watched for the cause.
    const WATCHED_FOR_MS: u64 = 10_000;

    /// Creates a tracker for an in-memory directory. A busy machine cannot make it slow; only explicitly
    /// recording a write that blocked can.
    #[must_use]
    pub fn never_watched() -> Self {
        Self { is_never_watched: true, ..Self::default() }
    }

    /// Records a write that ran from `began` to `ended`. `has_waited` says whether its thread blocked in the
    /// kernel, if that was measured.
    pub fn record_write(&self, began: MonoMs, ended: MonoMs, has_waited: Option<bool>) {
        let took_ms = ended.since_ms(began);
        if took_ms < Self::SLOW_WRITE_MS {
            return;
        }
        self.watched_until_ms.store(ended.plus_ms(Self::WATCHED_FOR_MS).0, Ordering::Relaxed);
        if has_waited == Some(true) {
            let slow_for_ms = (took_ms * Self::SLOW_FACTOR).min(Self::SLOW_MS_MAX);
            self.slow_until_ms.fetch_max(ended.plus_ms(slow_for_ms).0, Ordering::Relaxed);
        }
    }

    /// Marks the directory as slow for as long as the shortest slow write would.
    pub fn expect_slow_writes(&self, now: MonoMs) {
        let until = now.plus_ms(Self::SLOW_WRITE_MS * Self::SLOW_FACTOR);
        self.slow_until_ms.fetch_max(until.0, Ordering::Relaxed);
    }

    /// True while recent writes were slow.
    #[must_use]
    pub fn is_slow(&self, now: MonoMs) -> bool {
        now.0 < self.slow_until_ms.load(Ordering::Relaxed)
    }

    /// Like [`DirPressure::is_slow`], but reads the clock only if a write has been slow since the last call that did.
    #[must_use]
    pub fn is_still_slow(&self, now: impl FnOnce() -> MonoMs) -> bool {
        let until_ms = self.slow_until_ms.load(Ordering::Relaxed);
        if until_ms == 0 {
            return false;
        }
        // The exchange fails if another slow write has just extended the period.
        now().0 < until_ms
            || self.slow_until_ms.compare_exchange(until_ms, 0, Ordering::Relaxed, Ordering::Relaxed).is_err()
    }

    /// Returns true while writes should measure why they take long.
    #[must_use]
    pub fn is_watched(&self, now: MonoMs) -> bool {
        !self.is_never_watched && now.0 < self.watched_until_ms.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_write_marks_its_directory_for_a_while() {
        let pressure = DirPressure::default();
        pressure.record_write(MonoMs(10), MonoMs(11), Some(true));
        assert!(!pressure.is_slow(MonoMs(11)) && !pressure.is_watched(MonoMs(11)));
        pressure.record_write(MonoMs(10), MonoMs(20), Some(true));
        assert!(pressure.is_slow(MonoMs(119)));
        assert!(!pressure.is_slow(MonoMs(120)));
        pressure.record_write(MonoMs(1_000), MonoMs(61_000), Some(true));
        pressure.record_write(MonoMs(61_000), MonoMs(61_005), Some(true));
        assert!(pressure.is_slow(MonoMs(61_999)), "a short stall does not shorten the period of a long one");
        assert!(!pressure.is_slow(MonoMs(62_000)));
        assert!(pressure.is_still_slow(|| MonoMs(61_999)) && !pressure.is_still_slow(|| MonoMs(62_000)));
        assert!(!pressure.is_still_slow(|| unreachable!("the period has ended")));
    }

    #[test]
    fn a_preempted_thread_does_not_mark_the_directory_slow() {
        let pressure = DirPressure::default();
        pressure.record_write(MonoMs(10), MonoMs(20), None);
        assert!(pressure.is_watched(MonoMs(21)) && !pressure.is_slow(MonoMs(21)));
        pressure.record_write(MonoMs(30), MonoMs(40), Some(false));
        assert!(pressure.is_watched(MonoMs(10_039)) && !pressure.is_slow(MonoMs(41)));
        assert!(!pressure.is_watched(MonoMs(10_040)));
        let in_memory = DirPressure::never_watched();
        in_memory.record_write(MonoMs(10), MonoMs(20), None);
        assert!(!in_memory.is_watched(MonoMs(21)));
    }
}
