//! The checks that `klamm migrate check` runs on a cluster.

use std::collections::BTreeMap;

use anyhow::Result;
use klamm_admin::cluster::state::{ClusterState, MIN_ISR, number};
use klamm_client::Admin;
use klamm_client::admin::{ConfigEntry, ConfigKind, ConfigResource, ConfigSource, Quorum};
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::schedule::IS_SCHEDULE_SETTING;

use super::findings::{Findings, Level};
use super::nodes::{Node, NodeSettings};
use super::target::{NodeChecks, Target};
use crate::support::report::abbreviate;

/// The newest Fetch version of Kafka 3.9. Klamm needs it to follow the metadata log.
const FETCH_VERSION_OF_3_9: i16 = 17;
/// The most topics or settings that one finding names.
const NAMES_MAX: usize = 5;

/// Each topic has dozens of settings, so this keeps a response at a few megabytes.
const TOPICS_PER_REQUEST: usize = 1_000;
/// The settings that resolve a blocker, with the value that does so. Kafka reveals only that they are set.
const OVERRIDES: [(&str, &str); 2] =
    [("klamm.standalone", "false"), ("klamm.sasl.plain.allow.cleartext", "true")];
/// The settings that Kafka can change while it runs, but that Klamm reads only at startup.
const LISTENER_KEYS: [&str; 3] = ["listeners", "advertised.listeners", "listener.security.protocol.map"];

/// Checks the brokers' releases. Returns `false` if one is too old for the other checks to work.
pub(super) async fn releases(admin: &Admin, findings: &mut Findings) -> Result<bool> {
    let mut is_supported = true;
    for (id, apis) in admin.api_versions().await?.successes() {
        let versions = |key: ApiKey| apis.iter().find(|api| api.key == key.code())?.served.clone();
        let fetch_version = versions(ApiKey::Fetch).map_or(0, |versions| *versions.end());

        let blocker = if versions(ApiKey::DescribeQuorum).is_none() {
            "uses ZooKeeper; migrate the cluster to KRaft with Kafka 3.9 first, or use `klamm mirror`"
        } else if fetch_version < FETCH_VERSION_OF_3_9 {
            "runs a release before Kafka 3.9; upgrade it first, or use `klamm mirror`"
        } else {
            if versions(ApiKey::Fetch).is_some_and(|versions| versions.contains(&0)) {
                findings.add(
                    Level::Warning,
                    Some(id),
                    "runs Kafka 3.9; like Kafka 4, Klamm does not serve clients older than 2.1",
                );
            }
            continue;
        };
        findings.add(Level::Blocker, Some(id), blocker);
        is_supported = false;
    }
    Ok(is_supported)
}

pub(super) async fn features(
    admin: &Admin,
    target: Target,
    checks: &dyn NodeChecks,
    findings: &mut Findings,
) -> Result<()> {
    for (name, feature) in admin.describe_features().await?.features {
        match target {
            Target::Klamm => {
                if let Some(reason) = checks.unsupported_feature(&name, feature.level) {
                    findings.add(Level::Blocker, None, reason);
                }
            }
            Target::Kafka if name == "metadata.version" => {
                let text = format!(
                    "the Kafka release that you start must support metadata.version {}, and the other levels in `klamm cluster features`",
                    feature.level
                );
                findings.add(Level::Unchecked, None, text);
            }
            Target::Kafka => {}
        }
    }
    Ok(())
}

pub(super) async fn topics(
    admin: &Admin,
    cluster: &ClusterState,
    target: Target,
    checks: &dyn NodeChecks,
    findings: &mut Findings,
) -> Result<()> {
    // The fewest replicas of any partition, by topic.
    let mut replica_counts: BTreeMap<&str, usize> = BTreeMap::new();
    for (name, partition) in &cluster.partitions {
        let count = replica_counts.entry(&name.topic).or_insert(usize::MAX);
        *count = partition.replicas.len().min(*count);
    }

    let names: Vec<&str> = replica_counts.keys().copied().collect();
    let mut topics_by_finding: BTreeMap<(Level, String), Vec<String>> = BTreeMap::new();
    for chunk in names.chunks(TOPICS_PER_REQUEST) {
        let resources = chunk.iter().map(|name| ConfigResource::new(ConfigKind::Topic, name));
        for (ConfigResource { name, .. }, entries) in admin.describe_configs(resources).await?.iter() {
            let found = match (entries, replica_counts.get(&**name)) {
                (Ok(entries), Some(replica_count)) => topic(entries, *replica_count, target, checks),
                _ => vec![(
                    Level::Unchecked,
                    "cannot read a topic's settings; this needs DescribeConfigs on it".to_owned(),
                )],
            };
            for finding in found {
                topics_by_finding.entry(finding).or_default().push(name.clone());
            }
        }
    }

    for ((level, text), names) in topics_by_finding {
        findings.add(level, None, format!("{text}; topics: {}", abbreviate(&names, NAMES_MAX)));
    }
    if let Some(reason) = cluster.brokers.keys().find_map(|id| cluster.hidden_partition(*id)) {
        findings.add(Level::Unchecked, None, reason);
    }
    Ok(())
}

fn topic(
    entries: &BTreeMap<String, ConfigEntry>,
    replica_count: usize,
    target: Target,
    checks: &dyn NodeChecks,
) -> Vec<(Level, String)> {
    let mut found = Vec::new();
    if replica_count <= entries.get(MIN_ISR).and_then(number).unwrap_or(1) {
        let text = "without a spare replica, writes fail while a broker restarts, and `can-stop` needs --allow-downtime";
        found.push((Level::Warning, text.to_owned()));
    }

    for (key, entry) in entries.iter().filter(|(_, entry)| entry.source == ConfigSource::Topic) {
        let value = entry.value.as_deref().unwrap_or_default();
        match target {
            Target::Klamm => found.extend(checks.topic_setting(key, value)),
            Target::Kafka if key == "remote.storage.enable" && value == "true" => {
                found.push((
                    Level::Warning,
                    "Kafka needs Aiven's storage plugin, configured for the same store".to_owned(),
                ));
            }
            Target::Kafka if key == IS_SCHEDULE_SETTING => {
                let text = "Kafka would never deliver scheduled records; wait until `klamm topic describe` shows none, \
                            unset klamm.schedule.enable, and delete the schedule topic";
                found.push((Level::Blocker, text.to_owned()));
            }
            Target::Kafka if key.starts_with("klamm.") => {
                found.push((
                    Level::Blocker,
                    format!("Kafka would drop {key}, so remove it with `klamm config unset`"),
                ));
            }
            Target::Kafka => {}
        }
    }
    found
}

/// Reports the group settings that Kafka does not know.
pub(super) async fn groups(admin: &Admin, findings: &mut Findings) {
    let described =
        async { admin.describe_configs(admin.list_config_resources(ConfigKind::Group).await?).await?.all() };
    let groups = match described.await {
        Ok(groups) => groups,
        Err(error) => {
            return findings.add(
                Level::Unchecked,
                None,
                format!("cannot read the groups' settings: {error}"),
            );
        }
    };

    for (ConfigResource { name, .. }, entries) in groups {
        for (key, _) in entries
            .iter()
            .filter(|(key, entry)| key.starts_with("klamm.") && entry.source == ConfigSource::Group)
        {
            let text = format!(
                "Kafka would ignore {key}, so remove it with `klamm config unset group {name} {key}`"
            );
            findings.add(Level::Blocker, None, text);
        }
    }
}

/// Reports the nodes that follow the metadata log but are neither brokers nor voters.
pub(super) fn observers(quorum: &Quorum, nodes: &[Node], findings: &mut Findings) {
    for observer in
        quorum.observers.iter().filter(|observer| !nodes.iter().any(|node| node.id == observer.id))
    {
        let text = "is neither a broker nor a voter; if it is a controller that must not vote under Klamm, set \
                    controller.quorum.auto.join.enable=false";
        findings.add(Level::Unchecked, Some(observer.id), text);
    }
}

pub(super) fn node(
    node: &Node,
    has_peers: bool,
    target: Target,
    checks: &dyn NodeChecks,
    findings: &mut Findings,
) {
    let mut add = |level, text: String| findings.add(level, Some(node.id), text);
    if node.is_unregistered_broker() {
        add(
            Level::Blocker,
            "has the broker role, but its broker has not registered; wait for it, or check its log"
                .to_owned(),
        );
    }

    let settings = match &node.settings {
        Err(reason) => return add(Level::Unchecked, format!("cannot read the node's settings: {reason}")),
        Ok(settings) if target == Target::Kafka || settings.is_klamm => return,
        Ok(settings) => settings,
    };

    let NodeSettings { from_file, dynamic, .. } = settings;
    for key in LISTENER_KEYS
        .into_iter()
        .filter(|key| dynamic.contains_key(*key) && dynamic.get(*key) != from_file.get(*key))
    {
        add(
            Level::Blocker,
            format!(
                "{key} has a dynamic value, which Klamm does not use; copy it into server.properties and restart Kafka"
            ),
        );
    }

    let mut visible = BTreeMap::new();
    let mut hidden = Vec::new();
    for (key, value) in from_file.iter().chain(dynamic) {
        match value {
            // Kafka reports values with their placeholders resolved, and hides the providers' classes.
            Some(value) if !key.starts_with("config.providers") => {
                visible.insert(key.clone(), value.clone());
            }
            _ => hidden.push(key.clone()),
        }
    }
    let overrides = OVERRIDES.into_iter().filter(|(key, _)| from_file.contains_key(*key));
    visible.extend(overrides.map(|(key, value)| (key.to_owned(), value.to_owned())));

    for (level, text) in checks.settings(&visible, &node.host, has_peers) {
        add(level, text);
    }
    if !hidden.is_empty() {
        add(Level::Unchecked, format!("Kafka hides the values of {}", abbreviate(&hidden, NAMES_MAX)));
    }
    add(
        Level::Unchecked,
        "key stores, JAAS files and data directories can be checked only on the node, with --config"
            .to_owned(),
    );
}
