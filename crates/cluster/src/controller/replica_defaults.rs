//! Chooses the replication factor and `min.insync.replicas` where nobody has.
//!
//! A new topic gets up to three replicas. With three or more, it gets `min.insync.replicas=2` as a setting of its own, so existing
//! topics do not change, and Kafka's brokers agree with the controller about it.
//!
//! A value counts as chosen if the file of this controller or of any broker has it, or if an operator has stored it. Brokers report
//! theirs as features of their registration, which every controller keeps. The cluster default that a first start stores for the
//! ELR (KIP-966) is nobody's choice.

use std::collections::BTreeMap;

use super::Controller;
use super::configs::MIN_INSYNC_REPLICAS;
use crate::history::{config_record, config_value};
use crate::image::{ConfigResource, FeatureRange};
use crate::record::MetadataRecord;

/// The number of replicas that a topic gets by default if there are enough brokers.
pub const REPLICAS_DEFAULT_MAX: usize = 3;
const MIN_INSYNC_DEFAULT: &str = "2";
const REPLICATION_FACTOR: &str = "default.replication.factor";
/// Stored once an operator has set the cluster's `min.insync.replicas`.
const CHOSEN_KEY: &str = "klamm.min.insync.replicas.chosen";

/// Returns the entries of a broker's registration that report these settings from its file.
#[must_use]
pub fn registration_entries(static_config: &BTreeMap<String, String>) -> Vec<(String, FeatureRange)> {
    let entry = |key| {
        Some((feature_name(key), FeatureRange { level_min: 0, level_max: static_value(static_config, key)? }))
    };
    [REPLICATION_FACTOR, MIN_INSYNC_REPLICAS].into_iter().filter_map(entry).collect()
}

/// Returns the record that marks the cluster's `min.insync.replicas` as an operator's choice.
pub(super) fn chosen_record() -> MetadataRecord {
    config_record(CHOSEN_KEY, "true".to_owned())
}

impl Controller {
    pub(super) fn default_replication_factor(&self) -> i16 {
        let image = self.image();
        let broker_count = image.brokers().keys().filter(|node| !image.is_cordoned(**node)).count();
        static_value(&self.settings.static_config, REPLICATION_FACTOR)
            .or_else(|| self.value_of_brokers(REPLICATION_FACTOR))
            .unwrap_or(broker_count.clamp(1, REPLICAS_DEFAULT_MAX) as i16)
    }

    /// Adds `min.insync.replicas` to the settings of a new topic, unless it has too few replicas or someone has chosen a value.
    pub(super) fn add_default_min_insync(
        &self,
        configs: &mut BTreeMap<String, String>,
        replica_count: usize,
    ) {
        if replica_count >= REPLICAS_DEFAULT_MAX && !self.is_min_insync_chosen() {
            configs.entry(MIN_INSYNC_REPLICAS.to_owned()).or_insert_with(|| MIN_INSYNC_DEFAULT.to_owned());
        }
    }

    /// Returns whether a setting is what [`Self::add_default_min_insync`] adds.
    pub(super) fn is_default_min_insync(&self, name: &str, value: &str) -> bool {
        name == MIN_INSYNC_REPLICAS && value == MIN_INSYNC_DEFAULT && !self.is_min_insync_chosen()
    }

    /// Returns the records that raise the stored cluster default to the value in a file, unless an operator has set it.
    pub(super) fn raise_min_insync(&self) -> Vec<MetadataRecord> {
        let image = self.image();
        let cluster = ConfigResource::broker_default();
        let stored =
            image.config_value(&cluster, MIN_INSYNC_REPLICAS).and_then(|value| value.trim().parse().ok());
        let is_automatic = image.has_eligible_leader_replicas() && config_value(image, CHOSEN_KEY).is_none();
        match self.min_insync_of_files() {
            Some(wanted) if is_automatic && stored.is_some_and(|stored: i16| stored < wanted) => self
                .config_records(
                    &cluster,
                    &[(MIN_INSYNC_REPLICAS.to_owned(), Some(wanted.to_string()))].into(),
                ),
            _ => Vec::new(),
        }
    }

    fn is_min_insync_chosen(&self) -> bool {
        let image = self.image();
        let stored = |resource: &ConfigResource| image.config_value(resource, MIN_INSYNC_REPLICAS);
        let is_automatic = |value: &str| value.trim() == "1" && image.has_eligible_leader_replicas();
        self.min_insync_of_files().is_some()
            || config_value(image, CHOSEN_KEY).is_some()
            || stored(&ConfigResource::broker_default()).is_some_and(|value| !is_automatic(value))
            || image.brokers().keys().any(|node| stored(&ConfigResource::broker(*node)).is_some())
    }

    fn min_insync_of_files(&self) -> Option<i16> {
        static_value(&self.settings.static_config, MIN_INSYNC_REPLICAS)
            .max(self.value_of_brokers(MIN_INSYNC_REPLICAS))
    }

    /// Returns the highest value that a broker's file has.
    fn value_of_brokers(&self, key: &str) -> Option<i16> {
        let name = feature_name(key);
        self.image()
            .brokers()
            .values()
            .filter_map(|broker| Some(broker.features.get(name.as_str())?.level_max))
            .max()
    }
}

fn feature_name(key: &str) -> String {
    format!("klamm.{key}")
}

fn static_value(static_config: &BTreeMap<String, String>, key: &str) -> Option<i16> {
    static_config.get(key)?.trim().parse().ok()
}
