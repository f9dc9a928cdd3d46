//! Tests that a log notices lost files, and does not take its own changes for them.

use std::ops::Range;

use klamm_log::disk::{Disk, DiskOperation, MemoryDisk};
use klamm_log::{Log, LogConfig, LogError, OpenLogOptions, ReadError, trusted_batch};
use klamm_protocol::ids::{Offset, ProducerEpoch, ProducerId};
use klamm_protocol::records::BatchBuilder;
use proptest::prelude::*;

use crate::support::cleaning::{committed_view, read_all};
use crate::support::transactions::{Marker, append_one, data_batch, error_kind, write_marker};
use crate::support::*;

const END: i64 = 12;

fn config() -> LogConfig {
    LogConfig { detects_holes: true, ..LogConfig::default() }
}

/// Creates a log with two batches of one record in each closed segment.
fn filled(disk: &MemoryDisk) -> Log {
    let mut log = create(disk, config());
    for _ in 0..END / 2 {
        append(&mut log, &[plain_batch(&[1]), plain_batch(&[1])]);
        log.roll_now(NOW).unwrap();
    }
    log.flush().unwrap();
    log
}

fn open_replica(disk: &MemoryDisk, recovery_point: i64) -> Log {
    let options = OpenLogOptions {
        high_watermark: Some(Offset(END)),
        recovery_point: Offset(recovery_point),
        was_clean: false,
        ..open_params(disk, config())
    };
    Log::open(options).unwrap().0
}

fn unreadable(log: &Log) -> Vec<i64> {
    let view = log.view();
    let is_hole = |offset: &i64| {
        matches!(view.read(Offset(*offset), view.limits().end, 0, true), Err(ReadError::Hole(_)))
    };
    (0..END).filter(is_hole).collect()
}

/// Deletes, empties or halves the segment at `base`, or leaves it alone. Returns the offsets that it loses.
fn damage(disk: &MemoryDisk, base: i64, kind: u8) -> Range<i64> {
    let path = segment_path(base, ".log");
    match kind {
        0 => disk.remove_file(&path).map(|()| base..base + 2),
        1 => disk.tamper(&path, Vec::clear).map(|()| base..base + 2),
        2 => disk.tamper(&path, |bytes| bytes.truncate(bytes.len() / 2)).map(|()| base + 1..base + 2),
        _ => Ok(0..0),
    }
    .unwrap()
}

proptest! {
    #[test]
    fn exactly_the_lost_offsets_are_unreadable_until_they_are_truncated(kinds in [0..6_u8, 0..6, 0..6, 0..6, 0..6, 0..6], cut in 0..END) {
        let disk = MemoryDisk::new();
        drop(filled(&disk));
        let mut lost = Vec::from_iter((0..).step_by(2).zip(kinds).flat_map(|(base, kind)| damage(&disk, base, kind)));

        prop_assert_eq!(&unreadable(&open_replica(&disk, END)), &lost);
        let mut log = open_replica(&disk, END);
        prop_assert_eq!(&unreadable(&log), &lost);

        log.truncate_to(Offset(cut), NOW).unwrap();
        let end = (1..=cut).rfind(|end| !lost.contains(&(end - 1))).unwrap_or(0);
        lost.retain(|offset| *offset < end);
        prop_assert_eq!(log.view().limits().end.offset, Offset(end));
        prop_assert_eq!(&unreadable(&log), &lost);
        prop_assert_eq!(&unreadable(&open_replica(&disk, end)), &lost);
    }
}

#[test]
fn a_power_cut_while_a_log_is_truncated_and_written_again_leaves_no_hole() {
    for steps in 0.. {
        let disk = MemoryDisk::new();
        let mut log = filled(&disk);
        dir().ancestors().for_each(|dir| disk.sync_dir(dir).unwrap());
        disk.cut_power_after(steps);

        let _ = log.truncate_to(Offset(3), NOW);
        for _ in 0..3 {
            append(&mut log, &[plain_batch(&[1, 2, 3, 4])]);
            let _ = log.roll_now(NOW).and_then(|()| log.flush());
        }
        for seed in 0..4 {
            assert_eq!(open_replica(&disk.after_power_cut(seed), 3).view().holes(), [], "step {steps}");
        }
        if !disk.is_off() {
            break;
        }
    }
}

#[test]
fn a_head_that_was_deleted_with_all_other_old_files_stays_a_hole() {
    let disk = MemoryDisk::new();
    drop(filled(&disk));
    for path in
        [segment_path(0, ".log"), dir().join("leader-epoch-checkpoint"), dir().join("klamm-segments.deleted")]
    {
        disk.remove_file(&path).unwrap();
    }

    for _ in 0..3 {
        let mut log = open_replica(&disk, END);
        assert_eq!(unreadable(&log), [0, 1]);
        append(&mut log, &[plain_batch(&[1])]);
    }
}

#[test]
fn retention_on_a_full_disk_keeps_the_record_of_a_hole() {
    let disk = MemoryDisk::new();
    drop(filled(&disk));
    disk.remove_file(&segment_path(6, ".log")).unwrap();
    let mut log = open_replica(&disk, END);
    log.advance_log_start(Offset(2)).unwrap().mark_deleted(false).unwrap();
    drop(log);

    assert!(unreadable(&open_replica(&disk, END)).ends_with(&[6, 7]));
}

/// Fills the first hole with those of `batches` that belong there, or gives it up if there are none.
fn refill(log: &mut Log, batches: Option<&[u8]>) -> Result<(), LogError> {
    let hole = log.view().holes().remove(0);
    let mut refill = log.begin_refill(hole.start, NOW);
    match batches {
        Some(batches) => drop(refill.append(&batches.to_vec().into(), hole.end)?),
        None => refill.append_loss(hole.end)?,
    }
    refill.flush()?;
    assert!(log.finish_refill(&refill, hole.end)?);
    refill.discard()
}

#[test]
fn a_power_cut_during_a_refill_leaves_the_hole_or_its_records() {
    for (lost, steps) in
        [0..4, 4..8].into_iter().flat_map(|lost| (0..100).map(move |steps| (lost.clone(), steps)))
    {
        let disk = MemoryDisk::new();
        let whole = read_all(&filled(&disk));
        let paths = Vec::from_iter(lost.clone().step_by(2).map(|base| segment_path(base, ".log")));
        let batches = Vec::from_iter(paths.iter().flat_map(|path| disk.read_file(path, u64::MAX).unwrap()));
        paths.iter().for_each(|path| disk.remove_file(path).unwrap());
        let mut log = open_replica(&disk, END);
        dir().ancestors().for_each(|dir| disk.sync_dir(dir).unwrap());
        assert_eq!(log.view().holes(), [Offset(lost.start)..Offset(lost.end)]);

        disk.cut_power_after(steps);
        let is_done = refill(&mut log, Some(&batches)).is_ok();
        assert!(is_done || steps < 99);
        for seed in 0..3 {
            let mut log = open_replica(&disk.after_power_cut(seed), END);
            if !log.view().holes().is_empty() {
                assert!(!is_done && unreadable(&log) == Vec::from_iter(lost.clone()), "step {steps}");
                refill(&mut log, Some(&batches)).unwrap();
            }
            assert_eq!(read_all(&log), whole, "step {steps}");
        }
    }
}

#[test]
fn a_transaction_is_aborted_if_and_only_if_it_may_have_ended_in_the_lost_offsets() {
    let disk = MemoryDisk::new();
    let mut log = create(&disk, LogConfig { verifies_transactions: false, ..config() });
    let write = |log: &mut Log, id: u8, sequence| {
        let mut batch =
            BatchBuilder::new().producer(ProducerId(id.into()), ProducerEpoch(0), sequence).transactional();
        batch.push(1, Some(&[id, sequence as u8]), Some(b"value"), &[]);
        append(log, &[trusted_batch(batch.build()).unwrap()]).remove(0).unwrap();
    };
    let end = |log: &mut Log, id, is_commit| {
        write_marker(log, Marker { id, epoch: 0, coordinator_epoch: 0, version: 1, is_commit }).unwrap();
    };
    write(&mut log, 1, 0);
    write(&mut log, 2, 0);
    log.roll_now(NOW).unwrap();
    end(&mut log, 1, false);
    write(&mut log, 2, 1);
    log.roll_now(NOW).unwrap();
    write(&mut log, 1, 1);
    end(&mut log, 1, true);
    end(&mut log, 2, true);
    log.close().unwrap();
    for suffix in [".log", ".txnindex"] {
        disk.remove_file(&segment_path(2, suffix)).unwrap();
    }

    let mut log = open_replica(&disk, 7);
    refill(&mut log, None).unwrap();
    for log in [log, open_replica(&disk, 7)] {
        assert_eq!(Vec::from_iter(committed_view(&log).into_keys()), [[1, 1], [2, 0]]);
    }
}

#[test]
fn a_skipped_end_is_no_lost_write_and_fences_an_open_transaction() {
    for end in [10, 1 << 40] {
        let disk = MemoryDisk::new();
        let mut log = create(&disk, LogConfig { verifies_transactions: false, ..config() });
        append_one(&mut log, data_batch(1, 0, 0, true)).unwrap();
        log.skip_lost_end(Offset(end), NOW).unwrap();
        assert_eq!(error_kind(&append_one(&mut log, data_batch(1, 0, 1, true)).unwrap_err()), "epoch");
        append_one(&mut log, plain_batch(&[1])).unwrap();
        log.flush().unwrap();

        let (log, report) = reopen_unclean(&disk.after_power_cut(1), config(), Offset(0));
        assert_eq!((log.view().limits().end.offset, report.truncations.len()), (Offset(end + 1), 0));
    }
}

#[test]
fn a_log_that_is_cut_within_a_batch_ends_before_it() {
    let disk = MemoryDisk::new();
    let mut log = create(&disk, config());
    append(&mut log, &[plain_batch(&[1]), plain_batch(&[1]), plain_batch(&[1])]);
    log.close().unwrap();
    disk.tamper(&segment_path(0, ".log"), |bytes| bytes.truncate(bytes.len() / 2)).unwrap();
    assert_eq!(open_replica(&disk, 3).view().limits().end.offset, Offset(1));
}

#[test]
fn a_roll_writes_no_more_in_a_long_log_than_in_a_short_one() {
    let disk = MemoryDisk::new();
    let mut log = create(&disk, config());
    let mut written_by = |roll_count| {
        let _ = disk.take_journal();
        for _ in 0..roll_count {
            append(&mut log, &[plain_batch(&[1])]);
            log.roll_now(NOW).unwrap();
            log.flush().unwrap();
        }
        let sizes = disk.take_journal().into_iter().map(|operation| match operation {
            DiskOperation::Write { len_bytes, .. } => len_bytes,
            _ => 0,
        });
        sizes.sum::<u64>() / roll_count
    };
    let (short, long) = (written_by(100), written_by(900));
    assert!(long <= short * 11 / 10, "{short} bytes, then {long}");
}
