//! The last page of each half of the journal, which names the generation whose rounds count. Raising it clears the half, without
//! a write to any round. A damaged round can therefore never be mistaken for a cleared one.
//!
//! The page has two copies of an empty round of that generation, in different sectors. Either is enough.

use super::buffer::AlignedBuffer;
use super::round::{HEADER_BYTES, JournalRound, ParsedRound, RoundHeader, Version};
use crate::disk::DIRECT_ALIGN_BYTES;

pub(super) const BYTES: usize = DIRECT_ALIGN_BYTES;
const COPY_POSITIONS: [usize; 2] = [0, BYTES / 2];

pub(super) fn build(generation: u64) -> AlignedBuffer {
    let mut round = JournalRound::new();
    let copy = round.finish(RoundHeader { generation, ..RoundHeader::default() });
    let mut page = AlignedBuffer::zeroed(BYTES);
    for position in COPY_POSITIONS {
        page[position..][..HEADER_BYTES].copy_from_slice(copy);
    }
    page
}

/// Returns the generation. If a crash has torn the page, the half was being cleared, so the higher one counts.
pub(super) fn parse(page: &[u8]) -> Option<u64> {
    let copy = |position| ParsedRound::parse(page.get(position..position + HEADER_BYTES)?, Version::Two);
    COPY_POSITIONS.into_iter().filter_map(copy).map(|round| round.header.generation).max()
}
