//! Registers this controller's endpoints and supported features with the cluster (KIP-919).

use std::sync::Arc;

use klamm_cluster::controller::NodeRegistration;
use klamm_protocol::messages::controller_registration::{ControllerRegistrationRequest, Feature, Listener};

use super::ControllerNode;
use crate::kraft::observed::Observed;
use klamm_host::Host;

/// The delay between attempts, and the timeout of each.
const RETRY_MS: u64 = 1_000;

/// Registers this process once the metadata version supports it, and again whenever its registration is
/// missing.
pub(super) async fn run<H: Host>(node: Arc<ControllerNode<H>>, own: NodeRegistration) {
    let controller = node.remote(RETRY_MS);
    let mut observed = node.observed.clone();
    loop {
        let is_unknown = |observed: &Observed| {
            let known = observed.image.controllers().get(&own.node);
            observed.leader.is_some()
                && observed.image.metadata_version().has_controller_registration()
                && known.is_none_or(|known| known.incarnation_id != own.incarnation_id)
        };
        tokio::select! { biased;
            () = node.asked.closed() => return,
            found = observed.wait_for(is_unknown) => if found.is_err() { return },
        }
        // A failed attempt is retried with the then current leader.
        let _ = controller.ask(controller.deadline(), &to_request(&own)).await;
        node.host.sleep_until(node.host.mono().plus_ms(RETRY_MS)).await;
    }
}

fn to_request(own: &NodeRegistration) -> ControllerRegistrationRequest {
    let listeners = own.endpoints.iter().map(|endpoint| Listener {
        name: endpoint.name.to_string().into(),
        host: endpoint.host.to_string().into(),
        port: endpoint.port,
        security_protocol: endpoint.security_protocol,
    });
    let features = own.features.iter().map(|(name, range)| Feature {
        name: name.clone().into(),
        min_supported_version: range.level_min,
        max_supported_version: range.level_max,
    });
    ControllerRegistrationRequest {
        controller_id: own.node.0,
        incarnation_id: own.incarnation_id,
        zk_migration_ready: false,
        listeners: listeners.collect(),
        features: features.collect(),
    }
}
