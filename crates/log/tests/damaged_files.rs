//! Damages each kind of file in a partition directory in several ways, and checks that the log opens, serves
//! what was written, and reports what it found.
//!
//! | file | missing | empty | truncated | garbage | stale |
//! |---|---|---|---|---|---|
//! | `.index`, `.timeindex` of a closed segment | rebuilt | segment is scanned | only a hint | only a hint | only a hint |
//! | `.index`, `.timeindex` of the active segment | rebuilt | rebuilt | extended | rebuilt | extended |
//! | `.snapshot` | an older one is used | skipped | skipped | skipped | skipped or replayed |
//! | `leader-epoch-checkpoint` | no epochs | no epochs, or rebuilt after a crash | ignored, or rebuilt after a crash | ignored | used as is, or ignored |
//! | `.txnindex` | no entries | no entries | used up to the truncation | used up to the garbage | rebuilt after the snapshot |
//!
//! The broker's tests cover the files of the log directory itself: recovery points, log start offsets and the
//! clean shutdown file.

use crate::support::*;
use klamm_log::disk::{Disk, MemoryDisk};
use klamm_log::{Log, LogConfig, OpenLogOptions, ReadError, RecoveryReport, Remnant};
use klamm_protocol::ids::Offset;

const DAMAGES: [&str; 5] = ["missing", "empty", "truncated", "garbage", "stale"];

fn config() -> LogConfig {
    LogConfig { index_interval_bytes: 300, defers_epochs: true, ..small_config() }
}

/// A log with idempotent batches in several segments, after a clean shutdown or a kill. `earlier` holds the
/// stale version of each file, from before the last batches were appended.
struct StoredLog {
    disk: MemoryDisk,
    earlier: MemoryDisk,
    model: Model,
    bases: Vec<i64>,
}

fn stored(is_killed: bool) -> StoredLog {
    let disk = MemoryDisk::new();
    let mut log = create(&disk, config());
    let mut model = Model::default();
    let mut earlier = None;

    for n in 0..34 {
        let batch = idempotent_batch(7, 0, n, &[i64::from(n)]);
        append(&mut log, std::slice::from_ref(&batch))[0].as_ref().unwrap();
        model.append(&batch, &[i64::from(n)]).unwrap();
        if n == 31 {
            log.prepare_recovery_point().unwrap();
            log.snapshot_producers().unwrap();
            log.flush().unwrap();
            earlier = Some(disk.fork());
        }
    }

    let bases: Vec<i64> = log.view().load().1.iter().map(|segment| segment.base_offset().0).collect();
    log.prepare_recovery_point().unwrap();
    log.flush().unwrap();
    if is_killed {
        drop(log);
    } else {
        log.close().unwrap();
    }
    StoredLog { disk, earlier: earlier.unwrap(), model, bases }
}

fn damage(stored: &StoredLog, disk: &MemoryDisk, name: &std::path::Path, damage_kind: &str) {
    match damage_kind {
        "missing" => disk.remove_file(name).unwrap(),
        "stale" => {
            let before = stored.earlier.read_file(name, 1 << 20).unwrap_or_default();
            disk.write_file_atomically(name, &before).unwrap();
        }
        _ => disk
            .tamper(name, |bytes| match damage_kind {
                "empty" => bytes.clear(),
                "truncated" => bytes.truncate((bytes.len() * 2 / 3).max(1)),
                _ => {
                    let mut x = 7u8;
                    bytes.iter_mut().for_each(|byte| {
                        x = x.wrapping_mul(73).wrapping_add(41);
                        *byte = x;
                    });
                }
            })
            .unwrap(),
    }
}

fn reopen(stored: &StoredLog, disk: &MemoryDisk, is_killed: bool) -> (Log, RecoveryReport) {
    let open = OpenLogOptions {
        was_clean: !is_killed,
        recovery_point: Offset(stored.model.end),
        ..open_params(disk, config())
    };
    Log::open(open).unwrap()
}

/// Checks that every batch is served, by offset and by timestamp. This must hold whichever other file is
/// damaged.
fn check(case: &str, log: &Log, stored: &StoredLog, report: &RecoveryReport) {
    println!("{case}: {report:?}");
    assert_eq!((&report.truncations[..], &report.corruptions[..]), (&[][..], &[][..]), "{case}");
    check_reads(log, &stored.model, 300);
    for timestamp in [0, 5, 17, 33, 34] {
        check_timestamps(log, &stored.model, timestamp);
    }
    check_producers(log, &stored.model);
    let view = log.view();
    let mut corruptions = Vec::new();
    for offset in 0..stored.model.end {
        view.read_checked(Offset(offset), view.limits().end, 1, true, &mut corruptions).unwrap().unwrap();
    }
    assert_eq!(corruptions, [], "{case}");
}

/// Damages one file in every way, after both a clean shutdown and a kill.
fn check_every_damage(
    name: impl Fn(&StoredLog) -> std::path::PathBuf,
    is_reported: impl Fn(&RecoveryReport, &str) -> bool,
) {
    for is_killed in [false, true] {
        let stored = stored(is_killed);
        let name = name(&stored);
        assert!(stored.disk.exists(&name).unwrap(), "{}", name.display());

        for damage_kind in DAMAGES {
            let disk = stored.disk.fork();
            damage(&stored, &disk, &name, damage_kind);
            let case = format!("{} {damage_kind}, killed: {is_killed}", name.display());
            let (mut log, report) = reopen(&stored, &disk, is_killed);
            check(&case, &log, &stored, &report);
            assert!(is_reported(&report, damage_kind), "{case}: {report:?}");

            let next = stored.model.end;
            let results = append(&mut log, &[idempotent_batch(7, 0, next as i32, &[99])]);
            assert_eq!(results[0].as_ref().unwrap().base_offset.0, next, "{case}");
            log.close().unwrap();

            let mut second =
                StoredLog { disk: disk.clone(), earlier: stored.earlier.fork(), ..clone_stored(&stored) };
            second.model.append(&idempotent_batch(7, 0, next as i32, &[99]), &[99]).unwrap();
            let (log, report) = reopen(&second, &disk, false);
            check_reads(&log, &second.model, 300);
            assert_eq!(
                report.rebuilt_indexes,
                [] as [std::path::PathBuf; 0],
                "indexes should not need another rebuild: {case}"
            );
        }
    }
}

fn clone_stored(stored: &StoredLog) -> StoredLog {
    StoredLog {
        disk: stored.disk.clone(),
        earlier: stored.earlier.clone(),
        model: stored.model.clone(),
        bases: stored.bases.clone(),
    }
}

#[test]
fn tolerates_damaged_offset_index_of_a_closed_segment() {
    check_every_damage(
        |s| segment_path(s.bases[1], ".index"),
        |report, damage_kind| (damage_kind == "missing") != report.rebuilt_indexes.is_empty(),
    );
}

#[test]
fn tolerates_damaged_time_index_of_a_closed_segment() {
    check_every_damage(
        |s| segment_path(s.bases[1], ".timeindex"),
        |report, damage_kind| (damage_kind == "missing") != report.rebuilt_indexes.is_empty(),
    );
}

#[test]
fn tolerates_damaged_indexes_of_the_active_segment() {
    for suffix in [".index", ".timeindex"] {
        check_every_damage(|s| segment_path(*s.bases.last().unwrap(), suffix), |_, _| true);
    }
}

#[test]
fn tolerates_damaged_newest_producer_snapshot() {
    let newest = |s: &StoredLog| {
        let names = s.disk.list_dir(&dir()).unwrap();
        dir().join(&names.iter().rfind(|entry| entry.name.ends_with(".snapshot")).unwrap().name)
    };
    check_every_damage(newest, |report, damage_kind| {
        ["missing", "stale"].contains(&damage_kind) || !report.bad_snapshots.is_empty()
    });
}

#[test]
fn tolerates_damaged_leader_epoch_checkpoint() {
    check_every_damage(
        |_| dir().join("leader-epoch-checkpoint"),
        |report, damage_kind| match damage_kind {
            "truncated" => report.ignored_files.len() + report.rebuilt_indexes.len() == 1,
            _ => (damage_kind == "garbage") != report.ignored_files.is_empty(),
        },
    );
}

#[test]
fn leader_epoch_checkpoint_that_contradicts_the_batches_is_ignored() {
    let stored = stored(false);
    let disk = stored.disk.fork();
    disk.write_file_atomically(&dir().join("leader-epoch-checkpoint"), b"0\n2\n0 0\n5 3\n").unwrap();
    let (log, report) = reopen(&stored, &disk, false);
    assert_eq!(report.ignored_files, [dir().join("leader-epoch-checkpoint")]);
    check("wrong epochs", &log, &stored, &report);
}

#[test]
#[ignore = "slow"]
fn tolerates_preallocated_index_files_from_a_killed_kafka() {
    for is_killed in [false, true] {
        let stored = stored(is_killed);
        for base in &stored.bases {
            for suffix in [".index", ".timeindex"] {
                stored.disk.tamper(&segment_path(*base, suffix), |bytes| bytes.resize(10 << 20, 0)).unwrap();
            }
        }
        let (log, report) = reopen(&stored, &stored.disk, is_killed);
        check("10 MiB of zeros", &log, &stored, &report);
        assert_eq!(report.rebuilt_indexes.len(), 0);
        let last = *stored.bases.last().unwrap();
        log.close().unwrap();
        let len = stored.disk.metadata(&segment_path(last, ".index")).unwrap().len_bytes;
        assert!(len < 1000, "the index should be trimmed to its entries: {len}");
    }
}

#[test]
fn corrupt_batch_at_the_end_of_a_cleanly_closed_log_is_not_truncated() {
    // Corrupt the length, so that a header scan cannot find later batches, and then the base offset.
    for byte in [10, 6] {
        for back in [1, 2] {
            let stored = stored(false);
            let last = *stored.bases.last().unwrap();
            let batch_bytes = stored.model.batches[0].bytes.len();
            let path = segment_path(last, ".log");
            stored
                .disk
                .tamper(&path, |bytes| {
                    let at = bytes.len() - back * batch_bytes;
                    bytes[at + byte] ^= 0x40;
                })
                .unwrap();
            let len = stored.disk.metadata(&path).unwrap().len_bytes;

            for is_killed in [false, true] {
                let disk = stored.disk.fork();
                let (mut log, report) = reopen(&stored, &disk, is_killed);
                let case = format!("byte {byte}, {back} back, killed: {is_killed}: {report:?}");
                assert_eq!(report.truncations, [], "{case}");
                assert_eq!(disk.metadata(&path).unwrap().len_bytes, len, "{case}");
                assert_eq!(log.view().limits().end.offset.0, stored.model.end, "{case}");

                append(&mut log, &[idempotent_batch(7, 0, stored.model.end as i32, &[9])])[0]
                    .as_ref()
                    .unwrap();

                let view = log.view();
                let mut corruptions = Vec::new();
                for offset in 0..=stored.model.end {
                    let read =
                        view.read_checked(Offset(offset), view.limits().end, 1, true, &mut corruptions);
                    match read {
                        Err(ReadError::Quarantined { .. }) => {
                            assert_eq!(offset, stored.model.end - back as i64, "{case}");
                        }
                        read => assert_eq!(read.unwrap().unwrap().base_offset.0, offset, "{case}"),
                    }
                }
                assert!(
                    view.read_checked(
                        Offset(stored.model.end - back as i64),
                        view.limits().end,
                        1,
                        true,
                        &mut corruptions
                    )
                    .is_err()
                );
            }
        }
    }
}

#[test]
fn loss_of_flushed_records_is_reported() {
    let stored = stored(true);
    let last = *stored.bases.last().unwrap();
    let batch_bytes = stored.model.batches[0].bytes.len();
    for zeros in [0, 5000] {
        let disk = stored.disk.fork();
        disk.tamper(&segment_path(last, ".log"), |bytes| {
            bytes.truncate(bytes.len() - 2 * batch_bytes);
            bytes.resize(bytes.len() + zeros, 0);
        })
        .unwrap();
        let (log, report) = reopen(&stored, &disk, true);
        assert_eq!(log.view().limits().end.offset.0, stored.model.end - 2);
        let [location] = &report.corruptions[..] else { panic!("{report:?}") };
        assert!(location.reason.contains("had been flushed"), "{location:?}");
        assert!(
            report.truncations.iter().all(|truncation| truncation.remnant == Remnant::Zeros),
            "{report:?}"
        );
    }
}

#[test]
fn corrupt_offset_past_the_log_end_does_not_move_the_high_watermark() {
    let stored = stored(false);
    let disk = stored.disk.fork();
    disk.tamper(&segment_path(0, ".log"), |bytes| bytes[..8].copy_from_slice(&(1i64 << 40).to_be_bytes()))
        .unwrap();
    for high_watermark in (0..stored.model.end).map(Offset) {
        let open =
            OpenLogOptions { high_watermark: Some(high_watermark), ..open_params(&disk.fork(), config()) };
        let (log, report) = Log::open(open).unwrap();
        // Only the first batch has a wrong offset.
        let expected = if high_watermark == Offset(0) { Offset(0) } else { high_watermark };
        assert_eq!(log.view().limits().high_watermark.offset, expected, "{report:?}");
    }
}
