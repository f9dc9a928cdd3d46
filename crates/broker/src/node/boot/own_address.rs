//! Determines whether a host name refers to this node. A controller uses that to find itself in the configured list of
//! controllers, and thus the address at which the others reach it.

use std::net::IpAddr;

use klamm_config::{BrokerConfig, ControllerQuorum, HostPort, Listener, VoterConfig};
use klamm_host::Host;

use super::error::StartError;
use super::progress::StartupProgress;

/// The delay between two lookups of a name that does not refer to this node yet.
const LOOKUP_INTERVAL_MS: u64 = 500;

/// Implements `klamm.await.own.address`: waits until the names that other nodes use for this one resolve to this machine.
///
/// A node only needs outbound connections to win an election or to join an ISR. While its name still points to the address of
/// its previous pod, it could therefore become a leader that nobody can reach.
pub(super) async fn await_own_names(host: &Host, config: &BrokerConfig, progress: &StartupProgress) {
    if !config.awaits_own_address {
        return;
    }
    let step = progress.text();
    for address in addresses_for_other_nodes(config) {
        loop {
            let finding = match resolve(host, &address, None).await {
                Resolution::ThisNode => break,
                Resolution::Unknown => "does not resolve",
                Resolution::Shared => "also resolves to another machine",
                Resolution::Elsewhere => "resolves to another machine",
            };
            progress.set(format!(
                "waiting for this node's name {}, which {finding}; if the node is behind NAT or a proxy, set \
                 klamm.await.own.address=false",
                address.host
            ));
            host.sleep_until(host.mono().plus_ms(LOOKUP_INTERVAL_MS)).await;
        }
    }
    progress.set(step);
}

/// Returns the addresses of the inter-broker listener and of the controller listener, if this node opens them.
fn addresses_for_other_nodes(config: &BrokerConfig) -> Vec<HostPort> {
    let inter_broker =
        config.listeners.iter().find(|listener| listener.name == config.inter_broker_listener_name);
    let voter = config.controller_quorum.as_ref().and_then(|quorum| quorum.voter.as_ref());
    let controller = voter.and_then(|voter| {
        let listed = voter.voters.iter().find(|(node, _)| *node == config.node_id);
        listed.map(|(_, address)| address.clone()).or_else(|| advertised_address(config))
    });
    inter_broker.and_then(|listener| listener.advertised.clone()).into_iter().chain(controller).collect()
}

/// This controller's position in the configured list of controllers.
pub(super) struct QuorumPosition {
    /// The address at which the other nodes reach this controller.
    pub(super) address: HostPort,
    /// The other controllers.
    pub(super) others: Vec<HostPort>,
    /// Whether the list includes this controller.
    pub(super) is_listed: bool,
    /// Whether this controller bootstraps the quorum: it is listed first, and no static voters are
    /// configured.
    pub(super) is_bootstrapper: bool,
}

impl QuorumPosition {
    pub(super) async fn find(
        host: &Host,
        config: &BrokerConfig,
        quorum: &ControllerQuorum,
        voter: &VoterConfig,
    ) -> Result<Self, StartError> {
        let listener = &config.controller_listeners[0];
        let advertised = advertised_address(config);
        let by_id = voter.voters.iter().find(|(node, _)| *node == config.node_id).map(|(_, address)| address);
        let mut listed =
            by_id.or_else(|| quorum.servers.iter().find(|server| is_same(server, advertised.as_ref())));

        if listed.is_none() {
            let mut local = Vec::new();
            for server in &quorum.servers {
                if resolve(host, server, Some(listener)).await == Resolution::ThisNode {
                    local.push(server);
                }
            }
            // If several entries resolve to this machine, as when it can bind any address, the result is
            // ambiguous.
            if let [server] = local[..] {
                listed = Some(server);
            }
        }

        let no_address_error =
            || StartError::NoAdvertisedAddress { name: listener.name.clone(), port: listener.bind.port };
        Ok(Self {
            address: listed.cloned().or(advertised).ok_or_else(no_address_error)?,
            others: quorum.servers.iter().filter(|server| Some(*server) != listed).cloned().collect(),
            is_listed: listed.is_some(),
            is_bootstrapper: voter.voters.is_empty() && listed == quorum.servers.first(),
        })
    }

    /// Returns the address that the voter set should have for this node, given the one that it has now.
    ///
    /// Kafka records the advertised address, and its bootstrap list may hold one that only this machine can use, such as
    /// `localhost`. The recorded address is therefore kept while it is valid, unless only the recorded one is a
    /// loopback address.
    pub(super) async fn voter_address(
        &self,
        host: &Host,
        config: &BrokerConfig,
        recorded: Option<HostPort>,
    ) -> HostPort {
        let Some(recorded) = recorded else { return self.address.clone() };
        let is_advertised = is_same(&recorded, advertised_address(config).as_ref());
        let is_kept = match (is_loopback(&recorded), is_loopback(&self.address)) {
            (true, false) => false,
            (false, true) => is_advertised || is_this_node(host, config, &recorded).await,
            _ => is_advertised,
        };
        if is_kept { recorded } else { self.address.clone() }
    }
}

/// What a name in the list of controllers resolves to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Resolution {
    /// The name does not resolve, at least not yet.
    Unknown,
    /// The name resolves only to this node.
    ThisNode,
    /// The name resolves to this node and to others, as a round-robin name does.
    Shared,
    /// The name resolves only to other nodes.
    Elsewhere,
}

/// Returns true if `server` refers only to this node, according to DNS or the configuration.
pub(super) async fn is_this_node(host: &Host, config: &BrokerConfig, server: &HostPort) -> bool {
    match resolve(host, server, config.controller_listeners.first()).await {
        Resolution::ThisNode => true,
        Resolution::Shared => false,
        Resolution::Unknown | Resolution::Elsewhere => is_same(server, advertised_address(config).as_ref()),
    }
}

/// Determines whether a connection to `server` reaches `listener`. Without a listener, only the machine is
/// compared.
pub(super) async fn resolve(host: &Host, server: &HostPort, listener: Option<&Listener>) -> Resolution {
    let Ok(addresses) = host.resolve(&server.host).await else { return Resolution::Unknown };
    if listener.is_some_and(|listener| listener.bind.port != server.port) {
        return Resolution::Elsewhere;
    }
    let own_addresses: Vec<IpAddr> = match listener.filter(|listener| !listener.bind.is_wildcard()) {
        Some(listener) => host.resolve(&listener.bind.host).await.unwrap_or_default(),
        None => {
            let mut local = Vec::new();
            for address in &addresses {
                // Only an address of this machine can be bound.
                if host.bind(&address.to_string(), 0).await.is_ok() {
                    local.push(*address);
                }
            }
            local
        }
    };
    compare(&addresses, &own_addresses)
}

/// Classifies `addresses` against this node's `own` addresses.
///
/// Addresses are compared within one family, because an IPv4 listener is not bound to its machine's IPv6
/// address.
fn compare(addresses: &[IpAddr], own: &[IpAddr]) -> Resolution {
    let (local, remote): (Vec<&IpAddr>, Vec<&IpAddr>) =
        addresses.iter().partition(|address| own.contains(address));
    let has_own_of_family = |other: &&IpAddr| local.iter().any(|own| own.is_ipv4() == other.is_ipv4());
    if local.is_empty() {
        Resolution::Elsewhere
    } else if remote.iter().any(has_own_of_family) {
        Resolution::Shared
    } else {
        Resolution::ThisNode
    }
}

/// Returns the controller listener's address according to the configuration alone.
fn advertised_address(config: &BrokerConfig) -> Option<HostPort> {
    let controller_listener = config.controller_listeners.first()?;
    if controller_listener.advertised.is_some() || !controller_listener.bind.is_wildcard() {
        return Some(controller_listener.advertised.as_ref().unwrap_or(&controller_listener.bind).clone());
    }
    let client_address = config.listeners.iter().find_map(|listener| listener.advertised.as_ref())?;
    Some(HostPort { host: client_address.host.clone(), port: controller_listener.bind.port })
}

fn is_loopback(address: &HostPort) -> bool {
    address.host.eq_ignore_ascii_case("localhost")
        || address.host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

fn is_same(server: &HostPort, address: Option<&HostPort>) -> bool {
    address
        .is_some_and(|address| address.port == server.port && address.host.eq_ignore_ascii_case(&server.host))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_this_node_only_if_it_resolves_to_no_other_node() {
        let classify = |addresses: &[&str]| {
            let addresses: Vec<IpAddr> = addresses.iter().map(|text| text.parse().unwrap()).collect();
            compare(&addresses, &["10.0.0.1".parse().unwrap()])
        };
        assert_eq!(classify(&["10.0.0.1"]), Resolution::ThisNode);
        assert_eq!(classify(&["fd00::1", "10.0.0.1"]), Resolution::ThisNode);
        assert_eq!(classify(&["10.0.0.2", "10.0.0.1"]), Resolution::Shared);
        assert_eq!(classify(&["10.0.0.2"]), Resolution::Elsewhere);
    }
}
