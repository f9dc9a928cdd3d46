//! Tests the tails of segments, which keep the last bytes of appends in memory.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use crate::support::{
    EPOCH, NOW, context, create, dir, open_params, plain_batch, reopen_unclean, small_config,
};
use klamm_log::disk::{Disk, DiskOperation, Fault, MemoryDisk, RealDisk};
use klamm_log::{AppendError, AppendOrigin, Log, LogConfig, OpenLogOptions, TailBudget};
use klamm_protocol::ids::Offset;
use proptest::prelude::*;

const SEGMENT: &str = "00000000000000000000.log";
const PIECE_BYTES: u64 = 512;

fn budget() -> Arc<TailBudget> {
    TailBudget::new(1_024)
}

fn config() -> LogConfig {
    LogConfig { segment_bytes: 1 << 30, ..small_config() }
}

fn append(log: &mut Log, records: usize, budget: Option<&Arc<TailBudget>>) -> Result<(), AppendError> {
    let plan = log.plan(&context(AppendOrigin::Client), &[plain_batch(&vec![1; records])]);
    log.write_with_tail(plan, budget).remove(0).map(drop)
}

/// Returns a log whose last batch is only in memory.
fn log_with_tail(disk: &MemoryDisk, budget: &Arc<TailBudget>) -> Log {
    let mut log = create(disk, config());
    (0..20).for_each(|_| append(&mut log, 1, Some(budget)).unwrap());
    assert!(file_bytes(disk) < log.size_bytes());
    log
}

fn file_bytes(disk: &MemoryDisk) -> u64 {
    disk.metadata(&dir().join(SEGMENT)).unwrap().len_bytes
}

fn contents(log: &Log) -> Vec<u8> {
    let read = |segment: &Arc<klamm_log::Segment>| {
        let mut bytes = vec![0; segment.size_bytes() as usize];
        let count = klamm_log::disk::read_full_at(&*segment.file().get().unwrap(), &mut bytes, 0).unwrap();
        bytes[..count].to_vec()
    };
    log.view().load().1.iter().flat_map(read).collect()
}

fn kill(disk: &MemoryDisk, log: Log) {
    disk.inject(Fault::Write(ErrorKind::Other));
    drop(log);
    disk.clear_faults();
}

#[derive(Clone, Debug)]
enum Step {
    Append { records: usize, may_stay: bool },
    Flush,
    Roll,
    Settle,
    Truncate(u8),
    Reopen,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => (1..3_usize).prop_map(|records| Step::Append { records, may_stay: true }),
        3 => (1..20_usize, any::<bool>()).prop_map(|(records, may_stay)| Step::Append { records, may_stay }),
        2 => Just(Step::Flush),
        1 => prop_oneof![Just(Step::Roll), Just(Step::Settle), Just(Step::Reopen), (1..5_u8).prop_map(Step::Truncate)],
    ]
}

proptest! {
    #[test]
    fn a_log_with_tails_reads_like_one_without(steps in prop::collection::vec(step(), 0..60)) {
        let budget = budget();
        let mut worlds = [Some(&budget), None].map(|budget| {
            let disk = MemoryDisk::new();
            (Some(create(&disk, config())), disk, budget)
        });
        for step in steps {
            for (slot, disk, budget) in &mut worlds {
                let log = slot.as_mut().unwrap();
                match step {
                    Step::Append { records, may_stay } => append(log, records, budget.filter(|_| may_stay)).unwrap(),
                    Step::Flush => log.flush().unwrap(),
                    Step::Roll => log.roll_now(NOW).unwrap(),
                    Step::Settle => log.settle_tails().unwrap(),
                    Step::Truncate(count) => {
                        let offset = log.view().limits().end.offset.0.saturating_sub(count.into()).max(0);
                        log.truncate_to(Offset(offset), NOW).unwrap();
                    }
                    Step::Reopen => {
                        *slot = None;
                        *slot = Some(reopen_unclean(disk, config(), Offset(0)).0);
                    }
                }
            }
            let [with, without] = worlds.each_ref().map(|(log, ..)| contents(log.as_ref().unwrap()));
            prop_assert!(with == without, "the logs differ after {step:?}");
        }
    }
}

#[test]
fn a_busy_segment_gets_whole_pieces() {
    let (disk, budget) = (MemoryDisk::new(), budget());
    let mut log = log_with_tail(&disk, &budget);
    drop(disk.take_journal());
    (0..100).for_each(|_| append(&mut log, 1, Some(&budget)).unwrap());

    let operations = disk.take_journal();
    assert!(operations.len() > 20);
    for operation in operations {
        let is_piece = matches!(operation, DiskOperation::Write { position, len_bytes: PIECE_BYTES, .. } if position % PIECE_BYTES == 0);
        assert!(is_piece, "{operation:?}");
    }
}

#[test]
fn an_ordinary_append_survives_a_kill_with_everything_before_it() {
    let (disk, budget) = (MemoryDisk::new(), budget());
    let mut log = log_with_tail(&disk, &budget);
    append(&mut log, 1, None).unwrap();
    kill(&disk, log);
    assert_eq!(reopen_unclean(&disk, config(), Offset(0)).0.view().limits().end.offset, Offset(21));
}

#[test]
fn a_record_that_holds_batches_is_not_taken_for_corruption_when_a_kill_tears_it() {
    let disk = MemoryDisk::new();
    let mut log = create(&disk, config());
    let mut builder = klamm_protocol::records::BatchBuilder::new();
    builder.push(1, None, Some(&plain_batch(&[1]).bytes.repeat(500)), &[]);
    let plan =
        log.plan(&context(AppendOrigin::Client), &[klamm_log::trusted_batch(builder.build()).unwrap()]);
    assert!(log.write_with_tail(plan, Some(&TailBudget::new(1)))[0].is_ok());
    kill(&disk, log);

    let (_, report) = reopen_unclean(&disk, config(), Offset(0));
    assert!(matches!(report.truncations[0].remnant, klamm_log::Remnant::Torn(_)), "{report:?}");
}

#[test]
fn a_full_disk_rejects_new_batches_but_not_the_tail() {
    let (disk, budget) = (MemoryDisk::new(), budget());
    let mut log = log_with_tail(&disk, &budget);
    disk.set_capacity_bytes(Some(0));
    let error = (0..100).find_map(|_| append(&mut log, 1, Some(&budget)).err()).unwrap();
    assert!(matches!(error, AppendError::Storage(error) if error.is_full()));

    log.flush().unwrap();
    assert!(!log.is_poisoned());
    assert_eq!(file_bytes(&disk), log.size_bytes());
}

#[test]
fn a_failed_piece_loses_only_its_own_batch() {
    let (disk, budget) = (MemoryDisk::new(), budget());
    let mut log = log_with_tail(&disk, &budget);
    let before = contents(&log);
    disk.inject(Fault::Write(ErrorKind::OutOfMemory));
    assert!(append(&mut log, 10, Some(&budget)).is_err());

    log.flush().unwrap();
    assert_eq!(disk.read_file(&dir().join(SEGMENT), u64::MAX).unwrap(), before);
}

#[test]
fn a_tail_that_cannot_be_written_is_never_reported_as_flushed() {
    let (disk, budget) = (MemoryDisk::new(), budget());
    let log = log_with_tail(&disk, &budget);
    disk.inject(Fault::Write(ErrorKind::Other));
    assert!(log.view().begin_flush().write_tails().is_err());
    assert!(log.view().begin_flush().run().is_err());
    assert_eq!(log.view().limits().flushed.offset, Offset(0));
}

#[test]
fn tails_have_a_budget_and_a_flush_returns_their_memory() {
    let budget = budget();
    let mut logs = Vec::from_iter((0..520).map(|_| {
        let mut log = create(&MemoryDisk::new(), config());
        append(&mut log, 6, Some(&budget)).unwrap();
        log
    }));
    assert_eq!(budget.used_bytes(), 512 * PIECE_BYTES);

    logs.iter_mut().for_each(|log| log.flush().unwrap());
    assert_eq!(budget.used_bytes(), 0);
}

#[test]
fn space_is_released_after_a_roll_and_once_the_log_is_quiet() {
    let (disk, budget) = (MemoryDisk::new(), budget());
    let mut log = log_with_tail(&disk, &budget);
    let view = log.view();
    assert!(!view.review_tails() && view.review_tails());
    log.settle_tails().unwrap();
    assert!(!view.review_tails());

    (0..20).for_each(|_| append(&mut log, 1, Some(&budget)).unwrap());
    log.roll_now(NOW).unwrap();
    log.flush().unwrap();
    assert!(!view.review_tails() && !view.review_tails());
}

#[test]
fn a_real_file_has_no_spare_space_after_a_stop_or_a_recovery() {
    let folder = tempfile::tempdir().unwrap();
    let options = || OpenLogOptions {
        disk: Arc::new(RealDisk),
        dir: folder.path().join("t-0"),
        was_clean: false,
        ..open_params(&MemoryDisk::new(), config())
    };
    let spare_bytes = || {
        let metadata = std::fs::metadata(options().dir.join(SEGMENT)).unwrap();
        (metadata.blocks() * 512).saturating_sub(metadata.len())
    };
    let fill = |mut log: Log| {
        log.assign_leader_epoch(EPOCH).unwrap();
        append(&mut log, 10_000, Some(&TailBudget::new(1))).unwrap();
        log.flush().unwrap();
        log
    };

    let log = fill(Log::create(options()).unwrap());
    if !(0..2).any(|_| log.view().review_tails()) {
        return eprintln!("\nskipped: the file system of TMPDIR cannot allocate space ahead");
    }
    assert!(spare_bytes() > 500_000);
    log.close().unwrap();
    assert!(spare_bytes() < 100_000);

    std::mem::forget(fill(Log::open(options()).unwrap().0));
    assert!(spare_bytes() > 500_000);
    let _recovered = Log::open(options()).unwrap();
    assert!(spare_bytes() < 100_000);
}
