//! Builds a batch from records. Coordinators, transaction markers, the log cleaner, clients and tests use it.
//!
//! The input comes from Klamm itself, so a size beyond the format's limits causes a panic instead of an
//! error.

use bytes::Bytes;

use super::attributes::{Attributes, TimestampType};
use super::codec::{self, Codec};
use super::header::{BATCH_HEADER_BYTES, BatchHeader, MAGIC_V2, NO_SEQUENCE, NO_TIMESTAMP};
use super::scratch::Scratch;
use crate::ids::{LeaderEpoch, Offset, ProducerEpoch, ProducerId};
use crate::varint;

/// A record header, which is a key and a nullable value.
pub type HeaderRef<'a> = (&'a [u8], Option<&'a [u8]>);

/// Collects records and writes them as one batch of magic 2.
///
/// ```
/// use klamm_protocol::ids::Offset;
/// use klamm_protocol::records::{BatchBuilder, BatchHeader};
///
/// let mut builder = BatchBuilder::new().base_offset(Offset(42));
/// builder.push(1_700_000_000_000, Some(b"key"), Some(b"value"), &[]);
/// let batch = builder.build();
/// assert_eq!(BatchHeader::parse(&batch).unwrap().last_offset(), Offset(42));
/// ```
#[derive(Clone, Debug)]
pub struct BatchBuilder {
    header: BatchHeader,
    codec: Codec,
    level: Option<i32>,
    has_base_timestamp: bool,
    next_offset_delta: i32,
    log_append_time: Option<i64>,
    last_offset_delta: Option<i32>,
    /// Space reserved for the batch header, followed by the uncompressed records.
    buffer: Vec<u8>,
}

impl Default for BatchBuilder {
    fn default() -> Self {
        Self::new()
    }
}

impl BatchBuilder {
    /// Creates an empty, uncompressed batch at offset 0, with `CreateTime` timestamps and no producer.
    #[must_use]
    pub fn new() -> Self {
        Self {
            header: BatchHeader {
                base_offset: Offset(0),
                batch_bytes: 0,
                leader_epoch: LeaderEpoch::default(),
                magic: MAGIC_V2,
                crc: 0,
                attributes: Attributes::default(),
                last_offset_delta: 0,
                base_timestamp: NO_TIMESTAMP,
                max_timestamp: NO_TIMESTAMP,
                producer_id: ProducerId::default(),
                producer_epoch: ProducerEpoch::default(),
                base_sequence: NO_SEQUENCE,
                record_count: 0,
            },
            codec: Codec::None,
            level: None,
            has_base_timestamp: false,
            next_offset_delta: 0,
            log_append_time: None,
            last_offset_delta: None,
            buffer: vec![0; BATCH_HEADER_BYTES],
        }
    }

    /// Sets the offset of the first record.
    #[must_use]
    pub fn base_offset(mut self, offset: Offset) -> Self {
        self.header.base_offset = offset;
        self
    }

    /// Sets the epoch of the leader that writes the batch.
    #[must_use]
    pub fn leader_epoch(mut self, epoch: LeaderEpoch) -> Self {
        self.header.leader_epoch = epoch;
        self
    }

    /// Sets the compression codec. Unless a level is set, the codec's default level applies.
    #[must_use]
    pub fn codec(mut self, codec: Codec) -> Self {
        self.codec = codec;
        self
    }

    /// Sets the compression level for [`BatchBuilder::codec`], on the scale of Kafka's
    /// `compression.<codec>.level`.
    #[must_use]
    pub fn level(mut self, level: i32) -> Self {
        self.level = Some(level);
        self
    }

    /// Sets an idempotent producer's ID and epoch, and the sequence number of the first record (KIP-98).
    #[must_use]
    pub fn producer(mut self, id: ProducerId, epoch: ProducerEpoch, base_sequence: i32) -> Self {
        self.header.producer_id = id;
        self.header.producer_epoch = epoch;
        self.header.base_sequence = base_sequence;
        self
    }

    /// Marks the batch as part of a transaction.
    #[must_use]
    pub fn transactional(mut self) -> Self {
        self.header.attributes = self.header.attributes.with_transactional(true);
        self
    }

    /// Marks the batch as a control batch.
    #[must_use]
    pub fn control(mut self) -> Self {
        self.header.attributes = self.header.attributes.with_control(true);
        self
    }

    /// Selects `LogAppendTime`, so that readers see `append_time_ms` as the timestamp of every record.
    #[must_use]
    pub fn log_append_time(mut self, append_time_ms: i64) -> Self {
        self.header.attributes = self.header.attributes.with_timestamp_type(TimestampType::LogAppendTime);
        self.log_append_time = Some(append_time_ms);
        self
    }

    /// Stores a delete horizon in the base timestamp (KIP-534). This must be called before the first record
    /// is added.
    #[must_use]
    pub fn delete_horizon(mut self, horizon_ms: i64) -> Self {
        assert!(self.is_empty(), "the delete horizon must be set before the first record is added");
        self.header.attributes = self.header.attributes.with_delete_horizon(true);
        self.header.base_timestamp = horizon_ms;
        self.has_base_timestamp = true;
        self
    }

    /// Makes a control batch a [gap marker](BatchHeader::gap_start). This must be called before its record is added.
    #[must_use]
    pub fn gap_start(mut self, start: Offset) -> Self {
        assert!(self.is_empty(), "the gap must be set before the record is added");
        self.header.base_timestamp = super::header::GAP_TIMESTAMP - start.0;
        self.has_base_timestamp = true;
        self
    }

    /// Makes the batch cover the offsets up to `base offset + delta`, whether or not they have records. The
    /// log cleaner needs this.
    #[must_use]
    pub fn last_offset_delta(mut self, delta: i32) -> Self {
        self.last_offset_delta = Some(delta);
        self
    }

    /// Adds a record at the offset after the last one.
    pub fn push(
        &mut self,
        timestamp: i64,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[HeaderRef<'_>],
    ) {
        self.push_at(self.next_offset_delta, timestamp, key, value, headers);
    }

    /// Adds a record at an offset relative to the base offset. Offsets may have gaps.
    pub fn push_at(
        &mut self,
        offset_delta: i32,
        timestamp: i64,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[HeaderRef<'_>],
    ) {
        if !self.has_base_timestamp {
            self.header.base_timestamp = timestamp;
            self.has_base_timestamp = true;
        }
        let timestamp_delta = timestamp.wrapping_sub(self.header.base_timestamp);
        write_record(&mut self.buffer, timestamp_delta, offset_delta, key, value, headers);
        self.header.max_timestamp = self.header.max_timestamp.max(timestamp);
        self.header.record_count += 1;
        self.header.last_offset_delta = offset_delta;
        self.next_offset_delta = offset_delta + 1;
    }

    /// Returns the number of records added so far.
    #[must_use]
    pub fn record_count(&self) -> usize {
        self.header.record_count as usize
    }

    /// Returns true if no record has been added.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.header.record_count == 0
    }

    /// Returns the uncompressed size of the batch in bytes.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Returns a close upper bound on the number of bytes that one more record would add.
    #[must_use]
    pub fn record_bytes_max(key: Option<&[u8]>, value: Option<&[u8]>, headers: &[HeaderRef<'_>]) -> usize {
        let nullable = |field: Option<&[u8]>| 5 + field.map_or(0, <[u8]>::len);
        let headers: usize = headers.iter().map(|(k, v)| 5 + k.len() + nullable(*v)).sum();
        5 + 1 + varint::VARINT_BYTES_MAX + 5 + nullable(key) + nullable(value) + 5 + headers
    }

    /// Returns the encoded batch.
    #[must_use]
    pub fn build(self) -> Bytes {
        self.build_with(&mut Scratch::new())
    }

    /// Returns the encoded batch, reusing the compression contexts in `scratch`.
    #[must_use]
    pub fn build_with(mut self, scratch: &mut Scratch) -> Bytes {
        if let Some(append_time_ms) = self.log_append_time {
            self.header.max_timestamp = append_time_ms;
        }
        if let Some(delta) = self.last_offset_delta {
            assert!(
                delta >= self.header.last_offset_delta,
                "a record's offset exceeds the batch's last offset"
            );
            self.header.last_offset_delta = delta;
        }
        if self.codec == Codec::None || self.is_empty() {
            return finish_batch(self.header.attributes, self.header, self.buffer);
        }
        let mut out = vec![0; BATCH_HEADER_BYTES];
        let level = self.level.unwrap_or(self.codec.level_default());
        codec::compress(self.codec, level, &self.buffer[BATCH_HEADER_BYTES..], &mut out, scratch);
        finish_batch(self.header.attributes.with_compression(self.codec), self.header, out)
    }

    /// Creates the marker that ends a transaction in a partition (KIP-98), which is a control batch with one
    /// record.
    #[must_use]
    pub fn end_transaction_marker(
        is_commit: bool,
        coordinator_epoch: i32,
        id: ProducerId,
        epoch: ProducerEpoch,
        timestamp: i64,
    ) -> Self {
        Self::new().end_transaction(is_commit, coordinator_epoch, id, epoch, timestamp)
    }

    /// Makes an empty batch such a marker.
    #[must_use]
    pub fn end_transaction(
        self,
        is_commit: bool,
        coordinator_epoch: i32,
        id: ProducerId,
        epoch: ProducerEpoch,
        timestamp: i64,
    ) -> Self {
        let mut builder = self.producer(id, epoch, NO_SEQUENCE).transactional().control();
        // The key is version 0 and the marker type (0 for abort, 1 for commit). The value is version 0 and
        // the coordinator epoch.
        let key = [0, 0, 0, u8::from(is_commit)];
        let mut value = [0; 6];
        value[2..].copy_from_slice(&coordinator_epoch.to_be_bytes());
        builder.push(timestamp, Some(&key), Some(&value), &[]);
        builder
    }
}

/// Writes the header, including the size and CRC, into the space reserved before the records in `batch`.
pub(super) fn finish_batch(attributes: Attributes, header: BatchHeader, mut batch: Vec<u8>) -> Bytes {
    let batch_bytes =
        i32::try_from(batch.len()).expect("a batch that Klamm builds is smaller than 2 GiB") as u32;
    let mut header = BatchHeader { attributes, batch_bytes, ..header };
    let (head, body) = batch.split_first_chunk_mut().expect("the buffer starts with space for the header");
    header.crc = header.crc_of(body);
    header.write_to(head);
    Bytes::from(batch)
}

/// Appends one encoded record to `out`. This is for producers, which manage their own buffers and batch
/// headers.
pub fn write_record(
    out: &mut Vec<u8>,
    timestamp_delta: i64,
    offset_delta: i32,
    key: Option<&[u8]>,
    value: Option<&[u8]>,
    headers: &[HeaderRef<'_>],
) {
    let header_count = length(headers.len());
    let headers_bytes: usize = headers.iter().map(|(k, v)| nullable_size(Some(k)) + nullable_size(*v)).sum();
    let body = 1
        + varint::size_i64(timestamp_delta)
        + varint::size_i32(offset_delta)
        + nullable_size(key)
        + nullable_size(value)
        + varint::size_i32(header_count)
        + headers_bytes;
    varint::write_i32(out, length(body));
    out.push(0);
    varint::write_i64(out, timestamp_delta);
    varint::write_i32(out, offset_delta);
    write_nullable(out, key);
    write_nullable(out, value);
    varint::write_i32(out, header_count);
    for (key, value) in headers {
        write_nullable(out, Some(key));
        write_nullable(out, *value);
    }
}

fn length(len: usize) -> i32 {
    i32::try_from(len).expect("a record that Klamm builds is smaller than 2 GiB")
}

fn nullable_size(field: Option<&[u8]>) -> usize {
    field.map_or(1, |bytes| varint::size_i32(length(bytes.len())) + bytes.len())
}

fn write_nullable(out: &mut Vec<u8>, field: Option<&[u8]>) {
    match field {
        None => varint::write_i32(out, -1),
        Some(bytes) => {
            varint::write_i32(out, length(bytes.len()));
            out.extend_from_slice(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::{RecordIter, check_crc};

    #[test]
    fn an_empty_batch_can_cover_an_offset_range() {
        let batch = BatchBuilder::new().base_offset(Offset(5)).last_offset_delta(3).build();
        let header = BatchHeader::parse(&batch).unwrap();
        assert_eq!((header.last_offset(), header.record_count), (Offset(8), 0));
        assert_eq!((header.base_timestamp, header.max_timestamp), (NO_TIMESTAMP, NO_TIMESTAMP));
        assert!(check_crc(&batch));
    }

    #[test]
    fn a_delete_horizon_preserves_record_timestamps() {
        let mut builder = BatchBuilder::new().delete_horizon(1_000);
        builder.push_at(2, 400, Some(b"k"), None, &[]);
        let batch = builder.build();
        let header = BatchHeader::parse(&batch).unwrap();
        assert!(header.attributes.has_delete_horizon());
        assert_eq!((header.base_timestamp, header.max_timestamp), (1_000, 400));
        let record = RecordIter::new(&header, &batch[BATCH_HEADER_BYTES..]).next().unwrap().unwrap();
        assert_eq!((record.timestamp, record.offset), (400, Offset(2)));
    }

    #[test]
    fn a_transaction_marker_is_a_control_batch_with_the_producer_id() {
        let batch =
            BatchBuilder::end_transaction_marker(true, 7, ProducerId(9), ProducerEpoch(1), 50).build();
        let header = BatchHeader::parse(&batch).unwrap();
        assert!(header.attributes.is_control() && header.attributes.is_transactional());
        assert_eq!((header.producer_id, header.producer_epoch), (ProducerId(9), ProducerEpoch(1)));
        let record = RecordIter::new(&header, &batch[BATCH_HEADER_BYTES..]).next().unwrap().unwrap();
        assert_eq!(record.key, Some(&[0, 0, 0, 1][..]));
        assert_eq!(record.value, Some(&[0, 0, 0, 0, 0, 7][..]));
    }

    #[test]
    fn with_log_append_time_all_records_have_the_batch_timestamp() {
        let mut builder = BatchBuilder::new().log_append_time(99);
        builder.push(5, None, Some(b"a"), &[]);
        builder.push(6, None, Some(b"b"), &[]);
        let batch = builder.build();
        let header = BatchHeader::parse(&batch).unwrap();
        let times: Vec<_> =
            RecordIter::new(&header, &batch[BATCH_HEADER_BYTES..]).map(|r| r.unwrap().timestamp).collect();
        assert_eq!((times, header.base_timestamp), (vec![99, 99], 5));
    }
}
