//! Tests of the repair of a corrupt batch with the batches of another replica, and of truncations beside damage.

use klamm_log::disk::{Disk, MemoryDisk};
use klamm_log::{AppendOrigin, Log, LogConfig};
use klamm_protocol::ids::Offset;

use crate::support::*;

fn config() -> LogConfig {
    LogConfig { is_compacted: true, segment_bytes: 1 << 20, index_interval_bytes: 1 << 20, ..small_config() }
}

/// Returns the disk of a replica with a batch of one record at each of these offsets.
fn replica(offsets: &[i64]) -> MemoryDisk {
    let disk = MemoryDisk::new();
    let mut log = create(&disk, config());
    for offset in offsets {
        let mut batch = plain_batch(&[*offset]);
        batch.header.base_offset = Offset(*offset);
        batch.header.leader_epoch = EPOCH;
        let plan = log.plan(&context(AppendOrigin::Replication), &[batch]);
        log.write(plan)[0].as_ref().unwrap();
    }
    log.close().unwrap();
    disk
}

/// Damages the second batch of a replica that had `own`, keeps only its first `kept_count` batches, and repairs it from
/// one that has `other`. Returns whether that worked.
fn is_repaired(own: &[i64], kept_count: usize, other: &[i64]) -> bool {
    let path = segment_path(0, ".log");
    let disk = replica(own);
    disk.tamper(&path, |bytes| {
        let batch_bytes = bytes.len() / own.len();
        bytes[2 * batch_bytes - 1] ^= 1;
        bytes.truncate(kept_count * batch_bytes);
    })
    .unwrap();

    let (mut log, _) = reopen_unclean(&disk, config(), Offset(own.last().unwrap() + 1));
    log.view().check_file(&path).unwrap();
    let [corruption] = &log.view().corruptions()[..] else { panic!("one range is corrupt") };
    let copies = replica(other).read_file(&path, u64::MAX).unwrap();

    let is_repaired = log.repair(corruption, &copies, NOW).unwrap();
    assert_eq!(log.view().corruptions().is_empty(), is_repaired);
    is_repaired
}

#[test]
fn a_batch_is_patched_if_it_is_all_that_its_range_had() {
    assert!(is_repaired(&[0, 1, 2], 3, &[0, 1, 2]));
    assert!(is_repaired(&[0, 1], 2, &[0, 1]));
    assert!(is_repaired(&[0, 3, 6], 3, &[0, 3, 6]));
    assert!(is_repaired(&[0, 3, 6], 3, &[0, 2, 3, 7]));
}

#[test]
fn a_patch_does_not_hide_the_batches_that_a_shortened_file_has_lost() {
    assert!(!is_repaired(&[0, 1, 2, 3], 2, &[0, 1, 2, 3]));
    // A replica that is behind knows nothing about them.
    assert!(!is_repaired(&[0, 1, 2, 3], 2, &[0, 1]));
}

/// Opens a replica with the offsets 0 to 5, after `damage` has changed the batch at `damaged_offset`.
fn damaged_log(damaged_offset: usize, damage: impl FnOnce(&mut [u8])) -> Log {
    let disk = replica(&[0, 1, 2, 3, 4, 5]);
    let (log, _) = reopen_unclean(&disk, config(), Offset(6));
    disk.tamper(&segment_path(0, ".log"), |bytes| {
        let batch_bytes = bytes.len() / 6;
        damage(&mut bytes[damaged_offset * batch_bytes..][..batch_bytes]);
    })
    .unwrap();
    log
}

/// Truncates the log to offset 4 and appends a record. Returns its offsets after a repair of the damage that it knows.
fn offsets_after_truncation(mut log: Log) -> Vec<i64> {
    assert_eq!(log.end_after_truncation(Offset(4)).unwrap(), Offset(4));
    log.truncate_to(Offset(4), NOW).unwrap();
    assert_eq!(log.view().limits().end.offset, Offset(4));
    append(&mut log, &[plain_batch(&[9])])[0].as_ref().unwrap();

    let [corruption] = &log.view().corruptions()[..] else { panic!("one range is corrupt") };
    let copies = replica(&[0, 1, 2, 3]).read_file(&corruption.path, u64::MAX).unwrap();
    assert!(log.repair(corruption, &copies, NOW).unwrap());
    cleaning::read_all(&log).0.into_iter().map(|header| header.base_offset.0).collect()
}

#[test]
fn a_truncation_keeps_earlier_damaged_batches_for_a_repair() {
    let damages: [fn(&mut [u8]); 2] = [|batch| batch.fill(0), |batch| batch[batch.len() - 1] ^= 1];
    for damage in damages {
        // Zeros directly before the new end look like prefilled space.
        for damaged_offset in [1, 3] {
            let log = damaged_log(damaged_offset, damage);
            log.view().check_file(&segment_path(0, ".log")).unwrap();
            assert_eq!(offsets_after_truncation(log), [0, 1, 2, 3, 4]);
        }
    }
}

#[test]
fn a_truncation_does_not_cut_at_an_earlier_batch_with_a_corrupt_offset() {
    for (damaged_offset, wrong_offset) in [(1, 4), (1, 5), (3, 4), (3, 5)] {
        let log = damaged_log(damaged_offset, |batch| batch[7] = wrong_offset);
        assert_eq!(offsets_after_truncation(log), [0, 1, 2, 3, 4]);
    }
}

#[test]
fn a_truncation_to_the_log_start_offset_ignores_zeros_before_it() {
    let mut log = damaged_log(3, |batch| batch.fill(0));
    log.view().check_file(&segment_path(0, ".log")).unwrap();
    log.view().raise_high_watermark(log.view().position_of(Offset(4)).unwrap());
    let _ = log.advance_log_start(Offset(4)).unwrap();

    log.truncate_to(Offset(4), NOW).unwrap();
    let limits = log.view().limits();
    assert_eq!([limits.log_start, limits.high_watermark.offset, limits.end.offset], [Offset(4); 3]);
}

/// Returns a log with two batches of four records, all committed.
fn log_with_two_batches(disk: &MemoryDisk) -> Log {
    let mut log = create(disk, config());
    for _ in 0..2 {
        append(&mut log, &[plain_batch(&[1, 2, 3, 4])])[0].as_ref().unwrap();
    }
    log.view().raise_high_watermark(log.view().limits().end);
    log
}

#[test]
fn a_truncation_does_not_trust_an_offset_that_overlaps_the_previous_batch() {
    let disk = MemoryDisk::new();
    let mut log = log_with_two_batches(&disk);
    disk.tamper(&segment_path(0, ".log"), |bytes| {
        let second_batch = bytes.len() / 2;
        bytes[second_batch + 7] = 2;
    })
    .unwrap();

    log.truncate_to(Offset(4), NOW).unwrap_err();
    assert_eq!(log.view().limits().high_watermark.offset, Offset(8));
    assert_eq!(log.view().corruptions()[0].range.offset, Offset(4));
}

#[test]
fn a_truncation_in_the_batch_with_the_log_start_offset_restarts_the_log_there() {
    for offset in [Offset(5), Offset(7)] {
        let mut log = log_with_two_batches(&MemoryDisk::new());
        let _ = log.advance_log_start(Offset(5)).unwrap();

        assert_eq!(log.end_after_truncation(offset).unwrap(), Offset(5));
        log.truncate_to(offset, NOW).unwrap();
        let limits = log.view().limits();
        assert_eq!([limits.log_start, limits.high_watermark.offset, limits.end.offset], [Offset(5); 3]);
    }
}
