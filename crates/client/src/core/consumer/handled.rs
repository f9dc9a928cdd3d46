//! Which of the records that a consumer has handed out the application has handled.
//!
//! Iterating [`Records`] leaves a mark in them. A record counts as handled once the iterator has been asked for the next
//! one, so the record that a cancelled loop was working on is not handled.

use std::collections::BTreeMap;

use crate::partition::TopicPartition;
use crate::records::Records;

/// What marks a record as handled, apart from iteration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Tracking {
    /// The next poll.
    #[default]
    Polls,
    /// The first poll after the application has dropped the batch.
    Batches,
    /// Only its acknowledgement, which is kept in the partition's cursor.
    Records,
}

/// The batches that the application may still be working on.
#[derive(Default)]
pub(crate) struct HandedOut {
    pub(crate) tracking: Tracking,
    batches: Vec<Records>,
}

impl HandedOut {
    pub(crate) fn push(&mut self, records: &Records) {
        if self.tracking != Tracking::Records {
            self.batches.push(records.clone());
        }
    }

    pub(crate) fn begin_poll(&mut self) {
        let is_concurrent = self.tracking == Tracking::Batches;
        self.batches.retain(|batch| is_concurrent && batch.is_shared() && !batch.is_handled());
    }

    /// The application has declared all of them handled.
    pub(crate) fn clear(&mut self) {
        self.batches.clear();
    }

    /// The lowest offset that is not handled, for each partition that has one.
    pub(crate) fn first_unhandled(&self) -> BTreeMap<&TopicPartition, i64> {
        let mut first = BTreeMap::new();
        for record in self.batches.iter().flat_map(Records::unhandled) {
            let offset: &mut i64 = first.entry(record.topic_partition()).or_insert(i64::MAX);
            *offset = record.offset().min(*offset);
        }
        first
    }
}
