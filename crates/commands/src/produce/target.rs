//! Checks each record of `klamm produce` against the topic that it goes to.
//!
//! Retention would delete a record whose timestamp is too old. In a compacted topic, a record replaces or deletes a key
//! only if it has the same bytes and the same partition, so a sample of the stored keys shows how they were written.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use klamm_admin::format::iso_time;
use klamm_admin::offsets::fetch_bounds;
use klamm_admin::units::describe_value;
use klamm_client::admin::{ConfigKind, ConfigResource, TopicDescription};
use klamm_client::wire::partition_by;
use klamm_client::{Admin, Error, TopicPartition};
use klamm_util::ordered::CollectOrdered;

use crate::support::ranges::read_ranges;
use crate::support::spec::now_ms;

/// Kafka's default, which is assumed if the topic's setting cannot be read.
const DEFAULT_RETENTION_MS: i64 = 7 * 86_400_000;
/// Those of Java, librdkafka and Sarama.
const PARTITIONERS: [&str; 3] = ["murmur2", "consistent", "fnv1a"];
const SAMPLED_PARTITIONS: usize = 16;
/// The sample has this many records from the start of a partition, and as many from its end.
const SAMPLED_RECORDS: usize = 16;
/// The size of the magic byte and the ID in front of data with a schema.
const PREFIX_BYTES: usize = 5;

/// The reason why a record would do harm.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum Harm {
    #[error(
        "the timestamp {time} is older than {retention}, so the record would soon be deleted; raise the topic's \
         retention.ms, give the records another time with --timestamp, or add --accept-expired"
    )]
    Expired { time: String, retention: String },
    #[error(
        "this tombstone could miss its key, because {0}; name the key's partition with -p, or the partitioner with -X partitioner=NAME"
    )]
    UnknownPartition(String),
    #[error(
        "this tombstone could miss its key, because the topic's keys have {0}; choose the key's schema with --key-schema-id"
    )]
    OtherSchema(String),
    #[error("this tombstone would miss its key, because the topic's keys are not text; add --key-format")]
    BinaryKeys,
}

/// What a topic's settings say. The default is for a topic whose settings cannot be read.
#[derive(Default)]
pub(super) struct Settings(Option<BTreeMap<String, String>>);

/// The age at which a topic deletes records by the timestamps that they arrive with.
pub(super) struct Retention {
    oldest_kept_ms: i64,
    description: String,
}

/// How the keys of a compacted topic were written.
pub(super) struct StoredKeys {
    partition_count: i32,
    /// The first partitioner that explains the sample, or why there is none.
    partitioner: Result<&'static str, String>,
    /// The schema ID with which each key seems to begin.
    ids: BTreeSet<Option<i32>>,
}

impl Settings {
    /// A topic that does not exist yet gets the defaults of a broker.
    pub(super) async fn fetch(admin: &Admin, topic: &str, exists: bool) -> Self {
        let fetch = async {
            let resource = match exists {
                true => ConfigResource::new(ConfigKind::Topic, topic),
                false => ConfigResource::new(
                    ConfigKind::Broker,
                    admin.describe_cluster().await.ok()?.brokers.first()?.id,
                ),
            };
            let entries = admin.describe_configs([resource]).await.ok()?.one().ok()?.into_iter();
            let values = entries
                .filter_map(|(key, entry)| Some((key.trim_start_matches("log.").to_owned(), entry.value?)));
            Some(values.collect_ordered())
        };
        Self(fetch.await)
    }

    /// Returns `None` if that is not known.
    pub(super) fn is_compacted(&self) -> Option<bool> {
        Some(self.get("cleanup.policy")?.contains("compact"))
    }

    pub(super) fn retention(&self) -> Option<Retention> {
        let in_ms = |key, unit_ms| Some(self.get(key)?.parse::<i64>().ok()?.saturating_mul(unit_ms));
        let known_ms = in_ms("retention.ms", 1)
            .or(in_ms("retention.minutes", 60_000))
            .or(in_ms("retention.hours", 3_600_000));
        let deletes = self.get("cleanup.policy").is_none_or(|policy| policy.contains("delete"))
            && self.get("message.timestamp.type") != Some("LogAppendTime");

        let retention_ms = Some(known_ms.unwrap_or(DEFAULT_RETENTION_MS)).filter(|ms| deletes && *ms >= 0)?;
        let description = match known_ms {
            Some(ms) => {
                format!("the topic's retention.ms of {}", describe_value("retention.ms", &ms.to_string()))
            }
            None => "the usual retention of 7 days (the topic's own cannot be read)".to_owned(),
        };
        Some(Retention { oldest_kept_ms: now_ms().saturating_sub(retention_ms), description })
    }

    fn get(&self, key: &str) -> Option<&str> {
        self.0.as_ref()?.get(key).map(String::as_str)
    }
}

impl Retention {
    pub(super) fn check(&self, timestamp_ms: i64) -> Result<(), Harm> {
        if timestamp_ms >= self.oldest_kept_ms {
            return Ok(());
        }
        let time = iso_time(timestamp_ms)
            .map_or(timestamp_ms.to_string(), |time| format!("{timestamp_ms} ({time})"));
        Err(Harm::Expired { time, retention: self.description.clone() })
    }
}

impl StoredKeys {
    pub(super) async fn fetch(admin: &Admin, topic: &TopicDescription) -> Self {
        let partition_count = topic.partitions.len() as i32;
        match sample(admin, topic).await {
            Ok(keys) => Self::new(&keys, partition_count),
            Err(error) => Self {
                partition_count,
                partitioner: Err(format!("the topic's keys cannot be read ({error})")),
                ids: BTreeSet::new(),
            },
        }
    }

    fn new(keys: &[(i32, Vec<u8>)], partition_count: i32) -> Self {
        let explains = |name: &&str| {
            keys.iter().all(|(partition, key)| partition_by(name, key, partition_count) == Some(*partition))
        };
        let unexplained =
            || "no one partitioner has placed the topic's keys, or partitions were added".to_owned();
        Self {
            partition_count,
            partitioner: PARTITIONERS.into_iter().find(explains).ok_or_else(unexplained),
            ids: keys.iter().map(|(_, key)| schema_id(key)).collect_ordered(),
        }
    }

    /// Returns the schema ID of the keys, if they all have the same.
    pub(super) fn schema_id(&self) -> Option<i32> {
        *self.ids.first().filter(|_| self.ids.len() == 1)?
    }

    /// Returns the partition of `key`, unless the producer would choose the same.
    pub(super) fn partition(&self, key: &[u8], is_tombstone: bool) -> Result<Option<i32>, Harm> {
        match &self.partitioner {
            Ok(name) if *name != PARTITIONERS[0] => Ok(partition_by(name, key, self.partition_count)),
            Err(reason) if is_tombstone && self.partition_count > 1 => {
                Err(Harm::UnknownPartition(reason.clone()))
            }
            _ => Ok(None),
        }
    }

    /// Fails if a tombstone's key is encoded in another way than the stored ones.
    pub(super) fn check_encoding(&self, key: &[u8], has_schema: bool) -> Result<(), Harm> {
        if has_schema && self.ids.iter().any(|id| *id != schema_id(key)) {
            let ids = self
                .ids
                .iter()
                .map(|id| id.map_or("no schema ID".to_owned(), |id| format!("the schema ID {id}")));
            return Err(Harm::OtherSchema(Vec::from_iter(ids).join(" or ")));
        }
        let is_text = !key.contains(&0) && str::from_utf8(key).is_ok();
        if is_text && !self.ids.is_empty() && !self.ids.contains(&None) {
            Err(Harm::BinaryKeys)
        } else {
            Ok(())
        }
    }
}

fn schema_id(key: &[u8]) -> Option<i32> {
    let [0, id @ ..] = key.first_chunk::<PREFIX_BYTES>()? else { return None };
    Some(i32::from_be_bytes(*id))
}

/// Returns old and new keys with their partitions. It leaves out tombstones, which may have missed their keys before.
async fn sample(admin: &Admin, topic: &TopicDescription) -> Result<Vec<(i32, Vec<u8>)>, Error> {
    let bounds = fetch_bounds(admin, &topic.topic_partitions().collect_ordered()).await?;
    let mut used = Vec::from_iter(bounds.into_iter().filter(|(_, range)| !range.is_empty()));
    used.truncate(SAMPLED_PARTITIONS);

    let mut keys = Vec::new();
    for is_end in [false, true] {
        let start = |range: &std::ops::Range<i64>| match is_end {
            true => range.start.max(range.end - SAMPLED_RECORDS as i64),
            false => range.start,
        };
        let ranges = used.iter().map(|(partition, range)| (partition.clone(), start(range)..range.end));
        let mut counts = BTreeMap::<TopicPartition, usize>::new();
        read_ranges(admin, ranges.collect_ordered(), true, &mut |record| {
            let key = record.key().filter(|key| !key.is_empty() && record.value().is_some());
            keys.extend(key.map(|key| (record.partition(), key.to_vec())));
            let count = counts.entry(record.topic_partition().clone()).or_default();
            *count += 1;
            *count < SAMPLED_RECORDS
        })
        .await?;
    }
    Ok(keys)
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
        for name in PARTITIONERS {
            let stored = StoredKeys::new(&written_by(name, 6, b""), 6);
            for (partition, key) in written_by(name, 6, b"") {
                assert_eq!(
                    stored.partition(&key, true).unwrap().unwrap_or(klamm_client::partition_of(&key, 6)),
                    partition
                );
            }
        }

        let grown = StoredKeys::new(&written_by("murmur2", 4, b""), 6);
        assert!(grown.partition(b"c-1", true).is_err());
        assert_eq!(grown.partition(b"c-1", false), Ok(None));
    }

    #[test]
    fn a_tombstone_needs_the_encoding_of_the_stored_keys() {
        let stored = StoredKeys::new(&written_by("murmur2", 1, b"\0\0\0\0\x07"), 1);
        assert_eq!(stored.schema_id(), Some(7));
        assert_eq!(stored.check_encoding(b"\0\0\0\0\x07c-1", true), Ok(()));
        assert!(stored.check_encoding(b"\0\0\0\0\x08c-1", true).is_err());
        assert_eq!(stored.check_encoding(b"c-1", false), Err(Harm::BinaryKeys));
    }

    #[test]
    fn a_timestamp_is_refused_only_if_retention_would_delete_its_record() {
        let is_refused = |pairs: &[(&str, &str)]| {
            let settings =
                pairs.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect_ordered();
            Settings(Some(settings))
                .retention()
                .is_some_and(|retention| retention.check(now_ms() - 7_200_000).is_err())
        };
        let hour = ("retention.ms", "3600000");
        assert!(is_refused(&[hour]) && is_refused(&[("retention.hours", "1")]));
        for other in [
            ("retention.ms", "-1"),
            ("cleanup.policy", "compact"),
            ("message.timestamp.type", "LogAppendTime"),
        ] {
            assert!(!is_refused(&[hour, other]), "{other:?}");
        }
    }
}
