//! Decides which records of a batch are retained. This module does no I/O.
//!
//! A record below the end of the key map is retained if it has a key, is the last record of that key, and is
//! not a tombstone whose delete horizon has passed. Records of aborted transactions are removed.
//!
//! A batch gets a delete horizon (KIP-534) if it retains a tombstone, or if it is a marker whose transaction
//! has no records left. A horizon counts as passed only once every replica has the batch.
//!
//! Two kinds of batch are retained as empty batches when all their records are removed: the last batch of an
//! active producer, to preserve its sequence number, and the last batch below the high watermark, to preserve
//! its offset.

use std::cell::Cell;
use std::collections::BTreeMap;

use bytes::Bytes;
use klamm_protocol::ids::{Offset, ProducerEpoch, ProducerId};
use klamm_protocol::records::{
    BATCH_HEADER_BYTES, BatchHeader, BatchRewriter, Codec, Record, RecordIter, Selection, StoredBatchError,
    write_empty_batch,
};
use klamm_util::ordered::CollectOrdered;

use super::key_map::KeyMap;
use super::last_offsets::LastOffsets;
use super::transactions::{MarkerStatus, TransactionTracker};
use crate::producer::{ProducerState, end_marker};
use crate::segment::AbortedTransaction;

/// The maximum decompressed size of one batch. Kafka has no limit here. This is the same limit that applies
/// to a produce request.
pub(super) const DECOMPRESSED_BYTES_MAX: usize = 256 << 20;

/// The location in the log of an active producer's state.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProducerLastRecord {
    /// The last offset of the producer's last batch, or `None` if only a marker remains.
    last_offset: Option<Offset>,
    epoch: ProducerEpoch,
}

pub(super) struct Filter<'a> {
    pub map: &'a KeyMap,
    /// The contents of the key map, indexed by offset.
    pub last_offsets: &'a LastOffsets,
    pub producers: &'a BTreeMap<ProducerId, ProducerLastRecord>,
    pub high_watermark: Offset,
    /// The delete horizons up to this time have passed.
    pub now_ms: i64,
    /// The delete horizon for batches that have none yet.
    pub new_horizon_ms: i64,
    pub replicated_end: Offset,
    /// The end of the last batch that was kept only because it is not below `replicated_end`.
    pub held_end: &'a Cell<Option<Offset>>,
}

/// What the cleaner does with a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BatchOutcome {
    /// The batch is retained unchanged.
    Unchanged,
    /// The batch was rewritten.
    Rewritten,
    /// The batch is removed.
    Removed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FilterResult {
    pub outcome: BatchOutcome,
    pub kept_count: u32,
    /// Set if the batch is the marker of an aborted transaction that still has batches in the log.
    pub aborted: Option<AbortedTransaction>,
}

/// Returns the location of each active producer's state. A batch at or above the high watermark may still be
/// truncated, so the last batch below the high watermark is used.
pub(super) fn producer_last_records(
    state: &ProducerState,
    high_watermark: Offset,
) -> BTreeMap<ProducerId, ProducerLastRecord> {
    let last = state.iter().map(|(id, entry)| {
        let mut last_offsets = entry.batches().iter().rev().map(|batch| batch.last_offset);
        let last_offset = last_offsets.find(|offset| *offset < high_watermark);
        (id, ProducerLastRecord { last_offset, epoch: entry.producer_epoch })
    });
    last.collect_ordered()
}

impl Filter<'_> {
    /// Returns whether a batch's tombstones or its marker may be removed.
    pub(super) fn has_expired(&self, header: &BatchHeader) -> bool {
        header.attributes.has_delete_horizon()
            && header.base_timestamp <= self.now_ms
            && header.next_offset() <= self.replicated_end
    }

    /// Filters one batch. If the batch is rewritten, the new bytes are appended to `out`.
    pub(super) fn filter(
        &self,
        header: &BatchHeader,
        batch: &[u8],
        transactions: &mut TransactionTracker,
        rewriter: &mut BatchRewriter,
        out: &mut Vec<u8>,
    ) -> Result<FilterResult, StoredBatchError> {
        let is_control = header.attributes.is_control();
        let horizon = header.attributes.has_delete_horizon().then_some(header.base_timestamp);
        let has_expired = self.has_expired(header);
        if !has_expired && horizon.is_some_and(|horizon| horizon <= self.now_ms) {
            self.held_end.set(Some(header.next_offset()));
        }

        let marker_status = if is_control {
            let marker = end_marker(header, &Bytes::copy_from_slice(batch));
            transactions.on_control(header, marker.as_ref())
        } else {
            MarkerStatus { is_discardable: transactions.on_batch(header), aborted: None }
        };
        // A marker is retained until its delete horizon. Aborted records are removed immediately.
        let can_discard_records = marker_status.is_discardable && (!is_control || has_expired);
        let must_retain = self.must_retain_batch(header);
        let filtered =
            |outcome, kept_count| Ok(FilterResult { outcome, kept_count, aborted: marker_status.aborted });

        // A mirror ends its copy with a marker that has no producer, because some clients cannot pass an empty batch.
        if must_retain && is_control && !header.has_producer_id() {
            return filtered(BatchOutcome::Unchanged, header.record_count as u32);
        }
        if header.record_count == 0 {
            return filtered(if must_retain { BatchOutcome::Unchanged } else { BatchOutcome::Removed }, 0);
        }

        let mut selection = Selection::default();
        let offsets = header.base_offset..=header.last_offset();
        // If every record is superseded by a later one with the same key, none of them needs to be read.
        let may_retain = is_control || !self.last_offsets.are_all_superseded(&offsets);
        if !can_discard_records && may_retain {
            // Only prefetch for uncompressed batches, because a compressed batch would be decompressed twice.
            let is_uncompressed = header.attributes.compression() == Ok(Codec::None);
            if !is_control && is_uncompressed && !self.last_offsets.covers(&offsets) {
                let records = RecordIter::new(header, &batch[BATCH_HEADER_BYTES..]);
                self.map.prefetch(records.filter_map(|record| record.ok()?.key));
            }
            let keep = |record: &Record<'_>| is_control || self.should_retain_record(record, has_expired);
            selection = rewriter.select(header, batch, DECOMPRESSED_BYTES_MAX, keep)?;
        }

        if selection.kept_count == 0 {
            if must_retain {
                write_empty_batch(header, out);
            }
            return filtered(if must_retain { BatchOutcome::Rewritten } else { BatchOutcome::Removed }, 0);
        }

        let needs_horizon =
            horizon.is_none() && (selection.has_tombstone || is_control && marker_status.is_discardable);
        if selection.removed_count == 0 && !needs_horizon {
            return filtered(BatchOutcome::Unchanged, selection.kept_count);
        }

        let new_horizon = needs_horizon.then_some(self.new_horizon_ms);
        rewriter.write(header, batch, &selection, new_horizon, out);
        filtered(BatchOutcome::Rewritten, selection.kept_count)
    }

    fn should_retain_record(&self, record: &Record<'_>, has_expired: bool) -> bool {
        if record.offset > self.map.latest() {
            return true;
        }
        let Some(key) = record.key else { return false };
        let is_last = self.last_offsets.is_last(record.offset);
        let is_last = is_last.unwrap_or_else(|| self.map.get(key).is_none_or(|last| record.offset >= last));
        is_last && (record.value.is_some() || !has_expired)
    }

    fn must_retain_batch(&self, header: &BatchHeader) -> bool {
        let is_last_of_producer = header.has_producer_id()
            && self.producers.get(&header.producer_id).is_some_and(|last| match last.last_offset {
                Some(offset) => header.last_offset() == offset,
                // The marker is retained to preserve the producer's epoch.
                None => header.attributes.is_control() && header.producer_epoch == last.epoch,
            });
        is_last_of_producer || header.next_offset() == self.high_watermark
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use klamm_protocol::records::BatchBuilder;

    const NOW_MS: i64 = 10_000;
    const RETENTION_MS: i64 = 500;

    struct Fixture {
        map: KeyMap,
        producers: BTreeMap<ProducerId, ProducerLastRecord>,
        transactions: TransactionTracker,
        now_ms: i64,
    }

    impl Fixture {
        /// Takes keys with their last offsets. The map covers every offset below 100.
        fn new(keys: &[(&[u8], i64)]) -> Self {
            let mut map = KeyMap::new(10_000, 0.9, &(Offset(0)..Offset(100)), 1);
            for (key, offset) in keys {
                assert!(map.put(key, Offset(*offset)));
            }
            map.cover(Offset(99));
            let transactions = TransactionTracker::new(Vec::new());
            Self { map, producers: BTreeMap::new(), transactions, now_ms: NOW_MS }
        }

        /// Filters by key lookup only, because the batches in these tests were not mapped.
        fn filter(&mut self, batch: &[u8]) -> (FilterResult, Vec<u8>) {
            let mut transactions = self.transactions.clone();
            let no_offsets = LastOffsets::new(Offset(0), Offset(0), 0);
            let result = self.filter_with(batch, &no_offsets, &mut transactions);
            self.transactions = transactions;
            result
        }

        fn filter_with(
            &self,
            batch: &[u8],
            last_offsets: &LastOffsets,
            transactions: &mut TransactionTracker,
        ) -> (FilterResult, Vec<u8>) {
            let header = BatchHeader::parse(batch).unwrap();
            let filter = Filter {
                map: &self.map,
                last_offsets,
                producers: &self.producers,
                high_watermark: Offset(1000),
                now_ms: self.now_ms,
                new_horizon_ms: self.now_ms + RETENTION_MS,
                replicated_end: Offset(1000),
                held_end: &Cell::default(),
            };
            let mut out = Vec::new();
            let mut rewriter = BatchRewriter::new();
            let filtered = filter.filter(&header, batch, transactions, &mut rewriter, &mut out).unwrap();
            if filtered.outcome == BatchOutcome::Unchanged {
                out = batch.to_vec();
            }
            (filtered, out)
        }
    }

    fn batch(builder: BatchBuilder, records: &[(&[u8], Option<&[u8]>)]) -> Bytes {
        let mut builder = builder;
        for (key, value) in records {
            builder.push(7, Some(key), *value, &[]);
        }
        builder.build()
    }

    fn offsets(batch: &[u8]) -> Vec<i64> {
        let header = BatchHeader::parse(batch).unwrap();
        RecordIter::new(&header, &batch[BATCH_HEADER_BYTES..]).map(|r| r.unwrap().offset.0).collect()
    }

    fn horizon(batch: &[u8]) -> Option<i64> {
        let header = BatchHeader::parse(batch).unwrap();
        header.attributes.has_delete_horizon().then_some(header.base_timestamp)
    }

    #[test]
    fn retains_the_last_record_of_each_key_and_records_outside_the_map() {
        let mut fixture = Fixture::new(&[(b"a", 11), (b"b", 50)]);
        let v: Option<&[u8]> = Some(b"v");
        let at = |offset| BatchBuilder::new().base_offset(Offset(offset));
        let (filtered, kept) = fixture.filter(&batch(at(10), &[(b"a", v), (b"a", v), (b"b", v), (b"c", v)]));
        assert_eq!((filtered.outcome, filtered.kept_count), (BatchOutcome::Rewritten, 2));
        assert_eq!(offsets(&kept), [11, 13]);
        assert_eq!(BatchHeader::parse(&kept).unwrap().last_offset(), Offset(13));
        assert_eq!(
            fixture.filter(&batch(at(20), &[(b"a", v)])).0.outcome,
            BatchOutcome::Unchanged,
            "newer than the offset in the map"
        );
        assert_eq!(fixture.filter(&batch(at(5), &[(b"a", v)])).0.outcome, BatchOutcome::Removed);
        assert_eq!(
            fixture.filter(&batch(at(100), &[(b"b", v)])).0.outcome,
            BatchOutcome::Unchanged,
            "past the end of the map"
        );
        let mut keyless = at(12);
        keyless.push(1, None, v, &[]);
        assert_eq!(fixture.filter(&keyless.build()).0.outcome, BatchOutcome::Removed);
    }

    #[test]
    fn filtering_by_offset_and_by_key_give_the_same_result() {
        let mut fixture = Fixture::new(&[]);
        let key = |n: i64| [n as u8];
        let mut batches = Vec::new();
        for (at, codec, keys) in [
            (0, Codec::None, [1, 2, 3]),
            (3, Codec::Lz4, [1, 1, 2]),
            (6, Codec::None, [4, 1, 4]),
            (9, Codec::Zstd, [3, 9, 9]),
        ] {
            let mut builder = BatchBuilder::new().base_offset(Offset(at)).codec(codec);
            for (n, k) in keys.iter().enumerate() {
                builder.push(7, Some(&key(*k)), (*k != 9).then_some(&b"v"[..]), &[]);
                assert!(fixture.map.put(&key(*k), Offset(at + n as i64)));
            }
            batches.push(builder.build());
        }

        let outcomes = [
            BatchOutcome::Removed,
            BatchOutcome::Rewritten,
            BatchOutcome::Rewritten,
            BatchOutcome::Rewritten,
        ];
        for (batch, outcome) in batches.iter().zip(outcomes) {
            let by_key = fixture.filter(batch);
            let last = fixture.map.last_offsets();
            let by_offset = fixture.filter_with(batch, &last, &mut TransactionTracker::new(Vec::new()));
            assert_eq!((by_key.0.outcome, &by_key), (outcome, &by_offset));
        }
    }

    #[test]
    fn tombstones_get_a_delete_horizon_and_are_removed_after_it() {
        let mut fixture = Fixture::new(&[]);
        let first = batch(BatchBuilder::new(), &[(b"a", None), (b"b", Some(b"v"))]);
        let (filtered, kept) = fixture.filter(&first);
        assert_eq!((filtered.outcome, filtered.kept_count), (BatchOutcome::Rewritten, 2));
        assert_eq!(horizon(&kept), Some(NOW_MS + RETENTION_MS));
        fixture.now_ms += RETENTION_MS - 1;
        assert_eq!(fixture.filter(&kept).0.outcome, BatchOutcome::Unchanged, "the horizon is set once");
        fixture.now_ms += 1;
        let (filtered, kept) = fixture.filter(&kept);
        assert_eq!((filtered.outcome, offsets(&kept)), (BatchOutcome::Rewritten, vec![1]));
        assert_eq!(horizon(&kept), Some(NOW_MS + RETENTION_MS), "the batch keeps its delete horizon");
    }

    #[test]
    fn last_batch_of_an_active_producer_is_retained_empty() {
        let mut fixture = Fixture::new(&[(b"a", 50)]);
        let last = ProducerLastRecord { last_offset: Some(Offset(1)), epoch: ProducerEpoch(0) };
        fixture.producers.insert(ProducerId(4), last);
        let producer_batch = |id, at| {
            BatchBuilder::new().base_offset(Offset(at)).producer(ProducerId(id), ProducerEpoch(0), 9)
        };
        let v: Option<&[u8]> = Some(b"v");

        let (filtered, kept) = fixture.filter(&batch(producer_batch(4, 0), &[(b"a", v), (b"a", v)]));
        assert_eq!((filtered.outcome, filtered.kept_count), (BatchOutcome::Rewritten, 0));
        let header = BatchHeader::parse(&kept).unwrap();
        assert_eq!((header.record_count, header.last_sequence()), (0, 10));
        assert_eq!(fixture.filter(&kept).0.outcome, BatchOutcome::Unchanged);

        assert_eq!(
            fixture.filter(&batch(producer_batch(4, 2), &[(b"a", v)])).0.outcome,
            BatchOutcome::Removed,
            "not the producer's last batch"
        );
        assert_eq!(
            fixture.filter(&batch(producer_batch(5, 0), &[(b"a", v)])).0.outcome,
            BatchOutcome::Removed,
            "unknown producer"
        );

        fixture.producers.clear();
        assert_eq!(fixture.filter(&kept).0.outcome, BatchOutcome::Removed, "expired");
    }

    #[test]
    fn marker_is_retained_until_its_records_are_removed_and_its_horizon_passes() {
        let mut fixture = Fixture::new(&[]);
        let id = ProducerId(4);
        let epoch = ProducerEpoch(0);
        let data = BatchBuilder::new().producer(id, epoch, 0).transactional();
        let commit =
            BatchBuilder::end_transaction_marker(true, 0, id, epoch, 5).base_offset(Offset(1)).build();

        fixture.filter(&batch(data, &[(b"a", Some(b"v"))]));
        assert_eq!(
            fixture.filter(&commit).0.outcome,
            BatchOutcome::Unchanged,
            "the transaction's record is still in the log"
        );

        let (filtered, waiting) = fixture.filter(&commit);
        assert_eq!(
            (filtered.outcome, horizon(&waiting)),
            (BatchOutcome::Rewritten, Some(NOW_MS + RETENTION_MS))
        );
        let header = BatchHeader::parse(&waiting).unwrap();
        assert!(end_marker(&header, &Bytes::from(waiting.clone())).unwrap().is_commit);
        assert_eq!(header.max_timestamp, 5);
        assert_eq!(fixture.filter(&waiting).0.outcome, BatchOutcome::Unchanged);

        fixture.now_ms += RETENTION_MS;
        assert_eq!(fixture.filter(&waiting).0.outcome, BatchOutcome::Removed);

        // If the marker is all that remains of an active producer, it is retained to preserve the epoch.
        let last = ProducerLastRecord { last_offset: None, epoch: ProducerEpoch(0) };
        fixture.producers.insert(id, last);
        let (filtered, kept) = fixture.filter(&waiting);
        assert_eq!((filtered.outcome, filtered.kept_count), (BatchOutcome::Rewritten, 0));
        assert!(BatchHeader::parse(&kept).unwrap().attributes.is_control());
    }
}
