//! Transaction state transitions, as pure functions of a request and the stored state.
//!
//! The errors are the same as Kafka's (KIP-98, KIP-360, KIP-890). This module deliberately does not reply,
//! write records or wait.
//!
//! Invariants: an epoch that was bumped to end a transaction cannot be used by any client until the
//! transaction is complete, and a producer ID whose epochs are exhausted is replaced with a new one.

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{ProducerEpoch, ProducerId};

use super::state::{
    EPOCH_BUMP_LEVEL, PRODUCER_EPOCH_LAST, Partitions, Producer, Transaction, TransactionResult,
    TransactionState,
};
use super::{AddPartitions, EndTxn, InitProducerId};

const NO_ID: ProducerId = ProducerId(-1);

/// The reason why a request causes no transition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NoTransition {
    /// The request fails with this error.
    Error(ErrorCode),
    /// The request must wait until the transaction's markers are written.
    AwaitingMarkers,
    /// The request needs a newly allocated producer ID.
    NeedsProducerId,
}

impl From<ErrorCode> for NoTransition {
    fn from(error: ErrorCode) -> Self {
        Self::Error(error)
    }
}

/// The result of InitProducerId.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Initialization {
    /// The producer can start. The second field is the epoch that a retry of the request would carry.
    Ready(Transaction, Option<ProducerEpoch>),
    /// An open transaction must be aborted first.
    AbortFirst,
}

/// Initializes or reinitializes a producer. `last_epoch` is the epoch before the last bump.
pub(super) fn initialize(
    current: Option<&Transaction>,
    last_epoch: Option<ProducerEpoch>,
    request: &InitProducerId,
    now_ms: i64,
) -> Result<Initialization, NoTransition> {
    let InitProducerId { timeout_ms, expected, new_producer_id, .. } = *request;
    let Some(current) = current else {
        let producer =
            Producer { id: new_producer_id.ok_or(NoTransition::NeedsProducerId)?, epoch: ProducerEpoch(0) };
        let new = Transaction {
            producer,
            previous_producer_id: producer.id,
            next_producer_id: NO_ID,
            timeout_ms,
            state: TransactionState::Empty,
            partitions: Partitions::default(),
            start_ms: -1,
            last_update_ms: now_ms,
            client_version: 0,
        };
        return Ok(Initialization::Ready(new, None));
    };

    check_not_prepared(current)?;
    let current_producer = current.producer;
    let is_known = |expected: Producer| {
        expected.id == current_producer.id
            || expected.id == current.previous_producer_id && expected.epoch >= PRODUCER_EPOCH_LAST
    };
    if !expected.is_none_or(is_known) {
        return Err(ErrorCode::ProducerFenced.into());
    }
    if current.state == TransactionState::Ongoing {
        return Ok(Initialization::AbortFirst);
    }

    let (producer, last) = match expected {
        _ if current.is_epoch_exhausted()
            && expected.is_none_or(|expected| expected.epoch == current_producer.epoch) =>
        {
            let id = new_producer_id.ok_or(NoTransition::NeedsProducerId)?;
            (Producer { id, epoch: ProducerEpoch(0) }, expected.map(|_| current_producer.epoch))
        }
        None => (bumped(current_producer), None),
        Some(expected) if expected.epoch == current_producer.epoch => {
            (bumped(current_producer), Some(current_producer.epoch))
        }
        // This is a retry after a lost response. If another producer had started since, there would be no
        // last epoch.
        Some(expected) if Some(expected.epoch) == last_epoch => (current_producer, last_epoch),
        Some(_) => return Err(ErrorCode::ProducerFenced.into()),
    };

    let next = Transaction {
        producer,
        state: TransactionState::Empty,
        timeout_ms,
        partitions: Partitions::default(),
        start_ms: -1,
        last_update_ms: now_ms,
        ..with_previous_id(current)
    };
    Ok(Initialization::Ready(next, last))
}

/// Defers a request while markers are being written. This comes before other checks, because the producer may
/// already be using its next ID.
fn check_not_prepared(current: &Transaction) -> Result<(), NoTransition> {
    match current.state.prepared() {
        Some(_) => Err(NoTransition::AwaitingMarkers),
        None => Ok(()),
    }
}

/// Checks that `producer` owns the transaction.
pub(super) fn check_producer(current: &Transaction, producer: Producer) -> Result<(), NoTransition> {
    if current.producer.id != producer.id {
        return Err(ErrorCode::InvalidProducerIdMapping.into());
    }
    if current.producer.epoch != producer.epoch {
        return Err(ErrorCode::ProducerFenced.into());
    }
    Ok(())
}

/// Returns the transaction with the partitions added, or `None` if it already contains them.
pub(super) fn add_partitions(
    current: &Transaction,
    request: &AddPartitions,
    now_ms: i64,
) -> Result<Option<Transaction>, NoTransition> {
    let AddPartitions { producer, partitions, client_version, .. } = request;
    check_not_prepared(current)?;
    check_producer(current, *producer)?;
    let is_ongoing = current.state == TransactionState::Ongoing;
    if is_ongoing && current.partitions.contains_all(partitions) {
        return Ok(None);
    }
    let mut next = Transaction {
        state: TransactionState::Ongoing,
        start_ms: if is_ongoing { current.start_ms } else { now_ms },
        last_update_ms: now_ms,
        client_version: *client_version,
        ..with_previous_id(current)
    };
    next.partitions.extend(partitions);
    Ok(Some(next))
}

/// The result of EndTxn.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum EndTransition {
    /// The transaction is prepared, and its markers must be written next.
    Prepared(Transaction),
    /// The transaction has already ended, and the request is a retry after a lost response.
    AlreadyEnded,
}

/// Handles a client's request to end its transaction.
pub(super) fn end(
    current: &Transaction,
    request: &EndTxn,
    now_ms: i64,
) -> Result<EndTransition, NoTransition> {
    if request.client_version < EPOCH_BUMP_LEVEL {
        end_v1(current, request, now_ms)
    } else {
        end_v2(current, request, now_ms)
    }
}

fn end_v1(current: &Transaction, request: &EndTxn, now_ms: i64) -> Result<EndTransition, NoTransition> {
    let EndTxn { producer, ending, .. } = *request;
    check_producer(current, producer)?;
    check_not_prepared(current)?;
    match current.state {
        TransactionState::Ongoing => Ok(EndTransition::Prepared(prepare(current, ending, 0, None, now_ms)?)),
        state if state.completed() == Some(ending) => Ok(EndTransition::AlreadyEnded),
        _ => Err(ErrorCode::InvalidTxnState.into()),
    }
}

/// In version 2 every transaction has its own epoch, which distinguishes a retry from the end of the next
/// transaction.
fn end_v2(current: &Transaction, request: &EndTxn, now_ms: i64) -> Result<EndTransition, NoTransition> {
    let EndTxn { producer, ending, client_version, new_producer_id, .. } = *request;
    check_not_prepared(current)?;

    let current_producer = current.producer;
    let is_retry_after_overflow = current.previous_producer_id == producer.id
        && producer.epoch == PRODUCER_EPOCH_LAST
        && current_producer.epoch == ProducerEpoch(0);
    // If the epoch was not bumped by EndTxn, a client with the previous epoch was fenced by another producer.
    let is_retry_after_bump = current.client_version >= EPOCH_BUMP_LEVEL
        && Some(current_producer.epoch.0) == producer.epoch.0.checked_add(1);
    if current_producer.id != producer.id && !is_retry_after_overflow {
        return Err(ErrorCode::InvalidProducerIdMapping.into());
    }

    let is_retry = is_retry_after_bump || is_retry_after_overflow;
    let is_epoch_valid = match current.state {
        TransactionState::Ongoing | TransactionState::Empty => producer.epoch == current_producer.epoch,
        _ => is_retry || producer.epoch == current_producer.epoch,
    };
    if !is_epoch_valid {
        return Err(ErrorCode::ProducerFenced.into());
    }

    match current.state {
        TransactionState::Ongoing => {
            Ok(EndTransition::Prepared(prepare(current, ending, client_version, new_producer_id, now_ms)?))
        }
        state if is_retry && state.completed() == Some(ending) => Ok(EndTransition::AlreadyEnded),
        // A retry repeats its request, so this abort was the coordinator's own, for example after a timeout.
        // Applications recover from being fenced, but not from an invalid state (KAFKA-20785).
        TransactionState::CompleteAbort if is_retry => Err(ErrorCode::ProducerFenced.into()),
        // The transaction is empty. A client aborts if it does not know whether any part of it has arrived. A commit
        // is written too, so that a coordinator that has been replaced fails with a retriable error (KAFKA-21181).
        _ if !is_retry => {
            let mut next = prepare(current, ending, client_version, new_producer_id, now_ms)?;
            next.start_ms = now_ms;
            Ok(EndTransition::Prepared(next))
        }
        _ => Err(ErrorCode::InvalidTxnState.into()),
    }
}

/// Aborts the transaction on the coordinator's initiative, after a timeout or because another producer is
/// starting. The epoch bump fences the old producer.
pub(super) fn fence(
    current: &Transaction,
    level: i16,
    new_producer_id: Option<ProducerId>,
    now_ms: i64,
) -> Result<Transaction, NoTransition> {
    if level >= EPOCH_BUMP_LEVEL {
        return prepare(current, TransactionResult::Abort, level, new_producer_id, now_ms);
    }
    let mut next = prepare(current, TransactionResult::Abort, 0, None, now_ms)?;
    next.producer = bumped(current.producer);
    Ok(next)
}

fn prepare(
    current: &Transaction,
    ending: TransactionResult,
    client_version: i16,
    new_producer_id: Option<ProducerId>,
    now_ms: i64,
) -> Result<Transaction, NoTransition> {
    let bumps_epoch = client_version >= EPOCH_BUMP_LEVEL;
    let next_producer_id = match bumps_epoch && current.is_epoch_exhausted() {
        true => new_producer_id.ok_or(NoTransition::NeedsProducerId)?,
        false => NO_ID,
    };
    Ok(Transaction {
        producer: if bumps_epoch { bumped(current.producer) } else { current.producer },
        next_producer_id,
        state: ending.prepare(),
        last_update_ms: now_ms,
        client_version,
        ..with_previous_id(current)
    })
}

/// Completes the transaction after every partition has received its marker.
pub(super) fn complete(current: &Transaction, ending: TransactionResult, now_ms: i64) -> Transaction {
    let has_successor = current.client_version >= EPOCH_BUMP_LEVEL && current.next_producer_id != NO_ID;
    Transaction {
        producer: match has_successor {
            true => Producer { id: current.next_producer_id, epoch: ProducerEpoch(0) },
            false => current.producer,
        },
        next_producer_id: NO_ID,
        state: ending.complete(),
        partitions: Partitions::default(),
        last_update_ms: now_ms,
        ..with_previous_id(current)
    }
}

fn with_previous_id(current: &Transaction) -> Transaction {
    Transaction { previous_producer_id: current.producer.id, ..current.clone() }
}

/// Returns the producer with its epoch incremented, saturating at the maximum.
fn bumped(producer: Producer) -> Producer {
    Producer { id: producer.id, epoch: ProducerEpoch(producer.epoch.0.saturating_add(1)) }
}
