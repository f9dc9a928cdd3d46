//! Buffers and codec contexts that are reused across batches.
//!
//! Each thread or connection has its own. The memory retained after a batch is bounded, because a buffer or
//! context that grew past [`RETAINED_BYTES_MAX`] is released after use.

use super::codec::Contexts;

/// The memory that one buffer or codec context may retain between batches.
pub(super) const RETAINED_BYTES_MAX: usize = 1 << 20;

/// Reusable memory for compression and decompression. It starts empty.
#[derive(Default)]
pub struct Scratch {
    pub(super) window: Window,
    pub(super) contexts: Contexts,
}

impl std::fmt::Debug for Scratch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Scratch").field("window_bytes", &self.window.buffer.len()).finish_non_exhaustive()
    }
}

impl Scratch {
    /// Creates an empty `Scratch`. It allocates nothing until the first compressed batch.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Releases buffers and contexts that have grown too large.
    pub(super) fn trim(&mut self) {
        self.window.clear();
        if self.window.buffer.len() > RETAINED_BYTES_MAX {
            self.window.buffer = Vec::new();
        }
        self.contexts.trim();
    }
}

/// A buffer of decompressed bytes that have not been read yet. It grows as data arrives, and never further
/// ahead of the data than the requested space.
#[derive(Default)]
pub(super) struct Window {
    buffer: Vec<u8>,
    start: usize,
    end: usize,
}

impl Window {
    pub(super) fn clear(&mut self) {
        self.start = 0;
        self.end = 0;
    }

    pub(super) fn unread(&self) -> &[u8] {
        &self.buffer[self.start..self.end]
    }

    pub(super) fn consume(&mut self, len: usize) {
        assert!(len <= self.end - self.start, "cannot consume more than the unread bytes");
        self.start += len;
    }

    /// Returns writable space for at least `len` bytes after the unread bytes.
    pub(super) fn space(&mut self, len: usize) -> &mut [u8] {
        if self.buffer.len() - self.end < len {
            self.buffer.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
            let needed = self.end + len;
            if self.buffer.len() < needed {
                self.buffer.resize(needed.max(self.end * 2), 0);
            }
        }
        &mut self.buffer[self.end..]
    }

    /// Marks the first `len` bytes of the writable space as filled.
    pub(super) fn commit(&mut self, len: usize) {
        assert!(len <= self.buffer.len() - self.end, "cannot commit more than the writable space");
        self.end += len;
    }
}
