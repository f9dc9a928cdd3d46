//! The layout of the records in a batch, and zero-copy iteration over them.
//!
//! This module works on uncompressed bytes, so call [`super::codec::decompress`] first if the batch is
//! compressed. The same parser reads both in-memory slices and the streaming decompressor of
//! [`super::validate_produce`], so both reject the same input.

use super::attributes::TimestampType;
use super::header::BatchHeader;
use crate::ids::Offset;
use crate::varint::{self, VarintError};

/// An error from parsing the records that a batch header declares.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The bytes end in the middle of a record or before the last record.
    #[error("the batch ends before the declared number of records")]
    Truncated,
    /// A varint is longer than its type allows.
    #[error("a varint is longer than its type allows")]
    InvalidVarint,
    /// A length or count is below its minimum.
    #[error("invalid length {0}")]
    InvalidLength(i32),
    /// The size of a record's fields differs from its declared length.
    #[error("a record declares {declared} bytes, but its fields take {actual} bytes")]
    LengthMismatch {
        /// The record's length field.
        declared: i32,
        /// The size of the record's fields.
        actual: u64,
    },
    /// A record is larger than `max.decompressed.message.bytes`.
    #[error("a record decompresses to {declared} bytes, but the topic allows only {allowed}")]
    TooLarge {
        /// The record's length field.
        declared: i32,
        /// The largest allowed length.
        allowed: i32,
    },
    /// There are bytes after the last record.
    #[error("the batch has trailing bytes after the declared number of records")]
    TrailingBytes,
}

impl From<VarintError> for RecordError {
    fn from(error: VarintError) -> Self {
        match error {
            VarintError::Truncated => Self::Truncated,
            VarintError::TooLong => Self::InvalidVarint,
        }
    }
}

/// One record of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// The record's offset in the partition.
    pub offset: Offset,
    /// The record's timestamp. With `LogAppendTime`, this is the batch's max timestamp.
    pub timestamp: i64,
    /// The key, which may be null.
    pub key: Option<&'a [u8]>,
    /// The value, or null for a tombstone.
    pub value: Option<&'a [u8]>,
    /// The headers, in order. Keys may repeat.
    pub headers: RecordHeaders<'a>,
}

/// An iterator over the keys and values of a record's headers, which have already been validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordHeaders<'a> {
    bytes: &'a [u8],
    count: u32,
}

/// An iterator over the records of a batch. It ends after the last record or the first error.
#[derive(Clone, Debug)]
pub struct RecordIter<'a> {
    source: SliceSource<'a>,
    header: BatchHeader,
    remaining: i32,
    is_done: bool,
}

impl<'a> Record<'a> {
    /// Parses one record without its batch. Its offset and timestamp are then relative to the batch's.
    ///
    /// # Errors
    /// Fails if `bytes` do not start with a record.
    pub fn parse_alone(bytes: &'a [u8]) -> Result<Self, RecordError> {
        let mut source = SliceSource::new(bytes);
        let record = parse_record(&mut source)?;
        Ok(Self {
            offset: Offset(record.offset_delta.into()),
            timestamp: record.timestamp_delta,
            key: record.key,
            value: record.value,
            headers: RecordHeaders::new(
                &bytes[record.headers_start as usize..source.position],
                record.header_count,
            ),
        })
    }

    /// Returns the value of the first header with this name. A null value is returned as an empty one.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&'a [u8]> {
        let mut headers = self.headers;
        headers.find(|(key, _)| *key == name.as_bytes()).map(|(_, value)| value.unwrap_or_default())
    }
}

impl<'a> RecordIter<'a> {
    /// Creates an iterator over `payload`, the uncompressed bytes that follow `header`.
    #[must_use]
    pub fn new(header: &BatchHeader, payload: &'a [u8]) -> Self {
        Self {
            source: SliceSource::new(payload),
            header: *header,
            remaining: header.record_count.max(0),
            is_done: false,
        }
    }

    /// Returns the position in the payload at which the most recently returned record ends.
    #[must_use]
    pub fn position(&self) -> usize {
        self.source.position
    }
}

impl<'a> Iterator for RecordIter<'a> {
    type Item = Result<Record<'a>, RecordError>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.is_done {
            return None;
        }
        if self.remaining == 0 {
            self.is_done = true;
            return (!self.source.is_at_end()).then_some(Err(RecordError::TrailingBytes));
        }

        self.remaining -= 1;
        let bytes = self.source.bytes;
        let record = match parse_record(&mut self.source) {
            Ok(record) => record,
            Err(error) => {
                self.is_done = true;
                return Some(Err(error));
            }
        };

        let timestamp = match self.header.attributes.timestamp_type() {
            TimestampType::CreateTime => self.header.base_timestamp.wrapping_add(record.timestamp_delta),
            TimestampType::LogAppendTime => self.header.max_timestamp,
        };
        Some(Ok(Record {
            offset: Offset(self.header.base_offset.0.saturating_add(i64::from(record.offset_delta))),
            timestamp,
            key: record.key,
            value: record.value,
            headers: RecordHeaders::new(
                &bytes[record.headers_start as usize..self.source.position],
                record.header_count,
            ),
        }))
    }
}

impl<'a> RecordHeaders<'a> {
    /// Creates an iterator over bytes that [`parse_record`] has validated as `count` headers.
    pub(super) fn new(bytes: &'a [u8], count: u32) -> Self {
        Self { bytes, count }
    }
}

impl<'a> Iterator for RecordHeaders<'a> {
    type Item = (&'a [u8], Option<&'a [u8]>);

    fn next(&mut self) -> Option<Self::Item> {
        self.count = self.count.checked_sub(1)?;
        let mut source = SliceSource::new(self.bytes);
        let header = parse_header(&mut source).expect("`parse_record` has already validated these bytes");
        self.bytes = &self.bytes[source.position..];
        Some(header)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.count as usize, Some(self.count as usize))
    }
}

impl ExactSizeIterator for RecordHeaders<'_> {}

/// A source of record bytes, which is either a slice or a decompressor's window.
pub(super) trait Source {
    /// A range of bytes that was read. It is the slice itself, or `()` for a source that only skips the
    /// bytes.
    type Span;
    type Error: From<RecordError>;
    fn position(&self) -> u64;
    fn byte(&mut self) -> Result<u8, Self::Error>;
    fn varint(&mut self) -> Result<i32, Self::Error>;
    fn varlong(&mut self) -> Result<i64, Self::Error>;
    fn span(&mut self, len: usize) -> Result<Self::Span, Self::Error>;
    /// Lets the source reject a record by its declared length before the rest of it is read.
    #[inline]
    fn begin_record(&mut self, _len: i32) -> Result<(), Self::Error> {
        Ok(())
    }
}

/// A record's fields as they are encoded.
pub(super) struct RawRecord<S> {
    pub timestamp_delta: i64,
    pub offset_delta: i32,
    pub key: Option<S>,
    pub value: Option<S>,
    pub header_count: u32,
    /// The position of the key's length field.
    pub key_start: u64,
    /// The position of the first header's length field. The headers extend to the end of the record.
    pub headers_start: u64,
}

/// Parses one record. It allocates nothing, whatever lengths the record declares.
///
/// Most of a record's fields take two or three instructions, so a call for each would cost more than the parsing.
#[inline(always)]
pub(super) fn parse_record<S: Source>(source: &mut S) -> Result<RawRecord<S::Span>, S::Error> {
    let declared = source.varint()?;
    source.begin_record(declared)?;
    let start = source.position();

    // Skip the record's attributes byte, which has no defined bits.
    source.byte()?;
    let timestamp_delta = source.varlong()?;
    let offset_delta = source.varint()?;
    let key_start = source.position();
    let key = nullable(source)?;
    let value = nullable(source)?;

    let header_count = source.varint()?;
    if header_count < 0 {
        return Err(RecordError::InvalidLength(header_count).into());
    }
    let headers_start = source.position();
    for _ in 0..header_count {
        parse_header(source)?;
    }

    let actual = source.position() - start;
    if i64::from(declared) != actual as i64 {
        return Err(RecordError::LengthMismatch { declared, actual }.into());
    }
    Ok(RawRecord {
        timestamp_delta,
        offset_delta,
        key,
        value,
        header_count: header_count as u32,
        key_start,
        headers_start,
    })
}

/// A header's key and nullable value.
type RawHeader<S> = (S, Option<S>);

fn parse_header<S: Source>(source: &mut S) -> Result<RawHeader<S::Span>, S::Error> {
    let key_bytes = source.varint()?;
    if key_bytes < 0 {
        return Err(RecordError::InvalidLength(key_bytes).into());
    }
    Ok((source.span(key_bytes as usize)?, nullable(source)?))
}

#[inline(always)]
fn nullable<S: Source>(source: &mut S) -> Result<Option<S::Span>, S::Error> {
    match source.varint()? {
        -1 => Ok(None),
        len if len >= 0 => source.span(len as usize).map(Some),
        len => Err(RecordError::InvalidLength(len).into()),
    }
}

/// A source whose bytes are all in memory.
#[derive(Clone, Debug)]
pub(super) struct SliceSource<'a> {
    pub bytes: &'a [u8],
    pub position: usize,
}

impl<'a> SliceSource<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, position: 0 }
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.position == self.bytes.len()
    }

    #[inline]
    fn rest(&self) -> &'a [u8] {
        self.bytes.get(self.position..).unwrap_or_default()
    }
}

impl<'a> Source for SliceSource<'a> {
    type Span = &'a [u8];
    type Error = RecordError;

    #[inline]
    fn position(&self) -> u64 {
        self.position as u64
    }

    #[inline]
    fn byte(&mut self) -> Result<u8, RecordError> {
        let byte = *self.bytes.get(self.position).ok_or(RecordError::Truncated)?;
        self.position += 1;
        Ok(byte)
    }

    #[inline(always)]
    fn varint(&mut self) -> Result<i32, RecordError> {
        let (value, read) = varint::read_i32(self.rest())?;
        self.position += read;
        Ok(value)
    }

    #[inline(always)]
    fn varlong(&mut self) -> Result<i64, RecordError> {
        let (value, read) = varint::read_i64(self.rest())?;
        self.position += read;
        Ok(value)
    }

    #[inline]
    fn span(&mut self, len: usize) -> Result<&'a [u8], RecordError> {
        let span = self.rest().get(..len).ok_or(RecordError::Truncated)?;
        self.position += len;
        Ok(span)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::{BATCH_HEADER_BYTES, BatchBuilder};

    fn batch() -> bytes::Bytes {
        let mut builder = BatchBuilder::new().base_offset(Offset(10));
        builder.push(5, Some(b"k"), None, &[(b"h", Some(b"1")), (b"h", None), (b"", Some(b"2"))]);
        builder.push(3, None, Some(b"v"), &[]);
        builder.build()
    }

    #[test]
    fn headers_keep_their_order_and_duplicate_keys() {
        let batch = batch();
        let header = BatchHeader::parse(&batch).unwrap();
        let records: Vec<_> =
            RecordIter::new(&header, &batch[BATCH_HEADER_BYTES..]).map(Result::unwrap).collect();
        assert_eq!((records[0].offset, records[0].timestamp), (Offset(10), 5));
        assert_eq!((records[1].offset, records[1].timestamp), (Offset(11), 3));
        assert_eq!((records[0].key, records[0].value), (Some(&b"k"[..]), None));
        let headers: Vec<_> = records[0].headers.collect();
        assert_eq!(headers, [(&b"h"[..], Some(&b"1"[..])), (b"h", None), (b"", Some(b"2"))]);
        assert_eq!(records[1].headers.len(), 0);
    }

    #[test]
    fn the_record_count_must_match_the_payload() {
        let batch = batch();
        let payload = &batch[BATCH_HEADER_BYTES..];
        let mut header = BatchHeader::parse(&batch).unwrap();
        header.record_count = 1;
        assert_eq!(RecordIter::new(&header, payload).last(), Some(Err(RecordError::TrailingBytes)));
        header.record_count = 3;
        assert_eq!(RecordIter::new(&header, payload).last(), Some(Err(RecordError::Truncated)));
        header.record_count = 2;
        for end in 0..payload.len() {
            let last = RecordIter::new(&header, &payload[..end]).last().unwrap();
            assert!(last.is_err(), "truncated at {end}");
        }
    }

    #[test]
    fn invalid_lengths_are_rejected() {
        let header = BatchHeader { record_count: 1, ..BatchHeader::parse(&batch()).unwrap() };
        // The bytes are the length, attributes, timestamp delta, offset delta, key, value and header count.
        let error = |bytes: &[u8]| RecordIter::new(&header, bytes).next().unwrap().err();
        assert_eq!(error(&[12, 0, 0, 0, 1, 1, 0]), None);
        assert_eq!(
            error(&[14, 0, 0, 0, 1, 1, 0]),
            Some(RecordError::LengthMismatch { declared: 7, actual: 6 })
        );
        assert_eq!(error(&[12, 0, 0, 0, 3, 1, 0]), Some(RecordError::InvalidLength(-2)));
        assert_eq!(error(&[12, 0, 0, 0, 1, 1, 1]), Some(RecordError::InvalidLength(-1)));
        assert_eq!(error(&[12, 0, 0, 0, 1, 1, 2]), Some(RecordError::Truncated));
        assert_eq!(error(&[12, 0, 0, 0, 1, 0x80, 0x80, 0x80, 0x80, 0x80]), Some(RecordError::InvalidVarint));
    }
}
