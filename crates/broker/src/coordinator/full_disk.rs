//! Tests of appends that wait for the log and then find that the disk is full.
#![allow(clippy::disallowed_methods, reason = "these tests need real threads")]

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use arc_swap::ArcSwap;
use klamm_cluster::config::{ConfigLayers, Durability};
use klamm_coordinator::group::{GroupCommand, GroupCoordinator, GroupReply};
use klamm_log::disk::MemoryDisk;
use klamm_log::trusted_batch;
use klamm_protocol::ids::{ProducerEpoch, ProducerId};
use klamm_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use klamm_protocol::records::{BatchBuilder, Codec, ValidatedBatch};
use tokio::sync::watch;

use super::effects::EffectQueue;
use super::{CoordinatorUnavailable, Shard, ShardShared};
use klamm_host::Host;
use klamm_storage::partition::Partition;
use klamm_storage::testing::{directory_on, partition_in};

type GroupShard = Arc<Shard<GroupCoordinator>>;

fn commit(offset: i64) -> GroupCommand {
    let partition = OffsetCommitRequestPartition { committed_offset: offset, ..Default::default() };
    let topic =
        OffsetCommitRequestTopic { name: "t".into(), partitions: vec![partition], ..Default::default() };
    let request = OffsetCommitRequest {
        group_id: "g".into(),
        generation_id_or_member_epoch: -1,
        topics: vec![topic],
        ..Default::default()
    };
    GroupCommand::OffsetCommit { request, version: 8 }
}

fn marker() -> ValidatedBatch {
    let id = ProducerId(1);
    let epoch = ProducerEpoch(0);
    trusted_batch(BatchBuilder::end_transaction_marker(true, 1, id, epoch, 1).build())
        .expect("the marker is valid")
}

/// Commits `offset` once the shard has loaded, and returns the response's error code.
async fn commit_when_loaded(shard: &GroupShard, offset: i64) -> Result<i16, CoordinatorUnavailable> {
    loop {
        match shard.execute(commit(offset)).await {
            Err(CoordinatorUnavailable::Loading) => tokio::task::yield_now().await,
            Ok(GroupReply::OffsetCommit(response)) => {
                return Ok(response.topics[0].partitions[0].error_code);
            }
            Ok(other) => panic!("{other:?}"),
            Err(unavailable) => return Err(unavailable),
        }
    }
}

async fn with_shard<F: Future<Output = ()>>(test: impl FnOnce(MemoryDisk, Arc<Partition>, GroupShard) -> F) {
    let disk = MemoryDisk::new();
    let partition = partition_in(&directory_on(&disk), &disk, 0, Durability::PageCache);
    let shared = Arc::new(ShardShared {
        stored: Arc::default(),
        host: Host::real(),
        image: Arc::default(),
        settings: ArcSwap::from_pointee((&ConfigLayers::default()).into()),
        effects: Arc::new(EffectQueue::new()),
        codec: Codec::None,
        load_buffer_bytes: 1024,
        batch_bytes_max: AtomicUsize::new(usize::MAX),
        skip_corrupt_partitions: ArcSwap::default(),
    });

    let (_stop, stopped) = watch::channel(false);
    let shard = Shard::start(shared, partition.clone(), stopped);
    assert_eq!(commit_when_loaded(&shard, 1).await, Ok(0));
    test(disk, partition, shard).await;
}

/// The log is busy when the marker arrives, and the disk is full by the time the log is free.
#[tokio::test]
async fn a_queued_marker_that_hits_a_full_disk_does_not_reload_the_coordinator() {
    with_shard(|disk, partition, shard| async move {
        let host = Host::real();
        let log = partition.take_free_log();
        let task_shard = shard.clone();
        let ended = tokio::spawn(async move { task_shard.end_transaction(marker(), 1, true).await });
        tokio::task::yield_now().await;
        disk.set_capacity_bytes(Some(0));
        partition.give_log_back(&host, log);
        assert!(matches!(ended.await, Ok(Ok(Err(_)))));
        disk.set_capacity_bytes(None);
        // A shard that was reloading would return `Loading`.
        assert!(shard.execute(commit(2)).await.is_ok());
    })
    .await;
}

/// An append that is queued after another one cannot fail immediately on a full disk. By the time it fails,
/// its records have been applied.
#[tokio::test]
async fn a_queued_commit_that_fails_makes_the_coordinator_reload() {
    with_shard(|disk, partition, shard| async move {
        let host = Host::real();
        let log = partition.take_free_log();
        let task_shard = shard.clone();
        let queued = tokio::spawn(async move { task_shard.execute(commit(2)).await.map(|_| ()) });
        tokio::task::yield_now().await;

        disk.set_capacity_bytes(Some(0));
        partition.give_log_back(&host, log);
        assert_eq!(
            queued.await.expect("the task does not panic"),
            Err(CoordinatorUnavailable::NotCoordinator)
        );

        assert_eq!(
            commit_when_loaded(&shard, 3).await,
            Err(CoordinatorUnavailable::NotCoordinator),
            "the shard has reloaded, but the disk is still full"
        );

        disk.set_capacity_bytes(None);
        assert_eq!(shard.execute(commit(4)).await.map(|_| ()), Ok(()));
    })
    .await;
}

/// The log is free when the marker is validated, and busy when it is to be written.
#[tokio::test]
async fn a_cancelled_marker_does_not_advance_the_end_offset() {
    with_shard(|_disk, partition, shard| async move {
        let host = Host::real();
        let log = partition.take_free_log();
        let task_shard = shard.clone();
        let ended = tokio::spawn(async move { task_shard.end_transaction(marker(), 1, true).await });
        tokio::task::yield_now().await;

        partition.give_log_back(&host, log);
        let log = partition.take_free_log();
        for _ in 0..5 {
            tokio::task::yield_now().await;
        }

        ended.abort();
        assert!(ended.await.is_err(), "the task is still waiting for the log");
        partition.give_log_back(&host, log);

        assert!(shard.execute(commit(2)).await.is_ok());
    })
    .await;
}
