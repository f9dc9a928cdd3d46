//! Which of the controllers that the settings name this node is, and where the others reach it.

use klamm_host::Host;

use super::error::StartError;
use crate::config::{BrokerConfig, ControllerQuorum, HostPort, Listener, VoterConfig};

/// A controller's place in its own settings.
pub(super) struct Seat {
    /// Where it is reached.
    pub(super) address: HostPort,
    /// The other controllers.
    pub(super) others: Vec<HostPort>,
    /// The settings name it.
    pub(super) is_named: bool,
    /// It is the one that founds a quorum for which no voters are given.
    pub(super) founds: bool,
}

impl Seat {
    pub(super) async fn find<H: Host>(
        host: &H,
        config: &BrokerConfig,
        quorum: &ControllerQuorum,
        voter: &VoterConfig,
    ) -> Result<Self, StartError> {
        let own = &config.controller_listeners[0];
        let of_clients = config.listeners.iter().find_map(|listener| listener.advertised.as_ref());
        let told = own.advertised.clone().or_else(|| match own.bind.is_wildcard() {
            false => Some(own.bind.clone()),
            true => of_clients.map(|told| HostPort { host: told.host.clone(), port: own.bind.port }),
        });
        let by_id = voter.voters.iter().find(|(node, _)| *node == config.node_id).map(|(_, address)| address);
        let is_told = |server: &&HostPort| {
            told.as_ref()
                .is_some_and(|told| told.port == server.port && told.host.eq_ignore_ascii_case(&server.host))
        };
        let mut named = by_id.or_else(|| quorum.servers.iter().find(is_told));
        if named.is_none() {
            let mut here = Vec::new();
            for server in &quorum.servers {
                if leads_to(host, server, own).await {
                    here.push(server);
                }
            }
            // A machine that takes every address for its own cannot tell.
            named = here.first().copied().filter(|_| here.len() == 1);
        }
        let unknown = || StartError::NoOwnAddress { name: own.name.clone(), port: own.bind.port };
        Ok(Self {
            address: named.cloned().or(told).ok_or_else(unknown)?,
            others: quorum.servers.iter().filter(|server| Some(*server) != named).cloned().collect(),
            is_named: named.is_some(),
            founds: voter.voters.is_empty() && named == quorum.servers.first(),
        })
    }
}

/// Whether who connects to `server` comes to `listener`, under whichever name.
async fn leads_to<H: Host>(host: &H, server: &HostPort, listener: &Listener) -> bool {
    if server.port != listener.bind.port {
        return false;
    }
    if listener.bind.is_wildcard() {
        // Only an address of this machine can be bound.
        return host.bind(&server.host, 0).await.is_ok();
    }
    let bound = host.look_up(&listener.bind.host).await.unwrap_or_default();
    host.look_up(&server.host).await.unwrap_or_default().iter().any(|address| bound.contains(address))
}
