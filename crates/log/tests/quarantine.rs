//! Tests that quarantined data neither prevents startup nor misplaces the log's offsets, and that data set
//! aside by recovery is preserved.

use crate::support::*;
use klamm_log::disk::{Disk, MemoryDisk};
use klamm_log::{Log, LogConfig, LogCopy, OpenLogOptions, ReadError, RecoveryReport, Remnant};
use klamm_protocol::ids::{Offset, TopicId, Uuid};

/// Byte positions that corrupt each part of a batch: offset, length, epoch, magic, CRC and records.
const CORRUPT_POSITIONS: [usize; 7] = [2, 7, 9, 15, 16, 18, 80];

/// Creates and closes a log with idempotent batches of three records, several to a segment.
fn closed_log(batches: usize, config: &LogConfig) -> (MemoryDisk, Model) {
    closed_log_with(batches, 3, config)
}

fn closed_log_with(batches: usize, records: usize, config: &LogConfig) -> (MemoryDisk, Model) {
    let disk = MemoryDisk::new();
    let mut log = create(&disk, config.clone());
    let mut model = Model::default();
    for n in 0..batches {
        let timestamps = vec![n as i64; records];
        let batch = idempotent_batch(7, 0, (n * records) as i32, &timestamps);
        append(&mut log, std::slice::from_ref(&batch))[0].as_ref().unwrap();
        model.append(&batch, &timestamps).unwrap();
    }
    log.close().unwrap();
    (disk, model)
}

fn position(model: &Model, index: usize, segment: i64) -> usize {
    let before = model.batches[..index].iter().filter(|batch| batch.header.base_offset.0 >= segment);
    before.map(|batch| batch.bytes.len()).sum()
}

/// Checks that every batch except those at the indexes in `bad` is served. Returns the number of offsets
/// whose reads fail.
fn check(log: &Log, model: &Model, bad: &[usize], case: &str) -> usize {
    let view = log.view();
    let limits = view.limits();
    assert_eq!(limits.end.offset.0, model.end, "{case}");
    let mut corruptions = Vec::new();
    let mut failed_reads = 0;
    for (index, batch) in model.batches.iter().enumerate() {
        for offset in batch.header.base_offset.0.max(limits.log_start.0)..batch.header.next_offset().0 {
            let read = view.read_checked(Offset(offset), limits.end, 1, true, &mut corruptions);
            match read {
                Err(ReadError::Quarantined { .. }) => {
                    assert!(bad.contains(&index), "offset {offset}, {case}");
                    failed_reads += 1;
                }
                read => {
                    assert!(!bad.contains(&index), "offset {offset}, {case}");
                    assert_eq!(read.unwrap().unwrap().read().unwrap(), batch.bytes, "{case}");
                }
            }
        }
    }
    failed_reads
}

#[test]
fn log_start_or_high_watermark_in_a_corrupt_batch_does_not_prevent_startup() {
    let (disk, model) = closed_log(12, &small_config());
    let bad = 5;
    let segment = 12;
    assert!(disk.exists(&segment_path(segment, ".log")).unwrap());
    let at = position(&model, bad, segment);
    let first = model.batches[bad].header.base_offset.0;

    for byte in CORRUPT_POSITIONS {
        let disk = disk.fork();
        disk.tamper(&segment_path(segment, ".log"), |bytes| bytes[at + byte] ^= 4).unwrap();
        for offset in first - 1..first + 4 {
            for (was_clean, has_snapshot) in [(true, true), (false, true), (false, false)] {
                let disk = disk.fork();
                if !has_snapshot {
                    for entry in disk.list_dir(&dir()).unwrap() {
                        if entry.name.ends_with(".snapshot") {
                            disk.remove_file(&dir().join(entry.name)).unwrap();
                        }
                    }
                }

                let open = OpenLogOptions {
                    was_clean,
                    recovery_point: Offset(model.end),
                    log_start: Offset(offset),
                    high_watermark: Some(Offset(offset)),
                    ..open_params(&disk, small_config())
                };
                let case = format!("byte {byte}, offset {offset}, clean: {was_clean}, {has_snapshot}");
                let (log, report) = Log::open(open).unwrap_or_else(|error| panic!("{case}: {error}"));

                let case = format!("{case}: {report:?}");
                let limits = log.view().limits();
                assert_eq!((limits.log_start.0, limits.high_watermark.offset.0), (offset, offset), "{case}");
                let expected = (first.max(offset)..first + 3).count();
                assert_eq!(check(&log, &model, &[bad], &case), expected, "{case}");
                assert_eq!(report.truncations, [], "{case}");
            }
        }
    }
}

#[test]
fn high_watermark_never_advances_past_a_corrupt_batch_at_startup() {
    let (disk, model) = closed_log(12, &small_config());
    let bad = 5;
    let segment = 12;
    let at = position(&model, bad, segment);
    let first = model.batches[bad].header.base_offset.0;
    // Corrupt the length, so that only a byte-by-byte search can find the next batch.
    disk.tamper(&segment_path(segment, ".log"), |bytes| bytes[at + 9] ^= 4).unwrap();
    for checkpointed in first - 3..first + 6 {
        let open = OpenLogOptions {
            high_watermark: Some(Offset(checkpointed)),
            ..open_params(&disk, small_config())
        };
        let (log, _) = Log::open(open).unwrap();
        let high_watermark = log.view().limits().high_watermark.offset.0;
        // Expect the start of the batch that contains the offset, even if that is the corrupt batch.
        assert_eq!(
            high_watermark,
            checkpointed - checkpointed % 3,
            "checkpointed high watermark {checkpointed}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn startup_succeeds_with_many_corrupt_batches() {
    // The batches are so large that inspecting one does not reach another.
    const RECORDS: usize = 400;
    let config = LogConfig { segment_bytes: 16 << 20, ..small_config() };
    let (disk, model) = closed_log_with(40, RECORDS, &config);

    let bad: Vec<usize> = (1..40).step_by(2).collect();
    disk.tamper(&segment_path(0, ".log"), |bytes| {
        for index in &bad {
            bytes[position(&model, *index, 0) + 16] = 9;
        }
    })
    .unwrap();
    for entry in disk.list_dir(&dir()).unwrap() {
        if entry.name.ends_with(".snapshot") {
            disk.remove_file(&dir().join(entry.name)).unwrap();
        }
    }

    for was_clean in [true, false] {
        let disk = disk.fork();
        let open = OpenLogOptions {
            was_clean,
            recovery_point: Offset(model.end),
            ..open_params(&disk, config.clone())
        };
        let (log, report) = Log::open(open).unwrap();
        let case = format!("clean: {was_clean}, {report:?}");
        assert_eq!(check(&log, &model, &bad, &case), bad.len() * RECORDS);
        assert_eq!(report.truncations, [], "{case}");
    }
}

fn saved_remnant_path(report: &RecoveryReport) -> std::path::PathBuf {
    match &report.truncations[..] {
        [truncation] => match &truncation.remnant {
            Remnant::Corrupt { saved_path: kept, .. } => kept.clone(),
            other => panic!("{other:?}"),
        },
        other => panic!("{other:?}"),
    }
}

#[test]
fn corrupt_last_batch_is_not_a_torn_write_if_another_segment_follows() {
    let (disk, model) = closed_log(12, &small_config());
    let bad = 3;
    let segment = 0;
    assert!(disk.exists(&segment_path(12, ".log")).unwrap());
    let at = position(&model, bad, segment);
    disk.tamper(&segment_path(segment, ".log"), |bytes| bytes[at + 80] ^= 4).unwrap();
    let remnant = disk.read_file(&segment_path(segment, ".log"), 1 << 20).unwrap().split_off(at);
    let (log, report) = reopen_unclean(&disk, small_config(), Offset(0));
    assert_eq!(log.view().limits().end.offset, Offset(9), "{report:?}");
    let Remnant::Corrupt { saved_path: kept, .. } = &report.truncations[0].remnant else {
        panic!("{report:?}")
    };
    assert_eq!(disk.read_file(kept, 1 << 20).unwrap(), remnant);
}

#[test]
fn saved_remnant_is_not_overwritten_by_a_later_one() {
    let config = LogConfig { segment_bytes: 1 << 20, ..small_config() };
    let (disk, model) = closed_log(6, &config);
    let at = position(&model, 2, 0);

    let mut remnants = Vec::new();
    for n in 0..3 {
        let batch = idempotent_batch(7, 0, 6, &[2; 3]);
        disk.tamper(&segment_path(0, ".log"), |bytes| bytes[at + 80] ^= 1 << n).unwrap();
        let remnant = disk.read_file(&segment_path(0, ".log"), 1 << 20).unwrap().split_off(at);
        let (mut log, report) = reopen_unclean(&disk, config.clone(), Offset(0));
        remnants.push((saved_remnant_path(&report), remnant));
        for (path, remnant) in &remnants {
            assert_eq!(disk.read_file(path, 1 << 20).unwrap(), *remnant, "{}", path.display());
        }

        for _ in 0..2 {
            append(&mut log, &[plain_batch(&[n, n, n])]);
        }
        drop((log, batch));
    }

    // Saved remnants are copied along with the log.
    let (log, _) = reopen_unclean(&disk, config, Offset(0));
    let to = std::path::Path::new("/logs/t-0.future");
    let copy = LogCopy::begin(std::sync::Arc::new(disk.clone()), &dir(), to, TopicId(Uuid(5000))).unwrap();
    let view = log.view();
    log.close().unwrap();
    copy.finish(&view).unwrap();
    for (path, remnant) in remnants {
        assert_eq!(disk.read_file(&to.join(path.file_name().unwrap()), 1 << 20).unwrap(), remnant);
    }
}

#[test]
fn saved_segment_is_not_overwritten_by_a_later_one() {
    let config = small_config();
    let (disk, _) = closed_log(12, &config);
    let mut saved = Vec::new();
    for n in 0..2i64 {
        // With the log start offset past the end, all segments are set aside.
        let segment = disk.read_file(&segment_path(0, ".log"), 1 << 20).unwrap();
        let open = OpenLogOptions { log_start: Offset(1 << 40), ..open_params(&disk, config.clone()) };
        let (log, report) = Log::open(open).unwrap();
        drop(log);
        disk.remove_file(&segment_path(1 << 40, ".log")).unwrap();
        let Remnant::Corrupt { saved_path: path, .. } = &report.truncations[0].remnant else {
            panic!("{report:?}")
        };
        saved.push((path.clone(), segment));
        let mut log = Log::open(open_params(&disk, config.clone())).unwrap().0;
        append(&mut log, &[plain_batch(&[n])])[0].as_ref().unwrap();
        log.close().unwrap();
    }
    for (path, bytes) in saved {
        assert_eq!(disk.read_file(&path, 1 << 20).unwrap(), bytes, "{}", path.display());
    }
}

#[test]
fn full_truncation_clears_the_producer_state() {
    for begins_at in [3, 100] {
        let disk = MemoryDisk::new();
        let mut log = create(&disk, small_config());
        append(&mut log, &[idempotent_batch(7, 0, 0, &[1])]);
        log.snapshot_producers().unwrap();
        append(&mut log, &[idempotent_batch(7, 0, 1, &[1]), idempotent_batch(8, 0, 0, &[1])]);
        log.snapshot_producers().unwrap();
        log.truncate_fully_and_start_at(Offset(begins_at), NOW).unwrap();
        assert_eq!(log.producers().iter().count(), 0, "from {begins_at}");
        append(&mut log, &[idempotent_batch(8, 0, 0, &[1])])[0].as_ref().unwrap();
        drop(log);
        let (log, _) = reopen_unclean(&disk, small_config(), Offset(0));
        let producer_ids: Vec<i64> = log.producers().iter().map(|(id, _)| id.0).collect();
        assert_eq!(producer_ids, [8], "from {begins_at}");
    }
}
