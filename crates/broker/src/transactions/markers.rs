//! Writes one transaction marker to one partition (KIP-98, KIP-1228).
//!
//! Like every coordinator write, the call completes only when the marker is committed. A marker for
//! `__consumer_offsets` goes through that partition's group coordinator, because the transaction may contain
//! offset commits. This module does not retry.

use klamm_log::{AppendError, AppendOrigin, Log, trusted_batch};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, PartitionIndex, ProducerEpoch, ProducerId};
use klamm_protocol::records::BatchBuilder;

use crate::broker::Broker;
use crate::coordinator::{CoordinatorUnavailable, OFFSETS_TOPIC};
use klamm_storage::partition::registry::PartitionUnavailable;
use klamm_storage::partition::{AppendFailure, Ticket};

/// A commit or abort marker, which ends a transaction in one partition.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Marker {
    pub(crate) producer_id: ProducerId,
    pub(crate) producer_epoch: ProducerEpoch,
    pub(crate) coordinator_epoch: LeaderEpoch,
    pub(crate) is_commit: bool,
    /// The `transaction.version` feature level of the transaction.
    pub(crate) transaction_version: i16,
}

/// Why a marker could not be written to a partition.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MarkerError {
    #[error("the partition does not exist")]
    UnknownPartition,
    /// A permanent failure: the partition will never accept this marker.
    #[error("the marker was rejected: {0}")]
    Refused(ErrorCode),
    /// A temporary failure: a retry may succeed.
    #[error("the partition is temporarily unavailable for writes: {0}")]
    Unavailable(ErrorCode),
}

/// Writes `marker` and waits until it is committed.
pub(crate) async fn write_marker(
    broker: &Broker,
    topic: &str,
    index: PartitionIndex,
    marker: &Marker,
) -> Result<(), MarkerError> {
    let local_topic = broker.topics.load().by_name(topic).cloned().ok_or(MarkerError::UnknownPartition)?;
    let partition = local_topic.partition(index).map_err(|error| match error {
        PartitionUnavailable::Unknown => MarkerError::UnknownPartition,
        PartitionUnavailable::Offline | PartitionUnavailable::NotLeader => {
            MarkerError::Unavailable(error.error_code())
        }
    })?;
    if !partition.has_enough_in_sync() {
        return Err(MarkerError::Unavailable(ErrorCode::NotEnoughReplicas));
    }

    let batch = BatchBuilder::end_transaction_marker(
        marker.is_commit,
        marker.coordinator_epoch.0,
        marker.producer_id,
        marker.producer_epoch,
        broker.host.wall().0,
    );
    let batch = trusted_batch(batch.build()).expect("a newly built batch is valid");
    let producer_id = batch.header.producer_id;
    let transaction_version = marker.transaction_version;

    let result = if topic == OFFSETS_TOPIC {
        let shard = broker.coordinators.groups.shard_for_partition(index);
        // A transaction coordinator treats `NOT_LEADER_OR_FOLLOWER` as temporary and retries.
        let not_ready = |_: CoordinatorUnavailable| MarkerError::Unavailable(ErrorCode::NotLeaderOrFollower);
        let shard = shard.ok_or(CoordinatorUnavailable::NotCoordinator).map_err(not_ready)?;
        shard.end_transaction(batch, transaction_version, marker.is_commit).await.map_err(not_ready)?
    } else if local_topic.is_internal {
        // The other internal topics hold coordinator state and never take part in transactions.
        return Err(MarkerError::Refused(ErrorCode::InvalidTopicException));
    } else {
        let origin = AppendOrigin::Marker { transaction_version };
        partition.append_one(&broker.host, batch, origin, true, Ticket::NO_DEADLINE).await
    };

    // A topic that has become a mirror takes no markers. Its rewind removes the transaction's records, and the marker waits for that.
    if let Err(AppendFailure::Refused(AppendError::ReadOnly)) = result {
        let is_open = move |log: &mut Log| {
            log.producers().get(producer_id).is_some_and(|entry| entry.current_txn_first_offset.is_some())
        };
        if partition.with_log(&broker.host, is_open).await == Some(false) {
            return Ok(());
        }
    }

    result.map(drop).map_err(|failure| match failure {
        AppendFailure::Closed | AppendFailure::TimedOut | AppendFailure::Overtaking => {
            MarkerError::Unavailable(ErrorCode::NotLeaderOrFollower)
        }
        AppendFailure::Refused(error) => to_marker_error(&error),
    })
}

fn to_marker_error(error: &AppendError) -> MarkerError {
    match error {
        AppendError::InvalidProducerEpoch(_) => MarkerError::Refused(ErrorCode::InvalidProducerEpoch),
        AppendError::TransactionCoordinatorFenced(_) => {
            MarkerError::Refused(ErrorCode::TransactionCoordinatorFenced)
        }
        AppendError::Storage(_) => MarkerError::Unavailable(ErrorCode::KafkaStorageError),
        AppendError::ReadOnly => MarkerError::Unavailable(ErrorCode::NotLeaderOrFollower),
        AppendError::OutOfOrderSequence(_)
        | AppendError::InvalidTxnState(_)
        | AppendError::RecordBatchTooLarge { .. }
        | AppendError::UnexpectedOffset { .. }
        | AppendError::InvalidBatch(_)
        | AppendError::TooManyProducers
        | AppendError::MirrorFenced
        | AppendError::StalePlan(_) => MarkerError::Unavailable(ErrorCode::UnknownServerError),
    }
}
