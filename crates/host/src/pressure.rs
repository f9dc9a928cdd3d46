//! How slow a directory's writes are, learnt from how long they take.

use std::sync::atomic::{AtomicU64, Ordering};

use klamm_protocol::time::MonoMs;

/// How slow a log directory's writes are. Slowness belongs to a directory, not to a partition.
///
/// A write may also take long because its thread lost the CPU, which says nothing of the directory: after
/// the first long one it is looked at whether the thread waited in the kernel.
#[derive(Debug, Default)]
pub struct DirPressure {
    /// So long it counts as slow at least.
    slow_ms_min: u64,
    is_never_watched: bool,
    slow_until_ms: AtomicU64,
    watched_until_ms: AtomicU64,
}

impl DirPressure {
    /// A write that held its thread longer than this marks the directory slow (measured: an
    /// append takes 5 to 50 us; a stalled one 5 ms and more).
    pub const SLOW_WRITE_MS: u64 = 3;
    /// So many times as long as the slow write took the directory is still treated as slow: a stall is rare
    /// again by then, or a next one has prolonged it, and each append costs two changes of threads until then.
    pub const SLOW_FACTOR: u64 = 10;
    /// But no longer than this.
    pub const SLOW_MS_MAX: u64 = 1_000;
    /// How long after a long write it is looked at why the next ones take long.
    const WATCHED_FOR_MS: u64 = 10_000;

    /// Of flushes: each takes longer than two changes of threads anyway, so that one slow flush is enough.
    #[must_use]
    pub fn of_flushes() -> Self {
        Self { slow_ms_min: Self::SLOW_MS_MAX, ..Self::default() }
    }

    /// Of a directory in memory: a busy machine cannot make it slow, only who notes a write that has waited.
    #[must_use]
    pub fn never_watched() -> Self {
        Self { is_never_watched: true, ..Self::default() }
    }

    /// Notes that a write took from `began` to `ended`, and whether its thread waited in the kernel, if
    /// that was looked at.
    pub fn note_write(&self, began: MonoMs, ended: MonoMs, has_waited: Option<bool>) {
        let took_ms = ended.since_ms(began);
        if took_ms < Self::SLOW_WRITE_MS {
            return;
        }
        self.watched_until_ms.store(ended.plus_ms(Self::WATCHED_FOR_MS).0, Ordering::Relaxed);
        if has_waited == Some(true) {
            let slow_for_ms = (took_ms * Self::SLOW_FACTOR).clamp(self.slow_ms_min, Self::SLOW_MS_MAX);
            self.slow_until_ms.fetch_max(ended.plus_ms(slow_for_ms).0, Ordering::Relaxed);
        }
    }

    /// True while recent writes were slow.
    #[must_use]
    pub fn is_slow(&self, now: MonoMs) -> bool {
        now.0 < self.slow_until_ms.load(Ordering::Relaxed)
    }

    /// True while it is worth knowing why a write takes long.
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
        pressure.note_write(MonoMs(10), MonoMs(11), Some(true));
        assert!(!pressure.is_slow(MonoMs(11)) && !pressure.is_watched(MonoMs(11)));
        pressure.note_write(MonoMs(10), MonoMs(20), Some(true));
        assert!(pressure.is_slow(MonoMs(119)));
        assert!(!pressure.is_slow(MonoMs(120)));
        let of_flushes = DirPressure::of_flushes();
        of_flushes.note_write(MonoMs(10), MonoMs(20), Some(true));
        assert!(of_flushes.is_slow(MonoMs(1_019)) && !of_flushes.is_slow(MonoMs(1_020)));
        pressure.note_write(MonoMs(1_000), MonoMs(61_000), Some(true));
        pressure.note_write(MonoMs(61_000), MonoMs(61_005), Some(true));
        assert!(pressure.is_slow(MonoMs(61_999)), "a short stall does not end what a long one began");
        assert!(!pressure.is_slow(MonoMs(62_000)));
    }

    #[test]
    fn a_thread_that_lost_its_cpu_makes_no_directory_slow() {
        let pressure = DirPressure::default();
        pressure.note_write(MonoMs(10), MonoMs(20), None);
        assert!(pressure.is_watched(MonoMs(21)) && !pressure.is_slow(MonoMs(21)));
        pressure.note_write(MonoMs(30), MonoMs(40), Some(false));
        assert!(pressure.is_watched(MonoMs(10_039)) && !pressure.is_slow(MonoMs(41)));
        assert!(!pressure.is_watched(MonoMs(10_040)));
        let in_memory = DirPressure::never_watched();
        in_memory.note_write(MonoMs(10), MonoMs(20), None);
        assert!(!in_memory.is_watched(MonoMs(21)));
    }
}
