//! DescribeShareGroupOffsets, versions 0 and 1 (KIP-932). Returns the start offsets of share groups.
//!
//! - Version 1: the lag (KIP-1226), which requires a request to each partition's leader.
//!
//! If the request lists no topics, the response covers all partitions of the group, which only the group's
//! coordinator knows. An unknown group, topic or partition has start offset -1 and no error.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::join_all;
use klamm_cluster::image::{MetadataImage, TopicImage};
use klamm_coordinator::group::requests;
use klamm_coordinator::group::share::is_enabled;
use klamm_coordinator::share_state::{NO_START, Operation, OperationResult, ShareKey, ShareState};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{NodeId, Offset, PartitionIndex};
use klamm_protocol::messages::describe_share_group_offsets::{
    DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequestGroup as RequestedGroup,
    DescribeShareGroupOffsetsResponse, DescribeShareGroupOffsetsResponseGroup as Group,
    DescribeShareGroupOffsetsResponsePartition as Partition, DescribeShareGroupOffsetsResponseTopic as Topic,
};
use klamm_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use klamm_protocol::offset_times::LATEST;
use klamm_protocol::wire::WireStr;
use klamm_util::ordered::CollectOrdered;

use super::context::RequestContext;
use super::distinct::distinct_partitions;
use crate::broker::Broker;
use crate::request::error_code_and_message;
use crate::share::{lookup, persister};
use crate::transactions::chunks::in_chunks;

/// The replica ID that identifies a consumer in ListOffsets.
const CONSUMER_ID: i32 = -1;
const UNKNOWN_LAG: i64 = -1;

pub(super) async fn handle(
    cx: RequestContext,
    request: DescribeShareGroupOffsetsRequest,
) -> DescribeShareGroupOffsetsResponse {
    let mut groups = Vec::new();
    let mut seen = BTreeSet::new();
    for requested in request.groups {
        let group_id = requested.group_id.clone();
        if seen.insert(group_id.clone()) {
            groups.push(match describe_group(&cx.broker, requested).await {
                Ok(topics) => Group { group_id, topics, ..Default::default() },
                Err(error) => Group { group_id, error_code: error.code(), ..Default::default() },
            });
        }
    }
    DescribeShareGroupOffsetsResponse { groups, ..Default::default() }
}

async fn describe_group(broker: &Arc<Broker>, requested: RequestedGroup) -> Result<Vec<Topic>, ErrorCode> {
    let image = broker.image.load_full();
    let group = Arc::from(&*requested.group_id);
    if !is_enabled(&image) {
        return Err(ErrorCode::UnsupportedVersion);
    }

    let partitions_by_topic = match requested.topics {
        Some(topics) => {
            distinct_partitions(topics.into_iter().map(|topic| (topic.topic_name, topic.partitions)))
        }
        None => {
            let group_partitions = broker
                .coordinators
                .groups
                .call(&group, requests::share_group_partitions(requested.group_id))
                .await?;
            let with_topic_name = |(id, partitions)| {
                Some((WireStr::from(image.topic(id)?.name.to_string()), Vec::from_iter(partitions)))
            };
            group_partitions.into_iter().filter_map(with_topic_name).collect_ordered()
        }
    };

    let mut topics = Vec::new();
    for (topic_name, indexes) in partitions_by_topic {
        let existing = image.topic_by_name(&topic_name);
        let partitions = match existing {
            Some(topic) => describe_topic(broker, &image, &group, topic, indexes).await,
            None => indexes
                .into_iter()
                .map(|index| partition_response(index, Ok(ShareState::default()), None))
                .collect(),
        };
        topics.push(Topic {
            topic_name,
            topic_id: existing.map(|topic| topic.id.0).unwrap_or_default(),
            partitions,
        });
    }
    Ok(topics)
}

async fn describe_topic(
    broker: &Arc<Broker>,
    image: &MetadataImage,
    group: &Arc<str>,
    topic: &TopicImage,
    indexes: Vec<i32>,
) -> Vec<Partition> {
    let summaries = indexes.clone().into_iter().map(|index| async move {
        let key = ShareKey { group: group.clone(), topic: topic.id, partition: PartitionIndex(index) };
        if topic.partitions.contains_key(&key.partition) {
            persister::execute(broker, &key, Operation::Summarize).await
        } else {
            Ok(ShareState::default())
        }
    });
    let mut states = in_chunks(summaries).await;
    // Removing the backoff ends the waits, but leaves their times in the stored state.
    if !lookup::delivery_rules(broker, group).retry_backoff.is_enabled() {
        states.iter_mut().flatten().for_each(|state| state.waiting_count = 0);
    }

    let watermarks = high_watermarks(broker, image, topic, &indexes).await;
    indexes
        .into_iter()
        .zip(states)
        .map(|(index, state)| partition_response(index, state, watermarks.get(&index).copied()))
        .collect()
}

fn partition_response(
    partition_index: i32,
    state: OperationResult,
    high_watermark: Option<Offset>,
) -> Partition {
    match state {
        Ok(ShareState { leader_epoch, progress, waiting_count, finished_offsets, .. }) => Partition {
            waiting_count,
            finished_offsets,
            partition_index,
            start_offset: progress.start_offset.0,
            leader_epoch: leader_epoch.0,
            lag: high_watermark.and_then(|end| progress.lag(end)).unwrap_or(UNKNOWN_LAG),
            ..Default::default()
        },
        Err(error) => {
            let (error_code, error_message) = error_code_and_message(Err(error));
            Partition {
                partition_index,
                start_offset: NO_START.0,
                error_code,
                error_message,
                ..Default::default()
            }
        }
    }
}

/// Returns the high watermarks of those partitions whose leaders respond.
async fn high_watermarks(
    broker: &Broker,
    image: &MetadataImage,
    topic: &TopicImage,
    indexes: &[i32],
) -> BTreeMap<i32, Offset> {
    let mut watermarks = BTreeMap::new();
    let mut by_leader = BTreeMap::<NodeId, Vec<_>>::new();
    for &partition_index in indexes {
        let index = PartitionIndex(partition_index);
        if let Ok(log) = lookup::leader_partition(broker, None, (topic.id, index)) {
            watermarks.insert(partition_index, log.view.limits().high_watermark.offset);
        } else if let Some(partition) =
            topic.partitions.get(&index).filter(|partition| partition.leader != broker.config.node_id)
        {
            let lookup_partition =
                ListOffsetsPartition { partition_index, timestamp: LATEST, ..Default::default() };
            by_leader.entry(partition.leader).or_default().push(lookup_partition);
        }
    }

    let requests = by_leader.into_iter().map(|(leader, partitions)| async move {
        let topics = vec![ListOffsetsTopic { name: topic.name.to_string().into(), partitions }];
        let request = ListOffsetsRequest { replica_id: CONSUMER_ID, topics, ..Default::default() };
        broker.brokers.send(image, leader, &request, 1).await
    });

    let responses = join_all(requests).await.into_iter().flatten();
    for partition in responses.flat_map(|response| response.topics).flat_map(|topic| topic.partitions) {
        if partition.error_code == 0 {
            watermarks.insert(partition.partition_index, Offset(partition.offset));
        }
    }
    watermarks
}
