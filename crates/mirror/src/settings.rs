//! Decides which settings a copy gets. This module is pure.

use std::collections::{BTreeMap, BTreeSet};

use klamm_client::admin::{ConfigChange, ConfigEntry, ConfigSource};
use klamm_protocol::schedule::{DELAY_MAX_SETTING, ENABLE_SETTING, FIXED_SETTINGS, IS_SCHEDULE_SETTING};

use crate::notes::{Note, RETENTION_KEYS};

pub(crate) type Configs = BTreeMap<String, ConfigEntry>;

/// Like the retention, these decide which records are accepted and kept, so they are copied even if they are only the source's defaults.
pub const INHERITED_KEYS: [&str; 11] = [
    "compression.type",
    "delete.retention.ms",
    "max.compaction.lag.ms",
    "max.message.bytes",
    "message.timestamp.after.max.ms",
    "message.timestamp.before.max.ms",
    "message.timestamp.type",
    "min.cleanable.dirty.ratio",
    "min.compaction.lag.ms",
    "segment.bytes",
    "segment.ms",
];
/// Settings with these prefixes describe a cluster's own brokers and storage, so they do not follow the source.
const LOCAL_PREFIXES: [&str; 7] = [
    "follower.replication.",
    "leader.replication.",
    MIN_ISR,
    "unclean.",
    "remote.",
    "local.retention.",
    "klamm.",
];
const MIN_ISR: &str = "min.insync.replicas";
const TIERING: &str = "remote.storage.enable";
/// The settings with which Kafka, Redpanda and Confluent keep a topic in object storage.
const TIERING_KEYS: [&str; 3] = [TIERING, "redpanda.remote.write", "confluent.tier.enable"];
const SEGMENT_BYTES_MIN: i64 = 1 << 20;
/// Stands for "never" where the largest number would overflow when it is added to a time.
const CENTURY_MS: i64 = 100 * 365 * 24 * 3_600_000;

/// How a copy's settings must change.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub changes: BTreeMap<String, ConfigChange>,
    /// The differences that remain.
    pub warnings: Vec<String>,
}

pub(crate) fn plan(source: &Configs, target: &Configs, notes: &BTreeSet<Note>, replica_count: usize) -> Plan {
    let source = &with_current_names(source);
    let is_followed = |key: &str| !notes.contains(&Note::Own(key.to_owned()));
    let mut plan = Plan::default();
    let mut unknown = Vec::new();

    for (key, entry) in source.iter().filter(|(key, _)| is_followed(key) && !is_local(key)) {
        let Some(original) = &entry.value else { continue };
        let Some(copy) = target.get(key) else {
            unknown.extend(is_own(entry).then_some(key.as_str()));
            continue;
        };

        if is_own(entry) || RETENTION_KEYS.iter().chain(&INHERITED_KEYS).any(|inherited| inherited == key) {
            let translated = translate(key, original);
            plan.warnings
                .extend(translated.iter().map(|value| format!("{key}={original} is copied as {value:?}")));
            let value = translated.unwrap_or_else(|| original.clone());
            if !has_value(copy, &value) {
                plan.changes.insert(key.clone(), ConfigChange::Set(value));
            }
        } else if is_own(copy) && !has_value(copy, original) {
            plan.changes.insert(key.clone(), ConfigChange::Delete);
        }
    }
    if is_followed("retention.ms") && source.get("retention.ms").is_none_or(|entry| entry.value.is_none()) {
        plan.warnings.push("the source reports no retention.ms, so the copy has no limit".to_owned());
        if !target.get("retention.ms").is_some_and(|entry| has_value(entry, "-1")) {
            plan.changes.insert("retention.ms".to_owned(), ConfigChange::Set("-1".to_owned()));
        }
    }
    if !unknown.is_empty() {
        plan.warnings.push(format!("the target has no setting {}", unknown.join(", ")));
    }

    for (key, value) in missing_schedule_settings(source, target).filter(|(key, _)| is_followed(key)) {
        plan.changes.insert(key.to_owned(), ConfigChange::Set(value.to_owned()));
    }
    if is_followed(MIN_ISR) {
        plan.raise_min_isr(source, target, replica_count);
    }
    let is_tiered = |configs: &Configs| {
        TIERING_KEYS.iter().any(|key| configs.get(*key).is_some_and(|entry| has_value(entry, "true")))
    };
    if is_followed(TIERING) && is_tiered(source) && !is_tiered(target) {
        plan.warnings.push(format!("it is tiered on the source, but stays on the target's disks; choose with --topic-config {TIERING}=true or false"));
    }
    plan
}

/// Returns what a copy lacks in order to deliver scheduled records after its promotion. A pause is not copied, because a
/// cut-over begins with one on the source.
pub(crate) fn missing_schedule_settings(
    source: &Configs,
    target: &Configs,
) -> impl Iterator<Item = (&'static str, &'static str)> + use<> {
    let is_set =
        |configs: &Configs, key: &str| configs.get(key).is_some_and(|entry| has_value(entry, "true"));
    let is_missing = |key| is_set(source, key) && !is_set(target, key);
    let fixed = is_missing(IS_SCHEDULE_SETTING).then_some(FIXED_SETTINGS);
    fixed.into_iter().flatten().chain(is_missing(ENABLE_SETTING).then_some((ENABLE_SETTING, "true")))
}

impl Plan {
    fn raise_min_isr(&mut self, source: &Configs, target: &Configs, replica_count: usize) {
        let number = |entry: &ConfigEntry| entry.value.as_ref()?.parse::<usize>().ok();
        let Some(wanted) = source.get(MIN_ISR).filter(|entry| is_own(entry)).and_then(number) else { return };
        if wanted > replica_count {
            self.warnings.push(format!(
                "it has {MIN_ISR}={wanted} on the source, but only {replica_count} replicas on the target"
            ));
        }

        let possible = wanted.min(replica_count);
        if target.get(MIN_ISR).and_then(number) < Some(possible) {
            self.changes.insert(MIN_ISR.to_owned(), ConfigChange::Set(possible.to_string()));
        }
    }
}

/// Before Kafka 3.6, one setting limited timestamps in both directions.
#[must_use]
pub fn with_current_names(source: &Configs) -> Configs {
    let mut configs = source.clone();
    if let Some(entry) = configs.remove("message.timestamp.difference.max.ms") {
        for key in ["message.timestamp.after.max.ms", "message.timestamp.before.max.ms"] {
            configs.entry(key.to_owned()).or_insert_with(|| entry.clone());
        }
    }
    configs
}

/// Returns what to use for a value that Kafka 4 rejects. In doubt, the result keeps more records.
#[must_use]
pub fn translate(key: &str, value: &str) -> Option<String> {
    if key == "cleanup.policy" {
        let lower = value.to_lowercase();
        let is_known =
            lower.split_terminator(',').all(|policy| ["compact", "delete"].contains(&policy.trim()));
        return Some(if is_known { lower } else { String::new() }).filter(|translated| translated != value);
    }

    let number = value.trim().parse::<i64>().ok();
    let translated = match (key, number) {
        ("retention.ms" | "retention.bytes", None) | ("retention.ms", Some(..-1)) => -1,
        ("delete.retention.ms", None | Some(..0))
        | ("segment.ms" | "max.compaction.lag.ms", None | Some(..1)) => CENTURY_MS,
        ("segment.bytes", Some(bytes)) => bytes.clamp(SEGMENT_BYTES_MIN, i32::MAX.into()),
        _ => return None,
    };
    (Some(translated) != number).then(|| translated.to_string())
}

fn is_local(key: &str) -> bool {
    key != DELAY_MAX_SETTING && LOCAL_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

pub(crate) fn is_own(entry: &ConfigEntry) -> bool {
    entry.source == ConfigSource::Topic
}

/// Brokers differ in how they print lists and fractions.
pub(crate) fn has_value(entry: &ConfigEntry, value: &str) -> bool {
    let Some(actual) = &entry.value else { return false };
    actual.replace(' ', "") == value.replace(' ', "")
        || actual.contains('.') && actual.parse::<f64>().is_ok_and(|number| value.parse() == Ok(number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_values_are_translated_to_keep_records() {
        let cases = [
            ("delete.retention.ms", "-1", Some("3153600000000")),
            ("delete.retention.ms", "0", None),
            ("segment.bytes", "1024", Some("1048576")),
            ("segment.bytes", "4294967296", Some("2147483647")),
            ("segment.bytes", "2000000", None),
            ("retention.ms", "-1000", Some("-1")),
            ("retention.bytes", "18446744073709551615", Some("-1")),
            ("cleanup.policy", "Compact", Some("compact")),
            ("cleanup.policy", "none", Some("")),
            ("cleanup.policy", "compact, delete", None),
        ];
        for (key, value, expected) in cases {
            assert_eq!(translate(key, value).as_deref(), expected, "{key}={value}");
        }
    }
}
