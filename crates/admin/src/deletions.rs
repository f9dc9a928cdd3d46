//! Counts the existing records that a change of settings would delete.
//!
//! The count is an upper bound. It counts offsets, brokers delete only whole segments, and nobody knows beforehand what
//! compaction or a disk cap will remove.

use std::collections::BTreeMap;

use klamm_client::admin::{ConfigChange, ConfigEntry, ConfigKind, ConfigResource, ConfigSource};
use klamm_client::{Admin, Error, Partitions, Position};
use klamm_util::ordered::CollectOrdered;

use crate::offsets::fetch_bounds;
use crate::risks::{Risk, Transition, transitions};
use crate::topics::is_internal;

/// Records that expire before the next retention check count too. This is its default interval.
const CHECK_INTERVAL_MS: i64 = 300_000;
const TOPIC_KEYS: [&str; 5] =
    ["cleanup.policy", "retention.ms", "retention.bytes", "delete.retention.ms", "min.compaction.lag.ms"];

/// The limits that a change tightens for one topic. An unknown limit is 0.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Limits {
    age_ms: Option<i64>,
    size_bytes: Option<i64>,
}

const EVERYTHING: Limits = Limits { age_ms: Some(0), size_bytes: None };

/// Returns how many of the existing records `changes` can delete.
///
/// # Errors
/// Fails if the topics that `resource` governs cannot be described.
pub async fn count_endangered(
    admin: &Admin,
    resource: &ConfigResource,
    changes: &BTreeMap<String, ConfigChange>,
) -> Result<i64, Error> {
    let is_default = resource.kind == ConfigKind::Broker;
    let mut topics = match is_default {
        true => admin.list_topics().await?,
        false => admin.describe_topics([&resource.name]).await?.all()?,
    };
    topics.retain(|_, topic| !is_default || !is_internal(topic));

    let transitions = transitions(admin, resource, changes).await;
    let resources = topics.keys().map(|name| ConfigResource::new(ConfigKind::Topic, name)).collect();
    let mut groups = BTreeMap::<_, Partitions>::new();
    for (topic, entries) in admin.describe_config_keys(resources, &TOPIC_KEYS).await?.all()? {
        groups
            .entry(limits(&entries, &transitions, is_default))
            .or_default()
            .extend(topics[&topic.name].topic_partitions());
    }

    let mut total = 0;
    for (limits, partitions) in groups {
        total += count(admin, &partitions, limits).await?;
    }
    Ok(total)
}

fn limits(
    entries: &BTreeMap<String, ConfigEntry>,
    transitions: &[Transition<'_>],
    is_default: bool,
) -> Limits {
    let topic_key = |transition: &Transition<'_>| {
        transition.key.trim_start_matches("log.").trim_start_matches("cleaner.").to_owned()
    };
    let applies = |key: &String| {
        !is_default || entries.get(key).is_none_or(|entry| entry.source != ConfigSource::Topic)
    };
    let changed: BTreeMap<_, _> = transitions
        .iter()
        .map(|transition| (topic_key(transition), transition))
        .filter(|(key, _)| applies(key))
        .collect_ordered();

    let before = |key: &str| entries.get(key)?.value.as_deref();
    let after = |key: &str| changed.get(key).map_or(before(key), |transition| transition.to.as_deref());
    let is_tightened = |key: &str| {
        changed.get(key).is_some_and(|change| {
            Risk::of_setting(key, change.from.as_deref(), after(key)) == Some(Risk::DeletesRecords)
        })
    };
    let has = |policy| after("cleanup.policy").is_none_or(|list| list.contains(policy));
    let gains = |policy| has(policy) && !before("cleanup.policy").is_some_and(|list| list.contains(policy));

    let compacts_more = gains("compact")
        || has("compact") && (is_tightened("delete.retention.ms") || is_tightened("min.compaction.lag.ms"));
    if compacts_more || changed.keys().any(|key| !TOPIC_KEYS.contains(&&**key) && is_tightened(key)) {
        return EVERYTHING;
    }
    let limit = |key| {
        let limit = after(key).and_then(|value| value.trim().parse().ok()).unwrap_or(0);
        (limit >= 0 && (gains("delete") || has("delete") && is_tightened(key))).then_some(limit)
    };
    Limits { age_ms: limit("retention.ms"), size_bytes: limit("retention.bytes") }
}

#[allow(clippy::disallowed_methods, reason = "the front ends are not simulated")]
async fn count(admin: &Admin, partitions: &Partitions, limits: Limits) -> Result<i64, Error> {
    if limits == Limits::default() {
        return Ok(0);
    }
    let bounds = fetch_bounds(admin, partitions).await?;

    let mut first_kept = BTreeMap::new();
    if let Some(age_ms) = limits.age_ms {
        let oldest_ms = (jiff::Timestamp::now().as_millisecond() + CHECK_INTERVAL_MS).saturating_sub(age_ms);
        let position = if age_ms == 0 { Position::End } else { Position::Time(oldest_ms.max(0)) };
        first_kept = admin.offsets(partitions.clone(), position).await?.all()?;
    }
    if let Some(limit_bytes) = limits.size_bytes {
        let dirs = admin.describe_log_dirs().await?.all()?;
        for (partition, replica) in dirs.values().flatten().flat_map(|dir| &dir.replicas) {
            if let Some(range) = bounds.get(partition)
                && replica.size_bytes + replica.remote_bytes.unwrap_or(0) > limit_bytes
            {
                first_kept.insert(partition.clone(), range.end);
            }
        }
    }
    Ok(first_kept.iter().map(|(partition, offset)| (offset - bounds[partition].start).max(0)).sum())
}
