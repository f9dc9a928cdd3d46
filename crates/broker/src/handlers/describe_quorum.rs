//! DescribeQuorum, versions 0 to 2 (KIP-595).
//!
//! - Version 1: fetch timestamps (KIP-836).
//! - Version 2: directory IDs and endpoints (KIP-853).
//!
//! This handler runs on a standalone node, which is the only voter and therefore the leader.

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Uuid;
use klamm_protocol::messages::describe_quorum::{
    DescribeQuorumRequest, DescribeQuorumResponse, Listener, Node, ReplicaState, ResponsePartitionData,
    ResponseTopicData,
};
use klamm_protocol::topics::METADATA_TOPIC;

use super::context::RequestContext;

/// The first version with fields for directory IDs and endpoints.
const ENDPOINT_VERSION_MIN: i16 = 2;

pub(super) async fn handle(cx: RequestContext, request: DescribeQuorumRequest) -> DescribeQuorumResponse {
    let Some(quorum) = cx.broker.controller.leadership() else {
        // On a node that is not standalone, the request is forwarded instead.
        return DescribeQuorumResponse { error_code: ErrorCode::NotController.code(), ..Default::default() };
    };

    let image = cx.broker.image.load();
    let node = cx.broker.config.node_id;
    let end_offset = image.next_offset().0;
    let now = cx.broker.host.wall().0;
    let has_endpoints = cx.version >= ENDPOINT_VERSION_MIN;
    let directory = if has_endpoints { quorum.voter_directory.0 } else { Uuid::ZERO };

    let metadata_partition = || ResponsePartitionData {
        leader_id: node.0,
        leader_epoch: quorum.epoch.0,
        high_watermark: end_offset,
        current_voters: vec![ReplicaState {
            replica_id: node.0,
            replica_directory_id: directory,
            log_end_offset: end_offset,
            last_fetch_timestamp: now,
            last_caught_up_timestamp: now,
            ..Default::default()
        }],
        ..Default::default()
    };
    let unknown = |partition_index| ResponsePartitionData {
        partition_index,
        error_code: ErrorCode::UnknownTopicOrPartition.code(),
        error_message: Some("This server does not host this topic-partition.".into()),
        ..Default::default()
    };

    let topics = request.topics.into_iter().map(|topic| ResponseTopicData {
        partitions: topic
            .partitions
            .iter()
            .map(|partition| match (&*topic.topic_name, partition.partition_index) {
                (METADATA_TOPIC, 0) => metadata_partition(),
                (_, index) => unknown(index),
            })
            .collect(),
        topic_name: topic.topic_name,
        ..Default::default()
    });
    let topics: Vec<_> = topics.collect();

    let is_known =
        topics.iter().flat_map(|topic| &topic.partitions).any(|partition| partition.error_code == 0);
    let controllers = image.controllers().values().filter(|_| is_known && has_endpoints);
    let nodes = controllers.map(|controller| Node {
        node_id: controller.id.0,
        listeners: controller
            .endpoints
            .iter()
            .map(|endpoint| Listener {
                name: endpoint.name.to_string().into(),
                host: endpoint.host.to_string().into(),
                port: endpoint.port,
                ..Default::default()
            })
            .collect(),
        ..Default::default()
    });
    DescribeQuorumResponse { nodes: nodes.collect(), topics, ..Default::default() }
}
