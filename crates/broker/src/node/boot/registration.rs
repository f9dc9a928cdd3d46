//! Builds the registration that a node sends to the controller.

use std::net::SocketAddr;
use std::sync::Arc;

use klamm_cluster::controller::{ControllerSettings, NodeRegistration};
use klamm_cluster::features::{
    KLAMM_DELAYED_DELIVERY, KLAMM_IGNORES_CASE, KLAMM_MIRROR_LINKS, KLAMM_STORE_OWNERSHIP,
};
use klamm_cluster::image::{Endpoint, FeatureRange};
use klamm_config::BrokerConfig;
use klamm_protocol::ids::Uuid;

use klamm_host::Host;
use klamm_storage::log_dirs::LogDirs;

/// The controller's port in Kafka's shipped configuration.
const CONTROLLER_PORT: u16 = 9093;

/// Returns the name, host and port of each controller listener.
///
/// A standalone node does not open a controller listener but still records one, because Kafka would open it
/// if it ran on this directory.
pub(super) fn controller_endpoints(config: &BrokerConfig) -> Vec<(String, String, u16)> {
    let configured: Vec<_> = config
        .controller_listeners
        .iter()
        .map(|listener| {
            let address = listener.advertised.as_ref().unwrap_or(&listener.bind);
            let host = if address.is_wildcard() { "localhost" } else { address.host.as_str() };
            (listener.name.clone(), host.to_owned(), address.port)
        })
        .collect();
    if configured.is_empty() {
        vec![("CONTROLLER".to_owned(), "localhost".to_owned(), CONTROLLER_PORT)]
    } else {
        configured
    }
}

pub(super) fn controller_listeners(config: &BrokerConfig) -> Vec<Endpoint> {
    let endpoint = |(name, host, port): (String, String, u16)| Endpoint {
        security_protocol: security_protocol_id(config, &name),
        name: name.into(),
        host: host.into(),
        port,
    };
    controller_endpoints(config).into_iter().map(endpoint).collect()
}

/// Builds this node's broker registration. `bound` holds the addresses of its listeners.
pub(super) fn registration(
    host: &Host,
    config: &BrokerConfig,
    bound: &[(String, SocketAddr)],
    dirs: &LogDirs,
) -> NodeRegistration {
    let endpoints = config
        .listeners
        .iter()
        .zip(bound)
        .filter_map(|(listener, (_, address))| {
            let advertised = listener.advertised.as_ref()?;
            Some(Endpoint {
                name: Arc::from(listener.name.as_str()),
                host: Arc::from(advertised.host.as_str()),
                port: if advertised.port == 0 { address.port() } else { advertised.port },
                security_protocol: security_protocol_id(config, &listener.name),
            })
        })
        .collect();

    let mut features = FeatureRange::all_supported();
    features.extend([KLAMM_DELAYED_DELIVERY, KLAMM_MIRROR_LINKS].map(feature_flag));
    features.extend(dirs.ignores_case().then(|| feature_flag(KLAMM_IGNORES_CASE)));
    features.extend(config.remote.is_some().then(|| feature_flag(KLAMM_STORE_OWNERSHIP)));
    features.extend(klamm_cluster::controller::registration_entries(&config.layers.static_config));
    NodeRegistration { node: config.node_id, incarnation_id: random_uuid(host), endpoints, features }
}

/// Extracts the controller's settings from the configuration, for a cluster or a standalone node.
pub(super) fn controller_settings(config: &BrokerConfig) -> ControllerSettings {
    ControllerSettings {
        node: config.node_id,
        partition_count_default: config.num_partitions,
        static_config: config.layers.static_config.clone(),
    }
}

/// Returns the registration entry that advertises support for a Klamm-specific feature.
pub(super) fn feature_flag(feature: &str) -> (String, FeatureRange) {
    (feature.to_owned(), FeatureRange { level_min: 0, level_max: 1 })
}

/// Returns Kafka's numeric ID for the security protocol of `listener`.
pub(super) fn security_protocol_id(config: &BrokerConfig, listener: &str) -> i16 {
    config.protocols.get(listener).map_or(0, |protocol| *protocol as i16)
}

/// Generates an ID for a new cluster.
pub fn new_cluster_id(host: &Host) -> String {
    random_uuid(host).to_string()
}

/// Generates a random ID as Kafka does, skipping reserved IDs and IDs that look like a command-line option.
pub(super) fn random_uuid(host: &Host) -> Uuid {
    loop {
        let id = Uuid::from_random(host.random());
        if !id.is_reserved() && !id.to_string().starts_with('-') {
            return id;
        }
    }
}
