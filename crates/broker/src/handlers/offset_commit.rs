//! OffsetCommit, versions 2 to 10.
//!
//! - Versions 2 to 4: a retention time in the request.
//! - Version 6: leader epochs.
//! - Version 7: static members.
//! - Version 9: consumer groups (KIP-848).
//! - Version 10: topic IDs.
//!
//! | Error | Cause |
//! |---|---|
//! | `UNKNOWN_TOPIC_OR_PARTITION`, `UNKNOWN_TOPIC_ID` | The partition does not exist. The other offsets are still committed. |
//! | `OFFSET_METADATA_TOO_LARGE` | The metadata exceeds `offset.metadata.max.bytes`. |
//! | `UNKNOWN_MEMBER_ID`, `ILLEGAL_GENERATION`, `FENCED_INSTANCE_ID`, `REBALANCE_IN_PROGRESS`, `STALE_MEMBER_EPOCH` | The group rejected the member. |
//! | `POLICY_VIOLATION` | The request has Klamm's tagged field `IsFromMirror`, and one of its topics has been promoted. |
//! | `GROUP_ID_NOT_FOUND` | A member committed to a group that does not exist. Before version 9, the error is `ILLEGAL_GENERATION`. |
//! | `INVALID_COMMIT_OFFSET_SIZE` | The whole commit, including metadata and names, exceeds the internal topic's `max.message.bytes`. |
//! | `NOT_COORDINATOR`, `COORDINATOR_LOAD_IN_PROGRESS` | The coordinator is on another broker, or is still loading. |

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use klamm_cluster::image::MetadataImage;
use klamm_coordinator::group::requests;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{PartitionIndex, TopicId, Uuid};
use klamm_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestTopic, OffsetCommitResponse, OffsetCommitResponsePartition,
    OffsetCommitResponseTopic,
};
use klamm_protocol::wire::WireStr;

use super::context::RequestContext;
use super::mirror_links::is_promoted;

/// The first version that identifies topics by ID.
const TOPIC_ID_VERSION_MIN: i16 = 10;

pub(super) async fn handle(cx: RequestContext, mut request: OffsetCommitRequest) -> OffsetCommitResponse {
    let requested = request.topics.clone();
    let rejected = take_unknown(&cx.broker.image.load(), &mut request, cx.version);
    if request.topics.is_empty() {
        return merge_by_topic(&requested, rejected);
    }
    if request.is_from_mirror && request.topics.iter().any(|topic| is_promoted(&cx.broker, &topic.name)) {
        return merge_by_topic(
            &requested,
            requested.iter().map(|topic| failed(topic, ErrorCode::PolicyViolation)).collect(),
        );
    }

    let group_id = request.group_id.clone();
    let command = requests::offset_commit(request, cx.version);
    let mut results = rejected;
    match cx.broker.coordinators.groups.call(&group_id, command).await {
        Ok(response) => results.extend(response.topics),
        Err(error) => results = requested.iter().map(|topic| failed(topic, error)).collect(),
    }
    merge_by_topic(&requested, results)
}

/// Fills in the name and ID of every topic, and removes unknown topics and partitions from the request.
/// Returns the errors for those that were removed.
fn take_unknown(
    image: &MetadataImage,
    request: &mut OffsetCommitRequest,
    version: i16,
) -> Vec<OffsetCommitResponseTopic> {
    let mut rejected = Vec::new();
    request.topics.retain_mut(|topic| {
        let (topic_image, error) = match version {
            ..TOPIC_ID_VERSION_MIN => (image.topic_by_name(&topic.name), ErrorCode::UnknownTopicOrPartition),
            _ => (image.topic(TopicId(topic.topic_id)), ErrorCode::UnknownTopicId),
        };
        let Some(topic_image) = topic_image else {
            rejected.push(failed(topic, error));
            return false;
        };
        topic.topic_id = topic_image.id.0;
        topic.name = WireStr::from(topic_image.name.to_string());

        let mut missing = OffsetCommitRequestTopic { partitions: Vec::new(), ..topic.clone() };
        topic.partitions.retain(|partition| {
            let exists = topic_image.partitions.contains_key(&PartitionIndex(partition.partition_index));
            if !exists {
                missing.partitions.push(partition.clone());
            }
            exists
        });
        if !missing.partitions.is_empty() {
            rejected.push(failed(&missing, ErrorCode::UnknownTopicOrPartition));
        }
        !topic.partitions.is_empty()
    });
    rejected
}

fn failed(topic: &OffsetCommitRequestTopic, error: ErrorCode) -> OffsetCommitResponseTopic {
    OffsetCommitResponseTopic {
        name: topic.name.clone(),
        topic_id: topic.topic_id,
        partitions: topic
            .partitions
            .iter()
            .map(|partition| OffsetCommitResponsePartition {
                partition_index: partition.partition_index,
                error_code: error.code(),
                ..Default::default()
            })
            .collect(),
        ..Default::default()
    }
}

/// Merges the results so that each topic appears once, identified by name or by ID as in the request. A map
/// is used because a request may list millions of topics.
fn merge_by_topic(
    requested: &[OffsetCommitRequestTopic],
    results: Vec<OffsetCommitResponseTopic>,
) -> OffsetCommitResponse {
    let mut topics: Vec<OffsetCommitResponseTopic> = Vec::with_capacity(requested.len());
    let mut positions = BTreeMap::<(WireStr, Uuid), usize>::new();
    for mut result in results {
        // A result without a name is for an unknown topic ID.
        let id = if result.name.is_empty() { result.topic_id } else { Uuid::ZERO };
        match positions.entry((result.name.clone(), id)) {
            Entry::Occupied(position) => topics[*position.get()].partitions.append(&mut result.partitions),
            Entry::Vacant(position) => {
                position.insert(topics.len());
                topics.push(result);
            }
        }
    }
    OffsetCommitResponse { topics, ..Default::default() }
}
