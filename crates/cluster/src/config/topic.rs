//! The effective configuration of a topic, and the validation of topic overrides.

use std::collections::{BTreeMap, BTreeSet};

use klamm_protocol::ids::{NodeId, Offset, PartitionIndex};
use klamm_protocol::mirror_link::{LINK_SETTING, LinkState, MirrorLink, NOTES_SETTING, settled_offsets};
use klamm_protocol::predecessor::Lineage;
use klamm_protocol::records::BATCH_HEADER_BYTES;
use klamm_protocol::schedule;
use klamm_protocol::topics::RESTORE_FROM_SETTING;

use super::{
    definition::topic_definitions,
    error::ConfigError,
    layers::{ConfigLayers, Values},
    value::{ConfigValue, parse_value},
};

/// How old records are removed. If neither field is set, all records are retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CleanupPolicy {
    /// Only the latest record for each key is retained.
    pub compact: bool,
    /// Segments beyond the retention limits are deleted.
    pub delete: bool,
}

/// When a write with `acks=all` is acknowledged and becomes visible to readers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// After the flush. An acknowledged write survives a power failure.
    Flushed,
    /// After the write to the file, as in Kafka. An acknowledged write survives a process crash.
    PageCache,
}

/// The compression of stored batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompressionType {
    /// Batches keep the compression that the producer used.
    Producer,
    /// Not compressed.
    Uncompressed,
    /// gzip.
    Gzip,
    /// Snappy.
    Snappy,
    /// LZ4.
    Lz4,
    /// Zstandard.
    Zstd,
}

/// The source of record timestamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageTimestampType {
    /// The producer's clock.
    CreateTime,
    /// The broker's clock.
    LogAppendTime,
}

/// The replicas of a topic that a replication throttle applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ThrottledReplicas {
    /// Every replica (`*`).
    All,
    /// The listed replicas (`partition:broker`).
    Listed(BTreeSet<(PartitionIndex, NodeId)>),
}

impl ThrottledReplicas {
    fn parse(items: &[String]) -> Self {
        if items.iter().any(|item| item == "*") {
            return Self::All;
        }
        let mut listed = BTreeSet::new();
        for (partition, broker) in items.iter().filter_map(|item| item.split_once(':')) {
            if let (Ok(partition), Ok(broker)) = (partition.parse(), broker.parse()) {
                listed.insert((PartitionIndex(partition), NodeId(broker)));
            }
        }
        Self::Listed(listed)
    }

    /// Returns whether the replica of `partition` on `broker` is throttled.
    pub fn contains(&self, partition: PartitionIndex, broker: NodeId) -> bool {
        match self {
            Self::All => true,
            Self::Listed(listed) => listed.contains(&(partition, broker)),
        }
    }
}

/// The effective configuration of one topic.
#[derive(Clone, Debug, PartialEq)]
pub struct TopicConfig {
    /// `segment.bytes`, or `internal.segment.bytes` if it is set, as it is in Kafka's tests.
    pub segment_bytes: i32,
    /// `segment.ms`.
    pub segment_ms: i64,
    /// `segment.jitter.ms`.
    pub segment_jitter_ms: i64,
    /// `segment.index.bytes`.
    pub segment_index_bytes: i32,
    /// `index.interval.bytes`.
    pub index_interval_bytes: i32,
    /// `klamm.durability`.
    pub durability: Durability,
    /// `flush.messages`.
    pub flush_messages: i64,
    /// `flush.ms`.
    pub flush_ms: i64,
    /// `retention.bytes`. A negative value means no limit.
    pub retention_bytes: i64,
    /// `retention.ms`. -1 means no limit.
    pub retention_ms: i64,
    /// `max.message.bytes`.
    pub max_message_bytes: i32,
    /// `max.decompressed.message.bytes`.
    pub max_decompressed_message_bytes: i32,
    /// `delete.retention.ms`.
    pub delete_retention_ms: i64,
    /// `min.compaction.lag.ms`.
    pub min_compaction_lag_ms: i64,
    /// `max.compaction.lag.ms`.
    pub max_compaction_lag_ms: i64,
    /// `file.delete.delay.ms`.
    pub file_delete_delay_ms: i64,
    /// `min.cleanable.dirty.ratio`.
    pub min_cleanable_dirty_ratio: f64,
    /// `cleanup.policy`.
    pub cleanup_policy: CleanupPolicy,
    /// `unclean.leader.election.enable`.
    pub unclean_leader_election_enable: bool,
    /// `min.insync.replicas`.
    pub min_insync_replicas: i32,
    /// `compression.type`.
    pub compression_type: CompressionType,
    /// `compression.gzip.level`. -1 selects the codec's default.
    pub compression_gzip_level: i32,
    /// `compression.lz4.level`.
    pub compression_lz4_level: i32,
    /// `compression.zstd.level`.
    pub compression_zstd_level: i32,
    /// `preallocate`.
    pub preallocate: bool,
    /// `message.timestamp.type`.
    pub message_timestamp_type: MessageTimestampType,
    /// `message.timestamp.before.max.ms`.
    pub message_timestamp_before_max_ms: i64,
    /// `message.timestamp.after.max.ms`.
    pub message_timestamp_after_max_ms: i64,
    /// `leader.replication.throttled.replicas`.
    pub leader_replication_throttled_replicas: ThrottledReplicas,
    /// `follower.replication.throttled.replicas`.
    pub follower_replication_throttled_replicas: ThrottledReplicas,
    /// `remote.storage.enable`.
    pub remote_storage_enable: bool,
    /// `local.retention.ms`, or `retention.ms` if that is -2.
    pub local_retention_ms: i64,
    /// `local.retention.bytes`, or `retention.bytes` if that is -2.
    pub local_retention_bytes: i64,
    /// `remote.copy.lag.ms`, or the local retention time if that is -1.
    pub remote_copy_lag_ms: i64,
    /// `remote.copy.lag.bytes`, or the local retention size if that is -1.
    pub remote_copy_lag_bytes: i64,
    /// `remote.log.copy.disable`.
    pub remote_log_copy_disable: bool,
    /// `remote.log.delete.on.disable`.
    pub remote_log_delete_on_disable: bool,
    /// `klamm.remote.copy.max.delay.ms`, or `None` for no limit.
    pub remote_copy_delay_ms_max: Option<u64>,
    /// `klamm.remote.restore.from`.
    pub remote_restore_from: Option<String>,
    /// `klamm.mirror.link`.
    pub mirror_link: Option<MirrorLink>,
    /// What restores have written to `klamm.mirror.notes`.
    pub restored_from: Lineage,
    /// What a mirror has written there about the records that a failover may remove.
    pub settled_offsets: Option<Vec<i64>>,
    /// `klamm.schedule.enable`.
    pub schedule_enable: bool,
    /// `klamm.schedule.max.delay.ms`.
    pub schedule_delay_ms_max: i64,
    /// `klamm.schedule.topic`.
    pub is_schedule_topic: bool,
}

impl TopicConfig {
    /// Computes the effective configuration of a topic with the given overrides.
    pub fn effective(overrides: &Values, layers: &ConfigLayers) -> Self {
        let lookup = Lookup { overrides, layers };
        let policy = lookup.list("cleanup.policy");
        let long_or = |name: &str, unset: i64, fallback: i64| {
            Some(lookup.long(name)).filter(|value| *value != unset).unwrap_or(fallback)
        };
        let local_retention_ms = long_or("local.retention.ms", -2, lookup.long("retention.ms").max(-1));
        let local_retention_bytes = long_or("local.retention.bytes", -2, lookup.long("retention.bytes"));

        Self {
            segment_bytes: match lookup.value("internal.segment.bytes") {
                Some(ConfigValue::Integer(bytes)) => bytes as i32,
                _ => lookup.int("segment.bytes"),
            },
            segment_ms: lookup.long("segment.ms"),
            segment_jitter_ms: lookup.long("segment.jitter.ms"),
            segment_index_bytes: lookup.int("segment.index.bytes"),
            index_interval_bytes: lookup.int("index.interval.bytes"),
            durability: match lookup.string("klamm.durability").as_str() {
                "page_cache" => Durability::PageCache,
                _ => Durability::Flushed,
            },
            flush_messages: lookup.long("flush.messages"),
            flush_ms: lookup.long("flush.ms"),
            retention_bytes: lookup.long("retention.bytes"),
            // In the broker's config, any negative number means "no limit".
            retention_ms: lookup.long("retention.ms").max(-1),
            max_message_bytes: lookup.int("max.message.bytes"),
            max_decompressed_message_bytes: lookup.int("max.decompressed.message.bytes"),
            delete_retention_ms: lookup.long("delete.retention.ms"),
            min_compaction_lag_ms: lookup.long("min.compaction.lag.ms"),
            max_compaction_lag_ms: lookup.long("max.compaction.lag.ms"),
            file_delete_delay_ms: lookup.long("file.delete.delay.ms"),
            min_cleanable_dirty_ratio: match lookup.value("min.cleanable.dirty.ratio") {
                Some(ConfigValue::Double(ratio)) => ratio,
                _ => 0.5,
            },
            cleanup_policy: CleanupPolicy {
                compact: policy.iter().any(|item| item == "compact"),
                delete: policy.iter().any(|item| item == "delete"),
            },
            unclean_leader_election_enable: lookup.flag("unclean.leader.election.enable"),
            min_insync_replicas: lookup.int("min.insync.replicas"),
            compression_type: match lookup.string("compression.type").as_str() {
                "uncompressed" => CompressionType::Uncompressed,
                "gzip" => CompressionType::Gzip,
                "snappy" => CompressionType::Snappy,
                "lz4" => CompressionType::Lz4,
                "zstd" => CompressionType::Zstd,
                _ => CompressionType::Producer,
            },
            compression_gzip_level: lookup.int("compression.gzip.level"),
            compression_lz4_level: lookup.int("compression.lz4.level"),
            compression_zstd_level: lookup.int("compression.zstd.level"),
            preallocate: lookup.flag("preallocate"),
            message_timestamp_type: match lookup.string("message.timestamp.type").as_str() {
                "LogAppendTime" => MessageTimestampType::LogAppendTime,
                _ => MessageTimestampType::CreateTime,
            },
            message_timestamp_before_max_ms: lookup.long("message.timestamp.before.max.ms"),
            message_timestamp_after_max_ms: lookup.long("message.timestamp.after.max.ms"),
            leader_replication_throttled_replicas: ThrottledReplicas::parse(
                &lookup.list("leader.replication.throttled.replicas"),
            ),
            follower_replication_throttled_replicas: ThrottledReplicas::parse(
                &lookup.list("follower.replication.throttled.replicas"),
            ),
            remote_storage_enable: lookup.flag("remote.storage.enable"),
            local_retention_ms,
            local_retention_bytes,
            remote_copy_lag_ms: long_or("remote.copy.lag.ms", -1, local_retention_ms),
            remote_copy_lag_bytes: long_or("remote.copy.lag.bytes", -1, local_retention_bytes),
            remote_log_copy_disable: lookup.flag("remote.log.copy.disable"),
            remote_log_delete_on_disable: lookup.flag("remote.log.delete.on.disable"),
            remote_copy_delay_ms_max: lookup.long("klamm.remote.copy.max.delay.ms").try_into().ok(),
            remote_restore_from: overrides.get(RESTORE_FROM_SETTING).cloned(),
            mirror_link: overrides.get(LINK_SETTING).and_then(|text| MirrorLink::parse(text)),
            settled_offsets: overrides.get(NOTES_SETTING).and_then(|notes| settled_offsets(notes)),
            restored_from: overrides
                .get(NOTES_SETTING)
                .map(|notes| Lineage::parse(notes))
                .unwrap_or_default(),
            schedule_enable: lookup.flag(schedule::ENABLE_SETTING),
            schedule_delay_ms_max: lookup.long(schedule::DELAY_MAX_SETTING),
            is_schedule_topic: lookup.flag(schedule::IS_SCHEDULE_SETTING),
        }
    }
}

impl TopicConfig {
    /// Returns whether only a mirror or a restore may write to the topic.
    pub fn is_read_only_copy(&self) -> bool {
        self.mirror_link.as_ref().is_some_and(|link| link.state != LinkState::Promoted)
    }

    /// Returns the offset from which a failover may still remove a partition's records.
    pub fn settled_end(&self, partition: PartitionIndex) -> Offset {
        let offsets = self.settled_offsets.as_ref().filter(|_| self.is_read_only_copy());
        Offset(offsets.map_or(i64::MAX, |offsets| offsets.get(partition.0 as usize).copied().unwrap_or(0)))
    }

    /// Returns how many bytes of uncompressed records the topic is sure to accept in one batch.
    pub fn accepted_payload_bytes(&self) -> usize {
        let batch_bytes = usize::try_from(self.max_message_bytes.min(self.segment_bytes)).unwrap_or(0);
        // Compression adds a little to data that does not shrink.
        let framing_bytes = match self.compression_type {
            CompressionType::Producer | CompressionType::Uncompressed => 0,
            _ => batch_bytes / 256 + 64,
        };
        batch_bytes.saturating_sub(BATCH_HEADER_BYTES + framing_bytes)
    }

    /// Returns the maximum age of a segment's first record before the segment rolls. A compacted topic also
    /// rolls after `max.compaction.lag.ms`, because the active segment is never compacted (KIP-354).
    pub fn max_segment_ms(&self) -> i64 {
        if self.cleanup_policy.compact && self.max_compaction_lag_ms > 0 {
            self.segment_ms.min(self.max_compaction_lag_ms)
        } else {
            self.segment_ms
        }
    }
}

impl Default for TopicConfig {
    fn default() -> Self {
        Self::effective(&BTreeMap::new(), &ConfigLayers::default())
    }
}

/// Validates a topic's overrides against the default broker configuration. See
/// [`validate_topic_configs_with_layers`].
pub fn validate_topic_configs(overrides: &Values) -> Result<(), ConfigError> {
    validate_topic_configs_with_layers(overrides, &ConfigLayers::default())
}

/// Validates the names and values of a topic's overrides, and the constraints between values. Keys without an
/// override take their values from `layers`.
pub fn validate_topic_configs_with_layers(
    overrides: &Values,
    layers: &ConfigLayers,
) -> Result<(), ConfigError> {
    let definitions = topic_definitions();
    if let Some(unknown) = overrides.keys().find(|name| definitions.get(name).is_none()) {
        return Err(ConfigError::UnknownTopicConfig(unknown.clone()));
    }
    for definition in definitions.iter() {
        if let Some(text) = overrides.get(definition.name) {
            parse_value(definition, text)?;
        }
    }

    let config = TopicConfig::effective(overrides, layers);
    if config.min_compaction_lag_ms > config.max_compaction_lag_ms {
        return Err(ConfigError::CompactionLags {
            min_ms: config.min_compaction_lag_ms,
            max_ms: config.max_compaction_lag_ms,
        });
    }
    if config.remote_restore_from.is_some() && !config.remote_storage_enable {
        return Err(ConfigError::Tiering(format!(
            "{RESTORE_FROM_SETTING} needs remote.storage.enable=true."
        )));
    }
    if config.remote_storage_enable { validate_tiering(&config, layers) } else { Ok(()) }
}

fn validate_tiering(config: &TopicConfig, layers: &ConfigLayers) -> Result<(), ConfigError> {
    if !layers.has_remote_storage() {
        return Err(ConfigError::TieredStorageDisabled);
    }
    let invalid = |message: String| Err(ConfigError::Tiering(message));
    if config.cleanup_policy.compact {
        return invalid(
            "A compacted topic cannot use remote storage. It needs cleanup.policy=delete.".to_owned(),
        );
    }

    let limits = [
        ("ms", [config.retention_ms, config.local_retention_ms, config.remote_copy_lag_ms]),
        ("bytes", [config.retention_bytes, config.local_retention_bytes, config.remote_copy_lag_bytes]),
    ];
    for (unit, values) in limits {
        // A negative value means that there is no limit.
        let [total, local, lag] = values.map(|value| u64::try_from(value).unwrap_or(u64::MAX));
        if local > total {
            let problem = format!("Value must not be more than retention.{unit} property value: {total}");
            let name = format!("local.retention.{unit}");
            return Err(ConfigError::invalid_value(&name, &local.cast_signed().to_string(), &problem));
        }
        if lag > local {
            return invalid(format!(
                "remote.copy.lag.{unit} must not exceed the local retention, which is {local}."
            ));
        }
        if config.remote_log_copy_disable && local != total {
            return invalid(format!(
                "When `remote.log.copy.disable` is set to true, the `local.retention.{unit}` and `retention.{unit}` must be \
                 set to the identical value because there will be no more logs copied to the remote storage."
            ));
        }
    }
    Ok(())
}

/// Validates a change of a topic's overrides, which must not delete its remote records by accident (KIP-950).
pub fn validate_tiering_change(before: &Values, after: &Values) -> Result<(), ConfigError> {
    let is_set = |values: &Values, name: &str| {
        values.get(name).is_some_and(|value| value.trim().eq_ignore_ascii_case("true"))
    };
    if after.get(RESTORE_FROM_SETTING).is_some_and(|folder| before.get(RESTORE_FROM_SETTING) != Some(folder))
    {
        return Err(ConfigError::Tiering(
            "Only a new topic can be restored. Use `klamm remote restore`.".to_owned(),
        ));
    }

    let is_disabled = is_set(before, "remote.storage.enable") && !is_set(after, "remote.storage.enable");
    if is_disabled && !is_set(after, "remote.log.delete.on.disable") {
        let message = "It is invalid to disable remote storage without deleting remote data. If you want to keep the \
            remote data and turn to read only, please set `remote.storage.enable=true,remote.log.copy.disable=true`. If you \
            want to disable remote storage and delete all remote data, please set \
            `remote.storage.enable=false,remote.log.delete.on.disable=true`.";
        return Err(ConfigError::Tiering(message.to_owned()));
    }
    Ok(())
}

/// Returns the effective value of a topic key: the override if it is valid, otherwise the value inherited
/// from the broker's layers.
pub(super) fn effective_value(name: &str, overrides: &Values, layers: &ConfigLayers) -> Option<ConfigValue> {
    let definition = topic_definitions().get(name)?;
    overrides
        .get(name)
        .and_then(|text| parse_value(definition, text).ok())
        .or_else(|| layers.inherited_value(definition))
}

struct Lookup<'a> {
    overrides: &'a Values,
    layers: &'a ConfigLayers,
}

impl Lookup<'_> {
    fn value(&self, name: &str) -> Option<ConfigValue> {
        effective_value(name, self.overrides, self.layers)
    }

    fn long(&self, name: &str) -> i64 {
        match self.value(name) {
            Some(ConfigValue::Integer(number)) => number,
            _ => unreachable!("{name} is a number with a default"),
        }
    }

    fn int(&self, name: &str) -> i32 {
        i32::try_from(self.long(name)).expect("an INT value is range-checked when it is parsed")
    }

    fn flag(&self, name: &str) -> bool {
        matches!(self.value(name), Some(ConfigValue::Boolean(true)))
    }

    fn string(&self, name: &str) -> String {
        match self.value(name) {
            Some(ConfigValue::String(string)) => string,
            _ => String::new(),
        }
    }

    fn list(&self, name: &str) -> Vec<String> {
        match self.value(name) {
            Some(ConfigValue::List(items)) => items,
            _ => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values<const N: usize>(pairs: [(&str, &str); N]) -> Values {
        pairs.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    #[test]
    fn contradictory_tiering_settings_are_rejected() {
        let layers = ConfigLayers::new(values([("remote.log.storage.system.enable", "true")]));
        let tiered = |extra| values([("remote.storage.enable", "true"), ("local.retention.ms", "10"), extra]);
        let is_valid = |extra| validate_topic_configs_with_layers(&tiered(extra), &layers).is_ok();
        assert!(is_valid(("retention.ms", "10")) && is_valid(("remote.copy.lag.ms", "10")));
        for extra in [
            ("retention.ms", "9"),
            ("local.retention.ms", "-1"),
            ("remote.copy.lag.ms", "11"),
            ("cleanup.policy", "compact"),
            ("remote.log.copy.disable", "true"),
        ] {
            assert!(!is_valid(extra), "{extra:?}");
        }
        let before = tiered(("retention.ms", "10"));
        assert!(validate_tiering_change(&before, &values([])).is_err());
        assert!(
            validate_tiering_change(&before, &values([("remote.log.delete.on.disable", "true")])).is_ok()
        );
    }

    fn error_message<const N: usize>(pairs: [(&str, &str); N]) -> String {
        validate_topic_configs(&values(pairs)).expect_err("the config is invalid").to_string()
    }

    #[test]
    fn defaults_match_kafka() {
        let config = TopicConfig::default();
        assert_eq!(config.segment_bytes, 1 << 30);
        assert_eq!(config.segment_ms, 7 * 24 * 3_600_000);
        assert_eq!(config.retention_ms, 7 * 24 * 3_600_000);
        assert_eq!(config.flush_ms, i64::MAX);
        assert_eq!(config.max_message_bytes, 1_048_588);
        assert_eq!(config.compression_type, CompressionType::Producer);
        assert_eq!(config.cleanup_policy, CleanupPolicy { compact: false, delete: true });
    }

    #[test]
    fn the_highest_precedence_layer_wins() {
        let mut layers = ConfigLayers::new(values([
            ("log.retention.hours", "24"),
            ("log.roll.hours", "5"),
            ("log.roll.ms", "7200000"),
            ("log.segment.bytes", "2000000"),
            ("log.flush.scheduler.interval.ms", "1000"),
        ]));
        let config = TopicConfig::effective(&Values::new(), &layers);
        assert_eq!(config.retention_ms, 24 * 3_600_000);
        assert_eq!(config.segment_ms, 7_200_000);
        assert_eq!(config.segment_bytes, 2_000_000);
        assert_eq!(config.flush_ms, 1000);

        let static_config =
            [("log.retention.hours", "24"), ("log.retention.minutes", "7"), ("log.roll.jitter.hours", "2")];
        let config = TopicConfig::effective(&Values::new(), &ConfigLayers::new(values(static_config)));
        assert_eq!((config.retention_ms, config.segment_jitter_ms), (7 * 60_000, 2 * 3_600_000));
        let static_config =
            [("log.retention.minutes", "7"), ("log.retention.ms", "5"), ("log.roll.jitter.ms", "3")];
        let config = TopicConfig::effective(&Values::new(), &ConfigLayers::new(values(static_config)));
        assert_eq!((config.retention_ms, config.segment_jitter_ms), (5, 3));

        layers.cluster = values([("log.segment.bytes", "3000000"), ("log.retention.ms", "-5")]).into();
        let config = TopicConfig::effective(&Values::new(), &layers);
        assert_eq!(config.segment_bytes, 3_000_000);
        assert_eq!(config.retention_ms, -1);

        layers.broker = values([("log.segment.bytes", "4000000")]).into();
        assert_eq!(TopicConfig::effective(&Values::new(), &layers).segment_bytes, 4_000_000);

        let overrides = values([("segment.bytes", " 5000000 "), ("cleanup.policy", "")]);
        let config = TopicConfig::effective(&overrides, &layers);
        assert_eq!(config.segment_bytes, 5_000_000);
        assert_eq!(config.cleanup_policy, CleanupPolicy { compact: false, delete: false });
    }

    #[test]
    fn compacted_topics_roll_at_the_max_compaction_lag() {
        let pairs = [("segment.ms", "5000"), ("max.compaction.lag.ms", "300"), ("cleanup.policy", "compact")];
        let rolls_after = |pairs: &[(&str, &str)]| {
            let overrides = pairs.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
            TopicConfig::effective(&overrides, &ConfigLayers::default()).max_segment_ms()
        };
        assert_eq!(rolls_after(&pairs), 300);
        assert_eq!(rolls_after(&pairs[..2]), 5000);
        assert_eq!(rolls_after(&[pairs[0], pairs[2]]), 5000);
    }

    #[test]
    fn invalid_values_fall_back_to_the_default() {
        let layers = ConfigLayers::new(values([("log.segment.bytes", "many")]));
        assert_eq!(TopicConfig::effective(&values([("segment.ms", "x")]), &layers), TopicConfig::default());
    }

    #[test]
    fn error_messages_match_kafka() {
        assert_eq!(
            error_message([("no.such", "1"), ("retention.ms", "x")]),
            "Unknown topic config name: no.such"
        );
        assert_eq!(
            error_message([("retention.ms", "-2")]),
            "Invalid value -2 for configuration retention.ms: Value must be at least -1"
        );
        // Keys are validated in the order of Kafka's definitions, not in request order.
        assert_eq!(
            error_message([("retention.ms", "x"), ("segment.ms", "y")]),
            "Invalid value y for configuration segment.ms: Not a number of type LONG"
        );
        assert_eq!(
            error_message([("min.compaction.lag.ms", "5"), ("max.compaction.lag.ms", "4")]),
            "conflict topic config setting min.compaction.lag.ms (5) > max.compaction.lag.ms (4)"
        );
        assert_eq!(
            error_message([("remote.storage.enable", "true")]),
            "Tiered Storage functionality is disabled in the broker. Topic cannot be configured with remote log \
             storage. Set klamm.remote.storage.url on all nodes first."
        );

        assert_eq!(validate_topic_configs(&values([("cleanup.policy", "")])), Ok(()));
        assert_eq!(validate_topic_configs(&values([("internal.segment.bytes", "5")])), Ok(()));
    }

    #[test]
    fn an_override_is_checked_against_inherited_values() {
        let layers = ConfigLayers::new(values([("log.cleaner.max.compaction.lag.ms", "10")]));
        assert!(
            validate_topic_configs_with_layers(&values([("min.compaction.lag.ms", "11")]), &layers).is_err()
        );
    }
}
