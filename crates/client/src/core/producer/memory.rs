//! `buffer.memory`: buffers are charged by their capacity, and given back when their last reference is gone, not when an
//! answer or a timeout comes. A buffer that was reused under a slow socket once sent records to another topic (KAFKA-19012).
//!
//! **Invariant:** buffers in use and idle ones together stay within the limit, but for [`Memory::overdraw`].

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::task::Waker;

use crate::core::promise::lock;

pub(crate) struct Memory {
    limit_bytes: usize,
    state: Mutex<State>,
    /// Woken when a buffer is freed after a request for memory has failed.
    on_free: Waker,
}

#[derive(Default)]
struct State {
    used_bytes: usize,
    idle_bytes: usize,
    freed_count: u64,
    is_awaited: bool,
    /// By capacity. The allocator would give their pages back to the system and fault them in again.
    idle: BTreeMap<usize, Vec<Vec<u8>>>,
}

/// Never grows beyond the capacity that it was charged for.
pub(crate) struct Buffer {
    pub(crate) bytes: Vec<u8>,
    pub(crate) memory: Arc<Memory>,
}

impl Memory {
    pub(crate) fn new(limit_bytes: usize, on_free: Waker) -> Arc<Self> {
        Arc::new(Self { limit_bytes, state: Mutex::default(), on_free })
    }

    pub(crate) fn used_bytes(&self) -> usize {
        lock(&self.state).used_bytes
    }

    /// How many buffers have been freed so far.
    pub(crate) fn freed_count(&self) -> u64 {
        lock(&self.state).freed_count
    }

    /// An empty buffer of at least `size_bytes`.
    pub(crate) fn take(self: &Arc<Self>, size_bytes: usize) -> Option<Buffer> {
        let state = &mut *lock(&self.state);
        let left_bytes = self.limit_bytes.saturating_sub(state.used_bytes);
        let capacity = size_bytes.next_power_of_two().min(self.limit_bytes);
        if capacity.max(size_bytes) > left_bytes {
            state.is_awaited = true;
            return None;
        }
        let reused =
            state.idle.get_mut(&capacity).and_then(Vec::pop).inspect(|_| state.idle_bytes -= capacity);
        for others in state.idle.values_mut() {
            while let Some(other) = others.pop_if(|_| state.idle_bytes + capacity > left_bytes) {
                state.idle_bytes -= other.capacity();
            }
        }
        let bytes = reused.unwrap_or_else(|| Vec::with_capacity(capacity));
        state.used_bytes += bytes.capacity();
        Some(Buffer { bytes, memory: self.clone() })
    }

    /// For the halves of a batch that is split, and the copy of one that a socket still has: to wait could be for ever.
    pub(crate) fn overdraw(self: &Arc<Self>, bytes: Vec<u8>) -> Buffer {
        lock(&self.state).used_bytes += bytes.capacity();
        Buffer { bytes, memory: self.clone() }
    }
}

impl Buffer {
    /// Moves into a buffer for `size_bytes`, if there is room for it.
    pub(crate) fn resize(&mut self, size_bytes: usize) -> bool {
        let Some(mut other) = self.memory.take(size_bytes) else { return false };
        other.bytes.extend_from_slice(&self.bytes);
        *self = other;
        true
    }
}

impl Clone for Buffer {
    fn clone(&self) -> Self {
        self.memory.overdraw(self.bytes.clone())
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let (capacity, mut state) = (self.bytes.capacity(), lock(&self.memory.state));
        if capacity.is_power_of_two() && state.used_bytes + state.idle_bytes <= self.memory.limit_bytes {
            self.bytes.clear();
            state.idle_bytes += capacity;
            state.idle.entry(capacity).or_default().push(std::mem::take(&mut self.bytes));
        }
        state.used_bytes -= capacity;
        state.freed_count += 1;
        let is_awaited = std::mem::take(&mut state.is_awaited);
        drop(state);
        if is_awaited {
            self.memory.on_free.wake_by_ref();
        }
    }
}
