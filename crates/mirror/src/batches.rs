//! Builds the batches of a copy. This module is pure.
//!
//! They have no producer. Their sequence number, which is then unused, holds a *stamp* that identifies the source topic.

use bytes::Bytes;
use klamm_protocol::ids::{Offset, ProducerEpoch, ProducerId, Uuid};
use klamm_protocol::records::{
    BATCH_HEADER_BYTES, BatchBuilder, BatchHeader, BatchSlice, RecordIter, ScannedEntry, Scratch,
    TimestampType, crc32c, decompress, scan_batches,
};

/// The same limit as in the broker.
const DECOMPRESSED_BYTES_MAX: usize = 256 << 20;

/// Returns the complete batches at the beginning of `bytes`.
pub fn batches(bytes: &[u8]) -> impl Iterator<Item = BatchSlice<'_>> {
    scan_batches(bytes).map_while(|entry| match entry {
        Ok(ScannedEntry::Batch(batch)) => Some(batch),
        _ => None,
    })
}

/// Returns the uncompressed records of a batch, or `None` if it is damaged.
pub(crate) fn body_of(batch: &BatchSlice<'_>, scratch: &mut Scratch) -> Option<Bytes> {
    let body = Bytes::copy_from_slice(&batch.bytes[BATCH_HEADER_BYTES..]);
    decompress(batch.header.attributes.compression().ok()?, &body, DECOMPRESSED_BYTES_MAX, scratch).ok()
}

/// Returns the stamp of the batches that come from a topic. It is never negative, unlike that of a plain producer's batch.
#[must_use]
pub fn stamp_of(topic_id: Uuid) -> i32 {
    (crc32c(&topic_id.to_bytes()) >> 1) as i32
}

/// Appends `batch` without its producer. Its records are not decompressed.
pub(crate) fn write_stamped(batch: &BatchSlice<'_>, stamp: i32, out: &mut Vec<u8>) {
    let body = &batch.bytes[BATCH_HEADER_BYTES..];
    let mut header = BatchHeader {
        attributes: batch.header.attributes.with_transactional(false),
        producer_id: ProducerId(-1),
        producer_epoch: ProducerEpoch(-1),
        base_sequence: stamp,
        ..batch.header
    };
    header.crc = header.crc_of(body);

    let mut head = [0; BATCH_HEADER_BYTES];
    header.write_to(&mut head);
    out.extend_from_slice(&head);
    out.extend_from_slice(body);
}

/// Returns a batch that begins at `base`, and has those records of `batch` that are not before it. It ends with its last record.
/// Returns `None` if `batch` is damaged.
pub(crate) fn rebased(
    batch: &BatchSlice<'_>,
    base: i64,
    stamp: i32,
    scratch: &mut Scratch,
) -> Option<BatchBuilder> {
    let header = &batch.header;
    let codec = header.attributes.compression().ok()?;
    let body = body_of(batch, scratch)?;

    if header.next_offset().0 - base > i64::from(i32::MAX) {
        return None;
    }
    let mut builder = stamped(base, stamp).codec(codec);
    if header.attributes.timestamp_type() == TimestampType::LogAppendTime {
        builder = builder.log_append_time(header.max_timestamp);
    }

    for record in RecordIter::new(header, &body) {
        let record = record.ok().filter(|record| record.offset <= header.last_offset())?;
        if record.offset.0 >= base {
            let headers: Vec<_> = record.headers.collect();
            builder.push_at(
                (record.offset.0 - base) as i32,
                record.timestamp,
                record.key,
                record.value,
                &headers,
            );
        }
    }
    Some(builder)
}

/// Returns a commit marker that takes up `count` offsets. Its record is at the last of them, so that every client gets past all of them
/// at once. It is not marked as transactional, because Kafka's cleaner fails on that without a producer.
pub(crate) fn marker(base: i64, count: i32, timestamp: i64, stamp: i32) -> Bytes {
    commit(stamped(base, stamp), count, timestamp)
}

/// Returns such a marker at the last of `offsets`, which may be any number, and leaves the others without a batch.
pub(crate) fn gap_marker(offsets: std::ops::Range<i64>, timestamp: i64, stamp: i32) -> Bytes {
    commit(stamped(offsets.end - 1, stamp).gap_start(Offset(offsets.start)), 1, timestamp)
}

fn commit(builder: BatchBuilder, count: i32, timestamp: i64) -> Bytes {
    let mut builder = builder.control();
    builder.push_at(count - 1, timestamp, Some(&[0, 0, 0, 1]), Some(&[0; 6]), &[]);
    builder.build()
}

fn stamped(base: i64, stamp: i32) -> BatchBuilder {
    BatchBuilder::new().producer(ProducerId(-1), ProducerEpoch(-1), stamp).base_offset(Offset(base))
}
