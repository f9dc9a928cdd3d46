//! The unsettled batches of one partition, oldest first, and their sequences: which may go, and under which numbers.
//!
//! **Invariants:** batches with a sequence come before those without; a batch is numbered anew only when a broker has said
//! that it does not have it; after any failure one batch goes at a time, so none leaves the broker's memory of five.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use klamm_protocol::time::MonoMs;

use super::batch::{Batch, Identity, sequence_after};
use super::receipt::Receipt;
use crate::core::metadata::Leader;
use crate::core::timing::{Backoff, Timer};
use crate::error::Error;
use crate::partition::TopicPartition;

/// For so long after an acknowledgement a broker is taken to remember the producer; by default it does for a day.
const REMEMBERED_MS: u64 = 60_000;

pub(crate) struct Queue {
    pub(crate) partition: TopicPartition,
    pub(crate) leader: Option<Leader>,
    pub(crate) batches: VecDeque<Batch>,
    /// Requests with a batch of it, also one that has expired meanwhile.
    pub(crate) in_flight: usize,
    pub(crate) backoff: Backoff,
    pub(crate) last_error: Option<Error>,
    /// Of the last batch before compression: the next begins with so much room.
    pub(crate) usual_bytes: usize,
    sent_to: Option<Leader>,
    /// The producer's, and the same with this partition's own epoch: a broker counts epochs by partition, and outside of
    /// transactions no coordinator knows them.
    given: Identity,
    identity: Identity,
    next_sequence: i32,
    /// A broker that does not know the producer takes any sequence, so a second batch could overtake the first.
    remembered_until: MonoMs,
    pub(crate) numbering: Numbering,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Numbering {
    Whole,
    /// A batch was given up after it was sent: nothing new until the others are answered, then a new epoch (KIP-360).
    Doubtful,
    /// The broker has refused the oldest for its sequence, so it has none of them.
    Void,
}

impl Queue {
    pub(crate) fn new(partition: TopicPartition, backoff: Backoff) -> Self {
        Self {
            partition,
            backoff,
            leader: None,
            batches: VecDeque::new(),
            in_flight: 0,
            last_error: None,
            usual_bytes: 0,
            sent_to: None,
            given: Identity::NONE,
            identity: Identity::NONE,
            next_sequence: 0,
            remembered_until: MonoMs(0),
            numbering: Numbering::Whole,
        }
    }

    pub(crate) fn index_of(&self, receipt: &Arc<Receipt>) -> Option<usize> {
        let is_it = |batch: &Batch| Arc::ptr_eq(&batch.receipt, receipt);
        // What was sent is at the front, what was compressed mostly at the back.
        self.batches.iter().take(8).position(is_it).or_else(|| self.batches.iter().rposition(is_it))
    }

    /// Begins at sequence 0 where that is needed and safe. False if it needs a new producer id for that.
    pub(crate) fn renumber(&mut self, producer: Identity) -> bool {
        let has_sequences = self.numbering != Numbering::Void
            && self.batches.front().is_some_and(|first| first.sequence.is_some());
        if self.in_flight > 0 || has_sequences || self.numbering == Numbering::Whole && self.given == producer
        {
            return true;
        }
        if self.given != producer {
            (self.given, self.identity) = (producer, producer);
        } else if self.identity.epoch < i16::MAX {
            self.identity.epoch += 1;
        } else {
            return false;
        }
        self.batches.iter_mut().for_each(|batch| batch.sequence = None);
        (self.next_sequence, self.remembered_until, self.numbering) = (0, MonoMs(0), Numbering::Whole);
        true
    }

    /// The index of the batch whose turn it is.
    pub(crate) fn next(&self, timer: &mut Timer) -> Option<usize> {
        let index = self.batches.iter().position(|batch| !batch.is_in_flight)?;
        let batch = &self.batches[index];
        let has_number = match self.numbering {
            Numbering::Whole => true,
            Numbering::Doubtful => batch.sequence.is_some(),
            Numbering::Void => false,
        };
        let may_go = match self.in_flight {
            // A new leader is no reason to wait (KIP-951).
            0 => self.sent_to != self.leader || timer.is_due(self.backoff.until),
            _ => {
                let is_remembered = self.identity == Identity::NONE || timer.now < self.remembered_until;
                is_remembered
                    && self.sent_to == self.leader
                    && !batch.is_retried
                    && !self.batches[0].is_retried
            }
        };
        (has_number && may_go).then_some(index)
    }

    pub(crate) fn send(&mut self, index: usize, is_transactional: bool) -> Bytes {
        let batch = &mut self.batches[index];
        if self.identity != Identity::NONE && batch.sequence.is_none() {
            batch.sequence = Some(self.next_sequence);
            self.next_sequence = sequence_after(self.next_sequence, batch.record_count());
        }
        (batch.is_in_flight, self.in_flight, self.sent_to) = (true, self.in_flight + 1, self.leader);
        batch.stamped(self.identity, is_transactional)
    }

    pub(crate) fn handle_acknowledged(&mut self, now: MonoMs) {
        self.backoff.reset();
        (self.remembered_until, self.last_error) = (now.plus_ms(REMEMBERED_MS), None);
    }
}
