//! The format of one round in the journal. A header is followed by one entry per partition, which holds the
//! topic ID, the partition index and the new batches.
//!
//! | header | bytes |
//! |---|---|
//! | magic `KCJ1` | 4 |
//! | CRC-32C of the rest of the round | 4 |
//! | generation of the half | 8 |
//! | number of the round within the half | 4 |
//! | size of the entries | 4 |
//!
//! | entry | bytes |
//! |---|---|
//! | topic ID | 16 |
//! | partition | 4 |
//! | size of the batches | 4 |
//! | batches, as stored in the segment | |
//!
//! The entries may end with zeros, which read as entries without batches.

use bytes::{Buf, BufMut, Bytes};
use crc_fast::{CrcAlgorithm, checksum};
use klamm_protocol::ids::{PartitionIndex, TopicId, Uuid};

use super::buffer::AlignedBuffer;
use super::restore::JournaledBatches;
use crate::error::LogError;
use crate::flush::FlushJob;

const MAGIC: [u8; 4] = *b"KCJ1";
pub(super) const HEADER_BYTES: usize = 24;
const ENTRY_HEADER_BYTES: usize = 24;
/// The checksum covers everything after the magic and the checksum itself.
const CHECKED_FROM: usize = 8;

/// A buffer that collects the batches for one round of group commit. It is empty again once it has been written.
pub struct JournalRound {
    bytes: AlignedBuffer,
    /// The partition of each entry.
    keys: Vec<(TopicId, PartitionIndex)>,
}

/// A round that was read from the journal, with its size in the file.
pub(super) struct ParsedRound {
    pub generation: u64,
    pub number: u32,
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

    pub(super) fn finish(&mut self, generation: u64, number: u32) -> &[u8] {
        let bytes = &mut *self.bytes;
        let entries_bytes = u32::try_from(bytes.len() - HEADER_BYTES).unwrap_or(u32::MAX);
        bytes[8..16].copy_from_slice(&generation.to_be_bytes());
        bytes[16..20].copy_from_slice(&number.to_be_bytes());
        bytes[20..24].copy_from_slice(&entries_bytes.to_be_bytes());

        let crc = checksum(CrcAlgorithm::Crc32Iscsi, &bytes[CHECKED_FROM..]) as u32;
        bytes[..4].copy_from_slice(&MAGIC);
        bytes[4..8].copy_from_slice(&crc.to_be_bytes());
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

/// Returns the version of the round at the start of `bytes`, if it has another one than this module reads.
pub(super) fn other_version(bytes: &[u8]) -> Option<char> {
    let version = *bytes.strip_prefix(&MAGIC[..3])?.first()?;
    (version.is_ascii_digit() && version != MAGIC[3]).then_some(version.into())
}

/// Returns the generation and the number of the round at the start of `bytes`, going by its header alone.
pub(super) fn peek(bytes: &[u8]) -> Option<(u64, u32)> {
    let mut header = bytes.get(CHECKED_FROM..HEADER_BYTES).filter(|_| bytes.starts_with(&MAGIC))?;
    Some((header.get_u64(), header.get_u32()))
}

impl ParsedRound {
    /// Parses the round at the start of `bytes`. Returns `None` if no round starts there or if it is
    /// incomplete.
    pub(super) fn parse(bytes: &Bytes) -> Option<Self> {
        let mut header = bytes.get(..HEADER_BYTES)?;
        let magic = header.get_u32();
        let crc = header.get_u32();
        let generation = header.get_u64();
        let number = header.get_u32();
        let size_bytes = HEADER_BYTES.checked_add(usize::try_from(header.get_u32()).ok()?)?;
        let checked = bytes.get(CHECKED_FROM..size_bytes)?;
        if magic.to_be_bytes() != MAGIC || checksum(CrcAlgorithm::Crc32Iscsi, checked) as u32 != crc {
            return None;
        }
        let mut rest = bytes.slice(HEADER_BYTES..size_bytes);
        let mut entries = Vec::new();
        while rest.len() >= ENTRY_HEADER_BYTES {
            let topic = TopicId(Uuid(rest.get_u128()));
            let partition = PartitionIndex(rest.get_i32());
            let count = usize::try_from(rest.get_u32()).ok().filter(|count| *count <= rest.len())?;
            if count > 0 {
                entries.push((topic, partition, rest.split_to(count)));
            }
        }
        Some(Self { generation, number, entries, size_bytes })
    }
}
