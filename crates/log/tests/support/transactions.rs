//! Test helpers for appending transactional batches and markers, and for classifying the results.

use klamm_log::{
    AppendError, AppendOrigin, BatchAppendInfo, Log, LogConfig, TransactionClaim, VerificationTicket,
    trusted_batch,
};
use klamm_protocol::ids::{ProducerEpoch, ProducerId};
use klamm_protocol::records::{BatchBuilder, ValidatedBatch};

use super::*;

pub fn config() -> LogConfig {
    LogConfig { verifies_transactions: true, ..small_config() }
}

pub fn data_batch(id: i64, epoch: i16, sequence: i32, is_transactional: bool) -> ValidatedBatch {
    let builder = BatchBuilder::new().producer(ProducerId(id), ProducerEpoch(epoch), sequence);
    build_batch(if is_transactional { builder.transactional() } else { builder }, &[1])
}

#[derive(Clone, Copy, Debug)]
pub struct Marker {
    pub id: i64,
    pub epoch: i16,
    pub coordinator_epoch: i32,
    pub version: i16,
    pub is_commit: bool,
}

pub fn write_marker(log: &mut Log, marker: Marker) -> Result<BatchAppendInfo, AppendError> {
    let Marker { id, epoch, coordinator_epoch, version, is_commit } = marker;
    let id = ProducerId(id);
    let epoch = ProducerEpoch(epoch);
    let bytes = BatchBuilder::end_transaction_marker(is_commit, coordinator_epoch, id, epoch, 1).build();
    let origin = AppendOrigin::Marker { transaction_version: version };
    let plan = log.plan(&context(origin), &[trusted_batch(bytes).unwrap()]);
    let result = log.write(plan).remove(0);
    log.view().raise_high_watermark_to_end();
    result
}

pub fn commit(log: &mut Log, id: i64, epoch: i16, version: i16) -> Result<BatchAppendInfo, AppendError> {
    write_marker(log, Marker { id, epoch, coordinator_epoch: 0, version, is_commit: true })
}

pub fn begin_verification(log: &mut Log, id: i64, epoch: i16, sequence: i32) -> Option<VerificationTicket> {
    log.begin_verification(&claim(id, epoch, sequence, false), NOW).unwrap()
}

pub fn claim(id: i64, epoch: i16, base_sequence: i32, bumps_epoch: bool) -> TransactionClaim {
    TransactionClaim {
        producer_id: ProducerId(id),
        producer_epoch: ProducerEpoch(epoch),
        base_sequence,
        bumps_epoch,
    }
}

pub fn append_one(log: &mut Log, batch: ValidatedBatch) -> Result<BatchAppendInfo, AppendError> {
    append(log, &[batch]).remove(0)
}

/// Verifies the producer's transaction if necessary, and then appends a transactional batch.
pub fn append_verified(
    log: &mut Log,
    id: i64,
    epoch: i16,
    sequence: i32,
) -> Result<BatchAppendInfo, AppendError> {
    if let Some(ticket) = begin_verification(log, id, epoch, sequence) {
        log.confirm_verification(ProducerId(id), ProducerEpoch(epoch), ticket);
    }
    append_one(log, data_batch(id, epoch, sequence, true))
}

pub fn error_kind(error: &AppendError) -> &'static str {
    match error {
        AppendError::InvalidProducerEpoch(_) => "epoch",
        AppendError::OutOfOrderSequence(_) => "sequence",
        AppendError::InvalidTxnState(_) => "transaction",
        AppendError::TransactionCoordinatorFenced(_) => "coordinator",
        _ => "another",
    }
}
