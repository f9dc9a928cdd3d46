//! A lock-free list of integers with a single writer and concurrent readers.
//!
//! **Invariant:** elements below [`AppendOnly::len`] never change and are never removed. An empty list does
//! not allocate, because 20,000 partitions need 60,000 lists.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use crate::footprint::Lines;

/// Chunk `k` holds `FIRST_CHUNK << 2k` elements, so 12 chunks have an element for every batch that fits in
/// the largest possible segment.
const FIRST_CHUNK: usize = 16;
const CHUNKS: usize = 12;

type Chunk = OnceLock<Box<[AtomicU64]>>;

#[derive(Default)]
pub(crate) struct AppendOnly {
    len: AtomicUsize,
    chunks: OnceLock<Box<[Chunk; CHUNKS]>>,
}

impl AppendOnly {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    pub(crate) fn len(&self) -> usize {
        self.len.load(Ordering::Acquire)
    }

    /// Appends `value`. Only the thread that owns the log may call this.
    pub(crate) fn push(&self, value: u64) {
        let len = self.len.load(Ordering::Relaxed);
        let (chunk, index) = chunk_and_index(len);
        let numbers = self.chunks.get_or_init(Box::default)[chunk]
            .get_or_init(|| (0..FIRST_CHUNK << (2 * chunk)).map(|_| AtomicU64::new(0)).collect());
        numbers[index].store(value, Ordering::Relaxed);
        self.len.store(len + 1, Ordering::Release);
    }

    /// Returns the memory that the next push will use, as far as it has been allocated.
    pub(crate) fn lines(&self) -> [Lines; 3] {
        let (chunk, index) = chunk_and_index(self.len.load(Ordering::Relaxed));
        let chunk = self.chunks.get().and_then(|chunks| chunks.get(chunk));
        let number = chunk.and_then(OnceLock::get).map(|numbers| &numbers[index]);
        [Some(Lines::of(self)), chunk.map(Lines::of), number.map(Lines::of)].map(Option::unwrap_or_default)
    }

    /// Returns the element at `index`. The caller must have observed that `index` is below `len`.
    pub(crate) fn get(&self, index: usize) -> u64 {
        let (chunk, index) = chunk_and_index(index);
        let chunks = self.chunks.get().expect("a non-empty list should have allocated chunks");
        let numbers = chunks[chunk].get().expect("the chunk for an index below `len` should be allocated");
        numbers[index].load(Ordering::Relaxed)
    }

    /// Returns how many of the first `len` elements satisfy `is_before`. The elements must be partitioned by
    /// that predicate.
    pub(crate) fn partition_point(&self, len: usize, mut is_before: impl FnMut(u64) -> bool) -> usize {
        let mut low = 0;
        let mut high = len;
        while low < high {
            let middle = low + (high - low) / 2;
            if is_before(self.get(middle)) { low = middle + 1 } else { high = middle }
        }
        low
    }
}

fn chunk_and_index(index: usize) -> (usize, usize) {
    // The chunks before chunk `k` hold `FIRST_CHUNK * (4^k - 1) / 3` elements in total.
    let chunk = (3 * index / FIRST_CHUNK + 1).ilog2() as usize / 2;
    (chunk, index - FIRST_CHUNK * ((1 << (2 * chunk)) - 1) / 3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pushed_values_can_be_read_and_searched() {
        let list = AppendOnly::new();
        for n in 0..6000u64 {
            list.push(n * 2);
            assert_eq!(list.len() as u64, n + 1);
        }
        for n in 0..6000 {
            assert_eq!(list.get(n), n as u64 * 2);
            assert_eq!(list.partition_point(6000, |v| v < n as u64 * 2), n);
        }
        assert_eq!(list.partition_point(10, |_| true), 10);
    }
}
