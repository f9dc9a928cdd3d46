//! The state of all producers of one log, derived from its batches.
//!
//! This module does no I/O. Both live appends and replay go through [`ProducerState::apply`], so a rebuilt
//! state equals the one that was lost.
//!
//! A transaction is *unstable* from its first batch until the high watermark has passed its marker.

use std::collections::BTreeMap;

use klamm_protocol::ids::{Offset, ProducerEpoch, ProducerId};
use klamm_protocol::records::BatchHeader;
use klamm_protocol::time::{Clocks, WallMs};

use super::entry::ProducerEntry;
use super::marker::EndMarker;
use crate::footprint::Lines;
use crate::limits::LogPosition;

/// A transaction that a marker has just ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CompletedTransaction {
    pub producer_id: ProducerId,
    pub first_offset: Offset,
    pub last_offset: Offset,
    pub is_aborted: bool,
    /// The last stable offset once the high watermark has passed this marker.
    pub last_stable_offset: Offset,
}

/// A transaction that holds back the last stable offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnstableTransaction {
    /// The ID of the transaction's producer.
    pub producer_id: ProducerId,
    /// The producer's epoch.
    pub producer_epoch: ProducerEpoch,
    /// The position of the transaction's first batch.
    pub first: LogPosition,
    /// The offset of the transaction's marker, or `None` while the transaction is open.
    pub last_offset: Option<Offset>,
}

/// The producers that have written to a log, and the log's unstable transactions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProducerState {
    producers: BTreeMap<ProducerId, ProducerEntry>,
    /// The unstable transactions, keyed by first offset.
    unstable: BTreeMap<Offset, UnstableTransaction>,
}

impl ProducerState {
    /// Returns the state of a producer.
    #[must_use]
    pub fn get(&self, id: ProducerId) -> Option<&ProducerEntry> {
        self.producers.get(&id)
    }

    /// Iterates over all producers in order of ID.
    pub fn iter(&self) -> impl Iterator<Item = (ProducerId, &ProducerEntry)> {
        self.producers.iter().map(|(id, entry)| (*id, entry))
    }

    /// Returns the number of producers.
    #[must_use]
    pub fn len(&self) -> usize {
        self.producers.len()
    }

    /// Returns whether the log has no producer state.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.producers.is_empty()
    }

    /// Iterates over the transactions that have no marker yet, or whose marker the high watermark has not
    /// passed.
    pub fn unstable(&self) -> impl Iterator<Item = &UnstableTransaction> {
        self.unstable.values()
    }

    /// Applies a batch that is in the log at `first` and was appended no later than `appended`. Returns the
    /// transaction that the batch ends, if any.
    pub(crate) fn apply(
        &mut self,
        header: &BatchHeader,
        first: LogPosition,
        marker: Option<&EndMarker>,
        appended: WallMs,
    ) -> Option<CompletedTransaction> {
        if !header.has_producer_id() {
            return None;
        }
        if header.attributes.is_control() {
            return marker.and_then(|marker| self.apply_marker(header, marker, appended));
        }

        let id = header.producer_id;
        let entry = self.producers.entry(id).or_default();
        let is_new_epoch = entry.producer_epoch != header.producer_epoch;
        entry.add_batch(header);
        entry.last_append = appended;
        if !header.attributes.is_transactional() {
            return None;
        }

        let producer_epoch = header.producer_epoch;
        match entry.current_txn_first_offset {
            None => {
                entry.current_txn_first_offset = Some(header.base_offset);
                let open = UnstableTransaction { producer_id: id, producer_epoch, first, last_offset: None };
                self.unstable.insert(header.base_offset, open);
            }
            Some(first_offset) if is_new_epoch => {
                if let Some(open) = self.unstable.get_mut(&first_offset) {
                    open.producer_epoch = producer_epoch;
                }
            }
            Some(_) => {}
        }
        None
    }

    fn apply_marker(
        &mut self,
        header: &BatchHeader,
        marker: &EndMarker,
        appended: WallMs,
    ) -> Option<CompletedTransaction> {
        let id = header.producer_id;
        let entry = self.producers.entry(id).or_default();
        entry.adopt_epoch(header.producer_epoch);
        entry.coordinator_epoch = marker.coordinator_epoch;
        entry.last_timestamp = header.max_timestamp;
        entry.last_append = appended;
        let first_offset = entry.current_txn_first_offset.take()?;
        if let Some(transaction) = self.unstable.get_mut(&first_offset) {
            transaction.last_offset = Some(header.base_offset);
        }
        let open = self.unstable.values().find(|transaction| transaction.last_offset.is_none());
        Some(CompletedTransaction {
            producer_id: id,
            first_offset,
            last_offset: header.base_offset,
            is_aborted: !marker.is_commit,
            last_stable_offset: open.map_or(header.next_offset(), |transaction| transaction.first.offset),
        })
    }

    /// Restores an entry from a snapshot. `first` is the position at which its open transaction starts.
    pub(crate) fn restore(&mut self, id: ProducerId, entry: ProducerEntry, first: Option<LogPosition>) {
        if let (Some(offset), Some(first)) = (entry.current_txn_first_offset, first) {
            let producer_epoch = entry.producer_epoch;
            let open = UnstableTransaction { producer_id: id, producer_epoch, first, last_offset: None };
            self.unstable.insert(offset, open);
        }
        self.producers.insert(id, entry);
    }

    /// Returns where a producer's ID and state are in memory.
    pub(crate) fn lines(&self, id: ProducerId) -> [Lines; 2] {
        let found = self.producers.get_key_value(&id);
        found.map_or_else(Default::default, |(id, entry)| [Lines::of(id), Lines::of(entry)])
    }

    pub(crate) fn get_mut(&mut self, id: ProducerId) -> Option<&mut ProducerEntry> {
        self.producers.get_mut(&id)
    }

    /// Removes the transactions whose markers are below the high watermark. Returns whether any were removed.
    pub(crate) fn remove_stable(&mut self, high_watermark: Offset) -> bool {
        let before = self.unstable.len();
        self.unstable
            .retain(|_, transaction| transaction.last_offset.is_none_or(|marker| marker >= high_watermark));
        self.unstable.len() != before
    }

    /// Removes the producers that have been idle for `expiration_ms` and have no open transaction. Returns
    /// how many were removed.
    pub(crate) fn expire(&mut self, clocks: Clocks, expiration_ms: i64) -> usize {
        let before = self.producers.len();
        self.producers.retain(|_, entry| !is_expired(entry, clocks, expiration_ms));
        before - self.producers.len()
    }
}

/// Returns whether a producer has expired. A producer whose last append is in the future has not, because
/// that means that the clock was set back.
pub(crate) fn is_expired(entry: &ProducerEntry, clocks: Clocks, expiration_ms: i64) -> bool {
    entry.current_txn_first_offset.is_none()
        && clocks.ms_since(entry.last_append.0).is_some_and(|ms| ms >= expiration_ms)
}
