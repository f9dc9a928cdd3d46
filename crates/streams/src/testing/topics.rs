//! The topics of a test driver. Like a transaction, they show a task's records only once it has committed.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use klamm_client::{TopicPartition, partition_of};

use crate::graph::{Output, OutputRecord};
use crate::record::{Record, SourceRecord};

#[derive(Default)]
struct Topic {
    /// All records in the order in which they were written.
    records: Vec<SourceRecord>,
    /// For each partition, the indexes of its records.
    partitions: BTreeMap<i32, Vec<usize>>,
    /// How many records the test has read.
    read_count: usize,
}

pub(super) struct Topics {
    topics: BTreeMap<Arc<str>, Topic>,
    uncommitted: Vec<(TopicPartition, SourceRecord)>,
    default_partition_count: i32,
    /// The topics that have another partition count.
    pub(super) partition_counts: BTreeMap<Arc<str>, i32>,
    /// The number of records without a key, which go to the partitions in turn.
    keyless_count: i32,
    pub(super) wall_ms: i64,
}

impl Topics {
    pub(super) fn new(default_partition_count: i32, wall_ms: i64) -> Self {
        Self {
            topics: BTreeMap::new(),
            uncommitted: Vec::new(),
            default_partition_count,
            partition_counts: BTreeMap::new(),
            keyless_count: 0,
            wall_ms,
        }
    }

    pub(super) fn partition_count(&self, topic: &str) -> i32 {
        self.partition_counts.get(topic).copied().unwrap_or(self.default_partition_count)
    }

    /// Writes a record that is visible at once.
    pub(super) fn append(&mut self, record: OutputRecord<'_>) {
        let (partition, record) = self.place(record);
        self.push(partition, record);
    }

    pub(super) fn commit(&mut self) {
        for (partition, record) in std::mem::take(&mut self.uncommitted) {
            self.push(partition, record);
        }
    }

    pub(super) fn abort(&mut self) {
        self.uncommitted.clear();
    }

    /// Returns the records of a partition from `offset` on, with their offsets.
    pub(super) fn read(
        &self,
        partition: &TopicPartition,
        offset: i64,
    ) -> impl Iterator<Item = (i64, &SourceRecord)> {
        let topic = self.topics.get(&partition.topic);
        topic.into_iter().flat_map(move |topic| {
            let indexes = topic
                .partitions
                .get(&partition.partition)
                .map_or(&[][..], |indexes| &indexes[offset as usize..]);
            (offset..).zip(indexes.iter().map(|index| &topic.records[*index]))
        })
    }

    /// Returns the records of a topic that the test has not read yet.
    pub(super) fn take_unread(&mut self, topic: &str) -> &[SourceRecord] {
        let Some(topic) = self.topics.get_mut(topic) else { return &[] };
        &topic.records[std::mem::replace(&mut topic.read_count, topic.records.len())..]
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.topics.keys().map(|name| &**name)
    }

    fn place(&mut self, record: OutputRecord<'_>) -> (TopicPartition, SourceRecord) {
        let count = self.partition_count(record.topic);
        let partition =
            record.route.partition(record.key, count).or_else(|| Some(partition_of(record.key?, count)));
        let partition = partition.unwrap_or_else(|| {
            self.keyless_count += 1;
            self.keyless_count % count
        });
        let content = Record {
            key: record.key.map(Bytes::copy_from_slice),
            value: record.value.map(Bytes::copy_from_slice),
            timestamp: record.timestamp.unwrap_or(self.wall_ms),
            headers: record.headers.clone(),
        };
        (TopicPartition::new(record.topic, partition), content)
    }

    fn push(&mut self, partition: TopicPartition, record: SourceRecord) {
        let topic = self.topics.entry(partition.topic).or_default();
        topic.partitions.entry(partition.partition).or_default().push(topic.records.len());
        topic.records.push(record);
    }
}

impl Output for Topics {
    fn send(&mut self, record: OutputRecord<'_>) {
        let placed = self.place(record);
        self.uncommitted.push(placed);
    }
}
