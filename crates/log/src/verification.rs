//! Verification of a transaction before its first batch is appended (KIP-890).
//!
//! The sequence is: begin the verification, query the transaction coordinator, confirm or reject the
//! verification, and append. Each step on the log runs with exclusive access to it. The caller sends the
//! request to the coordinator, because the log does not know where the coordinator is.

use klamm_protocol::ids::{ProducerEpoch, ProducerId};
use klamm_protocol::time::WallMs;

use crate::error::AppendError;
use crate::log::Log;
use crate::producer::{ProducerEntry, TransactionClaim, Verification, VerificationTicket};

impl Log {
    /// Starts a verification and returns its ticket if the coordinator must be queried before the batch is
    /// appended. Returns `None` if the batch continues an open transaction.
    ///
    /// # Errors
    /// Returns [`AppendError::InvalidProducerEpoch`] if the producer has been fenced.
    pub fn begin_verification(
        &mut self,
        claim: &TransactionClaim,
        now: WallMs,
    ) -> Result<Option<VerificationTicket>, AppendError> {
        let id = claim.producer_id;
        let epoch = claim.producer_epoch;
        let producer = self.producers.get(id);
        if let Some(entry) = producer {
            check_producer_epoch(entry, id, epoch)?;
        }
        if producer.is_some_and(|entry| entry.has_open_transaction(epoch)) {
            return Ok(None);
        }
        Ok(Some(self.verifications.begin(claim, now.0)))
    }

    /// Records that the coordinator confirmed the transaction. Its first batch can then be appended, unless a
    /// marker arrives first.
    pub fn confirm_verification(&mut self, id: ProducerId, epoch: ProducerEpoch, ticket: VerificationTicket) {
        self.verifications.confirm(id, epoch, ticket);
    }

    /// Records that the coordinator does not know the transaction.
    ///
    /// Do not call this for a retriable response, because later batches must not overtake this one until the
    /// result is final.
    pub fn reject_verification(&mut self, id: ProducerId, epoch: ProducerEpoch, ticket: VerificationTicket) {
        self.verifications.reject(id, epoch, ticket);
    }

    /// Checks whether a coordinator could currently append records in this producer's transaction.
    ///
    /// # Errors
    /// Returns [`AppendError::InvalidProducerEpoch`] or [`AppendError::InvalidTxnState`] if the append would
    /// be rejected.
    pub fn check_transaction(&self, id: ProducerId, epoch: ProducerEpoch) -> Result<(), AppendError> {
        let unknown = ProducerEntry::default();
        let entry = self.producers.get(id).unwrap_or(&unknown);
        self.check_transaction_started(entry, id, epoch, self.verifications.get(id, epoch))
    }

    /// Checks that a transactional batch either continues an open transaction or starts a verified one.
    pub(crate) fn check_transaction_started(
        &self,
        entry: &ProducerEntry,
        id: ProducerId,
        epoch: ProducerEpoch,
        verification: Option<&Verification>,
    ) -> Result<(), AppendError> {
        check_producer_epoch(entry, id, epoch)?;
        let is_started = entry.has_open_transaction(epoch)
            || verification.is_some_and(|verification| verification.is_verified)
            || !self.config.verifies_transactions;
        if is_started {
            return Ok(());
        }
        Err(AppendError::InvalidTxnState(format!(
            "The record of producer {id} with epoch {epoch} is not part of an ongoing transaction in {}",
            self.name
        )))
    }
}

fn check_producer_epoch(
    entry: &ProducerEntry,
    id: ProducerId,
    epoch: ProducerEpoch,
) -> Result<(), AppendError> {
    if epoch >= entry.producer_epoch {
        return Ok(());
    }
    Err(AppendError::InvalidProducerEpoch(format!(
        "Epoch of producer {id} is {epoch}, which is smaller than the last seen epoch {}",
        entry.producer_epoch
    )))
}
