//! The controller quorum settings of a node in a multi-node cluster.

use std::collections::BTreeMap;

use klamm_cluster::config::{broker_definitions, split_list};
use klamm_protocol::ids::NodeId;

use super::listeners::HostPort;
use super::problem::Problem;
use super::reader::ConfigReader;
use super::sources::{RawSettings, raw_text};

const VOTERS: &str = "controller.quorum.voters";
const AUTO_JOIN: &str = "controller.quorum.auto.join.enable";
const REGISTRATION_TIMEOUT: &str = "initial.broker.registration.timeout.ms";
const SERVERS: &str = "controller.quorum.bootstrap.servers";
/// The settings of the internal topics whose defaults differ between a single node and a cluster.
pub(super) const INTERNAL_REPLICATION_KEYS: [&str; 5] = [
    "offsets.topic.replication.factor",
    "share.coordinator.state.topic.min.isr",
    "share.coordinator.state.topic.replication.factor",
    "transaction.state.log.min.isr",
    "transaction.state.log.replication.factor",
];

/// The settings of a controller in a multi-node cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VoterConfig {
    /// `controller.quorum.voters`, including this node. Empty if the metadata log defines the voters.
    pub voters: Vec<(NodeId, HostPort)>,
    /// `controller.quorum.auto.join.enable`, if it is set.
    pub auto_join: Option<bool>,
    /// `controller.quorum.election.timeout.ms`.
    pub election_timeout_ms: u64,
    /// `controller.quorum.election.backoff.max.ms`.
    pub election_backoff_ms_max: u64,
}

impl VoterConfig {
    fn parse(reader: &ConfigReader<'_>, node_id: i32) -> Result<Self, Problem> {
        let ms = |key| reader.unsigned_or(key, 0);
        let mut voters: Vec<(NodeId, HostPort)> = Vec::new();
        for text in reader.list(VOTERS).unwrap_or_default() {
            let voter = text.split_once('@').and_then(|(id, address)| {
                Some((NodeId(id.trim().parse().ok()?), HostPort::parse(address.trim())?))
            });
            let Some((id, address)) = voter else {
                return Err((VOTERS, format!("cannot parse {text:?}; use id@host:port")));
            };
            if voters.iter().any(|(node, _)| *node == id) {
                return Err((VOTERS, format!("lists node {id} twice")));
            }
            voters.push((id, address));
        }

        if !voters.is_empty() && !voters.iter().any(|(node, _)| node.0 == node_id) {
            let problem = format!(
                "does not include this node ({node_id}), although process.roles makes it a \
                 controller; add it to the list on every node, or set process.roles=broker"
            );
            return Err((VOTERS, problem));
        }

        Ok(Self {
            voters,
            auto_join: reader.is_set(AUTO_JOIN).then(|| reader.flag(AUTO_JOIN)),
            election_timeout_ms: ms("controller.quorum.election.timeout.ms"),
            election_backoff_ms_max: ms("controller.quorum.election.backoff.max.ms"),
        })
    }
}

/// The controller quorum of a multi-node cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControllerQuorum {
    /// This node's voter settings, if it is a controller.
    pub voter: Option<VoterConfig>,
    /// The controllers to contact first: `controller.quorum.bootstrap.servers`, or else the other nodes in
    /// `controller.quorum.voters`.
    pub servers: Vec<HostPort>,
    /// `controller.quorum.fetch.timeout.ms`.
    pub fetch_timeout_ms: u64,
    /// `controller.quorum.request.timeout.ms`.
    pub request_timeout_ms: u64,
    /// `controller.quorum.retry.backoff.ms`.
    pub retry_backoff_ms: u64,
    /// `controller.quorum.fetch.max.bytes`.
    pub fetch_max_bytes: i32,
    /// `controller.quorum.fetch.snapshot.max.bytes`.
    pub fetch_snapshot_max_bytes: i32,
    /// `broker.heartbeat.interval.ms`.
    pub heartbeat_interval_ms: u64,
    /// `initial.broker.registration.timeout.ms`.
    pub registration_timeout_ms: u64,
    /// `log.dir.failure.timeout.ms`.
    pub log_dir_failure_timeout_ms: u64,
    /// `controlled.shutdown.enable`.
    pub has_controlled_shutdown: bool,
    /// `request.timeout.ms`: the timeout for requests to other brokers and to the active controller.
    pub peer_request_timeout_ms: u64,
}

/// A node's role in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NodeRole {
    /// The only node of its cluster.
    Standalone,
    /// A broker whose controllers are other nodes.
    Broker,
    /// A broker that is also a controller to which other nodes connect.
    Combined,
    /// A dedicated controller.
    Controller,
}

/// Determines the role from `process.roles`, from whether the configuration lists several controllers, and from
/// `klamm.standalone`.
pub(super) fn node_role(reader: &ConfigReader<'_>) -> Result<NodeRole, Problem> {
    let roles = reader.list("process.roles").unwrap_or_default();
    let has_role = |role: &str| roles.iter().any(|given| given == role);
    let has_others = [VOTERS, SERVERS].iter().any(|key| reader.list(key).unwrap_or_default().len() > 1);
    match (has_role("broker"), has_role("controller")) {
        (true, false) => Ok(NodeRole::Broker),
        (true, true) if has_others || !reader.flag("klamm.standalone") => Ok(NodeRole::Combined),
        (true, true) => Ok(NodeRole::Standalone),
        (false, true) => Ok(NodeRole::Controller),
        (false, false) => Err((
            "process.roles",
            "is empty; set it to broker, to controller or to broker,controller".to_owned(),
        )),
    }
}

/// Applies Kafka's replication defaults for the internal topics. The single-node defaults would keep only one
/// replica of the data that all groups and transactions depend on.
pub(super) fn add_cluster_defaults(values: &mut BTreeMap<String, String>) {
    for key in INTERNAL_REPLICATION_KEYS {
        let default = broker_definitions().get(key).and_then(|definition| definition.kafka_default.flatten());
        let default = default.expect("the definitions include Kafka's default for this key");
        values.entry(key.to_owned()).or_insert_with(|| default.to_owned());
    }
}

impl ControllerQuorum {
    pub(super) fn parse(reader: &ConfigReader<'_>, node_id: i32, role: NodeRole) -> Result<Self, Problem> {
        let ms = |key| reader.unsigned_or(key, 0);
        let (voter, servers) = match role {
            NodeRole::Combined | NodeRole::Controller => {
                let voter = VoterConfig::parse(reader, node_id)?;
                let others = voter.voters.iter().filter(|(node, _)| node.0 != node_id);
                let others = others.map(|(_, address)| address.clone()).collect();
                let configured = bootstrap_servers(reader);
                let servers = if configured.is_empty() { others } else { configured };
                if servers.is_empty() && voter.voters.is_empty() {
                    return Err((SERVERS, "is not set; list all controllers as host:port".to_owned()));
                }
                (Some(voter), servers)
            }
            NodeRole::Standalone | NodeRole::Broker => (None, servers(reader, node_id)?),
        };

        // A voter waits indefinitely, because the other controllers need its vote however late they start.
        let waits_forever = voter.is_some() && !reader.is_set(REGISTRATION_TIMEOUT);
        Ok(Self {
            servers,
            voter,
            fetch_timeout_ms: ms("controller.quorum.fetch.timeout.ms"),
            request_timeout_ms: ms("controller.quorum.request.timeout.ms"),
            retry_backoff_ms: ms("controller.quorum.retry.backoff.ms"),
            fetch_max_bytes: reader.int("controller.quorum.fetch.max.bytes"),
            fetch_snapshot_max_bytes: reader.int("controller.quorum.fetch.snapshot.max.bytes"),
            heartbeat_interval_ms: ms("broker.heartbeat.interval.ms").max(1),
            registration_timeout_ms: if waits_forever { u64::MAX } else { ms(REGISTRATION_TIMEOUT) },
            log_dir_failure_timeout_ms: ms("log.dir.failure.timeout.ms"),
            has_controlled_shutdown: reader.flag("controlled.shutdown.enable"),
            peer_request_timeout_ms: ms("request.timeout.ms"),
        })
    }
}

/// Returns the controllers in settings that have not been validated yet.
pub(super) fn listed_controllers(settings: &RawSettings) -> Vec<HostPort> {
    let entries = split_list(raw_text(settings, VOTERS).or(raw_text(settings, SERVERS)).unwrap_or_default());
    entries.iter().filter_map(|entry| HostPort::parse(entry.rsplit('@').next()?.trim())).collect()
}

pub(super) fn bootstrap_servers(reader: &ConfigReader<'_>) -> Vec<HostPort> {
    reader.list(SERVERS).unwrap_or_default().iter().filter_map(|server| HostPort::parse(server)).collect()
}

fn servers(reader: &ConfigReader<'_>, node_id: i32) -> Result<Vec<HostPort>, Problem> {
    let voters = reader.list(VOTERS).unwrap_or_default();
    let mut voter_addresses = Vec::new();
    for voter in &voters {
        let (id, address) = voter.split_once('@').unwrap_or_default();
        if id.parse() == Ok(node_id) {
            let problem =
                format!("{node_id} belongs to a controller in {VOTERS}; give this broker a different id");
            return Err(("node.id", problem));
        }
        voter_addresses.extend(HostPort::parse(address));
    }
    let servers = bootstrap_servers(reader);
    match (servers.is_empty(), voter_addresses.is_empty()) {
        (false, _) => Ok(servers),
        (true, false) => Ok(voter_addresses),
        (true, true) => Err((
            SERVERS,
            "is not set; list the controllers of the cluster that this broker joins as host:port".to_owned(),
        )),
    }
}
