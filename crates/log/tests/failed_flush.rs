//! Tests of restarting after a failed flush, when the page cache holds data that never reached the device.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::io::ErrorKind;
use std::path::Path;

use crate::support::{append, create, plain_batch, reopen_unclean, segment_path, small_config};
use klamm_log::disk::{Disk, DiskOperation, Fault, MemoryDisk, OpenMode};
use klamm_log::{CommitJournal, JournalRound, Log, LogConfig};
use klamm_protocol::ids::{Offset, PartitionIndex, TopicId, Uuid};

fn config() -> LogConfig {
    LogConfig { segment_bytes: 64 << 20, ..small_config() }
}

/// Creates a log with one durable record, so its recovery point is offset 1.
fn flushed_log(disk: &MemoryDisk) -> Log {
    let mut log = create(disk, config());
    append(&mut log, &[plain_batch(&[1])]);
    log.flush().unwrap();
    disk.sync_dir(Path::new("/logs")).unwrap();
    disk.sync_dir(Path::new("/")).unwrap();
    log
}

fn log_end_offset(log: &Log) -> i64 {
    log.view().limits().end.offset.0
}

#[test]
fn data_recovered_after_a_failed_flush_survives_the_next_reboot() {
    let disk = MemoryDisk::new();
    let mut log = flushed_log(&disk);
    // Fill several pages with batches of one record each.
    append(&mut log, &(2..100).map(|timestamp| plain_batch(&[timestamp])).collect::<Vec<_>>());
    disk.inject(Fault::Sync(ErrorKind::Other));
    assert!(log.flush().is_err());
    drop(log);
    let (mut log, report) = reopen_unclean(&disk, config(), Offset(1));
    assert_eq!(
        (log_end_offset(&log), report.truncations.len()),
        (99, 0),
        "the records should still be in the page cache"
    );
    append(&mut log, &[plain_batch(&[100])]);
    log.flush().unwrap();
    for seed in 0..20 {
        let (log, report) = reopen_unclean(&disk.after_power_cut(seed), config(), Offset(1));
        assert_eq!((log_end_offset(&log), report.corruptions), (100, vec![]), "seed {seed}");
    }
}

#[test]
fn append_after_a_truncation_whose_flush_failed_survives_the_next_reboot() {
    let disk = MemoryDisk::new();
    let mut log = flushed_log(&disk);
    let flushed_bytes = log.view().limits().end.position;
    append(&mut log, &[plain_batch(&[2])]);
    drop(log);
    let file = disk.open(&segment_path(0, ".log"), OpenMode::Write).unwrap();
    file.set_len(flushed_bytes.into()).unwrap();
    disk.inject(Fault::Sync(ErrorKind::Other));
    assert!(file.sync_data().is_err());

    let (mut log, _) = reopen_unclean(&disk, config(), Offset(1));
    append(&mut log, &[plain_batch(&[3])]);
    log.flush().unwrap();
    assert_eq!(log_end_offset(&reopen_unclean(&disk.after_power_cut(0), config(), Offset(1)).0), 2);
}

#[test]
fn unreported_write_back_failure_does_not_fail_startup() {
    let disk = MemoryDisk::new();
    let mut log = flushed_log(&disk);
    append(&mut log, &[plain_batch(&[2])]);
    disk.fail_write_back(&segment_path(0, ".log")).unwrap();
    drop(log);
    let (log, _) = reopen_unclean(&disk, config(), Offset(1));
    assert_eq!(log_end_offset(&log), 2);
    assert_eq!(log_end_offset(&reopen_unclean(&disk.after_power_cut(0), config(), Offset(1)).0), 2);
}

#[test]
fn durable_data_is_not_rewritten() {
    let disk = MemoryDisk::new();
    let mut log = flushed_log(&disk);
    let batches: Vec<_> = (0..2_000).map(|timestamp| plain_batch(&[timestamp])).collect();
    append(&mut log, &batches);
    log.flush().unwrap();
    let durable = log.view().limits().end;
    drop(log);
    drop(disk.take_journal());
    let (mut log, _) = reopen_unclean(&disk, config(), durable.offset);
    let written = |operation: &DiskOperation| match operation {
        DiskOperation::Write { path, position, .. } if *path == segment_path(0, ".log") => Some(*position),
        _ => None,
    };
    assert_eq!(disk.take_journal().iter().find_map(written), None);
    append(&mut log, &[plain_batch(&[3])]);
    drop(log);
    drop(disk.take_journal());
    let _ = reopen_unclean(&disk, config(), durable.offset);
    let first = disk.take_journal().iter().find_map(written).unwrap();
    assert!(u64::from(durable.position) - first < 64 << 10, "{first} of {durable:?}");
}

/// A write-back failure is reported once to each file handle.
#[test]
fn journal_clear_and_journal_write_both_report_a_write_back_failure() {
    let disk = MemoryDisk::new();
    let mut log = flushed_log(&disk);
    let journal = CommitJournal::create(&disk, Path::new("/logs"), 4_096, 7).unwrap();
    let mut round = |timestamp| {
        append(&mut log, &[plain_batch(&[timestamp])]);
        let mut round = JournalRound::new();
        let job = log.begin_flush().unwrap();
        assert!(round.add(TopicId(Uuid(5000)), PartitionIndex(0), &job).unwrap());
        round
    };
    assert!(journal.write(&mut round(2), ()));
    journal.flush(0).unwrap();
    let full = journal.switch_half();
    let mut next = round(3);
    disk.fail_write_back(Path::new("/logs/klamm-commit-journal")).unwrap();
    assert!(journal.clear(&full).is_err());
    assert!(journal.write(&mut next, ()));
    for slot in 0..CommitJournal::FLUSHES_MAX {
        assert!(journal.flush(slot).is_err(), "rounds that overlap must all learn of the failure");
    }
}
