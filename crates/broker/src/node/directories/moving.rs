//! Moves partitions between log directories, one at a time, while they continue to accept writes.
//!
//! The task copies a log until little remains. It then closes the log, copies the rest, and has the applier
//! reopen the partition in its new directory. Producers wait in between. If that takes too long, they receive
//! `NOT_LEADER_OR_FOLLOWER` and retry. Every acknowledged record is in the copy.
//!
//! `replica.alter.log.dirs.io.max.bytes.per.second` limits the copy rate. A shutdown waits for a move whose log is
//! closed. Before that, it leaves a `-future` directory, and the next startup restarts the move from the beginning.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use klamm_cluster::config::ConfigLayers;
use klamm_config::balancer_rate;
use klamm_log::{Log, LogCopy, LogError};
use klamm_protocol::ids::Uuid;
use klamm_storage::partition::registry::PartitionUnavailable;
use tokio::sync::watch;

use crate::broker::Broker;
use klamm_host::Pool;
use klamm_storage::log_dirs::{FutureReplica, Move, PartitionKey};
use klamm_storage::partition::Partition;
use klamm_storage::throttle::Throttle;

/// The number of bytes that one blocking job copies.
const STEP_BYTES: u64 = 8 << 20;
/// The log is closed once no more than this remains, which takes a few milliseconds to copy.
const REMAINING_BYTES_MAX: u64 = 1 << 20;
/// The longest that producers wait for the log to reopen. Their requests for other partitions wait too.
const HANDOVER_MS_MAX: u64 = 3_000;
/// The time that batches which have been validated get to reach the log.
const APPEND_GRACE_MS: u64 = 5;
/// How long the source is kept while no controller records the partition's new directory.
const RECORDING_MS_MAX: u64 = 10_000;

const RATE_CONFIG: &str = "replica.alter.log.dirs.io.max.bytes.per.second";

/// Runs until the broker stops.
pub(crate) async fn run(broker: Arc<Broker>, mut stop: watch::Receiver<bool>) {
    loop {
        while let Some((key, request)) = broker.dirs.next_move() {
            if let Err(error) = move_one(&broker, &key, &request, &stop).await {
                tracing::error!(topic = %key.0, partition = %key.1, %error, "failed to move the partition to another log directory");
                broker.dirs.record_error(&error);
            }
            if *stop.borrow() {
                return;
            }
            broker.dirs.end_move(&key, &request);
        }
        tokio::select! { biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = broker.dirs.move_requested() => {}
        }
    }
}

async fn move_one(
    broker: &Arc<Broker>,
    key: &PartitionKey,
    request: &Arc<Move>,
    stop: &watch::Receiver<bool>,
) -> Result<(), LogError> {
    let topic = broker.topics.load().by_name(&key.0).cloned();
    let Some(partition) = topic.and_then(|topic| topic.replica(key.1).ok()) else { return Ok(()) };
    if partition.dir().id == broker.dirs.target_dir(request).id {
        return Ok(());
    }
    let target = broker.dirs.target_dir(request);
    if !target.cap.has_spare_space(partition.view.size_bytes()) {
        return Err(target.cap_error("move the partition to"));
    }
    match move_partition(broker, &partition, request, stop).await {
        Err(error) if broker.dirs.is_caused_by_deletion(&partition, &error) => Ok(()),
        moved => moved,
    }
}

async fn move_partition(
    broker: &Arc<Broker>,
    partition: &Arc<Partition>,
    request: &Arc<Move>,
    stop: &watch::Receiver<bool>,
) -> Result<(), LogError> {
    let dirs = broker.dirs.clone();
    let job_partition = partition.clone();
    let job_request = request.clone();
    let mark = Uuid(broker.host.random());
    let begun =
        broker.host.offload(Pool::Flush, move || dirs.begin_copy(&job_partition, &job_request, mark)).await;
    let (copy, future) = begun?;

    let closed = match catch_up(broker, partition, request, copy, stop).await {
        Ok(Some(copy)) => close_for_handover(broker, partition).await.map(|log| log.zip(Some(copy))),
        not_copied => not_copied.map(|_| None),
    };
    let Ok(Some((log, copy))) = closed else {
        if closed.is_err() || !*stop.borrow() {
            drop_copy(broker, future).await;
        }
        return closed.map(drop);
    };

    let dirs = broker.dirs.clone();
    let job_partition = partition.clone();
    let job_host = broker.host.clone();
    let (completed, future) = broker
        .host
        .offload(Pool::Flush, move || {
            (dirs.complete_move(&job_host, &job_partition, log, copy, &future, mark), future)
        })
        .await;

    broker.dirs.reopen(partition.topic_id, partition.index);
    // The new directory is recorded after the partition is reopened, so that a failing metadata log cannot
    // keep it closed.
    broker.follower.reopen().await;
    partition.waiters.changed();
    partition.replica_waiters.changed();

    match completed {
        Ok(Some(old_directory)) => {
            broker.dirs.end_move(&(partition.topic.clone(), partition.index), request);
            let is_copy_offline = wait_until_recorded(broker, partition, stop.clone()).await;
            let dirs = broker.dirs.clone();
            let partition = partition.clone();
            broker
                .host
                .offload(Pool::Flush, move || {
                    dirs.release_move_source(&partition, &old_directory, is_copy_offline)
                })
                .await
        }
        Ok(None) => Ok(()),
        Err(error) => {
            drop_copy(broker, future).await;
            Err(error)
        }
    }
}

/// Holds producers back, and closes the log once the batches in it have been acknowledged.
async fn close_for_handover(
    Broker { host, .. }: &Broker,
    partition: &Arc<Partition>,
) -> Result<Option<Box<Log>>, LogError> {
    if partition.is_leader() {
        let start = host.mono();
        partition.handover_deadline.get_or_init(|| start.plus_ms(HANDOVER_MS_MAX));
        host.sleep_until(start.plus_ms(APPEND_GRACE_MS)).await;

        if partition.has_enough_in_sync() {
            tokio::select! { biased;
                _ = partition.committed(host) => {}
                () = host.sleep_until(start.plus_ms(HANDOVER_MS_MAX / 2)) => {}
            }
        }
    }
    partition.write_chains_and_close(host).await
}

/// Waits a limited time for the metadata to name the directory of a reopened partition. Returns whether it is offline.
async fn wait_until_recorded(broker: &Broker, closed: &Partition, mut stop: watch::Receiver<bool>) -> bool {
    let reopened = || broker.topics.load().by_id(closed.topic_id).map(|topic| topic.replica(closed.index));
    let is_settled = || {
        let image = broker.image.load();
        let state = image
            .partition(closed.topic_id, closed.index)
            .filter(|_| image.metadata_version().has_directories());
        state
            .zip(reopened().and_then(Result::ok))
            .is_none_or(|(state, open)| state.directory_of(broker.config.node_id) == open.dir().id)
    };
    tokio::select! { biased;
        () = broker.follower.wait_for(is_settled) => {}
        // The next start reports the directory.
        _ = stop.wait_for(|stop| *stop) => {}
        () = broker.host.sleep_until(broker.host.mono().plus_ms(RECORDING_MS_MAX)) => {}
    }
    matches!(reopened(), Some(Err(PartitionUnavailable::Offline)))
}

/// Copies until little remains. Returns `None` if the move is cancelled or the broker stops.
async fn catch_up(
    broker: &Arc<Broker>,
    partition: &Arc<Partition>,
    request: &Arc<Move>,
    mut copy: LogCopy,
    stop: &watch::Receiver<bool>,
) -> Result<Option<LogCopy>, LogError> {
    let mut throttle = Throttle::default();
    loop {
        // Without the metadata follower, nothing would reopen the partition.
        let cannot_complete = partition.is_offline()
            || broker.dirs.target_dir(request).is_offline()
            || broker.follower.has_ended();
        if cannot_complete || request.is_cancelled() || *stop.borrow() {
            return Ok(None);
        }

        let Some(generation) = settled_generation(broker, partition).await else { return Ok(None) };
        let view = partition.view.clone();
        let bytes_per_second = copy_rate(&broker.config_layers.load());
        let copied_before = copy.copied_bytes();
        let step = move || {
            let remaining = copy.step(&view, STEP_BYTES.min(bytes_per_second));
            (copy, remaining)
        };
        let remaining;
        (copy, remaining) = broker.host.offload(Pool::Flush, step).await;
        request.copied_bytes.store(copy.copied_bytes(), Ordering::Relaxed);

        // A follower's truncation removes files while they are being read. The next step copies what replaced them.
        if remaining.is_err() && settled_generation(broker, partition).await != Some(generation) {
            continue;
        }
        if remaining? <= REMAINING_BYTES_MAX {
            return Ok(Some(copy));
        }

        // Retention also removes segments from the copy, so the count can decrease.
        let copied = copy.copied_bytes().saturating_sub(copied_before);
        let until = throttle.record(copied, bytes_per_second as f64, broker.host.mono());
        let mut stopping = stop.clone();
        tokio::select! { biased;
            _ = stopping.wait_for(|stop| *stop) => {}
            () = broker.host.sleep_until(until) => {}
        }
    }
}

/// Returns the limit in bytes per second. The balancer's rate applies unless moves have a rate of their own.
fn copy_rate(layers: &ConfigLayers) -> u64 {
    let own_rate = layers.text(RATE_CONFIG).and_then(|_| u64::try_from(layers.integer(RATE_CONFIG)?).ok());
    own_rate.or_else(|| balancer_rate(layers)).unwrap_or(i64::MAX.unsigned_abs()).max(1)
}

/// Returns how often the log has been truncated, read while no truncation is in progress. Returns `None` once
/// the log is closed.
async fn settled_generation(broker: &Broker, partition: &Arc<Partition>) -> Option<u64> {
    partition.with_log(&broker.host, |log| log.view().limits().generation).await
}

async fn drop_copy(broker: &Arc<Broker>, future: FutureReplica) {
    let dirs = broker.dirs.clone();
    broker.host.offload(Pool::Flush, move || dirs.drop_copy(&future)).await;
}
