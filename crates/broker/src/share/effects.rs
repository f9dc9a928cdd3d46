//! Executes the coordinators' effects for share groups: initializes and deletes share state for groups, and
//! prunes the log of each state shard.
//!
//! Nothing is remembered across a restart, because a group repeats its pending effects when it is loaded.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_coordinator::group::share::ShareStateOutcome;
use klamm_coordinator::group::{GroupEffect, requests};
use klamm_coordinator::share_state::{self, Operation, ShareKey};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{Offset, PartitionIndex};
use klamm_util::ordered::CollectOrdered;
use tokio::sync::watch;

use super::persister;
use crate::broker::Broker;
use crate::transactions::chunks::in_chunks;

/// Executes effects until the broker stops, and then closes all share partitions.
pub(crate) async fn run(broker: Arc<Broker>, mut stop: watch::Receiver<bool>) {
    let executing = async {
        loop {
            let effect = broker.coordinators.groups.effects().take().await;
            broker.host.spawn("share state", execute(broker.clone(), effect));
        }
    };
    tokio::select! { biased;
        _ = stop.changed() => {}
        () = executing => {}
        () = prune(&broker) => {}
    }
    for live in broker.share_partitions.all() {
        live.close(None);
    }
}

async fn execute(broker: Arc<Broker>, effect: GroupEffect) {
    // Start operations only in the first half of the interval. After the full interval the group gives up,
    // and may then request the opposite operation.
    let retry_interval_ms =
        broker.config_layers.load().integer("group.share.initialize.retry.interval.ms").unwrap_or(0);
    let start_deadline = broker.host.mono().plus_ms(retry_interval_ms.unsigned_abs() / 2);

    let (group_id, effect_id, operations): (_, _, Vec<_>) = match effect {
        GroupEffect::InitializeShareState { group_id, effect_id, state_epoch, start_offsets } => {
            broker.create_topic(persister::state_topic(&broker.config)).await;
            let initialize = |(partition, start)| {
                (partition, Operation::Initialize { state_epoch, start_offset: Offset(start) })
            };
            (group_id, effect_id, start_offsets.into_iter().map(initialize).collect())
        }
        GroupEffect::DeleteShareState { group_id, effect_id, partitions } => (
            group_id,
            effect_id,
            partitions.into_iter().map(|partition| (partition, Operation::Delete)).collect(),
        ),
    };

    let broker = &broker;
    let group = &group_id;
    let failures = operations.into_iter().map(|(partition, operation)| async move {
        if broker.host.mono() > start_deadline {
            return Some((partition, ErrorCode::CoordinatorNotAvailable));
        }
        let key =
            ShareKey { group: group.clone(), topic: partition.0, partition: PartitionIndex(partition.1) };
        let result = persister::execute(broker, &key, operation).await;
        // Other brokers notice the change when a session adds the partition, or on their next write.
        if let Some(live) = broker.share_partitions.get(&key) {
            broker.share_partitions.remove(&live);
        }
        Some((partition, result.err()?.code))
    });

    let failed = in_chunks(failures).await.into_iter().flatten().collect_ordered();
    let outcome = ShareStateOutcome { group_id: group.clone(), effect_id, failed };
    let _ = broker.coordinators.groups.call(group, requests::share_state_changed(outcome)).await;
}

async fn prune(broker: &Broker) {
    let shards = &broker.coordinators.shares;
    // For each partition and leader epoch: the offset below which records can be deleted, and the offset up
    // to which the log must first be durable.
    let mut planned = BTreeMap::new();
    loop {
        broker.host.sleep_until(broker.host.mono().plus_ms(shards.settings().prune_interval_ms)).await;

        let earlier = std::mem::take(&mut planned);
        for shard in shards.all() {
            let log = shard.partition();
            let key = (log.topic_id, log.index, log.leader_epoch());
            let Ok(needed_from) = shard.call(share_state::prune_offset()).await else { continue };
            let limits = log.view.limits();

            // A snapshot that is only in the page cache cannot replace one on disk, because a power loss
            // would lose both.
            for (to, end) in earlier.get(&key).copied().into_iter().chain([(needed_from, limits.end.offset)])
            {
                if end > limits.durable.offset {
                    planned.entry(key).or_insert((to, end));
                } else if to > limits.log_start {
                    broker.delete_records(log, to).await;
                }
            }
        }
    }
}
