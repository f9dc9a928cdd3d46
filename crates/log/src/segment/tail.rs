//! The tail of a segment: its last bytes, which are kept in memory until they fill an aligned piece.
//!
//! The page cache takes whole pieces for a fraction of the CPU time that small appends need. Readers see the tail as a part of
//! the file (see [`TailedFile`]), and every flush or truncation writes it first. A kill loses it, so only batches that no one
//! relies on before they are durable may stay here. The caller decides that.
//!
//! **Invariants:**
//!
//! - The tail lies within allocated space, so a full disk cannot reject it.
//! - The file has every byte before the tail.
//! - The lock is never held during I/O. An append and a flush may therefore both write the same bytes, which is harmless
//!   unless the file is truncated in between. A truncation must first write the tail under the log's flush lock.

use std::io::{self, IoSlice};
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use klamm_util::sync::Poison;

use crate::disk::{DiskFile, ReadAt, Residency, write_all_at, write_all_vectored_at};

/// Larger pieces save little more CPU time.
pub(crate) const PIECE_BYTES: u32 = 64 << 10;
/// The smallest piece of a simulation, which still holds a few batches.
const PIECE_BYTES_MIN: u32 = 512;
/// How many tails of a node may have memory at a time. That is 32 MiB.
const BUFFERS_MAX: usize = 512;
/// The most pieces that are allocated ahead of a segment's end. That is 4 MiB.
const ALLOCATED_PIECES_MAX: u64 = 64;
/// Nothing is allocated ahead unless this many pieces are free, which is 64 MiB. The last space belongs to records.
const FREE_PIECES_MIN: u64 = 1_024;

/// Limits the memory of a node's tails. A segment that gets none writes each append at once.
pub struct TailBudget {
    piece_bytes: u32,
    buffer_count: AtomicUsize,
}

impl TailBudget {
    /// Creates a budget whose pieces are smaller by `scale_down_factor`, which is 1 except in simulations.
    #[must_use]
    pub fn new(scale_down_factor: u32) -> Arc<Self> {
        let piece_bytes = (PIECE_BYTES / scale_down_factor).max(PIECE_BYTES_MIN);
        Arc::new(Self { piece_bytes, buffer_count: AtomicUsize::new(0) })
    }

    /// Returns the memory that tails have now.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.buffer_count.load(Ordering::Relaxed) as u64 * u64::from(self.piece_bytes)
    }

    fn has_room(&self) -> bool {
        self.buffer_count.load(Ordering::Relaxed) < BUFFERS_MAX
    }
}

/// The memory of one tail, which has room for a piece.
struct Buffer {
    bytes: Vec<u8>,
    budget: Arc<TailBudget>,
}

impl Buffer {
    fn new(budget: &Arc<TailBudget>) -> Self {
        budget.buffer_count.fetch_add(1, Ordering::Relaxed);
        Self { bytes: Vec::with_capacity(budget.piece_bytes as usize), budget: Arc::clone(budget) }
    }
}

impl Clone for Buffer {
    fn clone(&self) -> Self {
        let mut copy = Self::new(&self.budget);
        copy.bytes.extend_from_slice(&self.bytes);
        copy
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        self.budget.buffer_count.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The tail of one segment, which all handles of its file share. Only one thread appends at a time.
#[derive(Default)]
pub(crate) struct SegmentTail(Mutex<State>);

#[derive(Default)]
struct State {
    /// A thread that writes the bytes holds a reference. An append in the meantime continues in a copy.
    buffer: Option<Arc<Buffer>>,
    /// The position after the last append, and so after the buffer.
    end: u64,
    /// The end of the space that this process has allocated, or 0.
    allocated_end: u64,
    /// After a failed allocation, the position from which another is attempted.
    retry_at: u64,
    /// The bytes that could have stayed in the tail since the last [`SegmentTail::review`].
    recent_bytes: u64,
}

impl State {
    fn bytes(&self) -> &[u8] {
        self.buffer.as_ref().map_or(&[], |buffer| &buffer.bytes)
    }

    /// Returns the position of the first byte that the file may lack.
    fn start(&self) -> u64 {
        if self.bytes().is_empty() { u64::MAX } else { self.end - self.bytes().len() as u64 }
    }

    /// Returns whether the buffer can take `len_bytes` without completing its piece.
    fn fits(&self, len_bytes: u64) -> bool {
        self.buffer.as_ref().is_some_and(|buffer| {
            let piece_bytes = u64::from(buffer.budget.piece_bytes);
            self.end % piece_bytes + len_bytes < piece_bytes && self.end + len_bytes <= self.allocated_end
        })
    }

    /// Drops the bytes before `position`, which the file has now.
    fn mark_written(&mut self, position: u64) {
        let count = position.saturating_sub(self.start()).min(self.bytes().len() as u64);
        if let Some(buffer) = self.buffer.as_mut().filter(|_| count > 0) {
            Arc::make_mut(buffer).bytes.drain(..count as usize);
        }
    }
}

impl SegmentTail {
    /// Returns whether [`SegmentTail::copy`] would take this many bytes.
    pub(crate) fn fits(&self, len_bytes: u64) -> bool {
        self.lock().fits(len_bytes)
    }

    /// Appends `parts` at `position` if that needs no I/O, and returns whether it has.
    pub(crate) fn copy<'a>(&self, parts: impl Iterator<Item = &'a [u8]> + Clone, position: u64) -> bool {
        let len_bytes = parts.clone().map(|part| part.len() as u64).sum();
        let mut state = self.lock();
        let fits = state.fits(len_bytes);
        if let Some(buffer) = state.buffer.as_mut().filter(|_| fits) {
            let bytes = &mut Arc::make_mut(buffer).bytes;
            parts.for_each(|part| bytes.extend_from_slice(part));
            assert_eq!(position, state.end, "appends are consecutive");
            state.end += len_bytes;
            state.recent_bytes += len_bytes;
        }
        fits
    }

    /// Appends `slices` at `position`. With a budget, the bytes after the last complete piece may stay in memory.
    ///
    /// After a failure, the tail is unchanged, and the file may have a part of `slices`.
    pub(crate) fn append(
        &self,
        file: &dyn DiskFile,
        slices: &[IoSlice<'_>],
        position: u64,
        budget: Option<&Arc<TailBudget>>,
        available_bytes: impl FnOnce() -> u64,
    ) -> io::Result<()> {
        let end = position + slices.iter().map(|slice| slice.len() as u64).sum::<u64>();
        let budget = budget.filter(|budget| self.make_room(file, position..end, budget, available_bytes));
        let written_end =
            budget.map_or(end, |budget| end - end % u64::from(budget.piece_bytes)).max(position);
        let written_bytes = (written_end - position) as usize;

        if written_bytes > 0 {
            let buffer = self.lock().buffer.clone();
            let earlier = buffer.as_ref().map_or(&[][..], |buffer| &buffer.bytes);
            let mut parts = Vec::with_capacity(slices.len() + 1);
            parts.push(IoSlice::new(earlier));
            parts.extend(split(slices, written_bytes).map(|(front, _)| IoSlice::new(front)));
            write_all_vectored_at(file, &mut parts, position - earlier.len() as u64)?;
        }

        let mut state = self.lock();
        assert!(state.bytes().is_empty() || state.end == position, "appends are consecutive");
        if let Some(budget) = budget {
            let buffer = Arc::make_mut(state.buffer.get_or_insert_with(|| Arc::new(Buffer::new(budget))));
            if written_bytes > 0 {
                buffer.bytes.clear();
            }
            split(slices, written_bytes).for_each(|(_, back)| buffer.bytes.extend_from_slice(back));
        } else {
            state.buffer = None;
        }
        state.end = end;
        Ok(())
    }

    /// Writes the tail to the file, and frees its memory unless an append has added to it since.
    pub(crate) fn write(&self, file: &dyn DiskFile) -> io::Result<()> {
        let state = self.lock();
        let (Some(buffer), end) = (state.buffer.clone(), state.end) else { return Ok(()) };
        drop(state);
        write_all_at(file, &buffer.bytes, end - buffer.bytes.len() as u64)?;
        drop(buffer);

        let mut state = self.lock();
        state.mark_written(end);
        if state.bytes().is_empty() {
            state.buffer = None;
        }
        Ok(())
    }

    /// Returns the position from which the file may lack bytes, or `u64::MAX` if it has all.
    pub(crate) fn start(&self) -> u64 {
        self.lock().start()
    }

    /// Returns whether bytes may have stayed in memory since the space was last released.
    pub(crate) fn is_in_use(&self) -> bool {
        self.lock().allocated_end > 0
    }

    /// Records that the allocated space is about to be freed. The tail must have been written.
    pub(crate) fn forget_space(&self) {
        let mut state = self.lock();
        assert!(state.buffer.is_none(), "a tail lies within allocated space");
        state.allocated_end = 0;
    }

    /// Returns whether the spare space should be released, because it is more than was appended since the last call.
    pub(crate) fn review(&self) -> bool {
        let mut state = self.lock();
        std::mem::take(&mut state.recent_bytes) < state.allocated_end.saturating_sub(state.end)
    }

    /// Returns whether the tail may hold the end of this append, and allocates disk space for that.
    fn make_room(
        &self,
        file: &dyn DiskFile,
        append: std::ops::Range<u64>,
        budget: &TailBudget,
        available_bytes: impl FnOnce() -> u64,
    ) -> bool {
        let piece_bytes = u64::from(budget.piece_bytes);
        let mut state = self.lock();
        state.recent_bytes += append.end - append.start;
        if state.buffer.is_none() && !budget.has_room() {
            return false;
        }
        if append.end <= state.allocated_end {
            return true;
        }

        // The recent appends predict the next ones, so a quiet partition gets no space.
        let ahead_bytes = state.recent_bytes.min(ALLOCATED_PIECES_MAX * piece_bytes);
        if ahead_bytes < piece_bytes || append.end < state.retry_at {
            return false;
        }
        drop(state);

        let allocated_end = (append.end + ahead_bytes) / piece_bytes * piece_bytes;
        let is_allocated = available_bytes() >= FREE_PIECES_MIN * piece_bytes
            && file.allocate(append.start, allocated_end - append.start).is_ok();
        let mut state = self.lock();
        if is_allocated {
            state.allocated_end = allocated_end;
        } else {
            state.retry_at = allocated_end;
        }
        is_allocated
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unpoisoned()
    }
}

/// Splits each slice into its parts before and after the first `front_bytes` of all slices.
fn split<'a>(
    slices: &'a [IoSlice<'_>],
    mut front_bytes: usize,
) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
    slices.iter().map(move |slice| {
        let (front, back) = slice.split_at(front_bytes.min(slice.len()));
        front_bytes -= front.len();
        (front, back)
    })
}

/// A handle of a segment's file that includes the tail.
pub(super) struct TailedFile {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) tail: Arc<SegmentTail>,
}

impl TailedFile {
    /// Reads the bytes before the tail with `read_file`, and the others from memory.
    fn read(
        &self,
        buf: &mut [u8],
        position: u64,
        read_file: impl FnOnce(&mut [u8]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let state = self.tail.lock();
        let start = state.start();
        let (front, back) = buf.split_at_mut(start.saturating_sub(position).min(buf.len() as u64) as usize);
        let bytes = state.bytes().get(position.saturating_sub(start) as usize..).unwrap_or_default();
        let back_count = bytes.len().min(back.len());
        back[..back_count].copy_from_slice(&bytes[..back_count]);
        drop(state);

        let front_count = if front.is_empty() { 0 } else { read_file(front)? };
        Ok(if front_count == front.len() { front_count + back_count } else { front_count })
    }
}

impl ReadAt for TailedFile {
    fn read_at(&self, buf: &mut [u8], position: u64) -> io::Result<usize> {
        self.read(buf, position, |front| self.file.read_at(front, position))
    }
}

impl DiskFile for TailedFile {
    fn read_at_nonblocking(&self, buf: &mut [u8], position: u64) -> io::Result<usize> {
        self.read(buf, position, |front| self.file.read_at_nonblocking(front, position))
    }

    fn read_direct(&self, buf: &mut [u8], position: u64) -> io::Result<usize> {
        if position + buf.len() as u64 > self.tail.start() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        self.file.read_direct(buf, position)
    }

    fn write_vectored_at(&self, slices: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        self.file.write_vectored_at(slices, position)
    }

    fn allocate(&self, position: u64, len_bytes: u64) -> io::Result<()> {
        self.file.allocate(position, len_bytes)
    }

    fn release_spare_space(&self) -> io::Result<()> {
        self.file.release_spare_space()
    }

    fn write_out(&self, position: u64, len_bytes: u64) -> io::Result<()> {
        self.file.write_out(position, len_bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.tail.write(&*self.file)?;
        self.file.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.tail.write(&*self.file)?;
        self.file.sync_all()
    }

    fn set_len(&self, len_bytes: u64) -> io::Result<()> {
        self.tail.write(&*self.file)?;
        self.tail.forget_space();
        self.file.set_len(len_bytes)
    }

    fn len(&self) -> io::Result<u64> {
        let tail_end =
            Some(self.tail.lock()).filter(|state| !state.bytes().is_empty()).map(|state| state.end);
        Ok(self.file.len()?.max(tail_end.unwrap_or(0)))
    }

    fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.file.fd()
    }

    fn residency(&self, position: u64, len_bytes: u64) -> Residency {
        self.file.residency(position, len_bytes.min(self.tail.start().saturating_sub(position)))
    }

    fn is_uncached(&self, position: u64, len_bytes: u64) -> bool {
        position + len_bytes <= self.tail.start() && self.file.is_uncached(position, len_bytes)
    }

    fn evict_clean_pages(&self, position: u64, len_bytes: u64) -> io::Result<()> {
        self.file.evict_clean_pages(position, len_bytes)
    }
}
