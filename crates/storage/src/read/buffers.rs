//! A pool of reusable buffers for cold reads, which bypass the page cache.
//!
//! A reader deliberately never waits for a buffer. If none is free, it reads through the page cache.
//!
//! **Invariant:** at most [`BUFFERS_MAX`] buffers exist, regardless of how many clients read and how slowly
//! they consume their responses.

use std::ops::Range;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use klamm_log::ReadBuffer;
use klamm_util::sync::Poison;

/// The most data that one response holds for a partition. This is the consumers' default fetch size.
const REGION_BYTES_MAX: u32 = 1 << 20;
/// The buffers take 33 MiB in total if batches are large, and usually half of that.
const BUFFERS_MAX: usize = 16;
/// The number of idle buffers that are kept for reuse, because allocating memory costs more than reading into
/// it.
const IDLE_BUFFERS_MAX: usize = 4;
/// The number of buffers that one request may use. Further cold partitions are read through the page cache.
pub const BUFFERS_PER_REQUEST_MAX: usize = 4;

/// A broker's pool of read buffers.
#[derive(Default)]
pub struct ReadBuffers(Mutex<PoolState>);

#[derive(Default)]
struct PoolState {
    idle: Vec<ReadBuffer>,
    in_use_count: usize,
    /// Whether a buffer was taken since the last call of [`ReadBuffers::free_if_unused`].
    was_used: bool,
}

/// A buffer that returns to the pool when it is dropped.
pub(crate) struct PooledBuffer {
    buffer: Option<ReadBuffer>,
    buffers: Arc<ReadBuffers>,
}

/// A range of a pooled buffer.
struct BufferSlice {
    pooled: PooledBuffer,
    range: Range<usize>,
}

impl ReadBuffers {
    /// Takes a buffer, or returns `None` if all are in use.
    pub(crate) fn take(self: &Arc<Self>) -> Option<PooledBuffer> {
        let idle = {
            let mut pool = self.0.lock().ignore_poison();
            if pool.in_use_count == BUFFERS_MAX {
                return None;
            }
            pool.in_use_count += 1;
            pool.was_used = true;
            pool.idle.pop()
        };
        let buffer = idle.unwrap_or_else(|| ReadBuffer::new(REGION_BYTES_MAX));
        Some(PooledBuffer { buffer: Some(buffer), buffers: self.clone() })
    }

    /// Frees the idle buffers, unless one was taken since the last call.
    pub fn free_if_unused(&self) {
        let mut pool = self.0.lock().ignore_poison();
        if !std::mem::take(&mut pool.was_used) {
            pool.idle.clear();
        }
    }
}

impl PooledBuffer {
    /// The buffer to read into.
    pub fn buffer(&mut self) -> &mut ReadBuffer {
        self.buffer.as_mut().expect("the buffer is present until drop")
    }

    /// Converts a range of the buffer to `Bytes`. The buffer returns to the pool when the last reference is
    /// dropped.
    pub(crate) fn into_bytes(self, range: Range<usize>) -> Bytes {
        Bytes::from_owner(BufferSlice { pooled: self, range })
    }
}

impl AsRef<[u8]> for BufferSlice {
    fn as_ref(&self) -> &[u8] {
        self.pooled.buffer.as_ref().map_or(&[], |buffer| buffer.bytes(self.range.clone()))
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        let mut pool = self.buffers.0.lock().ignore_poison();
        pool.in_use_count -= 1;
        if pool.idle.len() < IDLE_BUFFERS_MAX {
            pool.idle.extend(self.buffer.take());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pool_is_bounded_and_reuses_returned_buffers() {
        let buffers = Arc::new(ReadBuffers::default());
        let mut taken: Vec<PooledBuffer> = std::iter::from_fn(|| buffers.take()).collect();
        assert_eq!(taken.len(), BUFFERS_MAX);
        let bytes = taken.pop().expect("a buffer").into_bytes(0..3);
        let half = bytes.slice(1..2);
        drop(bytes);
        assert!(buffers.take().is_none(), "a slice still references the buffer");
        drop(half);
        assert!(buffers.take().is_some());
        taken.clear();
        let pool = buffers.0.lock().unpoisoned();
        assert_eq!((pool.in_use_count, pool.idle.len()), (0, IDLE_BUFFERS_MAX));
    }

    #[test]
    fn idle_buffers_are_freed_after_a_whole_interval_without_a_read() {
        let buffers = Arc::new(ReadBuffers::default());
        let idle_after_check = || {
            buffers.free_if_unused();
            buffers.0.lock().unpoisoned().idle.len()
        };

        drop(buffers.take());
        assert_eq!([idle_after_check(), idle_after_check()], [1, 0]);
    }
}
