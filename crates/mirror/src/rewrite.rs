//! Turns the batches of a fetch into batches for the target. This module is pure, and decompresses nothing.
//!
//! Committed batches lose their producer and their transaction, and keep everything else. All other offsets are covered
//! by empty batches, so that each batch begins where the previous one ends, and both logs end at the same offset.
//! Every batch is stamped with its source topic, in the sequence number, which is unused without a producer.

use std::collections::BTreeSet;

use bytes::Bytes;
use klamm_client::wire::RawFetch;
use klamm_protocol::ids::{Offset, ProducerEpoch, ProducerId, Uuid};
use klamm_protocol::records::{
    BATCH_HEADER_BYTES, BatchBuilder, BatchHeader, BatchSlice, ScanError, ScannedEntry, check_crc, crc32c,
    scan_batches,
};

/// The most offsets that one batch can cover.
const BATCH_OFFSETS_MAX: i64 = i32::MAX as i64;

/// Batches for the target.
#[derive(Debug, Default)]
pub(crate) struct Rewritten {
    pub bytes: Bytes,
    pub batch_count: usize,
    /// The target's end after these batches.
    pub end: i64,
}

struct Output {
    bytes: Vec<u8>,
    batch_count: usize,
    batches_max: usize,
    end: i64,
    stamp: i32,
}

/// Returns the base sequence of the batches that come from a topic. It is never negative, unlike a producer's own.
pub(crate) fn stamp_of(topic_id: Uuid) -> i32 {
    (crc32c(&topic_id.to_bytes()) >> 1) as i32
}

/// Rewrites a fetch that began at `fetched_from`, for a target that ends at `end`. The two differ if the source's log
/// starts later. The result has at most `batches_max` batches.
pub(crate) fn rewrite(
    fetch: &RawFetch,
    topic_id: Uuid,
    fetched_from: i64,
    end: i64,
    batches_max: usize,
) -> Result<Rewritten, String> {
    let mut out = Output {
        bytes: Vec::with_capacity(fetch.bytes.len()),
        batch_count: 0,
        batches_max,
        end,
        stamp: stamp_of(topic_id),
    };
    let mut aborted = fetch.aborted.clone();
    aborted.sort_unstable();
    let mut aborted = aborted.into_iter().peekable();
    let mut aborting = BTreeSet::new();
    // The last stable offset is always the end of a batch. A log's start may be within one.
    let mut read_to = if fetch.stable_end == fetched_from { fetched_from } else { end };
    for entry in scan_batches(&fetch.bytes) {
        let batch = match entry {
            Ok(ScannedEntry::Batch(batch)) => batch,
            Ok(ScannedEntry::Legacy(entry)) => {
                return Err(format!("offset {} has a format from before Kafka 0.11", entry.offset));
            }
            Err(ScanError::Torn { .. }) => break,
            Err(error) => {
                return Err(format!("the source has sent a damaged batch after offset {read_to}: {error}"));
            }
        };
        let header = &batch.header;
        if header.last_offset_delta < 0 || !check_crc(batch.bytes) {
            return Err(format!("the source's batch at offset {} is damaged", header.base_offset));
        }
        while let Some((_, producer)) =
            aborted.next_if(|(first_offset, _)| *first_offset <= header.last_offset().0)
        {
            aborting.insert(producer);
        }
        let is_aborted = header.attributes.is_transactional() && aborting.contains(&header.producer_id.0);
        if header.attributes.is_control() {
            aborting.remove(&header.producer_id.0);
        } else if !is_aborted && header.record_count > 0 && header.next_offset().0 > out.end {
            if header.base_offset.0 < out.end {
                return Err(format!(
                    "the target ends within the source's batch at offset {}",
                    header.base_offset
                ));
            }
            out.fill_to(header.base_offset.0);
            if out.batch_count == batches_max {
                break;
            }
            out.push(&batch);
        }
        read_to = read_to.max(header.next_offset().0);
    }
    out.fill_to(read_to);
    Ok(Rewritten { bytes: out.bytes.into(), batch_count: out.batch_count, end: out.end })
}

impl Output {
    fn fill_to(&mut self, offset: i64) {
        while self.end < offset && self.batch_count < self.batches_max {
            let count = (offset - self.end).min(BATCH_OFFSETS_MAX);
            let empty = BatchBuilder::new()
                .producer(ProducerId(-1), ProducerEpoch(-1), self.stamp)
                .base_offset(Offset(self.end))
                .last_offset_delta(count as i32 - 1);
            self.bytes.extend_from_slice(&empty.build());
            self.batch_count += 1;
            self.end += count;
        }
    }

    fn push(&mut self, batch: &BatchSlice<'_>) {
        assert_eq!(batch.header.base_offset.0, self.end, "the gap before a batch has been filled");
        let body = &batch.bytes[BATCH_HEADER_BYTES..];
        let mut header = BatchHeader {
            attributes: batch.header.attributes.with_transactional(false),
            producer_id: ProducerId(-1),
            producer_epoch: ProducerEpoch(-1),
            base_sequence: self.stamp,
            ..batch.header
        };
        header.crc = header.crc_of(body);
        let mut head = [0; BATCH_HEADER_BYTES];
        header.write_to(&mut head);
        self.bytes.extend_from_slice(&head);
        self.bytes.extend_from_slice(body);
        self.batch_count += 1;
        self.end = header.next_offset().0;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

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
            let mut builder = BatchBuilder::new().producer(ProducerId(producer), ProducerEpoch(0), 0);
            if producer == 0 {
                self.visible.insert(self.end);
            } else {
                builder = builder.transactional();
                self.open.entry(producer).or_default().push(self.end);
            }
            (0..2).for_each(|_| builder.push(1, None, Some(b"value"), &[]));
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
            let batches: Vec<Bytes> =
                self.batches.iter().filter(|(next, _)| *next > offset).map(|it| it.1.clone()).collect();
            let mut bytes = batches.concat();
            bytes.truncate(bytes_max);
            let aborted = self.aborted.iter().filter(|(.., marker)| *marker >= offset).map(|it| (it.0, it.1));
            RawFetch { bytes: bytes.into(), aborted: aborted.collect(), stable_end: self.end }
        }
    }

    proptest! {
        #[test]
        fn the_copy_is_contiguous_and_has_exactly_the_committed_batches(
            steps in prop::collection::vec((0..6_u8, 0..3_i64), 0..40),
            bytes_max in 100..600_usize,
            batches_max in 1..6_usize,
        ) {
            let mut source = Source::default();
            for (step, producer) in steps {
                match step {
                    0..3 => source.write(producer),
                    3 | 4 => source.finish(producer, step == 3),
                    _ => source.end += [3, 1, 5 << 30][producer as usize],
                }
            }
            (1..3).for_each(|producer| source.finish(producer, false));
            source.write(0);
            let mut copied = BTreeSet::new();
            let mut end = 0;
            while end < source.end {
                let rewritten = rewrite(&source.fetch(end, bytes_max), Uuid::ZERO, end, end, batches_max).unwrap();
                prop_assert!((1..=batches_max).contains(&rewritten.batch_count));
                for entry in scan_batches(&rewritten.bytes) {
                    let Ok(ScannedEntry::Batch(BatchSlice { header, bytes, .. })) = entry else { panic!("an invalid batch") };
                    prop_assert!(header.base_offset.0 == end && check_crc(bytes) && !header.has_producer_id());
                    copied.extend((header.record_count > 0).then_some(end));
                    end = header.next_offset().0;
                }
                prop_assert_eq!(end, rewritten.end);
            }
            prop_assert_eq!((copied, end), (source.visible, source.end));
        }
    }

    #[test]
    fn an_empty_source_is_followed_to_its_start() {
        assert_eq!(
            rewrite(&RawFetch { stable_end: 9, ..RawFetch::default() }, Uuid::ZERO, 9, 2, 5).unwrap().end,
            9
        );
        assert_eq!(
            rewrite(&RawFetch { stable_end: 12, ..RawFetch::default() }, Uuid::ZERO, 9, 2, 5).unwrap().end,
            2
        );
    }
}
