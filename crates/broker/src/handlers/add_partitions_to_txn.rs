//! AddPartitionsToTxn, versions 0 to 5. Adds partitions to a transaction, or verifies that they are part of
//! it.
//!
//! Up to version 3, a client sends the request for one transaction. From version 4, brokers send it for the
//! partitions that they lead, and it may contain several transactions (KIP-890). If one partition does not
//! exist, none is added, and the others get `OPERATION_NOT_ATTEMPTED`.
//!
//! - Version 2: `PRODUCER_FENCED` replaces `INVALID_PRODUCER_EPOCH` (KIP-588).
//! - Version 4: batching and `VerifyOnly`.
//! - Version 5: `TRANSACTION_ABORTABLE`.
//!
//! | Error | Cause |
//! |---|---|
//! | `INVALID_REQUEST` | The transactional ID is empty. |
//! | `UNKNOWN_TOPIC_OR_PARTITION` | The partition does not exist. |
//! | `OPERATION_NOT_ATTEMPTED` | Another partition in the request cannot be added. |
//! | `TOPIC_AUTHORIZATION_FAILED` | A client tried to add an internal topic. |
//! | `INVALID_PRODUCER_ID_MAPPING` | The transactional ID is unknown or belongs to another producer. |
//! | `PRODUCER_FENCED` | The producer epoch does not match. |
//! | `CONCURRENT_TRANSACTIONS` | The previous transaction's markers are still being written. |
//! | `TRANSACTION_ABORTABLE` | With `VerifyOnly`, the partition is not in the transaction. |
//! | `COORDINATOR_LOAD_IN_PROGRESS`, `NOT_COORDINATOR` | The coordinator is loading or is on another broker. |
//! | `COORDINATOR_NOT_AVAILABLE` | The transaction was too slow, and others in the request were done. |

use klamm_cluster::controller::is_internal;
use klamm_coordinator::transaction::{EPOCH_BUMP_LEVEL, Partitions, Producer};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{PartitionIndex, ProducerEpoch, ProducerId};
use klamm_protocol::messages::add_partitions_to_txn::{
    AddPartitionsToTxnPartitionResult, AddPartitionsToTxnRequest, AddPartitionsToTxnResponse,
    AddPartitionsToTxnResult, AddPartitionsToTxnTopic, AddPartitionsToTxnTopicResult,
    AddPartitionsToTxnTransaction,
};

use super::context::RequestContext;
use crate::broker::Broker;
use crate::transactions::chunks::run_transactions;
use crate::transactions::{add, verify};

/// The first version that supports `PRODUCER_FENCED`.
const FENCED_VERSION_MIN: i16 = 2;
/// The first version in which a request can contain several transactions.
const BATCH_VERSION_MIN: i16 = 4;

pub(super) async fn handle(
    cx: RequestContext,
    request: AddPartitionsToTxnRequest,
) -> AddPartitionsToTxnResponse {
    if cx.version >= BATCH_VERSION_MIN {
        let transactions = &request.transactions;
        let additions =
            (0..transactions.len()).map(|index| add_all(&cx.broker, &transactions[index], cx.version));
        // The coordinator has a timeout of its own.
        let added =
            run_transactions(&cx.broker.host, &vec![1; transactions.len()], additions, u64::MAX).await;

        let result =
            |(transaction, added): (&AddPartitionsToTxnTransaction, Option<_>)| AddPartitionsToTxnResult {
                transactional_id: transaction.transactional_id.clone(),
                topic_results: added.unwrap_or_else(|| {
                    results(&transaction.topics, |_, _| ErrorCode::CoordinatorNotAvailable)
                }),
                ..Default::default()
            };
        let results_by_transaction = transactions.iter().zip(added).map(result).collect();
        return AddPartitionsToTxnResponse { results_by_transaction, ..Default::default() };
    }
    let transaction = AddPartitionsToTxnTransaction {
        transactional_id: request.v3_and_below_transactional_id,
        producer_id: request.v3_and_below_producer_id,
        producer_epoch: request.v3_and_below_producer_epoch,
        verify_only: false,
        topics: request.v3_and_below_topics,
        ..Default::default()
    };
    let results_by_topic_v3_and_below = add_all(&cx.broker, &transaction, cx.version).await;
    AddPartitionsToTxnResponse { results_by_topic_v3_and_below, ..Default::default() }
}

async fn add_all(
    broker: &Broker,
    transaction: &AddPartitionsToTxnTransaction,
    version: i16,
) -> Vec<AddPartitionsToTxnTopicResult> {
    let topics = &transaction.topics;
    let image = broker.image.load();
    let exists = |topic: &str, partition: i32| {
        let topic_image = image.topic_by_name(topic);
        topic_image.is_some_and(|topic_image| topic_image.partitions.contains_key(&PartitionIndex(partition)))
    };
    if let Some(errors) = validate_partitions(topics, version < BATCH_VERSION_MIN, exists) {
        return errors;
    }
    drop(image);

    match add_or_verify(broker, transaction, version).await {
        Ok(missing) => results(topics, |topic, partition| {
            if missing.contains(topic, PartitionIndex(partition)) {
                ErrorCode::TransactionAbortable
            } else {
                ErrorCode::None
            }
        }),
        Err(error) => {
            let error = error.downgrade_producer_fenced(version < FENCED_VERSION_MIN);
            results(topics, |_, _| error)
        }
    }
}

/// Returns the per-partition errors if any partition cannot be added, in which case none is.
///
/// A client may not add internal topics. Offsets are added with AddOffsetsToTxn, which chooses the partition
/// itself.
fn validate_partitions(
    topics: &[AddPartitionsToTxnTopic],
    is_client: bool,
    exists: impl Fn(&str, i32) -> bool,
) -> Option<Vec<AddPartitionsToTxnTopicResult>> {
    let error = |topic: &str, partition: i32| {
        if is_client && is_internal(topic) {
            Some(ErrorCode::TopicAuthorizationFailed)
        } else if exists(topic, partition) {
            None
        } else {
            Some(ErrorCode::UnknownTopicOrPartition)
        }
    };
    let can_add = |topic: &AddPartitionsToTxnTopic| {
        topic.partitions.iter().all(|partition| error(&topic.name, *partition).is_none())
    };
    (!topics.iter().all(can_add)).then(|| {
        results(topics, |topic, partition| {
            error(topic, partition).unwrap_or(ErrorCode::OperationNotAttempted)
        })
    })
}

/// Adds or verifies the partitions. Returns those that were to be verified but are not in the transaction.
async fn add_or_verify(
    broker: &Broker,
    transaction: &AddPartitionsToTxnTransaction,
    version: i16,
) -> Result<Partitions, ErrorCode> {
    let transactional_id = &*transaction.transactional_id;
    let producer = Producer {
        id: ProducerId(transaction.producer_id),
        epoch: ProducerEpoch(transaction.producer_epoch),
    };
    let mut partitions = Partitions::default();
    for topic in &transaction.topics {
        for partition in &topic.partitions {
            partitions.insert(&topic.name, PartitionIndex(*partition));
        }
    }
    if transaction.verify_only {
        return verify(broker, transactional_id, producer, partitions).await;
    }
    let client_version = if version >= BATCH_VERSION_MIN { EPOCH_BUMP_LEVEL } else { 0 };
    add(broker, transactional_id, producer, partitions, client_version).await?;
    Ok(Partitions::default())
}

fn results(
    topics: &[AddPartitionsToTxnTopic],
    error_for: impl Fn(&str, i32) -> ErrorCode,
) -> Vec<AddPartitionsToTxnTopicResult> {
    let result = |topic: &str, partition: i32| AddPartitionsToTxnPartitionResult {
        partition_index: partition,
        partition_error_code: error_for(topic, partition).code(),
        ..Default::default()
    };
    topics
        .iter()
        .map(|topic| AddPartitionsToTxnTopicResult {
            name: topic.name.clone(),
            results_by_partition: topic
                .partitions
                .iter()
                .map(|partition| result(&topic.name, *partition))
                .collect(),
            ..Default::default()
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors(topics: &[(&str, &[i32])], is_client: bool) -> Option<Vec<ErrorCode>> {
        let topic = |(name, partitions): &(&str, &[i32])| AddPartitionsToTxnTopic {
            name: (*name).to_owned().into(),
            partitions: partitions.to_vec(),
            ..Default::default()
        };
        let topics: Vec<_> = topics.iter().map(topic).collect();
        let rejected =
            validate_partitions(&topics, is_client, |topic, partition| topic != "none" && partition < 2)?;
        let partitions = rejected.iter().flat_map(|topic| &topic.results_by_partition);
        partitions.map(|partition| ErrorCode::from_code(partition.partition_error_code)).collect()
    }

    #[test]
    fn one_invalid_partition_fails_the_whole_request() {
        use ErrorCode::{
            OperationNotAttempted as Other, TopicAuthorizationFailed as Forbidden,
            UnknownTopicOrPartition as Unknown,
        };
        assert_eq!(errors(&[("t", &[0, 1])], true), None);
        assert_eq!(errors(&[("t", &[0, 7]), ("u", &[1])], true), Some(vec![Other, Unknown, Other]));
        assert_eq!(errors(&[("none", &[0])], false), Some(vec![Unknown]));
        let internal = [("t", &[0][..]), ("__consumer_offsets", &[1]), ("__transaction_state", &[0])];
        assert_eq!(errors(&internal, true), Some(vec![Other, Forbidden, Forbidden]));
        assert_eq!(
            errors(&internal, false),
            None,
            "brokers may add internal topics, as a group coordinator does"
        );
    }
}
