//! Tests that recovery restores from the commit journal exactly the batches that the segments have lost.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::assert_matches;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::support::{EPOCH, NOW, append, create, open_params, plain_batch, small_config};
use klamm_log::disk::{Disk, DiskOperation, Fault, MemoryDisk, OpenMode, RealDisk, write_all_at};
use klamm_log::{
    AppendContext, AppendOrigin, CommitJournal, JournalRound, JournaledBatches, LeaderEpochs, Log, LogConfig,
    LogError, OpenLogOptions, read_journal, remove_journal, rewrite_journal,
};
use klamm_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, TopicId, Uuid};
use klamm_protocol::time::MonoMs;
use proptest::prelude::*;

const TOPIC: TopicId = TopicId(Uuid(5000));
const PARTITION: PartitionIndex = PartitionIndex(0);
const HALF_BYTES: u32 = 4_096;
/// The size of a round with one batch.
const ROUND_BYTES: usize = 256;

fn log_dir() -> &'static Path {
    Path::new("/logs")
}

fn config() -> LogConfig {
    LogConfig { segment_bytes: 1 << 20, defers_epochs: true, ..small_config() }
}

/// Creates a log with one flushed record, and a journal in its log directory.
fn log_with_journal(disk: &MemoryDisk) -> (Log, CommitJournal) {
    let mut log = create(disk, config());
    append(&mut log, &[plain_batch(&[1])]);
    log.flush().unwrap();
    disk.sync_dir(Path::new("/")).unwrap();
    (log, CommitJournal::create(disk, log_dir(), HALF_BYTES, 7).unwrap())
}

/// Commits through the journal. Returns `false` if the log needs a real flush or the journal is full.
fn commit(log: &mut Log, journal: &CommitJournal) -> bool {
    let job = log.begin_flush().unwrap();
    let mut round = JournalRound::new();
    let is_written = round.add(TOPIC, PARTITION, &job).unwrap() && journal.write(&mut round, ());
    if is_written {
        journal.flush(0).unwrap();
        job.finish_journaled().unwrap();
    }
    is_written
}

fn journaled_batches(disk: &MemoryDisk) -> JournaledBatches {
    read_journal(disk, log_dir()).unwrap().logs.remove(&(TOPIC, PARTITION)).unwrap_or_default()
}

/// Recovers the log, and returns its end offset and the number of batches restored from the journal.
fn recover(disk: &MemoryDisk, recovery_point: Offset) -> (i64, u64) {
    let journaled = journaled_batches(disk);
    let open = OpenLogOptions {
        was_clean: false,
        recovery_point,
        journaled_batches: journaled,
        ..open_params(disk, config())
    };
    let (log, report) = Log::open(open).unwrap();
    assert!(report.corruptions.is_empty(), "{report:?}");
    (log.view().limits().end.offset.0, report.restored_batches)
}

#[test]
fn journaled_batches_survive_any_loss_in_the_segment() {
    let disk = MemoryDisk::new();
    let (mut log, journal) = log_with_journal(&disk);
    for timestamp in 2..12 {
        append(&mut log, &[plain_batch(&[timestamp, timestamp])]);
        assert!(commit(&mut log, &journal));
    }
    let limits = log.view().limits();
    assert_eq!((limits.flushed.offset, limits.durable.offset), (Offset(1), Offset(21)));
    // These two are never committed, so they may be lost.
    append(&mut log, &[plain_batch(&[12]), plain_batch(&[13])]);
    let mut restored = 0;
    for seed in 0..200 {
        let (end, count) = recover(&disk.after_power_cut(seed), Offset(1));
        assert!((21..=23).contains(&end), "seed {seed}: the log ends at {end}");
        restored += count;
    }
    assert!(restored > 200, "the power cuts lost too few batches to test recovery: {restored}");
}

#[test]
fn recovery_restores_nothing_if_the_segment_is_complete() {
    let disk = MemoryDisk::new();
    let (mut log, journal) = log_with_journal(&disk);
    append(&mut log, &[plain_batch(&[2])]);
    assert!(commit(&mut log, &journal));
    append(&mut log, &[plain_batch(&[3])]);
    drop(log);
    assert_eq!(recover(&disk, Offset(1)), (3, 0), "a kill should lose no data");
}

/// After a failed flush, the page cache still serves the unwritten data and treats it as clean.
#[test]
fn journaled_batches_survive_a_failed_segment_flush_and_a_restart() {
    let disk = MemoryDisk::new();
    let (mut log, journal) = log_with_journal(&disk);
    append(&mut log, &[plain_batch(&[2]), plain_batch(&[3])]);
    assert!(commit(&mut log, &journal));
    disk.inject(Fault::Sync(ErrorKind::Other));
    assert!(log.flush().is_err());
    drop(log);
    assert_eq!(recover(&disk, Offset(1)), (3, 0));
    remove_journal(&disk, log_dir()).unwrap();
    for seed in 0..20 {
        assert_eq!(recover(&disk.after_power_cut(seed), Offset(1)), (3, 0));
    }
}

#[test]
fn journal_half_has_a_fixed_capacity_and_is_ignored_once_cleared() {
    let disk = MemoryDisk::new();
    let (mut log, journal) = log_with_journal(&disk);
    let mut count = 0;
    loop {
        append(&mut log, &[plain_batch(&[2])]);
        if !commit(&mut log, &journal) {
            break;
        }
        count += 1;
    }
    assert!(journal.free_bytes() < HALF_BYTES / 4 && count > 10, "{count}");

    let full = journal.switch_half();
    assert!(commit(&mut log, &journal), "the other half should be empty");
    log.flush().unwrap();
    let both_halves = read_journal(&disk, log_dir()).unwrap().logs;
    assert_eq!(both_halves.len(), 1);

    journal.clear(&full).unwrap();
    journal.clear(&journal.switch_half()).unwrap();
    assert!(read_journal(&disk, log_dir()).unwrap().logs.is_empty());

    // Reusing a half must not revive the remains of its previous contents.
    append(&mut log, &[plain_batch(&[3])]);
    assert!(commit(&mut log, &journal));
    let limits = log.view().limits();
    let lost = disk.after_power_cut(0);
    assert_eq!(recover(&lost, limits.flushed.offset).0, limits.durable.offset.0);

    remove_journal(&disk, log_dir()).unwrap();
    remove_journal(&disk, log_dir()).unwrap();
    assert!(read_journal(&disk, log_dir()).unwrap().logs.is_empty());
}

#[test]
fn journal_cannot_replace_a_flush_after_a_roll_or_a_failed_write() {
    let disk = MemoryDisk::new();
    let (mut log, journal) = log_with_journal(&disk);
    append(&mut log, &[plain_batch(&[2])]);
    assert!(commit(&mut log, &journal));
    // Only one of the next two batches fits. It is truncated again, but may already be on the device.
    let two = [plain_batch(&[3]), plain_batch(&[4])];
    disk.set_capacity_bytes(Some(disk.used_bytes() + two[0].bytes.len() as u64 + 20));
    assert!(append(&mut log, &two).iter().all(Result::is_err));
    disk.set_capacity_bytes(None);
    append(&mut log, &[plain_batch(&[5, 5, 5])]);
    assert!(!commit(&mut log, &journal), "recovery could find the truncated batch instead");
    log.flush().unwrap();
    append(&mut log, &[plain_batch(&[6])]);
    assert!(commit(&mut log, &journal));
    assert!(log.roll_if_due(klamm_protocol::time::WallMs(i64::MAX)).unwrap());
    append(&mut log, &[plain_batch(&[7])]);
    assert!(!commit(&mut log, &journal), "the new segment's directory entry has not been flushed");
    log.flush().unwrap();
    append(&mut log, &[plain_batch(&[8])]);
    assert!(commit(&mut log, &journal));
}

#[test]
fn journaled_batches_of_an_older_epoch_are_not_restored_after_a_newer_epoch() {
    let disk = MemoryDisk::new();
    let (mut log, journal) = log_with_journal(&disk);
    for timestamp in 2..6 {
        append(&mut log, &[plain_batch(&[timestamp])]);
    }
    assert!(commit(&mut log, &journal));
    // Simulate a broker without journal support that started after a power cut and lost those batches.
    log.truncate_to(Offset(2), NOW).unwrap();
    let later = LeaderEpoch(EPOCH.0 + 1);
    log.assign_leader_epoch(later).unwrap();
    let context = AppendContext { now: NOW, leader_epoch: later, origin: AppendOrigin::Client };
    let plan = log.plan(&context, &[plain_batch(&[9])]);
    assert!(log.write(plan)[0].is_ok());
    log.flush().unwrap();
    drop(log);
    assert_eq!(recover(&disk, Offset(1)), (3, 0));
}

fn journal_path() -> PathBuf {
    log_dir().join(klamm_log::JOURNAL)
}

/// Returns the positions of the rounds that have batches.
fn round_starts(disk: &MemoryDisk) -> Vec<usize> {
    let bytes = disk.read_file(&journal_path(), u64::MAX).unwrap();
    let is_round = |at: &usize| bytes[*at..].starts_with(b"KCJ2") && bytes[at + 20..at + 24] != [0; 4];
    Vec::from_iter((0..bytes.len()).filter(is_round))
}

/// Commits one batch for each of these partitions, in a round of its own. All are copies of the one log's batches.
fn commit_rounds(log: &mut Log, journal: &CommitJournal, partitions: &[i32]) {
    for partition in partitions {
        append(log, &[plain_batch(&[2])]);
        let job = log.begin_flush().unwrap();
        let mut round = JournalRound::new();
        assert!(round.add(TOPIC, PartitionIndex(*partition), &job).unwrap() && journal.write(&mut round, ()));
        journal.flush(0).unwrap();
        job.finish_journaled().unwrap();
    }
}

proptest! {
    /// Only the last round has no later one that shows it to have been flushed.
    #[test]
    fn a_flipped_bit_is_harmless_or_reported_unless_it_is_in_the_last_round(
        counts in [0..4_usize, 0..4, 1..4],
        position in any::<prop::sample::Index>(),
        near_a_round: bool,
        bit in 0..8_u8,
    ) {
        let disk = MemoryDisk::new();
        let (mut log, journal) = log_with_journal(&disk);
        commit_rounds(&mut log, &journal, &vec![0; counts[0]]);
        journal.clear(&journal.switch_half()).unwrap();
        commit_rounds(&mut log, &journal, &vec![0; counts[1]]);
        let _uncleared = journal.switch_half();
        commit_rounds(&mut log, &journal, &vec![0; counts[2] - 1]);
        let before_last = disk.read_file(&journal_path(), u64::MAX).unwrap();
        let without_last = format!("{:?}", journaled_batches(&disk));
        commit_rounds(&mut log, &journal, &[0]);
        let whole = format!("{:?}", journaled_batches(&disk));

        let bytes = disk.read_file(&journal_path(), u64::MAX).unwrap();
        let last_start = bytes.iter().zip(before_last).position(|(now, before)| *now != before).unwrap() / ROUND_BYTES * ROUND_BYTES;
        let positions = Vec::from_iter(round_starts(&disk).into_iter().flat_map(|start| start..start + ROUND_BYTES));
        let position = if near_a_round { *position.get(&positions) } else { position.index(bytes.len()) };
        disk.tamper(&journal_path(), |bytes| bytes[position] ^= 1_u8 << bit).unwrap();

        let is_reported = read_journal(&disk, log_dir()).unwrap().damage.is_some();
        let found = format!("{:?}", journaled_batches(&disk));
        if (last_start..last_start + ROUND_BYTES).contains(&position) {
            prop_assert!(!is_reported && found == without_last);
        } else {
            prop_assert_eq!(is_reported, found != whole);
        }
    }

    #[test]
    fn no_power_cut_counts_as_damage(actions in prop::collection::vec(0..6, 0..24), seed: u64) {
        let disk = MemoryDisk::new();
        let (mut log, journal) = log_with_journal(&disk);
        let mut uncleared = None;
        let cut_after = seed % 40;
        append(&mut log, &[plain_batch(&[2])]);
        let job = log.begin_flush().unwrap();
        disk.cut_power_after(cut_after);
        for (action, second) in actions.into_iter().zip(0..) {
            match action {
                0 => drop(journal.flush(0)),
                1 if uncleared.is_none() => uncleared = Some(journal.switch_half()),
                1 | 2 => {
                    if let Some(full) = uncleared.take_if(|full| journal.clear(full).is_ok()) {
                        let _ = journal.erase(&full, MonoMs(second * 30_000));
                    }
                }
                _ => {
                    let mut round = JournalRound::new();
                    // Enough copies make the round span several sectors.
                    (0..action * 2).for_each(|index| drop(round.add(TOPIC, PartitionIndex(index), &job)));
                    let _ = journal.write(&mut round, ());
                }
            }
        }
        prop_assert_eq!(read_journal(&disk.after_power_cut(seed), log_dir()).unwrap().damage, None);
    }
}

#[test]
fn a_later_batch_proves_that_a_damaged_round_has_cost_a_log_nothing() {
    let disk = MemoryDisk::new();
    let (mut log, journal) = log_with_journal(&disk);
    commit_rounds(&mut log, &journal, &[0, 1, 2, 1]);
    let damaged = round_starts(&disk)[2] + 100;
    disk.tamper(&journal_path(), |bytes| bytes[damaged] ^= 1).unwrap();

    let contents = read_journal(&disk, log_dir()).unwrap();
    assert_eq!(contents.damage.unwrap(), "round 2 is damaged, although it was flushed");
    let ends = contents.logs.iter().map(|((_, index), batches)| (index.0, batches.proven_end()));
    assert_eq!(Vec::from_iter(ends), [(0, None), (1, Some(Offset(5)))]);
}

#[test]
fn a_journal_that_is_gone_cut_off_or_zeroed_is_damaged() {
    let damages: [fn(&mut Vec<u8>); 5] = [
        Vec::clear,
        |bytes| bytes.truncate(6_000),
        |bytes| bytes.truncate(4_096),
        |bytes| bytes.truncate(bytes.len() / 2),
        |bytes| bytes[HALF_BYTES as usize..][..4_096].fill(0),
    ];
    let disk = MemoryDisk::new();
    let (mut log, journal) = log_with_journal(&disk);
    commit_rounds(&mut log, &journal, &[0]);
    for (number, damage) in damages.into_iter().enumerate() {
        let damaged = disk.fork();
        damaged.tamper(&journal_path(), damage).unwrap();
        assert!(read_journal(&damaged, log_dir()).unwrap().damage.is_some(), "damage {number}");
    }

    disk.remove_file(&journal_path()).unwrap();
    assert_eq!(read_journal(&disk, log_dir()).unwrap().damage.unwrap(), "it is missing");
    disk.remove_dir_all(&log_dir().join(klamm_log::KAFKA_GUARD)).unwrap();
    assert_eq!(read_journal(&disk, log_dir()).unwrap().damage, None);

    let dir = tempfile::tempdir().unwrap();
    drop(CommitJournal::create(&RealDisk, dir.path(), 64 << 10, 7).unwrap());
    let path = dir.path().join(klamm_log::JOURNAL);
    std::fs::write(&path, vec![0; std::fs::read(&path).unwrap().len()]).unwrap();
    assert!(read_journal(&RealDisk, dir.path()).unwrap().damage.is_some());
}

#[test]
fn a_journal_of_a_later_format_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let file = RealDisk.open(&dir.path().join(klamm_log::JOURNAL), OpenMode::Create).unwrap();
    file.set_len(256 << 20).unwrap();
    assert_matches!(read_journal(&RealDisk, dir.path()), Err(LogError::LaterFormat { .. }));

    file.set_len(1 << 20).unwrap();
    write_all_at(&*file, b"KCJ3", 0).unwrap();
    assert_matches!(read_journal(&RealDisk, dir.path()), Err(LogError::LaterFormat { .. }));
}

/// Release 0.4.0 wrote the sample. It has six rounds, with the offsets 1 to 6.
#[test]
fn a_journal_of_version_1_is_restored() {
    let sample = include_bytes!("samples/journal-1");
    let disk = MemoryDisk::new();
    drop(log_with_journal(&disk));
    disk.write_file_atomically(&journal_path(), sample).unwrap();
    assert_eq!(read_journal(&disk, log_dir()).unwrap().damage, None);
    assert_eq!(recover(&disk.fork(), Offset(1)), (7, 6));

    // That version ran up to four flushes at a time, and cleared a half by overwriting its first round.
    for (round, is_damaged) in [(0, false), (1, true), (2, false)] {
        let damaged = disk.fork();
        damaged.tamper(&journal_path(), |bytes| bytes[round * ROUND_BYTES + 100] ^= 1).unwrap();
        assert_eq!(read_journal(&damaged, log_dir()).unwrap().damage.is_some(), is_damaged, "round {round}");
    }
}

#[test]
fn rounds_start_on_page_boundaries_on_a_real_disk() {
    let (mut log, _) = log_with_journal(&MemoryDisk::new());
    let dir = tempfile::tempdir().unwrap();
    let journal = CommitJournal::create(&RealDisk, dir.path(), 256 << 10, 7).unwrap();
    for timestamp in 2..5 {
        append(&mut log, &[plain_batch(&[timestamp])]);
        assert!(commit(&mut log, &journal));
    }

    let bytes = RealDisk.read_file(&dir.path().join("klamm-commit-journal"), 1 << 20).unwrap();
    assert!(bytes[4_096..].starts_with(b"KCJ2") && bytes[8_192..].starts_with(b"KCJ2"));
    assert_eq!(read_journal(&RealDisk, dir.path()).unwrap().logs.len(), 1);
    journal.clear(&journal.switch_half()).unwrap();
    assert!(read_journal(&RealDisk, dir.path()).unwrap().logs.is_empty());
}

#[test]
fn no_round_counts_after_a_failed_write_to_its_half() {
    let disk = MemoryDisk::new();
    let (mut log, journal) = log_with_journal(&disk);
    append(&mut log, &[plain_batch(&[2])]);
    disk.inject(Fault::Write(ErrorKind::StorageFull));
    assert!(!commit(&mut log, &journal));
    assert!(!commit(&mut log, &journal), "recovery would stop at the missing round");

    journal.clear(&journal.switch_half()).unwrap();
    assert!(commit(&mut log, &journal));
    assert!((0..20).all(|seed| recover(&disk.after_power_cut(seed), Offset(1)).0 == 2));
}

fn append_in_epoch(log: &mut Log, epoch: i32) {
    let context = AppendContext { now: NOW, leader_epoch: LeaderEpoch(epoch), origin: AppendOrigin::Client };
    let plan = log.plan(&context, &[plain_batch(&[2])]);
    log.write(plan)[0].as_ref().unwrap();
}

fn stored_epoch(disk: &MemoryDisk, dir: &Path) -> (i32, i64) {
    let latest = LeaderEpochs::load(disk, dir).unwrap().latest().unwrap();
    (latest.leader_epoch.0, latest.start_offset.0)
}

#[test]
fn a_new_epoch_needs_no_flush_of_its_own_and_survives_kills_and_power_cuts() {
    let disk = MemoryDisk::new();
    let (mut log, journal) = log_with_journal(&disk);
    let _ = disk.take_journal();
    append_in_epoch(&mut log, 40);
    let is_sync = |operation: &_| matches!(operation, DiskOperation::Sync(_) | DiskOperation::SyncDir(_));
    assert!(!disk.take_journal().iter().any(is_sync));

    let killed = disk.fork();
    assert_eq!(stored_epoch(&killed, log.dir()), (40, 1), "Kafka and earlier releases read this file");
    assert!(!commit(&mut log, &journal), "a copy would not make the epoch durable");
    log.flush().unwrap();
    for crashed in (0..40).map(|seed| disk.after_power_cut(seed)).chain([killed]) {
        assert_eq!(recover(&crashed, Offset(1)).0, 2);
        assert_eq!(stored_epoch(&crashed.after_power_cut(1), log.dir()), (40, 1));
    }
}

#[test]
fn a_power_cut_keeps_the_epochs_of_flushed_batches() {
    let disk = MemoryDisk::new();
    let (mut log, _) = log_with_journal(&disk);
    // The count in the checkpoint gains a digit.
    for epoch in 40..52 {
        let flushed = log.view().leader_epochs();
        append_in_epoch(&mut log, epoch);
        for crashed in (0..20).map(|seed| disk.after_power_cut(seed)) {
            recover(&crashed, log.recovery_point());
            assert!(
                LeaderEpochs::load(&crashed, log.dir()).unwrap().entries().starts_with(flushed.entries())
            );
        }
        log.flush().unwrap();
    }
}

#[test]
fn recovery_completes_a_torn_epoch_checkpoint() {
    let disk = MemoryDisk::new();
    let (mut log, _) = log_with_journal(&disk);
    append_in_epoch(&mut log, 40);
    for (count, rest) in [(2, ""), (2, "40"), (1, "40 1\n"), (1, "\0\0\0\0\0"), (2, "\x000 1\n")] {
        let crashed = disk.fork();
        let torn = format!("0\n{count}\n{EPOCH} 0\n{rest}").into_bytes();
        crashed.tamper(&log.dir().join("leader-epoch-checkpoint"), |bytes| *bytes = torn).unwrap();
        assert_eq!(recover(&crashed, Offset(1)).0, 2);
        assert_eq!(LeaderEpochs::load(&crashed, log.dir()).unwrap(), *log.view().leader_epochs());
    }
}

/// Recovery would stop at the gap, and lose the batches after it.
#[test]
fn copied_batches_with_a_gap_are_not_journaled() {
    let disk = MemoryDisk::new();
    let (mut log, journal) = log_with_journal(&disk);
    let context = AppendContext { now: NOW, leader_epoch: EPOCH, origin: AppendOrigin::Replication };
    for (base_offset, is_journaled) in [(1_i64, true), (7, false)] {
        let mut bytes = plain_batch(&[2]).bytes.to_vec();
        bytes[..8].copy_from_slice(&base_offset.to_be_bytes());
        bytes[12..16].copy_from_slice(&EPOCH.0.to_be_bytes());
        let plan = log.plan(&context, &[klamm_log::trusted_batch(bytes.into()).unwrap()]);
        assert_eq!(log.write(plan)[0].as_ref().unwrap().base_offset, Offset(base_offset));
        assert_eq!(commit(&mut log, &journal), is_journaled);
    }
}

#[test]
fn a_flush_that_began_before_a_truncation_is_not_journaled() {
    let disk = MemoryDisk::new();
    let (mut log, _) = log_with_journal(&disk);
    append(&mut log, &[plain_batch(&[2])]);
    let job = log.begin_flush().unwrap();
    log.truncate_to(Offset(1), NOW).unwrap();
    append(&mut log, &[plain_batch(&[3])]);
    assert!(!JournalRound::new().add(TOPIC, PARTITION, &job).unwrap());
}

#[test]
fn the_journal_has_copies_of_a_partition_until_their_half_is_cleared() {
    let disk = MemoryDisk::new();
    let (mut log, journal) = log_with_journal(&disk);
    assert!(!journal.has_copies(TOPIC, PARTITION));
    append(&mut log, &[plain_batch(&[2])]);
    assert!(commit(&mut log, &journal));

    let full = journal.switch_half();
    assert!(journal.has_copies(TOPIC, PARTITION) && !journal.has_copies(TOPIC, PartitionIndex(1)));
    journal.clear(&full).unwrap();
    assert!(!journal.has_copies(TOPIC, PARTITION));
}

#[test]
fn a_rewritten_journal_restores_the_same_batches() {
    let disk = MemoryDisk::new();
    let (mut log, journal) = log_with_journal(&disk);
    for timestamp in 2..6 {
        append(&mut log, &[plain_batch(&[timestamp])]);
        assert!(commit(&mut log, &journal));
    }

    rewrite_journal(&disk, log_dir(), &read_journal(&disk, log_dir()).unwrap().logs).unwrap();
    let recovered: Vec<_> = (0..20).map(|seed| recover(&disk.after_power_cut(seed), Offset(1))).collect();
    assert!(
        recovered.iter().all(|(end, _)| *end == 5) && recovered.iter().any(|(_, restored)| *restored > 0)
    );
}
