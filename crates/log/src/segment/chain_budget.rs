//! The memory and the disk space that the [chains](super::chain) of one log directory share.
//!
//! A chain's batches may have been acknowledged before the file system has seen them, so a full disk must not reject them. The
//! budget therefore holds a *reserve* of disk space that is larger than all chains together.
//!
//! | State | Appends | Next state |
//! |---|---|---|
//! | Off | Are written at once. | On, when a review finds enough space for the reserve |
//! | On | May stay in chains. | Closing, when a review finds little space; Draining, when a chain finds none |
//! | Closing | Are written at once. | Off, when a review finds the chains empty and releases the reserve |
//! | Draining | Must be rejected, because the reserve has been released for the chains. | Off, when the chains are empty |
//!
//! **Invariant:** a chain gets memory only while the reserve is held.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::BytesMut;
use klamm_util::sync::Poison;

use super::block_pool::BlockPool;
use crate::disk::{DiskFile, DiskMutex};

/// The size of a pooled block. Each busy partition leaves half of one unused on average.
const BLOCK_BYTES: usize = 16 << 10;
/// The smallest block of a simulation.
const BLOCK_BYTES_MIN: usize = 128;
/// A quiet partition gets a first block that is this many times smaller. That is still a block of the file system.
const FIRST_BLOCK_DIVISOR: usize = 4;
/// A segment has no chain until it has the size of this many blocks, which is 64 KiB.
const UNCHAINED_BLOCKS: usize = 4;
/// Chains are used while the free space is this multiple of the reserve. Our own appends then rarely reach the reserve.
const FREE_SPACE_FACTOR: u64 = 4;
/// The free space does not show a quota, so the reserve is not taken again for this many reviews after space has run out.
const PAUSED_REVIEWS: u32 = 60;

/// See the module's documentation.
pub struct ChainBudget {
    block_bytes: usize,
    reserve_bytes: u64,
    used_bytes: AtomicU64,
    is_on: AtomicBool,
    is_released_early: AtomicBool,
    /// The number of reviews that will not try to allocate the reserve.
    paused_count: AtomicU32,
    pool: Mutex<BlockPool>,
    /// The reserve is allocated beyond the end of this file.
    reserve_file: Arc<dyn DiskFile>,
    is_reserve_held: DiskMutex<bool>,
}

/// A piece of a chain. It never grows beyond its first capacity.
pub(super) struct Block {
    bytes: BytesMut,
    /// The number of its arena, unless it is a small first block.
    arena: Option<u64>,
    budget: Arc<ChainBudget>,
}

impl ChainBudget {
    /// Creates a budget that is off until a [review](Self::review). The size of `reserve_file` must never change.
    ///
    /// Blocks are smaller by `scale_down_factor`, which is 1 except in simulations.
    #[must_use]
    pub fn new(reserve_file: Arc<dyn DiskFile>, reserve_bytes: u64, scale_down_factor: u32) -> Arc<Self> {
        let block_bytes = (BLOCK_BYTES / scale_down_factor as usize).max(BLOCK_BYTES_MIN);
        Arc::new(Self {
            block_bytes,
            reserve_bytes,
            used_bytes: AtomicU64::new(0),
            is_on: AtomicBool::new(false),
            is_released_early: AtomicBool::new(false),
            paused_count: AtomicU32::new(0),
            pool: Mutex::new(BlockPool::new(block_bytes, reserve_bytes as usize)),
            reserve_file,
            is_reserve_held: DiskMutex::new(false),
        })
    }

    /// Turns chains on or off for a disk with this much free space. This blocks.
    pub fn review(&self, available_bytes: u64) {
        let mut is_held = self.is_reserve_held.lock().unpoisoned();
        let is_empty = self.used_bytes() == 0;
        let has_space = |factor| available_bytes / factor >= self.reserve_bytes;
        if is_empty {
            self.is_released_early.store(false, Ordering::Relaxed);
        }

        // The two thresholds differ by more than the reserve itself, so that taking it does not end in releasing it.
        let is_paused = self
            .paused_count
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |count| count.checked_sub(1))
            .is_ok();
        if !*is_held && !is_paused && is_empty && has_space(FREE_SPACE_FACTOR + 2) {
            let file = &self.reserve_file;
            *is_held = file.len().and_then(|len| file.allocate(len, self.reserve_bytes)).is_ok();
            if !*is_held {
                // A part may have been allocated.
                let _ = file.release_spare_space();
                self.paused_count.store(PAUSED_REVIEWS, Ordering::Relaxed);
            }
        }
        let was_on = self.is_on.swap(*is_held && has_space(FREE_SPACE_FACTOR), Ordering::SeqCst);

        // An append may have been admitted just before this call, so only a later one releases the reserve.
        if *is_held && !has_space(FREE_SPACE_FACTOR) && !was_on && is_empty {
            *is_held = self.reserve_file.release_spare_space().is_err();
        }
    }

    /// Returns the memory that chains have now.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// Returns the memory of the chains and of the pool.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        self.used_bytes() + self.pool.lock().unpoisoned().free_bytes() as u64
    }

    /// Returns whether the chains should be written soon, because they have most of their memory.
    #[must_use]
    pub fn is_running_out(&self) -> bool {
        self.used_bytes() > self.reserve_bytes / 8 * 5
    }

    /// Returns whether appends must be rejected, because the disk is full and its last space belongs to the chains.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.is_released_early.load(Ordering::Relaxed) && self.used_bytes() > 0
    }

    /// Frees the pool if most of it has not been needed since the last call.
    pub fn trim(&self) {
        let unneeded = self.pool.lock().unpoisoned().trim();
        drop(unneeded);
    }

    /// Returns whether a chain may take this many bytes. The last quarter of the reserve is left for concurrent appends and for
    /// the file system's own needs.
    pub(crate) fn has_room(&self, len_bytes: u64) -> bool {
        self.is_on.load(Ordering::Relaxed) && self.used_bytes() + len_bytes <= self.reserve_bytes / 4 * 3
    }

    /// Returns whether a segment of this size may have a chain. Tools see the records of a small one in its file at once.
    pub(crate) fn is_worth_a_chain(&self, segment_bytes: u64) -> bool {
        segment_bytes >= (UNCHAINED_BLOCKS * self.block_bytes) as u64
    }

    /// Gives the reserve to the chains, one of which has found the disk full. This blocks.
    pub(super) fn release_early(&self) {
        let mut is_held = self.is_reserve_held.lock().unpoisoned();
        self.is_on.store(false, Ordering::SeqCst);
        self.is_released_early.store(true, Ordering::SeqCst);
        self.paused_count.store(PAUSED_REVIEWS, Ordering::Relaxed);
        *is_held = *is_held && self.reserve_file.release_spare_space().is_err();
    }

    /// Returns an empty block for a chain that will then have `chain_bytes`.
    pub(super) fn block(self: &Arc<Self>, chain_bytes: u64) -> Block {
        let first_bytes = self.block_bytes / FIRST_BLOCK_DIVISOR;
        let (bytes, arena) = if chain_bytes <= first_bytes as u64 {
            (BytesMut::with_capacity(first_bytes), None)
        } else {
            let (bytes, arena) = self.pool.lock().unpoisoned().take();
            (bytes, Some(arena))
        };
        self.used_bytes.fetch_add(bytes.capacity() as u64, Ordering::Relaxed);
        Block { bytes, arena, budget: Arc::clone(self) }
    }
}

impl Block {
    /// Copies the first of `bytes` that fit, and returns the others.
    pub(super) fn fill<'a>(&mut self, bytes: &'a [u8]) -> &'a [u8] {
        let (front, back) = bytes.split_at(bytes.len().min(self.bytes.capacity() - self.bytes.len()));
        self.bytes.extend_from_slice(front);
        back
    }
}

impl AsRef<[u8]> for Block {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        let bytes = std::mem::take(&mut self.bytes);
        self.budget.used_bytes.fetch_sub(bytes.capacity() as u64, Ordering::Relaxed);
        if let Some(arena) = self.arena {
            let unwanted = self.budget.pool.lock().unpoisoned().give_back(bytes, arena);
            drop(unwanted);
        }
    }
}
