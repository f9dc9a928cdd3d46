//! OffsetFetch, versions 1 to 10.
//!
//! - Version 2 can fetch all offsets of a group, and adds a group-level error code.
//! - Version 5 adds leader epochs.
//! - Version 7 can require stable offsets (KIP-447).
//! - Version 8 accepts several groups.
//! - Version 9 adds the member ID and epoch (KIP-848).
//! - Version 10 uses topic IDs.
//!
//! | Error | Cause |
//! |---|---|
//! | `UNSTABLE_OFFSET_COMMIT` | Stable offsets are required, and an open transaction may replace the offset. |
//! | `UNKNOWN_TOPIC_ID` | The topic does not exist. |
//! | `UNKNOWN_MEMBER_ID`, `STALE_MEMBER_EPOCH` | The consumer group rejected the member. |
//! | `NOT_COORDINATOR`, `COORDINATOR_LOAD_IN_PROGRESS` | The coordinator is on another broker, or is still loading. A request for stable offsets also fails if another broker may have taken over. |

use std::collections::{BTreeMap, BTreeSet};

use klamm_cluster::image::MetadataImage;
use klamm_coordinator::group::requests;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{TopicId, Uuid};
use klamm_protocol::messages::offset_fetch::{
    OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopics, OffsetFetchResponse,
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions,
    OffsetFetchResponseTopic, OffsetFetchResponseTopics,
};
use klamm_protocol::time::MonoMs;
use klamm_protocol::wire::WireStr;

use super::context::RequestContext;
use crate::broker::Broker;

/// The first version in which a request can name several groups.
const GROUPS_VERSION_MIN: i16 = 8;
/// The first version that identifies topics by ID.
const TOPIC_ID_VERSION_MIN: i16 = 10;
/// The first version with a group-level error code. Older versions report the error for each partition.
const GROUP_ERROR_VERSION_MIN: i16 = 2;

pub(super) async fn handle(cx: RequestContext, request: OffsetFetchRequest) -> OffsetFetchResponse {
    let version = cx.version;
    let wants_all = match version {
        GROUPS_VERSION_MIN.. => request.groups.iter().any(|group| group.topics.is_none()),
        _ => request.topics.is_none(),
    };
    let _permit = if wants_all { Some(cx.acquire_response_permit().await) } else { None };
    let stable_since = request.require_stable.then(|| cx.broker.host.mono());

    if version >= GROUPS_VERSION_MIN {
        let mut groups = Vec::with_capacity(request.groups.len());
        let mut seen = BTreeSet::new();
        for group in request.groups {
            // A few request bytes can select all offsets of a group, so a repeated group is returned only
            // once.
            if !seen.insert(group.group_id.clone()) {
                continue;
            }
            groups.push(fetch(&cx.broker, group, stable_since, version).await);
        }
        return OffsetFetchResponse { groups, ..Default::default() };
    }

    let group = from_single_group_request(request.group_id, request.topics);
    let response = fetch(&cx.broker, group, stable_since, version).await;
    to_single_group_response(response)
}

/// Fetches the offsets of one group. `stable_since` is the request's arrival time if it requires stable
/// offsets.
async fn fetch(
    broker: &Broker,
    mut group: OffsetFetchRequestGroup,
    stable_since: Option<MonoMs>,
    version: i16,
) -> OffsetFetchResponseGroup {
    dedup_partitions(&mut group);
    let requested = group.clone();
    let unknown_topics = match version {
        TOPIC_ID_VERSION_MIN.. => take_unknown(&broker.image.load(), &mut group),
        _ => Vec::new(),
    };

    let group_id = group.group_id.clone();
    // A deposed coordinator's offsets would make a transactional application process records a second time.
    if let Some(since) = stable_since
        && let Some(shard) = broker.coordinators.groups.shard_for_key(&group_id)
        && !broker.confirm_leadership(shard.partition(), since).await
    {
        return failed(requested, ErrorCode::NotCoordinator, version);
    }

    let request = requests::offset_fetch(group, stable_since.is_some());
    let mut response = match broker.coordinators.groups.call(&group_id, request).await {
        Ok(response) => response,
        Err(error) => return failed(requested, error, version),
    };
    if let Err(error) = ErrorCode::check(response.error_code) {
        return failed(requested, error, version);
    }

    if version >= TOPIC_ID_VERSION_MIN {
        let image = broker.image.load();
        for topic in response.topics.iter_mut().filter(|topic| topic.topic_id == Uuid::ZERO) {
            topic.topic_id =
                image.topic_by_name(&topic.name).map_or(Uuid::ZERO, |topic_image| topic_image.id.0);
        }
        // These versions cannot represent a topic that has no ID.
        response.topics.retain(|topic| topic.topic_id != Uuid::ZERO);
    }
    response.topics.extend(unknown_topics);
    response
}

/// Removes repeated partitions. Offset metadata can be large, so each partition is returned only once.
fn dedup_partitions(group: &mut OffsetFetchRequestGroup) {
    let mut seen = BTreeMap::<(WireStr, Uuid), BTreeSet<i32>>::new();
    for topics in group.topics.iter_mut() {
        topics.retain_mut(|topic| {
            let was_empty = topic.partition_indexes.is_empty();
            let seen_partitions = seen.entry((topic.name.clone(), topic.topic_id)).or_default();
            topic.partition_indexes.retain(|index| seen_partitions.insert(*index));
            was_empty || !topic.partition_indexes.is_empty()
        });
    }
}

/// Resolves topic IDs to names. Removes unknown topics from `group` and returns their error results.
fn take_unknown(
    image: &MetadataImage,
    group: &mut OffsetFetchRequestGroup,
) -> Vec<OffsetFetchResponseTopics> {
    let mut unknown_topics = Vec::new();
    for topics in group.topics.iter_mut() {
        topics.retain_mut(|topic| match image.topic(TopicId(topic.topic_id)) {
            Some(topic_image) => {
                topic.name = WireStr::from(topic_image.name.to_string());
                true
            }
            None => {
                unknown_topics.push(failed_topic(topic, ErrorCode::UnknownTopicId));
                false
            }
        });
    }
    unknown_topics
}

fn failed(group: OffsetFetchRequestGroup, error: ErrorCode, version: i16) -> OffsetFetchResponseGroup {
    let topics = match version {
        GROUP_ERROR_VERSION_MIN.. => Vec::new(),
        _ => group.topics.iter().flatten().map(|topic| failed_topic(topic, error)).collect(),
    };
    OffsetFetchResponseGroup {
        group_id: group.group_id,
        topics,
        error_code: error.code(),
        ..Default::default()
    }
}

fn failed_topic(topic: &OffsetFetchRequestTopics, error: ErrorCode) -> OffsetFetchResponseTopics {
    let partition = |index: &i32| OffsetFetchResponsePartitions {
        partition_index: *index,
        committed_offset: -1,
        committed_leader_epoch: -1,
        metadata: Some(WireStr::default()),
        error_code: error.code(),
        ..Default::default()
    };
    OffsetFetchResponseTopics {
        name: topic.name.clone(),
        topic_id: topic.topic_id,
        partitions: topic.partition_indexes.iter().map(partition).collect(),
        ..Default::default()
    }
}

/// Converts a request older than version 8 to the per-group format of later versions.
fn from_single_group_request(
    group_id: WireStr,
    topics: Option<Vec<klamm_protocol::messages::offset_fetch::OffsetFetchRequestTopic>>,
) -> OffsetFetchRequestGroup {
    let topic =
        |topic: klamm_protocol::messages::offset_fetch::OffsetFetchRequestTopic| OffsetFetchRequestTopics {
            name: topic.name,
            partition_indexes: topic.partition_indexes,
            ..Default::default()
        };
    OffsetFetchRequestGroup {
        group_id,
        topics: topics.map(|topics| topics.into_iter().map(topic).collect()),
        member_epoch: -1,
        ..Default::default()
    }
}

fn to_single_group_response(group: OffsetFetchResponseGroup) -> OffsetFetchResponse {
    let partition = |partition: OffsetFetchResponsePartitions| OffsetFetchResponsePartition {
        partition_index: partition.partition_index,
        committed_offset: partition.committed_offset,
        committed_leader_epoch: partition.committed_leader_epoch,
        metadata: partition.metadata,
        error_code: partition.error_code,
        ..Default::default()
    };
    let topic = |topic: OffsetFetchResponseTopics| OffsetFetchResponseTopic {
        name: topic.name,
        partitions: topic.partitions.into_iter().map(partition).collect(),
        ..Default::default()
    };
    OffsetFetchResponse {
        topics: group.topics.into_iter().map(topic).collect(),
        error_code: group.error_code,
        ..Default::default()
    }
}
