//! Sends AlterPartition requests to change the ISRs of partitions that this broker leads.
//!
//! Only one request is in flight at a time, and it carries all changes that have accumulated since the
//! previous one. The task checks for lagging followers every half of `replica.lag.time.max.ms`.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_cluster::controller::BrokerIdentity;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{BrokerEpoch, LeaderEpoch, NodeId, PartitionIndex, TopicId};
use klamm_protocol::messages::alter_partition::{
    AlterPartitionRequest, AlterPartitionResponse, BrokerState, RequestPartitionData, RequestTopicData,
    ResponsePartitionData,
};
use klamm_replication::leader::{Assignment, IsrChange};
use tokio::sync::watch;

use crate::broker::Broker;
use crate::kraft::remote::RemoteController;
use klamm_storage::partition::Partition;

/// The delay before a change is retried after an error that may be transient.
const RETRY_MS: u64 = 50;

/// The partitions in a request, each with its proposed ISR change.
type ProposedChanges = BTreeMap<(TopicId, PartitionIndex), (Arc<Partition>, IsrChange)>;

/// Runs until the broker stops.
pub(crate) async fn run(
    broker: Arc<Broker>,
    controller: Arc<RemoteController>,
    identity: BrokerIdentity,
    mut stop: watch::Receiver<bool>,
) {
    let lag_ms_max = broker.config_layers.load().integer("replica.lag.time.max.ms").unwrap_or(1);
    let interval_ms = u64::try_from(lag_ms_max / 2).unwrap_or(0).max(1);
    let mut next_lag_check = broker.host.mono().plus_ms(interval_ms);

    while !*stop.borrow() {
        let now = broker.host.mono();
        let is_lag_check = now >= next_lag_check;
        let mut due = broker.isr_changes.take();
        if is_lag_check {
            next_lag_check = now.plus_ms(interval_ms);
            due.extend(broker.replicated_partitions.led().values().cloned());
        }

        // Followers may lag only because this broker's disk hangs, and they are needed to take over.
        let may_shrink = is_lag_check && broker.dirs.longest_wait_ms() < interval_ms;
        let mut proposed = ProposedChanges::new();
        for partition in due {
            if let Some(change) = partition.isr_change(now, may_shrink) {
                proposed.insert((partition.topic_id, partition.index), (partition, change));
            }
        }

        if !proposed.is_empty() {
            let request = to_request(identity, &proposed);
            let response = controller.send(controller.deadline(), &request).await.ok();
            if handle_response(&broker, &proposed, response.as_ref()) {
                broker.host.sleep_until(broker.host.mono().plus_ms(RETRY_MS)).await;
                for (partition, _) in proposed.into_values() {
                    broker.isr_changes.push(partition);
                }
            }
            continue;
        }

        tokio::select! { biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = broker.isr_changes.notified() => {}
            () = broker.host.sleep_until(next_lag_check) => {}
        }
    }
}

fn to_request(identity: BrokerIdentity, proposed: &ProposedChanges) -> AlterPartitionRequest {
    let mut topics: BTreeMap<TopicId, Vec<RequestPartitionData>> = BTreeMap::new();
    for ((topic, index), (_, change)) in proposed {
        let broker_epoch = |node: NodeId, epoch: Option<BrokerEpoch>| {
            if node == identity.node { identity.epoch.0 } else { epoch.map_or(-1, |epoch| epoch.0) }
        };
        let members = change.isr.iter().map(|(node, epoch)| BrokerState {
            broker_id: node.0,
            broker_epoch: broker_epoch(*node, *epoch),
        });
        topics.entry(*topic).or_default().push(RequestPartitionData {
            partition_index: index.0,
            leader_epoch: change.leader_epoch.0,
            new_isr_with_epochs: members.collect(),
            partition_epoch: change.partition_epoch,
            ..Default::default()
        });
    }

    let topics =
        topics.into_iter().map(|(topic, partitions)| RequestTopicData { topic_id: topic.0, partitions });
    AlterPartitionRequest {
        broker_id: identity.node.0,
        broker_epoch: identity.epoch.0,
        topics: topics.collect(),
    }
}

/// Applies the controller's response. Returns true if any change must be retried.
fn handle_response(
    broker: &Broker,
    proposed: &ProposedChanges,
    response: Option<&AlterPartitionResponse>,
) -> bool {
    let top_level_error = match response {
        Some(response) => ErrorCode::check(response.error_code).err(),
        None => Some(ErrorCode::RequestTimedOut),
    };
    let mut states: BTreeMap<(TopicId, PartitionIndex), &ResponsePartitionData> = BTreeMap::new();
    for topic in response.iter().flat_map(|response| &response.topics) {
        for partition in &topic.partitions {
            states.insert((TopicId(topic.topic_id), PartitionIndex(partition.partition_index)), partition);
        }
    }

    let now = broker.host.mono();
    let mut must_retry = false;
    for (key, (partition, change)) in proposed {
        let result = match (top_level_error, states.get(key)) {
            (Some(error), _) => Err(error),
            (None, None) => Err(ErrorCode::UnknownServerError),
            (None, Some(state)) if state.error_code == ErrorCode::None.code() => Ok(Assignment {
                leader_epoch: LeaderEpoch(state.leader_epoch),
                partition_epoch: state.partition_epoch,
                replicas: Vec::new(),
                isr: state.isr.iter().copied().map(NodeId).collect(),
            }),
            (None, Some(state)) => Err(ErrorCode::of(state.error_code)),
        };

        if result.is_ok() {
            broker.metrics.isr_changes.inc();
            let by_kind =
                if change.is_shrink { &broker.metrics.isr_shrinks } else { &broker.metrics.isr_expansions };
            by_kind.inc();
        }
        if let Err(error) = &result
            && *error != ErrorCode::NewLeaderElected
        {
            tracing::info!(
                topic = %partition.topic, partition = %partition.index, error = error.name(),
                "the controller did not accept the ISR change"
            );
        }

        must_retry |= partition.on_isr_response(now, change, result);
    }
    must_retry
}
