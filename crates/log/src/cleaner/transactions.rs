//! Tracks transactions while the cleaner scans a log, to find aborted batches and obsolete markers (KIP-98,
//! KIP-534). This module does no I/O.
//!
//! The aborted transactions come from the transaction indexes. Those that still have batches in the log go
//! into the cleaned transaction index. A marker is obsolete if the scan saw no batch of its transaction. A
//! batch that was emptied to preserve its producer's sequence number still counts as a batch.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use klamm_protocol::ids::{Offset, ProducerId};
use klamm_protocol::records::BatchHeader;
use klamm_util::sort::SharedSort;

use crate::producer::EndMarker;
use crate::segment::AbortedTransaction;

#[derive(Clone, Debug)]
pub(super) struct TransactionTracker {
    /// The aborted transactions that the scan has not reached yet, ordered by first offset.
    upcoming: VecDeque<AbortedTransaction>,
    aborted: BTreeMap<ProducerId, OngoingAborted>,
    /// The producers for which the scan has seen a batch of a committed transaction.
    committed: BTreeSet<ProducerId>,
}

#[derive(Clone, Copy, Debug)]
struct OngoingAborted {
    transaction: AbortedTransaction,
    has_batches: bool,
}

/// The result of processing a control batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct MarkerStatus {
    /// Whether no batch of the marker's transaction remains.
    pub is_discardable: bool,
    /// The entry to add to the cleaned transaction index.
    pub aborted: Option<AbortedTransaction>,
}

impl TransactionTracker {
    pub(super) fn new(mut aborted: Vec<AbortedTransaction>) -> Self {
        aborted.shared_sort_by_key(|transaction| transaction.first_offset);
        Self { upcoming: aborted.into(), aborted: BTreeMap::new(), committed: BTreeSet::new() }
    }

    /// Processes a data batch and returns whether it was aborted.
    pub(super) fn on_batch(&mut self, header: &BatchHeader) -> bool {
        self.begin_up_to(header.base_offset, header.last_offset());
        if !header.attributes.is_transactional() {
            return false;
        }
        match self.aborted.get_mut(&header.producer_id) {
            Some(aborted) if aborted.transaction.last_offset > header.base_offset => {
                aborted.has_batches = true;
                true
            }
            _ => {
                self.committed.insert(header.producer_id);
                false
            }
        }
    }

    /// Processes a control batch. `marker` is its content, if the batch ends a transaction.
    pub(super) fn on_control(&mut self, header: &BatchHeader, marker: Option<&EndMarker>) -> MarkerStatus {
        self.begin_up_to(header.base_offset, header.last_offset());
        match marker {
            // An empty control batch was emptied by an earlier cleaning, when its transaction had no batches
            // left.
            None => MarkerStatus { is_discardable: header.record_count == 0, aborted: None },
            Some(EndMarker { is_commit: true, .. }) => {
                MarkerStatus { is_discardable: !self.committed.remove(&header.producer_id), aborted: None }
            }
            Some(EndMarker { is_commit: false, .. }) => {
                let ends_here =
                    |ongoing: &OngoingAborted| ongoing.transaction.last_offset >= header.base_offset;
                let ended = self.aborted.remove(&header.producer_id);
                let ended = ended.filter(|ongoing| ongoing.has_batches && ends_here(ongoing));
                // Even if no index lists the batches as aborted, their marker must be retained.
                let has_batches = self.committed.remove(&header.producer_id);
                MarkerStatus {
                    is_discardable: ended.is_none() && !has_batches,
                    aborted: ended.map(|aborted| aborted.transaction),
                }
            }
        }
    }

    fn begin_up_to(&mut self, base: Offset, last: Offset) {
        while self.upcoming.front().is_some_and(|next| next.first_offset <= last) {
            let Some(next) = self.upcoming.pop_front() else { break };
            let begun = OngoingAborted { transaction: next, has_batches: false };
            // A transaction has ended once the scan is past its marker's offset, even if the marker was
            // removed.
            let is_open = |ongoing: &OngoingAborted| ongoing.transaction.last_offset >= base;
            if next.last_offset >= base && !self.aborted.get(&next.producer_id).is_some_and(is_open) {
                self.aborted.insert(next.producer_id, begun);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use klamm_protocol::ids::ProducerEpoch;
    use klamm_protocol::records::BatchBuilder;

    fn header(offset: i64, producer: i64, is_control: bool) -> BatchHeader {
        let builder = BatchBuilder::new()
            .base_offset(Offset(offset))
            .producer(ProducerId(producer), ProducerEpoch(0), 0)
            .transactional();
        let mut builder = if is_control { builder.control() } else { builder };
        builder.push(1, Some(b"k"), None, &[]);
        BatchHeader::parse(&builder.build()).unwrap()
    }

    fn aborted(producer: i64, first: i64, last: i64) -> AbortedTransaction {
        AbortedTransaction {
            producer_id: ProducerId(producer),
            first_offset: Offset(first),
            last_offset: Offset(last),
            last_stable_offset: Offset(last),
        }
    }

    fn end(is_commit: bool) -> EndMarker {
        EndMarker { is_commit, coordinator_epoch: 0 }
    }

    #[test]
    fn aborted_batches_are_discarded_and_their_marker_is_retained_while_they_exist() {
        let listed = vec![aborted(1, 12, 14), aborted(1, 2, 5)];
        let mut transactions = TransactionTracker::new(listed.clone());
        assert!(!transactions.on_batch(&header(1, 1, false)), "before the transaction");
        assert!(!transactions.on_batch(&header(2, 2, false)), "a batch of another producer");
        assert!(transactions.on_batch(&header(2, 1, false)));
        let status = transactions.on_control(&header(5, 1, true), Some(&end(false)));
        assert_eq!(status, MarkerStatus { is_discardable: false, aborted: Some(listed[1]) });
        // The batches of the second transaction have already been removed.
        let status = transactions.on_control(&header(14, 1, true), Some(&end(false)));
        assert_eq!(status, MarkerStatus { is_discardable: true, aborted: None });
        assert!(!transactions.on_batch(&header(15, 1, false)));
    }

    #[test]
    fn commit_marker_is_discardable_when_its_transaction_has_no_batches() {
        let mut transactions = TransactionTracker::new(Vec::new());
        transactions.on_batch(&header(1, 1, false));
        assert!(!transactions.on_control(&header(2, 1, true), Some(&end(true))).is_discardable);
        assert!(transactions.on_control(&header(3, 1, true), Some(&end(true))).is_discardable);
        assert!(
            !transactions.on_control(&header(4, 1, true), None).is_discardable,
            "a control batch that is not a transaction marker"
        );
        let empty = BatchHeader { record_count: 0, ..header(5, 1, true) };
        assert!(transactions.on_control(&empty, None).is_discardable);
    }

    #[test]
    fn aborted_entry_whose_marker_was_removed_does_not_affect_later_batches() {
        let mut transactions = TransactionTracker::new(vec![aborted(1, 2, 5), aborted(1, 9, 20)]);
        assert!(!transactions.on_batch(&header(7, 1, false)));
        assert!(transactions.on_batch(&header(9, 1, false)));
        let mut transactions = TransactionTracker::new(vec![aborted(1, 2, 5)]);
        assert!(transactions.on_batch(&header(3, 1, false)));
        assert!(!transactions.on_batch(&header(7, 1, false)), "the scan is past the transaction's marker");
        assert!(
            !transactions.on_control(&header(8, 1, true), Some(&end(false))).is_discardable,
            "no index lists the transaction as aborted"
        );
    }
}
