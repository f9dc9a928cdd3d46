//! Removes Bitnami's variables from an environment that was written for another image, which ignores them.
//!
//! **Invariant:** ignoring a variable never moves the data, shortens the default retention or removes a protection. A node of an
//! earlier release may have run with it.

use std::collections::BTreeSet;
use std::path::Path;

use klamm_cluster::config::split_list;
use klamm_protocol::ordered::CollectOrdered;

use super::replaced::{CHOICE, ReplacedImage, Vendor};
use crate::config::sources::{BITNAMI_PREFIX, Sources, env_var_to_key, synonyms};

/// The default of `log.retention.hours`.
const RETENTION_DEFAULT_MS: i64 = 168 * 3_600_000;
/// The beginnings of the keys that define the node's place in its cluster and its protection, and of Klamm's own keys.
const ESSENTIAL_PREFIXES: [&str; 11] = [
    "advertised.listeners",
    "allow.everyone.",
    "authorizer.",
    "controller.quorum.",
    "inter.broker.listener.",
    "klamm.",
    "listener",
    "process.roles",
    "sasl.",
    "ssl.",
    "super.users",
];

pub(in crate::config) fn remove(replaced: &ReplacedImage, sources: &mut Sources, warnings: &mut Vec<String>) {
    if replaced.vendor == Vendor::Bitnami {
        return;
    }
    let leftovers: Vec<_> =
        sources.environment.extract_if(.., |(name, _)| name.starts_with(BITNAMI_PREFIX)).collect();
    let set_elsewhere: BTreeSet<String> = sources.merge().unwrap_or_default().0.into_keys().collect_ordered();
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

fn is_needed(sources: &Sources, set_elsewhere: &BTreeSet<String>, key: &str, value: &str) -> bool {
    let is_any_set = |keys: &[&str]| keys.iter().any(|key| set_elsewhere.contains(*key));
    let keeps_longer = |unit_ms: i64| {
        value
            .trim()
            .parse()
            .is_ok_and(|count: i64| count < 0 || count.saturating_mul(unit_ms) > RETENTION_DEFAULT_MS)
    };

    match key {
        "log.dirs" if sources.variable("KAFKA_LOG_DIRS").is_some() => false,
        "log.dirs" | "log.dir" | "metadata.log.dir" => {
            split_list(value).iter().any(|dir| sources.stored_node_id(Path::new(dir)).is_some())
        }
        _ if is_any_set(&[key]) || is_any_set(&synonyms(key)) => false,
        "node.id" | "broker.id" => !is_any_set(&["node.id", "broker.id"]),
        "controller.quorum.voters" | "controller.quorum.bootstrap.servers" => {
            !is_any_set(&["controller.quorum.voters", "controller.quorum.bootstrap.servers"])
        }
        "log.retention.ms" => keeps_longer(1),
        "log.retention.minutes" => keeps_longer(60_000),
        "log.retention.hours" => keeps_longer(3_600_000),
        _ => ESSENTIAL_PREFIXES.iter().any(|prefix| key.starts_with(prefix)),
    }
}
