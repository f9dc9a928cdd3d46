//! The value of a record in the changelog of a suppression buffer, in Java's version 3.
//!
//! It consists of the record's context, three values, and the buffer time (8 bytes). The context is the timestamp
//! (8), the offset (8), the topic, the partition (4), and the count of headers (4) with their names and values.
//! Byte strings follow their size (4), which is -1 for null. An old value of size -2 equals the prior value.

use klamm_client::TopicPartition;

use super::primitives::{Reader, put_count, put_nullable};
use crate::record::{Headers, RecordOrigin};

/// The header that states the version of a changelog record.
pub(crate) const VERSION_HEADER: (&str, [u8; 1]) = ("v", [3]);
const SAME_AS_PRIOR: i32 = -2;

/// A row that a suppression buffer is holding back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Buffered<'a> {
    pub(crate) timestamp: i64,
    /// The input record that caused the latest update, or `None` for a punctuation.
    pub(crate) origin: Option<RecordOrigin>,
    pub(crate) headers: Headers,
    /// The value before the first buffered update, which is the last one that downstream operators saw.
    pub(crate) prior: Option<&'a [u8]>,
    /// The value before the latest update.
    pub(crate) old: Option<&'a [u8]>,
    pub(crate) new: Option<&'a [u8]>,
    /// The time by which the buffer is ordered.
    pub(crate) buffer_time: i64,
}

impl<'a> Buffered<'a> {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let origin = self.origin.as_ref();
        let mut out = Vec::with_capacity(128);
        out.extend(self.timestamp.to_be_bytes());
        out.extend(origin.map_or(-1, |origin| origin.offset).to_be_bytes());
        put_nullable(&mut out, origin.map(|origin| origin.partition.topic.as_bytes()));
        out.extend(origin.map_or(-1, |origin| origin.partition.partition).to_be_bytes());
        put_count(&mut out, self.headers.iter().len());
        for (name, value) in self.headers.iter() {
            put_nullable(&mut out, Some(name));
            put_nullable(&mut out, value);
        }
        put_nullable(&mut out, self.prior);
        if self.old.is_some() && self.old == self.prior {
            out.extend(SAME_AS_PRIOR.to_be_bytes());
        } else {
            put_nullable(&mut out, self.old);
        }
        put_nullable(&mut out, self.new);
        out.extend(self.buffer_time.to_be_bytes());
        out
    }

    pub(crate) fn decode(bytes: &'a [u8]) -> Option<Self> {
        let mut reader = Reader(bytes);
        let timestamp = reader.i64()?;
        let offset = reader.i64()?;
        let topic = reader.nullable()?.map(std::str::from_utf8).transpose().ok()?;
        let partition = reader.i32()?;
        let origin =
            topic.map(|topic| RecordOrigin { partition: TopicPartition::new(topic, partition), offset });
        let headers = reader.list(|reader| Some((reader.nullable()??, reader.nullable()?)))?;
        let prior = reader.nullable()?;
        let old = match reader.i32()? {
            SAME_AS_PRIOR => prior,
            size => reader.nullable_of_size(size)?,
        };
        let new = reader.nullable()?;
        let buffer_time = reader.i64().filter(|time| *time >= 0 && reader.0.is_empty())?;
        Some(Self { timestamp, origin, headers: headers.into_iter().collect(), prior, old, new, buffer_time })
    }

    /// Returns the buffer time of a value that is known to be valid, without decoding the rest.
    pub(crate) fn buffer_time_of(bytes: &[u8]) -> i64 {
        bytes.last_chunk().map_or(0, |time| i64::from_be_bytes(*time))
    }
}
