//! Finds a controller's address on a given listener.
//!
//! The quorum's state machine knows only the first controller listener. A node that connects to another one expects
//! addresses on that listener, and Kafka shuts down if it is given a leader without an address.

use klamm_protocol::ids::NodeId;

use super::ControllerNode;

impl ControllerNode {
    pub(super) fn is_first_listener(&self, listener: &str) -> bool {
        self.config.controller_listeners[0].name == listener
    }

    /// Returns the host and port of `node` on `listener`. The voters of a static quorum name only the first listener, so
    /// the controller's registration is consulted too.
    pub(super) fn endpoint(&self, node: NodeId, listener: &str) -> Option<(String, u16)> {
        let observed = self.observed.borrow();
        let voters = [&self.voter].into_iter().chain(&observed.voters.all);
        let mut endpoints = voters.filter(|voter| voter.node == node).flat_map(|voter| &voter.endpoints);
        if let Some((_, host, port)) = endpoints.find(|(name, ..)| name == listener) {
            return Some((host.clone(), *port));
        }
        let registration = observed.image.controllers().get(&node)?;
        let endpoint = registration.endpoints.iter().find(|endpoint| *endpoint.name == *listener)?;
        Some((endpoint.host.to_string(), endpoint.port))
    }
}
