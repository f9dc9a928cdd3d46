//! Sends DescribeLogDirs from the active controller to a broker, for the balancer and for unclean elections.

use std::sync::Arc;

use klamm_cluster::image::{BrokerRegistration, Endpoint};
use klamm_config::{BrokerConfig, SecurityProtocol};
use klamm_host::Host;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::describe_log_dirs::{DescribeLogDirsRequest, DescribeLogDirsResponse};

use super::connection::{Peer, PeerError, with_timeout};
use crate::security::{NodeSecurity, OutboundIdentity};

/// The first version with the sizes of the volumes (KIP-827).
const VERSION_MIN: i16 = 4;
const LISTENER_SETTING: &str = "inter.broker.listener.name";

/// Why a broker has not described its log directories. The messages refer to the broker as "it".
#[derive(Debug, thiserror::Error)]
pub(crate) enum DescribeError {
    #[error("it has no listener named {0}")]
    NoListener(String),
    #[error(
        "set {LISTENER_SETTING} on this controller to a broker listener with the controller listener's protocol"
    )]
    NoCredentials,
    #[error("{address}: {source}")]
    Unreachable { address: String, source: PeerError },
    #[error("grant this controller's principal Describe on the cluster")]
    Unauthorized,
    #[error("{}", .0.name())]
    Rejected(ErrorCode),
}

pub(crate) async fn describe(
    host: &Host,
    config: &BrokerConfig,
    security: &Arc<NodeSecurity>,
    broker: &BrokerRegistration,
    request: &DescribeLogDirsRequest,
    timeout_ms: u64,
) -> Result<DescribeLogDirsResponse, DescribeError> {
    let (endpoint, identity) = route(config, security, broker)?;
    let exchange = async {
        let peer = Peer::connect(host, &endpoint.host, endpoint.port, &identity).await?;
        peer.send(request, VERSION_MIN).await
    };
    let (_, response) = with_timeout(host, timeout_ms, exchange).await.map_err(|source| {
        DescribeError::Unreachable { address: format!("{}:{}", endpoint.host, endpoint.port), source }
    })?;

    match ErrorCode::of(response.error_code) {
        ErrorCode::None => Ok(response),
        ErrorCode::ClusterAuthorizationFailed => Err(DescribeError::Unauthorized),
        error => Err(DescribeError::Rejected(error)),
    }
}

/// Chooses the broker's listener, and the credentials for it.
///
/// A dedicated controller has credentials only for its controller listener, so it needs a listener that has either the
/// same security protocol or none.
fn route<'a>(
    config: &BrokerConfig,
    security: &Arc<NodeSecurity>,
    broker: &'a BrokerRegistration,
) -> Result<(&'a Endpoint, OutboundIdentity), DescribeError> {
    if config.is_broker {
        let name = &config.inter_broker_listener_name;
        let endpoint = broker.endpoint(name).ok_or_else(|| DescribeError::NoListener(name.to_string()))?;
        return Ok((endpoint, security.outbound_identity(Some(name))));
    }
    let own_protocol = config.controller_listener_name.as_ref().and_then(|name| config.protocols.get(name));
    let name = config.layers.text(LISTENER_SETTING).map(str::trim).filter(|name| !name.is_empty());
    let find = |protocol: SecurityProtocol| {
        let is_named =
            |endpoint: &Endpoint| name.is_none_or(|name| name.eq_ignore_ascii_case(&endpoint.name));
        broker
            .endpoints
            .iter()
            .find(|endpoint| endpoint.security_protocol == protocol as i16 && is_named(endpoint))
    };
    if let Some(endpoint) = own_protocol.copied().and_then(find) {
        return Ok((endpoint, security.outbound_identity(config.controller_listener_name.as_deref())));
    }
    let endpoint = find(SecurityProtocol::Plaintext).ok_or(DescribeError::NoCredentials)?;
    Ok((endpoint, security.outbound_identity(None)))
}
