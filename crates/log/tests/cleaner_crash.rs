//! Cuts the power at every step of a cleaning and of the following recovery, and checks that the latest value
//! of each key never changes.

use std::collections::BTreeMap;
use std::path::Path;

use crate::support::cleaning::*;
use crate::support::*;
use klamm_log::disk::{Disk, MemoryDisk};
use klamm_log::{AppendOrigin, Log, LogConfig, OpenLogOptions, trusted_batch};
use klamm_protocol::ids::{Offset, ProducerEpoch, ProducerId};
use klamm_protocol::records::BatchBuilder;

fn config() -> LogConfig {
    LogConfig { is_compacted: true, segment_bytes: 900, index_interval_bytes: 100, ..small_config() }
}

/// Creates a log of several segments with updates, tombstones, and aborted and committed transactions.
fn populated_disk() -> MemoryDisk {
    let disk = MemoryDisk::new();
    let mut log = create(&disk, config());
    disk.sync_dir(Path::new("/")).unwrap();

    let id = ProducerId(3);
    let epoch = ProducerEpoch(0);
    for n in 0..42u8 {
        let mut builder = BatchBuilder::new();
        if n % 10 >= 8 {
            builder = builder.producer(id, epoch, i32::from(n / 10 * 2 + n % 10 - 8)).transactional();
        }
        let value = vec![n; 50];
        builder.push(1000, Some(&[n % 5]), (n % 7 != 3).then_some(&value), &[]);
        append(&mut log, &[trusted_batch(builder.build()).unwrap()]).remove(0).unwrap();

        if n % 10 == 9 {
            let marker = BatchBuilder::end_transaction_marker(n % 20 == 9, 0, id, epoch, 1000).build();
            let plan = log.plan(&context(AppendOrigin::Coordinator), &[trusted_batch(marker).unwrap()]);
            log.write(plan).remove(0).unwrap();
            log.view().raise_high_watermark_to_end();
        }
    }

    log.close().unwrap();
    disk
}

fn open(disk: &MemoryDisk, was_clean: bool) -> Log {
    let open = OpenLogOptions { was_clean, ..open_params(disk, config()) };
    let (mut log, report) = Log::open(open).unwrap();
    assert!(report.truncations.is_empty(), "{report:?}");
    log.assign_leader_epoch(EPOCH).unwrap();
    log
}

type LatestValues = BTreeMap<Vec<u8>, Vec<u8>>;

struct Expected {
    state: LatestValues,
    before: Vec<DecodedRecord>,
    after: Vec<DecodedRecord>,
    end: i64,
    last_sequence: i32,
}

fn check(log: &Log, expected: &Expected, case: &str) {
    assert_eq!(log.view().limits().end.offset.0, expected.end, "{case}: log end offset");
    assert_eq!(committed_view(log), expected.state, "{case}: latest values");
    let sequence = log.producers().get(ProducerId(3)).unwrap().last_sequence();
    assert_eq!(sequence, expected.last_sequence, "{case}: producer sequence");
    let (_, records) = read_all(log);
    let existed_before = |record: &DecodedRecord| expected.before.iter().any(|other| other == record);
    assert!(records.iter().all(existed_before), "{case}: found a record that was never written");
    assert!(records.is_sorted_by(|a, b| a.offset < b.offset), "{case}: found a duplicate record");
    let is_present = |record: &DecodedRecord| records.iter().any(|other| other == record);
    assert!(expected.after.iter().all(is_present), "{case}: a record that must be retained is missing");
}

fn clean_all(log: &mut Log, now_ms: i64) -> Result<(), klamm_log::LogError> {
    clean(log, None, settings(now_ms, 100)).map(drop)
}

#[test]
#[ignore = "slow"]
fn power_cut_at_any_cleaning_step_is_invisible_to_readers() {
    let disk = populated_disk();
    let mut log = open(&disk, true);
    let before = read_all(&log).1;
    let sequence = log.producers().get(ProducerId(3)).unwrap().last_sequence();
    let state = committed_view(&log);
    let end = log.view().limits().end.offset.0;

    let first = disk.steps_done();
    // The second cleaning merges segments, and the third removes tombstones and markers.
    for now_ms in [2000, 2050, 3000] {
        clean_all(&mut log, now_ms).unwrap();
    }
    let steps = disk.steps_done() - first;

    let after = read_all(&log).1;
    assert!(after.len() * 2 < before.len(), "{} of {}", after.len(), before.len());
    let segments = log.view().load().1.len();
    assert!(segments < 4, "{segments}");
    let expected = Expected { state, before, after, end, last_sequence: sequence };
    check(&log, &expected, "without a power cut");

    let origin = populated_disk();
    for step in 0..steps {
        let disk = origin.fork();
        let mut log = open(&disk, true);
        disk.cut_power_after(step);
        let result = [2000, 2050, 3000].into_iter().try_for_each(|now_ms| clean_all(&mut log, now_ms));
        assert!(result.is_err() && disk.is_off(), "step {step} of {steps}");
        drop(log);

        for variant in 0..8 {
            let seed = step * 8 + variant;
            let case = format!("step {step}, seed {seed}");
            let mut rebooted = disk.after_power_cut(seed);
            if variant % 2 == 1 {
                // Cut the power again during one of the recovery steps.
                rebooted.cut_power_after(step % 11);
                drop(Log::open(OpenLogOptions { was_clean: false, ..open_params(&rebooted, config()) }));
                rebooted = rebooted.after_power_cut(seed);
            }

            let mut log = open(&rebooted, false);
            check(&log, &expected, &case);
            let names = rebooted.list_dir(&dir()).unwrap();
            let is_leftover = |name: &str| name.ends_with(".cleaned") || name.ends_with(".swap");
            assert!(!names.iter().any(|entry| is_leftover(&entry.name)), "{case}: {names:?}");

            if variant == 0 {
                [2000, 2050, 3000].into_iter().try_for_each(|now_ms| clean_all(&mut log, now_ms)).unwrap();
                check(&log, &expected, &case);
            }
        }
    }
}

#[test]
fn failed_swap_poisons_the_log_but_failed_rewrite_does_not() {
    let origin = populated_disk();
    let disk = origin.fork();
    let mut log = open(&disk, true);
    disk.inject(klamm_log::disk::Fault::Rename(std::io::ErrorKind::Other));
    clean_all(&mut log, 2000).unwrap_err();
    assert!(log.is_poisoned());
    let disk = origin.fork();
    let mut log = open(&disk, true);
    let state = committed_view(&log);
    disk.inject(klamm_log::disk::Fault::Write(std::io::ErrorKind::StorageFull));
    clean_all(&mut log, 2000).unwrap_err();
    assert!(!log.is_poisoned());
    clean_all(&mut log, 2000).unwrap();
    assert_eq!(committed_view(&log), state);
}

#[test]
fn recovery_point_in_a_compaction_gap_is_not_reported_as_corruption() {
    // Without index entries, every scan starts at the beginning of the segment.
    let config = || LogConfig { index_interval_bytes: 1 << 20, ..config() };
    let disk = MemoryDisk::new();
    let mut log = create(&disk, config());
    for (n, key) in b"xaaaabaaaaccccaaaa".iter().enumerate() {
        let mut builder = BatchBuilder::new();
        builder.push(1000 - n as i64, Some(&[*key]), Some(&[b'v'; 40]), &[]);
        append(&mut log, &[trusted_batch(builder.build()).unwrap()]).remove(0).unwrap();
    }
    clean_all(&mut log, 2000).unwrap();
    let end = log.view().limits().end;
    let offsets: Vec<i64> = read_all(&log).1.iter().map(|record| record.offset).collect();
    assert_eq!(offsets[..2], [0, 5], "the first segment should have a gap: {offsets:?}");
    drop(log);
    for point in 0..=end.offset.0 {
        let recovery_point = Offset(point);
        let open = OpenLogOptions { was_clean: false, recovery_point, ..open_params(&disk.fork(), config()) };
        let (log, report) = Log::open(open).unwrap();
        assert!(report.corruptions.is_empty() && report.truncations.is_empty(), "{point}: {report:?}");
        assert_eq!(read_all(&log).1.iter().map(|record| record.offset).collect::<Vec<_>>(), offsets);
    }
}
