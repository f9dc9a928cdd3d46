//! Removes Bitnami's variables from an environment that was written for another image, which ignores them.
//!
//! **Invariant:** ignoring a variable never moves the data, shortens the retention or removes a protection. A node of an
//! earlier release may have run with it.

use std::path::Path;

use klamm_cluster::config::split_list;

use super::replaced::{CHOICE, ReplacedImage, Vendor};
use crate::quorum::{INTERNAL_REPLICATION_KEYS, listed_controllers};
use crate::sources::{BITNAMI_PREFIX, RawSettings, Sources, env_var_to_key, raw_text, synonyms};

/// The default of `log.retention.hours` and of `offsets.retention.minutes`.
const RETENTION_DEFAULT_MS: i64 = 168 * 3_600_000;
/// The keys for the retention time in order of precedence, with their units in milliseconds.
const RETENTION_UNITS: [(&str, i64); 3] =
    [("log.retention.ms", 1), ("log.retention.minutes", 60_000), ("log.retention.hours", 3_600_000)];
/// These apply even if the key has another value elsewhere.
const STRICT_VALUES: [(&str, &str); 3] = [
    ("allow.everyone.if.no.acl.found", "false"),
    ("delete.topic.enable", "false"),
    ("ssl.client.auth", "required"),
];
/// The beginnings of the keys that define the node's place in its cluster, its storage and its protection, and of Klamm's own keys.
const ESSENTIAL_PREFIXES: [&str; 16] = [
    "advertised.listeners",
    "allow.everyone.",
    "authorizer.",
    "controller.listener.",
    "controller.quorum.",
    "delegation.token.",
    "klamm.",
    "listener",
    "log.cleanup.policy",
    "log.flush.",
    "process.roles",
    "remote.log.",
    "rsm.config.",
    "sasl.",
    "ssl.",
    "super.users",
];

pub fn remove(replaced: &ReplacedImage, sources: &mut Sources, warnings: &mut Vec<String>) {
    if replaced.vendor == Vendor::Bitnami {
        return;
    }
    let leftovers: Vec<_> =
        sources.environment.extract_if(.., |(name, _)| name.starts_with(BITNAMI_PREFIX)).collect();
    let (set_elsewhere, _) = sources.merge().unwrap_or_default();
    let (kept, ignored): (Vec<_>, Vec<_>) = leftovers.into_iter().partition(|(name, value)| {
        env_var_to_key(name).is_some_and(|key| is_needed(sources, &set_elsewhere, &key, value))
    });

    let names = |variables: &[(String, String)]| {
        variables.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ")
    };
    if !ignored.is_empty() {
        warnings.push(format!(
            "these variables have no effect, as in {}: {}; to apply them, remove CFG_ from their names or set \
             {CHOICE}=bitnami",
            replaced.vendor,
            names(&ignored)
        ));
    }
    if !kept.is_empty() {
        warnings.push(format!(
            "{} ignores these variables, but they apply here because the data or its protection may depend on \
             them: {}; remove them, or remove CFG_ from their names",
            replaced.vendor,
            names(&kept)
        ));
    }
    sources.environment.extend(kept);
}

fn is_needed(sources: &Sources, set_elsewhere: &RawSettings, key: &str, value: &str) -> bool {
    let is_any_set = |keys: &[&str]| keys.iter().any(|key| set_elsewhere.contains_key(*key));

    match key {
        "log.dirs" if sources.variable("KAFKA_LOG_DIRS").is_some() => false,
        "log.dirs" | "log.dir" | "metadata.log.dir" => {
            split_list(value).iter().any(|dir| sources.stored_node_id(Path::new(dir)).is_some())
        }
        _ if STRICT_VALUES.contains(&(key, value.trim())) => true,
        _ if let Some((_, unit_ms)) = RETENTION_UNITS.iter().find(|(name, _)| *name == key) => {
            let mut others = RETENTION_UNITS
                .iter()
                .filter_map(|(key, unit_ms)| retention_ms(raw_text(set_elsewhere, key)?, *unit_ms));
            retention_ms(value, *unit_ms) > Some(others.next().unwrap_or(RETENTION_DEFAULT_MS))
        }
        _ if is_any_set(&[key]) || is_any_set(&synonyms(key)) => false,
        "node.id" | "broker.id" => !is_any_set(&["node.id", "broker.id"]),
        "controller.quorum.voters" | "controller.quorum.bootstrap.servers" => {
            !is_any_set(&["controller.quorum.voters", "controller.quorum.bootstrap.servers"])
        }
        "default.replication.factor" | "min.insync.replicas" => listed_controllers(set_elsewhere).len() > 1,
        "inter.broker.listener.name" | "security.inter.broker.protocol" => {
            !is_any_set(&["inter.broker.listener.name", "security.inter.broker.protocol"])
        }
        "offsets.retention.minutes" => retention_ms(value, 60_000) > Some(RETENTION_DEFAULT_MS),
        // Without these, a single broker would have no groups and no transactions.
        _ if INTERNAL_REPLICATION_KEYS.contains(&key) => {
            value.trim() == "1" && listed_controllers(set_elsewhere).len() <= 1
        }
        _ => ESSENTIAL_PREFIXES.iter().any(|prefix| key.starts_with(prefix)),
    }
}

fn retention_ms(text: &str, unit_ms: i64) -> Option<i64> {
    let count: i64 = text.trim().parse().ok()?;
    Some(if count < 0 { i64::MAX } else { count.saturating_mul(unit_ms) })
}
