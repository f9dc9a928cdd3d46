//! Decides whether a producer's records may join its transaction in a set of partitions (KIP-890).
//!
//! The log is checked first. The transaction coordinator is contacted only if the log knows of no open
//! transaction. Before Produce 12 and TxnOffsetCommit 5, the coordinator verifies that the partition was
//! added; from those versions on, it adds the partition. This module does not append the records.
//!
//! **Invariant:** either the coordinator confirmed an admitted producer after the log's last marker, or the
//! log itself rejects the records.

use std::sync::Arc;

use klamm_coordinator::transaction::{Partitions, Producer};
use klamm_log::{TransactionClaim, VerificationTicket};
use klamm_protocol::error_code::ErrorCode;

use super::add_or_verify;
use crate::broker::Broker;
use crate::coordinator;
use crate::request;
use klamm_storage::partition::Partition;

/// The transaction features that a client supports, derived from the version of its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientLevel {
    /// The client adds partitions explicitly and does not understand `TRANSACTION_ABORTABLE`.
    Old,
    /// The client adds partitions explicitly and understands `TRANSACTION_ABORTABLE`.
    KnowsAbortable,
    /// The client's writes add their partitions implicitly (transaction version 2).
    AddsPartitions,
}

impl ClientLevel {
    pub(crate) fn for_produce(version: i16) -> Self {
        match version {
            ..11 => Self::Old,
            11 => Self::KnowsAbortable,
            _ => Self::AddsPartitions,
        }
    }

    pub(crate) fn for_txn_offset_commit(version: i16) -> Self {
        match version {
            ..4 => Self::Old,
            4 => Self::KnowsAbortable,
            _ => Self::AddsPartitions,
        }
    }

    /// Returns whether this client's writes must be checked against the log and the coordinator.
    pub(crate) fn needs_verification(self, broker: &Broker) -> bool {
        self == Self::AddsPartitions || coordinator::are_transactions_verified(&broker.config_layers.load())
    }
}

/// A write to one partition that is to become part of a transaction.
pub(crate) struct Claim {
    pub(crate) partition: Arc<Partition>,
    /// The sequence of the first record, or -1 for records that a coordinator writes.
    pub(crate) base_sequence: i32,
}

/// Returns, for each claim, `Ok` if its records may be appended, or the error to send to the client.
pub(crate) async fn admit(
    broker: &Broker,
    transactional_id: &str,
    producer: Producer,
    claims: &[Claim],
    level: ClientLevel,
) -> Vec<Result<(), ErrorCode>> {
    if !level.needs_verification(broker) {
        return claims.iter().map(|_| Ok(())).collect();
    }

    let mut tickets = Vec::with_capacity(claims.len());
    let mut unverified = Partitions::default();
    for claim in claims {
        let ticket = begin_verification(broker, producer, claim, level).await;
        if let Ok(Some(_)) = ticket {
            unverified.insert(&claim.partition.topic, claim.partition.index);
        }
        tickets.push(ticket);
    }
    if unverified.is_empty() {
        return tickets.into_iter().map(|ticket| ticket.map(drop)).collect();
    }

    let verify_only = level != ClientLevel::AddsPartitions;
    let response = add_or_verify(broker, transactional_id, producer, unverified, verify_only).await;

    let mut admitted = Vec::with_capacity(claims.len());
    for (claim, ticket) in claims.iter().zip(tickets) {
        let Partition { topic, index, .. } = &*claim.partition;
        let outcome = match (&ticket, &response) {
            (Ok(Some(_)), Err(error)) => Err(*error),
            (Ok(Some(_)), Ok(missing)) if missing.contains(topic, *index) => {
                Err(ErrorCode::TransactionAbortable)
            }
            (Ok(_), _) => Ok(()),
            (Err(error), _) => Err(*error),
        };

        if let Ok(Some(ticket)) = ticket {
            finish_verification(broker, producer, &claim.partition, ticket, outcome).await;
        }
        admitted.push(outcome.map_err(|error| to_client_error(error, level)));
    }
    admitted
}

async fn begin_verification(
    broker: &Broker,
    producer: Producer,
    claim: &Claim,
    level: ClientLevel,
) -> Result<Option<VerificationTicket>, ErrorCode> {
    let transaction_claim = TransactionClaim {
        producer_id: producer.id,
        producer_epoch: producer.epoch,
        base_sequence: claim.base_sequence,
        bumps_epoch: level == ClientLevel::AddsPartitions,
    };
    let now = broker.host.wall();
    let verification =
        claim.partition.with_log(&broker.host, move |log| log.begin_verification(&transaction_claim, now));
    match verification.await {
        None => Err(ErrorCode::NotLeaderOrFollower),
        Some(verification) => verification.map_err(|error| request::append_error_code(&error)),
    }
}

async fn finish_verification(
    broker: &Broker,
    producer: Producer,
    partition: &Arc<Partition>,
    ticket: VerificationTicket,
    outcome: Result<(), ErrorCode>,
) {
    let Producer { id, epoch } = producer;
    let recorded = partition.with_log(&broker.host, move |log| match outcome {
        Ok(()) => log.confirm_verification(id, epoch, ticket),
        Err(error) if is_transient(error) => {}
        Err(_) => log.reject_verification(id, epoch, ticket),
    });
    // If the log is gone, the append that follows fails and reports the error.
    let _ = recorded.await;
}

/// Returns whether a retry of the same request may soon get a different response.
fn is_transient(error: ErrorCode) -> bool {
    matches!(
        error,
        ErrorCode::CoordinatorLoadInProgress
            | ErrorCode::CoordinatorNotAvailable
            | ErrorCode::NotCoordinator
            | ErrorCode::NetworkException
            | ErrorCode::ConcurrentTransactions
    )
}

/// Maps a coordinator error to the error that a producer expects in response to a write.
fn to_client_error(error: ErrorCode, level: ClientLevel) -> ErrorCode {
    match error {
        ErrorCode::ProducerFenced => ErrorCode::InvalidProducerEpoch,
        ErrorCode::TransactionAbortable if level == ClientLevel::Old => ErrorCode::InvalidTxnState,
        error => error,
    }
}
