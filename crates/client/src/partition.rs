//! Names of partitions and places in them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use klamm_protocol::wire::WireStr;

/// One partition of one topic; prints as `orders-3`. Cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicPartition {
    /// The topic's name.
    pub topic: Arc<str>,
    /// From 0.
    pub partition: i32,
}

impl TopicPartition {
    /// That partition of that topic.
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

/// Partitions, by topic and number.
pub type Partitions = BTreeSet<TopicPartition>;

/// How far a group has come in each partition.
pub type Offsets = BTreeMap<TopicPartition, CommittedOffset>;

/// How far a group has come in one partition. `CommittedOffset::from(7)` is the plain form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommittedOffset {
    /// Of the next record to read: the last one handled, plus 1.
    pub offset: i64,
    /// Of the record before it, by which the next reader finds out that the log was cut (KIP-320).
    pub leader_epoch: Option<i32>,
    /// Any text; brokers take 4096 bytes by default.
    pub metadata: String,
}

impl From<i64> for CommittedOffset {
    fn from(offset: i64) -> Self {
        Self { offset, leader_epoch: None, metadata: String::new() }
    }
}

/// A place in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Position {
    /// The first record that is kept.
    Beginning,
    /// Behind the last record; with `isolation.level=read_committed` before the first open transaction.
    End,
    /// That offset.
    Offset(i64),
    /// The first record of that time or later, in milliseconds since 1970; the end if there is none.
    Time(i64),
}

/// Nests what is sorted by partition into topics, as requests want it.
pub(crate) fn by_topic<'a, P, T>(
    partitions: impl IntoIterator<Item = (&'a TopicPartition, P)>,
    mut topic: impl FnMut(WireStr, Vec<P>) -> T,
) -> Vec<T> {
    let mut topics: Vec<(&str, Vec<P>)> = Vec::new();
    for (at, item) in partitions {
        match topics.last_mut() {
            Some((name, items)) if **name == *at.topic => items.push(item),
            _ => topics.push((&at.topic, vec![item])),
        }
    }
    topics.into_iter().map(|(name, items)| topic(text(name), items)).collect()
}

/// The same for requests that want numbers alone.
pub(crate) fn numbers_by_topic<'a, T>(
    partitions: impl IntoIterator<Item = &'a TopicPartition>,
    topic: impl FnMut(WireStr, Vec<i32>) -> T,
) -> Vec<T> {
    by_topic(partitions.into_iter().map(|at| (at, at.partition)), topic)
}

/// Those partitions of one topic.
pub(crate) fn of_topic<N: IntoIterator<Item = i32>>(
    topic: &str,
    numbers: N,
) -> impl Iterator<Item = TopicPartition> + use<N> {
    let topic: Arc<str> = topic.into();
    numbers.into_iter().map(move |partition| TopicPartition { topic: topic.clone(), partition })
}

pub(crate) fn text(text: impl AsRef<str>) -> WireStr {
    text.as_ref().to_owned().into()
}
