//! Sends operations to the share coordinator of a share partition, on this broker or another.
//!
//! Every operation is idempotent, so it is retried while the coordinator is moving, loading or unable to
//! write.

use std::sync::Arc;

use klamm_cluster::controller::NewTopic;
use klamm_config::BrokerConfig;
use klamm_coordinator::share_state::{self, Operation, OperationResult, ShareKey, ShareState};
use klamm_protocol::error_code::ErrorCode;
use klamm_util::backoff::Backoff;

use super::remote;
use crate::broker::Broker;
use crate::broker::own_writes::new_topic;
use crate::coordinator::SHARE_STATE_TOPIC;

/// The first delay is short, because a new group's first member is waiting for a shard to load.
const BACKOFF: Backoff = Backoff::from_ms(2, 250);

/// Executes `operation`, with retries. Returns `COORDINATOR_NOT_AVAILABLE` once
/// `share.coordinator.write.timeout.ms` has elapsed, in which case the operation may still have taken effect.
pub(crate) async fn execute(broker: &Arc<Broker>, key: &ShareKey, operation: Operation) -> OperationResult {
    let retrying = async {
        let name = key.to_string();
        let mut failure_count = 0;
        loop {
            let result = match broker.coordinators.shares.leader_for_key(&name) {
                Some(node) if node == broker.config.node_id => {
                    execute_on_shard(broker, &name, key, operation.clone()).await
                }
                Some(node) if node.0 >= 0 => remote::execute(broker, node, key, operation.clone()).await,
                // If the state topic does not exist, there is no state.
                None if matches!(operation, Operation::Delete | Operation::Summarize) => {
                    Ok(ShareState::default())
                }
                _ => Err(ErrorCode::CoordinatorNotAvailable.into()),
            };
            match result {
                Err(error) if is_retriable(broker, key, error.code) => {}
                result => return result,
            }

            if broker.is_stopping() {
                return Err(ErrorCode::CoordinatorNotAvailable.into());
            }
            failure_count += 1;
            broker.host.sleep_until(broker.host.mono().plus_ms(BACKOFF.delay_ms(failure_count))).await;
        }
    };

    with_timeout(broker, retrying).await
}

/// Executes `operation` once, and only if the coordinator is on this broker. This serves requests from other
/// brokers.
pub(crate) async fn execute_locally(broker: &Broker, key: ShareKey, operation: Operation) -> OperationResult {
    with_timeout(broker, execute_on_shard(broker, &key.to_string(), &key, operation)).await
}

/// Describes the `__share_group_state` topic. It has no retention, because its coordinators prune it
/// themselves.
pub(crate) fn state_topic(config: &BrokerConfig) -> NewTopic {
    let settings = &config.share_coordinator_state_topic;
    let configs = [
        ("cleanup.policy", "delete"),
        ("compression.type", "producer"),
        ("min.insync.replicas", &settings.min_insync_replicas.to_string()),
        ("retention.ms", "-1"),
        ("segment.bytes", &settings.segment_bytes.to_string()),
    ];
    let partition_count = settings.num_partitions;
    let replication_factor = settings.replication_factor;
    NewTopic { partition_count, replication_factor, ..new_topic(SHARE_STATE_TOPIC, &configs) }
}

async fn execute_on_shard(
    broker: &Broker,
    name: &str,
    key: &ShareKey,
    operation: Operation,
) -> OperationResult {
    broker.coordinators.shares.call(name, share_state::operate(key.clone(), operation)).await?
}

async fn with_timeout(broker: &Broker, work: impl Future<Output = OperationResult>) -> OperationResult {
    let timeout = async {
        let timeout_ms = broker.coordinators.shares.settings().write_timeout_ms;
        broker.host.sleep_until(broker.host.mono().plus_ms(timeout_ms)).await;
    };
    tokio::select! { biased;
        result = work => result,
        () = timeout => Err(ErrorCode::CoordinatorNotAvailable.into()),
    }
}

fn is_retriable(broker: &Broker, key: &ShareKey, error: ErrorCode) -> bool {
    match error {
        ErrorCode::CoordinatorNotAvailable
        | ErrorCode::CoordinatorLoadInProgress
        | ErrorCode::NotCoordinator
        | ErrorCode::NetworkException
        | ErrorCode::RequestTimedOut => true,
        // The other broker may not have received the partition's metadata yet.
        ErrorCode::UnknownTopicOrPartition => {
            broker.image.load().partition(key.topic, key.partition).is_some()
        }
        _ => false,
    }
}
