//! The delivery configuration of a share group. Group overrides take precedence over the broker's defaults.

use std::sync::Arc;

use klamm_cluster::config::{ConfigLayers, RetryBackoff, clamped_group_override, duration_ms};
use klamm_cluster::features::SHARE_VERSION;
use klamm_cluster::image::{ConfigResource, ConfigResourceType, ConfigValues, MetadataImage};
use klamm_protocol::schedule::RETRY_BACKOFF_SETTING;

/// The level of `share.version` at which Kafka writes dead letters (KIP-1191).
const DEAD_LETTERS_LEVEL: i16 = 2;

/// The delivery configuration of a share partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveryRules {
    /// `share.record.lock.duration.ms`.
    pub lock_duration_ms: u64,
    /// `share.delivery.count.limit`.
    pub delivery_count_limit: u8,
    /// `share.partition.max.record.locks`: the number of offsets in a full window.
    pub record_locks_max: i64,
    /// `share.renew.acknowledge.enable`.
    pub may_renew: bool,
    /// Whether `share.isolation.level` is `read_committed`.
    pub reads_committed: bool,
    /// Whether the group has a dead-letter topic.
    pub has_dead_letters: bool,
    /// Whether every broker can finish a dead letter that another has begun. Otherwise, its record is stored as available.
    pub stores_archiving: bool,
    /// `klamm.share.retry.backoff.ms`.
    pub retry_backoff: RetryBackoff,
}

/// `share.auto.offset.reset`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OffsetReset {
    /// Start at the log end offset.
    Latest,
    /// Start at the log start offset.
    Earliest,
    /// Start at the first record that is at most this many milliseconds old.
    ByDurationMs(i64),
}

/// The configuration of one share group in a metadata image.
#[derive(Clone, Copy, Debug)]
pub struct ShareConfig<'a> {
    image: &'a MetadataImage,
    overrides: Option<&'a ConfigValues>,
}

impl<'a> ShareConfig<'a> {
    /// Returns the configuration of `group`.
    #[must_use]
    pub fn for_group(image: &'a MetadataImage, group: &Arc<str>) -> Self {
        Self {
            image,
            overrides: image.config(&ConfigResource::new(ConfigResourceType::Group, group.clone())),
        }
    }

    /// Returns the delivery rules, using the broker's defaults and bounds from `layers`.
    #[must_use]
    pub fn rules(self, layers: &ConfigLayers) -> DeliveryRules {
        let number = |broker_key: &str| {
            let overridden = self.overrides.and_then(|overrides| {
                clamped_group_override(overrides, broker_key.strip_prefix("group.")?, layers)
            });
            overridden.or_else(|| layers.integer(broker_key)).unwrap_or(0)
        };
        DeliveryRules {
            lock_duration_ms: number("group.share.record.lock.duration.ms").unsigned_abs(),
            delivery_count_limit: u8::try_from(number("group.share.delivery.count.limit")).unwrap_or(u8::MAX),
            record_locks_max: number("group.share.partition.max.record.locks"),
            may_renew: !self.is_set_to("share.renew.acknowledge.enable", "false"),
            reads_committed: self.is_set_to("share.isolation.level", "read_committed"),
            has_dead_letters: self.dead_letter_topic().is_some(),
            stores_archiving: self.image.feature_level(SHARE_VERSION) >= DEAD_LETTERS_LEVEL,
            retry_backoff: self
                .text(RETRY_BACKOFF_SETTING)
                .and_then(RetryBackoff::parse)
                .unwrap_or(RetryBackoff::NONE),
        }
    }

    /// Returns where the group starts on a partition that it has not consumed before.
    #[must_use]
    pub fn offset_reset(self) -> OffsetReset {
        const KEY: &str = "share.auto.offset.reset";
        match self.text(KEY).and_then(|text| duration_ms(text.split_once(':')?.1)) {
            Some(ms) => OffsetReset::ByDurationMs(ms),
            None if self.is_set_to(KEY, "earliest") => OffsetReset::Earliest,
            None => OffsetReset::Latest,
        }
    }

    /// `errors.deadletterqueue.topic.name`.
    #[must_use]
    pub fn dead_letter_topic(self) -> Option<&'a str> {
        self.text("errors.deadletterqueue.topic.name").filter(|name| !name.is_empty())
    }

    /// `errors.deadletterqueue.copy.record.enable`.
    #[must_use]
    pub fn copies_records(self) -> bool {
        self.is_set_to("errors.deadletterqueue.copy.record.enable", "true")
    }

    fn text(self, name: &str) -> Option<&'a str> {
        Some(self.overrides?.get(name)?.trim())
    }

    fn is_set_to(self, name: &str, value: &str) -> bool {
        self.text(name).is_some_and(|text| text.eq_ignore_ascii_case(value))
    }
}
