//! Tests of the repair of a corrupt batch with the batches of another replica.

use klamm_log::disk::{Disk, MemoryDisk};
use klamm_log::{AppendOrigin, LogConfig};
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

#[test]
fn a_truncation_leaves_no_gap_where_earlier_batches_are_damaged() {
    let path = segment_path(0, ".log");
    // Zeros directly before the new end look like prefilled space, so the log ends before them.
    for (zeroed_batch, expected_end) in [(1, 4), (3, 3)] {
        let disk = replica(&[0, 1, 2, 3, 4, 5]);
        disk.tamper(&path, |bytes| {
            let batch_bytes = bytes.len() / 6;
            bytes[zeroed_batch * batch_bytes..][..batch_bytes].fill(0);
        })
        .unwrap();
        let (mut log, _) = reopen_unclean(&disk, config(), Offset(6));
        log.view().check_file(&path).unwrap();

        log.truncate_to(Offset(4), NOW).unwrap();
        assert_eq!(log.view().limits().end.offset, Offset(expected_end));
        append(&mut log, &[plain_batch(&[9])])[0].as_ref().unwrap();

        log.view().check_file(&path).unwrap();
        let copies = replica(&[0, 1, 2, 3]).read_file(&path, u64::MAX).unwrap();
        for corruption in log.view().corruptions() {
            assert!(log.repair(&corruption, &copies, NOW).unwrap());
        }
        let offsets = cleaning::read_all(&log).0.into_iter().map(|header| header.base_offset.0);
        assert_eq!(Vec::from_iter(offsets), Vec::from_iter(0..=expected_end));
    }
}
