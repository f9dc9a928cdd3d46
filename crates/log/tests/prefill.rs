//! Tests of prefilling a segment with zeros after its batches: when it happens, when it must not, and how
//! recovery treats the zeros.

use std::io::ErrorKind;
use std::path::Path;

use crate::support::*;
use klamm_log::disk::{Disk, Fault, MemoryDisk};
use klamm_log::{Log, LogConfig, Tail};
use klamm_protocol::ids::Offset;
use klamm_protocol::time::WallMs;

fn prefill_config(segment_bytes: u32) -> LogConfig {
    LogConfig { segment_bytes, is_prefilled: true, ..small_config() }
}

/// Appends one batch and flushes it.
fn append_flushed(log: &mut Log, model: &mut Model, n: i64) {
    let batch = plain_batch(&[n]);
    append(log, std::slice::from_ref(&batch))[0].as_ref().unwrap();
    log.flush().unwrap();
    model.append(&batch, &[n]).unwrap();
}

fn populated_log(disk: &MemoryDisk, config: LogConfig, batches: i64) -> (Log, Model) {
    let mut log = create(disk, config);
    let mut model = Model::default();
    (0..batches).for_each(|n| append_flushed(&mut log, &mut model, n));
    (log, model)
}

/// The header of a batch that is larger than the file, which Kafka's tools treat as the end of the records.
const END_MARK: [u8; 12] = [0, 0, 0, 0, 0, 0, 0, 0, 0x7f, 0xff, 0xff, 0xff];

/// Returns the number of bytes after the batches in a segment file, and checks that they are the end mark
/// followed by zeros.
fn prefill_bytes(disk: &MemoryDisk, log: &Log, index: usize) -> usize {
    let segments = log.view().load().1;
    let bytes = disk.read_file(&segment_path(segments[index].base_offset().0, ".log"), 1 << 20).unwrap();
    let tail = &bytes[segments[index].size_bytes() as usize..];
    let zeros = match tail.len() < END_MARK.len() {
        true => tail,
        false => tail.strip_prefix(&END_MARK).expect("prefilled space should start with the end mark"),
    };
    assert!(zeros.iter().all(|byte| *byte == 0));
    tail.len()
}

/// Appends until the last segment has prefilled space.
fn append_until_prefilled(disk: &MemoryDisk, log: &mut Log, model: &mut Model) {
    while prefill_bytes(disk, log, log.view().load().1.len() - 1) == 0 {
        append_flushed(log, model, model.end);
    }
}

#[test]
fn only_individually_flushed_logs_are_prefilled() {
    let disk = MemoryDisk::new();
    let (mut log, mut model) = populated_log(&disk, prefill_config(1 << 20), 50);
    assert!(prefill_bytes(&disk, &log, 0) > 0);
    let mut unprefilled_count = 0;
    for n in 50..500 {
        append_flushed(&mut log, &mut model, n);
        unprefilled_count += usize::from(prefill_bytes(&disk, &log, 0) == 0);
    }
    assert!(unprefilled_count < 10, "{unprefilled_count} of 450 flushes left no prefilled space");
    check_reads(&log, &model, 1);

    let prefill_disabled = MemoryDisk::new();
    let (log, _) =
        populated_log(&prefill_disabled, LogConfig { is_prefilled: false, ..prefill_config(1 << 20) }, 50);
    assert_eq!(prefill_bytes(&prefill_disabled, &log, 0), 0);

    let flushed_together = MemoryDisk::new();
    let mut log = create(&flushed_together, prefill_config(1 << 20));
    for n in 0..50 {
        append(&mut log, &[plain_batch(&[n])]);
        log.begin_flush().unwrap().finish_after_syncfs(&Ok(())).unwrap();
    }
    assert_eq!(prefill_bytes(&flushed_together, &log, 0), 0);
}

#[test]
fn closed_segments_and_closed_logs_end_at_their_last_batch() {
    let disk = MemoryDisk::new();
    let (mut log, mut model) = populated_log(&disk, prefill_config(1500), 30);
    let count = log.view().load().1.len();
    assert!(count >= 3);
    for index in 0..count - 1 {
        assert_eq!(prefill_bytes(&disk, &log, index), 0, "segment {index}");
    }
    append_until_prefilled(&disk, &mut log, &mut model);
    let sizes: Vec<(i64, u32)> =
        log.view().load().1.iter().map(|s| (s.base_offset().0, s.size_bytes())).collect();
    disk.sync_dir(Path::new("/")).unwrap();
    log.close().unwrap();
    for seed in 0..50 {
        let disk = disk.after_power_cut(seed);
        for (base, size) in &sizes {
            assert_eq!(disk.metadata(&segment_path(*base, ".log")).unwrap().len_bytes, u64::from(*size));
        }
    }
    let (log, report) = Log::open(open_params(&disk, prefill_config(1500))).unwrap();
    assert!(report.truncations.is_empty(), "{report:?}");
    check_reads(&log, &model, 1);
}

#[test]
fn prefill_left_by_a_kill_is_not_reported_as_corruption() {
    let disk = MemoryDisk::new();
    let (log, mut model) = populated_log(&disk, prefill_config(1 << 20), 20);
    assert!(prefill_bytes(&disk, &log, 0) > 0);
    drop(log);
    let (mut log, report) = reopen_unclean(&disk, prefill_config(1 << 20), Offset(20));
    assert_eq!(
        report.truncations.iter().map(|truncation| &truncation.tail).collect::<Vec<_>>(),
        [&Tail::Zeros]
    );
    assert!(report.corruptions.is_empty(), "{report:?}");
    assert_eq!(prefill_bytes(&disk, &log, 0), 0);
    (20..40).for_each(|n| append_flushed(&mut log, &mut model, n));
    check_reads(&log, &model, 1);
}

/// The next segment can become durable before the previous one's trim does.
#[test]
fn prefill_in_a_rolled_segment_does_not_end_the_log_but_lost_batches_do() {
    for is_compacted in [false, true] {
        let config = LogConfig { is_compacted, ..prefill_config(1500) };
        let disk = MemoryDisk::new();
        let (log, model) = populated_log(&disk, config.clone(), 30);
        let bases: Vec<i64> = log.view().load().1.iter().map(|s| s.base_offset().0).collect();
        assert!(bases.len() >= 3);
        drop(log);
        disk.tamper(&segment_path(bases[1], ".log"), |bytes| bytes.resize(1500, 0)).unwrap();
        let with_loss = disk.fork();
        let (log, report) = reopen_unclean(&disk, config.clone(), Offset(0));
        assert!(report.truncations.iter().all(|truncation| truncation.tail == Tail::Zeros), "{report:?}");
        check_reads(&log, &model, 1);

        with_loss.tamper(&segment_path(bases[1], ".log"), |bytes| bytes[400..].fill(0)).unwrap();
        let (log, report) = reopen_unclean(&with_loss, config, Offset(0));
        let end = log.view().limits().end.offset.0;
        assert!((bases[1]..bases[2]).contains(&end), "the log should end at the hole, but ends at {end}");
        let is_set_aside =
            |truncation: &&klamm_log::Truncation| matches!(truncation.tail, Tail::Corrupt { .. });
        // The rest of the segment with the hole and all later segments are set aside.
        assert_eq!(report.truncations.iter().filter(is_set_aside).count(), bases.len() - 1);
    }
}

#[test]
fn failed_write_or_truncation_also_removes_the_prefill() {
    let disk = MemoryDisk::new();
    let (mut log, mut model) = populated_log(&disk, prefill_config(1 << 20), 2);
    append_until_prefilled(&disk, &mut log, &mut model);
    disk.inject(Fault::ShortWrite(100));
    disk.inject(Fault::Write(ErrorKind::StorageFull));
    assert!(append(&mut log, &[plain_batch(&[20])])[0].is_err());
    assert_eq!(prefill_bytes(&disk, &log, 0), 0);
    append_until_prefilled(&disk, &mut log, &mut model);
    log.truncate_to(Offset(2), WallMs(1)).unwrap();
    model.truncate(2);
    assert_eq!(prefill_bytes(&disk, &log, 0), 0);
    append_until_prefilled(&disk, &mut log, &mut model);
    check_reads(&log, &model, 1);
}

#[test]
fn append_succeeds_when_there_is_no_space_for_the_prefill() {
    let disk = MemoryDisk::new();
    let (mut log, mut model) = populated_log(&disk, prefill_config(1 << 20), 2);
    let batch_bytes = plain_batch(&[0]).header.batch_bytes;
    for n in 2..100 {
        if prefill_bytes(&disk, &log, 0) == 0 {
            disk.set_capacity_bytes(Some(disk.used_bytes() + u64::from(batch_bytes) + 10));
        }
        append_flushed(&mut log, &mut model, n);
    }
    disk.set_capacity_bytes(None);
    (100..140).for_each(|n| append_flushed(&mut log, &mut model, n));
    check_reads(&log, &model, 1);
    drop(log);
    let (log, _) = reopen_unclean(&disk, prefill_config(1 << 20), Offset(140));
    check_reads(&log, &model, 1);
}
