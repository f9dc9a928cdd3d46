//! Starts and stops the background tasks of tiered storage.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use futures_util::future::BoxFuture;
use klamm_host::Host;
use klamm_protocol::ids::{LeaderEpoch, Offset};
use klamm_storage::partition::Partition;
use klamm_storage::shared::Key;
use tokio::sync::{Notify, watch};

use super::context::{Remote, lock};
use super::{replica, sweeper};
use crate::broker::Broker;

/// How often the broker looks for tiered logs that have no task, or new work for their task.
const SCAN_INTERVAL_MS: u64 = 1_000;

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
    is_tiered: bool,
    has_spare_space: bool,
}

impl LogState {
    fn of(partition: &Partition) -> Self {
        Self {
            leader_epoch: partition.leader_epoch(),
            unstable_base: partition.view.limits().last_stable.segment_base,
            is_tiered: partition.view.is_tiered(),
            has_spare_space: partition.has_spare_space(),
        }
    }
}

impl RunningTask {
    fn wake_if_needed(&self) {
        let Self { partition, wake, last_seen } = self;
        let state = LogState::of(partition);
        let mut last_seen = lock(last_seen);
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

/// Starts the tasks if the broker has remote storage. They run until `stop` is set.
pub(crate) fn start<H: Host>(broker: &Arc<Broker<H>>, stop: &watch::Receiver<bool>) {
    let Some(remote) = Remote::of(broker) else { return };
    spawn(&remote, stop, Box::pin(probe(remote.clone())));
    spawn(&remote, stop, Box::pin(sweeper::run(remote.clone())));
    spawn(&remote, stop, Box::pin(supervise(remote.clone(), stop.clone())));
}

fn spawn<H: Host>(remote: &Remote<H>, stop: &watch::Receiver<bool>, task: BoxFuture<'static, ()>) {
    let mut stop = stop.clone();
    remote.broker.host.spawn("remote storage", async move {
        tokio::select! { biased;
            _ = stop.wait_for(|stop| *stop) => {}
            () = task => {}
        }
    });
}

/// Reports a wrong bucket or key at once. It does not stop the broker, which can still serve everything that is local.
async fn probe<H: Host>(Remote { broker, storage }: Remote<H>) {
    let store = &storage.config.store;
    match klamm_objects::probe(&*storage.store, &store.prefix, &broker.config.node_id.to_string()).await {
        Ok(()) => tracing::info!(%store, "remote storage is available"),
        Err(error) => {
            storage.record_error("probe", broker.host.mono());
            tracing::error!(%store, %error, "cannot use remote storage; segments stay on the local disk until it works");
        }
    }
}

async fn supervise<H: Host>(remote: Remote<H>, stop: watch::Receiver<bool>) {
    let mut tasks: BTreeMap<Key, Weak<RunningTask>> = BTreeMap::new();
    loop {
        tasks.values().filter_map(Weak::upgrade).for_each(|task| task.wake_if_needed());
        tasks.retain(|_, task| {
            task.upgrade().is_some_and(|task| !task.partition.is_closed() && !task.partition.is_offline())
        });
        let index = remote.broker.topics.load_full();
        let topics =
            Vec::from_iter(index.topics().filter(|topic| topic.config.load().remote_storage_enable).cloned());
        drop(index);
        if !topics.is_empty() {
            remote.create_metadata_topic().await;
        }
        for partition in topics.into_iter().flat_map(|topic| topic.partitions.load().to_vec()).flatten() {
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
        remote.sleep(SCAN_INTERVAL_MS).await;
    }
}
