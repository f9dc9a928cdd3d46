//! Plans an append without performing it: assigns offsets, checks idempotence (KIP-98) and decides where to
//! roll.
//!
//! [`Log::plan`] does no I/O and changes nothing. It applies the batches in order to a provisional copy of
//! the producers that they affect. A rejected batch does not change that copy and does not affect the other
//! batches (see `log/tests/model.rs`). A duplicate gets the offsets of the original batch.

use bytes::Bytes;
use klamm_protocol::ids::{LeaderEpoch, Offset, ProducerId};
use klamm_protocol::records::{BATCH_HEADER_BYTES, BatchHeader, TimestampType, ValidatedBatch};
use klamm_protocol::time::WallMs;
use smallvec::SmallVec;

use crate::active::SegmentShape;
use crate::config::LogConfig;
use crate::error::AppendError;
use crate::limits::{LogPosition, OFFSET_MAX};
use crate::log::Log;
use crate::producer::{
    AppendCheck, AppendOrigin, EndMarker, ProducerEntry, ProducerState, check_batch, end_marker,
};

/// The parameters that all batches in a group share.
#[derive(Clone, Copy, Debug)]
pub struct AppendContext {
    /// The time of the append.
    pub now: WallMs,
    /// The leader epoch to write into the batches.
    pub leader_epoch: LeaderEpoch,
    /// The source of the batches.
    pub origin: AppendOrigin,
}

/// The result of appending a batch, or of finding that it is a duplicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchAppendInfo {
    /// The offset of the batch's first record.
    pub base_offset: Offset,
    /// The offset of the batch's last record.
    pub last_offset: Offset,
    /// The append time if the topic uses `LogAppendTime`, and -1 otherwise. For a duplicate, this is the
    /// timestamp of the original.
    pub log_append_time_ms: i64,
    /// The log start offset at the time of the append.
    pub log_start_offset: Offset,
    /// Whether the batch was already in the log, so that nothing was written.
    pub is_duplicate: bool,
    /// The number of bytes written.
    pub bytes: u32,
}

/// A planned append. It is only valid as long as the log does not change.
#[must_use = "nothing is written until the plan is passed to `Log::write`"]
pub struct AppendPlan {
    pub(crate) steps: SmallVec<[PlanStep; 1]>,
    /// The log end offset and the log version that must still be current when the plan is written.
    pub(crate) end: Offset,
    pub(crate) version: u64,
    pub(crate) now: WallMs,
}

pub(crate) enum PlanStep {
    Append(PlannedBatch),
    Done(Result<BatchAppendInfo, AppendError>),
}

pub(crate) struct PlannedBatch {
    /// The encoded header, with the assigned offset and epoch. It is written in place of the start of `bytes`.
    pub head: [u8; BATCH_HEADER_BYTES],
    pub bytes: Bytes,
    pub header: BatchHeader,
    pub marker: Option<EndMarker>,
    /// Whether this batch starts a new segment.
    pub rolls: bool,
    pub append_info: BatchAppendInfo,
}

/// Wraps a batch that this process or the partition's leader created, for an append that does not come from a
/// client.
///
/// # Errors
/// Returns [`AppendError::InvalidBatch`] unless `bytes` is exactly one batch with magic 2.
pub fn trusted_batch(bytes: Bytes) -> Result<ValidatedBatch, AppendError> {
    let header = BatchHeader::parse(&bytes).map_err(|error| AppendError::InvalidBatch(error.to_string()))?;
    if header.batch_bytes as usize != bytes.len() {
        return Err(AppendError::InvalidBatch(format!(
            "invalid batch: the header declares {} bytes, but the buffer has {} bytes",
            header.batch_bytes,
            bytes.len()
        )));
    }
    if header.last_offset_delta < 0 {
        return Err(AppendError::InvalidBatch(format!(
            "invalid batch: the last offset delta {} is negative",
            header.last_offset_delta
        )));
    }
    let max_timestamp = header.max_timestamp;
    let offset_delta_of_max_timestamp = header.last_offset_delta;
    Ok(ValidatedBatch { bytes, header, max_timestamp, offset_delta_of_max_timestamp })
}

/// The provisional state of the log after the batches planned so far.
struct ProvisionalState {
    next_offset: Offset,
    shape: SegmentShape,
    /// This is `None` until a batch needs the effect of an earlier one.
    producers: Option<ProducerState>,
    /// The producers whose transaction is ended by a marker in this plan. Earlier verifications do not apply
    /// to their batches after the marker.
    ended: Vec<ProducerId>,
    log_start: Offset,
    /// The number of batches after the one that is being planned.
    remaining_count: usize,
}

impl ProvisionalState {
    /// Adds a batch that has passed every check, and decides whether it starts a new segment.
    fn add(
        &mut self,
        config: &LogConfig,
        header: BatchHeader,
        bytes: Bytes,
        marker: Option<EndMarker>,
        now: WallMs,
    ) -> PlannedBatch {
        let BatchHeader { batch_bytes, max_timestamp, .. } = header;
        let last_offset = header.last_offset();

        let rolls = self.shape.must_roll(config, batch_bytes, max_timestamp, last_offset, now);
        if rolls {
            self.shape = SegmentShape::new(header.base_offset, now);
        }
        self.shape.add(batch_bytes, max_timestamp);
        self.next_offset = header.next_offset();

        let log_append_time_ms = match header.attributes.timestamp_type() {
            TimestampType::LogAppendTime => max_timestamp,
            TimestampType::CreateTime => -1,
        };
        let append_info = BatchAppendInfo {
            base_offset: header.base_offset,
            last_offset,
            log_append_time_ms,
            log_start_offset: self.log_start,
            is_duplicate: false,
            bytes: batch_bytes,
        };

        let mut head = [0; BATCH_HEADER_BYTES];
        header.write_to(&mut head);
        PlannedBatch { head, bytes, header, marker, rolls, append_info }
    }
}

impl AppendPlan {
    /// Returns the error of the first batch that was rejected, if any.
    #[must_use]
    pub fn first_error(&self) -> Option<&AppendError> {
        self.steps.iter().find_map(|step| match step {
            PlanStep::Done(Err(error)) => Some(error),
            PlanStep::Done(Ok(_)) | PlanStep::Append(_) => None,
        })
    }

    /// Returns whether there is nothing to write, because every batch is a duplicate or was rejected.
    #[must_use]
    pub fn writes_nothing(&self) -> bool {
        self.steps.iter().all(|step| matches!(step, PlanStep::Done(_)))
    }

    /// Returns whether a batch starts a new segment.
    #[must_use]
    pub fn rolls(&self) -> bool {
        self.steps.iter().any(|step| matches!(step, PlanStep::Append(batch) if batch.rolls))
    }
}

impl Log {
    /// Plans the append of `batches` to the log in its current state.
    pub fn plan(&self, context: &AppendContext, batches: &[ValidatedBatch]) -> AppendPlan {
        let end = self.view.end_offset();
        let mut provisional = ProvisionalState {
            next_offset: end,
            shape: self.active.shape,
            producers: None,
            ended: Vec::new(),
            log_start: self.view.log_start_offset(),
            remaining_count: batches.len(),
        };

        let steps = SmallVec::with_capacity(batches.len());
        let mut plan = AppendPlan { steps, end, version: self.version, now: context.now };
        for batch in batches {
            let step = self.plan_batch(context, batch, &mut provisional);
            plan.steps.push(step.unwrap_or_else(|error| PlanStep::Done(Err(error))));
        }
        plan
    }

    /// Checks one batch, and gives it its place after the batches that are already planned.
    fn plan_batch(
        &self,
        context: &AppendContext,
        batch: &ValidatedBatch,
        provisional: &mut ProvisionalState,
    ) -> Result<PlanStep, AppendError> {
        provisional.remaining_count -= 1;
        self.check_admissible(batch, context.origin)?;

        let mut header = batch.header;
        self.assign_offsets(context, &mut header, provisional.next_offset)?;

        let marker = end_marker(&header, &batch.bytes);
        if header.attributes.is_control() && context.origin == AppendOrigin::Client {
            return Err(AppendError::InvalidBatch("a client cannot write control batches".to_owned()));
        }

        // This check comes last, because it applies an accepted batch to the provisional producer state.
        if header.has_producer_id()
            && let Some(duplicate) = self.check_producer(context, &header, marker.as_ref(), provisional)?
        {
            return Ok(PlanStep::Done(Ok(duplicate)));
        }

        Ok(PlanStep::Append(provisional.add(&self.config, header, batch.bytes.clone(), marker, context.now)))
    }

    /// Checks the batch's size, and that the log accepts batches from `origin`.
    fn check_admissible(&self, batch: &ValidatedBatch, origin: AppendOrigin) -> Result<(), AppendError> {
        let batch_bytes = batch.header.batch_bytes;
        if batch_bytes as usize != batch.bytes.len() || batch.bytes.len() < BATCH_HEADER_BYTES {
            return Err(AppendError::InvalidBatch(format!(
                "invalid batch: the header declares {batch_bytes} bytes, but the buffer has {} bytes",
                batch.bytes.len()
            )));
        }

        self.check_writer(origin)?;

        // A copy accepts whatever its original accepted. An oversized batch gets a segment to itself.
        let is_copy = matches!(origin, AppendOrigin::Replication | AppendOrigin::Mirror { .. });
        if batch_bytes > self.config.segment_bytes && !is_copy {
            return Err(AppendError::RecordBatchTooLarge {
                batch_bytes,
                segment_bytes: self.config.segment_bytes,
                partition: self.name.clone(),
            });
        }
        Ok(())
    }

    /// Gives the batch the offsets from `next_offset` on, and the leader's epoch. A follower changes neither.
    fn assign_offsets(
        &self,
        context: &AppendContext,
        header: &mut BatchHeader,
        next_offset: Offset,
    ) -> Result<(), AppendError> {
        let is_expected = match context.origin {
            // Compaction may have left a gap in the leader's log.
            AppendOrigin::Replication => header.base_offset >= next_offset,
            AppendOrigin::Mirror { start } => {
                start == self.view.end_offset() && header.previous_end() == next_offset
            }
            _ => true,
        };
        if !is_expected {
            return Err(AppendError::UnexpectedOffset {
                base_offset: header.base_offset,
                end: next_offset,
                partition: self.name.clone(),
            });
        }

        if !matches!(context.origin, AppendOrigin::Replication | AppendOrigin::Mirror { .. }) {
            header.base_offset = next_offset;
        }
        if context.origin != AppendOrigin::Replication {
            header.leader_epoch = context.leader_epoch;
        }

        if header.next_offset() > OFFSET_MAX {
            return Err(AppendError::InvalidBatch(format!(
                "the batch would move the log end offset of {} to {}, which exceeds the maximum \
                 offset {OFFSET_MAX}",
                self.name,
                header.next_offset()
            )));
        }
        Ok(())
    }

    fn check_writer(&self, origin: AppendOrigin) -> Result<(), AppendError> {
        let Some(state) = self.config.link_state else { return Ok(()) };
        match origin {
            AppendOrigin::Mirror { .. } if state.is_fenced() => Err(AppendError::MirrorFenced),
            AppendOrigin::Replication | AppendOrigin::Mirror { .. } => Ok(()),
            _ if self.config.is_read_only() => Err(AppendError::ReadOnly),
            _ => Ok(()),
        }
    }

    /// Checks a batch that has a producer ID and applies it to the provisional state. Returns the offsets of
    /// the original if the batch is a duplicate.
    fn check_producer(
        &self,
        context: &AppendContext,
        header: &BatchHeader,
        marker: Option<&EndMarker>,
        provisional: &mut ProvisionalState,
    ) -> Result<Option<BatchAppendInfo>, AppendError> {
        let id = header.producer_id;
        let planned = provisional.producers.as_ref().and_then(|producers| producers.get(id));
        let existing = planned.or_else(|| self.producers.get(id));
        // A retry would fail the sequence check, so duplicates are recognized first.
        if let Some(entry) = existing.filter(|_| context.origin == AppendOrigin::Client)
            && let Some(original) = entry.duplicate_of(header)
        {
            return Ok(Some(BatchAppendInfo {
                base_offset: original.first_offset(),
                last_offset: original.last_offset,
                log_append_time_ms: original.timestamp,
                log_start_offset: provisional.log_start,
                is_duplicate: true,
                bytes: 0,
            }));
        }

        let entry = existing.unwrap_or(&ProducerEntry::NEW);
        let attributes = header.attributes;
        let mut verification = None;
        if attributes.is_control() {
            provisional.ended.push(id);
        } else if attributes.is_transactional() && context.origin != AppendOrigin::Replication {
            let epoch = header.producer_epoch;
            let needs_verification = !entry.has_open_transaction(epoch) && !provisional.ended.contains(&id);
            verification = self.verifications.get(id, epoch).filter(|_| needs_verification);
            self.check_transaction_started(entry, id, epoch, verification)?;
        }

        let check = AppendCheck {
            origin: context.origin,
            offset: header.base_offset,
            partition: &self.name,
            verification,
        };
        if !header.attributes.is_control() || marker.is_some() {
            check_batch(&check, entry, header, marker)?;
        }

        if provisional.remaining_count > 0 {
            let entry = *entry;
            let producers = provisional.producers.get_or_insert_default();
            producers.restore(id, entry, None);
            // The position at which a transaction starts only matters to readers, not to these checks.
            producers.apply(header, LogPosition::default(), marker, context.now);
        }
        Ok(None)
    }
}
