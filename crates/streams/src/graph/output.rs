//! The records that a task writes.

use klamm_protocol::records::{Codec, Scratch, compress};

use super::node::{NodeId, TopicId};
use crate::record::{Headers, RecordOrigin, SourceRecord, TaskId};
use crate::state::StoreId;

/// The size of a record batch's header and of a record's fields other than its key, value and headers, rounded up.
const RECORD_OVERHEAD_BYTES: usize = 100;

/// How the partition of an output record is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// The producer's partitioner chooses.
    Key,
    /// Kafka's default partitioner chooses, by only this many bytes of the key.
    KeyPrefix(usize),
    /// The partition is this number modulo the partition count.
    Modulo(u32),
    Partition(i32),
}

impl Route {
    pub(crate) fn needs_partition_count(self) -> bool {
        matches!(self, Self::KeyPrefix(_) | Self::Modulo(_))
    }

    /// Returns the partition, or `None` if the producer chooses it.
    pub(crate) fn partition(self, key: Option<&[u8]>, partition_count: i32) -> Option<i32> {
        match self {
            Self::Key => None,
            Self::KeyPrefix(size) => key.map(|key| klamm_client::partition_of(&key[..size], partition_count)),
            Self::Modulo(number) => Some((number % partition_count.max(1) as u32) as i32),
            Self::Partition(partition) => Some(partition),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct OutputRecord<'a> {
    pub(crate) topic: &'a str,
    pub(crate) route: Route,
    /// The timestamp, or `None` for the current time.
    pub(crate) timestamp: Option<i64>,
    pub(crate) key: Option<&'a [u8]>,
    pub(crate) value: Option<&'a [u8]>,
    pub(crate) headers: &'a Headers,
}

impl<'a> OutputRecord<'a> {
    /// Addresses an encoded record to the partition of its key.
    pub(crate) fn of(topic: &'a str, record: &'a SourceRecord) -> Self {
        Self {
            topic,
            route: Route::Key,
            timestamp: Some(record.timestamp),
            key: record.key.as_deref(),
            value: record.value.as_deref(),
            headers: &record.headers,
        }
    }

    /// Returns an upper bound for the size of a batch that holds only this record.
    pub(crate) fn size_bytes(&self) -> usize {
        let size_bytes = |bytes: Option<&[u8]>| bytes.map_or(0, <[u8]>::len);
        Self::size_bytes_with(size_bytes(self.key) + size_bytes(self.value) + self.headers.size_bytes())
    }

    /// Returns the same bound for a record whose key, value and headers have `content_bytes` together.
    pub(crate) fn size_bytes_with(content_bytes: usize) -> usize {
        RECORD_OVERHEAD_BYTES + content_bytes
    }
}

/// Where an output record comes from.
#[derive(Clone, Copy)]
pub(crate) struct Provenance<'a> {
    pub(crate) task: TaskId,
    pub(crate) node: NodeId,
    pub(crate) origin: Option<&'a RecordOrigin>,
    pub(crate) source: Option<&'a SourceRecord>,
}

/// The records that a topic accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TopicLimits {
    /// How far a timestamp may be ahead of the clock.
    pub(crate) after_ms_max: i64,
    /// How far a timestamp may be behind the clock.
    pub(crate) before_ms_max: i64,
    pub(crate) record_bytes_max: usize,
    /// A larger record is still accepted if the producer's codec shrinks it to this size.
    pub(crate) compressed_bytes_max: usize,
    pub(crate) codec: Codec,
}

impl TopicLimits {
    pub(crate) const NONE: Self = Self {
        after_ms_max: i64::MAX,
        before_ms_max: i64::MAX,
        record_bytes_max: usize::MAX,
        compressed_bytes_max: usize::MAX,
        codec: Codec::None,
    };

    pub(super) fn check_time(&self, topic: &str, timestamp: i64, now_ms: i64) -> Result<(), OverLimit> {
        let (side, limit_ms) =
            if timestamp > now_ms { ("after", self.after_ms_max) } else { ("before", self.before_ms_max) };
        if timestamp.saturating_sub(now_ms).saturating_abs() <= limit_ms {
            return Ok(());
        }
        Err(OverLimit(format!(
            "{topic} does not accept the timestamp {timestamp}, which is more than {limit_ms} ms {side} this \
             machine's time (message.timestamp.{side}.max.ms)"
        )))
    }

    /// Lowers the size limits so that they exclude a record that a broker has refused.
    pub(crate) fn exclude(&mut self, record: OutputRecord<'_>) {
        let size_bytes = record.size_bytes();
        if self.record_bytes_max == usize::MAX {
            self.record_bytes_max = self.compressed_bytes_max;
        }
        self.record_bytes_max = self.record_bytes_max.min(size_bytes - 1);
        self.compressed_bytes_max =
            self.compressed_bytes_max.min(self.compressed_bytes(size_bytes, record.value) - 1);
    }

    /// Returns what is left of a record's `size_bytes` when its value is compressed.
    fn compressed_bytes(&self, size_bytes: usize, value: Option<&[u8]>) -> usize {
        let Some(value) = value.filter(|_| self.codec != Codec::None) else { return size_bytes };
        let mut compressed = Vec::new();
        compress(self.codec, self.codec.level_default(), value, &mut compressed, &mut Scratch::new());
        size_bytes - value.len() + compressed.len()
    }

    /// Fails if a record is too large. `size_bytes` includes its `value`.
    pub(super) fn check_size(
        &self,
        topic: &str,
        size_bytes: usize,
        value: Option<&[u8]>,
    ) -> Result<(), OverLimit> {
        if size_bytes <= self.record_bytes_max
            || self.compressed_bytes(size_bytes, value) <= self.compressed_bytes_max
        {
            return Ok(());
        }
        Err(OverLimit(format!("{topic} does not accept a record of {size_bytes} bytes (max.message.bytes)")))
    }
}

/// A record that an internal topic would refuse. It is a failure of production, in whichever node it occurs.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct OverLimit(String);

/// Receives the records of a task: the producer in a worker, or a list in the test driver.
pub(crate) trait Output {
    /// Accepts a record. A failure to send it is reported later, and fails the next commit.
    fn send(&mut self, record: OutputRecord<'_>);

    /// Accepts a record that the application's handler may skip if a broker refuses it.
    fn send_skippable(&mut self, record: OutputRecord<'_>, _: Provenance<'_>) {
        self.send(record);
    }

    fn changelog_limits(&self, _: StoreId) -> &TopicLimits {
        &TopicLimits::NONE
    }

    fn sink_limits(&self, _: TopicId) -> &TopicLimits {
        &TopicLimits::NONE
    }
}
