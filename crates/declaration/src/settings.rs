//! Facts about the settings of topics, groups and brokers. This module is pure.

use std::collections::BTreeMap;

use klamm_client::admin::{ConfigEntry, ConfigResource};
use klamm_protocol::mirror_link::MIRROR_SETTINGS;
use klamm_protocol::topics::{HIGHEST_SCHEMA_SETTING, RESTORE_FROM_SETTING};
use klamm_util::ordered::CollectOrdered;

/// Returns the settings that a resource has itself, without secrets and without the state of running operations.
#[must_use]
pub fn own_settings(
    resource: &ConfigResource,
    entries: &BTreeMap<String, ConfigEntry>,
) -> BTreeMap<String, String> {
    let is_declarable = |(key, entry): &(&String, &ConfigEntry)| {
        entry.source == resource.own_source()
            && !entry.is_sensitive
            && !is_secret(key)
            && !is_operation_state(key)
    };
    let own = entries.iter().filter(is_declarable);
    own.filter_map(|(key, entry)| Some((key.clone(), entry.value.clone()?))).collect_ordered()
}

/// Returns whether an operation such as a reassignment sets this key and removes it again.
#[must_use]
pub fn is_operation_state(key: &str) -> bool {
    key.contains(".replication.throttled.")
        || [RESTORE_FROM_SETTING, HIGHEST_SCHEMA_SETTING].contains(&key)
        || MIRROR_SETTINGS.contains(&key)
}

pub(crate) fn is_secret(key: &str) -> bool {
    ["password", "passphrase", "secret", "jaas.config", "keystore.key"].iter().any(|word| key.contains(word))
}
