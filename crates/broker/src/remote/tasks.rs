//! Starts and stops the background tasks of tiered storage.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use futures_util::future::BoxFuture;
use klamm_protocol::ids::{LeaderEpoch, Offset};
use klamm_storage::partition::Partition;
use klamm_storage::partition::tiered::Doubt;
use klamm_storage::shared::Key;
use klamm_util::sync::Poison;
use tokio::sync::{Notify, watch};

use super::context::Remote;
use super::{notes, ownership, replica, sweeper};
use crate::broker::Broker;
use crate::broker::remote_storage::UPLOAD_PARTS_MAX;
use crate::broker::remote_storage::status::Access;

/// How often the broker looks for tiered logs that have no task, or new work for their task.
const SCAN_INTERVAL_MS: u64 = 1_000;
/// How long a single node delays its start for its held logs. After that, their clients retry.
const START_WAIT_MS_MAX: u64 = 1_000;
const POLL_MS: u64 = 5;
/// How long the store can delay a shutdown.
const ABORT_WAIT_MS_MAX: u64 = 3_000;

/// A replica's task, which holds the only strong reference to this value.
struct RunningTask {
    partition: Arc<Partition>,
    wake: Notify,
    last_seen: Mutex<LogState>,
}

/// What gives a replica's task new work when it changes.
#[derive(PartialEq, Eq)]
struct LogState {
    leader_epoch: LeaderEpoch,
    /// The base offset of the first segment that cannot be copied yet.
    unstable_base: Offset,
    log_start: Offset,
    lower_leader_start: Option<Offset>,
    is_tiered: bool,
    has_spare_space: bool,
}

impl LogState {
    fn of(partition: &Partition) -> Self {
        Self {
            leader_epoch: partition.leader_epoch(),
            unstable_base: partition.view.limits().last_stable.segment_base,
            log_start: partition.view.limits().log_start,
            lower_leader_start: partition.lower_leader_start(),
            is_tiered: partition.view.is_tiered(),
            has_spare_space: partition.has_spare_space(),
        }
    }
}

impl RunningTask {
    fn wake_if_needed(&self) {
        let Self { partition, wake, last_seen } = self;
        let state = LogState::of(partition);
        let mut last_seen = last_seen.lock().unpoisoned();
        let is_short_of_space = !state.has_spare_space || !partition.is_writable();
        if state != *last_seen
            || partition.is_closed()
            || is_short_of_space && partition.view.uncopied_bytes() > 0
        {
            wake.notify_one();
        }
        *last_seen = state;
    }
}

/// Keeps the tiered logs from serving as leaders until they have been compared with the store. The node may have been restored from
/// a backup.
pub(crate) fn hold_opened_logs(broker: &Arc<Broker>) {
    for partition in Remote::of(broker).iter().flat_map(Remote::tiered_replicas) {
        partition.tiered.raise_doubt(Doubt::Opened);
    }
}

/// Starts the tasks if the broker has remote storage. They run until `stop` is set.
pub(crate) async fn start(broker: &Arc<Broker>, stop: &watch::Receiver<bool>) {
    let Some(remote) = Remote::of(broker) else { return };
    spawn(&remote, stop, Box::pin(ownership::run(remote.clone())));
    spawn(&remote, stop, Box::pin(look_after_store(remote.clone())));
    spawn(&remote, stop, Box::pin(notes::run(remote.clone())));
    spawn(&remote, stop, Box::pin(sweeper::run(remote.clone())));
    spawn(&remote, stop, Box::pin(supervise(remote.clone(), stop.clone())));

    // In a cluster, the comparison may need this broker to accept connections.
    let deadline = remote.now().plus_ms(START_WAIT_MS_MAX);
    while broker.membership.is_none()
        && remote.now() < deadline
        && remote.tiered_replicas().iter().any(|partition| partition.is_held())
    {
        remote.sleep(POLL_MS).await;
    }
}

/// Discards the parts of the uploads that the end of the tasks has interrupted.
pub(crate) async fn abort_uploads(broker: &Arc<Broker>) {
    let Some(remote) = Remote::of(broker) else { return };
    let aborted = async {
        let _no_copy_runs = remote.storage.copies.acquire_many(UPLOAD_PARTS_MAX as u32).await;
        remote.storage.store.abort_dropped_uploads().await
    };
    tokio::select! { biased;
        Ok(()) = aborted => {}
        () = remote.sleep(ABORT_WAIT_MS_MAX) => tracing::warn!("cannot abort the unfinished uploads; their parts stay until the bucket's lifecycle rule removes them"),
    }
}

fn spawn(remote: &Remote, stop: &watch::Receiver<bool>, task: BoxFuture<'static, ()>) {
    let mut stop = stop.clone();
    remote.broker.host.spawn("remote storage", async move {
        tokio::select! { biased;
            _ = stop.wait_for(|stop| *stop) => {}
            () = task => {}
        }
    });
}

async fn look_after_store(remote: Remote) {
    let access = remote
        .storage
        .status
        .wait_for(|check| !matches!(check.access, Access::Unknown | Access::Joining))
        .await;
    if let Access::Owner(_) | Access::Unused = access {
        probe(remote.clone()).await;
    }

    loop {
        remote.sleep(remote.interval_ms()).await;
        if let Err(error) = remote.storage.store.abort_dropped_uploads().await
            && remote.storage.record_error("abort", remote.now())
        {
            tracing::warn!(%error, "cannot abort an unfinished upload; retrying");
        }
    }
}

/// Reports a missing permission at once. It does not stop the broker, which can still serve everything that is local.
async fn probe(Remote { broker, storage }: Remote) {
    let store = &storage.config.store;
    match klamm_objects::probe(&*storage.store, &store.prefix, &broker.config.node_id.to_string()).await {
        Ok(()) => tracing::info!(%store, "remote storage is available"),
        Err(error) => {
            storage.record_error("probe", broker.host.mono());
            tracing::error!(%store, %error, "cannot use remote storage; segments stay on the local disk until it works");
        }
    }
}

async fn supervise(remote: Remote, stop: watch::Receiver<bool>) {
    let mut tasks: BTreeMap<Key, Weak<RunningTask>> = BTreeMap::new();
    loop {
        tasks.values().filter_map(Weak::upgrade).for_each(|task| task.wake_if_needed());
        tasks.retain(|_, task| {
            task.upgrade().is_some_and(|task| !task.partition.is_closed() && !task.partition.is_offline())
        });

        for partition in remote.tiered_replicas() {
            tasks.entry((partition.topic_id, partition.index)).or_insert_with(|| {
                let task = Arc::new(RunningTask {
                    last_seen: Mutex::new(LogState::of(&partition)),
                    wake: Notify::new(),
                    partition,
                });
                let handle = Arc::downgrade(&task);
                let task_remote = remote.clone();
                spawn(
                    &remote,
                    &stop,
                    Box::pin(
                        async move { replica::run(task_remote, task.partition.clone(), &task.wake).await },
                    ),
                );
                handle
            });
        }

        if remote.sources().is_empty() && remote.broker.image.load().first_tiered_topic().is_some() {
            remote.create_metadata_topic().await;
        }
        remote.storage.kept_reads.lock().unpoisoned().expire(remote.now());
        remote.sleep(SCAN_INTERVAL_MS).await;
    }
}
