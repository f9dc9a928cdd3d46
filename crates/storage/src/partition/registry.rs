//! The index of the topics and partitions that this node serves.
//!
//! The metadata applier is the only writer and replaces the whole index. Readers load it once per request.
//! The index deliberately holds only what the hot paths need; the cluster metadata is in the image.

use std::sync::Arc;
use std::sync::atomic::AtomicI64;

use arc_swap::ArcSwap;
use imbl::OrdMap;
use klamm_cluster::config::{CompressionType, MessageTimestampType, TopicConfig};
use klamm_log::prefetch::{Visit, prefetch};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{PartitionIndex, TopicId};
use klamm_protocol::records::{Codec, ProduceRules, TimestampType, TopicCompression};
use klamm_protocol::time::WallMs;

use super::Partition;

/// The maximum decompressed size of a batch. Kafka has no limit. The largest legitimate batch (1 MiB of
/// zstd-compressed text) stays far below this one, and a decompression bomb is rejected before it uses more.
pub const DECOMPRESSED_BYTES_MAX: usize = 256 * 1024 * 1024;

/// The information about a topic that the hot paths need.
pub struct Topic {
    /// The topic's name.
    pub name: Arc<str>,
    /// The topic's ID.
    pub id: TopicId,
    /// True for the broker's internal topics, which clients may not write to.
    pub is_internal: bool,
    /// The effective configuration.
    pub config: ArcSwap<TopicConfig>,
    /// The local replicas, by partition index.
    pub partitions: ArcSwap<Vec<LocalReplica>>,
    /// When Produce last searched a batch for headers that this topic ignores, in milliseconds since the Unix epoch.
    pub headers_sampled_at_ms: AtomicI64,
}

/// This node's replica of a partition, if it has one. Iterating yields the partition if its log is open.
#[derive(Clone, Default)]
pub enum LocalReplica {
    /// The replica's log is open.
    Open(Arc<Partition>),
    /// The replica's log could not be opened.
    Unopened,
    /// Only other nodes have replicas of the partition.
    #[default]
    NotHosted,
}

impl LocalReplica {
    /// The partition, if its log is open.
    pub fn open(&self) -> Option<&Arc<Partition>> {
        match self {
            Self::Open(partition) => Some(partition),
            Self::Unopened | Self::NotHosted => None,
        }
    }
}

impl<'a> IntoIterator for &'a LocalReplica {
    type Item = &'a Arc<Partition>;
    type IntoIter = std::option::IntoIter<&'a Arc<Partition>>;

    fn into_iter(self) -> Self::IntoIter {
        self.open().into_iter()
    }
}

impl IntoIterator for LocalReplica {
    type Item = Arc<Partition>;
    type IntoIter = std::option::IntoIter<Arc<Partition>>;

    fn into_iter(self) -> Self::IntoIter {
        self.open().cloned().into_iter()
    }
}

/// The reason why a partition is not available on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PartitionUnavailable {
    /// The topic has no partition with that index.
    Unknown,
    /// The partition's log directory is offline.
    Offline,
    /// Another node is the leader, or there is no leader.
    NotLeader,
}

impl PartitionUnavailable {
    /// The error code that is returned to clients.
    pub fn error_code(self) -> ErrorCode {
        match self {
            Self::Unknown => ErrorCode::UnknownTopicOrPartition,
            Self::Offline => ErrorCode::KafkaStorageError,
            Self::NotLeader => ErrorCode::NotLeaderOrFollower,
        }
    }
}

impl Topic {
    /// Returns a partition that this node leads, and can therefore serve reads and writes for.
    pub fn partition(&self, index: PartitionIndex) -> Result<Arc<Partition>, PartitionUnavailable> {
        let partition = self.serving_replica(index)?;
        if partition.is_leader() { Ok(partition) } else { Err(PartitionUnavailable::NotLeader) }
    }

    /// Like [`Topic::replica`], but a replica that has stepped down counts as offline, and a held one as no leader.
    pub fn serving_replica(&self, index: PartitionIndex) -> Result<Arc<Partition>, PartitionUnavailable> {
        let partition = self.replica(index)?;
        if partition.is_held() {
            return Err(PartitionUnavailable::NotLeader);
        }
        if partition.has_stepped_down() { Err(PartitionUnavailable::Offline) } else { Ok(partition) }
    }

    /// Prefetches the partitions that a request names, and their limits, into the CPU cache.
    pub fn prefetch(&self, indexes: impl Iterator<Item = i32> + Clone) {
        let replicas = self.partitions.load();
        let partitions = indexes.filter_map(|index| replicas.get(usize::try_from(index).ok()?)?.open());
        prefetch(partitions, |partition| &partition.view, Visit::Limits);
    }

    /// Returns this node's replica of a partition, whether it is the leader or a follower.
    pub fn replica(&self, index: PartitionIndex) -> Result<Arc<Partition>, PartitionUnavailable> {
        let partitions = self.partitions.load();
        let position = usize::try_from(index.0).map_err(|_| PartitionUnavailable::Unknown)?;
        match partitions.get(position).ok_or(PartitionUnavailable::Unknown)? {
            LocalReplica::Open(partition) if !partition.is_offline() => Ok(partition.clone()),
            LocalReplica::Open(_) | LocalReplica::Unopened => Err(PartitionUnavailable::Offline),
            LocalReplica::NotHosted => Err(PartitionUnavailable::NotLeader),
        }
    }
}

impl Topic {
    /// Returns the rules that the topic's configuration imposes on produced batches.
    pub fn produce_rules(&self, now: WallMs, api_version: i16) -> ProduceRules {
        let config = self.config.load();
        ProduceRules {
            max_message_bytes: u32::try_from(config.max_message_bytes).unwrap_or(0),
            is_compacted: config.cleanup_policy.compact,
            timestamp_type: match config.message_timestamp_type {
                MessageTimestampType::CreateTime => TimestampType::CreateTime,
                MessageTimestampType::LogAppendTime => TimestampType::LogAppendTime,
            },
            timestamp_before_max_ms: config.message_timestamp_before_max_ms,
            timestamp_after_max_ms: config.message_timestamp_after_max_ms,
            compression: match config.compression_type {
                CompressionType::Producer => TopicCompression::Producer,
                CompressionType::Uncompressed => TopicCompression::To(Codec::None, 0),
                CompressionType::Gzip => TopicCompression::To(Codec::Gzip, config.compression_gzip_level),
                CompressionType::Snappy => TopicCompression::To(Codec::Snappy, 0),
                CompressionType::Lz4 => TopicCompression::To(Codec::Lz4, config.compression_lz4_level),
                CompressionType::Zstd => TopicCompression::To(Codec::Zstd, config.compression_zstd_level),
            },
            now,
            decompressed_bytes_max: DECOMPRESSED_BYTES_MAX,
            decompressed_record_bytes_max: config.max_decompressed_message_bytes,
            api_version,
        }
    }
}

/// A snapshot of the topics on this node, by name and by ID.
#[derive(Clone, Default)]
pub struct TopicIndex {
    by_name: OrdMap<Arc<str>, Arc<Topic>>,
    by_id: OrdMap<TopicId, Arc<Topic>>,
}

impl TopicIndex {
    /// Looks up a topic by name.
    pub fn by_name(&self, name: &str) -> Option<&Arc<Topic>> {
        self.by_name.get(name)
    }

    /// Looks up a topic by ID.
    pub fn by_id(&self, id: TopicId) -> Option<&Arc<Topic>> {
        self.by_id.get(&id)
    }

    /// Iterates over all topics in name order.
    pub fn topics(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.by_name.values()
    }

    /// Adds a topic, replacing any topic with the same name.
    pub fn insert(&mut self, topic: Arc<Topic>) {
        self.by_name.insert(topic.name.clone(), topic.clone());
        self.by_id.insert(topic.id, topic);
    }

    /// Removes a topic.
    pub fn remove(&mut self, id: TopicId) -> Option<Arc<Topic>> {
        let topic = self.by_id.remove(&id)?;
        // The name may already belong to a newer topic.
        if self.by_name.get(&topic.name).is_some_and(|named| named.id == id) {
            self.by_name.remove(&topic.name);
        }
        Some(topic)
    }
}
