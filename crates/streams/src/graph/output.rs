//! The records that a task writes.

use crate::record::Headers;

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

impl OutputRecord<'_> {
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

/// Receives the records of a task: the producer in a worker, or a list in the test driver.
pub(crate) trait Output {
    /// Accepts a record. A failure to send it is reported later, and fails the next commit.
    fn send(&mut self, record: OutputRecord<'_>);
}
