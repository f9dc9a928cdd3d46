//! Registers this controller's endpoints and supported features with the cluster (KIP-919).

use std::sync::Arc;

use klamm_cluster::controller::NodeRegistration;
use klamm_protocol::messages::controller_registration::{ControllerRegistrationRequest, Feature, Listener};

use super::ControllerNode;
use crate::kraft::observed::ObservedCluster;

/// The delay between attempts, and the timeout of each.
const RETRY_MS: u64 = 1_000;

/// Registers this process once the metadata version supports it, and again whenever its registration is
/// missing.
pub(super) async fn run(node: Arc<ControllerNode>, registration: NodeRegistration) {
    let controller = node.remote_controller(RETRY_MS);
    let mut observed = node.observed.clone();
    loop {
        let needs_registration = |observed: &ObservedCluster| {
            let registered = observed.image.controllers().get(&registration.node);
            observed.leader.is_some()
                && observed.image.metadata_version().has_controller_registration()
                && registered
                    .is_none_or(|registered| registered.incarnation_id != registration.incarnation_id)
        };
        tokio::select! { biased;
            () = node.member_commands.closed() => return,
            result = observed.wait_for(needs_registration) => if result.is_err() { return },
        }
        // A failed attempt is retried with whichever node is the leader by then.
        let _ = controller.send(controller.deadline(), &to_request(&registration)).await;
        node.host.sleep_until(node.host.mono().plus_ms(RETRY_MS)).await;
    }
}

fn to_request(registration: &NodeRegistration) -> ControllerRegistrationRequest {
    let listeners = registration.endpoints.iter().map(|endpoint| Listener {
        name: endpoint.name.to_string().into(),
        host: endpoint.host.to_string().into(),
        port: endpoint.port,
        security_protocol: endpoint.security_protocol,
    });
    let features = registration.features.iter().map(|(name, range)| Feature {
        name: name.clone().into(),
        min_supported_version: range.level_min,
        max_supported_version: range.level_max,
    });
    ControllerRegistrationRequest {
        controller_id: registration.node.0,
        incarnation_id: registration.incarnation_id,
        zk_migration_ready: false,
        listeners: listeners.collect(),
        features: features.collect(),
    }
}
