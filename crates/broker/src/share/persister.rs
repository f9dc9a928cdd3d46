//! Reaches the share coordinator of a share partition, on this broker or on another.
//!
//! Every operation may be done twice, so it is tried again for as long as the coordinator moves, loads or cannot write.

use std::sync::Arc;

use klamm_cluster::controller::{ApiError, CreateTopics, NewTopic, questions};
use klamm_coordinator::share_state::{self, Operated, Operation, ShareKey, ShareState};
use klamm_host::Host;
use klamm_protocol::error_code::ErrorCode;

use super::remote;
use crate::broker::Broker;
use crate::config::BrokerConfig;
use crate::coordinator::SHARE_STATE_TOPIC;

/// The first pause between two tries, short because a new group's first member waits for a shard that loads; it doubles.
const RETRY_MS_MIN: u64 = 2;
const RETRY_MS_MAX: u64 = 250;

/// COORDINATOR_NOT_AVAILABLE once `share.coordinator.write.timeout.ms` is over: it may have happened all the same.
pub(crate) async fn operate<H: Host>(
    broker: &Arc<Broker<H>>,
    key: &ShareKey,
    operation: Operation,
) -> Operated {
    let trying = async {
        let (name, mut pause_ms) = (key.to_string(), RETRY_MS_MIN);
        loop {
            let operated = match broker.coordinators.shares.leader_of(&name) {
                Some(node) if node == broker.config.node_id => {
                    ask_shard(broker, &name, key, operation.clone()).await
                }
                Some(node) if node.0 >= 0 => remote::operate(broker, node, key, operation.clone()).await,
                // Without the topic nobody has any state.
                None if matches!(operation, Operation::Delete | Operation::Summarize) => {
                    Ok(ShareState::default())
                }
                _ => Err(ErrorCode::CoordinatorNotAvailable.into()),
            };
            match operated {
                Err(error) if is_passing(broker, key, error.code) => {}
                operated => return operated,
            }
            if broker.is_stopping() {
                return Err(ErrorCode::CoordinatorNotAvailable.into());
            }
            broker.host.sleep_until(broker.host.mono().plus_ms(pause_ms)).await;
            pause_ms = RETRY_MS_MAX.min(2 * pause_ms);
        }
    };
    in_time(broker, trying).await
}

/// Once, and only if the coordinator is here: for other brokers.
pub(crate) async fn operate_here<H: Host>(
    broker: &Broker<H>,
    key: ShareKey,
    operation: Operation,
) -> Operated {
    in_time(broker, ask_shard(broker, &key.to_string(), &key, operation)).await
}

/// `__share_group_state` (T1). Its coordinators cut it themselves.
pub(crate) fn state_topic(config: &BrokerConfig) -> NewTopic {
    let shape = &config.share_coordinator_state_topic;
    let configs = [
        ("cleanup.policy", "delete"),
        ("compression.type", "producer"),
        ("min.insync.replicas", &shape.min_insync_replicas.to_string()),
        ("retention.ms", "-1"),
        ("segment.bytes", &shape.segment_bytes.to_string()),
    ];
    let (partition_count, replication_factor) = (shape.num_partitions, shape.replication_factor);
    NewTopic { partition_count, replication_factor, ..new_topic(SHARE_STATE_TOPIC, &configs) }
}

/// With the broker's defaults.
pub(super) fn new_topic(name: &str, configs: &[(&str, &str)]) -> NewTopic {
    NewTopic {
        name: name.to_owned(),
        partition_count: -1,
        replication_factor: -1,
        assignments: Vec::new(),
        configs: configs.iter().map(|(key, value)| ((*key).to_owned(), Some((*value).to_owned()))).collect(),
    }
}

/// Creates a topic unless it is there. Why it is not there then, the log says.
pub(super) async fn create_topic<H: Host>(broker: &Broker<H>, topic: NewTopic) {
    if broker.image.load().topic_by_name(&topic.name).is_some() {
        return;
    }
    let question = questions::create_topics(CreateTopics { topics: vec![topic], validate_only: false });
    for (topic, result) in broker.controller.ask(question).await.unwrap_or_default() {
        if let Err(ApiError { code, message }) = result
            && code != ErrorCode::TopicAlreadyExists
            && broker.creation_complaints.refused(broker.host.mono())
        {
            let cause = message.as_deref().unwrap_or(code.name());
            tracing::warn!(topic, cause, "cannot create a topic that a share group needs");
        }
    }
}

async fn ask_shard<H: Host>(
    broker: &Broker<H>,
    name: &str,
    key: &ShareKey,
    operation: Operation,
) -> Operated {
    broker.coordinators.shares.ask(name, share_state::operate(key.clone(), operation)).await?
}

async fn in_time<H: Host>(broker: &Broker<H>, work: impl Future<Output = Operated>) -> Operated {
    let late = async {
        let timeout_ms = broker.coordinators.shares.settings().write_timeout_ms;
        broker.host.sleep_until(broker.host.mono().plus_ms(timeout_ms)).await;
    };
    tokio::select! { biased;
        operated = work => operated,
        () = late => Err(ErrorCode::CoordinatorNotAvailable.into()),
    }
}

fn is_passing<H: Host>(broker: &Broker<H>, key: &ShareKey, error: ErrorCode) -> bool {
    match error {
        ErrorCode::CoordinatorNotAvailable
        | ErrorCode::CoordinatorLoadInProgress
        | ErrorCode::NotCoordinator
        | ErrorCode::NetworkException
        | ErrorCode::RequestTimedOut => true,
        // The other broker has not heard of it yet.
        ErrorCode::UnknownTopicOrPartition => {
            broker.image.load().partition(key.topic, key.partition).is_some()
        }
        _ => false,
    }
}
