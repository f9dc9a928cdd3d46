//! Divides `klamm.memory.bytes` among everything that buffers data.
//!
//! The shares add up to about three quarters. The rest is left for the allocator's overhead, for compactions, and for a
//! commit, during which rows are in both the overlay and the memtable.

use super::reader::Reader;
use crate::error::Error;

const KEY: &str = "klamm.memory.bytes";
const DEFAULT_BYTES: u64 = 256 << 20;
/// The least memory with which a worker can still fetch and produce records of the default maximum size.
const WORKER_BYTES_MIN: usize = 16 << 20;

/// The shares of the budget, in bytes. All but the block cache are those of one worker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    pub(crate) block_cache_bytes: usize,
    /// Committed rows that have not been flushed to disk.
    pub(crate) memtable_bytes: usize,
    /// Uncommitted rows, including the record cache.
    pub(crate) overlay_bytes: usize,
    /// The buffer of each consumer and of the producer.
    pub(crate) client_bytes: usize,
    /// The input queues of all tasks.
    pub(crate) queue_bytes: usize,
}

impl Budget {
    pub(super) fn read(reader: &Reader<'_>, worker_count: usize) -> Result<Self, Error> {
        let minimum_bytes = WORKER_BYTES_MIN * worker_count;
        let total_bytes = reader.count(KEY, DEFAULT_BYTES.max(minimum_bytes as u64))? as usize;
        if total_bytes < minimum_bytes {
            return Err(reader
                .error(KEY, format!("must be at least {minimum_bytes}, which is 16 MiB for each worker")));
        }
        let worker_bytes = total_bytes / worker_count;
        Ok(Self {
            block_cache_bytes: total_bytes / 4,
            memtable_bytes: worker_bytes / 4,
            overlay_bytes: worker_bytes / 8,
            client_bytes: worker_bytes / 32,
            queue_bytes: worker_bytes / 32,
        })
    }
}
