//! Kafka's `.snapshot` files (`ProducerSnapshot` version 1), which hold the state of every producer at one
//! offset.
//!
//! A file contains `version: int16`, then `crc: uint32` (the CRC-32C of the rest), and then the entries. An
//! entry's timestamp is the producer's last append time. Kafka stores the record's own timestamp instead,
//! which expires a backfilling producer at the next startup.
//!
//! An entry has room for one batch, but a producer may retry any of its last five. Each of them therefore gets
//! an entry, oldest first. Kafka writes only the last one, and keeps only the last one when it reads the file.
//!
//! **Invariant:** a file that is truncated, corrupt or of another version is rejected as a whole, and the
//! reader falls back to an older snapshot.

use std::io;
use std::path::{Path, PathBuf};

use klamm_protocol::ids::{Offset, ProducerEpoch, ProducerId};
use klamm_protocol::records::crc32c;
use klamm_protocol::time::WallMs;
use klamm_util::sort::SharedSort;

use super::entry::{BatchMetadata, ProducerEntry};
use super::state::ProducerState;
use crate::disk::{Disk, OpenMode, write_all_at};
use crate::files::{self, SNAPSHOT};

const VERSION: i16 = 1;
const HEADER_BYTES: usize = 10;
const ENTRY_BYTES: usize = 46;
/// The size limit for a snapshot file. It allows more than twenty million entries.
const FILE_BYTES_MAX: u64 = 1 << 30;
/// With more producers than this, only the last batch of each is stored. The older batches thus add less than 20 MB.
const PRODUCERS_WITH_OLDER_BATCHES_MAX: usize = 100_000;
/// Stands in for the batch of a producer that has none in its epoch.
const NO_BATCH: BatchMetadata =
    BatchMetadata { last_sequence: -1, last_offset: Offset(-1), offset_delta: 0, timestamp: -1 };

/// Returns the path of the snapshot at `offset`.
pub(crate) fn snapshot_path(dir: &Path, offset: Offset) -> PathBuf {
    files::segment_file(dir, offset, SNAPSHOT)
}

/// Returns the offsets of all snapshots in a partition's directory, in ascending order.
pub(crate) fn list_snapshots(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<Offset>> {
    let entries = disk.list_dir(dir)?;
    let mut offsets: Vec<Offset> =
        entries.iter().filter_map(|entry| files::parse_base_offset(&entry.name, SNAPSHOT)).collect();
    offsets.shared_sort();
    Ok(offsets)
}

/// Writes `state` as the snapshot at `offset`, and syncs it only if `is_durable` is set. A snapshot that is
/// torn by a crash fails its CRC check and is skipped.
pub(crate) fn write_snapshot(
    disk: &dyn Disk,
    dir: &Path,
    offset: Offset,
    state: &ProducerState,
    is_durable: bool,
) -> io::Result<()> {
    let file = disk.open(&snapshot_path(dir, offset), OpenMode::Create)?;
    file.set_len(0)?;
    write_all_at(&*file, &encode(state), 0)?;
    if is_durable { file.sync_data() } else { Ok(()) }
}

/// Reads the producers from a snapshot. Returns `None` if the file is not intact.
pub(crate) fn read_snapshot(
    disk: &dyn Disk,
    path: &Path,
) -> io::Result<Option<Vec<(ProducerId, ProducerEntry)>>> {
    Ok(decode(&disk.read_file(path, FILE_BYTES_MAX)?))
}

/// Returns the contents of the snapshot at `offset`, if it can be read and is intact.
pub(crate) fn intact_snapshot(disk: &dyn Disk, dir: &Path, offset: Offset) -> Option<Vec<u8>> {
    disk.read_file(&snapshot_path(dir, offset), FILE_BYTES_MAX).ok().filter(|bytes| is_intact_snapshot(bytes))
}

pub(crate) fn is_intact_snapshot(bytes: &[u8]) -> bool {
    decode(bytes).is_some()
}

/// Returns a snapshot with only the open transactions of an intact one, without their producers' epochs and sequence numbers.
pub(crate) fn only_open_transactions(bytes: &[u8]) -> Vec<u8> {
    let mut state = ProducerState::default();
    for (id, old) in
        decode(bytes).into_iter().flatten().filter(|(_, old)| old.current_txn_first_offset.is_some())
    {
        let mut entry = ProducerEntry::default();
        entry.producer_epoch = ProducerEpoch(0);
        entry.coordinator_epoch = -1;
        entry.last_append = old.last_append;
        entry.current_txn_first_offset = old.current_txn_first_offset;
        state.restore(id, entry, None);
    }
    encode(&state)
}

pub(crate) fn open_transactions(bytes: &[u8]) -> Vec<Offset> {
    decode(bytes).iter().flatten().filter_map(|(_, entry)| entry.current_txn_first_offset).collect()
}

/// Returns whether any of the producers has written a transaction.
pub(crate) fn has_transactions(bytes: &[u8]) -> bool {
    let is_transactional =
        |entry: &ProducerEntry| entry.coordinator_epoch >= 0 || entry.current_txn_first_offset.is_some();
    decode(bytes).iter().flatten().any(|(_, entry)| is_transactional(entry))
}

pub(crate) fn encode(state: &ProducerState) -> Vec<u8> {
    let entries = state.iter().flat_map(|(id, entry)| {
        let batches = match entry.batches() {
            [] => &[NO_BATCH],
            [.., last] if state.len() > PRODUCERS_WITH_OLDER_BATCHES_MAX => std::slice::from_ref(last),
            all => all,
        };
        batches.iter().map(move |batch| (id, entry, batch))
    });

    let mut bytes = Vec::with_capacity(HEADER_BYTES + state.len() * ENTRY_BYTES);
    bytes.extend(VERSION.to_be_bytes());
    bytes.resize(HEADER_BYTES, 0);
    for (id, entry, batch) in entries {
        bytes.extend(id.0.to_be_bytes());
        bytes.extend(entry.producer_epoch.0.to_be_bytes());
        bytes.extend(batch.last_sequence.to_be_bytes());
        bytes.extend(batch.last_offset.0.to_be_bytes());
        bytes.extend(batch.offset_delta.to_be_bytes());
        bytes.extend(entry.last_append.0.to_be_bytes());
        bytes.extend(entry.coordinator_epoch.to_be_bytes());
        bytes.extend(entry.current_txn_first_offset.map_or(-1, |offset| offset.0).to_be_bytes());
    }

    let count = i32::try_from((bytes.len() - HEADER_BYTES) / ENTRY_BYTES).expect("the count fits in an i32");
    bytes[6..HEADER_BYTES].copy_from_slice(&count.to_be_bytes());
    let crc = crc32c(&bytes[6..]);
    bytes[2..6].copy_from_slice(&crc.to_be_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Option<Vec<(ProducerId, ProducerEntry)>> {
    let header = bytes.first_chunk::<HEADER_BYTES>()?;
    let crc = u32::from_be_bytes(header[2..6].try_into().expect("four bytes"));
    let count = usize::try_from(i32::from_be_bytes(header[6..10].try_into().expect("four bytes"))).ok()?;
    let (entries, rest) = bytes[HEADER_BYTES..].as_chunks::<ENTRY_BYTES>();
    let is_intact = header[..2] == VERSION.to_be_bytes()
        && crc == crc32c(&bytes[6..])
        && entries.len() == count
        && rest.is_empty();
    if !is_intact {
        return None;
    }

    let mut producers: Vec<(ProducerId, ProducerEntry)> = Vec::new();
    for (id, entry) in entries.iter().map(decode_entry) {
        match (producers.last_mut(), entry.batches()) {
            (Some((previous_id, previous)), [batch]) if *previous_id == id => previous.push_batch(*batch),
            _ => producers.push((id, entry)),
        }
    }
    Some(producers)
}

fn decode_entry(bytes: &[u8; ENTRY_BYTES]) -> (ProducerId, ProducerEntry) {
    let i64_at = |at: usize| i64::from_be_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
    let i32_at = |at: usize| i32::from_be_bytes(bytes[at..at + 4].try_into().expect("four bytes"));

    let last_sequence = i32_at(10);
    let last_offset = Offset(i64_at(14));
    let timestamp = i64_at(26);
    let first_offset = i64_at(38);

    let mut entry = ProducerEntry::default();
    entry.producer_epoch = ProducerEpoch(i16::from_be_bytes([bytes[8], bytes[9]]));
    entry.coordinator_epoch = i32_at(34);
    entry.last_timestamp = timestamp;
    entry.last_append = WallMs(timestamp);
    entry.current_txn_first_offset = (first_offset >= 0).then_some(Offset(first_offset));

    if last_offset.0 >= 0 {
        entry.push_batch(BatchMetadata { last_sequence, last_offset, offset_delta: i32_at(22), timestamp });
    }
    (ProducerId(i64_at(0)), entry)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemoryDisk;

    #[test]
    fn entries_round_trip_and_any_corruption_is_detected() {
        let disk = MemoryDisk::new();
        let dir = Path::new("/t-0");
        disk.create_dir_all(dir).unwrap();

        let mut state = ProducerState::default();
        let batch =
            BatchMetadata { last_sequence: 4, last_offset: Offset(9), offset_delta: 2, timestamp: 77 };
        let mut entry = ProducerEntry::default();
        entry.producer_epoch = ProducerEpoch(3);
        entry.coordinator_epoch = 5;
        entry.last_timestamp = 77;
        entry.last_append = WallMs(77);
        entry.current_txn_first_offset = Some(Offset(7));
        entry.push_batch(batch);
        entry.push_batch(BatchMetadata { last_sequence: 7, last_offset: Offset(12), ..batch });
        state.restore(ProducerId(1), entry, None);
        state.restore(ProducerId(2), ProducerEntry::default(), None);

        write_snapshot(&disk, dir, Offset(10), &state, true).unwrap();
        assert_eq!(list_snapshots(&disk, dir).unwrap(), [Offset(10)]);
        let path = snapshot_path(dir, Offset(10));
        let read = read_snapshot(&disk, &path).unwrap().unwrap();
        assert_eq!(read, state.iter().map(|(id, entry)| (id, *entry)).collect::<Vec<_>>());

        let intact = disk.read_file(&path, 1000).unwrap();
        for at in 0..intact.len() {
            let mut changed = intact.clone();
            changed[at] ^= 1;
            assert_eq!(decode(&changed), None, "byte {at}");
            assert_eq!(decode(&intact[..at]), None, "truncated at {at}");
        }
    }
}
