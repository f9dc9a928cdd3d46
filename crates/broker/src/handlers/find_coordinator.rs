//! FindCoordinator, versions 0 to 6. Returns the broker that coordinates a group, a transactional ID or a
//! share partition.
//!
//! - Version 1: key types.
//! - Version 4: several keys (KIP-699).
//! - Version 6: share partitions (KIP-932).
//!
//! The internal topic is created on the first request, and the response waits for it. Kafka instead returns
//! `COORDINATOR_NOT_AVAILABLE` and lets the client retry.
//!
//! | Error | Cause |
//! |---|---|
//! | `COORDINATOR_NOT_AVAILABLE` | The topic cannot be created, or its partition has no leader. |
//! | `INVALID_REQUEST` | The key type is unknown, or a share partition key is malformed or is used before version 6. |

use std::sync::Arc;

use klamm_cluster::controller::NewTopic;
use klamm_config::{BrokerConfig, InternalTopicConfig};
use klamm_coordinator::share_state::ShareKey;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::find_coordinator::{
    Coordinator, FindCoordinatorRequest, FindCoordinatorResponse,
};
use klamm_protocol::wire::WireStr;

use super::context::RequestContext;
use super::create_topics;
use crate::broker::Broker;
use crate::coordinator::{OFFSETS_TOPIC, SHARE_STATE_TOPIC, TRANSACTION_STATE_TOPIC};
use crate::share::persister::state_topic;

/// The first version in which a request can have several keys.
const KEYS_VERSION_MIN: i16 = 4;
/// The key type of a group ID.
const GROUP_KEY: i8 = 0;
/// The key type of a transactional ID.
const TRANSACTION_KEY: i8 = 1;
/// The key type of a share partition.
const SHARE_KEY: i8 = 2;
/// The first version that supports [`SHARE_KEY`].
const SHARE_VERSION_MIN: i16 = 6;
/// The node ID and port that mean "no broker".
const NO_NODE: i32 = -1;

pub(super) async fn handle(cx: RequestContext, request: FindCoordinatorRequest) -> FindCoordinatorResponse {
    let broker = &cx.broker;
    let keys = match cx.version {
        KEYS_VERSION_MIN.. => request.coordinator_keys,
        _ => vec![request.key],
    };
    match request.key_type {
        _ if keys.is_empty() => {}
        GROUP_KEY => create_offsets_topic(broker).await,
        TRANSACTION_KEY => create_topic(broker, transaction_state_topic(&broker.config)).await,
        SHARE_KEY if cx.version >= SHARE_VERSION_MIN => {
            create_topic(broker, state_topic(&broker.config)).await
        }
        _ => {}
    }
    let find = |key| find(&cx, request.key_type, key);
    response(cx.version, keys.into_iter().map(find).collect())
}

/// Builds the response. Before version 4 there is one coordinator, whose fields are at the top level of the
/// response. As in Kafka, the message is then the error's name even on success.
fn response(version: i16, coordinators: Vec<Coordinator>) -> FindCoordinatorResponse {
    if version >= KEYS_VERSION_MIN {
        return FindCoordinatorResponse { coordinators, ..Default::default() };
    }
    let coordinator = coordinators.into_iter().next().unwrap_or_default();
    let is_found = coordinator.error_code == ErrorCode::None.code();
    FindCoordinatorResponse {
        error_code: coordinator.error_code,
        error_message: if is_found {
            Some(WireStr::from_static(ErrorCode::None.name()))
        } else {
            coordinator.error_message
        },
        node_id: coordinator.node_id,
        host: coordinator.host,
        port: coordinator.port,
        ..Default::default()
    }
}

fn find(cx: &RequestContext, key_type: i8, key: WireStr) -> Coordinator {
    let broker = &cx.broker;
    let listener = &cx.listener_name;
    let failed = |error: ErrorCode, message: &'static str| Coordinator {
        key: key.clone(),
        node_id: NO_NODE,
        port: NO_NODE,
        error_code: error.code(),
        error_message: Some(WireStr::from_static(message)),
        ..Default::default()
    };

    let (topic, partition) = match key_type {
        GROUP_KEY => (OFFSETS_TOPIC, broker.coordinators.groups.partition_for_key(&key)),
        TRANSACTION_KEY => {
            (TRANSACTION_STATE_TOPIC, broker.coordinators.transactions.partition_for_key(&key))
        }
        SHARE_KEY if cx.version >= SHARE_VERSION_MIN => match ShareKey::parse(&key) {
            Some(key) => (SHARE_STATE_TOPIC, broker.coordinators.shares.partition_for_key(&key.to_string())),
            None => {
                return failed(
                    ErrorCode::InvalidRequest,
                    "the key must have the form group:topicId:partition",
                );
            }
        },
        _ => return failed(ErrorCode::InvalidRequest, "this request version does not support the key type"),
    };

    let image = broker.image.load();
    let leader = partition.and_then(|partition| {
        let topic = image.topic_by_name(topic)?;
        let leader = image.broker(topic.partitions.get(&partition)?.leader)?;
        if leader.is_fenced {
            return None;
        }
        leader.endpoint(listener).map(|endpoint| (leader.id, endpoint))
    });

    match leader {
        None => failed(ErrorCode::CoordinatorNotAvailable, "the coordinator is not available"),
        Some((node, endpoint)) => Coordinator {
            key,
            node_id: node.0,
            host: WireStr::from(endpoint.host.to_string()),
            port: i32::from(endpoint.port),
            ..Default::default()
        },
    }
}

/// Creates `__consumer_offsets` unless it exists.
pub(super) async fn create_offsets_topic(broker: &Arc<Broker>) {
    if broker.image.load().topic_by_name(OFFSETS_TOPIC).is_none() {
        Box::pin(create_topics::auto_create(broker, vec![offsets_topic(&broker.config)])).await;
    }
}

async fn create_topic(broker: &Arc<Broker>, topic: NewTopic) {
    if broker.image.load().topic_by_name(&topic.name).is_some() {
        return;
    }
    create_topics::auto_create(broker, vec![topic]).await;
}

/// Returns the settings with which the internal topic `name` is created on first use, or `None` if it is not
/// a coordinator's topic.
pub(super) fn internal_topic_named(config: &BrokerConfig, name: &str) -> Option<NewTopic> {
    match name {
        OFFSETS_TOPIC => Some(offsets_topic(config)),
        TRANSACTION_STATE_TOPIC => Some(transaction_state_topic(config)),
        SHARE_STATE_TOPIC => Some(state_topic(config)),
        _ => None,
    }
}

fn offsets_topic(config: &BrokerConfig) -> NewTopic {
    internal_topic(OFFSETS_TOPIC, &config.offsets_topic, &[("compression.type", "producer")])
}

fn transaction_state_topic(config: &BrokerConfig) -> NewTopic {
    let config = &config.transaction_state_log;
    let min_insync_replicas = config.min_insync_replicas.to_string();
    let configs = [
        ("compression.type", "uncompressed"),
        ("min.insync.replicas", &*min_insync_replicas),
        ("unclean.leader.election.enable", "false"),
    ];
    internal_topic(TRANSACTION_STATE_TOPIC, config, &configs)
}

fn internal_topic(name: &str, config: &InternalTopicConfig, configs: &[(&str, &str)]) -> NewTopic {
    let segment_bytes = config.segment_bytes.to_string();
    let compacted = [("cleanup.policy", "compact"), ("segment.bytes", &*segment_bytes)];
    let set = |(key, value): &(&str, &str)| ((*key).to_owned(), Some((*value).to_owned()));
    NewTopic {
        name: name.to_owned(),
        partition_count: config.num_partitions,
        replication_factor: config.replication_factor,
        assignments: Vec::new(),
        configs: compacted.iter().chain(configs).map(set).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_single_key_versions_name_the_error_on_success() {
        let found = || Coordinator { node_id: 1, port: 9092, ..Default::default() };
        for version in 1..KEYS_VERSION_MIN {
            let response = response(version, vec![found()]);
            assert_eq!(response.error_message.as_deref(), Some("NONE"), "version {version}");
        }
        let response = response(KEYS_VERSION_MIN, vec![found()]);
        assert_eq!(response.coordinators, [found()]);
    }

    #[test]
    fn an_error_keeps_its_message() {
        let failed = Coordinator {
            error_code: ErrorCode::CoordinatorNotAvailable.code(),
            error_message: Some(WireStr::from_static("why")),
            ..Default::default()
        };
        assert_eq!(response(3, vec![failed]).error_message.as_deref(), Some("why"));
    }
}
