//! Tests the chains of segments, which keep appends in memory until a flush.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::cell::Cell;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use crate::support::{NOW, context, create, dir, plain_batch, reopen_unclean, small_config};
use klamm_log::disk::{
    Disk, DiskOperation, Fault, MemoryDisk, OpenMode, RealDisk, SimulatedWaits, simulate_waits,
};
use klamm_log::{AppendError, AppendOrigin, ChainBudget, CommitJournal, Log, LogConfig, LogError};
use klamm_protocol::ids::Offset;
use proptest::prelude::*;

const SEGMENT: &str = "00000000000000000000.log";
const RESERVE_BYTES: u64 = 64 << 10;

fn budget(disk: &MemoryDisk) -> Arc<ChainBudget> {
    let file = disk.open("/reserve".as_ref(), OpenMode::Create).unwrap();
    let budget = ChainBudget::new(file, RESERVE_BYTES, 1_024);
    budget.review(u64::MAX);
    budget
}

/// Leaves no free space.
fn fill_up(disk: &MemoryDisk) {
    disk.set_capacity_bytes(Some(1 << 40));
    disk.set_capacity_bytes(Some((1 << 40) - disk.available_bytes(&dir()).unwrap()));
}

fn config() -> LogConfig {
    LogConfig { segment_bytes: 1 << 30, ..small_config() }
}

fn append(log: &mut Log, records: usize, budget: Option<&Arc<ChainBudget>>) -> Result<(), AppendError> {
    let plan = log.plan(&context(AppendOrigin::Client), &[plain_batch(&vec![1; records])]);
    log.write_with_chain(&plan, budget).next().unwrap().map(drop)
}

/// Returns a log whose last batch is only in memory.
fn log_with_chain(disk: &MemoryDisk, budget: &Arc<ChainBudget>) -> Log {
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
    Write,
    Truncate(u8),
    Reopen,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => (1..3_usize).prop_map(|records| Step::Append { records, may_stay: true }),
        3 => (1..20_usize, any::<bool>()).prop_map(|(records, may_stay)| Step::Append { records, may_stay }),
        2 => Just(Step::Flush),
        1 => prop_oneof![Just(Step::Roll), Just(Step::Write), Just(Step::Reopen), (1..5_u8).prop_map(Step::Truncate)],
    ]
}

proptest! {
    #[test]
    fn a_log_with_chains_reads_like_one_without(steps in prop::collection::vec(step(), 0..60)) {
        let budget = budget(&MemoryDisk::new());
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
                    Step::Write => log.write_chains().unwrap(),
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
fn appends_do_not_use_the_disk_and_a_flush_writes_them_in_one_piece() {
    let disk = MemoryDisk::new();
    let budget = budget(&disk);
    let mut log = log_with_chain(&disk, &budget);
    drop(disk.take_journal());
    (0..50).for_each(|_| append(&mut log, 1, Some(&budget)).unwrap());
    assert_eq!(disk.take_journal(), []);

    let chain_bytes = log.chain_bytes();
    log.view().begin_flush().write_chains().unwrap();
    let operations = disk.take_journal();
    assert!(
        matches!(operations[..], [DiskOperation::Write { len_bytes, .. }] if len_bytes == chain_bytes),
        "{operations:?}"
    );
}

#[test]
fn an_ordinary_append_survives_a_kill_with_everything_before_it() {
    let disk = MemoryDisk::new();
    let budget = budget(&disk);
    let mut log = log_with_chain(&disk, &budget);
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
    assert!(log.write(plan)[0].is_ok());
    kill(&disk, log);
    disk.tamper(&dir().join(SEGMENT), |bytes| bytes.truncate(3 * 4_096)).unwrap();

    let (_, report) = reopen_unclean(&disk, config(), Offset(0));
    assert!(matches!(report.truncations[0].remnant, klamm_log::Remnant::Torn(_)), "{report:?}");
}

#[test]
fn a_disk_that_another_program_fills_rejects_new_batches_but_not_the_chains() {
    let disk = MemoryDisk::new();
    let budget = budget(&disk);
    let mut log = log_with_chain(&disk, &budget);
    fill_up(&disk);
    let error = (0..10_000).find_map(|_| append(&mut log, 1, Some(&budget)).err()).unwrap();
    assert!(matches!(error, AppendError::Storage(error) if error.is_full()));

    log.flush().unwrap();
    assert!(!log.is_poisoned() && !budget.is_draining());
    assert_eq!(file_bytes(&disk), log.size_bytes());
}

#[test]
fn a_budget_drains_from_the_chain_that_finds_the_disk_full_until_the_last_one_is_written() {
    let disk = MemoryDisk::new();
    let budget = budget(&disk);
    let mut log = log_with_chain(&disk, &budget);
    let mut other = log_with_chain(&MemoryDisk::new(), &budget);
    fill_up(&disk);
    assert!(!budget.is_draining());

    log.flush().unwrap();
    assert_eq!(file_bytes(&disk), log.size_bytes());
    assert!(other.chain_bytes() > 0 && budget.is_draining());
    budget.review(u64::MAX);
    assert!(budget.is_draining(), "a review must not end the draining");

    other.flush().unwrap();
    assert!(!budget.is_draining());
}

#[test]
fn chains_end_before_the_disk_is_full_and_return_with_the_space() {
    let disk = MemoryDisk::new();
    let budget = budget(&disk);
    let mut log = log_with_chain(&disk, &budget);
    fill_up(&disk);
    let available_bytes = || disk.available_bytes(&dir()).unwrap();
    (0..2).for_each(|_| budget.review(3 * RESERVE_BYTES));
    assert_eq!(available_bytes(), 0, "a chain still needs the reserve");

    disk.set_capacity_bytes(None);
    append(&mut log, 1, Some(&budget)).unwrap();
    assert_eq!(log.chain_bytes(), 0);
    fill_up(&disk);
    budget.review(3 * RESERVE_BYTES);
    assert_eq!(available_bytes(), RESERVE_BYTES);

    budget.review(u64::MAX);
    append(&mut log, 1, Some(&budget)).unwrap();
    assert!(log.chain_bytes() > 0 && available_bytes() == 0);
}

#[test]
fn a_failed_write_loses_only_its_own_batch() {
    let disk = MemoryDisk::new();
    let budget = budget(&disk);
    let mut log = log_with_chain(&disk, &budget);
    let before = contents(&log);
    disk.inject(Fault::Write(ErrorKind::OutOfMemory));
    assert!(append(&mut log, 10, None).is_err());

    log.flush().unwrap();
    assert_eq!(disk.read_file(&dir().join(SEGMENT), u64::MAX).unwrap(), before);
}

#[test]
fn a_chain_that_cannot_be_written_is_never_reported_as_flushed() {
    let disk = MemoryDisk::new();
    let budget = budget(&disk);
    let log = log_with_chain(&disk, &budget);
    disk.inject(Fault::Write(ErrorKind::Other));
    assert!(log.view().begin_flush().write_chains().is_err());
    assert!(log.view().begin_flush().run().is_err());
    assert_eq!(log.view().limits().flushed.offset, Offset(0));
}

#[test]
fn whatever_needs_a_chain_written_can_be_repeated_once_there_is_space() {
    type Operation = fn(&mut Log) -> Result<(), LogError>;
    let operations: [Operation; 6] = [
        |log| match append(log, 1, None) {
            Err(AppendError::Storage(error)) => Err(Arc::into_inner(error).unwrap()),
            other => other.map_err(|error| panic!("{error}")),
        },
        Log::flush,
        Log::flush_and_close_files,
        |log| log.truncate_to(Offset(19), NOW),
        |log| log.truncate_fully_and_start_at(Offset(50), NOW),
        |log| log.roll_now(NOW).map(drop),
    ];
    for (number, operation) in operations.into_iter().enumerate() {
        let [disk, roomy_disk] = [MemoryDisk::new(), MemoryDisk::new()];
        let mut log = log_with_chain(&disk, &budget(&disk));
        let mut expected = log_with_chain(&roomy_disk, &budget(&roomy_disk));

        disk.set_capacity_bytes(Some(1));
        let error = operation(&mut log).unwrap_err();
        assert!(error.is_full() && !log.is_poisoned(), "{number}: {error}");
        assert_eq!(contents(&log), contents(&expected));

        disk.set_capacity_bytes(None);
        operation(&mut log).unwrap();
        operation(&mut expected).unwrap();
        assert_eq!(log.view().limits(), expected.view().limits());
        assert_eq!(contents(&log), contents(&expected));
    }
}

#[test]
fn a_sync_that_finds_no_space_is_not_reported_as_a_chain_that_can_wait() {
    let disk = MemoryDisk::new();
    let mut log = log_with_chain(&disk, &budget(&disk));
    disk.inject(Fault::Sync(ErrorKind::StorageFull));
    let error = log.flush().unwrap_err();
    assert!(!error.is_full() && error.is_disk_failure() && log.is_poisoned(), "{error}");
}

#[test]
fn only_a_discarded_log_gives_up_a_chain_that_finds_no_space() {
    for is_discarded in [false, true] {
        let disk = MemoryDisk::new();
        let budget = budget(&disk);
        let log = log_with_chain(&disk, &budget);
        let view = log.view();

        disk.set_capacity_bytes(Some(1));
        if is_discarded {
            log.discard()
        } else {
            drop(log)
        }
        disk.set_capacity_bytes(None);
        // A flush that succeeds lets the commit journal drop its copies.
        assert_eq!(view.begin_flush().run().is_ok(), is_discarded);
        assert_eq!(budget.used_bytes() == 0, is_discarded);
    }
}

#[test]
fn a_flush_from_before_a_truncation_does_not_publish_the_new_chain() {
    let disk = MemoryDisk::new();
    let budget = budget(&disk);
    let mut log = log_with_chain(&disk, &budget);
    let job = log.view().begin_flush();
    job.write_chains().unwrap();

    log.truncate_to(Offset(10), NOW).unwrap();
    let flushed = log.view().limits().flushed;
    (0..20).for_each(|_| append(&mut log, 1, Some(&budget)).unwrap());
    assert!(
        file_bytes(&disk) < job.target().position.into(),
        "the new chain should start before the old target"
    );

    job.finish_after_syncfs(&Ok(())).unwrap();
    assert_eq!(log.view().limits().flushed, flushed);
}

/// Pauses a thread before it writes, until the sender of `resumed` is dropped.
struct PauseBeforeWrite {
    paused: SyncSender<()>,
    resumed: Receiver<()>,
}

impl SimulatedWaits for PauseBeforeWrite {
    fn wait_for_device(&self, _ms: u64) -> io::Result<()> {
        let _ = self.paused.try_send(());
        let _ = self.resumed.recv();
        Ok(())
    }

    fn wait_for_lock(&self) {
        std::thread::yield_now();
    }
}

/// Resumes the paused thread when its own thread waits for a lock, or ends.
struct ResumeOnContention(Cell<Option<SyncSender<()>>>);

impl SimulatedWaits for ResumeOnContention {
    fn wait_for_device(&self, _ms: u64) -> io::Result<()> {
        Ok(())
    }

    fn wait_for_lock(&self) {
        self.0.set(None);
        std::thread::yield_now();
    }
}

#[test]
fn a_truncation_waits_for_a_flush_that_still_writes_an_emptied_chain() {
    let disk = MemoryDisk::new();
    let mut log = log_with_chain(&disk, &budget(&disk));
    let chain_start = file_bytes(&disk);
    let job = log.view().begin_flush();
    // An attempt that has found no space must not count as having waited.
    disk.set_capacity_bytes(Some(1));
    assert!(log.write_chains().unwrap_err().is_full());
    disk.set_capacity_bytes(None);

    std::thread::scope(|scope| {
        let (paused, has_paused) = sync_channel(1);
        let (resume, resumed) = sync_channel(0);
        scope.spawn(|| {
            simulate_waits(Some(Rc::new(PauseBeforeWrite { paused, resumed })));
            job.write_chains().unwrap();
        });
        has_paused.recv().unwrap();
        assert_eq!(file_bytes(&disk), chain_start);

        append(&mut log, 1, None).unwrap();
        assert_eq!(log.chain_bytes(), 0);
        scope.spawn(|| {
            simulate_waits(Some(Rc::new(ResumeOnContention(Cell::new(Some(resume))))));
            log.truncate_to(Offset(10), NOW).unwrap();
        });
    });
    assert!(log.size_bytes() > chain_start, "the log should end within the old chain");
    assert_eq!(file_bytes(&disk), log.size_bytes());

    kill(&disk, log);
    assert_eq!(reopen_unclean(&disk, config(), Offset(0)).0.view().limits().end.offset, Offset(10));
}

#[test]
fn chains_have_a_budget_and_an_idle_one_returns_their_memory() {
    let budget = budget(&MemoryDisk::new());
    let mut logs = Vec::from_iter((0..600).map(|_| {
        let mut log = create(&MemoryDisk::new(), config());
        // A small segment has no chain.
        (0..4).for_each(|_| append(&mut log, 1, Some(&budget)).unwrap());
        log
    }));
    assert!(budget.is_running_out() && budget.used_bytes() < RESERVE_BYTES);
    assert!(logs[0].chain_bytes() > 0 && logs[599].chain_bytes() == 0);

    logs.iter_mut().for_each(|log| log.flush().unwrap());
    budget.trim();
    assert!(budget.used_bytes() == 0 && budget.memory_bytes() > 0);
    budget.trim();
    assert_eq!(budget.memory_bytes(), 0);
}

#[test]
fn readers_get_the_same_bytes_while_other_threads_append_and_flush() {
    let disk = MemoryDisk::new();
    let budget = budget(&disk);
    let mut expected = create(&MemoryDisk::new(), config());
    (0..3_000).for_each(|_| append(&mut expected, 2, None).unwrap());
    let expected = contents(&expected);

    let mut log = create(&disk, config());
    let view = log.view();
    let is_done = || view.limits().end.position as usize == expected.len();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done() {
                view.begin_flush().write_chains().unwrap();
            }
        });
        scope.spawn(|| {
            while !is_done() {
                let end = view.limits().end;
                let Some(region) = view.read(Offset((end.offset.0 - 20).max(0)), end, 10_000, true).unwrap()
                else {
                    continue;
                };
                let wanted = &expected[region.position as usize..][..region.len_bytes as usize];
                let shared = region.chained(usize::MAX).concat();
                assert!(region.read().unwrap() == wanted && (shared.is_empty() || shared == wanted));
            }
        });
        for number in 0..3_000 {
            append(&mut log, 2, (number % 50 > 0).then_some(&budget)).unwrap();
        }
    });
    log.flush().unwrap();
    assert!(disk.read_file(&dir().join(SEGMENT), u64::MAX).unwrap() == expected);
}

#[test]
fn a_real_journal_has_the_reserve_until_a_recovery_releases_it() {
    let folder = tempfile::tempdir().unwrap();
    let journal = CommitJournal::create(&RealDisk, folder.path(), 1 << 20, 7).unwrap();
    let spare_bytes = || {
        let metadata = std::fs::metadata(folder.path().join(klamm_log::JOURNAL)).unwrap();
        (metadata.blocks() * 512).saturating_sub(metadata.len())
    };
    if journal.reserve_file().allocate(0, 1).is_err() {
        return eprintln!("\nskipped: the file system of TMPDIR cannot allocate space ahead");
    }

    ChainBudget::new(journal.reserve_file(), 2 << 20, 1).review(u64::MAX);
    assert!(spare_bytes() >= 2 << 20);
    klamm_log::release_journal_reserve(&RealDisk, folder.path());
    assert!(spare_bytes() < 100_000);
    assert!(klamm_log::read_journal(&RealDisk, folder.path()).unwrap().damage.is_none());
}
