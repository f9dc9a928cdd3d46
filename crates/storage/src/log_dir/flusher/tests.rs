//! Tests of flush rounds in difficult situations: after a deletion, after a failure, and concurrently with an
//! inline flush.

#![allow(clippy::disallowed_methods, reason = "these tests use real threads")]

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use klamm_cluster::config::Durability;
use klamm_log::disk::{Disk, DiskOperation, Fault, MemoryDisk};

use super::schedule::{Round, RoundKind};
use super::*;
use crate::partition::Partition;
use crate::partition::waker::ProduceWaker;
use crate::testing::{append_one, append_value, directory_on, partition_in};
use klamm_host::Host;

fn start_round(dir: &DirState) -> Round {
    dir.request_round();
    dir.flusher.lock_dispatch().schedule.start(0).expect("a round should be due")
}

fn next_start_us(dir: &DirState) -> Option<u64> {
    dir.flusher.lock_dispatch().schedule.next_start_us()
}

fn end_round(dir: &DirState, round: &Round) {
    let mut dispatch = dir.flusher.lock_dispatch();
    dispatch.schedule.end(round, None);
    dir.flusher.unlock_and_wake(dispatch);
}

fn run_alone(dir: &DirState, host: &Host, mut round: Round) {
    dir.run_round(host, &mut round);
    end_round(dir, &round);
}

/// Runs a round, and the rounds to which it passes partitions on.
fn run(dir: &DirState, host: &Host, round: Round) {
    let later = std::iter::from_fn(|| dir.flusher.lock_dispatch().schedule.start_bypass());
    [round].into_iter().chain(later).for_each(|round| run_alone(dir, host, round));
}

/// Makes the schedule take the disk for a slow one.
fn slow_down_flushes(dir: &Arc<DirState>, disk: &MemoryDisk) {
    let partition = partition_in(dir, disk, 99, Durability::Flushed);
    for _ in 0..16 {
        partition.request_commit(&Host::real());
        let round = start_round(dir);
        dir.flusher.lock_dispatch().schedule.end(&round, Some(2_000));
    }
}

fn is_sync(operation: &DiskOperation) -> bool {
    matches!(operation, DiskOperation::Sync(_) | DiskOperation::SyncDir(_) | DiskOperation::SyncAll)
}

#[tokio::test]
async fn partition_deleted_before_its_flush_does_not_take_the_directory_offline() {
    let host = Host::real();
    let disk = MemoryDisk::new();
    let waker = Arc::<ProduceWaker>::default();
    let dir = directory_on(&disk);
    let partition = partition_in(&dir, &disk, 0, Durability::Flushed);

    assert!(append_one(&host, &partition, &waker));
    // The new snapshot file makes the next flush sync the directory too.
    partition
        .with_log(&host, |log| log.snapshot_producers())
        .await
        .expect("the log should be open")
        .expect("the snapshot should be written");

    drop(partition.close(&host).await.expect("closing should return the log"));
    disk.rename(Path::new("/d/t-0"), Path::new("/d/t-0.x-delete")).expect("the rename should succeed");

    let dirty = start_round(&dir);
    assert_eq!(dirty.partitions.len(), 1);
    run(&dir, &host, dirty);
    assert!(!dir.is_offline());

    // The partition may have been listed again before it was deleted.
    dir.write_back_round(&host, vec![partition]);
    assert!(!dir.is_offline());
    assert!(
        waker.take().iter().all(|completion| completion.result.is_err()),
        "appends to a deleted partition should fail"
    );
}

#[tokio::test]
async fn after_a_failed_round_nothing_is_flushed_and_every_append_fails() {
    let host = Host::real();
    let disk = MemoryDisk::new();
    let dir = directory_on(&disk);
    let wakers: [Arc<ProduceWaker>; 2] = Default::default();
    let partitions = [0, 1].map(|index| partition_in(&dir, &disk, index, Durability::Flushed));
    assert!(append_one(&host, &partitions[0], &wakers[0]));
    let first = start_round(&dir);
    // This append arrives while the first round is failing.
    assert!(append_one(&host, &partitions[1], &wakers[1]));
    disk.inject(Fault::Sync(ErrorKind::Other));
    run(&dir, &host, first);
    assert!(dir.is_offline());
    let _ = disk.take_journal();
    run(&dir, &host, start_round(&dir));
    assert!(!disk.take_journal().iter().any(is_sync), "nothing should be flushed after a failed flush");
    for (partition, waker) in partitions.iter().zip(&wakers) {
        assert_eq!(partition.view.limits().flushed.offset.0, 0);
        let completions = waker.take();
        assert!(completions.len() == 1 && completions[0].result.is_err());
    }
}

#[tokio::test]
async fn after_a_failed_journal_flush_no_log_in_the_round_is_flushed() {
    let host = Host::real();
    let disk = MemoryDisk::new();
    let dir = directory_on(&disk);
    let wakers: [Arc<ProduceWaker>; 2] = Default::default();
    let partitions = [0, 1].map(|index| partition_in(&dir, &disk, index, Durability::Flushed));

    // Only the first partition can use the journal, because the other one has never been flushed.
    assert!(append_one(&host, &partitions[0], &wakers[0]));
    run(&dir, &host, start_round(&dir));
    assert!(wakers[0].take()[0].result.is_ok());

    let journal =
        CommitJournal::create(&disk, &dir.path, 4_096, 7).expect("the journal should fit on the disk");
    assert!(dir.flusher.journal.set(journal).is_ok());
    for (partition, waker) in partitions.iter().zip(&wakers) {
        assert!(append_one(&host, partition, waker));
    }

    let _ = disk.take_journal();
    disk.inject(Fault::Sync(ErrorKind::Other));
    run(&dir, &host, start_round(&dir));
    assert!(dir.is_offline());
    // The disk does not record the sync that failed.
    assert!(!disk.take_journal().iter().any(is_sync), "nothing should be flushed after a failed flush");
    for waker in &wakers {
        let completions = waker.take();
        assert!(completions.len() == 1 && completions[0].result.is_err());
    }
}

#[tokio::test]
async fn write_back_writes_in_chunks_and_stops_at_the_first_failure() {
    let host = Host::real();
    let disk = MemoryDisk::new();
    let waker = Arc::<ProduceWaker>::default();
    let dir = directory_on(&disk);
    let partitions = [0, 1].map(|index| partition_in(&dir, &disk, index, Durability::PageCache));

    let write_back = || {
        for partition in &partitions {
            assert!(!append_value(&host, partition, &waker, &[b'v'; 530_000]));
        }
        let _ = disk.take_journal();
        dir.write_back_round(
            &host,
            partitions.iter().map(|partition| partition.clone() as Arc<dyn Flushable>).collect(),
        );
        disk.take_journal()
    };
    let chunk_count = |journal: &[DiskOperation]| {
        let is_chunk = |operation: &&DiskOperation| matches!(operation, DiskOperation::WriteOut { .. });
        journal.iter().filter(is_chunk).count()
    };

    let journal = write_back();
    assert_eq!(chunk_count(&journal), 8, "{journal:?}");
    assert!(
        !journal.iter().skip_while(|operation| !is_sync(operation)).any(|operation| !is_sync(operation)),
        "{journal:?}"
    );
    assert!(
        partitions.iter().all(|partition| partition.view.limits().flushed == partition.view.limits().end)
    );

    disk.inject_after(1, Fault::Sync(ErrorKind::Other));
    let journal = write_back();
    assert_eq!((chunk_count(&journal), journal.iter().any(is_sync)), (1, false), "{journal:?}");
    assert!(dir.is_offline());
}

#[tokio::test]
async fn round_that_becomes_due_during_an_inline_flush_runs_after_it() {
    let host = Host::real();
    let disk = MemoryDisk::new();
    let waker = Arc::<ProduceWaker>::default();
    let dir = directory_on(&disk);
    let partition = partition_in(&dir, &disk, 0, Durability::Flushed);

    // Simulate a waiter that is running a round and has already taken its partitions.
    partition.request_commit(&host);
    let round = start_round(&dir);
    assert!(append_one(&host, &partition, &waker));
    tokio::spawn(dir.clone().run_flusher(host.clone()));
    dir.request_round();
    tokio::task::yield_now().await;
    assert_eq!(next_start_us(&dir), None);

    end_round(&dir, &round);
    let flushed = async {
        while partition.view.limits().flushed.offset.0 == 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), flushed).await.expect("the pending round should run");
    dir.stop_flusher();
}

#[tokio::test(flavor = "multi_thread")]
async fn single_waiter_flushes_inline_even_after_one_slow_flush() {
    let host = Host::real();
    let disk = MemoryDisk::new();
    let waker = Arc::<ProduceWaker>::default();
    let dir = directory_on(&disk);
    let partition = partition_in(&dir, &disk, 0, Durability::Flushed);
    let slow_ms = DirPressure::SLOW_WRITE_MS;
    dir.flusher.pressure.record_write(host.mono(), host.mono().plus_ms(slow_ms), Some(true));
    assert!(append_one(&host, &partition, &waker));
    // The flusher task is not running, so the append can complete only through an inline flush.
    dir.commit(&host, Urgency::Waiter).await;
    let completions = waker.take();
    assert!(completions.len() == 1 && completions[0].result.is_ok());
}

#[tokio::test]
async fn ready_appends_are_covered_by_the_same_round() {
    let host = Host::real();
    let disk = MemoryDisk::new();
    let dir = directory_on(&disk);
    tokio::spawn(dir.clone().run_flusher(host.clone()));

    let producers = (0..9).map(|index| {
        let partition = partition_in(&dir, &disk, index, Durability::Flushed);
        let host = host.clone();
        let dir = dir.clone();
        let waker = Arc::<ProduceWaker>::default();
        tokio::spawn(async move {
            assert!(append_one(&host, &partition, &waker));
            dir.commit(&host, Urgency::Waiter).await;
            tokio::time::timeout(Duration::from_secs(30), waker.woken())
                .await
                .expect("the append should complete");
        })
    });
    for producer in producers.collect::<Vec<_>>() {
        producer.await.expect("the producer task should succeed");
    }

    // A round is counted after it completes its appends, so the count may still be 0.
    assert!(dir.round_count() <= 1, "{} rounds", dir.round_count());
    dir.stop_flusher();
}

#[test]
fn a_round_that_panics_takes_the_directory_offline() {
    let dir = directory_on(&MemoryDisk::new());
    let round = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        let _guard = rounds::RoundGuard(&dir);
        panic!("intentional panic for this test");
    }));
    assert!(round.is_err() && dir.is_offline());
}

#[tokio::test]
async fn a_waiter_does_not_block_its_network_worker_on_a_slow_disk() {
    let host = Host::real();
    let disk = MemoryDisk::new();
    let waker = Arc::<ProduceWaker>::default();
    let dir = directory_on(&disk);
    let partition = partition_in(&dir, &disk, 0, Durability::Flushed);
    slow_down_flushes(&dir, &disk);

    assert!(append_one(&host, &partition, &waker));
    dir.commit(&host, Urgency::Waiter).await;
    assert!(waker.take().is_empty());
    assert_eq!(next_start_us(&dir), Some(0));
}

#[tokio::test]
async fn only_a_follower_on_a_slow_disk_starts_a_round_during_another() {
    let host = Host::real();
    for is_slow in [false, true] {
        let disk = MemoryDisk::new();
        let dir = directory_on(&disk);
        if is_slow {
            slow_down_flushes(&dir, &disk);
        }
        let partitions: Vec<_> =
            (0..5).map(|index| partition_in(&dir, &disk, index, Durability::Flushed)).collect();
        let may_start_after_append = |index: usize| {
            assert!(append_one(&host, &partitions[index], &Arc::default()));
            dir.flusher.lock_dispatch().schedule.request(Urgency::Follower);
            next_start_us(&dir).is_some()
        };

        assert!(may_start_after_append(0));
        let first = start_round(&dir);
        assert!(append_one(&host, &partitions[1], &Arc::default()));
        dir.request_round();
        assert_eq!(next_start_us(&dir), None, "producers share the next round");
        assert_eq!(may_start_after_append(1), is_slow);
        if !is_slow {
            continue;
        }

        assert_eq!(start_round(&dir).kind, RoundKind::Journal { slot: 1 });
        assert!(!may_start_after_append(0), "a partition is in one round at a time");
        for index in 2..SLOTS_MAX {
            assert!(may_start_after_append(index));
            assert_eq!(start_round(&dir).partitions.len(), 1);
        }
        assert!(!may_start_after_append(4), "every slot is taken");

        end_round(&dir, &first);
        let last = start_round(&dir);
        assert_eq!((last.kind, last.partitions.len()), (RoundKind::Journal { slot: 0 }, 2));
    }
}

#[tokio::test]
async fn a_small_write_does_not_wait_for_the_files_of_large_ones() {
    let host = Host::real();
    let disk = MemoryDisk::new();
    let dir = directory_on(&disk);
    let partitions = [0, 1, 2].map(|index| partition_in(&dir, &disk, index, Durability::Flushed));
    let append =
        |index: usize, bytes| append_value(&host, &partitions[index], &Arc::default(), &vec![0; bytes]);
    let committed = || partitions.each_ref().map(|partition| partition.is_committed());
    assert!(append(0, 1) && append(1, 1) && append(2, 1));
    run(&dir, &host, start_round(&dir));
    assert!(dir.flusher.journal.set(CommitJournal::create(&disk, &dir.path, 512 << 10, 7).unwrap()).is_ok());

    assert!(append(0, 80_000) && append(1, 80_000));
    run_alone(&dir, &host, start_round(&dir));
    assert_eq!(committed(), [true; 3], "a default producer's writes go to the journal");

    assert!(append(0, 140_000) && append(1, 140_000) && append(2, 1_000));
    run_alone(&dir, &host, start_round(&dir));
    assert_eq!(committed(), [false, false, true]);

    let hanging = start_round(&dir);
    run_alone(&dir, &host, start_round(&dir));
    assert!(append(2, 1));
    run_alone(&dir, &host, start_round(&dir));
    assert_eq!(committed(), [false, true, true]);
    run_alone(&dir, &host, hanging);
    assert_eq!(committed(), [true; 3]);
}

#[tokio::test]
async fn a_full_journal_makes_a_flood_wait_for_the_write_back_but_not_a_quiet_producer() {
    let host = Host::real();
    let disk = MemoryDisk::new();
    let dir = directory_on(&disk);
    let [flood, quiet] = [0, 1].map(|index| partition_in(&dir, &disk, index, Durability::Flushed));
    let commit = |partition: &Arc<Partition>, bytes| {
        assert!(append_value(&host, partition, &Arc::default(), &vec![0; bytes]));
        run(&dir, &host, start_round(&dir));
        partition.is_committed()
    };
    assert!(commit(&flood, 1) && commit(&quiet, 1));
    assert!(dir.flusher.journal.set(CommitJournal::create(&disk, &dir.path, 512 << 10, 7).unwrap()).is_ok());

    let _ = disk.take_journal();
    assert_eq!((0..20).take_while(|_| commit(&flood, 50_000)).count(), 9);
    assert!(commit(&quiet, 100));
    assert_eq!(next_start_us(&dir), None);
    let is_segment_sync = |operation: &DiskOperation| matches!(operation, DiskOperation::Sync(path) if path.extension().is_some());
    assert!(!disk.take_journal().iter().any(is_segment_sync));

    assert!(dir.write_back(&host, &mut None));
    run(&dir, &host, start_round(&dir));
    assert!(flood.is_committed());
}

#[tokio::test]
async fn a_round_for_partitions_that_are_durable_already_does_not_use_the_disk() {
    let host = Host::real();
    let disk = MemoryDisk::new();
    let dir = directory_on(&disk);
    let partitions = [0, 1].map(|index| partition_in(&dir, &disk, index, Durability::Flushed));
    assert!(
        dir.flusher.journal.set(CommitJournal::create(&disk, &dir.path, 4_096, 7).expect("it fits")).is_ok()
    );
    for _ in 0..2 {
        partitions.iter().for_each(|partition| assert!(append_one(&host, partition, &Arc::default())));
        run(&dir, &host, start_round(&dir));
    }

    let _ = disk.take_journal();
    partitions.iter().for_each(|partition| partition.commit_soon(&host));
    run(&dir, &host, start_round(&dir));
    assert_eq!(disk.take_journal(), []);
}

#[tokio::test]
async fn the_buffer_of_a_large_round_is_freed_after_a_quiet_period() {
    let host = Host::real();
    let disk = MemoryDisk::new();
    let dir = directory_on(&disk);
    let partition = partition_in(&dir, &disk, 0, Durability::Flushed);
    let journal = CommitJournal::create(&disk, &dir.path, 1 << 20, 7).expect("it fits");
    assert!(dir.flusher.journal.set(journal).is_ok());
    for _ in 0..10 {
        assert!(append_value(&host, &partition, &Arc::default(), &vec![1; 50_000]));
        run(&dir, &host, start_round(&dir));
    }

    let memory_after_write_back = || {
        assert!(dir.write_back(&host, &mut None));
        dir.flusher.copies[0].lock().unpoisoned().memory_bytes()
    };
    assert!(memory_after_write_back() > 50_000);
    assert!(memory_after_write_back() < 5_000);
}

#[tokio::test]
async fn a_truncating_partition_leaves_the_journal_and_stays_out() {
    let host = Host::real();
    let disk = MemoryDisk::new();
    let dir = directory_on(&disk);
    let partitions = [0, 1].map(|index| partition_in(&dir, &disk, index, Durability::Flushed));
    assert!(
        dir.flusher.journal.set(CommitJournal::create(&disk, &dir.path, 4_096, 7).expect("it fits")).is_ok()
    );
    let commit = || {
        partitions.iter().for_each(|partition| assert!(append_one(&host, partition, &Arc::default())));
        run(&dir, &host, start_round(&dir));
    };
    let journaled = || {
        let journal = klamm_log::read_journal(&disk, &dir.path).expect("the journal can be read");
        Vec::from_iter(journal.logs.keys().map(|(_, index)| index.0))
    };
    commit();
    commit();
    assert_eq!(journaled(), [0, 1]);

    let [first, _] = &partitions;
    let truncating = first.mark_truncating();
    dir.remove_copies(&host, first.topic_id, first.index).expect("the write-back succeeds");
    assert_eq!(first.view.limits().flushed, first.view.limits().end);
    commit();
    assert_eq!(journaled(), [1]);

    drop(truncating);
    commit();
    assert_eq!(journaled(), [0, 1]);
}

#[tokio::test]
async fn with_too_many_open_files_appends_and_reads_leave_none_open() {
    let host = Host::real();
    let disk = MemoryDisk::new();
    let dir = directory_on(&disk);
    let [busy, idle] = [0, 1].map(|index| partition_in(&dir, &disk, index, Durability::PageCache));
    let is_open = |partition: &Partition| partition.view.load().1.active().file().is_open();
    append_one(&host, &busy, &Arc::default());

    disk.set_many_open_files(true);
    for partition in [&busy, &idle] {
        append_one(&host, partition, &Arc::default());
        let limits = partition.view.limits();
        let region =
            partition.view.read(limits.log_start, limits.end, 1_000, true).expect("the read succeeds");
        assert!(region.is_some());
    }

    assert!(is_open(&busy) && busy.view.limits().flushed.offset.0 == 0, "an open file is used as before");
    assert!(
        !is_open(&idle) && idle.view.limits().flushed.offset.0 == 1,
        "a file is closed only once it is flushed"
    );
}

#[tokio::test]
async fn with_too_many_open_files_truncations_leave_none_open() {
    let host = Host::real();
    let disk = MemoryDisk::new();
    let partition = partition_in(&directory_on(&disk), &disk, 0, Durability::PageCache);
    for _ in 0..2 {
        append_one(&host, &partition, &Arc::default());
    }

    disk.set_many_open_files(true);
    for end in [1, 0].map(klamm_protocol::ids::Offset) {
        let now = host.wall();
        partition.with_log(&host, move |log| log.truncate_to(end, now)).await.unwrap().unwrap();
        assert!(!partition.view.load().1.active().file().is_open(), "after truncating to {end}");
    }
}
