//! Sends requests to the other brokers of the cluster over pooled connections.

use klamm_cluster::image::MetadataImage;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::NodeId;
use klamm_protocol::messages::fetch::{FetchRequest, FetchResponse};
use klamm_protocol::messages::produce::{ProduceRequest, ProduceResponse};
use klamm_protocol::wire::{AnyRequest, AnyResponse, Request};

use crate::peers::connection::{IdlePeers, Peer, PeerError};
use crate::security::OutboundIdentity;
use klamm_host::Host;

/// A client for the other brokers of the cluster.
pub(crate) struct BrokerClient {
    host: Host,
    /// The name of the inter-broker listener.
    listener: String,
    caller: OutboundIdentity,
    /// `request.timeout.ms`.
    request_timeout_ms: u64,
    idle: IdlePeers,
}

impl BrokerClient {
    pub(crate) fn new(
        host: Host,
        node: NodeId,
        listener: String,
        caller: OutboundIdentity,
        request_timeout_ms: u64,
    ) -> Self {
        let caller = caller.with_client_id(format!("broker-{node}"));
        Self { host, listener, caller, request_timeout_ms, idle: IdlePeers::default() }
    }

    /// Opens a dedicated connection to `node`, for a caller that sends requests continuously.
    pub(crate) async fn connect(&self, image: &MetadataImage, node: NodeId) -> Result<Peer, PeerError> {
        let (host, port) = self.address(image, node)?;
        Peer::connect(&self.host, &host, port, &self.caller).await
    }

    /// Sends `request` to `node`. Returns `NETWORK_EXCEPTION` if no response arrives.
    pub(crate) async fn send<R: Request>(
        &self,
        image: &MetadataImage,
        node: NodeId,
        request: &R,
        version_min: i16,
    ) -> Result<R::Response, ErrorCode> {
        self.exchange(image, node, request, version_min, |_| true).await.map(AnyResponse::into_typed::<R>)
    }

    /// Sends a Produce request to `node`. Quotas apply to these requests, so a throttled connection is not
    /// returned to the pool, where it would delay transaction markers.
    pub(crate) async fn produce(
        &self,
        image: &MetadataImage,
        node: NodeId,
        request: &ProduceRequest,
    ) -> Result<ProduceResponse, ErrorCode> {
        let is_unthrottled =
            |response: &mut AnyResponse| response.typed::<ProduceRequest>().throttle_time_ms <= 0;
        self.exchange(image, node, request, 0, is_unthrottled)
            .await
            .map(AnyResponse::into_typed::<ProduceRequest>)
    }

    /// Sends a Fetch request as a consumer. Quotas apply as for [`Self::produce`].
    pub(crate) async fn fetch(
        &self,
        image: &MetadataImage,
        node: NodeId,
        request: &FetchRequest,
    ) -> Result<FetchResponse, ErrorCode> {
        let is_unthrottled =
            |response: &mut AnyResponse| response.typed::<FetchRequest>().throttle_time_ms <= 0;
        self.exchange(image, node, request, 0, is_unthrottled)
            .await
            .map(AnyResponse::into_typed::<FetchRequest>)
    }

    async fn exchange(
        &self,
        image: &MetadataImage,
        node: NodeId,
        request: &dyn AnyRequest,
        version_min: i16,
        should_keep_connection: fn(&mut AnyResponse) -> bool,
    ) -> Result<AnyResponse, ErrorCode> {
        let round_trip = async {
            let address = self.address(image, node)?;
            // A pooled connection may have been closed since its last use.
            if let Some(pooled) = self.idle.take(&address)
                && let Ok((peer, response)) = pooled.send_any(request, version_min).await
            {
                return Ok((address, peer, response));
            }
            let peer = Peer::connect(&self.host, &address.0, address.1, &self.caller).await?;
            let (peer, response) = peer.send_any(request, version_min).await?;
            Ok::<_, PeerError>((address, peer, response))
        };

        let result = tokio::select! { biased;
            result = round_trip => result,
            () = self.host.sleep_until(self.host.mono().plus_ms(self.request_timeout_ms)) => {
                Err(PeerError::Io(std::io::ErrorKind::TimedOut.into()))
            }
        };

        match result {
            Ok((address, peer, mut response)) => {
                if should_keep_connection(&mut response) {
                    self.idle.put(address, peer, self.host.mono());
                }
                Ok(response)
            }
            Err(error) => {
                tracing::debug!(%node, %error, "request to another broker failed");
                Err(ErrorCode::NetworkException)
            }
        }
    }

    fn address(&self, image: &MetadataImage, node: NodeId) -> Result<(String, u16), PeerError> {
        let endpoint = image.broker(node).and_then(|broker| broker.endpoint(&self.listener));
        let endpoint = endpoint.ok_or_else(|| PeerError::NoListener { name: self.listener.clone() })?;
        Ok((endpoint.host.to_string(), endpoint.port))
    }
}
