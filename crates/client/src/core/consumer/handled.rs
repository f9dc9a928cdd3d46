//! Tracks which of the records that a consumer has returned the application has handled.
//!
//! Iterating over [`Records`] stores the progress in them. A record counts as handled once the iterator has
//! advanced to the next one, so the record that a cancelled loop was working on is not handled.

use std::collections::BTreeMap;

use crate::partition::TopicPartition;
use crate::records::Records;

/// The event that marks a record as handled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Tracking {
    /// A record is handled when the iterator moves past it, or when the next poll begins.
    #[default]
    Polls,
    /// The same as `Polls`, but only once the application has dropped the batch.
    Batches,
    /// A record is handled only when it is acknowledged. The partition's cursor tracks the acknowledgements.
    Records,
}

/// The batches that the application may still be working on.
#[derive(Default)]
pub(crate) struct ReturnedBatches {
    pub(crate) tracking: Tracking,
    batches: Vec<Records>,
}

impl ReturnedBatches {
    pub(crate) fn push(&mut self, records: &Records) {
        if self.tracking != Tracking::Records {
            self.batches.push(records.clone());
        }
    }

    pub(crate) fn begin_poll(&mut self) {
        let is_concurrent = self.tracking == Tracking::Batches;
        self.batches.retain(|batch| is_concurrent && batch.is_shared());
    }

    /// Begins a poll after the consumer was stopped. A partly iterated batch does not count as handled, because
    /// the application probably left its loop in response to the stop.
    pub(crate) fn begin_last_poll(&mut self) {
        let is_concurrent = self.tracking == Tracking::Batches;
        self.batches.retain(|batch| is_concurrent && batch.is_shared() || batch.is_partly_handled());
    }

    /// Whether the application still holds a batch of a stream.
    pub(crate) fn is_in_use(&self) -> bool {
        self.batches.iter().any(Records::is_shared)
    }

    /// Marks all batches as handled, because the application has declared them so.
    pub(crate) fn clear(&mut self) {
        self.batches.clear();
    }

    /// Returns the lowest unhandled offset of each partition that has one.
    pub(crate) fn first_unhandled(&self) -> BTreeMap<&TopicPartition, i64> {
        let mut first = BTreeMap::new();
        // A stream's handler may have started all records of its batch at once, as `join_all` does.
        let trusts_iteration = |batch: &Records| self.tracking != Tracking::Batches || !batch.is_shared();
        for record in self.batches.iter().flat_map(|batch| batch.unhandled(trusts_iteration(batch))) {
            let offset: &mut i64 = first.entry(record.topic_partition()).or_insert(i64::MAX);
            *offset = record.offset().min(*offset);
        }
        first
    }
}
