//! Decides which changes are risky, and says why. Every front end shows these reasons before it makes the change.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use klamm_client::Admin;
use klamm_client::admin::{AdminResults, ConfigChange, ConfigKind, ConfigResource};
use klamm_util::ordered::singleton;

use crate::settings::{inherit_broker_defaults, is_same_value, items, settings_of};
use crate::topics::{Role, Roles};
use crate::units::describe_value;

/// A broker that hangs must not hold up a change that does not need it.
const DEFAULTS_TIME_MAX: Duration = Duration::from_secs(2);

/// The harm that a change can do. It is displayed as the end of a sentence about the change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the text describes each variant")]
pub enum Risk {
    DeletesRecords,
    LowersDurability,
    MovesKeys,
    GrantsAccess,
    LocksOut,
}

/// A risky change. It is displayed as a sentence without a capital and a full stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Concern {
    /// The harm that the change can do.
    pub risk: Risk,
    change: String,
    /// What else follows from the role of the topic.
    consequence: Option<&'static str>,
}

/// A protected topic cannot get more partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it cannot have more partitions, because {}", .0.growth())]
pub struct FixedPartitions(Role);

impl Risk {
    /// Returns the risk of changing a setting. A value is `None` if it is not known.
    #[must_use]
    pub fn of_setting(key: &str, from: Option<&str>, to: Option<&str>) -> Option<Self> {
        if may_delete_records(key, from, to) {
            Some(Self::DeletesRecords)
        } else {
            lowers_durability(key, from, to).then_some(Self::LowersDurability)
        }
    }
}

/// Judges the addition of partitions to a topic.
///
/// # Errors
/// Fails if that would stop a service for good.
pub fn of_more_partitions(roles: &Roles, topic: &str) -> Result<Concern, FixedPartitions> {
    match roles.of(topic) {
        Some(role) if role.is_protected() => Err(FixedPartitions(role)),
        role => Ok(Concern {
            risk: Risk::MovesKeys,
            change: format!("adding partitions to {topic} cannot be undone, and"),
            consequence: role.map(Role::growth),
        }),
    }
}

/// Judges a setting of a new topic. A retention of less than an hour is often a number of days or seconds, and one of less than a MiB
/// a number of GiB.
#[must_use]
pub fn of_new_topic(key: &str, value: &str) -> Option<String> {
    let least = match key {
        "retention.ms" => 3_600_000,
        "retention.bytes" => 1 << 20,
        _ => return None,
    };
    let is_small = value.trim().parse().is_ok_and(|number: i64| (0..least).contains(&number));
    is_small
        .then(|| format!("the topic will delete each record soon after {key}={}", describe_value(key, value)))
}

/// Says why an application's record does not belong in a topic.
#[must_use]
pub fn of_write(roles: &Roles, topic: &str) -> Option<String> {
    Some(format!(
        "{topic} is not an ordinary topic, and a wrong record can damage it: {}",
        roles.of(topic)?.loss()
    ))
}

/// Says what the deletion of a topic or of its records breaks, if the topic holds more than an application's records.
#[must_use]
pub fn of_deletion(roles: &Roles, topic: &str) -> Option<String> {
    Some(format!("{topic} is not an ordinary topic: {}", roles.of(topic)?.loss()))
}

/// Compares changes with the current settings of a resource. A value that cannot be read counts as the safest one.
pub async fn of_settings(
    admin: &Admin,
    resource: &ConfigResource,
    changes: &BTreeMap<String, ConfigChange>,
) -> Vec<Concern> {
    if !matches!(resource.kind, ConfigKind::Topic | ConfigKind::Broker) {
        return Vec::new();
    }

    let subject = if resource.name.is_empty() { "all brokers".to_owned() } else { resource.to_string() };
    let mut concerns = Vec::new();
    for Transition { key, from, to } in transitions(admin, resource, changes).await {
        let Some(risk) = Risk::of_setting(key, from.as_deref(), to.as_deref()) else { continue };
        let describe = |value: Option<String>| {
            value.map_or("its default".to_owned(), |value| describe_value(key, &value))
        };
        let change = format!("changing {key} of {subject} from {} to {}", describe(from), describe(to));
        concerns.push(Concern { risk, change, consequence: None });
    }

    if resource.kind == ConfigKind::Topic && !concerns.is_empty() {
        let loss = Roles::fetch(admin).await.of(&resource.name).map(Role::loss);
        concerns.iter_mut().for_each(|concern| concern.consequence = loss);
    }
    concerns
}

/// The values of a setting before and after a change, where they are known.
pub(crate) struct Transition<'a> {
    pub(crate) key: &'a str,
    pub(crate) from: Option<String>,
    pub(crate) to: Option<String>,
}

#[allow(clippy::disallowed_methods, reason = "the front ends are not simulated")]
pub(crate) async fn transitions<'a>(
    admin: &Admin,
    resource: &ConfigResource,
    changes: &'a BTreeMap<String, ConfigChange>,
) -> Vec<Transition<'a>> {
    let entries = admin.describe_configs([resource.clone()]).await.and_then(AdminResults::one);
    let mut settings: BTreeMap<_, _> =
        singleton((resource.clone(), settings_of(entries.unwrap_or_default(), resource.own_source())));
    if resource.kind == ConfigKind::Broker
        || changes.values().any(|change| matches!(change, ConfigChange::Delete))
    {
        let _ = tokio::time::timeout(DEFAULTS_TIME_MAX, inherit_broker_defaults(admin, &mut settings)).await;
    }

    let transitions = changes.iter().filter_map(|(key, change)| {
        let setting = settings[resource].get(key).cloned().unwrap_or_default();
        // The removal of a setting that is not set changes nothing, even if its value is unknown.
        let is_effective = setting.own.is_some() || !matches!(change, ConfigChange::Delete);
        is_effective.then(|| Transition {
            key,
            from: setting.value().map(str::to_owned),
            to: setting.value_after(change),
        })
    });
    transitions.collect()
}

impl fmt::Display for Risk {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::DeletesRecords => "can delete records",
            Self::LowersDurability => "lets a failure lose acknowledged records",
            Self::MovesKeys => "moves keys to other partitions",
            Self::GrantsAccess => "can expose records",
            Self::LocksOut => "can lock you or a node out",
        })
    }
}

impl fmt::Display for Concern {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.change, self.risk)?;
        self.consequence.map_or(Ok(()), |consequence| write!(formatter, "; {consequence}"))
    }
}

fn may_delete_records(key: &str, from: Option<&str>, to: Option<&str>) -> bool {
    let limit = |value: Option<&str>| {
        value?.trim().parse::<i64>().ok().map(|number| if number < 0 { i64::MAX } else { number })
    };
    let adds_item = |from: Option<&str>, to: Option<&str>| match from.zip(to) {
        Some((from, to)) => !items(to).is_subset(&items(from)),
        None => true,
    };

    match key.strip_prefix("log.").unwrap_or(key) {
        "retention.ms"
        | "retention.bytes"
        | "delete.retention.ms"
        | "cleaner.delete.retention.ms"
        | "min.compaction.lag.ms"
        | "cleaner.min.compaction.lag.ms"
        | "klamm.disk.max.bytes"
        | "klamm.disk.max.percent"
        | "klamm.disk.min.retention.ms" => limit(to).unwrap_or(0) < limit(from).unwrap_or(i64::MAX),
        "cleanup.policy" => adds_item(from, to),
        "klamm.disk.keep.topics" => adds_item(to, from),
        "remote.storage.enable" => from == Some("true") && !to.is_some_and(|to| is_same_value("true", to)),
        _ => false,
    }
}

/// Returns whether changing a setting lets a failure lose records that it could not lose before.
fn lowers_durability(key: &str, from: Option<&str>, to: Option<&str>) -> bool {
    let Some((from, to)) = from.zip(to.map(str::trim)) else { return false };
    match key {
        "min.insync.replicas" => to.parse::<i32>().is_ok_and(|to| Some(to) < from.parse().ok()),
        "unclean.leader.election.enable" => from == "false" && is_same_value("true", to),
        "klamm.durability" => from == "flushed" && to == "page_cache",
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_direction_of_a_change_deletes_records() {
        for (key, keeping, deleting) in [
            ("retention.ms", "-1", "9999999999"),
            ("log.retention.bytes", "10", "9"),
            ("cleanup.policy", "compact", "compact,delete"),
            ("remote.storage.enable", "true", "false"),
            ("klamm.disk.keep.topics", "a,b", "a"),
        ] {
            assert!(may_delete_records(key, Some(keeping), Some(deleting)), "{key}");
            assert!(may_delete_records(key, Some(keeping), None), "{key}");
            assert!(!may_delete_records(key, Some(deleting), Some(keeping)), "{key}");
        }
    }
}
