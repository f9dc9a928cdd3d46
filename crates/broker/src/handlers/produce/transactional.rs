//! Produce requests whose records would start a transaction in a partition.
//!
//! The transaction coordinator verifies such a request first, and the connection handles no other request in
//! the meantime. Batches that continue an open transaction never reach this module.
//!
//! | Coordinator's error | Error returned to the producer |
//! |---|---|
//! | `PRODUCER_FENCED` | `INVALID_PRODUCER_EPOCH` |
//! | The partition was not added. | `TRANSACTION_ABORTABLE`, or `INVALID_TXN_STATE` before version 11 |
//! | `COORDINATOR_LOAD_IN_PROGRESS`, `COORDINATOR_NOT_AVAILABLE`, `NOT_COORDINATOR` | `NOT_ENOUGH_REPLICAS`, which old clients retry |
//! | `CONCURRENT_TRANSACTIONS` | `NOT_ENOUGH_REPLICAS`, or unchanged from version 12 on |

use std::sync::Arc;

use klamm_coordinator::transaction::Producer;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::produce::{PartitionProduceResponse, ProduceResponse};
use klamm_protocol::records::ValidatedBatch;
use klamm_protocol::wire::WireStr;

use super::{PendingBatch, write_result};
use crate::broker::Broker;
use crate::request::CloseReason;
use crate::request::{HandlerOutcome, RequestMeta, Response};
use crate::transactions::admission::{Claim, ClientLevel, admit};
use crate::transactions::chunks::in_chunks;

/// A produce request that is waiting for verification by the transaction coordinator.
pub(crate) struct UnverifiedProduce {
    pub(super) meta: RequestMeta,
    pub(super) response: ProduceResponse,
    pub(super) entries: Vec<PendingBatch>,
    pub(super) transactional_id: WireStr,
    pub(super) producer: Producer,
    /// `false` for acks=0.
    pub(super) expects_response: bool,
    /// Whether a partition was already rejected during validation.
    pub(super) has_failed: bool,
}

impl UnverifiedProduce {
    /// Verifies the partitions with the coordinator, appends the accepted batches and builds the response.
    pub(crate) async fn run(mut self, broker: Arc<Broker>) -> HandlerOutcome {
        let level = ClientLevel::for_produce(self.meta.version);
        // Non-transactional batches in the same request need no verification.
        let (transactional, non_transactional): (Vec<PendingBatch>, Vec<PendingBatch>) =
            self.entries.drain(..).partition(|entry| is_transactional(&entry.batch));
        let claims: Vec<Claim> = transactional
            .iter()
            .map(|entry| Claim {
                partition: entry.partition.clone(),
                base_sequence: entry.batch.header.base_sequence,
            })
            .collect();
        let admitted = admit(&broker, &self.transactional_id, self.producer, &claims, level).await;

        let mut to_append = non_transactional;
        let mut has_failed = self.has_failed;
        for (entry, admitted) in transactional.into_iter().zip(admitted) {
            match admitted {
                Ok(()) => to_append.push(entry),
                Err(error) => {
                    has_failed = true;
                    write_verification_error(
                        self.partition_response(entry.ticket.response_index),
                        error,
                        level,
                    );
                }
            }
        }

        let batches = to_append.iter().map(|entry| &entry.batch);
        broker.metrics.record_batches(batches);
        to_append.iter().for_each(|entry| entry.partition.counters.record_produces(1));

        let positions: Vec<_> = to_append.iter().map(|entry| entry.ticket.response_index).collect();
        let broker_ref = &broker;
        let appends =
            to_append.into_iter().map(|PendingBatch { partition, batch, origin, ticket }| async move {
                let host = &broker_ref.host;
                partition.append_one(host, batch, origin, ticket.waits_for_commit, ticket.deadline).await
            });
        for (position, result) in positions.into_iter().zip(in_chunks(appends).await) {
            has_failed |= result.is_err();
            write_result(self.partition_response(position), result);
        }

        if has_failed {
            super::count_failures(&broker, &self.response);
        }
        match self.expects_response {
            true => self.meta.reply(&self.response),
            false if has_failed => HandlerOutcome::Close(CloseReason::UnacknowledgedFailure),
            false => HandlerOutcome::Reply(Response {
                parts: Vec::new(),
                meta: self.meta,
                outcome: Default::default(),
            }),
        }
    }

    fn partition_response(&mut self, (topic, partition): (u32, u32)) -> &mut PartitionProduceResponse {
        &mut self.response.responses[topic as usize].partition_responses[partition as usize]
    }
}

/// Returns whether a batch may start a transaction in its partition, as far as can be determined without
/// accessing the log.
pub(super) fn may_begin(broker: &Broker, entry: &PendingBatch, version: i16) -> bool {
    let header = &entry.batch.header;
    is_transactional(&entry.batch)
        && !entry.partition.view.has_open_transaction(header.producer_id, header.producer_epoch)
        && ClientLevel::for_produce(version).needs_verification(broker)
}

fn is_transactional(batch: &ValidatedBatch) -> bool {
    batch.header.attributes.is_transactional()
}

fn write_verification_error(response: &mut PartitionProduceResponse, error: ErrorCode, level: ClientLevel) {
    let is_old_client = level != ClientLevel::AddsPartitions;
    let (code, message) = match error {
        ErrorCode::InvalidTxnState => (error, Some("Partition was not added to the transaction".to_owned())),
        ErrorCode::CoordinatorLoadInProgress
        | ErrorCode::CoordinatorNotAvailable
        | ErrorCode::NotCoordinator
        | ErrorCode::NetworkException => (ErrorCode::NotEnoughReplicas, Some(cannot_verify(error))),
        ErrorCode::ConcurrentTransactions if is_old_client => {
            (ErrorCode::NotEnoughReplicas, Some(cannot_verify(error)))
        }
        error => (error, None),
    };
    response.error_code = code.code();
    response.error_message = message.map(WireStr::from);
}

fn cannot_verify(error: ErrorCode) -> String {
    format!("Unable to verify the partition has been added to the transaction. Underlying error: {error}")
}
