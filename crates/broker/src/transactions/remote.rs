//! Requests to other brokers, for transactions whose coordinator or partitions are on another broker.
//!
//! This module does not retry.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;
use klamm_coordinator::transaction::{Partitions, Producer};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{NodeId, PartitionIndex};
use klamm_protocol::messages::add_partitions_to_txn::{
    AddPartitionsToTxnTopic, AddPartitionsToTxnTransaction,
};
use klamm_protocol::messages::write_txn_markers::{WritableTxnMarker, WritableTxnMarkerTopic};

use super::markers::{Marker, MarkerError};
use crate::broker::Broker;

/// Requests that the coordinator on `node` add `partitions` to the transaction of `producer`, or only verify
/// that they are in it. With `verify_only`, returns the partitions that are not in the transaction.
pub(super) async fn add(
    broker: &Broker,
    node: NodeId,
    transactional_id: &str,
    producer: Producer,
    partitions: &Partitions,
    verify_only: bool,
) -> Result<Partitions, ErrorCode> {
    let topics = partitions.topics().map(|(topic, indexes)| AddPartitionsToTxnTopic {
        name: topic.to_string().into(),
        partitions: indexes.iter().map(|partition| partition.0).collect(),
    });
    let transaction = AddPartitionsToTxnTransaction {
        transactional_id: transactional_id.to_owned().into(),
        producer_id: producer.id.0,
        producer_epoch: producer.epoch.0,
        verify_only,
        topics: topics.collect(),
    };
    let result = broker.transaction_peers.add_partitions(node, transaction).await?;

    let mut missing = Partitions::default();
    for topic in &result.topic_results {
        for partition in &topic.results_by_partition {
            match ErrorCode::check(partition.partition_error_code) {
                Ok(()) => {}
                Err(ErrorCode::TransactionAbortable | ErrorCode::InvalidTxnState) if verify_only => {
                    missing.insert(&topic.name, PartitionIndex(partition.partition_index));
                }
                Err(error) => return Err(error),
            }
        }
    }
    Ok(missing)
}

/// Sends `marker` to the leaders of `partitions`. Returns the results in the order of `partitions`.
pub(super) async fn write_markers(
    broker: &Broker,
    marker: &Marker,
    partitions: &[(NodeId, Arc<str>, PartitionIndex)],
    is_retry: bool,
) -> Vec<Result<(), MarkerError>> {
    let mut by_node: BTreeMap<NodeId, BTreeMap<&str, Vec<i32>>> = BTreeMap::new();
    for (node, topic, partition) in partitions {
        by_node.entry(*node).or_default().entry(topic).or_default().push(partition.0);
    }

    let requests = by_node.into_iter().map(|(node, topics)| async move {
        let entry = WritableTxnMarker {
            producer_id: marker.producer_id.0,
            producer_epoch: marker.producer_epoch.0,
            transaction_result: marker.is_commit,
            topics: topics
                .into_iter()
                .map(|(name, partition_indexes)| WritableTxnMarkerTopic {
                    name: name.to_owned().into(),
                    partition_indexes,
                })
                .collect(),
            coordinator_epoch: marker.coordinator_epoch.0,
            transaction_version: i8::try_from(marker.transaction_version).unwrap_or(i8::MAX),
        };
        (node, broker.transaction_peers.write_marker(node, entry, is_retry).await)
    });

    let mut errors: BTreeMap<NodeId, ErrorCode> = BTreeMap::new();
    let mut results: BTreeMap<(String, i32), i16> = BTreeMap::new();
    for (node, response) in join_all(requests).await {
        match response {
            Err(error) => {
                errors.insert(node, error);
            }
            Ok(response) => {
                for topic in &response.topics {
                    for partition in &topic.partitions {
                        let key = (topic.name.to_string(), partition.partition_index);
                        results.insert(key, partition.error_code);
                    }
                }
            }
        }
    }

    let result = |(node, topic, partition): &(NodeId, Arc<str>, PartitionIndex)| {
        let reported_code = results.get(&(topic.to_string(), partition.0));
        let error = match (errors.get(node), reported_code) {
            (Some(error), _) => *error,
            (None, Some(code)) => match ErrorCode::check(*code) {
                Ok(()) => return Ok(()),
                Err(error) => error,
            },
            (None, None) => ErrorCode::UnknownServerError,
        };
        Err(match error {
            ErrorCode::InvalidProducerEpoch | ErrorCode::TransactionCoordinatorFenced => {
                MarkerError::Refused(error)
            }
            // The broker may not know yet about the topic, or that it is the leader.
            error => MarkerError::Unavailable(error),
        })
    };
    partitions.iter().map(result).collect()
}
