//! AlterPartitionReassignments, versions 0 and 1, and ListPartitionReassignments, version 0 (KIP-455).
//!
//! The controller handles the changes. Version 1 adds a flag that says whether the replication factor may
//! change (KIP-860).

use klamm_cluster::controller::{ReassignPartitions, requests};
use klamm_cluster::image::{PartitionImage, TopicImage};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{NodeId, PartitionIndex};
use klamm_protocol::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, ReassignablePartitionResponse,
    ReassignableTopicResponse,
};
use klamm_protocol::messages::list_partition_reassignments::{
    ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse, OngoingPartitionReassignment,
    OngoingTopicReassignment,
};

use super::context::AdminContext;

pub(super) async fn alter(
    cx: AdminContext,
    request: AlterPartitionReassignmentsRequest,
) -> AlterPartitionReassignmentsResponse {
    let allow_replication_factor_change = request.allow_replication_factor_change;
    let mut partitions = Vec::new();
    for topic in &request.topics {
        partitions.extend(topic.partitions.iter().map(|partition| {
            let nodes = |ids: &Vec<i32>| ids.iter().copied().map(NodeId).collect();
            let topic_partition = (topic.name.to_string(), PartitionIndex(partition.partition_index));
            (topic_partition, partition.replicas.as_ref().map(nodes))
        }));
    }

    let command = ReassignPartitions { partitions, allow_replication_factor_change };
    let Ok(results) = cx.controller.call(requests::reassign_partitions(command)).await else {
        return AlterPartitionReassignmentsResponse {
            allow_replication_factor_change,
            error_code: ErrorCode::KafkaStorageError.code(),
            ..Default::default()
        };
    };

    let mut responses: Vec<ReassignableTopicResponse> = Vec::new();
    for ((topic, index), result) in results {
        if responses.last().is_none_or(|last| *last.name != *topic) {
            responses.push(ReassignableTopicResponse { name: topic.into(), ..Default::default() });
        }
        let error = result.err();
        responses.last_mut().expect("the topic's response was pushed above").partitions.push(
            ReassignablePartitionResponse {
                partition_index: index.0,
                error_code: error.as_ref().map_or(ErrorCode::None, |error| error.code).code(),
                error_message: error.and_then(|error| error.message).map(Into::into),
                ..Default::default()
            },
        );
    }

    AlterPartitionReassignmentsResponse {
        allow_replication_factor_change,
        error_message: None,
        responses,
        ..Default::default()
    }
}

pub(super) async fn list(
    cx: AdminContext,
    request: ListPartitionReassignmentsRequest,
) -> ListPartitionReassignmentsResponse {
    let is_requested = |topic: &TopicImage, index: &PartitionIndex| match &request.topics {
        None => true,
        Some(topics) => topics.iter().any(|requested| {
            *requested.name == *topic.name && requested.partition_indexes.contains(&index.0)
        }),
    };
    let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect();
    let is_reassigning = |partition: &PartitionImage| {
        !(partition.adding_replicas.is_empty() && partition.removing_replicas.is_empty())
    };

    let ongoing = |topic: &TopicImage| {
        let partitions = topic
            .partitions
            .iter()
            .filter(|(index, partition)| is_reassigning(partition) && is_requested(topic, index));
        let partitions = partitions.map(|(index, partition)| OngoingPartitionReassignment {
            partition_index: index.0,
            replicas: ids(&partition.replicas),
            adding_replicas: ids(&partition.adding_replicas),
            removing_replicas: ids(&partition.removing_replicas),
            ..Default::default()
        });
        let partitions: Vec<_> = partitions.collect();
        (!partitions.is_empty()).then(|| OngoingTopicReassignment {
            name: topic.name.to_string().into(),
            partitions,
            ..Default::default()
        })
    };

    let topics = cx.image.topics().values().filter_map(|topic| ongoing(topic)).collect();
    ListPartitionReassignmentsResponse { error_message: None, topics, ..Default::default() }
}
