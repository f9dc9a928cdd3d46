//! Finds out how the keys of a compacted topic were written.
//!
//! A record replaces or deletes a key only if it has the same bytes and the same partition. A topic records neither its
//! producers' partitioner nor their encoding, so a sample of its keys has to show them.

use std::collections::BTreeMap;

use klamm_client::admin::TopicDescription;
use klamm_client::wire::partition_by;
use klamm_client::{Admin, Error};
use klamm_schema::{SchemaId, split_record};
use klamm_util::ordered::CollectOrdered;

use crate::offsets::fetch_bounds;
use crate::ranges::read_ranges;

/// Those of Java, librdkafka and Sarama.
const PARTITIONERS: [&str; 3] = ["murmur2", "consistent", "fnv1a"];
const SAMPLED_PARTITIONS: usize = 16;
/// How many records the sample has from the start of a partition, and from its end.
const SAMPLED_RECORDS: usize = 16;
/// The larger sample for input that may have tombstones.
const SAMPLED_RECORDS_FOR_TOMBSTONES: usize = 2_000;
const NUMBER_SIZES: [usize; 3] = [2, 4, 8];

/// The reason why a tombstone could miss its key. It is displayed as the end of a sentence.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Miss {
    /// The sample could not be read.
    #[error("the topic's keys cannot be read ({0})")]
    Unreadable(String),
    /// No known partitioner explains the sample.
    #[error("the topic's keys were written with several partitioners, or before partitions were added")]
    Partition,
    /// The stored keys have other schema IDs, which the field lists.
    #[error("the topic's keys have {0}")]
    Schema(String),
    /// The stored keys are text and this one is not, or the reverse, or they are numbers of another size.
    #[error("the topic's keys have another format")]
    Format,
}

/// How a key has been encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names say it all")]
pub enum KeyFormat {
    AsGiven,
    Number,
    Schema,
}

/// A sample of a topic's keys.
#[derive(Debug)]
pub struct StoredKeys {
    partition_count: i32,
    /// The first partitioner that explains the sample.
    partitioner: Result<&'static str, Miss>,
    /// Each key with its partition, unless it is in several.
    keys: BTreeMap<Vec<u8>, Option<i32>>,
    /// One key of each kind, which is enough to compare encodings.
    examples: Vec<Vec<u8>>,
}

impl StoredKeys {
    /// Reads the sample.
    pub async fn fetch(admin: &Admin, topic: &TopicDescription, may_delete: bool) -> Self {
        let partition_count = topic.partitions.len() as i32;
        match sample(admin, topic, if may_delete { SAMPLED_RECORDS_FOR_TOMBSTONES } else { SAMPLED_RECORDS })
            .await
        {
            Ok(keys) => Self::new(keys, partition_count),
            Err(error) => Self {
                partitioner: Err(Miss::Unreadable(error.to_string())),
                ..Self::new(Vec::new(), partition_count)
            },
        }
    }

    fn new(sample: Vec<(i32, Vec<u8>)>, partition_count: i32) -> Self {
        let explains = |name: &&str| {
            sample.iter().all(|(partition, key)| partition_by(name, key, partition_count) == Some(*partition))
        };
        let partitioner = PARTITIONERS.into_iter().find(explains).ok_or(Miss::Partition);

        let mut keys = BTreeMap::new();
        let mut examples: Vec<Vec<u8>> = Vec::new();
        for (partition, key) in sample {
            let is_alike =
                |other: &Vec<u8>| kind_of(other) == kind_of(&key) && schema_id(other) == schema_id(&key);
            if examples.len() < SAMPLED_RECORDS && !examples.iter().any(is_alike) {
                examples.push(key.clone());
            }
            keys.entry(key).or_insert(Some(partition)).take_if(|first| *first != partition);
        }
        Self { partition_count, partitioner, keys, examples }
    }

    /// Returns the schema ID of the keys, if they all have the same.
    #[must_use]
    pub fn schema_id(&self) -> Option<i32> {
        let first = schema_id(self.examples.first()?);
        first.filter(|_| self.examples.iter().all(|key| schema_id(key) == first))
    }

    /// Returns the partition of `key`, if the sample shows it.
    #[must_use]
    pub fn partition(&self, key: &[u8]) -> Option<i32> {
        match self.partitioner {
            Ok(_) if self.keys.is_empty() => None,
            Ok(name) => partition_by(name, key, self.partition_count),
            Err(_) => *self.keys.get(key)?,
        }
    }

    /// Checks that a tombstone for `key` reaches it, in the [partition](Self::partition) of the key.
    ///
    /// # Errors
    /// Fails if it may not.
    pub fn check_tombstone(&self, key: &[u8], format: KeyFormat) -> Result<(), Miss> {
        if format == KeyFormat::Schema && self.examples.iter().any(|other| schema_id(other) != schema_id(key))
        {
            let ids = self.examples.iter().map(|key| {
                schema_id(key).map_or("no schema ID".to_owned(), |id| format!("the schema ID {id}"))
            });
            let mut ids = Vec::from_iter(ids);
            ids.dedup();
            return Err(Miss::Schema(ids.join(" or ")));
        }

        let kind = if format == KeyFormat::Number { Kind::Binary(key.len()) } else { kind_of(key) };
        let is_known =
            self.keys.contains_key(key) || self.examples.iter().any(|other| kind_of(other) == kind);
        if format != KeyFormat::Schema && !self.examples.is_empty() && !is_known {
            return Err(Miss::Format);
        }

        match &self.partitioner {
            Err(miss) if self.partition_count > 1 && self.partition(key).is_none() => Err(miss.clone()),
            _ => Ok(()),
        }
    }
}

#[derive(PartialEq)]
enum Kind {
    Text,
    /// With the size of a number, or else 0.
    Binary(usize),
}

fn kind_of(key: &[u8]) -> Kind {
    match str::from_utf8(key).is_ok() && key.iter().all(|byte| *byte >= b'\t') {
        true => Kind::Text,
        false => Kind::Binary(if NUMBER_SIZES.contains(&key.len()) { key.len() } else { 0 }),
    }
}

fn schema_id(key: &[u8]) -> Option<i32> {
    let (SchemaId::Id(id), _) = split_record(None, key)? else { return None };
    Some(id)
}

/// Returns old and new keys with their partitions. Tombstones may have missed their keys, so they count only if the sample has
/// nothing else.
async fn sample(admin: &Admin, topic: &TopicDescription, count: usize) -> Result<Vec<(i32, Vec<u8>)>, Error> {
    let bounds = fetch_bounds(admin, &topic.topic_partitions().collect_ordered()).await?;
    let used =
        Vec::from_iter(bounds.into_iter().filter(|(_, range)| !range.is_empty()).take(SAMPLED_PARTITIONS));

    let [mut keys, mut deleted] = [Vec::new(), Vec::new()];
    for is_end in [false, true] {
        let ranges = used.iter().map(|(partition, range)| {
            let end_start = range.start.max(range.end - count as i64);
            (partition.clone(), if is_end { end_start..range.end } else { range.start..end_start })
        });
        let mut counts = vec![0; topic.partitions.len()];
        read_ranges(admin, ranges.collect_ordered(), true, &mut |record| {
            let key =
                record.key().filter(|key| !key.is_empty()).map(|key| (record.partition(), key.to_vec()));
            if record.value().is_some() {
                keys.extend(key)
            } else {
                deleted.extend(key)
            }
            counts.get_mut(record.partition() as usize).is_some_and(|read_count| {
                *read_count += 1;
                *read_count < count
            })
        })
        .await?;
    }
    Ok(if keys.is_empty() { deleted } else { keys })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written_by(name: &str, count: i32, prefix: &[u8]) -> Vec<(i32, Vec<u8>)> {
        let keys = (0..20).map(|number| [prefix, format!("c-{number}").as_bytes()].concat());
        keys.map(|key| (partition_by(name, &key, count).unwrap(), key)).collect()
    }

    #[test]
    fn a_tombstone_goes_where_its_key_is_or_fails() {
        for (name, count) in PARTITIONERS.into_iter().flat_map(|name| [(name, 6), (name, 4)]) {
            let stored = StoredKeys::new(written_by(name, count, b""), 6);
            for (partition, key) in written_by(name, count, b"") {
                assert_eq!(stored.check_tombstone(&key, KeyFormat::AsGiven), Ok(()));
                assert_eq!(stored.partition(&key).unwrap_or(klamm_client::partition_of(&key, 6)), partition);
            }
            assert_eq!(stored.check_tombstone(b"unseen", KeyFormat::AsGiven).is_ok(), count == 6);
        }
    }

    #[test]
    fn a_tombstone_needs_the_encoding_of_the_stored_keys() {
        let stored = StoredKeys::new(written_by("murmur2", 1, b"\0\0\0\0\x07"), 1);
        assert_eq!(stored.schema_id(), Some(7));
        assert_eq!(stored.check_tombstone(b"\0\0\0\0\x07c-1", KeyFormat::Schema), Ok(()));
        assert!(stored.check_tombstone(b"\0\0\0\0\x08c-1", KeyFormat::Schema).is_err());

        let keys = [
            (&b"7"[..], KeyFormat::AsGiven),
            (b"\0\0\0\x07", KeyFormat::Number),
            (b"\0\0\0\0\0\0\0\x07", KeyFormat::Number),
        ];
        for (written, _) in keys {
            let stored = StoredKeys::new(vec![(0, written.to_vec())], 1);
            assert!(
                keys.iter()
                    .all(|(key, format)| stored.check_tombstone(key, *format).is_ok() == (*key == written))
            );
        }
    }
}
