//! A connection's input buffer, which holds unhandled bytes and splits them into frames.
//!
//! **Invariants:**
//!
//! - A frame's declared length reserves no memory before bytes of that frame have arrived.
//! - An idle connection holds no buffer.
//! - Record bytes are slices of the buffer, and no slice outlives its request. Code that keeps data for
//!   longer must copy it.

use bytes::{Bytes, BytesMut};
use klamm_protocol::time::MonoMs;

use crate::request::CloseReason;
use crate::request::limits::memory::{MemoryBudget, MemoryClaim};
use crate::request::limits::unfinished::UnfinishedRequest;
use std::sync::Arc;

/// The buffer space for one read, if the previous turn received a lot of data.
const READ_BYTES: usize = 64 * 1024;
/// The buffer space for one read, if the previous turn received little. Many connections only ever send small
/// requests.
const READ_BYTES_MIN: usize = 4 * 1024;
/// Once [`READ_BYTES`] of a frame have arrived, space for the rest is allocated at once up to this size.
/// Beyond it, the buffer grows by doubling.
const WHOLE_FRAME_BYTES_MAX: usize = 1024 * 1024;
/// From this size on, another turn costs less than moving a frame to a larger buffer.
const LARGE_FRAME_BYTES_MIN: usize = 128 * 1024;
/// The buffer space that a connection gets even when the memory budget is exhausted.
const ALWAYS_GRANTED_BYTES: usize = 8 * 1024;
/// Leftover data up to this size is copied out of a larger buffer, so that the buffer can be freed.
const SMALL_REMAINDER_BYTES: usize = 4 * 1024;

/// The input buffer of a connection, with its claim on the request memory budget.
#[derive(Debug)]
pub(crate) struct InputBuffer {
    buffer: BytesMut,
    claim: MemoryClaim,
    frame_bytes_max: usize,
    /// The number of bytes returned as frames since the last [`Self::release_unused`].
    consumed_bytes: usize,
    /// The buffer space for the first read of the next turn.
    expected_bytes: usize,
}

impl InputBuffer {
    pub(crate) fn new(budget: Arc<MemoryBudget>, frame_bytes_max: usize) -> Self {
        Self {
            buffer: BytesMut::new(),
            claim: MemoryClaim::new(budget),
            frame_bytes_max,
            consumed_bytes: 0,
            expected_bytes: READ_BYTES_MIN,
        }
    }

    /// Returns the number of buffered bytes that have not been returned as frames.
    pub(crate) fn len(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the buffer with spare capacity for a read, or `None` while the memory budget is exhausted.
    pub(crate) fn read_buffer(&mut self) -> Option<&mut BytesMut> {
        let spare = self.buffer.capacity() - self.buffer.len();
        let missing = self.missing_bytes();
        if spare == 0
            || spare < missing.min(READ_BYTES / 4)
            || self.buffer.is_empty() && spare < self.expected_bytes / 4
        {
            let mut additional_bytes = self.growth_bytes();
            if !self.claim.resize(self.buffer.len() + additional_bytes) {
                if self.buffer.len() >= ALWAYS_GRANTED_BYTES {
                    return None;
                }
                additional_bytes = ALWAYS_GRANTED_BYTES;
                self.claim.force(self.buffer.len() + additional_bytes);
            }
            self.buffer.reserve(additional_bytes);
        }
        Some(&mut self.buffer)
    }

    /// Returns the number of bytes by which to grow the buffer for the next read.
    fn growth_bytes(&self) -> usize {
        match self.buffer.len() {
            0 => self.expected_bytes,
            1..READ_BYTES => READ_BYTES,
            len => self.missing_bytes().min(len.max(WHOLE_FRAME_BYTES_MAX)).max(READ_BYTES),
        }
    }

    /// Records the progress of the first buffered request, and returns whether the connection must still wait
    /// for memory.
    ///
    /// If [`Self::read_buffer`] got no memory, this overdraws the budget to grow the buffer, as far as the request is
    /// allowed to.
    pub(crate) fn report_progress(
        &mut self,
        request: &UnfinishedRequest,
        now: MonoMs,
        mut is_starved: bool,
    ) -> bool {
        if is_starved {
            let additional_bytes = self.growth_bytes();
            if self.claim.overdraw(self.buffer.len() + additional_bytes, request) {
                self.buffer.reserve(additional_bytes);
                is_starved = false;
            }
        }
        request.record_progress(now, self.buffer.len(), self.claim.bytes(), is_starved);
        is_starved
    }

    /// Returns whether the buffer holds an incomplete frame and is at least [`ALWAYS_GRANTED_BYTES`] in size.
    pub(crate) fn is_large_and_unfinished(&self) -> bool {
        self.buffer.capacity() >= ALWAYS_GRANTED_BYTES && !self.buffer.is_empty() && !self.has_frame()
    }

    /// Returns whether the memory claim exceeds [`ALWAYS_GRANTED_BYTES`].
    pub(crate) fn has_large_claim(&self) -> bool {
        self.claim.bytes() > ALWAYS_GRANTED_BYTES
    }

    /// Removes and returns the next complete frame, without its length prefix.
    pub(crate) fn next_frame(&mut self) -> Result<Option<Bytes>, CloseReason> {
        let Some(length) = self.declared_length()? else { return Ok(None) };
        if self.buffer.len() < 4 + length {
            return Ok(None);
        }
        let mut frame = self.buffer.split_to(4 + length).freeze();
        drop(frame.split_to(4));
        self.consumed_bytes += 4 + length;
        Ok(Some(frame))
    }

    /// Takes the memory claim for a frame that outlives the turn, because a slice keeps the whole buffer
    /// alive. The rest of the buffer gets a new claim.
    pub(crate) fn take_claim(&mut self) -> MemoryClaim {
        let taken = self.claim.take();
        self.claim.force(self.buffer.capacity());
        taken
    }

    /// Returns whether [`Self::next_frame`] would return a frame or an error.
    pub(crate) fn has_frame(&self) -> bool {
        match self.declared_length() {
            Ok(None) => false,
            Ok(Some(length)) => self.buffer.len() >= 4 + length,
            Err(_) => true,
        }
    }

    /// Returns whether a complete frame is waiting that is too large to be copied when the buffer grows.
    pub(crate) fn has_large_frame(&self) -> bool {
        matches!(self.declared_length(), Ok(Some(LARGE_FRAME_BYTES_MIN..))) && self.has_frame()
    }

    /// Releases the memory that the leftover data does not need. The connection calls this after a turn.
    pub(crate) fn release_unused(&mut self) {
        // A turn that only sends is no indication of future request sizes.
        if self.consumed_bytes > 0 {
            let twice = 2 * std::mem::take(&mut self.consumed_bytes).min(READ_BYTES);
            self.expected_bytes = twice.next_power_of_two().clamp(READ_BYTES_MIN, READ_BYTES);
        }
        if self.buffer.is_empty() {
            self.buffer = BytesMut::new();
            self.claim.resize(0);
        } else if self.buffer.len() <= SMALL_REMAINDER_BYTES && self.buffer.capacity() > 2 * self.buffer.len()
        {
            self.buffer = BytesMut::from(&self.buffer[..]);
            self.claim.resize(self.buffer.len());
        }
    }

    /// Releases the memory of handled frames before a long wait. Returns whether a large amount of data is
    /// still buffered.
    pub(crate) fn shrink(&mut self) -> bool {
        if self.claim.bytes() > 2 * (self.buffer.len() + READ_BYTES) {
            self.buffer = BytesMut::from(&self.buffer[..]);
            self.claim.resize(self.buffer.len());
        }
        self.buffer.len() >= ALWAYS_GRANTED_BYTES
    }

    fn declared_length(&self) -> Result<Option<usize>, CloseReason> {
        let Some(head) = self.buffer.first_chunk::<4>() else { return Ok(None) };
        let length = i32::from_be_bytes(*head);
        match usize::try_from(length) {
            Ok(bytes) if bytes <= self.frame_bytes_max => Ok(Some(bytes)),
            _ => Err(CloseReason::FrameLength(length)),
        }
    }

    /// Returns the number of bytes that are still missing from the first frame.
    pub(crate) fn missing_bytes(&self) -> usize {
        match self.declared_length() {
            Ok(Some(length)) => (4 + length).saturating_sub(self.buffer.len()),
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn input() -> InputBuffer {
        InputBuffer::new(MemoryBudget::new(10 << 20), 1 << 20)
    }

    fn feed(input: &mut InputBuffer, bytes: &[u8]) {
        let mut rest = bytes;
        while !rest.is_empty() {
            let buffer = input.read_buffer().expect("the budget has enough memory");
            let count = (buffer.capacity() - buffer.len()).min(rest.len());
            assert!(count > 0, "the buffer has no spare capacity");
            buffer.extend_from_slice(&rest[..count]);
            rest = &rest[count..];
        }
    }

    fn frame(length: usize) -> Vec<u8> {
        let mut bytes = i32::try_from(length).unwrap().to_be_bytes().to_vec();
        bytes.extend((0..length).map(|i| i as u8));
        bytes
    }

    #[test]
    fn frames_are_reassembled_however_the_stream_is_split() {
        let lengths = [0usize, 1, 5, 70_000, 300_000, 3];
        let stream: Vec<u8> = lengths.iter().flat_map(|length| frame(*length)).collect();
        for step in [1usize, 7, 4_096, 100_000, stream.len()] {
            let budget = MemoryBudget::new(10 << 20);
            let mut input = InputBuffer::new(budget.clone(), 1 << 20);
            let mut seen = Vec::new();
            for piece in stream.chunks(step) {
                feed(&mut input, piece);
                while let Some(frame) = input.next_frame().unwrap() {
                    seen.push(frame.len());
                }
                input.release_unused();
            }
            assert_eq!(seen, lengths, "step {step}");
            assert_eq!(input.len(), 0);
            assert_eq!(budget.used_bytes(), 0);
        }
    }

    #[test]
    fn a_taken_claim_lasts_until_it_is_dropped() {
        let budget = MemoryBudget::new(10 << 20);
        let mut input = InputBuffer::new(budget.clone(), 1 << 20);
        feed(&mut input, &frame(500_000));
        let kept = input.next_frame().unwrap().expect("the frame is complete");
        let claim = input.take_claim();
        input.release_unused();
        assert!(budget.used_bytes() >= kept.len(), "{}", budget.used_bytes());
        feed(&mut input, &frame(100));
        assert!(input.next_frame().unwrap().is_some());
        input.release_unused();
        assert!(budget.used_bytes() >= kept.len(), "{}", budget.used_bytes());
        drop((kept, claim));
        assert_eq!(budget.used_bytes(), 0);
    }

    #[test]
    fn an_invalid_length_closes_the_connection_without_reserving_memory() {
        for length in [-1i32, i32::MIN, i32::MAX, (1 << 20) + 1] {
            let mut input = input();
            feed(&mut input, &length.to_be_bytes());
            assert_eq!(input.next_frame(), Err(CloseReason::FrameLength(length)));
        }
    }

    #[test]
    fn the_buffer_size_follows_the_previous_turn() {
        let budget = MemoryBudget::new(10 << 20);
        let mut input = InputBuffer::new(budget.clone(), 1 << 20);
        let mut capacity_after = |lengths: &[usize]| {
            for length in lengths {
                feed(&mut input, &frame(*length));
                input.next_frame().unwrap().expect("the frame is complete");
            }
            input.release_unused();
            let capacity = input.read_buffer().expect("the budget has enough memory").capacity();
            input.release_unused();
            capacity
        };
        assert_eq!(capacity_after(&[]), READ_BYTES_MIN);
        assert_eq!(capacity_after(&[150; 3]), READ_BYTES_MIN);
        assert_eq!(capacity_after(&[10_000]), 32 * 1024);
        assert_eq!(capacity_after(&[100_000; 2]), READ_BYTES);
        assert_eq!(capacity_after(&[]), READ_BYTES, "a turn without input keeps the previous size");
        assert_eq!(capacity_after(&[150]), READ_BYTES_MIN);
        drop(input);
        assert_eq!(budget.used_bytes(), 0);
    }

    #[test]
    fn a_single_byte_does_not_pin_a_large_buffer() {
        let budget = MemoryBudget::new(10 << 20);
        let mut input = InputBuffer::new(budget.clone(), 1 << 20);
        feed(&mut input, &[0]);
        input.release_unused();
        assert!(input.buffer.capacity() <= 64, "{}", input.buffer.capacity());
        assert!(budget.used_bytes() <= 64);
    }

    #[test]
    fn an_exhausted_budget_stops_large_frames_but_not_small_ones() {
        let mut input = InputBuffer::new(MemoryBudget::new(10), 100_000);
        let stream = frame(90_000);
        let mut read = 0;
        while let Some(buffer) = input.read_buffer() {
            let count = (buffer.capacity() - buffer.len()).min(stream.len() - read);
            buffer.extend_from_slice(&stream[read..read + count]);
            read += count;
            assert!(read <= 32 * 1024, "the buffer kept growing although the budget is exhausted");
        }
        let mut small = InputBuffer::new(MemoryBudget::new(10), 100_000);
        feed(&mut small, &frame(1_000));
        assert!(small.next_frame().unwrap().is_some());
    }
}
