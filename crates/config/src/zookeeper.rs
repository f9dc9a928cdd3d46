//! Decides whether a broker that is configured for ZooKeeper may start as a single node.
//!
//! Klamm never connects to ZooKeeper, so such a broker cannot find the others. Each would become a cluster of its own, and
//! clients would scatter their records among them. The settings are the only evidence of other brokers.

use std::path::Path;

use klamm_cluster::config::{broker_definition, split_list};
use klamm_cluster::controller::NewTopic;

use super::quorum::listed_controllers;
use super::sources::{Origin, RawSettings, Sources, key_to_env_var, raw_text};

const CONNECT: &str = "zookeeper.connect";
/// A single broker has at most 1 in each of these settings.
const COUNTING_KEYS: [&str; 6] = [
    "broker.id",
    "node.id",
    "default.replication.factor",
    "offsets.topic.replication.factor",
    "transaction.state.log.replication.factor",
    "min.insync.replicas",
];
const KRAFT_SETTINGS: [(&str, &str); 4] = [
    ("node.id", "ID"),
    ("process.roles", "broker,controller"),
    ("controller.quorum.voters", "ID@HOST:19193,… (one entry for each broker)"),
    ("controller.listener.names", "CONTROLLER"),
];

/// Returns ZooKeeper's address if the node starts as a single broker in spite of it. An error consists of a key and its problem.
pub(super) fn admit(
    sources: &Sources,
    initial_topics: &[NewTopic],
    settings: &mut RawSettings,
    warnings: &mut Vec<String>,
) -> Result<Option<String>, (String, String)> {
    let uses_kraft =
        raw_text(settings, "process.roles").is_some() || !listed_controllers(settings).is_empty();
    let Some(address) = raw_text(settings, CONNECT).filter(|_| !uses_kraft).map(str::to_owned) else {
        return Ok(None);
    };
    let origin = settings[CONNECT].origin.clone();

    // A node that has been running on its own keeps starting, or its records would be out of reach.
    if let Some(evidence) = sign_of_other_brokers(settings, initial_topics)
        && !has_kraft_data(sources, settings)
    {
        let problem = format!(
            "Klamm does not use ZooKeeper, and {evidence} suggests several brokers, which would become separate \
             clusters. If this is the only broker, remove this setting. Otherwise, {}",
            kraft_advice(&origin)
        );
        return Err((CONNECT.to_owned(), problem));
    }

    warnings.push(format!(
        "{origin}: Klamm does not use ZooKeeper, so this broker runs as a single node, without the topics, users and \
         ACLs that are stored there. Other brokers, including replicas of this container, become separate clusters \
         unless you configure KRaft with process.roles"
    ));
    settings.retain(|key, _| !key.starts_with("zookeeper."));
    Ok(Some(address))
}

fn sign_of_other_brokers(settings: &RawSettings, initial_topics: &[NewTopic]) -> Option<String> {
    if let Some(topic) = initial_topics.iter().find(|topic| topic.replication_factor > 1) {
        return Some(format!("the replication factor of topic {}", topic.name));
    }
    COUNTING_KEYS.into_iter().find_map(|key| {
        let number: i64 = raw_text(settings, key)?.parse().ok()?;
        (number > 1).then(|| format!("{key}={number}"))
    })
}

fn has_kraft_data(sources: &Sources, settings: &RawSettings) -> bool {
    let default = broker_definition("log.dir").and_then(|definition| definition.default);
    let dirs =
        raw_text(settings, "log.dirs").or(raw_text(settings, "log.dir")).or(default).unwrap_or_default();
    split_list(dirs).iter().any(|dir| sources.stored_node_id(Path::new(dir)).is_some())
}

/// Lists the settings to use, in the form in which the user has written the one at `origin`.
fn kraft_advice(origin: &Origin) -> String {
    let name = |key: &str| match origin {
        Origin::Environment(variable) => key_to_env_var(key, variable),
        _ => key.to_owned(),
    };
    format!(
        "replace it on every broker with {}; set {} to the clients' listeners and CONTROLLER://:19193, and {} to the \
         broker's address; add CONTROLLER to any {}, with SASL or client certificates if clients need them, because \
         that listener can change users and ACLs; and start all brokers with empty directories and the same cluster id",
        KRAFT_SETTINGS.map(|(key, value)| format!("{}={value}", name(key))).join(" and "),
        name("listeners"),
        name("advertised.listeners"),
        name("listener.security.protocol.map"),
    )
}
