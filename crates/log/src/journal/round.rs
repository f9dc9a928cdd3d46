//! The format of one round in the journal. A header is followed by one entry per partition, which holds the
//! topic ID, the partition index and the new batches.
//!
//! | header | bytes |
//! |---|---|
//! | magic `KCJ2` | 4 |
//! | CRC-32C of the rest of the round | 4 |
//! | generation of the half | 8 |
//! | number of the round within the half | 4 |
//! | size of the entries | 4 |
//! | rounds of this generation that had been flushed | 4 |
//! | rounds of the previous generation that had been flushed | 4 |
//!
//! | entry | bytes |
//! |---|---|
//! | topic ID | 16 |
//! | partition | 4 |
//! | size of the batches | 4 |
//! | batches, as stored in the segment | |
//!
//! The entries may end with zeros, which read as entries without batches. Version 1 has the magic `KCJ1`, and its header ends
//! after the size.

use bytes::{Buf, BufMut, Bytes};
use crc_fast::{CrcAlgorithm, checksum};
use klamm_protocol::ids::{PartitionIndex, TopicId, Uuid};

use super::buffer::AlignedBuffer;
use super::restore::JournaledBatches;
use crate::error::LogError;
use crate::flush::FlushJob;

/// The magic continues with the digit of the version.
const MAGIC_PREFIX: &[u8] = b"KCJ";
pub(super) const HEADER_BYTES: usize = 32;
const VERSION_1_HEADER_BYTES: usize = 24;
/// Version 1 ran at most this many flushes at a time, so a round proves the flush of the one that is this far behind it.
const VERSION_1_FLUSHES_MAX: u32 = 4;
const ENTRY_HEADER_BYTES: usize = 24;
/// The checksum covers everything after the magic and the checksum itself.
const CHECKED_FROM: usize = 8;

/// A buffer that collects the batches for one round of group commit. It is empty again once it has been written.
pub struct JournalRound {
    bytes: AlignedBuffer,
    /// The partition of each entry.
    keys: Vec<(TopicId, PartitionIndex)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Version {
    One = b'1' as isize,
    Two = b'2' as isize,
}

/// A round's place in the journal, and what had been flushed when it was written.
#[derive(Clone, Copy, Default)]
pub(super) struct RoundHeader {
    pub generation: u64,
    pub number: u32,
    pub flushed_count: u32,
    pub previous_flushed_count: u32,
}

/// A round that was read from the journal, with its size in the file.
pub(super) struct ParsedRound {
    pub header: RoundHeader,
    pub entries: Vec<(TopicId, PartitionIndex, Bytes)>,
    pub size_bytes: usize,
}

impl JournalRound {
    /// Creates an empty round.
    #[must_use]
    pub fn new() -> Self {
        Self { bytes: AlignedBuffer::zeroed(HEADER_BYTES), keys: Vec::new() }
    }

    /// Adds the batches that `job` would make durable. Returns `false`, and adds nothing, if a copy of the
    /// batches is not enough, because the job includes a new segment's directory entry or a new leader epoch, spans several
    /// segments or skips offsets.
    ///
    /// # Errors
    /// Fails if the segment cannot be read.
    pub fn add(
        &mut self,
        topic: TopicId,
        partition: PartitionIndex,
        job: &FlushJob,
    ) -> Result<bool, LogError> {
        let Some(count) = job.copy_bytes() else { return Ok(false) };
        let start = self.bytes.len();
        let copied = job.copy_new_batches(self.add_entry((topic, partition), count as usize));
        if !matches!(copied, Ok(true)) {
            self.bytes.truncate(start);
            self.keys.pop();
        }
        copied
    }

    /// Returns the size of the round without its padding.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the size of the buffer, which grows with the largest round.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.bytes.memory_bytes()
    }

    /// Adds batches that were read from a journal.
    pub(super) fn add_copies(&mut self, key: (TopicId, PartitionIndex), batches: &JournaledBatches) {
        let mut space = self.add_entry(key, batches.iter().map(Bytes::len).sum());
        batches.iter().for_each(|batch| space.put_slice(batch));
    }

    pub(super) fn pad(&mut self, block_bytes: usize) {
        let len = self.bytes.len();
        self.bytes.grow(len.next_multiple_of(block_bytes) - len).fill(0);
    }

    pub(super) fn keys(&self) -> &[(TopicId, PartitionIndex)] {
        &self.keys
    }

    pub(super) fn clear(&mut self) {
        self.bytes.truncate(HEADER_BYTES);
        self.keys.clear();
    }

    pub(super) fn finish(&mut self, header: RoundHeader) -> &[u8] {
        let bytes = &mut *self.bytes;
        let entries_bytes = u32::try_from(bytes.len() - HEADER_BYTES).unwrap_or(u32::MAX);
        let mut fields = &mut bytes[CHECKED_FROM..HEADER_BYTES];
        fields.put_u64(header.generation);
        fields.put_u32(header.number);
        fields.put_u32(entries_bytes);
        fields.put_u32(header.flushed_count);
        fields.put_u32(header.previous_flushed_count);

        let crc = checksum(CrcAlgorithm::Crc32Iscsi, &bytes[CHECKED_FROM..]) as u32;
        let mut fields = &mut bytes[..CHECKED_FROM];
        fields.put_slice(MAGIC_PREFIX);
        fields.put_u8(Version::Two as u8);
        fields.put_u32(crc);
        bytes
    }

    /// Adds an entry, and returns the space for its `count` bytes of batches.
    fn add_entry(&mut self, (topic, partition): (TopicId, PartitionIndex), count: usize) -> &mut [u8] {
        self.keys.push((topic, partition));
        let mut space = self.bytes.grow(ENTRY_HEADER_BYTES + count);
        space.put_u128(topic.0.0);
        space.put_i32(partition.0);
        space.put_u32(u32::try_from(count).expect("a segment is smaller than 4 GiB"));
        space
    }
}

impl Default for JournalRound {
    fn default() -> Self {
        Self::new()
    }
}

impl RoundHeader {
    /// Returns how many rounds of `generation` this round shows to have been flushed.
    pub(super) fn flushed_in(&self, generation: u64) -> u32 {
        match self.generation.checked_sub(generation) {
            Some(0) => self.flushed_count,
            Some(1) => self.previous_flushed_count,
            _ => 0,
        }
    }
}

impl Version {
    fn header_bytes(self) -> usize {
        match self {
            Self::One => VERSION_1_HEADER_BYTES,
            Self::Two => HEADER_BYTES,
        }
    }
}

/// Returns the digit of the version, if `bytes` start with the magic of any.
pub(super) fn version_digit(bytes: &[u8]) -> Option<u8> {
    bytes.strip_prefix(MAGIC_PREFIX)?.first().copied().filter(u8::is_ascii_digit)
}

/// Returns the header of the round at the start of `bytes`, without verifying its checksum.
pub(super) fn peek(bytes: &[u8], version: Version) -> Option<RoundHeader> {
    let fields = bytes.get(CHECKED_FROM..version.header_bytes());
    let mut fields = fields.filter(|_| version_digit(bytes) == Some(version as u8))?;
    let generation = fields.get_u64();
    let number = fields.get_u32();
    fields.advance(size_of::<u32>());

    let (flushed_count, previous_flushed_count) = match version {
        Version::One => (number.saturating_sub(VERSION_1_FLUSHES_MAX - 1), 0),
        Version::Two => (fields.get_u32(), fields.get_u32()),
    };
    Some(RoundHeader { generation, number, flushed_count, previous_flushed_count })
}

impl ParsedRound {
    /// Parses the round at the start of `bytes`. Returns `None` if no round starts there or if it is
    /// incomplete. The batches are copied, so that they do not keep the whole half in memory.
    pub(super) fn parse(bytes: &[u8], version: Version) -> Option<Self> {
        let header = peek(bytes, version)?;
        let crc = (&bytes[4..]).get_u32();
        let entries_bytes = usize::try_from((&bytes[20..]).get_u32()).ok()?;
        let size_bytes = version.header_bytes().checked_add(entries_bytes)?;
        if checksum(CrcAlgorithm::Crc32Iscsi, bytes.get(CHECKED_FROM..size_bytes)?) as u32 != crc {
            return None;
        }

        let mut rest = &bytes[version.header_bytes()..size_bytes];
        let mut entries = Vec::new();
        while rest.len() >= ENTRY_HEADER_BYTES {
            let topic = TopicId(Uuid(rest.get_u128()));
            let partition = PartitionIndex(rest.get_i32());
            let count = usize::try_from(rest.get_u32()).ok().filter(|count| *count <= rest.len())?;
            if count > 0 {
                entries.push((topic, partition, rest.copy_to_bytes(count)));
            }
        }
        Some(Self { header, entries, size_bytes })
    }
}
