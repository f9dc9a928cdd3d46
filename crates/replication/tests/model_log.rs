//! A model of a replica's log as a plain list, in which each record is just the epoch that it was written in.

use klamm_protocol::ids::{LeaderEpoch, Offset};

/// A log and its leader epoch cache.
#[derive(Clone, Debug, Default)]
pub(crate) struct ModelLog {
    /// The epoch of each record.
    pub(crate) records: Vec<i32>,
    /// The start offset of each epoch.
    pub(crate) epochs: Vec<(LeaderEpoch, Offset)>,
    /// The number of records that would survive a power loss.
    pub(crate) durable: usize,
}

impl ModelLog {
    pub(crate) fn end(&self) -> Offset {
        Offset(self.records.len() as i64)
    }

    /// Starts an epoch at the log end offset, even if no record follows.
    pub(crate) fn begin_epoch(&mut self, epoch: LeaderEpoch) {
        if self.epochs.last().is_none_or(|(last, _)| *last < epoch) {
            self.epochs.push((epoch, self.end()));
        }
    }

    pub(crate) fn append(&mut self, epoch: i32) {
        self.begin_epoch(LeaderEpoch(epoch));
        self.records.push(epoch);
    }

    pub(crate) fn truncate(&mut self, to: Offset) {
        self.records.truncate(to.0 as usize);
        self.durable = self.durable.min(self.records.len());
        let end = self.end();
        self.epochs.retain(|(_, start)| *start < end);
    }

    /// Returns what a leader reports for `epoch`: the largest epoch that is at most `epoch`, and its end
    /// offset.
    pub(crate) fn end_of_epoch(&self, epoch: i32) -> (LeaderEpoch, Offset) {
        let above = self.epochs.partition_point(|(known, _)| known.0 <= epoch);
        let end = self.epochs.get(above).map_or(self.end(), |(_, start)| *start);
        (above.checked_sub(1).map_or(LeaderEpoch(epoch), |index| self.epochs[index].0), end)
    }
}
