//! The addresses of a log's state in memory, which [`crate::prefetch`] records and uses.
//!
//! **Invariant:** an address is only a hint and is never dereferenced, so it may be out of date.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

const LINE_BYTES: usize = 64;
/// Prefetches go to the L2 cache, because L1 is too small for a hundred partitions.
const SECOND_LEVEL: i32 = 1;
/// How many separate pieces of memory a read needs, and an append in addition.
const READ_PARTS: usize = 6;
const APPEND_PARTS: usize = 13;

/// The cache lines that held a log's state, apart from its view, when they were last recorded.
#[derive(Default)]
pub(crate) struct Footprint {
    of_read: [AtomicUsize; READ_PARTS],
    /// An append needs those of a read too.
    of_append: [AtomicUsize; APPEND_PARTS],
}

impl Footprint {
    pub(crate) fn record(&self, of_read: [Lines; READ_PARTS], of_append: impl Iterator<Item = Lines>) {
        let store = |(slot, lines): (&AtomicUsize, Lines)| slot.store(lines.0, Ordering::Relaxed);
        self.of_read.iter().zip(of_read).for_each(store);
        self.of_append.iter().zip(of_append).for_each(store);
    }

    pub(crate) fn prefetch_for_read(&self) {
        prefetch_all(&self.of_read);
    }

    pub(crate) fn prefetch_for_append(&self) {
        prefetch_all(&self.of_read);
        prefetch_all(&self.of_append);
    }
}

fn prefetch_all(slots: &[AtomicUsize]) {
    slots.iter().for_each(|slot| Lines(slot.load(Ordering::Relaxed)).prefetch());
}

/// Up to 63 consecutive cache lines: the address of the first, with their number in its low bits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Lines(usize);

impl Lines {
    /// Returns the lines that hold `value`.
    pub(crate) fn of<T: ?Sized>(value: &T) -> Self {
        Self::new(std::ptr::from_ref(value).addr(), size_of_val(value))
    }

    /// Returns the lines that hold a shared value, and the two reference counts before it.
    pub(crate) fn of_shared<T: ?Sized>(value: &Arc<T>) -> Self {
        let counts_bytes = 2 * size_of::<usize>();
        Self::new(Arc::as_ptr(value).addr() - counts_bytes, counts_bytes + size_of_val(&**value))
    }

    fn new(address: usize, len_bytes: usize) -> Self {
        let offset = address % LINE_BYTES;
        Self(address - offset + (offset + len_bytes).div_ceil(LINE_BYTES).min(LINE_BYTES - 1))
    }

    /// Starts to load the lines, without waiting for them.
    #[inline]
    pub(crate) fn prefetch(self) {
        for address in self.addresses() {
            branches::prefetch_read_data::<u8, SECOND_LEVEL>(std::ptr::without_provenance(address));
        }
    }

    #[inline]
    fn addresses(self) -> impl Iterator<Item = usize> {
        let count = self.0 % LINE_BYTES;
        (0..count).map(move |line| self.0 - count + line * LINE_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_lines_of_a_value_are_those_of_its_bytes(address in 0..1_usize << 40, len_bytes in 1..3_900_usize) {
            let mut expected = Vec::from_iter((address..address + len_bytes).map(|byte| byte - byte % LINE_BYTES));
            expected.dedup();
            prop_assert_eq!(Vec::from_iter(Lines::new(address, len_bytes).addresses()), expected);
        }
    }
}
