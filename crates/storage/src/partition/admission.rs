//! The checks of a producer's batch that depend on the whole node, and that the log therefore cannot make.

use std::sync::Arc;

use klamm_host::Host;
use klamm_log::{AppendError, AppendOrigin, Log};
use klamm_protocol::records::{BatchHeader, ValidatedBatch};

use super::{AppendFailure, AppendResult, Partition, PerBatch};
use crate::rejected_batches::TopicKey;

impl Partition {
    /// Writes the batches that the node admits, and returns a result for every batch. `wait_for_commit` is true if none of them is
    /// acknowledged before it is committed.
    pub(super) fn write(
        self: &Arc<Self>,
        host: &Host,
        log: &mut Log,
        batches: &[ValidatedBatch],
        origin: AppendOrigin,
        wait_for_commit: bool,
    ) -> PerBatch<AppendResult> {
        let may_refuse = !self.dir.node.rejected_batches.is_empty() || self.producers.is_used_up();
        let results = if may_refuse && origin == AppendOrigin::Client {
            self.check_and_write(host, log, batches, wait_for_commit)
        } else {
            self.write_admitted(host, log, batches, origin, wait_for_commit)
        };
        self.producers.set(log.producers().len());

        for (batch, result) in batches.iter().zip(&results) {
            if let Err(AppendFailure::Closed | AppendFailure::Refused(AppendError::Storage(_))) = result {
                self.record_rejected(std::slice::from_ref(batch), origin);
            }
        }
        results
    }

    fn check_and_write(
        self: &Arc<Self>,
        host: &Host,
        log: &mut Log,
        batches: &[ValidatedBatch],
        wait_for_commit: bool,
    ) -> PerBatch<AppendResult> {
        let verdicts: Vec<_> = batches.iter().map(|batch| self.admit(log, &batch.header)).collect();
        let admitted = batches.iter().zip(&verdicts).filter(|(_, verdict)| verdict.is_ok());
        let admitted: Vec<_> = admitted.map(|(batch, _)| batch.clone()).collect();

        let mut written =
            self.write_admitted(host, log, &admitted, AppendOrigin::Client, wait_for_commit).into_iter();
        let mut next_result = |()| written.next().expect("every admitted batch has a result");
        verdicts.into_iter().map(|verdict| verdict.and_then(&mut next_result)).collect()
    }

    fn admit(&self, log: &Log, header: &BatchHeader) -> Result<(), AppendFailure> {
        let producer = log.producers().get(header.producer_id);
        if header.has_producer_id() && producer.is_none() && self.producers.is_used_up() {
            return Err(AppendError::TooManyProducers.into());
        }

        let topic = [TopicKey::Name(&self.topic), TopicKey::Id(self.topic_id)];
        if !self.dir.node.rejected_batches.admit(topic, self.index, header, producer) {
            return Err(AppendFailure::Overtaking);
        }
        Ok(())
    }

    /// Records that these batches have failed with a retriable error.
    pub(super) fn record_rejected(&self, batches: &[ValidatedBatch], origin: AppendOrigin) {
        for batch in batches.iter().filter(|_| origin == AppendOrigin::Client) {
            self.dir.node.rejected_batches.record(TopicKey::Name(&self.topic), self.index, &batch.header);
        }
    }
}
