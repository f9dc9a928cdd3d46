//! The list of a log's closed segments, with which a later process tells a lost file from a gap that compaction has left.
//!
//! Each entry has its own checksum, and is true by itself. The file is therefore extended or overwritten in place, and flushed with the
//! segments: a power cut can only lose entries.
//!
//! **Invariant:** an entry is removed durably before its segment is shortened or replaced. Entries below the log start offset
//! mean nothing, so retention does not update the list.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::Path;

use bytes::{Buf, BufMut};
use klamm_protocol::ids::Offset;
use klamm_protocol::records::crc32c;

use crate::disk::{Disk, OpenMode, write_all_at};
use crate::error::LogError;
use crate::files::{SEGMENT_LIST, remove_if_exists};

/// Two offsets, a size and a checksum.
const ENTRY_BYTES: usize = 24;
/// The size of a list with ten million segments.
const FILE_BYTES_MAX: u64 = 240_000_000;

/// A closed segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ListedSegment {
    pub(crate) base: Offset,
    /// The base offset of the next segment.
    pub(crate) end: Offset,
    pub(crate) size_bytes: u32,
}

impl ListedSegment {
    /// Returns the entry for a hole, whose size no file has.
    pub(crate) fn hole(offsets: Range<Offset>) -> Self {
        Self { base: offsets.start, end: offsets.end, size_bytes: u32::MAX }
    }

    pub(crate) fn is_hole(&self) -> bool {
        self.size_bytes == u32::MAX
    }
}

/// Returns the intact entries of the list in `dir`.
pub(crate) fn read(disk: &dyn Disk, dir: &Path) -> Result<Vec<ListedSegment>, LogError> {
    let path = dir.join(SEGMENT_LIST);
    match disk.read_file(&path, FILE_BYTES_MAX) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        read => Ok(decode(&read.map_err(LogError::io("read", &path))?)),
    }
}

/// Replaces the list, which may still have its old entries after a crash.
pub(crate) fn write(disk: &dyn Disk, dir: &Path, entries: &[ListedSegment]) -> io::Result<()> {
    let bytes = encode(entries);
    let file = disk.open(&dir.join(SEGMENT_LIST), OpenMode::Create)?;
    write_all_at(&*file, &bytes, 0)?;
    if file.len()? > bytes.len() as u64 {
        file.set_len(bytes.len() as u64)?;
    }
    Ok(())
}

/// Adds the last of `closed_count` segments. Returns false if the list must be replaced instead, because it lacks earlier
/// entries, or because half of them are for deleted segments.
pub(crate) fn append(
    disk: &dyn Disk,
    dir: &Path,
    entry: ListedSegment,
    closed_count: usize,
) -> io::Result<bool> {
    let file = disk.open(&dir.join(SEGMENT_LIST), OpenMode::Create)?;
    let len = file.len()? as usize;
    let may_extend = len.is_multiple_of(ENTRY_BYTES)
        && (closed_count - 1..2 * closed_count).contains(&(len / ENTRY_BYTES));
    if may_extend {
        write_all_at(&*file, &encode(&[entry]), len as u64)?;
    }
    Ok(may_extend)
}

/// Replaces the list so that no old entry can return.
pub(crate) fn write_durably(disk: &dyn Disk, dir: &Path, entries: &[ListedSegment]) -> Result<(), LogError> {
    let path = dir.join(SEGMENT_LIST);
    let written = write(disk, dir, entries).and_then(|()| disk.open(&path, OpenMode::Write)?.sync_data());
    written.map_err(LogError::io("write", &path))
}

/// Durably removes the list, which needs no disk space.
pub(crate) fn remove(disk: &dyn Disk, dir: &Path) -> Result<(), LogError> {
    remove_if_exists(disk, &dir.join(SEGMENT_LIST))?;
    disk.sync_dir(dir).map_err(LogError::io("sync", dir))
}

fn encode(entries: &[ListedSegment]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(entries.len() * ENTRY_BYTES);
    for entry in entries {
        let start = bytes.len();
        bytes.put_i64(entry.base.0);
        bytes.put_i64(entry.end.0);
        bytes.put_u32(entry.size_bytes);
        bytes.put_u32(crc32c(&bytes[start..]));
    }
    bytes
}

fn decode(bytes: &[u8]) -> Vec<ListedSegment> {
    let intact = bytes.as_chunks::<ENTRY_BYTES>().0.iter().filter_map(|bytes| {
        let mut bytes = bytes.as_slice();
        let crc = crc32c(&bytes[..ENTRY_BYTES - 4]);
        let entry = ListedSegment {
            base: Offset(bytes.get_i64()),
            end: Offset(bytes.get_i64()),
            size_bytes: bytes.get_u32(),
        };
        (bytes.get_u32() == crc).then_some(entry)
    });
    intact.collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_first_version_of_the_list_is_read() {
        let stored = b"\0\0\0\0\0\0\0\x64\0\0\0\0\0\0\0\xc8\0\0\x10\0\xd6\xae\xbd\xc2";
        assert_eq!(decode(stored), [ListedSegment { base: Offset(100), end: Offset(200), size_bytes: 4096 }]);
    }

    proptest! {
        #[test]
        fn damage_costs_only_the_entry_that_it_hits(
            fields in prop::collection::vec(any::<(i64, i64, u32)>(), 1..8),
            position: prop::sample::Index,
            flipped in 1..=u8::MAX,
            garbage in prop::collection::vec(any::<u8>(), 0..60),
        ) {
            let listed = |(base, end, size_bytes)| ListedSegment { base: Offset(base), end: Offset(end), size_bytes };
            let mut entries = Vec::from_iter(fields.into_iter().map(listed));
            let mut bytes = encode(&entries);
            let position = position.index(bytes.len());
            bytes[position] ^= flipped;
            bytes.extend(garbage);

            entries.remove(position / ENTRY_BYTES);
            prop_assert_eq!(decode(&bytes), entries);
        }
    }
}
