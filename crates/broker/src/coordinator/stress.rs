//! Runs many threads against one shard, to find races that the single-threaded simulation cannot.
#![allow(clippy::disallowed_methods, reason = "these tests need real threads")]

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use arc_swap::ArcSwap;
use klamm_cluster::config::Durability;
use klamm_cluster::image::MetadataDelta;
use klamm_coordinator::contract::{Coordinator, CoordinatorRequest, Ctx, Outcome, RecordPosition, ReplyKey};
use klamm_coordinator::group::record::GroupRecord;
use klamm_log::disk::MemoryDisk;
use klamm_log::{TransactionClaim, trusted_batch};
use klamm_protocol::ids::{ProducerEpoch, ProducerId};
use klamm_protocol::messages::group_records::GroupMetadataKey;
use klamm_protocol::records::{BatchBuilder, Codec, ValidatedBatch};
use klamm_protocol::time::{MonoMs, WallMs};
use tokio::sync::watch;

use super::effects::EffectQueue;
use super::shard::Submitted;
use super::{CoordinatorUnavailable, Shard, ShardShared};
use klamm_host::Host;
use klamm_storage::testing::{directory_on, partition_in, slow_down};

const CALLERS: usize = 8;
const ROUNDS: usize = 300;
const YIELDS: usize = 20;

fn on_threads(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(4)
        .enable_all()
        .build()
        .expect("the runtime starts");
    runtime.block_on(test);
}

fn shard_shared<C: Coordinator<Settings = ()>>(host: Host) -> Arc<ShardShared<C>> {
    Arc::new(ShardShared {
        stored: Arc::default(),
        host,
        image: Arc::default(),
        settings: ArcSwap::from_pointee(()),
        effects: Arc::new(EffectQueue::new()),
        codec: Codec::None,
        load_buffer_bytes: 1024,
        batch_bytes_max: AtomicUsize::new(usize::MAX),
        skip_corrupt_partitions: ArcSwap::default(),
    })
}

/// A coordinator that responds from a timer. The command is the timer's delay in milliseconds.
#[derive(Default)]
struct TimerCoordinator;

impl Coordinator for TimerCoordinator {
    type Command = u64;
    type Reply = ();
    type Record = GroupRecord;
    type Timer = u64;
    type Effect = !;
    type Settings = ();

    fn decide(&mut self, cx: &Ctx<'_, ()>, key: ReplyKey, delay_ms: u64, out: &mut Outcome<Self>) {
        out.set_timer(key.0, MonoMs(cx.mono.0 + delay_ms));
        out.write(GroupRecord::GroupMetadata(GroupMetadataKey::default(), None));
    }

    fn expire(&mut self, _: &Ctx<'_, ()>, timer: u64, out: &mut Outcome<Self>) {
        out.reply(ReplyKey(timer), ());
    }

    fn on_metadata_update(&mut self, _: &Ctx<'_, ()>, _: &MetadataDelta, _: &mut Outcome<Self>) {}

    fn loaded(&mut self, _: &Ctx<'_, ()>, _: &mut Outcome<Self>) {}

    /// Takes long enough for the shard's task to check the timers while another thread holds the state
    /// machine.
    fn apply(&mut self, _: RecordPosition, _: &GroupRecord) {
        for _ in 0..YIELDS {
            std::thread::yield_now();
        }
    }

    fn end_transaction(&mut self, _: ProducerId, _: bool) {}
}

/// Each round ends with no caller left, so no later command can wake the shard's task by chance.
#[test]
#[ignore = "slow"]
fn no_timer_is_lost_under_contention() {
    on_threads(async {
        let disk = MemoryDisk::new();
        let partition = partition_in(&directory_on(&disk), &disk, 0, Durability::PageCache);
        let (_stop, stopped) = watch::channel(false);
        let shard = Shard::<TimerCoordinator>::start(shard_shared(Host::real()), partition, stopped);

        for round in 0..ROUNDS {
            let callers: Vec<_> = (0..CALLERS)
                .map(|_| {
                    let shard = shard.clone();
                    tokio::spawn(async move {
                        while shard.execute(1).await == Err(CoordinatorUnavailable::Loading) {
                            tokio::task::yield_now().await;
                        }
                    })
                })
                .collect();

            for caller in callers {
                let result = tokio::time::timeout(Duration::from_secs(30), caller).await;
                result
                    .unwrap_or_else(|_| panic!("a timer was lost in round {round}"))
                    .expect("the task does not panic");
            }
        }
    });
}

#[tokio::test]
async fn a_timer_without_a_delay_fires_before_the_next_command() {
    let disk = MemoryDisk::new();
    let partition = partition_in(&directory_on(&disk), &disk, 0, Durability::PageCache);
    let (_stop, stopped) = watch::channel(false);
    let shard = Shard::<TimerCoordinator>::start(shard_shared(Host::real()), partition, stopped);
    while shard.execute(0).await == Err(CoordinatorUnavailable::Loading) {
        tokio::task::yield_now().await;
    }

    // The shard's task cannot run in between, because this runtime has one thread.
    let Ok(Submitted::Pending(pending)) = shard.submit(0) else { panic!("only the timer responds") };
    let host = Host::real();
    let reply = std::pin::pin!(pending.wait(&host)).poll(&mut Context::from_waker(Waker::noop()));
    assert_eq!(reply, Poll::Ready(Ok(())));
}

/// A coordinator that responds once its record is written, optionally in a transaction of producer 2.
#[derive(Default)]
struct WritingCoordinator;

const PRODUCER: (ProducerId, ProducerEpoch) = (ProducerId(2), ProducerEpoch(0));

impl Coordinator for WritingCoordinator {
    type Command = bool;
    type Reply = ();
    type Record = GroupRecord;
    type Timer = ();
    type Effect = !;
    type Settings = ();

    fn decide(&mut self, _: &Ctx<'_, ()>, key: ReplyKey, in_transaction: bool, out: &mut Outcome<Self>) {
        out.transaction = in_transaction.then_some(PRODUCER);
        out.write(GroupRecord::GroupMetadata(GroupMetadataKey::default(), None));
        out.reply(key, ());
    }

    fn expire(&mut self, _: &Ctx<'_, ()>, (): (), _: &mut Outcome<Self>) {}

    fn on_metadata_update(&mut self, _: &Ctx<'_, ()>, _: &MetadataDelta, _: &mut Outcome<Self>) {}

    fn loaded(&mut self, _: &Ctx<'_, ()>, _: &mut Outcome<Self>) {}

    fn apply(&mut self, _: RecordPosition, _: &GroupRecord) {}

    fn end_transaction(&mut self, _: ProducerId, _: bool) {}
}

fn marker(coordinator_epoch: i32) -> ValidatedBatch {
    let id = ProducerId(1);
    let epoch = ProducerEpoch(0);
    let marker = BatchBuilder::end_transaction_marker(true, coordinator_epoch, id, epoch, 1).build();
    trusted_batch(marker).expect("the marker is valid")
}

/// A connection can batch the responses to its pipelined requests only if submitting a command never flushes.
#[tokio::test]
async fn submit_never_flushes_and_is_pending_only_if_a_flush_is_needed() {
    for durability in [Durability::PageCache, Durability::Flushed] {
        let disk = MemoryDisk::new();
        let dir = directory_on(&disk);
        let partition = partition_in(&dir, &disk, 0, durability);
        let host = Host::real();
        tokio::spawn(dir.run_flusher(host.clone()));
        let (_stop, stopped) = watch::channel(false);
        let shard =
            Shard::<WritingCoordinator>::start(shard_shared(host.clone()), partition.clone(), stopped);
        while shard.execute(false).await == Err(CoordinatorUnavailable::Loading) {
            tokio::task::yield_now().await;
        }

        // This runtime has one thread, so the shard's task is not holding the state machine.
        match shard.submit(false).expect("the shard has loaded") {
            Submitted::Ready(()) => assert_eq!(durability, Durability::PageCache),
            Submitted::Pending(pending) => {
                assert_eq!(durability, Durability::Flushed);
                let limits = partition.view.limits();
                assert!(limits.flushed.offset < limits.end.offset);
                assert_eq!(pending.wait(&host).await, Ok(()));
            }
        }
    }
}

#[test]
fn leases_are_returned_under_contention() {
    contend(false);
}

#[test]
fn leases_are_returned_when_the_directory_is_slow() {
    contend(true);
}

/// Mixes markers, transactional commands and plain commands, including rejected and cancelled ones. None of
/// them may cause a reload, and all must get a response.
fn contend(is_slow: bool) {
    on_threads(async move {
        let disk = MemoryDisk::new();
        let dir = directory_on(&disk);
        let partition = partition_in(&dir, &disk, 0, Durability::PageCache);
        let host = Host::real();
        if is_slow {
            slow_down(&dir, &host);
        }
        let (_stop, stopped) = watch::channel(false);
        let shard =
            Shard::<WritingCoordinator>::start(shard_shared(host.clone()), partition.clone(), stopped);
        while shard.execute(false).await == Err(CoordinatorUnavailable::Loading) {
            tokio::task::yield_now().await;
        }

        let (id, epoch) = PRODUCER;
        let claim = TransactionClaim {
            producer_id: id,
            producer_epoch: epoch,
            base_sequence: -1,
            bumps_epoch: false,
        };
        let verified = partition.with_log(&host, move |log| {
            let ticket = log
                .begin_verification(&claim, WallMs(0))
                .expect("the producer epoch is current")
                .expect("the transaction is not open yet");
            log.confirm_verification(id, epoch, ticket);
        });
        verified.await.expect("the log is open");
        assert!(matches!(shard.end_transaction(marker(5), 1, true).await, Ok(Ok(_))));

        let mut tasks = Vec::new();
        for task in 0..CALLERS {
            let shard = shard.clone();
            let partition = partition.clone();
            let host = host.clone();
            tasks.push(tokio::spawn(async move {
                for _ in 0..ROUNDS {
                    match task % 6 {
                        0 => assert_eq!(shard.execute(false).await, Ok(())),
                        1 => assert!(matches!(shard.end_transaction(marker(5), 1, true).await, Ok(Ok(_)))),
                        2 => {
                            let request = CoordinatorRequest::<WritingCoordinator, _> {
                                command: true,
                                extract_response: |()| (),
                            };
                            let response = shard.call_in_transaction(request, id, epoch).await;
                            assert!(matches!(response, Ok(Ok(()))));
                        }
                        3 => assert!(matches!(shard.end_transaction(marker(4), 1, true).await, Ok(Err(_)))),
                        4 => tokio::select! { biased;
                            () = tokio::task::yield_now() => {}
                            _ = shard.end_transaction(marker(5), 1, true) => {}
                        },
                        // This makes appends wait for the log.
                        _ => partition.with_log_blocking(&host, |_| ()).await.expect("the log is open"),
                    }
                }
            }));
        }

        for task in tasks {
            let done = tokio::time::timeout(Duration::from_secs(30), task).await;
            done.expect("no task hangs").expect("no response was lost");
        }
        assert_eq!(shard.execute(false).await, Ok(()));
    });
}
