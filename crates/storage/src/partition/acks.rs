//! Producer acknowledgements that wait until their batches are committed or flushed.
//!
//! The appender reads the limits and parks an acknowledgement under one lock. The flusher publishes the limits
//! and then releases the acknowledgements that are due. This ordering ensures that none is missed, which
//! `storage/src/partition/stress.rs` tests under contention. This module deliberately does not know how or
//! when a flush happens.
//!
//! **Invariant:** every parked acknowledgement is completed exactly once, either when it is due or with an
//! error.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};

use klamm_log::BatchAppendInfo;
use klamm_protocol::ids::Offset;
use klamm_protocol::time::MonoMs;
use klamm_util::sync::Poison;
use smallvec::SmallVec;

use super::{AppendFailure, AppendResult, Ticket};
use crate::partition::waker::Completion;
use crate::partition::waker::ProduceWaker;

/// An idempotent producer has at most this many batches in flight for a partition.
const USUAL_DUE_COUNT: usize = 5;

/// The initiator of an append, either a connection or a coordinator. It receives delayed results, from any
/// thread.
pub trait AppendOwner: Send + Sync {
    /// Delivers a result. A call to [`AppendOwner::wake`] follows.
    fn complete(&self, completion: Completion);
    /// Signals that results have been delivered.
    fn wake(&self);
    /// Records that `bytes` of records are queued for the thread that holds the log.
    fn add_queued(&self, bytes: usize);
    /// Records that queued bytes have been written. A call to [`AppendOwner::wake`] follows.
    fn subtract_queued(&self, bytes: usize);
}

impl AppendOwner for ProduceWaker {
    fn complete(&self, completion: Completion) {
        ProduceWaker::complete(self, completion);
    }

    fn wake(&self) {
        ProduceWaker::wake(self);
    }

    fn add_queued(&self, bytes: usize) {
        ProduceWaker::add_queued(self, bytes);
    }

    fn subtract_queued(&self, bytes: usize) {
        ProduceWaker::subtract_queued(self, bytes);
    }
}

/// A log's high watermark and the offset up to which it is durable.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogProgress {
    pub(crate) watermark: Offset,
    pub(crate) durable: Offset,
}

/// The conditions that a batch must meet before it is acknowledged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AckCondition {
    /// The high watermark must pass the batch (`acks=all`).
    pub(crate) watermark: bool,
    /// The batch must be flushed, regardless of the high watermark.
    pub(crate) flush: bool,
}

impl AckCondition {
    pub(crate) fn is_met(self, append_info: &BatchAppendInfo, progress: LogProgress) -> bool {
        (!self.watermark || append_info.last_offset < progress.watermark)
            && (!self.flush || append_info.last_offset < progress.durable)
    }
}

/// An acknowledgement that is waiting for its condition.
pub(crate) struct ParkedAck {
    pub(crate) owner: Arc<dyn AppendOwner>,
    pub(crate) ticket: Ticket,
    pub(crate) append_info: BatchAppendInfo,
    pub(crate) condition: AckCondition,
}

impl ParkedAck {
    fn is_due(&self, progress: LogProgress) -> bool {
        self.condition.is_met(&self.append_info, progress)
    }
}

/// The acknowledgements that are waiting on one partition.
#[derive(Default)]
pub(crate) struct ParkedAcks {
    queue: Mutex<VecDeque<ParkedAck>>,
}

impl ParkedAcks {
    /// Completes the acknowledgements that are due. This always takes the lock, so that a thread that
    /// publishes and then releases cannot miss a thread that has read the old limits.
    pub(crate) fn release(&self, progress: LogProgress) {
        let mut due = SmallVec::<[ParkedAck; USUAL_DUE_COUNT]>::new();
        {
            let mut queue = self.lock_queue();
            // The queue is in offset order, except for duplicates, which refer to earlier batches.
            while let Some(ack) = queue.pop_front_if(|ack| ack.is_due(progress)) {
                due.push(ack);
            }
            if queue.iter().any(|ack| ack.is_due(progress)) {
                let (now, later): (Vec<_>, Vec<_>) = queue.drain(..).partition(|ack| ack.is_due(progress));
                due.extend(now);
                queue.extend(later);
            }
        }
        complete_all(&due, |ack| Ok(ack.append_info));
    }

    /// Fails the acknowledgements whose deadline has passed, and returns whether any others are waiting.
    pub(crate) fn time_out(&self, now: MonoMs) -> bool {
        let (expired, has_others) = {
            let mut queue = self.lock_queue();
            let (expired, rest): (Vec<_>, Vec<_>) =
                queue.drain(..).partition(|ack| ack.ticket.deadline <= now);
            queue.extend(rest);
            (expired, !queue.is_empty())
        };
        complete_all(&expired, |_| Err(AppendFailure::TimedOut));
        has_others
    }

    /// Completes every acknowledgement with the given failure.
    pub fn fail(&self, result: &AppendResult) {
        let parked: Vec<ParkedAck> = self.lock_queue().drain(..).collect();
        complete_all(&parked, |_| result.clone());
    }

    /// Locks the queue, in order to add to its back.
    pub(crate) fn lock_queue(&self) -> MutexGuard<'_, VecDeque<ParkedAck>> {
        self.queue.lock().unpoisoned()
    }
}

/// Delivers the results. A connection's acknowledgements are adjacent, so it is woken once for all of them.
fn complete_all(acks: &[ParkedAck], result: impl Fn(&ParkedAck) -> AppendResult) {
    let mut rest = acks.iter().peekable();
    while let Some(ack) = rest.next() {
        let Ticket { slot, response_index, .. } = ack.ticket;
        ack.owner.complete(Completion { slot, response_index, result: result(ack) });
        if rest.peek().is_none_or(|next| !Arc::ptr_eq(&next.owner, &ack.owner)) {
            ack.owner.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ack(waker: &Arc<ProduceWaker>, slot: u64, last_offset: i64, is_duplicate: bool) -> ParkedAck {
        let append_info = BatchAppendInfo {
            base_offset: Offset(last_offset),
            last_offset: Offset(last_offset),
            log_append_time_ms: -1,
            log_start_offset: Offset(0),
            is_duplicate,
            bytes: 0,
        };
        ParkedAck {
            owner: waker.clone(),
            ticket: Ticket {
                slot,
                response_index: (0, 0),
                waits_for_commit: true,
                deadline: Ticket::NO_DEADLINE,
            },
            append_info,
            condition: AckCondition { watermark: true, flush: true },
        }
    }

    fn progress_at(offset: i64) -> LogProgress {
        LogProgress { watermark: Offset(offset), durable: Offset(offset) }
    }

    fn slots(waker: &ProduceWaker) -> Vec<(u64, bool)> {
        waker.take().into_iter().map(|completion| (completion.slot, completion.result.is_ok())).collect()
    }

    #[test]
    fn acks_are_released_once_durable_including_duplicates() {
        let acks = ParkedAcks::default();
        let waker = Arc::<ProduceWaker>::default();
        for (slot, last_offset, is_duplicate) in [(1, 9, false), (2, 19, false), (3, 4, true), (4, 9, true)] {
            acks.lock_queue().push_back(ack(&waker, slot, last_offset, is_duplicate));
        }
        acks.release(progress_at(5));
        assert_eq!(slots(&waker), [(3, true)]);
        acks.release(progress_at(19));
        assert_eq!(slots(&waker), [(1, true), (4, true)]);
        assert!(!acks.lock_queue().is_empty());
        acks.release(progress_at(20));
        assert_eq!(slots(&waker), [(2, true)]);
        assert!(acks.lock_queue().is_empty());
    }

    #[test]
    fn an_ack_waits_for_the_high_watermark_and_flush_that_it_requires() {
        let waker = Arc::<ProduceWaker>::default();
        let append_info = ack(&waker, 1, 9, false).append_info;
        let is_due = |watermark, flush, reached: (i64, i64)| {
            let reached = LogProgress { watermark: Offset(reached.0), durable: Offset(reached.1) };
            AckCondition { watermark, flush }.is_met(&append_info, reached)
        };
        assert!(!is_due(true, true, (9, 10)) && !is_due(true, true, (10, 9)) && is_due(true, true, (10, 10)));
        assert!(!is_due(true, false, (9, 10)) && is_due(true, false, (10, 0)));
        assert!(!is_due(false, true, (10, 9)) && is_due(false, true, (0, 10)));
        assert!(is_due(false, false, (0, 0)), "acks=1");
    }

    #[test]
    fn acks_past_their_deadline_time_out() {
        let acks = ParkedAcks::default();
        let waker = Arc::<ProduceWaker>::default();
        for (slot, deadline) in [(1, 10), (2, 30), (3, 20)] {
            let mut ack = ack(&waker, slot, 0, false);
            ack.ticket.deadline = MonoMs(deadline);
            acks.lock_queue().push_back(ack);
        }
        acks.time_out(MonoMs(20));
        assert_eq!(slots(&waker), [(1, false), (3, false)]);
        acks.release(progress_at(100));
        assert_eq!(slots(&waker), [(2, true)]);
    }

    #[test]
    fn a_failure_completes_every_parked_ack() {
        let acks = ParkedAcks::default();
        let waker = Arc::<ProduceWaker>::default();
        acks.lock_queue().push_back(ack(&waker, 1, 0, false));
        acks.lock_queue().push_back(ack(&waker, 2, 1, false));
        acks.fail(&Err(AppendFailure::Closed));
        assert_eq!(slots(&waker), [(1, false), (2, false)]);
        acks.release(progress_at(100));
        assert!(slots(&waker).is_empty());
    }
}
