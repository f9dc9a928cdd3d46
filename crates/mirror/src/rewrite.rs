//! Turns the batches of a fetch into batches for the target. This module is pure.
//!
//! Committed batches and transaction markers lose their producer, and aborted batches are dropped. The offsets of records that were
//! dropped or compacted become part of the next batch, which then looks as if compaction had removed its first records. Only batches with
//! unused offsets are decompressed.
//!
//! **Invariants:** each batch begins where the previous one ends, or is a gap marker that names that offset. The broker can
//! therefore tell a lost write from a gap. No batch is empty, because several clients cannot pass those. Both logs end at the same offset.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use klamm_client::wire::RawFetch;
use klamm_protocol::records::{
    BatchHeader, BatchSlice, NO_TIMESTAMP, ScanError, ScannedEntry, Scratch, check_crc, scan_batches,
};

use crate::batches::{gap_marker, marker, rebased, write_stamped};
use crate::ledger::Event;

/// The most unused offsets that one batch takes up. The offsets within a batch must fit 31 bits.
const GAP_OFFSETS_MAX: i64 = 1 << 30;
/// Every second such batch needs a segment, so a wider gap stays a gap.
const FILLED_OFFSETS_MAX: i64 = 64 * GAP_OFFSETS_MAX;

/// How far a partition has been copied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The end of the target's log.
    pub end: i64,
    /// The offset of the next fetch. There is nothing to copy between `end` and this.
    pub next: i64,
}

/// Batches for the target.
#[derive(Debug, Default)]
pub struct Rewritten {
    /// The batches.
    pub bytes: Vec<u8>,
    pub(crate) batch_count: usize,
    /// The position after these batches.
    pub position: Position,
    /// Whether the source has removed records among these.
    pub is_sparse: bool,
    /// The source's markers, and those batches of its transactions that were copied.
    pub events: Vec<Event>,
    /// The source's leader epoch and the timestamp of the last batch that was read.
    pub(crate) leader_epoch: Option<i32>,
    pub(crate) timestamp: Option<i64>,
}

/// The reason why a batch cannot be copied.
#[derive(Debug, thiserror::Error)]
pub enum RewriteError {
    /// It has magic 0 or 1.
    #[error("offset {0} has a format from before Kafka 0.11")]
    OldFormat(i64),
    /// It fails its checksum or cannot be decoded.
    #[error("the source's batch at offset {0} is damaged")]
    Damaged(i64),
}

/// The parameters of one rewrite.
pub struct Rewriter<'a> {
    pub(crate) stamp: i32,
    pub(crate) batches_max: usize,
    /// The target's own transaction markers that a truncation has removed, by offset. They are written again unchanged.
    pub(crate) own_markers: &'a BTreeMap<i64, Bytes>,
    pub(crate) scratch: &'a mut Scratch,
}

/// Appends up to `batches_max` markers that use up `offsets`, and returns the offset that follows them.
pub fn fill_with_markers(offsets: Range<i64>, stamp: i32, batches_max: usize, bytes: &mut Vec<u8>) -> i64 {
    let mut out =
        Rewritten { position: Position { end: offsets.start, next: offsets.end }, ..Rewritten::default() };
    Rewriter { batches_max, ..Rewriter::unlimited(stamp, &mut Scratch::new()) }
        .fill_to(offsets.end, &mut out);
    bytes.extend(out.bytes);
    out.position.end
}

impl<'a> Rewriter<'a> {
    /// Returns a rewriter for any number of batches.
    pub fn unlimited(stamp: i32, scratch: &'a mut Scratch) -> Self {
        static NO_MARKERS: BTreeMap<i64, Bytes> = BTreeMap::new();
        Self { stamp, batches_max: usize::MAX, own_markers: &NO_MARKERS, scratch }
    }

    /// Rewrites a fetch that began at `position.next`.
    ///
    /// # Errors
    /// Fails if a batch is damaged or has an old format.
    pub fn rewrite(&mut self, fetch: &RawFetch, position: Position) -> Result<Rewritten, RewriteError> {
        let mut out =
            Rewritten { bytes: Vec::with_capacity(fetch.bytes.len()), position, ..Rewritten::default() };
        let mut aborted = fetch.aborted.clone();
        aborted.sort_unstable();
        let mut aborted = aborted.into_iter().peekable();
        let mut aborting = BTreeSet::new();

        for entry in scan_batches(&fetch.bytes) {
            let batch = match entry {
                Ok(ScannedEntry::Batch(batch))
                    if batch.header.last_offset_delta >= 0 && check_crc(batch.bytes) =>
                {
                    batch
                }
                Ok(ScannedEntry::Legacy(entry)) => return Err(RewriteError::OldFormat(entry.offset.0)),
                Err(ScanError::Torn { .. }) => break,
                _ => return Err(RewriteError::Damaged(out.position.next)),
            };
            let header = &batch.header;
            let next = header.next_offset().0;
            let is_control = header.attributes.is_control();

            while let Some((_, producer)) = aborted.next_if(|(first_offset, _)| *first_offset < next) {
                aborting.insert(producer);
            }
            if is_control {
                aborting.remove(&header.producer_id.0);
            }
            let is_aborted = header.attributes.is_transactional() && aborting.contains(&header.producer_id.0);
            if next <= out.position.next {
                continue;
            }

            out.is_sparse |=
                header.base_offset.0 > out.position.next || header.record_count <= header.last_offset_delta;
            out.leader_epoch = Some(header.leader_epoch.0);
            out.timestamp = Some(header.max_timestamp);
            let has_space = if is_aborted || header.record_count == 0 {
                true
            } else if is_control {
                self.fill_to(next, &mut out)
            } else {
                self.push(&batch, next == fetch.stable_end, &mut out)?
            };
            if !has_space {
                break;
            }
            out.events.extend(Event::of(&batch).filter(|_| !is_aborted));
            out.position.next = next;
        }

        if fetch.stable_end == out.position.next {
            self.fill_to(fetch.stable_end, &mut out);
        }
        out.position.next = out.position.next.max(out.position.end);
        debug_assert!(
            out.position.end >= position.end && out.position.next >= position.next,
            "a copy only moves forward"
        );
        debug_assert_eq!(out.position.end > position.end, out.batch_count > 0, "each batch takes offsets");
        Ok(out)
    }

    /// Writes markers up to `end`. Returns false if the limit on batches has been reached before that.
    fn fill_to(&self, end: i64, out: &mut Rewritten) -> bool {
        while out.position.end < end && out.batch_count < self.batches_max {
            let base = out.position.end;
            let (batch, count) = match self.own_markers.range(base..end).next() {
                Some((offset, own)) if *offset == base => (own.clone(), 1),
                own => {
                    let count = own.map_or(end, |(offset, _)| *offset) - base;
                    let timestamp = out.timestamp.unwrap_or(NO_TIMESTAMP);
                    // An empty log first gets an ordinary marker, at which it then starts.
                    if count > FILLED_OFFSETS_MAX && base > 0 {
                        (gap_marker(base..base + count, timestamp, self.stamp), count)
                    } else {
                        let count = count.min(GAP_OFFSETS_MAX);
                        (marker(base, count as i32, timestamp, self.stamp), count)
                    }
                }
            };
            out.bytes.extend_from_slice(&batch);
            out.batch_count += 1;
            out.position.end += count;
        }
        out.position.end >= end
    }

    /// Writes a committed batch. Returns false if the limit on batches has been reached before that.
    fn push(
        &mut self,
        batch: &BatchSlice<'_>,
        is_last: bool,
        out: &mut Rewritten,
    ) -> Result<bool, RewriteError> {
        let base = batch.header.base_offset.0;
        let next = batch.header.next_offset().0;
        let own_end = self.own_markers.range(..next).next_back().map_or(0, |(offset, _)| offset + 1);
        let filled_end = if next - out.position.end > GAP_OFFSETS_MAX { own_end.max(base) } else { own_end };
        if !self.fill_to(filled_end, out) || out.batch_count == self.batches_max {
            return Ok(false);
        }

        // kafka-go never gets past a compressed batch that lacks its last records, if no other batch follows in the response.
        let keeps_end = is_last || batch.header.record_count > batch.header.last_offset_delta;
        if base == out.position.end && keeps_end {
            write_stamped(batch, self.stamp, &mut out.bytes);
            out.position.end = next;
        } else {
            let mut builder = rebased(batch, out.position.end, self.stamp, self.scratch)
                .ok_or(RewriteError::Damaged(base))?;
            if builder.is_empty() {
                return Ok(true);
            }
            if keeps_end {
                builder = builder.last_offset_delta((next - 1 - out.position.end) as i32);
            }

            let bytes = builder.build_with(self.scratch);
            out.position.end =
                BatchHeader::parse(&bytes).expect("a newly built batch is valid").next_offset().0;
            out.bytes.extend_from_slice(&bytes);
        }
        out.batch_count += 1;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use klamm_protocol::ids::{Offset, ProducerEpoch, ProducerId};
    use klamm_protocol::records::{BATCH_HEADER_BYTES, BatchBuilder, Codec, RecordIter, decompress};
    use proptest::prelude::*;

    use super::*;

    /// A log, and a model of what a read-committed consumer sees in it.
    #[derive(Default)]
    struct Source {
        batches: Vec<(i64, Bytes)>,
        /// The first offset, the producer and the marker's offset of each aborted transaction.
        aborted: Vec<(i64, i64, i64)>,
        open: BTreeMap<i64, Vec<i64>>,
        visible: BTreeSet<i64>,
        end: i64,
    }

    impl Source {
        fn write(&mut self, producer: i64) {
            let mut builder = BatchBuilder::new()
                .codec([Codec::None, Codec::Lz4, Codec::None][producer as usize])
                .producer(ProducerId(producer), ProducerEpoch(0), 0);
            if producer == 0 {
                self.visible.extend([self.end, self.end + 1]);
            } else {
                builder = builder.transactional();
                self.open.entry(producer).or_default().extend([self.end, self.end + 1]);
            }
            (0..2).for_each(|delta| builder.push(self.end + delta, None, Some(b"value"), &[(b"h", None)]));
            self.push(builder, 2);
        }

        fn finish(&mut self, producer: i64, is_commit: bool) {
            let Some(bases) = self.open.remove(&producer) else { return };
            if is_commit {
                self.visible.extend(bases)
            } else {
                self.aborted.push((bases[0], producer, self.end))
            }
            self.push(
                BatchBuilder::end_transaction_marker(is_commit, 0, ProducerId(producer), ProducerEpoch(0), 1),
                1,
            );
        }

        fn push(&mut self, builder: BatchBuilder, offsets: i64) {
            self.batches.push((self.end + offsets, builder.base_offset(Offset(self.end)).build()));
            self.end += offsets;
        }

        fn fetch(&self, offset: i64, bytes_max: usize) -> RawFetch {
            let batches: Vec<Bytes> = self
                .batches
                .iter()
                .filter(|(next, _)| *next > offset)
                .map(|(_, batch)| batch.clone())
                .collect();
            let mut bytes = batches.concat();
            bytes.truncate(bytes_max);
            let aborted = self
                .aborted
                .iter()
                .filter(|(.., marker)| *marker >= offset)
                .map(|&(producer, first_offset, _)| (producer, first_offset));
            RawFetch {
                bytes: bytes.into(),
                aborted: aborted.collect(),
                stable_end: self.end,
                ..RawFetch::default()
            }
        }
    }

    fn rewrite(
        fetch: &RawFetch,
        position: Position,
        batches_max: usize,
        own_markers: &BTreeMap<i64, Bytes>,
    ) -> Rewritten {
        Rewriter { stamp: 7, batches_max, own_markers, scratch: &mut Scratch::new() }
            .rewrite(fetch, position)
            .unwrap()
    }

    fn batches(rewritten: &Rewritten) -> Vec<(BatchHeader, Bytes)> {
        let decode = |entry| {
            let Ok(ScannedEntry::Batch(BatchSlice { header, bytes, .. })) = entry else {
                panic!("an invalid batch")
            };
            assert!(check_crc(bytes));
            let body = Bytes::copy_from_slice(&bytes[BATCH_HEADER_BYTES..]);
            (
                header,
                decompress(header.attributes.compression().unwrap(), &body, 1 << 20, &mut Scratch::new())
                    .unwrap(),
            )
        };
        scan_batches(&rewritten.bytes).map(decode).collect()
    }

    proptest! {
        #[test]
        fn the_copy_is_contiguous_and_has_exactly_the_committed_records(
            steps in prop::collection::vec((0..6_u8, 0..3_i64), 0..40),
            bytes_max in 150..600_usize,
            batches_max in 1..6_usize,
            start in 0..2_i64,
            restores_markers: bool,
        ) {
            let mut source = Source::default();
            for (step, producer) in steps {
                match step {
                    0..3 => source.write(producer),
                    3 | 4 => source.finish(producer, step == 3),
                    _ => source.end += [3 - 2 * (source.end % 2), 5 << 30, 1 << 40][producer as usize],
                }
            }
            source.write(0);
            (1..3).for_each(|producer| source.finish(producer, false));

            let is_restored = |batch: &Bytes| restores_markers && BatchHeader::parse(batch).unwrap().attributes.is_control();
            let own: BTreeMap<_, _> = source.batches.iter().filter(|(_, batch)| is_restored(batch)).map(|(next, batch)| (next - 1, batch.clone())).collect();

            let mut copied = BTreeSet::new();
            let mut restored = Vec::new();
            let mut batch_count = 0;
            let mut position = Position { end: start, next: start };
            while position.end < source.end {
                let rewritten = rewrite(&source.fetch(position.next, bytes_max), position, batches_max, &own);
                prop_assert!(rewritten.batch_count <= batches_max && rewritten.position != position);
                for (header, body) in batches(&rewritten) {
                    prop_assert!(header.previous_end().0 == position.end && header.record_count > 0);
                    batch_count += 1;
                    restored.extend(header.has_producer_id().then_some(position.end));
                    for record in RecordIter::new(&header, &body).map(Result::unwrap) {
                        if header.attributes.is_control() {
                            prop_assert_eq!(record.offset, header.last_offset());
                        } else {
                            prop_assert_eq!((record.timestamp, record.headers.count()), (record.offset.0, 1));
                            copied.insert(record.offset.0);
                        }
                    }
                    position.end = header.next_offset().0;
                }

                prop_assert_eq!(position.end, rewritten.position.end);
                position = rewritten.position;
            }

            prop_assert_eq!((copied, position.end), (source.visible.split_off(&start), source.end));
            prop_assert!(batch_count < 500, "a gap's cost should not depend on its width");
            prop_assert_eq!(restored, Vec::from_iter(own.into_keys()));
        }
    }

    #[test]
    fn a_compacted_topic_gets_no_markers() {
        let mut source = Source::default();
        for _ in 0..3 {
            source.end += 5;
            source.push(BatchBuilder::new(), 1);
            source.write(0);
        }

        let rewritten = rewrite(&source.fetch(0, 1000), Position::default(), 10, &BTreeMap::new());
        let shapes: Vec<_> = batches(&rewritten)
            .iter()
            .map(|(header, _)| (header.base_offset.0, header.record_count))
            .collect();
        assert_eq!((shapes, rewritten.is_sparse), (vec![(0, 2), (8, 2), (16, 2)], true));
    }

    #[test]
    fn an_empty_source_is_followed_to_its_start() {
        let end = |stable_end| {
            rewrite(
                &RawFetch { stable_end, ..RawFetch::default() },
                Position { end: 2, next: 9 },
                5,
                &BTreeMap::new(),
            )
            .position
            .end
        };
        assert_eq!([9, 12].map(end), [9, 2]);
    }

    #[test]
    fn only_the_last_batch_of_the_log_ends_after_its_last_record() {
        let mut source = Source::default();
        for _ in 0..3 {
            let mut batch = BatchBuilder::new().last_offset_delta(4);
            batch.push_at(1, 0, None, None, &[]);
            source.push(batch, 5);
        }

        let rewritten = rewrite(&source.fetch(0, 1000), Position::default(), 10, &BTreeMap::new());
        assert_eq!(
            Vec::from_iter(batches(&rewritten).iter().map(|(header, _)| header.last_offset().0)),
            [1, 6, 14]
        );
    }
}
