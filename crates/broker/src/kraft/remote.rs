//! A client for the active controller over the network. It finds the controller through the observed
//! metadata, and reuses connections.
//!
//! A request is retried until its deadline if there is no leader, the leader changes or a connection fails.
//! As with Kafka's brokers, a retried request may already have taken effect.
//!
//! **Invariant:** every response of [`RemoteController::send`] comes from a node that was the leader when it responded.

use std::sync::Arc;

use arc_swap::ArcSwap;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::NodeId;
use klamm_protocol::messages::add_raft_voter::{AddRaftVoterRequest, AddRaftVoterResponse};
use klamm_protocol::messages::allocate_producer_ids::{
    AllocateProducerIdsRequest, AllocateProducerIdsResponse,
};
use klamm_protocol::messages::alter_partition::{AlterPartitionRequest, AlterPartitionResponse};
use klamm_protocol::messages::assign_replicas_to_dirs::{
    AssignReplicasToDirsRequest, AssignReplicasToDirsResponse,
};
use klamm_protocol::messages::broker_heartbeat::{BrokerHeartbeatRequest, BrokerHeartbeatResponse};
use klamm_protocol::messages::broker_registration::{BrokerRegistrationRequest, BrokerRegistrationResponse};
use klamm_protocol::messages::controller_registration::{
    ControllerRegistrationRequest, ControllerRegistrationResponse,
};
use klamm_protocol::messages::create_topics::{CreateTopicsRequest, CreateTopicsResponse};
use klamm_protocol::messages::describe_quorum::{DescribeQuorumRequest, DescribeQuorumResponse};
use klamm_protocol::messages::envelope::{EnvelopeRequest, EnvelopeResponse};
use klamm_protocol::messages::remove_raft_voter::{RemoveRaftVoterRequest, RemoveRaftVoterResponse};
use klamm_protocol::messages::update_raft_voter::{UpdateRaftVoterRequest, UpdateRaftVoterResponse};
use klamm_protocol::time::MonoMs;
use klamm_protocol::wire::{AnyRequest, AnyResponse, Request};
use klamm_quorum::observer::Address;
use tokio::sync::{Notify, watch};

use super::error::ControllerCallError;
use super::observed::ObservedCluster;
use crate::peers::connection::{IdlePeers, Peer, PeerError, ServedVersions};
use crate::security::OutboundIdentity;
use klamm_host::Host;

/// The delay before a request is retried.
const RETRY_BACKOFF_MS: u64 = 50;

/// A request to the active controller. Its response shows whether the receiver was the active controller.
pub(crate) trait ControllerRequest: Request {
    /// Returns the top-level error code of the response.
    fn error_code(response: &Self::Response) -> i16;
}

macro_rules! controller_requests {
    ($($request:ident => $response:ident),* $(,)?) => {$(
        impl ControllerRequest for $request {
            fn error_code(response: &$response) -> i16 {
                response.error_code
            }
        }
    )*};
}

controller_requests! {
    AddRaftVoterRequest => AddRaftVoterResponse,
    AllocateProducerIdsRequest => AllocateProducerIdsResponse,
    AlterPartitionRequest => AlterPartitionResponse,
    AssignReplicasToDirsRequest => AssignReplicasToDirsResponse,
    BrokerHeartbeatRequest => BrokerHeartbeatResponse,
    BrokerRegistrationRequest => BrokerRegistrationResponse,
    ControllerRegistrationRequest => ControllerRegistrationResponse,
    DescribeQuorumRequest => DescribeQuorumResponse,
    EnvelopeRequest => EnvelopeResponse,
    RemoveRaftVoterRequest => RemoveRaftVoterResponse,
    UpdateRaftVoterRequest => UpdateRaftVoterResponse,
}

impl ControllerRequest for CreateTopicsRequest {
    fn error_code(response: &CreateTopicsResponse) -> i16 {
        response.topics.first().map_or(0, |topic| topic.error_code)
    }
}

/// Sends requests to the current leader of the quorum.
pub(crate) struct RemoteController {
    host: Host,
    caller: OutboundIdentity,
    cluster_id: String,
    request_timeout_ms: u64,
    observed: watch::Receiver<ObservedCluster>,
    idle: IdlePeers,
    /// These never carry heartbeats, because a controller suspects a broker whose connection for those is closed.
    idle_to_voters: IdlePeers,
    supported_versions: ArcSwap<ServedVersions>,
    /// Notified when the state of a log directory changes, so that the next heartbeat reports it.
    pub(crate) directories_changed: Notify,
}

impl RemoteController {
    pub(crate) fn new(
        host: Host,
        node: NodeId,
        caller: &OutboundIdentity,
        cluster_id: String,
        observed: watch::Receiver<ObservedCluster>,
        request_timeout_ms: u64,
    ) -> Self {
        Self {
            host,
            caller: caller.with_client_id(format!("broker-{node}-to-controller")),
            cluster_id,
            request_timeout_ms,
            observed,
            idle: IdlePeers::default(),
            idle_to_voters: IdlePeers::default(),
            supported_versions: ArcSwap::default(),
            directories_changed: Notify::new(),
        }
    }

    /// Returns the default deadline for a request that is sent now.
    pub(crate) fn deadline(&self) -> MonoMs {
        self.host.mono().plus_ms(self.request_timeout_ms)
    }

    /// Returns the cluster ID.
    pub(super) fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// Returns the receiver of this node's view of the cluster.
    pub(crate) fn observed(&self) -> &watch::Receiver<ObservedCluster> {
        &self.observed
    }

    /// Returns the API versions of the controller that was connected to last. They are empty before the first
    /// connection.
    pub(crate) fn supported_versions(&self) -> Arc<ServedVersions> {
        self.supported_versions.load_full()
    }

    /// Sends `request` to the active controller, and waits for the response until `deadline`.
    pub(crate) async fn send<R: ControllerRequest>(
        &self,
        deadline: MonoMs,
        request: &R,
    ) -> Result<R::Response, ControllerCallError> {
        let error_code = |response: &mut AnyResponse| R::error_code(response.typed::<R>());
        self.send_until(deadline, request, error_code).await.map(AnyResponse::into_typed::<R>)
    }

    /// Sends `request` to one controller, whether or not it leads. The request must be safe to repeat.
    pub(crate) async fn send_to_voter<R: Request>(
        &self,
        host: &str,
        port: u16,
        request: &R,
    ) -> Result<R::Response, PeerError> {
        let endpoint = (host.to_owned(), port);
        let reused = match self.idle_to_voters.take(&endpoint) {
            Some(peer) => peer.send(request, 0).await.ok(),
            None => None,
        };
        let (peer, response) = match reused {
            Some(exchanged) => exchanged,
            None => Peer::connect(&self.host, host, port, &self.caller).await?.send(request, 0).await?,
        };
        self.idle_to_voters.put(endpoint, peer, self.host.mono());
        Ok(response)
    }

    async fn send_until(
        &self,
        deadline: MonoMs,
        request: &dyn AnyRequest,
        error_code: fn(&mut AnyResponse) -> i16,
    ) -> Result<AnyResponse, ControllerCallError> {
        tokio::select! { biased;
            response = self.send_with_retries(request, error_code) => response,
            () = self.host.sleep_until(deadline) => Err(ControllerCallError::TimedOut),
        }
    }

    async fn send_with_retries(
        &self,
        request: &dyn AnyRequest,
        error_code: fn(&mut AnyResponse) -> i16,
    ) -> Result<AnyResponse, ControllerCallError> {
        loop {
            let address = self.wait_for_leader().await?;
            let mut observed = self.observed.clone();
            let epoch = observed.borrow().epoch;
            let response = tokio::select! { biased;
                response = self.send_to(&address, request) => response,
                // A controller that hangs or loses power does not close its connections, so watch for a new
                // leader.
                Ok(_) = observed.wait_for(|current| current.epoch > epoch && current.leader.is_some()) => continue,
            };

            match response {
                Ok(mut response) => {
                    if error_code(&mut response) != ErrorCode::NotController.code() {
                        return Ok(response);
                    }
                }
                Err(error @ (PeerError::NoCommonVersion { .. } | PeerError::Encode(_))) => {
                    tracing::error!(%error, "cannot send the request to the controller");
                    return Err(ControllerCallError::NotController);
                }
                Err(error) => {
                    tracing::debug!(%error, host = address.host, port = address.port, "the request to the controller failed; retrying");
                }
            }

            self.host.sleep_until(self.host.mono().plus_ms(RETRY_BACKOFF_MS)).await;
        }
    }

    /// Waits until the quorum has a leader, and returns its address.
    async fn wait_for_leader(&self) -> Result<Address, ControllerCallError> {
        let mut observed = self.observed.clone();
        // The channel keeps its last value after the metadata log has failed. `has_changed` is called only
        // because it fails once the channel is closed.
        observed.has_changed().map_err(|_| ControllerCallError::Stopped)?;
        let result = observed.wait_for(|observed| observed.leader_address.is_some()).await;
        result.ok().and_then(|observed| observed.leader_address.clone()).ok_or(ControllerCallError::Stopped)
    }

    async fn send_to(&self, address: &Address, request: &dyn AnyRequest) -> Result<AnyResponse, PeerError> {
        let endpoint = (address.host.clone(), address.port);
        let peer = match self.idle.take(&endpoint) {
            Some(peer) => peer,
            None => {
                let peer = Peer::connect(&self.host, &address.host, address.port, &self.caller).await?;
                self.supported_versions.store(Arc::new(peer.versions().clone()));
                peer
            }
        };
        let (peer, response) = peer.send_any(request, 0).await?;
        self.idle.put(endpoint, peer, self.host.mono());
        Ok(response)
    }
}
