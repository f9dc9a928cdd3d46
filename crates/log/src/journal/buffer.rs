//! A reusable buffer whose memory is aligned for direct I/O.

use std::ops::{Deref, DerefMut};

use crate::disk::DIRECT_ALIGN_BYTES;

pub(super) struct AlignedBuffer {
    memory: Vec<u8>,
    /// The position of the first aligned byte in `memory`.
    start: usize,
    len: usize,
}

impl AlignedBuffer {
    pub(super) fn zeroed(len: usize) -> Self {
        let memory = vec![0; len + DIRECT_ALIGN_BYTES];
        let address = memory.as_ptr().addr();
        Self { start: address.next_multiple_of(DIRECT_ALIGN_BYTES) - address, memory, len }
    }

    /// Adds `count` bytes and returns them. They hold old data, which the caller must overwrite.
    pub(super) fn grow(&mut self, count: usize) -> &mut [u8] {
        let len = self.len;
        if self.start + len + count > self.memory.len() {
            let mut larger = Self::zeroed((len + count).next_power_of_two());
            larger[..len].copy_from_slice(self);
            *self = larger;
        }
        self.len = len + count;
        &mut self[len..]
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.memory.len()
    }

    pub(super) fn truncate(&mut self, len: usize) {
        self.len = self.len.min(len);
    }
}

impl Deref for AlignedBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.start..][..self.len]
    }
}

impl DerefMut for AlignedBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..][..self.len]
    }
}
