//! Fuzzes log recovery with arbitrary contents in a partition directory. Opening the log must not panic, hang
//! or use unbounded memory. If the log opens, it is read, appended to and closed, and must then reopen
//! without reporting any new problems.
//!
//! The input holds the options for opening the log, followed by edits to an intact log or an empty directory.
//! An edit overwrites bytes, or truncates, zero-extends, removes, renames or creates a file with any name. It
//! can also fix up a checksum so that the fuzzer can get past it. The input may add a commit journal with
//! anything that resembles copies of the log's batches.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use klamm_log::disk::{Disk, MemoryDisk, OpenMode, write_all_at};
use klamm_log::{
    AppendContext, AppendOrigin, JournaledBatches, Log, LogConfig, OpenLogOptions, ReadError, RecoveryReport,
    TransactionClaim, read_journal, trusted_batch,
};
use klamm_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, ProducerEpoch, ProducerId, TopicId, Uuid};
use klamm_protocol::records::{BATCH_HEADER_BYTES, BatchBuilder, BatchHeader};
use klamm_protocol::time::WallMs;

const DIR: &str = "/logs/t-0";
const NOW: WallMs = WallMs(1_000);
const PAGE_BYTES: usize = 4096;
const EDITS_MAX: usize = 16;
/// The limit on reads, which is more than the number of batches in any input.
const READS_MAX: usize = 100_000;
const SUFFIXES: [&str; 12] = [
    ".log",
    ".index",
    ".timeindex",
    ".txnindex",
    ".snapshot",
    ".log.swap",
    ".log.cleaned",
    ".index.swap",
    ".txnindex.swap",
    ".log.deleted",
    ".txnindex.cleaned",
    ".log.corrupt-0",
];
const NAMES: [&str; 3] = ["leader-epoch-checkpoint", "partition.metadata", "leader-epoch-checkpoint.tmp"];

/// Seeds for the open options: the flags, the recovery point and the log start offset, followed by the high
/// watermark or the journal if the flags call for one.
const OPEN_OPTION_SEEDS: [&[u8]; 7] = [
    &[0, 0, 0],
    &[1, 0, 0],
    &[2, 11, 3, 20],
    &[4, 37, 0],
    &[8, 22, 11],
    &[16, 11, 0, 2, 0, 0, 4, 0, 0],
    &[48, 11, 0, 2, 0, 0, 4, 0, 0, 0],
];
/// Seeds for edits: the kind of edit, the file (a suffix and a base offset, or one byte for a name), and the
/// arguments.
const EDIT_SEEDS: [&[u8]; 8] = [
    &[0, 0, 0, 0, 70, 2, 255, 255],
    &[1, 0, 11, 0, 23, 4, 0, 0, 0, 9, 7, 0, 11, 0],
    &[2, 0, 33, 1, 30],
    &[3, 1, 11, 0, 16],
    &[4, 0, 11],
    &[5, 0, 11, 5, 11],
    &[6, 120, 0, 8, b'0', b'\n', b'1', b'\n', b'3', b' ', b'5', b'\n'],
    &[6, 4, 22, 0, 4, 0, 1, 2, 3],
];
/// The segments of the intact log whose batches a journal may hold copies of.
const SEGMENTS: [&str; 3] =
    ["00000000000000000000.log", "00000000000000000011.log", "00000000000000000022.log"];

/// The unread part of the fuzz input.
struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn take(&mut self, count: usize) -> &'a [u8] {
        let (taken, rest) = self.0.split_at(count.min(self.0.len()));
        self.0 = rest;
        taken
    }

    fn byte(&mut self) -> u8 {
        self.take(1).first().copied().unwrap_or_default()
    }

    fn number(&mut self) -> usize {
        usize::from(self.byte()) << 8 | usize::from(self.byte())
    }

    /// Reads an offset that is usually within the log but occasionally arbitrary.
    fn offset(&mut self) -> i64 {
        match self.byte() {
            // Cover the whole range of offsets that is accepted from a checkpoint file.
            255 => self.take(8).iter().fold(0, |sum, byte| sum << 8 | i64::from(*byte)) & (i64::MAX >> 1),
            small => i64::from(small),
        }
    }

    fn name(&mut self, known: &[String]) -> String {
        let pick = |list: &[String], at: u8| list.get(usize::from(at) % list.len().max(1)).cloned();
        match self.byte() {
            kind @ 0..120 => {
                let suffix = SUFFIXES[usize::from(kind) % SUFFIXES.len()];
                format!("{:020}{suffix}", self.offset())
            }
            kind @ 120..160 => NAMES[usize::from(kind) % NAMES.len()].to_owned(),
            at @ 160..240 => pick(known, at).unwrap_or_else(|| "x".to_owned()),
            _ => {
                let count = usize::from(self.byte() % 40);
                let name = String::from_utf8_lossy(self.take(count)).replace(['/', '\0'], "_");
                if name.is_empty() || name == "." || name == ".." { "x".to_owned() } else { name }
            }
        }
    }
}

/// Runs one input, and panics if it violates an invariant.
pub fn run(data: &[u8]) {
    let mut input = Input(data);
    let flags = input.byte();
    let disk = if flags & 1 == 0 { intact_disk().fork() } else { empty_disk() };
    let open = OpenLogOptions {
        recovery_point: Offset(input.offset()),
        log_start: Offset(input.offset()),
        high_watermark: (flags & 2 != 0).then(|| Offset(input.offset())),
        was_clean: flags & 4 != 0,
        config: LogConfig { is_compacted: flags & 8 != 0, ..config() },
        ..options(&disk)
    };

    if flags & 16 != 0 {
        write_journal(&disk, &mut input, flags & 32 != 0);
    }
    for _ in 0..EDITS_MAX {
        if input.0.is_empty() {
            break;
        }
        edit(&disk, &mut input);
    }

    let mut journal = read_journal(&disk, Path::new("/logs")).unwrap_or_default().logs;
    let journaled = journal.remove(&(open.topic_id, PartitionIndex(0))).unwrap_or_default();
    let open = OpenLogOptions { journaled_batches: journaled, ..open };
    let Ok((log, first)) = Log::open(open.clone()) else {
        // The log was rejected. A second attempt must not panic or hang either.
        let _ = Log::open(open);
        return;
    };

    let mut corrupt_paths: BTreeSet<PathBuf> =
        first.corruptions.iter().map(|corruption| corruption.path.clone()).collect();
    read_all(&log, &mut corrupt_paths);
    let Some(end) = append_and_close(log, &mut corrupt_paths) else { return };

    for was_clean in [true, false] {
        let recovery_point = Offset(end);
        let reopen = OpenLogOptions { recovery_point, was_clean, high_watermark: None, ..open.clone() };
        let (log, report) = Log::open(reopen).expect("a log that was closed cleanly should reopen");
        check_reopen_report(&report, &corrupt_paths, open.log_start);
        assert_eq!(log.view().limits().end.offset.0, end, "the log end offset should not change");
        read_all(&log, &mut corrupt_paths);
    }
}

/// Returns each set of open options, alone and combined with each kind of edit.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    OPEN_OPTION_SEEDS
        .iter()
        .flat_map(|open_options| EDIT_SEEDS.map(|edit| [*open_options, edit].concat()))
        .chain(OPEN_OPTION_SEEDS.map(<[u8]>::to_vec))
        .collect()
}

fn config() -> LogConfig {
    LogConfig { segment_bytes: 1_500, index_interval_bytes: 250, ..LogConfig::default() }
}

fn options(disk: &MemoryDisk) -> OpenLogOptions {
    OpenLogOptions {
        disk: Arc::new(disk.clone()),
        dir: PathBuf::from(DIR),
        topic_id: TopicId(Uuid(5000)),
        config: config(),
        recovery_point: Offset(0),
        log_start: Offset(0),
        high_watermark: None,
        was_clean: true,
        journaled_batches: JournaledBatches::default(),
        now: NOW,
    }
}

fn empty_disk() -> MemoryDisk {
    let disk = MemoryDisk::new();
    disk.create_dir_all(Path::new(DIR)).expect("failed to create the log directory");
    disk
}

/// Returns a disk with a closed log that has a few segments, two leader epochs, producers and transactions.
fn intact_disk() -> &'static MemoryDisk {
    static INTACT: OnceLock<MemoryDisk> = OnceLock::new();
    INTACT.get_or_init(|| {
        let disk = MemoryDisk::new();
        let mut log = Log::create(options(&disk)).expect("failed to create the log");
        let mut sequence = 0;
        for n in 0..20 {
            let epoch = LeaderEpoch(n / 10);
            log.assign_leader_epoch(epoch).expect("failed to assign the leader epoch");

            let mut batch = BatchBuilder::new();
            if n % 3 == 1 {
                let producer_id = ProducerId(7);
                let producer_epoch = ProducerEpoch(0);
                let claim = TransactionClaim {
                    producer_id,
                    producer_epoch,
                    base_sequence: sequence,
                    bumps_epoch: false,
                };
                if let Some(ticket) =
                    log.begin_verification(&claim, NOW).expect("failed to begin transaction verification")
                {
                    log.confirm_verification(producer_id, producer_epoch, ticket);
                }
                batch = batch.producer(producer_id, producer_epoch, sequence).transactional();
                sequence += 2;
            }

            for record in 0..2 {
                batch.push(i64::from(n), Some(&[b'a' + record]), Some(&[b'v'; 90]), &[]);
            }
            let bytes = if n % 6 == 5 {
                let id = ProducerId(7);
                let epoch = ProducerEpoch(0);
                BatchBuilder::end_transaction_marker(n % 12 == 5, 0, id, epoch, 1).build()
            } else {
                batch.build()
            };
            append(&mut log, epoch, bytes).expect("failed to append the batch");
        }

        log.close().expect("failed to close the log");
        disk
    })
}

/// Writes a journal with one complete round. It holds part of a segment, with a few bytes changed by the
/// fuzzer.
fn write_journal(disk: &MemoryDisk, input: &mut Input<'_>, is_version_2: bool) {
    let segment = SEGMENTS[usize::from(input.byte()) % SEGMENTS.len()];
    let mut batches = disk.read_file(&Path::new(DIR).join(segment), 1 << 20).unwrap_or_default();
    batches.drain(..input.number().min(batches.len()));
    batches.truncate(input.number());
    for _ in 0..input.byte() % 4 {
        let at = input.number();
        if let Some(byte) = batches.get_mut(at) {
            *byte = input.byte();
        }
    }
    fix_crc(&mut batches, 0);

    let mut entry = 5000u128.to_be_bytes().to_vec();
    entry.extend(0i32.to_be_bytes());
    entry.extend(
        u32::try_from(batches.len()).expect("the length is limited by a 16-bit input value").to_be_bytes(),
    );
    entry.extend(batches);

    let mut half = journal_round(0, is_version_2.then_some(0), &entry);
    let mut trailer = Vec::new();
    if is_version_2 {
        // A second round proves that the first one was flushed.
        half.resize(half.len().next_multiple_of(PAGE_BYTES), 0);
        half.extend(journal_round(1, Some(1), &[]));
        half.resize(half.len().next_multiple_of(PAGE_BYTES), 0);
        trailer = journal_round(0, Some(0), &[]);
        trailer.resize(PAGE_BYTES, 0);
    }
    let empty_half = vec![0; half.len()];
    let mut journal = [&half[..], &trailer, &empty_half, &trailer].concat();
    for _ in 0..if is_version_2 { input.byte() % 4 } else { 0 } {
        let at = input.number() % journal.len();
        journal[at] = input.byte();
    }

    let file = disk
        .open(Path::new("/logs/klamm-commit-journal"), OpenMode::Create)
        .expect("failed to create the journal");
    write_all_at(&*file, &journal, 0).expect("failed to write the journal");
}

/// Returns a round of generation 1. Only version 2 has a count of flushed rounds.
fn journal_round(number: u32, flushed_count: Option<u32>, entries: &[u8]) -> Vec<u8> {
    let mut checksummed = 1u64.to_be_bytes().to_vec();
    checksummed.extend(number.to_be_bytes());
    checksummed.extend(
        u32::try_from(entries.len()).expect("the length is limited by a 16-bit input value").to_be_bytes(),
    );
    checksummed.extend(flushed_count.into_iter().flat_map(|count| [count, 0]).flat_map(u32::to_be_bytes));
    checksummed.extend(entries);
    let crc = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, &checksummed) as u32;
    let magic = if flushed_count.is_some() { b"KCJ2" } else { b"KCJ1" };
    [&magic[..], &crc.to_be_bytes(), &checksummed].concat()
}

fn append(log: &mut Log, leader_epoch: LeaderEpoch, bytes: bytes::Bytes) -> Result<(), String> {
    let context = AppendContext { now: NOW, leader_epoch, origin: AppendOrigin::Coordinator };
    let plan = log.plan(&context, &[trusted_batch(bytes).expect("the batch from the builder is valid")]);
    let result = log.write(plan).remove(0).map(drop).map_err(|error| error.to_string());
    log.view().raise_high_watermark_to_end();
    result
}

fn edit(disk: &MemoryDisk, input: &mut Input<'_>) {
    let names: Vec<String> = disk
        .list_dir(Path::new(DIR))
        .expect("failed to list the log directory")
        .into_iter()
        .map(|entry| entry.name)
        .collect();
    let kind = input.byte() % 8;
    let path = Path::new(DIR).join(input.name(&names));

    match kind {
        0 | 1 => {
            let at = input.number();
            let count = usize::from(input.byte() % 64);
            let bytes = input.take(count);
            let _ = disk.tamper(&path, |file| {
                let at = at.min(file.len());
                let end = (at + bytes.len()).min(file.len());
                file[at..end].copy_from_slice(&bytes[..end - at]);
            });
        }
        2 => {
            let len = input.number();
            let _ = disk.tamper(&path, |file| file.truncate(len));
        }
        3 => {
            let count = input.number();
            let _ = disk.tamper(&path, |file| file.resize(file.len() + count, 0));
        }
        4 => drop(disk.remove_file(&path)),
        5 => {
            let to = Path::new(DIR).join(input.name(&names));
            drop(disk.rename(&path, &to));
        }
        6 => {
            let count = input.number() % 2_048;
            let bytes = input.take(count);
            if let Ok(file) = disk.open(&path, OpenMode::Create) {
                file.set_len(0)
                    .and_then(|()| write_all_at(&*file, bytes, 0))
                    .expect("failed to write the file");
            }
        }
        _ => {
            let batch = input.byte();
            let _ = disk.tamper(&path, |file| fix_crc(file, batch));
        }
    }
}

/// Recomputes the CRC of the batch with the given index in `file`.
fn fix_crc(file: &mut [u8], batch_index: u8) {
    let mut at = 0;
    for n in 0..=batch_index {
        let Ok(mut header) = BatchHeader::parse(&file[at..]) else { return };
        let end = at + header.batch_bytes as usize;
        if end > file.len() || header.batch_bytes < BATCH_HEADER_BYTES as u32 {
            return;
        }
        if n == batch_index {
            header.crc = header.crc_of(&file[at + BATCH_HEADER_BYTES..end]);
            header.write_to(file[at..].first_chunk_mut().expect("a header was parsed"));
        }
        at = end;
    }
}

/// Reads the whole log like a consumer that skips quarantined ranges, and adds the corrupt files to
/// `corrupt_paths`.
fn read_all(log: &Log, corrupt_paths: &mut BTreeSet<PathBuf>) {
    let view = log.view();
    let limits = view.limits();
    let mut from = limits.log_start;
    let mut corruptions = Vec::new();

    for reads in 0.. {
        assert!(reads < READS_MAX, "reading does not terminate");
        match view.read_checked(from, limits.end, 4_096, true, &mut corruptions) {
            Ok(None) => break,
            Ok(Some(region)) => {
                let bytes = region.read().expect("the segment file should exist");
                let _ = view.aborted_transactions(from, &region, limits.end);
                let Ok(header) = BatchHeader::parse(&bytes) else { break };
                assert!(header.next_offset() > from, "a read should advance the offset");
                from = header.next_offset();
            }
            Err(ReadError::Quarantined { path, range }) => {
                corrupt_paths.insert(path);
                assert!(range.end_offset > from, "a quarantined range should end after the requested offset");
                from = range.end_offset;
            }
            Err(ReadError::Corrupt { path, .. }) => {
                corrupt_paths.insert(path);
                break;
            }
            Err(_) => break,
        }
    }

    corrupt_paths.extend(corruptions.into_iter().map(|corruption| corruption.path));
    for timestamp in [0, 7, i64::MAX] {
        let _ = view.offset_for_timestamp(timestamp, limits.end);
    }
}

/// Appends some batches and closes the log. Returns the log end offset, or `None` if the log reports an
/// error.
fn append_and_close(mut log: Log, corrupt_paths: &mut BTreeSet<PathBuf>) -> Option<i64> {
    let epoch = LeaderEpoch(log.view().latest_epoch().map_or(0, |epoch| epoch.0.saturating_add(1)));
    log.assign_leader_epoch(epoch).ok()?;
    for n in 0..12 {
        let mut batch = BatchBuilder::new();
        batch.push(n, Some(b"k"), Some(&[b'w'; 200]), &[]);
        append(&mut log, epoch, batch.build()).ok()?;
    }
    read_all(&log, corrupt_paths);
    let end = log.view().limits().end.offset.0;
    log.close().ok()?;
    Some(end)
}

fn check_reopen_report(report: &RecoveryReport, corrupt_paths: &BTreeSet<PathBuf>, log_start: Offset) {
    assert!(report.truncations.is_empty() && report.ignored_files.is_empty(), "{report:?}");
    // A segment that ended at the log start offset is removed once another segment follows it.
    let base = |path: &PathBuf| path.file_stem().and_then(|stem| stem.to_str()?.parse().ok());
    let is_below = |path: &PathBuf| base(path).is_some_and(|base: i64| base < log_start.0);
    assert!(report.leftovers.iter().all(is_below), "{report:?}");
    assert!(report.bad_snapshots.is_empty(), "{report:?}");
    let is_known = |corruption: &klamm_log::CorruptLocation| corrupt_paths.contains(&corruption.path);
    assert!(report.corruptions.iter().all(is_known), "{report:?} after {corrupt_paths:?}");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(disk: &MemoryDisk) -> Vec<(String, Vec<u8>)> {
        let read =
            |name: String| (name.clone(), disk.read_file(&Path::new(DIR).join(name), 1 << 20).unwrap());
        disk.list_dir(Path::new(DIR)).unwrap().into_iter().map(|entry| read(entry.name)).collect()
    }

    #[test]
    fn the_seeds_edit_files_of_the_intact_log() {
        let before = files(intact_disk());
        assert!(SEGMENTS.iter().all(|segment| before.iter().any(|(name, _)| name == segment)));
        for seed in EDIT_SEEDS {
            let disk = intact_disk().fork();
            edit(&disk, &mut Input(seed));
            assert!(files(&disk) != before, "{seed:?} changes nothing");
        }
    }
}
