//! Tracks which parts of a segment file are known to be intact, in units of 64 KiB.
//!
//! Data written by this process needs no verification, so units at or above `appended_from` count as checked
//! without a bit. A unit below `appended_from` is checked once its bit is set. A reader that finds a position
//! cold (not in the page cache) clears the units that the kernel may read ahead (see [`super::reader`]): data that is read from
//! disk again may have been corrupted there.
//!
//! Two cases are deliberately not tracked: readahead triggered by a read that was served entirely from the
//! page cache, and file systems that never fail a non-blocking read. Clients check the CRC of that data, as
//! they do for all data.
//!
//! **Invariants:** a segment that has never been read allocates no bits. Bits are allocated in chunks of 512
//! bytes, each of which covers 256 MiB of the file. Nothing here blocks or locks. A unit that one thread
//! clears while another sets it may end up marked as checked, so a reader that saw it cold verifies it
//! regardless of its bit.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

/// The size of a unit. It is small enough that verifying a few batches covers a unit, and large enough that a
/// 1 GiB segment needs only 2 KiB of bits.
pub(crate) const UNIT_BYTES: u32 = 64 << 10;
const CHUNK_WORDS: usize = 64;
/// 16 chunks cover a file of 4 GiB.
const CHUNKS: usize = 16;
const CHUNK_UNITS: u32 = (CHUNK_WORDS * 64) as u32;

type Chunk = OnceLock<Box<[AtomicU64; CHUNK_WORDS]>>;

/// The set of checked units in one file.
pub(crate) struct CheckedUnits {
    /// The first unit that contains only data appended by this process.
    appended_from: AtomicU32,
    chunks: OnceLock<Box<[Chunk; CHUNKS]>>,
}

/// Returns the units that overlap the byte range `start..end`.
pub(crate) fn overlapping_units(start: u32, end: u32) -> std::ops::Range<u32> {
    start / UNIT_BYTES..end.div_ceil(UNIT_BYTES)
}

impl CheckedUnits {
    /// Creates the set for a file whose first `size_bytes` were written before this process started.
    pub(crate) fn with_existing_bytes(size_bytes: u32) -> Self {
        Self { appended_from: AtomicU32::new(size_bytes.div_ceil(UNIT_BYTES)), chunks: OnceLock::new() }
    }

    /// Creates the set for a file that this process did not write.
    pub(crate) fn all_unchecked() -> Self {
        Self { appended_from: AtomicU32::new(u32::MAX), chunks: OnceLock::new() }
    }

    /// Returns whether the bytes in `start..end` can be served without verification.
    pub(crate) fn covers(&self, start: u32, end: u32) -> bool {
        start >= end || overlapping_units(start, end).all(|unit| self.has(unit))
    }

    pub(crate) fn has(&self, unit: u32) -> bool {
        unit >= self.appended_from.load(Ordering::Acquire)
            || self.word(unit).is_some_and(|word| word.load(Ordering::Acquire) & bit(unit) != 0)
    }

    /// Marks `units` as checked. The caller must have verified every batch that overlaps them.
    pub(crate) fn set(&self, units: std::ops::Range<u32>) {
        let appended_from = self.appended_from.load(Ordering::Acquire);
        for unit in units.start..units.end.min(appended_from) {
            let chunks = self.chunks.get_or_init(Box::default);
            let chunk = chunks[(unit / CHUNK_UNITS) as usize]
                .get_or_init(|| Box::new(std::array::from_fn(|_| AtomicU64::new(0))));
            chunk[(unit % CHUNK_UNITS / 64) as usize].fetch_or(bit(unit), Ordering::AcqRel);
        }
    }

    /// Marks `units` as unchecked because they were found cold and will be read from disk again.
    pub(crate) fn clear(&self, units: std::ops::Range<u32>) {
        let appended_from = self.appended_from.load(Ordering::Acquire);
        if units.end > appended_from {
            // Appended data below the range stays checked, but needs explicit bits once `appended_from` moves
            // past it.
            self.set_below(appended_from..units.start);
            self.appended_from.fetch_max(units.end, Ordering::AcqRel);
        }
        let mut unit = units.start;
        while unit < units.end {
            let next = (unit / 64 + 1).saturating_mul(64).min(units.end);
            if let Some(word) = self.word(unit) {
                let bits = u64::MAX >> (64 - (next - unit)) << (unit % 64);
                word.fetch_and(!bits, Ordering::AcqRel);
            }
            unit = next;
        }
    }

    fn set_below(&self, units: std::ops::Range<u32>) {
        if units.is_empty() {
            return;
        }
        // `set` ignores units at or above `appended_from`, so raise it first.
        self.appended_from.fetch_max(units.end, Ordering::AcqRel);
        self.set(units);
    }

    fn word(&self, unit: u32) -> Option<&AtomicU64> {
        let chunk = self.chunks.get()?.get((unit / CHUNK_UNITS) as usize)?.get()?;
        Some(&chunk[(unit % CHUNK_UNITS / 64) as usize])
    }
}

fn bit(unit: u32) -> u64 {
    1 << (unit % 64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const U: u32 = UNIT_BYTES;

    #[test]
    fn appended_data_is_checked_and_existing_data_is_not() {
        let units = CheckedUnits::with_existing_bytes(U + 1);
        assert!(!units.covers(0, 1) && !units.covers(U, U + 5) && !units.covers(U, 3 * U));
        assert!(units.covers(2 * U, u32::MAX) && units.covers(7, 7));
        assert!(units.chunks.get().is_none(), "no bits should be allocated before the first read");
        units.set(0..2);
        assert!(units.covers(0, u32::MAX));
        let foreign = CheckedUnits::all_unchecked();
        assert!(!foreign.covers(u32::MAX - 1, u32::MAX));
    }

    #[test]
    fn clear_affects_only_the_cold_range() {
        let units = CheckedUnits::with_existing_bytes(0);
        units.clear(overlapping_units(3 * U + 1, 5 * U));
        assert!(units.covers(0, 3 * U) && units.covers(5 * U, u32::MAX));
        assert!(!units.has(3) && !units.has(4));
        units.set(3..5);
        assert!(units.covers(0, u32::MAX));
        units.clear(0..1);
        assert!(!units.has(0) && units.has(1));
    }

    proptest! {
        #[test]
        fn behaves_like_a_simple_set(
            appended_from in 0u32..5000,
            steps in proptest::collection::vec((any::<bool>(), 0u32..5000, 0u32..200), 0..40),
        ) {
            let units = CheckedUnits::with_existing_bytes(appended_from * U);
            let mut naive: Vec<bool> = (0..5200).map(|unit| unit >= appended_from).collect();
            for (is_set, first, count) in steps {
                if is_set { units.set(first..first + count) } else { units.clear(first..first + count) }
                naive[first as usize..(first + count) as usize].fill(is_set);
            }
            for (unit, expected) in naive.iter().enumerate() {
                prop_assert_eq!(units.has(unit as u32), *expected, "unit {}", unit);
            }
        }
    }
}
