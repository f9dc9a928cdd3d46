//! Chooses the replication factor and `min.insync.replicas` where nobody has.
//!
//! A new topic gets up to three replicas. With three or more, it gets `min.insync.replicas=2` as a setting of its own, so existing
//! topics do not change, and Kafka's brokers agree with the controller about it.
//!
//! A value counts as chosen if the file of this controller or of any broker has it, or if an operator has stored it. Brokers report
//! theirs as features of their registration, which every controller keeps. The cluster default that a first start stores for the
//! ELR (KIP-966) is nobody's choice, and follows a file that is changed to a higher value.

use std::collections::BTreeMap;

use klamm_protocol::topics::MIN_INSYNC_CHOSEN_SETTING;

use super::Controller;
use super::configs::MIN_INSYNC_REPLICAS;
use crate::history::{config_record, config_value};
use crate::image::{ConfigResource, FeatureRange, MetadataImage};
use crate::record::MetadataRecord;

/// The number of replicas that a topic gets by default if there are enough brokers.
pub const REPLICAS_DEFAULT_MAX: usize = 3;
const MIN_INSYNC_DEFAULT: i16 = 2;
const UNSET: i16 = 0;
const REPLICATION_FACTOR: &str = "default.replication.factor";

/// Returns the entries of a broker's registration that report these settings from its file.
#[must_use]
pub fn registration_entries(static_config: &BTreeMap<String, String>) -> Vec<(String, FeatureRange)> {
    let entry = |key| {
        let level_max = static_value(static_config, key).unwrap_or(UNSET);
        (feature_name(key), FeatureRange { level_min: 0, level_max })
    };
    [REPLICATION_FACTOR, MIN_INSYNC_REPLICAS].map(entry).into()
}

/// Returns whether an operator has set the cluster's `min.insync.replicas`.
#[must_use]
pub fn is_min_insync_chosen(image: &MetadataImage) -> bool {
    config_value(image, MIN_INSYNC_CHOSEN_SETTING).is_some()
}

/// Returns the record that marks the cluster's `min.insync.replicas` as an operator's choice.
pub(super) fn chosen_record() -> MetadataRecord {
    config_record(MIN_INSYNC_CHOSEN_SETTING, "true".to_owned())
}

impl Controller {
    pub(super) fn default_replication_factor(&self) -> i16 {
        let image = self.image();
        let broker_count = image.brokers().keys().filter(|node| !image.is_cordoned(**node)).count();
        static_value(&self.settings.static_config, REPLICATION_FACTOR)
            .or_else(|| self.value_of_brokers(REPLICATION_FACTOR))
            .unwrap_or(broker_count.clamp(1, REPLICAS_DEFAULT_MAX) as i16)
    }

    /// Adds `min.insync.replicas` to the settings of a new topic if the cluster's stored default is too low for it.
    pub(super) fn add_default_min_insync(
        &self,
        configs: &mut BTreeMap<String, String>,
        replica_count: usize,
    ) {
        let is_wanted = replica_count >= REPLICAS_DEFAULT_MAX || self.min_insync_of_files().is_some();
        if let Some(value) = self.min_insync_of_new_topics().filter(|_| is_wanted) {
            configs.entry(MIN_INSYNC_REPLICAS.to_owned()).or_insert_with(|| value.to_string());
        }
    }

    /// Returns whether a setting is what [`Self::add_default_min_insync`] adds.
    pub(super) fn is_default_min_insync(&self, name: &str, value: &str) -> bool {
        name == MIN_INSYNC_REPLICAS
            && self.min_insync_of_new_topics().is_some_and(|default| value.parse() == Ok(default))
    }

    /// Returns the records that raise the stored cluster default, because a broker's file has a higher value than any had `before`.
    /// An upgrade changes nothing, because the brokers of Kafka and of earlier releases do not tell their values.
    pub(super) fn raise_min_insync(&self, before: &Self) -> Vec<MetadataRecord> {
        let name = feature_name(MIN_INSYNC_REPLICAS);
        let were_known =
            before.image().brokers().values().all(|broker| broker.features.contains_key(name.as_str()));
        let wanted = self.value_of_brokers(MIN_INSYNC_REPLICAS);
        let is_raised = were_known
            && wanted > before.value_of_brokers(MIN_INSYNC_REPLICAS).max(self.automatic_min_insync());
        if !is_raised || self.automatic_min_insync().is_none() {
            return Vec::new();
        }
        let values = [(MIN_INSYNC_REPLICAS.to_owned(), wanted.map(|wanted| wanted.to_string()))];
        self.config_records(&ConfigResource::broker_default(), &values.into())
    }

    fn min_insync_of_new_topics(&self) -> Option<i16> {
        let image = self.image();
        let of_files = self.min_insync_of_files();
        let is_stored =
            |resource: ConfigResource| image.config_value(&resource, MIN_INSYNC_REPLICAS).is_some();
        if image.has_eligible_leader_replicas() {
            Some(of_files.unwrap_or(MIN_INSYNC_DEFAULT))
                .filter(|wanted| self.automatic_min_insync().is_some_and(|stored| stored < *wanted))
        } else {
            let mut resources = image
                .brokers()
                .keys()
                .map(|node| ConfigResource::broker(*node))
                .chain([ConfigResource::broker_default()]);
            (of_files.is_none() && !resources.any(is_stored)).then_some(MIN_INSYNC_DEFAULT)
        }
    }

    /// Returns the stored cluster default, unless an operator has set it.
    fn automatic_min_insync(&self) -> Option<i16> {
        let image = self.image();
        let stored = image.config_value(&ConfigResource::broker_default(), MIN_INSYNC_REPLICAS)?;
        stored
            .trim()
            .parse()
            .ok()
            .filter(|_| image.has_eligible_leader_replicas() && !is_min_insync_chosen(image))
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
            .filter(|value| *value != UNSET)
            .max()
    }
}

fn feature_name(key: &str) -> String {
    format!("klamm.{key}")
}

fn static_value(static_config: &BTreeMap<String, String>, key: &str) -> Option<i16> {
    static_config.get(key)?.trim().parse().ok()
}
