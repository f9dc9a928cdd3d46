//! OffsetDelete, version 0 (KIP-496): deletes committed offsets that a group no longer needs.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use klamm_cluster::image::MetadataImage;
use klamm_coordinator::group::requests;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::PartitionIndex;
use klamm_protocol::messages::offset_delete::{OffsetDeleteRequest, OffsetDeleteResponse};
use klamm_protocol::messages::offset_delete::{OffsetDeleteResponsePartition, OffsetDeleteResponseTopic};
use klamm_util::ordered::CollectOrdered;

use super::context::RequestContext;

pub(super) async fn handle(cx: RequestContext, mut request: OffsetDeleteRequest) -> OffsetDeleteResponse {
    let unknown = take_unknown(&cx.broker.image.load(), &mut request);
    let group_id = request.group_id.clone();
    let result = cx.broker.coordinators.groups.call(&group_id, requests::offset_delete(request)).await;
    let mut response = result
        .unwrap_or_else(|error| OffsetDeleteResponse { error_code: error.code(), ..Default::default() });

    if response.error_code == ErrorCode::None.code() {
        // A request may name millions of topics, so they are indexed instead of searched.
        let positions =
            response.topics.iter().enumerate().map(|(position, topic)| (topic.name.clone(), position));
        let mut positions: BTreeMap<_, _> = positions.collect_ordered();
        for topic in unknown {
            match positions.entry(topic.name.clone()) {
                Entry::Occupied(entry) => {
                    response.topics[*entry.get()].partitions.extend(topic.partitions);
                }
                Entry::Vacant(entry) => {
                    entry.insert(response.topics.len());
                    response.topics.push(topic);
                }
            }
        }
    }
    response
}

/// Removes unknown topics and partitions from the request and returns their error results.
fn take_unknown(image: &MetadataImage, request: &mut OffsetDeleteRequest) -> Vec<OffsetDeleteResponseTopic> {
    let mut unknown = Vec::new();
    for topic in &mut request.topics {
        let topic_image = image.topic_by_name(&topic.name);
        let is_known = |index: i32| {
            topic_image.is_some_and(|topic_image| topic_image.partitions.contains_key(&PartitionIndex(index)))
        };
        let (existing, missing): (Vec<_>, Vec<_>) =
            topic.partitions.drain(..).partition(|partition| is_known(partition.partition_index));
        topic.partitions = existing;

        if !missing.is_empty() {
            let failed = |index| OffsetDeleteResponsePartition {
                partition_index: index,
                error_code: ErrorCode::UnknownTopicOrPartition.code(),
                ..Default::default()
            };
            unknown.push(OffsetDeleteResponseTopic {
                name: topic.name.clone(),
                partitions: missing.iter().map(|partition| failed(partition.partition_index)).collect(),
                ..Default::default()
            });
        }
    }

    request.topics.retain(|topic| !topic.partitions.is_empty());
    unknown
}
