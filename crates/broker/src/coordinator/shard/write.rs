//! Applies the outcome of a command: appends its records, applies them to the state machine and responds once
//! they are committed.
//!
//! This module does not flush.
//!
//! **Invariants:**
//! - A record is applied only after the log has accepted or queued it.
//! - Records that the log rejects are not applied, and their responses are sent as errors.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use klamm_coordinator::contract::{Coordinator, Outcome, RecordPosition, TimerOp};
use klamm_coordinator::record::Codec;
use klamm_log::{AppendOrigin, trusted_batch};
use klamm_protocol::ids::Offset;
use klamm_protocol::records::BatchBuilder;
use klamm_protocol::wire::EncodeError;

use super::{ActiveState, CoordinatorUnavailable, Shard, ShardWork};
use klamm_storage::log_dir::DirState;
use klamm_storage::partition::acks::AppendOwner;
use klamm_storage::partition::{AppendFailure, AppendGroup, AppendOutcome, Ticket};

/// The target size of a batch when an outcome's records may be split across batches.
const BATCH_BYTES: usize = 512 * 1024;

impl<C: Coordinator + Default> Shard<C> {
    /// Appends and applies the records, and holds the responses until they are committed. Returns the log
    /// directory that needs a flush, if any.
    pub(super) fn apply_outcome(
        &self,
        active: &mut ActiveState<C>,
        mut out: Outcome<C>,
    ) -> Option<Arc<DirState>> {
        self.set_timers(active, &mut out);
        let (dirty, rejection) = self.write(active, &mut out);
        if let Some(reason) = rejection {
            self.handle_rejection(active, &mut out, reason);
        }
        for (key, reply) in out.replies.drain(..) {
            if let Some(sender) = active.waiting.remove(&key) {
                self.commits.hold(active.end, sender, reply);
            }
        }
        for effect in out.effects.drain(..) {
            self.commits.hold_effect(active.end, effect);
        }
        active.out = out;
        dirty
    }

    fn set_timers(&self, active: &mut ActiveState<C>, out: &mut Outcome<C>) {
        if out.timers.is_empty() {
            return;
        }

        // A timer without a delay finishes the work of its command, so the caller's next command must not
        // overtake it.
        let now = self.shared.host.mono();
        if out.timers.iter().any(|op| matches!(op, TimerOp::Set(_, at) if *at <= now)) {
            self.lock.requeue([ShardWork::Timers].into());
        }

        let previous_deadline = active.timers.next_deadline();
        for op in out.timers.drain(..) {
            active.timers.apply(op);
        }
        if active.timers.next_deadline() != previous_deadline {
            self.publish_next_timer(active);
        }
    }

    /// Handles the records left in `out`, which the log rejected. Their callers get an error, and the state
    /// machine reverts its other changes.
    fn handle_rejection(
        &self,
        active: &mut ActiveState<C>,
        out: &mut Outcome<C>,
        reason: CoordinatorUnavailable,
    ) {
        for (key, _) in out.replies.drain(..) {
            if let Some(sender) = active.waiting.remove(&key) {
                // The caller may have stopped waiting.
                let _ = sender.send(Err(reason));
            }
        }

        out.effects.clear();
        let records = std::mem::take(&mut out.records);
        if !C::SURVIVES_REJECTED_APPEND {
            return;
        }

        self.with_context(|cx| active.machine.on_append_rejected(cx, &records, out));
        debug_assert!(
            out.records.is_empty(),
            "a state machine must not write records in response to a rejection"
        );
        self.set_timers(active, out);
    }

    /// Appends and applies the records. Rejected records stay in `out`, and the reason is returned.
    fn write(
        &self,
        active: &mut ActiveState<C>,
        out: &mut Outcome<C>,
    ) -> (Option<Arc<DirState>>, Option<CoordinatorUnavailable>) {
        let is_divisible = std::mem::take(&mut out.is_divisible);
        let transaction = out.transaction.take();
        let records = &mut out.records;
        let mut dirty = None;
        let mut rejection = None;
        let builder = || {
            let builder = BatchBuilder::new().codec(self.shared.codec);
            match transaction {
                Some((id, epoch)) => builder.producer(id, epoch, -1).transactional(),
                None => builder,
            }
        };

        // Batches are ended at half the size limit. Records that may be split across batches are small, so
        // the last record cannot push a batch over the limit.
        let batch_bytes = BATCH_BYTES.min(self.shared.batch_bytes_max.load(Ordering::Relaxed) / 2);
        let now_ms = self.shared.host.wall().0;

        let mut batch = builder();
        let mut end = active.end;
        let mut accepted_count = 0;
        for (index, record) in records.iter().enumerate() {
            if let Err(error) = push(&mut batch, record, now_ms) {
                tracing::error!(%error, "cannot encode a coordinator record");
                rejection = Some(CoordinatorUnavailable::TooLarge);
                break;
            }
            end = end.plus(1);

            let is_last = index + 1 == records.len();
            if is_last || is_divisible && batch.size_bytes() >= batch_bytes {
                let full = std::mem::replace(&mut batch, builder());
                match self.append(full, end) {
                    Ok(dir) => dirty = dir.or(dirty),
                    Err(reason) => {
                        rejection = Some(reason);
                        break;
                    }
                }
                accepted_count = index + 1;
            }
        }

        // Only the records that the log has accepted change the state, so that a replay arrives at the same
        // state.
        for (offset, record) in (active.end.0..).zip(records.drain(..accepted_count)) {
            let position =
                RecordPosition { offset: Offset(offset), transaction: transaction.map(|(id, _)| id) };
            active.machine.apply(position, &record);
            active.end = Offset(offset + 1);
        }

        if rejection.is_some() && !C::SURVIVES_REJECTED_APPEND {
            self.commits.fail();
        }
        (dirty, rejection)
    }

    /// Appends one batch, after which the log end offset is `end`. An error means that nothing was written
    /// and the files are unchanged.
    fn append(
        &self,
        batch: BatchBuilder,
        end: Offset,
    ) -> Result<Option<Arc<DirState>>, CoordinatorUnavailable> {
        let batch = trusted_batch(batch.build()).expect("the batch was just built");
        if C::SURVIVES_REJECTED_APPEND
            && batch.bytes.len() > self.shared.batch_bytes_max.load(Ordering::Relaxed)
        {
            return Err(CoordinatorUnavailable::TooLarge);
        }
        // A record that cannot be committed would hold up every later response, even to reads.
        if C::SURVIVES_REJECTED_APPEND && !self.partition.has_enough_in_sync() {
            return Err(CoordinatorUnavailable::NotReplicated);
        }

        let ticket = Ticket {
            slot: end.0 as u64,
            response_index: (0, 0),
            waits_for_commit: true,
            deadline: Ticket::NO_DEADLINE,
        };
        let group = AppendGroup { batches: &[batch], tickets: &[ticket], origin: AppendOrigin::Coordinator };
        let owner: Arc<dyn AppendOwner> = self.commits.clone();

        Ok(match self.partition.append_blocking(&self.shared.host, group, &owner) {
            AppendOutcome::Queued => None,
            AppendOutcome::Done(results) => match results.into_iter().next() {
                Some(Some(Err(AppendFailure::Refused(_))))
                    if C::SURVIVES_REJECTED_APPEND && !self.partition.is_offline() =>
                {
                    return Err(CoordinatorUnavailable::NotCoordinator);
                }
                Some(Some(result)) => {
                    self.commits.record_append(end, &result);
                    self.commits.wake();
                    None
                }
                Some(None) | None => Some(self.partition.request_commit(&self.shared.host).clone()),
            },
        })
    }
}

fn push<R: Codec>(batch: &mut BatchBuilder, record: &R, now_ms: i64) -> Result<(), EncodeError> {
    let (key, value) = record.encode()?;
    batch.push(now_ms, Some(&key), value.as_deref(), &[]);
    Ok(())
}
