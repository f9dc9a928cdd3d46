//! Types that identify partitions and positions in them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use klamm_protocol::wire::WireStr;

/// Identifies one partition of a topic.
///
/// It is displayed as `orders-3`, and is cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicPartition {
    /// The name of the topic.
    pub topic: Arc<str>,
    /// The index of the partition, starting at 0.
    pub partition: i32,
}

impl TopicPartition {
    /// Creates a `TopicPartition` from a topic name and a partition index.
    pub fn new(topic: impl AsRef<str>, partition: i32) -> Self {
        Self { topic: topic.as_ref().into(), partition }
    }
}

impl fmt::Display for TopicPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.topic, self.partition)
    }
}

impl fmt::Debug for TopicPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A set of partitions, sorted by topic and index.
pub type Partitions = BTreeSet<TopicPartition>;

/// The committed offsets of a group, by partition.
pub type Offsets = BTreeMap<TopicPartition, CommittedOffset>;

/// The committed offset of a group in one partition.
///
/// Use `CommittedOffset::from(7)` to create one without a leader epoch or metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommittedOffset {
    /// The offset of the next record to read, which is the offset of the last processed record plus 1.
    pub offset: i64,
    /// The leader epoch of the last processed record. The next consumer uses it to detect log truncation
    /// (KIP-320).
    pub leader_epoch: Option<i32>,
    /// Arbitrary text to store with the offset. Brokers accept up to 4096 bytes by default.
    pub metadata: String,
}

impl From<i64> for CommittedOffset {
    fn from(offset: i64) -> Self {
        Self { offset, leader_epoch: None, metadata: String::new() }
    }
}

/// A position in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Position {
    /// The oldest record that is still retained.
    Beginning,
    /// The position after the last record. With `isolation.level=read_committed`, this is the start of the
    /// first open transaction.
    End,
    /// A specific offset.
    Offset(i64),
    /// The first record whose timestamp is at or after this time, in milliseconds since the Unix epoch. If
    /// there is no such record, this is the end of the partition.
    Time(i64),
}

/// Groups items into topics, as Kafka requests require. The items must be sorted by partition.
pub(crate) fn by_topic<'a, P, T>(
    partitions: impl IntoIterator<Item = (&'a TopicPartition, P)>,
    mut topic: impl FnMut(WireStr, Vec<P>) -> T,
) -> Vec<T> {
    let mut topics: Vec<(&str, Vec<P>)> = Vec::new();
    for (topic_partition, item) in partitions {
        match topics.last_mut() {
            Some((name, items)) if **name == *topic_partition.topic => items.push(item),
            _ => topics.push((&topic_partition.topic, vec![item])),
        }
    }
    topics.into_iter().map(|(name, items)| topic(to_wire_str(name), items)).collect()
}

/// Like [`by_topic`], for requests that list only partition indexes.
pub(crate) fn indexes_by_topic<'a, T>(
    partitions: impl IntoIterator<Item = &'a TopicPartition>,
    topic: impl FnMut(WireStr, Vec<i32>) -> T,
) -> Vec<T> {
    by_topic(
        partitions.into_iter().map(|topic_partition| (topic_partition, topic_partition.partition)),
        topic,
    )
}

/// Returns a [`TopicPartition`] for each of the given indexes in `topic`.
pub(crate) fn topic_partitions<N: IntoIterator<Item = i32>>(
    topic: &str,
    indexes: N,
) -> impl Iterator<Item = TopicPartition> + use<N> {
    let topic: Arc<str> = topic.into();
    indexes.into_iter().map(move |partition| TopicPartition { topic: topic.clone(), partition })
}

pub(crate) fn to_wire_str(value: impl AsRef<str>) -> WireStr {
    value.as_ref().to_owned().into()
}
