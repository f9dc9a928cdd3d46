//! TxnOffsetCommit, versions 0 to 6: commits group offsets that take effect when the producer's transaction
//! commits.
//!
//! Like any partition that the transaction writes to, the group's `__consumer_offsets` partition must be part
//! of it.
//!
//! - Version 2 adds COORDINATOR_LOAD_IN_PROGRESS. Older versions get COORDINATOR_NOT_AVAILABLE.
//! - Version 3 adds group membership (KIP-447).
//! - Version 4 adds TRANSACTION_ABORTABLE.
//! - Version 5 adds the group's partition to the transaction implicitly (KIP-890).
//! - Version 6 uses topic IDs, and adds GROUP_ID_NOT_FOUND and STALE_MEMBER_EPOCH. Older versions get
//!   ILLEGAL_GENERATION.
//!
//! | Error | Cause |
//! |---|---|
//! | `UNKNOWN_TOPIC_ID` | The topic does not exist (from version 6). The other offsets are still committed. |
//! | `UNKNOWN_TOPIC_OR_PARTITION` | The partition does not exist. The other offsets are still committed. |
//! | `INVALID_GROUP_ID` | The group ID is empty. |
//! | `OFFSET_METADATA_TOO_LARGE` | The metadata exceeds `offset.metadata.max.bytes`. |
//! | `UNKNOWN_MEMBER_ID`, `ILLEGAL_GENERATION`, `FENCED_INSTANCE_ID` | The group rejected the member. |
//! | `INVALID_PRODUCER_EPOCH` | The producer was fenced. |
//! | `INVALID_PRODUCER_ID_MAPPING` | The producer ID is wrong or missing. |
//! | `TRANSACTION_ABORTABLE`, or `INVALID_TXN_STATE` before version 4 | The offsets were not added to the transaction. |
//! | `INVALID_TXN_STATE` | The transaction ended while the request was in progress. |
//! | `CONCURRENT_TRANSACTIONS` | The previous transaction has not completed yet. |
//! | `INVALID_COMMIT_OFFSET_SIZE` | The offsets, with their metadata and names, exceed the internal topic's `max.message.bytes`. |
//! | `NOT_COORDINATOR`, `COORDINATOR_NOT_AVAILABLE`, `COORDINATOR_LOAD_IN_PROGRESS` | This broker is not the coordinator, or is not ready yet. |

use std::collections::BTreeMap;

use klamm_cluster::image::MetadataImage;
use klamm_coordinator::group::requests;
use klamm_coordinator::transaction::Producer;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{PartitionIndex, ProducerEpoch, ProducerId, TopicId};
use klamm_protocol::messages::txn_offset_commit::{
    TxnOffsetCommitRequest, TxnOffsetCommitRequestTopic, TxnOffsetCommitResponse,
    TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use klamm_util::ordered::CollectOrdered;

use super::context::RequestContext;
use crate::broker::Broker;
use crate::coordinator::CoordinatorUnavailable;
use crate::request;
use crate::transactions::admission::{Claim, ClientLevel, admit};

/// The first version in which clients understand COORDINATOR_LOAD_IN_PROGRESS.
const LOADING_VERSION_MIN: i16 = 2;
/// The first version that identifies topics by ID instead of by name.
const TOPIC_ID_VERSION_MIN: i16 = 6;
/// Records written by a coordinator have no sequence number.
const NO_SEQUENCE: i32 = -1;

pub(super) async fn handle(
    cx: RequestContext,
    mut request: TxnOffsetCommitRequest,
) -> TxnOffsetCommitResponse {
    let requested = {
        let image = cx.broker.image.load();
        if cx.version >= TOPIC_ID_VERSION_MIN {
            resolve_topic_names(&image, &mut request);
        }
        let requested = request.topics.clone();
        remove_unknown(&image, &mut request);
        requested
    };
    if request.topics.is_empty() {
        return response(&requested, &[], cx.version);
    }

    let existing_topics = request.topics.clone();
    let all_failed = |error| all_failed(&existing_topics, error);
    let results = match commit(&cx.broker, request, cx.version).await {
        Ok(topics) => topics,
        Err(ErrorCode::CoordinatorLoadInProgress) if cx.version < LOADING_VERSION_MIN => {
            all_failed(ErrorCode::CoordinatorNotAvailable)
        }
        Err(error) => all_failed(error),
    };
    response(&requested, &results, cx.version)
}

async fn commit(
    broker: &Broker,
    request: TxnOffsetCommitRequest,
    version: i16,
) -> Result<Vec<TxnOffsetCommitResponseTopic>, ErrorCode> {
    if request.group_id.is_empty() {
        return Err(ErrorCode::InvalidGroupId);
    }
    if request.producer_id < 0 || request.producer_epoch < 0 {
        // Such a transaction could never be ended, and no other check catches this if verification is
        // disabled.
        return Err(ErrorCode::InvalidProducerIdMapping);
    }

    let shard =
        broker.coordinators.groups.shard_for_key(&request.group_id).ok_or(ErrorCode::NotCoordinator)?;
    let producer =
        Producer { id: ProducerId(request.producer_id), epoch: ProducerEpoch(request.producer_epoch) };
    let claim = Claim { partition: shard.partition().clone(), base_sequence: NO_SEQUENCE };
    let level = ClientLevel::for_txn_offset_commit(version);
    let admitted = admit(broker, &request.transactional_id, producer, &[claim], level).await;
    admitted.into_iter().collect::<Result<Vec<()>, _>>().map_err(to_coordinator_error)?;

    let coordinator_request = requests::txn_offset_commit(request, version);
    let result = shard.call_in_transaction(coordinator_request, producer.id, producer.epoch).await;
    match result.map_err(CoordinatorUnavailable::error_code)? {
        Ok(response) => Ok(response.topics),
        Err(error) => Err(request::append_error_code(&error)),
    }
}

/// Maps log and network errors to the errors that a group coordinator returns for them.
fn to_coordinator_error(error: ErrorCode) -> ErrorCode {
    match error {
        ErrorCode::NetworkException => ErrorCode::CoordinatorLoadInProgress,
        ErrorCode::NotLeaderOrFollower => ErrorCode::NotCoordinator,
        error => error,
    }
}

/// Resolves topic IDs to names. An unknown topic gets an empty name.
fn resolve_topic_names(image: &MetadataImage, request: &mut TxnOffsetCommitRequest) {
    for topic in &mut request.topics {
        let topic_image = image.topic(TopicId(topic.topic_id));
        topic.name = topic_image.map(|topic_image| topic_image.name.to_string().into()).unwrap_or_default();
    }
}

/// Removes unknown topics and partitions from the request.
fn remove_unknown(image: &MetadataImage, request: &mut TxnOffsetCommitRequest) {
    request.topics.retain_mut(|topic| {
        let Some(topic_image) = image.topic_by_name(&topic.name) else { return false };
        let exists = |index: i32| topic_image.partitions.contains_key(&PartitionIndex(index));
        topic.partitions.retain(|partition| exists(partition.partition_index));
        !topic.partitions.is_empty()
    });
}

fn all_failed(topics: &[TxnOffsetCommitRequestTopic], error: ErrorCode) -> Vec<TxnOffsetCommitResponseTopic> {
    map_partitions(topics, |_, _| error.code())
}

/// Builds a response with every requested partition, in request order. A partition without a result is
/// reported as unknown.
fn response(
    requested: &[TxnOffsetCommitRequestTopic],
    results: &[TxnOffsetCommitResponseTopic],
    version: i16,
) -> TxnOffsetCommitResponse {
    let errors: BTreeMap<(&str, i32), i16> = results
        .iter()
        .flat_map(|topic| topic.partitions.iter().map(move |partition| (&*topic.name, partition)))
        .map(|(topic, partition)| ((topic, partition.partition_index), partition.error_code))
        .collect_ordered();
    let topics = map_partitions(requested, |topic, index| {
        let absent = if version >= TOPIC_ID_VERSION_MIN && topic.name.is_empty() {
            ErrorCode::UnknownTopicId
        } else {
            ErrorCode::UnknownTopicOrPartition
        };
        errors.get(&(&*topic.name, index)).copied().unwrap_or(absent.code())
    });
    TxnOffsetCommitResponse { topics, ..Default::default() }
}

fn map_partitions(
    topics: &[TxnOffsetCommitRequestTopic],
    error_code_for: impl Fn(&TxnOffsetCommitRequestTopic, i32) -> i16,
) -> Vec<TxnOffsetCommitResponseTopic> {
    let topic_response = |topic: &TxnOffsetCommitRequestTopic| TxnOffsetCommitResponseTopic {
        name: topic.name.clone(),
        topic_id: topic.topic_id,
        partitions: topic
            .partitions
            .iter()
            .map(|partition| TxnOffsetCommitResponsePartition {
                partition_index: partition.partition_index,
                error_code: error_code_for(topic, partition.partition_index),
                ..Default::default()
            })
            .collect(),
        ..Default::default()
    };
    topics.iter().map(topic_response).collect()
}
