//! The active controller when it is another node: found by the metadata that is followed, asked over connections that are
//! kept.
//!
//! A question is asked again while nobody leads, the leader changes or a connection breaks, until its deadline: it may have
//! been done before, as with Kafka's brokers.
//!
//! **Invariant:** an answer comes from a node that led when it gave it.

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
use klamm_protocol::messages::envelope::{EnvelopeRequest, EnvelopeResponse};
use klamm_protocol::messages::remove_raft_voter::{RemoveRaftVoterRequest, RemoveRaftVoterResponse};
use klamm_protocol::messages::update_raft_voter::{UpdateRaftVoterRequest, UpdateRaftVoterResponse};
use klamm_protocol::time::MonoMs;
use klamm_protocol::wire::Request;
use klamm_quorum::observer::Address;
use tokio::sync::{Notify, watch};

use super::error::Unanswered;
use super::observed::Observed;
use crate::peers::connection::{IdlePeers, Peer, PeerError, ServedVersions};
use crate::security::Caller;
use klamm_host::Host;

/// Before the same question is asked again.
const RETRY_MS: u64 = 50;

/// A request to the active controller, whose answer says whether it was one.
pub(crate) trait ControllerRequest: Request {
    /// The code of the whole answer.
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
    EnvelopeRequest => EnvelopeResponse,
    RemoveRaftVoterRequest => RemoveRaftVoterResponse,
    UpdateRaftVoterRequest => UpdateRaftVoterResponse,
}

impl ControllerRequest for CreateTopicsRequest {
    fn error_code(response: &CreateTopicsResponse) -> i16 {
        response.topics.first().map_or(0, |topic| topic.error_code)
    }
}

/// Asks whoever leads the quorum.
pub(crate) struct RemoteController<H: Host> {
    host: H,
    caller: Caller,
    cluster_id: String,
    answer_timeout_ms: u64,
    observed: watch::Receiver<Observed>,
    idle: IdlePeers<H::Transport>,
    served: ArcSwap<ServedVersions>,
    /// Notified when there is news of the log directories, which the next heartbeat carries.
    pub(crate) directories_changed: Notify,
}

impl<H: Host> RemoteController<H> {
    pub(crate) fn new(
        host: H,
        node: NodeId,
        caller: &Caller,
        cluster_id: String,
        observed: watch::Receiver<Observed>,
        answer_timeout_ms: u64,
    ) -> Self {
        Self {
            host,
            caller: caller.named(format!("broker-{node}-to-controller")),
            cluster_id,
            answer_timeout_ms,
            observed,
            idle: IdlePeers::default(),
            served: ArcSwap::default(),
            directories_changed: Notify::new(),
        }
    }

    /// Until when an answer may take that nothing else limits.
    pub(crate) fn deadline(&self) -> MonoMs {
        self.host.mono().plus_ms(self.answer_timeout_ms)
    }

    /// The cluster's id.
    pub(super) fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// What is known of the cluster.
    pub(crate) fn observed(&self) -> &watch::Receiver<Observed> {
        &self.observed
    }

    /// What the controller that was asked last serves; empty before the first answer.
    pub(crate) fn served(&self) -> Arc<ServedVersions> {
        self.served.load_full()
    }

    /// The answer of the active controller to `request`, if it comes before `deadline`.
    pub(crate) async fn ask<R: ControllerRequest>(
        &self,
        deadline: MonoMs,
        request: &R,
    ) -> Result<R::Response, Unanswered> {
        tokio::select! { biased;
            answer = self.ask_until_answered(request) => answer,
            () = self.host.sleep_until(deadline) => Err(Unanswered::TimedOut),
        }
    }

    async fn ask_until_answered<R: ControllerRequest>(&self, request: &R) -> Result<R::Response, Unanswered> {
        loop {
            let address = self.leader().await?;
            let mut observed = self.observed.clone();
            let epoch = observed.borrow().epoch;
            let answer = tokio::select! { biased;
                answer = self.ask_at(&address, request) => answer,
                // One that stands still, or has lost its power, closes no connection.
                Ok(_) = observed.wait_for(|known| known.epoch > epoch && known.leader.is_some()) => continue,
            };
            match answer {
                Ok(answer) if R::error_code(&answer) != ErrorCode::NotController.code() => return Ok(answer),
                Ok(_) => {}
                Err(error @ (PeerError::NoCommonVersion { .. } | PeerError::Unsendable(_))) => {
                    tracing::error!(%error, "the controller cannot be asked");
                    return Err(Unanswered::NotController);
                }
                Err(error) => {
                    tracing::debug!(%error, host = address.host, port = address.port, "no answer from the controller");
                }
            }
            self.host.sleep_until(self.host.mono().plus_ms(RETRY_MS)).await;
        }
    }

    /// Where the active controller listens, once somebody leads.
    async fn leader(&self) -> Result<Address, Unanswered> {
        let mut observed = self.observed.clone();
        // What was known last stays in there when the metadata log has failed.
        observed.has_changed().map_err(|_| Unanswered::Stopped)?;
        let found = observed.wait_for(|observed| observed.leader_address.is_some()).await;
        found.ok().and_then(|observed| observed.leader_address.clone()).ok_or(Unanswered::Stopped)
    }

    async fn ask_at<R: ControllerRequest>(
        &self,
        address: &Address,
        request: &R,
    ) -> Result<R::Response, PeerError> {
        let place = (address.host.clone(), address.port);
        let peer = match self.idle.take(&place) {
            Some(peer) => peer,
            None => {
                let peer = Peer::connect(&self.host, &address.host, address.port, &self.caller).await?;
                self.served.store(Arc::new(peer.versions().clone()));
                peer
            }
        };
        let (peer, answer) = peer.ask(request, 0).await?;
        self.idle.keep(place, peer);
        Ok(answer)
    }
}
