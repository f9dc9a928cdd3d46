//! WriteTxnMarkers, versions 1 and 2: writes transaction markers for a transaction coordinator, or for an
//! operator who aborts a hanging transaction.
//!
//! Version 2 adds the transaction version, which determines the markers' epochs (KIP-1228). Version 1 implies
//! transaction version 0.
//!
//! A partition that is listed twice for a marker gets the marker once and has one result. Results are sorted
//! by topic name and partition index.
//!
//! | Error | Cause |
//! |---|---|
//! | `UNKNOWN_TOPIC_OR_PARTITION` | The partition does not exist, or its log directory has failed. |
//! | `INVALID_PRODUCER_EPOCH` | The producer has moved on to a later epoch. |
//! | `TRANSACTION_COORDINATOR_FENCED` | A later coordinator has written a marker. |
//! | `NOT_LEADER_OR_FOLLOWER` | The partition is moving, or its group coordinator is loading. |
//! | `NOT_ENOUGH_REPLICAS` | The ISR is smaller than `min.insync.replicas`. |
//! | `REQUEST_TIMED_OUT` | The marker was not committed within `request.timeout.ms`, or it kept other transactions waiting. |
//! | `INVALID_TOPIC_EXCEPTION` | The topic is an internal topic other than `__consumer_offsets`. |
//! | `INVALID_REQUEST` | The marker has no valid producer or transaction version. |

use std::collections::BTreeMap;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, PartitionIndex, ProducerEpoch, ProducerId};
use klamm_protocol::messages::write_txn_markers::{
    WritableTxnMarker, WritableTxnMarkerPartitionResult, WritableTxnMarkerResult,
    WritableTxnMarkerTopicResult, WriteTxnMarkersRequest, WriteTxnMarkersResponse,
};
use klamm_protocol::wire::WireStr;

use super::context::RequestContext;
use super::distinct::distinct_partitions;
use crate::transactions::chunks::run_transactions;
use crate::transactions::markers::{Marker, MarkerError, write_marker};

pub(super) async fn handle(cx: RequestContext, request: WriteTxnMarkersRequest) -> WriteTxnMarkersResponse {
    let entries: Vec<MarkerEntry> = request.markers.into_iter().map(MarkerEntry::from).collect();
    let partitions = entries.clone().into_iter().flat_map(MarkerEntry::partitions);
    let broker = &cx.broker;
    let writes = partitions.map(|(marker, topic, index)| async move {
        match marker {
            Some(marker) => error_code(&write_marker(broker, &topic, index, &marker).await),
            None => ErrorCode::InvalidRequest,
        }
    });

    let timeout_ms = broker.config_layers.load().integer("request.timeout.ms").unwrap_or(0).unsigned_abs();
    let counts: Vec<usize> = entries.iter().map(|entry| entry.topics.values().map(Vec::len).sum()).collect();
    let mut results = run_transactions(&broker.host, &counts, writes, timeout_ms).await.into_iter();

    let mut response = WriteTxnMarkersResponse::default();
    for MarkerEntry { producer_id, topics, .. } in entries {
        let topics = topics.into_iter().map(|(name, indexes)| WritableTxnMarkerTopicResult {
            name,
            partitions: indexes
                .into_iter()
                .map(|partition_index| WritableTxnMarkerPartitionResult {
                    partition_index,
                    error_code: results.next().flatten().unwrap_or(ErrorCode::RequestTimedOut).code(),
                    ..Default::default()
                })
                .collect(),
            ..Default::default()
        });
        response.markers.push(WritableTxnMarkerResult {
            producer_id,
            topics: topics.collect(),
            ..Default::default()
        });
    }
    response
}

/// A marker and its target partitions. As in Kafka, each partition gets the marker once.
#[derive(Clone)]
struct MarkerEntry {
    producer_id: i64,
    marker: Option<Marker>,
    topics: BTreeMap<WireStr, Vec<i32>>,
}

impl From<WritableTxnMarker> for MarkerEntry {
    fn from(entry: WritableTxnMarker) -> Self {
        let producer_id = entry.producer_id;
        let marker = to_marker(&entry);
        let topics = entry.topics.into_iter().map(|topic| (topic.name, topic.partition_indexes));
        Self { producer_id, marker, topics: distinct_partitions(topics) }
    }
}

impl MarkerEntry {
    fn partitions(self) -> impl Iterator<Item = (Option<Marker>, WireStr, PartitionIndex)> {
        let marker = self.marker;
        self.topics.into_iter().flat_map(move |(topic, indexes)| {
            indexes.into_iter().map(move |index| (marker, topic.clone(), PartitionIndex(index)))
        })
    }
}

/// Returns `None` for an invalid marker, which must not be written to any log.
fn to_marker(entry: &WritableTxnMarker) -> Option<Marker> {
    let is_valid = entry.producer_id >= 0 && entry.producer_epoch >= 0 && entry.transaction_version >= 0;
    is_valid.then(|| Marker {
        producer_id: ProducerId(entry.producer_id),
        producer_epoch: ProducerEpoch(entry.producer_epoch),
        coordinator_epoch: LeaderEpoch(entry.coordinator_epoch),
        is_commit: entry.transaction_result,
        transaction_version: i16::from(entry.transaction_version),
    })
}

fn error_code(result: &Result<(), MarkerError>) -> ErrorCode {
    match result {
        Ok(()) => ErrorCode::None,
        Err(MarkerError::UnknownPartition) => ErrorCode::UnknownTopicOrPartition,
        // Kafka reports a partition in a failed log directory as unknown for this API.
        Err(MarkerError::Unavailable(ErrorCode::KafkaStorageError)) => ErrorCode::UnknownTopicOrPartition,
        Err(MarkerError::Refused(error) | MarkerError::Unavailable(error)) => *error,
    }
}
