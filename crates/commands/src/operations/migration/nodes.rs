//! Fetches the roles and settings of a cluster's nodes.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use klamm_admin::cluster::state::ClusterState;
use klamm_client::admin::{ConfigKind, ConfigResource, ConfigSource, ControllerEndpoint, Quorum};
use klamm_client::wire::Connection;
use klamm_client::{Admin, Properties};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use klamm_util::sort::SharedSort;

use crate::support::exit::format_error;

/// The DescribeConfigs version that every KRaft controller supports.
const DESCRIBE_CONFIGS_VERSION: i16 = 4;
/// A setting that only Klamm has a value for. Kafka hides the values of keys that it does not know.
const KLAMM_KEY: &str = "klamm.fetch.check.crcs";

pub(super) struct Node {
    pub(super) id: i32,
    pub(super) host: String,
    pub(super) is_broker: bool,
    pub(super) is_voter: bool,
    pub(super) is_leader: bool,
    pub(super) settings: Result<NodeSettings, SettingsError>,
}

/// The reason why a node's settings are unknown.
#[derive(Debug, thiserror::Error)]
pub(super) enum SettingsError {
    #[error("it is not running")]
    NotRunning,
    #[error("the quorum does not report its address")]
    NoAddress,
    #[error("{}", format_error(.0))]
    Broker(anyhow::Error),
    #[error("{}; if the controllers need other client settings, use --controller-config", format_error(.0))]
    Controller(anyhow::Error),
}

impl Node {
    /// Returns whether the node has both roles, but the cluster knows it only as a voter.
    pub(super) fn is_unregistered_broker(&self) -> bool {
        !self.is_broker && self.settings.as_ref().is_ok_and(NodeSettings::has_broker_role)
    }

    /// Returns whether the node runs Klamm, if that is known.
    pub(super) fn is_klamm(&self) -> Option<bool> {
        self.settings.as_ref().ok().map(|settings| settings.is_klamm)
    }
}

/// The settings that a node was given. A value is `None` if the node hides it.
#[derive(Default)]
pub(super) struct NodeSettings {
    pub(super) is_klamm: bool,
    pub(super) from_file: BTreeMap<String, Option<String>>,
    /// The settings that were changed while the cluster was running.
    pub(super) dynamic: BTreeMap<String, Option<String>>,
}

impl NodeSettings {
    fn has_broker_role(&self) -> bool {
        let roles = self.from_file.get("process.roles").and_then(Option::as_deref).unwrap_or_default();
        roles.split(',').any(|role| role.trim() == "broker")
    }

    /// Records one source of a setting. The sources of a key must be given in order of precedence.
    fn add(&mut self, source: i8, key: &str, value: Option<&str>) {
        self.is_klamm |= key == KLAMM_KEY && value.is_some();
        let settings = match source {
            _ if source == ConfigSource::File as i8 => &mut self.from_file,
            _ if source == ConfigSource::Broker as i8 || source == ConfigSource::AllBrokers as i8 => {
                &mut self.dynamic
            }
            _ => return,
        };
        settings.entry(key.to_owned()).or_insert_with(|| value.map(str::to_owned));
    }
}

/// Returns the brokers and voters in the order in which to replace them: the brokers, then the standby controllers,
/// and the active controller last, so that there is only one election.
pub(super) async fn fetch(
    admin: &Admin,
    cluster: &ClusterState,
    quorum: &Quorum,
    for_controllers: &Properties,
) -> Vec<Node> {
    let mut nodes = Vec::new();
    for (id, broker) in &cluster.brokers {
        let settings = match broker.is_alive {
            true => broker_settings(admin, *id).await.map_err(SettingsError::Broker),
            false => Err(SettingsError::NotRunning),
        };
        let is_voter = quorum.voters.iter().any(|voter| voter.id == *id);
        let is_leader = *id == quorum.leader_id;
        nodes.push(Node {
            id: *id,
            host: broker.host.clone(),
            is_broker: true,
            is_voter,
            is_leader,
            settings,
        });
    }

    for voter in quorum.voters.iter().filter(|voter| !cluster.brokers.contains_key(&voter.id)) {
        let mut host = String::new();
        let mut settings = Err(SettingsError::NoAddress);
        for endpoint in voter.endpoints.iter().filter_map(|text| text.parse::<ControllerEndpoint>().ok()) {
            settings = controller_settings(for_controllers, voter.id, &endpoint)
                .await
                .map_err(SettingsError::Controller);
            host = endpoint.host;
            if settings.is_ok() {
                break;
            }
        }

        let is_leader = voter.id == quorum.leader_id;
        nodes.push(Node { id: voter.id, host, is_broker: false, is_voter: true, is_leader, settings });
    }

    nodes.shared_sort_by_key(|node| (node.is_leader, node.is_voter, node.id));
    nodes
}

async fn broker_settings(admin: &Admin, id: i32) -> Result<NodeSettings> {
    let entries = admin.describe_configs([ConfigResource::new(ConfigKind::Broker, id)]).await?.one()?;
    let mut settings = NodeSettings::default();
    for (source, key, value) in entries.values().flat_map(|entry| &entry.synonyms) {
        settings.add(*source as i8, key, value.as_deref());
    }
    Ok(settings)
}

/// Asks a dedicated controller directly, because brokers do not forward this request.
async fn controller_settings(
    properties: &Properties,
    id: i32,
    endpoint: &ControllerEndpoint,
) -> Result<NodeSettings> {
    let ControllerEndpoint { host, port, .. } = endpoint;
    let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
    let connection = Connection::open(properties.clone().set("bootstrap.servers", address)).await?;
    let resource = DescribeConfigsResource {
        resource_type: ConfigKind::Broker as i8,
        resource_name: id.to_string().into(),
        configuration_keys: None,
    };
    let request =
        DescribeConfigsRequest { resources: vec![resource], include_synonyms: true, ..Default::default() };
    let response = connection.call(&request, DESCRIBE_CONFIGS_VERSION).await?;
    let result = response.results.first().context("the response is empty")?;
    ErrorCode::check(result.error_code)
        .map_err(|error| anyhow::anyhow!("it responded with {}", error.name()))?;
    let mut settings = NodeSettings::default();
    for synonym in result.configs.iter().flat_map(|config| &config.synonyms) {
        settings.add(synonym.source, &synonym.name, synonym.value.as_deref());
    }
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voter_with_the_broker_role_must_be_registered_as_a_broker() {
        let voter = |roles, is_broker| {
            let mut settings = NodeSettings::default();
            settings.add(ConfigSource::File as i8, "process.roles", Some(roles));
            Node {
                id: 1,
                host: String::new(),
                is_broker,
                is_voter: true,
                is_leader: false,
                settings: Ok(settings),
            }
        };
        assert!(voter("controller, broker", false).is_unregistered_broker());
        assert!(!voter("controller, broker", true).is_unregistered_broker());
        assert!(!voter("controller", false).is_unregistered_broker());
    }
}
