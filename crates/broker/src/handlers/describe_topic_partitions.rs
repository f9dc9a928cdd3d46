//! DescribeTopicPartitions, version 0 (KIP-966). Returns topics in name order, up to a limit on partitions,
//! with a cursor for the next page.

use std::collections::BTreeSet;

use klamm_cluster::controller::is_internal;
use klamm_cluster::image::{MetadataImage, PartitionImage, TopicImage};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{NodeId, PartitionIndex};
use klamm_protocol::messages::describe_topic_partitions::{
    DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse,
    DescribeTopicPartitionsResponsePartition, DescribeTopicPartitionsResponseTopic, ResponseCursor,
};
use klamm_protocol::topics::check_topic_name;

use super::authorized_operations;
use super::context::RequestContext;
use crate::request::CloseReason;

/// Kafka's `max.request.partition.size.limit`.
const PARTITIONS_MAX: usize = 2_000;

pub(super) async fn handle(
    cx: RequestContext,
    request: DescribeTopicPartitionsRequest,
) -> Result<DescribeTopicPartitionsResponse, CloseReason> {
    if request.cursor.as_ref().is_some_and(|cursor| cursor.partition_index < 0) {
        return Err(CloseReason::Malformed("the cursor has a negative partition index".into()));
    }
    // Topics that the client may not see must not count towards a page or appear in its cursor.
    Ok(describe_page(&cx.broker.image.load(), &request, |name| {
        cx.access.as_ref().is_none_or(|access| access.can_describe_topic(name))
    }))
}

fn describe_page(
    image: &MetadataImage,
    request: &DescribeTopicPartitionsRequest,
    is_visible: impl Fn(&str) -> bool,
) -> DescribeTopicPartitionsResponse {
    let wants_all = request.topics.is_empty();
    let names: BTreeSet<&str> = if wants_all {
        image.topic_ids().keys().map(|name| &**name).collect()
    } else {
        request.topics.iter().map(|topic| &*topic.name).collect()
    };
    let (first_topic, first_partition) =
        request.cursor.as_ref().map_or(("", 0), |cursor| (&*cursor.topic_name, cursor.partition_index));
    let requested_max = usize::try_from(request.response_partition_limit).unwrap_or(0).max(1);
    let mut remaining = requested_max.min(PARTITIONS_MAX);

    let mut response = DescribeTopicPartitionsResponse::default();
    for name in names.range(first_topic..).filter(|name| is_visible(name)) {
        let Some(topic) = image.topic_by_name(name) else {
            // When all topics are listed, a topic that was deleted since the cursor was issued is skipped.
            if !wants_all {
                response.topics.push(unknown_topic_response(name));
            }
            continue;
        };

        let first = PartitionIndex(if *name == first_topic { first_partition } else { 0 });
        let mut described = to_response(topic);
        for (index, partition) in topic.partitions.range(first..) {
            if remaining == 0 {
                let cursor = ResponseCursor {
                    topic_name: (*name).to_owned().into(),
                    partition_index: index.0,
                    ..Default::default()
                };
                response.next_cursor = Some(cursor);
                break;
            }
            remaining -= 1;
            described.partitions.push(partition_response(image, *index, partition));
        }

        if !described.partitions.is_empty() || response.next_cursor.is_none() {
            response.topics.push(described);
        }
        if response.next_cursor.is_some() {
            break;
        }
    }
    response
}

fn unknown_topic_response(name: &str) -> DescribeTopicPartitionsResponseTopic {
    let error = if check_topic_name(name).is_ok() {
        ErrorCode::UnknownTopicOrPartition
    } else {
        ErrorCode::InvalidTopicException
    };
    DescribeTopicPartitionsResponseTopic {
        error_code: error.code(),
        name: Some(name.to_owned().into()),
        is_internal: is_internal(name),
        topic_authorized_operations: authorized_operations::TOPIC,
        ..Default::default()
    }
}

fn to_response(topic: &TopicImage) -> DescribeTopicPartitionsResponseTopic {
    DescribeTopicPartitionsResponseTopic {
        name: Some(topic.name.to_string().into()),
        topic_id: topic.id.0,
        is_internal: is_internal(&topic.name),
        topic_authorized_operations: authorized_operations::TOPIC,
        ..Default::default()
    }
}

fn partition_response(
    image: &MetadataImage,
    index: PartitionIndex,
    partition: &PartitionImage,
) -> DescribeTopicPartitionsResponsePartition {
    let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect::<Vec<_>>();
    let error = if partition.has_leader() { ErrorCode::None } else { ErrorCode::LeaderNotAvailable };
    DescribeTopicPartitionsResponsePartition {
        error_code: error.code(),
        partition_index: index.0,
        leader_id: partition.leader.0,
        leader_epoch: partition.leader_epoch.0,
        replica_nodes: ids(&partition.replicas),
        isr_nodes: ids(&partition.isr),
        offline_replicas: ids(&image.offline_replicas(partition)),
        eligible_leader_replicas: Some(ids(&partition.elr)),
        last_known_elr: Some(ids(&partition.last_known_elr)),
        ..Default::default()
    }
}
