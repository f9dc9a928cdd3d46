//! The blocks of [chains](super::chain), which are kept for the next ones. The allocator would return them to the kernel after
//! each checkpoint.
//!
//! Blocks are cut from an *arena*, one allocation that can have huge pages, and that takes memory only as far as it has been cut.
//! Its last block frees it, so the pool shrinks by starting a new arena and keeping no block of the old one.
//!
//! Whatever could free an arena is returned to the caller, who drops it after unlocking the pool.

use bytes::BytesMut;

use crate::disk::{HUGE_PAGE_BYTES, advise_huge_pages};

/// A pool is not replaced for the sake of fewer idle blocks than this, unless all are idle.
const IDLE_COUNT_MIN: usize = 128;

pub(super) struct BlockPool {
    block_bytes: usize,
    arena_bytes: usize,
    arena: Arena,
}

#[derive(Default)]
pub(super) struct Arena {
    number: u64,
    uncut: BytesMut,
    cut_count: usize,
    free: Vec<BytesMut>,
    /// How many of the free blocks have not been needed since the last [`BlockPool::trim`].
    idle_count: usize,
}

impl BlockPool {
    pub(super) fn new(block_bytes: usize, arena_bytes: usize) -> Self {
        Self { block_bytes, arena_bytes: arena_bytes.max(block_bytes), arena: Arena::default() }
    }

    pub(super) fn free_bytes(&self) -> usize {
        self.arena.free.len() * self.block_bytes
    }

    /// Returns an empty block, and the number of its arena.
    pub(super) fn take(&mut self) -> (BytesMut, u64) {
        let arena = &mut self.arena;
        if let Some(block) = arena.free.pop() {
            arena.idle_count = arena.idle_count.min(arena.free.len());
            return (block, arena.number);
        }

        if arena.uncut.capacity() < self.block_bytes {
            arena.uncut = BytesMut::with_capacity(self.arena_bytes);
            // The start keeps small pages, so that a light load never waits for the kernel to find a huge one.
            advise_huge_pages(
                arena.uncut.spare_capacity_mut().get_mut(HUGE_PAGE_BYTES..).unwrap_or_default(),
            );
        }
        let rest = arena.uncut.split_off(self.block_bytes);
        arena.cut_count += 1;
        (std::mem::replace(&mut arena.uncut, rest), arena.number)
    }

    /// Keeps a block, or returns it if its arena has been replaced.
    pub(super) fn give_back(&mut self, mut block: BytesMut, arena_number: u64) -> Option<BytesMut> {
        if arena_number != self.arena.number {
            return Some(block);
        }
        block.clear();
        self.arena.free.push(block);
        None
    }

    /// Replaces the arena if most of its blocks have not been needed since the last call, and returns the old one.
    pub(super) fn trim(&mut self) -> Option<Arena> {
        let Arena { number, cut_count, idle_count, .. } = self.arena;
        self.arena.idle_count = self.arena.free.len();
        let is_too_large = idle_count == cut_count || idle_count >= IDLE_COUNT_MIN.max(cut_count / 2);
        is_too_large
            .then(|| std::mem::replace(&mut self.arena, Arena { number: number + 1, ..Arena::default() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn use_blocks(pool: &mut BlockPool, count: usize) {
        for (block, arena) in Vec::from_iter((0..count).map(|_| pool.take())) {
            assert_eq!((block.len(), block.capacity()), (0, 16));
            assert!(pool.give_back(block, arena).is_none());
        }
    }

    #[test]
    fn a_light_load_does_not_keep_the_memory_of_a_burst() {
        let mut pool = BlockPool::new(16, 16 * 400);
        for count in [1_000, 600, 1_000] {
            use_blocks(&mut pool, count);
            assert!(pool.trim().is_none());
        }

        let (block, arena) = pool.take();
        assert!(pool.trim().is_some());
        assert!(pool.give_back(block, arena).is_some(), "this block would keep the old arena");
        for count in [10, 1, 1] {
            use_blocks(&mut pool, count);
            assert!(pool.trim().is_none());
        }
        assert_eq!(pool.free_bytes(), 160);
    }
}
