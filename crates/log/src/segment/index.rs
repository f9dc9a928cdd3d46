//! The offset index and the time index of a segment, in Kafka's file formats.
//!
//! An `.index` file has 8-byte entries: the *last* offset of a batch, relative to the segment's base offset,
//! and the position of that batch. A `.timeindex` file has 12-byte entries: the largest timestamp so far, and
//! the relative last offset of the batch that contains it. All fields are big-endian.
//!
//! The active segment keeps its indexes in memory. A closed segment's indexes are searched in their files
//! with a few small reads, and cost nothing until then. Nothing is memory-mapped.
//!
//! **Invariants:** an index entry is only a hint, and the scan over the batches determines the result (see
//! `log/tests/damaged_files.rs`). Entries in both indexes are strictly increasing, so an index ends at the
//! first entry that does not increase. An example is the zero-filled end that Kafka leaves when it is
//! killed.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::append_only::AppendOnly;
use super::lazy_file::LazyFile;
use crate::disk::{BlockingMode, Disk, DiskFileReader, OpenMode, read_full_at};

/// The size of an `.index` entry.
pub const OFFSET_ENTRY_BYTES: usize = 8;
/// The size of a `.timeindex` entry.
pub const TIME_ENTRY_BYTES: usize = 12;
/// The binary search in a file ends with a single read of at most this many entries.
const WINDOW_ENTRIES: u64 = 256;

/// An entry in an offset index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OffsetEntry {
    /// The last offset of a batch, relative to the segment's base offset.
    pub relative_offset: u32,
    /// The position of that batch in the segment file.
    pub position: u32,
}

/// An entry in a time index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeEntry {
    /// The largest timestamp in the segment up to and including the batch.
    pub timestamp: i64,
    /// The last offset of the batch that contains the timestamp, relative to the segment's base offset.
    pub relative_offset: u32,
}

/// The operations that both kinds of index entry support.
pub(crate) trait IndexEntry: Copy {
    const BYTES: usize;
    fn decode(bytes: &[u8]) -> Self;
    fn encode(&self, out: &mut Vec<u8>);
    /// Returns whether `next` is a valid successor of `self`.
    fn precedes(&self, next: &Self) -> bool;
    /// Returns whether all fields are zero, as in a zero-filled file.
    fn is_zero(&self) -> bool;
}

impl IndexEntry for OffsetEntry {
    const BYTES: usize = OFFSET_ENTRY_BYTES;

    fn decode(bytes: &[u8]) -> Self {
        Self { relative_offset: u32_at(bytes, 0), position: u32_at(bytes, 4) }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.relative_offset.to_be_bytes());
        out.extend_from_slice(&self.position.to_be_bytes());
    }

    fn precedes(&self, next: &Self) -> bool {
        self.relative_offset < next.relative_offset && self.position < next.position
    }

    fn is_zero(&self) -> bool {
        self.relative_offset == 0 && self.position == 0
    }
}

impl IndexEntry for TimeEntry {
    const BYTES: usize = TIME_ENTRY_BYTES;

    fn decode(bytes: &[u8]) -> Self {
        let timestamp = i64::from_be_bytes(bytes[..8].try_into().expect("slice should be eight bytes long"));
        Self { timestamp, relative_offset: u32_at(bytes, 8) }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.timestamp.to_be_bytes());
        out.extend_from_slice(&self.relative_offset.to_be_bytes());
    }

    fn precedes(&self, next: &Self) -> bool {
        self.timestamp < next.timestamp && self.relative_offset <= next.relative_offset
    }

    fn is_zero(&self) -> bool {
        self.timestamp == 0 && self.relative_offset == 0
    }
}

/// Decodes entries from an index file for as long as they increase. The rest of the file is ignored.
pub(crate) fn decode_valid_prefix<E: IndexEntry>(bytes: &[u8]) -> Vec<E> {
    let mut entries: Vec<E> = Vec::new();
    let mut chunks = bytes.chunks_exact(E::BYTES).map(E::decode).peekable();
    while let Some(entry) = chunks.next() {
        let follows = match entries.last() {
            Some(last) => last.precedes(&entry),
            None => !(entry.is_zero() && chunks.peek().is_some_and(E::is_zero)),
        };
        if !follows {
            break;
        }
        entries.push(entry);
    }
    entries
}

/// Searches the contents of an index file for the last entry for which `is_before` holds.
pub(crate) fn last_entry_where<E: IndexEntry>(bytes: &[u8], is_before: impl Fn(&E) -> bool) -> Option<E> {
    let mut candidates = 0..bytes.len() / E::BYTES;
    let mut found = None;
    while !candidates.is_empty() {
        let middle = candidates.start.midpoint(candidates.end);
        let entry = E::decode(&bytes[middle * E::BYTES..]);
        if !entry.is_zero() && is_before(&entry) {
            found = Some(entry);
            candidates.start = middle + 1;
        } else {
            candidates.end = middle;
        }
    }
    found
}

/// The offset index of a segment, in memory or in a file.
pub(crate) enum OffsetIndex {
    Memory(Box<AppendOnly>),
    File(IndexFile),
}

/// The time index of a segment, in memory or in a file.
pub(crate) enum TimeIndex {
    Memory { timestamps: Box<AppendOnly>, offsets: Box<AppendOnly> },
    File(IndexFile),
}

impl OffsetIndex {
    pub(crate) fn in_memory(entries: &[OffsetEntry]) -> Self {
        let list = AppendOnly::new();
        for entry in entries {
            list.push(pack(entry));
        }
        Self::Memory(Box::new(list))
    }

    /// Returns the last entry at or below `relative_offset`.
    pub(crate) fn floor(
        &self,
        relative_offset: u32,
        blocking_mode: BlockingMode,
    ) -> io::Result<Option<OffsetEntry>> {
        match self {
            Self::Memory(list) => {
                let after = list
                    .partition_point(list.len(), |packed| unpack(packed).relative_offset <= relative_offset);
                Ok(after.checked_sub(1).map(|index| unpack(list.get(index))))
            }
            Self::File(file) => file
                .last_before(|entry: &OffsetEntry| entry.relative_offset <= relative_offset, blocking_mode),
        }
    }

    /// Returns the last entry whose batch starts at or below `position`.
    pub(crate) fn floor_by_position(
        &self,
        position: u32,
        blocking_mode: BlockingMode,
    ) -> io::Result<Option<OffsetEntry>> {
        match self {
            Self::Memory(list) => {
                let after = list.partition_point(list.len(), |packed| unpack(packed).position <= position);
                Ok(after.checked_sub(1).map(|index| unpack(list.get(index))))
            }
            Self::File(file) => {
                file.last_before(|entry: &OffsetEntry| entry.position <= position, blocking_mode)
            }
        }
    }

    pub(crate) fn push(&self, entry: OffsetEntry) {
        match self {
            Self::Memory(list) => list.push(pack(&entry)),
            Self::File(_) => unreachable!("only the active segment grows, and its index is in memory"),
        }
    }

    /// Closes the index file if it has not been searched since the last call.
    pub(crate) fn close_if_idle(&self) {
        if let Self::File(file) = self {
            file.0.close_if_idle();
        }
    }

    /// Returns the entries from index `first` onwards. Returns nothing unless the index is in memory.
    pub(crate) fn entries_from(&self, first: usize) -> Vec<OffsetEntry> {
        match self {
            Self::Memory(list) => (first..list.len()).map(|index| unpack(list.get(index))).collect(),
            Self::File(_) => Vec::new(),
        }
    }
}

impl TimeIndex {
    pub(crate) fn in_memory(entries: &[TimeEntry]) -> Self {
        let index = Self::Memory { timestamps: Box::default(), offsets: Box::default() };
        for entry in entries {
            index.push(*entry);
        }
        index
    }

    /// Returns the last entry whose timestamp is at or below `timestamp`.
    pub(crate) fn floor(&self, timestamp: i64) -> io::Result<Option<TimeEntry>> {
        match self {
            Self::Memory { timestamps, offsets } => {
                let after = timestamps.partition_point(offsets.len(), |stored| stored as i64 <= timestamp);
                Ok(after.checked_sub(1).map(|index| self.in_memory_at(index)))
            }
            Self::File(file) => {
                file.last_before(|entry: &TimeEntry| entry.timestamp <= timestamp, BlockingMode::Blocking)
            }
        }
    }

    /// Closes the index file if it has not been searched since the last call.
    pub(crate) fn close_if_idle(&self) {
        if let Self::File(file) = self {
            file.0.close_if_idle();
        }
    }

    pub(crate) fn last(&self) -> io::Result<Option<TimeEntry>> {
        match self {
            Self::Memory { offsets, .. } => {
                Ok(offsets.len().checked_sub(1).map(|index| self.in_memory_at(index)))
            }
            Self::File(file) => file.last_before(|_: &TimeEntry| true, BlockingMode::Blocking),
        }
    }

    pub(crate) fn push(&self, entry: TimeEntry) {
        match self {
            Self::Memory { timestamps, offsets } => {
                // Readers use the length of `offsets`, so the timestamp must be pushed first.
                timestamps.push(entry.timestamp as u64);
                offsets.push(u64::from(entry.relative_offset));
            }
            Self::File(_) => unreachable!("only the active segment grows, and its index is in memory"),
        }
    }

    pub(crate) fn entries_from(&self, first: usize) -> Vec<TimeEntry> {
        match self {
            Self::Memory { offsets, .. } => {
                (first..offsets.len()).map(|index| self.in_memory_at(index)).collect()
            }
            Self::File(_) => Vec::new(),
        }
    }

    fn in_memory_at(&self, index: usize) -> TimeEntry {
        match self {
            Self::Memory { timestamps, offsets } => TimeEntry {
                timestamp: timestamps.get(index) as i64,
                relative_offset: offsets.get(index) as u32,
            },
            Self::File(_) => unreachable!("only called on an in-memory index"),
        }
    }
}

/// An index stored in a file, which is opened on demand.
pub(crate) struct IndexFile(LazyFile);

impl IndexFile {
    pub(crate) fn new(disk: Arc<dyn Disk>, path: PathBuf) -> Self {
        Self(LazyFile::new(disk, path, OpenMode::Read))
    }

    /// Returns the last entry that satisfies `is_before`, which must hold for a prefix of the entries. A
    /// zero-filled end sorts after all entries.
    fn last_before<E: IndexEntry>(
        &self,
        is_before: impl Fn(&E) -> bool,
        blocking_mode: BlockingMode,
    ) -> io::Result<Option<E>> {
        let file = match self.0.get_with_mode(blocking_mode) {
            Ok(file) => file,
            // Without an index, the scan starts at the beginning of the segment.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };

        let len_bytes = file.len()?;
        let file = DiskFileReader(&*file, blocking_mode);
        let is_in_prefix = |index: u64, entry: &E| (index == 0 || !entry.is_zero()) && is_before(entry);

        // Bisect with one read per entry, until the remaining entries fit into a single read.
        let mut low = 0;
        let mut high = len_bytes / E::BYTES as u64;
        let mut entry_buffer = [0; TIME_ENTRY_BYTES];
        let entry_buffer = &mut entry_buffer[..E::BYTES];
        while high - low > WINDOW_ENTRIES {
            let middle = low + (high - low) / 2;
            if read_full_at(&file, entry_buffer, middle * E::BYTES as u64)? < E::BYTES {
                high = middle;
            } else if is_in_prefix(middle, &E::decode(entry_buffer)) {
                low = middle;
            } else {
                high = middle;
            }
        }

        let mut window = [0; WINDOW_ENTRIES as usize * TIME_ENTRY_BYTES];
        let window = &mut window[..(high - low) as usize * E::BYTES];
        let read = read_full_at(&file, window, low * E::BYTES as u64)?;

        let mut entries = window[..read].chunks_exact(E::BYTES).map(E::decode).zip(low..);
        let mut last = None;
        for (entry, index) in &mut entries {
            if !is_in_prefix(index, &entry) {
                break;
            }
            last = Some(entry);
        }
        Ok(last)
    }
}

/// Writes `entries` after the `written` entries that the file already contains.
pub(crate) fn write_entries<E: IndexEntry>(
    disk: &dyn Disk,
    path: &Path,
    written: usize,
    entries: &[E],
) -> io::Result<()> {
    let file = disk.open(path, OpenMode::Create)?;
    let mut bytes = Vec::with_capacity(entries.len() * E::BYTES);
    for entry in entries {
        entry.encode(&mut bytes);
    }
    let start = (written * E::BYTES) as u64;
    crate::disk::write_all_at(&*file, &bytes, start)?;
    let len = start + bytes.len() as u64;
    if file.len()? == len { Ok(()) } else { file.set_len(len) }
}

fn pack(entry: &OffsetEntry) -> u64 {
    u64::from(entry.relative_offset) << 32 | u64::from(entry.position)
}

fn unpack(packed: u64) -> OffsetEntry {
    OffsetEntry { relative_offset: (packed >> 32) as u32, position: packed as u32 }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(bytes[at..at + 4].try_into().expect("slice should be four bytes long"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemoryDisk;
    use proptest::prelude::*;

    fn increasing_entries() -> impl Strategy<Value = Vec<OffsetEntry>> {
        proptest::collection::vec((1u32..50, 1u32..9000), 0..2000).prop_map(|steps| {
            let mut last = OffsetEntry { relative_offset: 0, position: 0 };
            let step = |(offset, position): (u32, u32)| {
                last.relative_offset += offset;
                last.position += position;
                last
            };
            steps.into_iter().map(step).collect()
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(40))]
        #[test]
        fn memory_and_file_lookups_match_a_linear_search(
            entries in increasing_entries(),
            zeros in 0usize..3000,
            targets in proptest::collection::vec(0u32..100_000, 1..20),
        ) {
            // A file of exactly eight zero bytes is one valid entry.
            prop_assume!(!entries.is_empty() || zeros != 1);
            let disk = MemoryDisk::new();
            let path = Path::new("/x.index");
            write_entries(&disk, path, 0, &entries).unwrap();
            disk.tamper(path, |bytes| bytes.extend(std::iter::repeat_n(0, zeros * 8))).unwrap();
            let memory = OffsetIndex::in_memory(&entries);
            let file = OffsetIndex::File(IndexFile::new(Arc::new(disk.clone()), path.to_owned()));
            for offset in targets {
                let naive = entries.iter().rev().find(|entry| entry.relative_offset <= offset).copied();
                prop_assert_eq!(memory.floor(offset, BlockingMode::Blocking).unwrap(), naive);
                prop_assert_eq!(file.floor(offset, BlockingMode::Blocking).unwrap().filter(|entry| !entry.is_zero()), naive);
                let naive = entries.iter().rev().find(|entry| entry.position <= offset).copied();
                prop_assert_eq!(memory.floor_by_position(offset, BlockingMode::Blocking).unwrap(), naive);
            }
            let read = disk.read_file(path, 1 << 20).unwrap();
            prop_assert_eq!(decode_valid_prefix::<OffsetEntry>(&read), entries);
        }
    }

    #[test]
    fn entry_encoding_matches_kafka() {
        let mut bytes = Vec::new();
        OffsetEntry { relative_offset: 5, position: 4100 }.encode(&mut bytes);
        assert_eq!(bytes, [0, 0, 0, 5, 0, 0, 0x10, 4]);
        bytes.clear();
        TimeEntry { timestamp: 1, relative_offset: 2 }.encode(&mut bytes);
        assert_eq!(bytes, [0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 2]);
    }

    #[test]
    fn time_index_finds_floor_entry_and_ignores_zero_end() {
        let entries = [(0i64, 0u32), (5, 3), (9, 7)]
            .map(|(timestamp, relative_offset)| TimeEntry { timestamp, relative_offset });
        let index = TimeIndex::in_memory(&entries);
        assert_eq!(index.floor(8).unwrap(), Some(entries[1]));
        assert_eq!(index.floor(-1).unwrap(), None);
        assert_eq!(index.last().unwrap(), Some(entries[2]));
        let mut bytes = Vec::new();
        for entry in &entries {
            entry.encode(&mut bytes);
        }
        bytes.extend([0; 36]);
        assert_eq!(decode_valid_prefix::<TimeEntry>(&bytes), entries);
        assert!(decode_valid_prefix::<TimeEntry>(&[0; 36]).is_empty());
    }
}
