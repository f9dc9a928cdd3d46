//! The part of the automatic balancer that moves replicas between this broker's log directories.
//!
//! It empties the cordoned directories and evens out the others. It requests one move at a time, so that disabling the
//! balancer stops it, but finishes a plan before it makes the next, so that it does not undo half of a swap.

use std::path::Path;
use std::sync::Arc;

use klamm_balance::{ByteBalance, Directory, DirectoryMove, DirectoryPlan, Disk, Options, StoredReplica};
use klamm_config::BalancerSettings;
use klamm_host::Pool;
use klamm_protocol::ids::PartitionIndex;
use tokio::sync::watch;

use crate::broker::Broker;

/// The pause between two plans, which is the same as in the controller.
const PLAN_INTERVAL_MS: u64 = 30_000;
/// How often the task checks whether a move has ended.
const POLL_INTERVAL_MS: u64 = 100;

/// Runs until the broker stops.
pub(crate) async fn run(broker: Arc<Broker>, mut stop: watch::Receiver<bool>) {
    tokio::select! { biased;
        _ = stop.wait_for(|stop| *stop) => {}
        () = balance(&broker) => {}
    }
}

async fn balance(broker: &Arc<Broker>) {
    let host = &broker.host;
    let mut stranded_count = 0;
    loop {
        host.sleep_until(host.mono().plus_ms(PLAN_INTERVAL_MS)).await;
        let Some(settings) = BalancerSettings::read(&broker.config_layers.load()) else { continue };
        if broker.dirs.next_move().is_some() || broker.dirs.node.is_stalled() {
            continue;
        }

        let job_broker = broker.clone();
        let plan = host.offload(Pool::ColdRead, move || plan(&job_broker, &settings)).await;
        if plan.stranded_count > stranded_count {
            tracing::warn!(
                "the balancer cannot empty a cordoned log directory, because the others lack the disk space"
            );
        }
        stranded_count = plan.stranded_count;

        for planned in &plan.moves {
            start(broker, planned);
            while broker.dirs.next_move().is_some() {
                host.sleep_until(host.mono().plus_ms(POLL_INTERVAL_MS)).await;
            }
        }
    }
}

/// This queries the file systems and may block.
fn plan(broker: &Broker, settings: &BalancerSettings) -> DirectoryPlan {
    let online = broker.dirs.describe().into_iter().filter_map(|dir| {
        let volume = dir.volume?;
        let used_bytes = volume.total_bytes.saturating_sub(volume.usable_bytes);
        Some(Directory {
            path: dir.path.display().to_string(),
            is_cordoned: dir.is_cordoned,
            disk: Some(Disk { capacity_bytes: volume.total_bytes, used_bytes }),
            replicas: Vec::new(),
        })
    });
    let mut directories: Vec<_> = online.collect();

    for topic in broker.topics.load().topics() {
        for partition in topic.partitions.load().iter().flatten() {
            if let Some(directory) =
                directories.iter_mut().find(|dir| Path::new(&dir.path) == partition.dir().path)
            {
                directory.replicas.push(StoredReplica {
                    topic: topic.name.to_string(),
                    index: partition.index.0,
                    size_bytes: partition.view.size_bytes(),
                });
            }
        }
    }

    // A replica that is still catching up has no meaningful size, and one that is leaving is not worth a move.
    let image = broker.image.load();
    let node = broker.config.node_id;
    let is_pinned = |replica: &StoredReplica| {
        let topic = image.topic_by_name(&replica.topic);
        let state = topic.and_then(|topic| topic.partitions.get(&PartitionIndex(replica.index)));
        settings.excluded_topics.contains(&replica.topic)
            || state.is_none_or(|state| !state.isr.contains(&node) || state.removing_replicas.contains(&node))
    };
    let bytes = ByteBalance { trigger_percent: BalancerSettings::TRIGGER_PERCENT, ..ByteBalance::default() };
    klamm_balance::plan_directories(
        &directories,
        &is_pinned,
        &Options { bytes: Some(bytes), ..Options::default() },
    )
}

/// Requests a move, unless the settings or the replica have changed since it was planned.
fn start(broker: &Broker, DirectoryMove { replica, from, to }: &DirectoryMove) {
    if let Some(settings) = BalancerSettings::read(&broker.config_layers.load())
        && !settings.excluded_topics.contains(&replica.topic)
        && let Ok(target) = broker.dirs.move_target(to)
        && let Some(topic) = broker.topics.load().by_name(&replica.topic)
        && let Ok(partition) = topic.replica(PartitionIndex(replica.index))
        && partition.dir().path == Path::new(from)
    {
        tracing::info!(
            topic = replica.topic,
            partition = replica.index,
            from,
            to,
            "the balancer moves a replica"
        );
        broker.dirs.request_move(&partition, target);
    }
}
