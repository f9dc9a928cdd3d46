//! Append steps: groups of batches, retried batches and transaction markers.

use klamm_log::{AppendContext, AppendOrigin, TransactionClaim, trusted_batch};
use klamm_protocol::ids::{LeaderEpoch, ProducerEpoch, ProducerId};
use klamm_protocol::records::{BatchBuilder, ValidatedBatch};
use klamm_util::random::Rng;

use super::{Simulation, StepResult, TIMESTAMP_MAX, error_text};
use crate::model::{Batch, Contents};

/// The lowest id of the transactional producers.
const FIRST_TRANSACTIONAL_ID: i64 = 11;
/// The number of distinct keys. It is small, so that most values are soon superseded.
const KEYS: u64 = 6;

impl Simulation {
    pub(super) fn append(&mut self, count: u8, seed: u64) -> StepResult {
        let mut rng = Rng::new(seed);
        if self.has_producers && rng.below(8) == 0 {
            return self.append_duplicate(&mut rng);
        }
        let mut after = self.model.live.clone();
        let mut group = Vec::new();
        for _ in 0..count {
            let batch = self.random_batch(&mut rng, &after);
            after.append(Batch::appended_at(&batch.bytes, after.end, self.epoch));
            group.push(batch);
        }
        self.append_group(&group, AppendOrigin::Client)
    }

    fn random_batch(&self, rng: &mut Rng, log: &Contents) -> ValidatedBatch {
        let producer = rng.below(if self.has_producers { 6 } else { 1 }) as i64;
        let mut builder = BatchBuilder::new();
        let id = match producer {
            0 => None,
            1..4 => Some(producer),
            other => Some(FIRST_TRANSACTIONAL_ID + other - 4),
        };
        if let Some(id) = id {
            let sequence = log
                .producers()
                .get(&id)
                .and_then(|(_, batches)| batches.last())
                .map_or(0, |(_, last_sequence, _)| last_sequence + 1);
            builder = builder.producer(ProducerId(id), ProducerEpoch(0), sequence);
            if id >= FIRST_TRANSACTIONAL_ID {
                builder = builder.transactional();
            }
        }

        for _ in 0..1 + rng.below(3) {
            let size = if rng.below(16) == 0 { 400 } else { rng.below(160) };
            let value = vec![rng.below(256) as u8; size as usize];
            let is_tombstone = self.config.is_compacted && rng.below(6) == 0;
            let value = (!is_tombstone).then_some(&value[..]);
            let key = [b'a' + rng.below(KEYS) as u8];
            builder.push(rng.below(TIMESTAMP_MAX) as i64, Some(&key), value, &[]);
        }
        trusted_batch(builder.build()).expect("the simulator builds valid batches")
    }

    /// Resends one of a producer's last batches, which the log must recognise as a duplicate.
    fn append_duplicate(&mut self, rng: &mut Rng) -> StepResult {
        let producers = self.model.live.producers();
        // After a restart, a compacted log knows only those older batches that compaction kept.
        let count = if self.config.is_compacted { 1 } else { 5 };
        let known: Vec<_> = producers.values().flat_map(|(_, last)| last.iter().rev().take(count)).collect();
        if known.is_empty() {
            return Ok(());
        }
        let (_, _, base) = *known[rng.below(known.len() as u64) as usize];
        let original = self.model.live.batches.iter().find(|batch| batch.base() == base);
        let bytes = original.expect("the producer state is derived from the batches").bytes.clone();
        let duplicate = trusted_batch(bytes.into()).map_err(error_text)?;
        let context = self.context(AppendOrigin::Client);
        let plan = self.log().plan(&context, &[duplicate]);
        match self.log().write(plan).remove(0) {
            Ok(append_info) if append_info.is_duplicate && append_info.base_offset.0 == base => Ok(()),
            Ok(append_info) => {
                Err(format!("the duplicate of the batch at {base} was appended: {append_info:?}"))
            }
            Err(error) => Err(format!("the duplicate of the batch at {base} was rejected: {error}")),
        }
    }

    pub(super) fn end_transaction(&mut self, producer: u8, is_commit: bool) -> StepResult {
        let id = FIRST_TRANSACTIONAL_ID + i64::from(producer);
        let mut producer_batches =
            self.model.live.batches.iter().rev().filter(|batch| batch.header.producer_id.0 == id);
        if producer_batches.next().is_none_or(|last| last.header.attributes.is_control()) {
            return Ok(());
        }
        let marker =
            BatchBuilder::end_transaction_marker(is_commit, 0, ProducerId(id), ProducerEpoch(0), 1).build();
        let marker = trusted_batch(marker).map_err(error_text)?;
        self.append_group(&[marker], AppendOrigin::Marker { transaction_version: 1 })
    }

    fn append_group(&mut self, group: &[ValidatedBatch], origin: AppendOrigin) -> StepResult {
        let context = self.context(origin);
        for batch in group {
            let header = &batch.header;
            if header.attributes.is_transactional() && !header.attributes.is_control() {
                let id = header.producer_id;
                let epoch = header.producer_epoch;
                let claim = TransactionClaim {
                    producer_id: id,
                    producer_epoch: epoch,
                    base_sequence: header.base_sequence,
                    bumps_epoch: false,
                };
                // Act as a coordinator that confirms every transaction.
                if let Some(ticket) =
                    self.log().begin_verification(&claim, context.now).map_err(error_text)?
                {
                    self.log().confirm_verification(id, epoch, ticket);
                }
            }
        }

        let plan = self.log().plan(&context, group);
        let chains = self.chains.clone();
        let results = self.log().write_with_chain(&plan, chains.as_ref()).collect::<Vec<_>>();

        let mut failure = None;
        let mut failed = Vec::new();
        let mut next_offset = self.model.live.end;
        for (batch, result) in group.iter().zip(results) {
            let expected = Batch::appended_at(&batch.bytes, next_offset, self.epoch);
            next_offset = expected.next_offset();
            match result {
                Ok(_) if failure.is_some() => {
                    return Err("a batch was appended after a failed one".to_owned());
                }
                Ok(append_info)
                    if append_info.is_duplicate || append_info.base_offset.0 != expected.base() =>
                {
                    return Err(format!(
                        "appending a batch at offset {} returned {append_info:?}",
                        expected.base()
                    ));
                }
                Ok(_) => {
                    self.stats.batches += 1;
                    self.model.live.append(expected);
                }
                Err(error) => {
                    failure.get_or_insert(error.to_string());
                    failed.push(expected);
                }
            }
        }

        if !failed.is_empty() {
            self.model.attempt(&failed);
        }
        if !self.is_flushed_mode {
            self.log().view().raise_high_watermark_to_end();
        }
        failure.map_or(Ok(()), Err)
    }

    fn context(&self, origin: AppendOrigin) -> AppendContext {
        AppendContext { now: self.now, leader_epoch: LeaderEpoch(self.epoch), origin }
    }

    pub(super) fn flushed(&mut self) -> StepResult {
        let view = self.log().view();
        if self.is_flushed_mode {
            view.raise_high_watermark_to_durable();
        }
        self.model.flushed(view.limits().durable.offset.0);
        Ok(())
    }
}
