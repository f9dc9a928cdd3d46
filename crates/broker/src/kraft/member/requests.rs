//! Sends quorum requests to other controllers, and deduplicates the warnings about those that fail.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use klamm_protocol::api_key::ApiKey;
use klamm_quorum::member::{Request, RequestFailure, Response};
use klamm_quorum::observer::{Address, FollowerRequest, FollowerResponse};

use crate::observability::quorum::QuorumMetrics;
use crate::peers::connection::{IdlePeers, Peer, PeerError, with_timeout};
use crate::security::OutboundIdentity;
use klamm_host::Host;

/// The first Fetch version whose response includes the leader's endpoint.
const FETCH_VERSION_MIN: i16 = 17;
const FETCH_SNAPSHOT_VERSION_MIN: i16 = 1;
/// The first Vote version that supports pre-votes.
pub(crate) const PRE_VOTE_VERSION_MIN: i16 = 2;

/// A failed request: the kind of failure for the state machine, and a description for the operator.
pub(super) struct QuorumRequestError(pub(super) RequestFailure, pub(super) String);

/// Sends a single quorum request to another node.
pub(super) struct QuorumClient {
    pub(super) host: Host,
    pub(super) peers: Arc<IdlePeers>,
    pub(super) identity: OutboundIdentity,
    pub(super) cluster_id: Arc<str>,
    pub(super) metrics: Arc<QuorumMetrics>,
}

impl QuorumClient {
    pub(super) async fn send(
        &self,
        to: &Address,
        request: Request,
        timeout_ms: u64,
    ) -> Result<Response, QuorumRequestError> {
        with_timeout(&self.host, timeout_ms, self.round_trip(to, &request)).await.map_err(|error| {
            let failure = match &error {
                PeerError::Io(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                    RequestFailure::ConnectionRefused
                }
                PeerError::NoCommonVersion { api: ApiKey::Vote } => RequestFailure::NoPreVote,
                _ => RequestFailure::NoResponse,
            };
            QuorumRequestError(failure, error.to_string())
        })
    }

    async fn round_trip(&self, to: &Address, request: &Request) -> Result<Response, PeerError> {
        let endpoint = (to.host.clone(), to.port);
        let peer = match self.peers.take(&endpoint) {
            Some(peer) => peer,
            None => Peer::connect(&self.host, &to.host, to.port, &self.identity).await?,
        };

        let cluster_id = &*self.cluster_id;
        self.metrics.requests.inc();
        let (mut peer, response) = match request {
            Request::Vote(vote) => {
                let version_min = if vote.is_pre_vote { PRE_VOTE_VERSION_MIN } else { 0 };
                let (peer, response) = peer.send(&vote.to_request(cluster_id), version_min).await?;
                (peer, Response::Reply((&response).into()))
            }
            Request::BeginEpoch(begin) => {
                let (peer, response) = peer.send(&begin.to_request(cluster_id), 0).await?;
                (peer, Response::Reply((&response).into()))
            }
            Request::EndEpoch(end) => {
                let (peer, response) = peer.send(&end.to_request(cluster_id), 0).await?;
                (peer, Response::Reply((&response).into()))
            }
            Request::Follow(FollowerRequest::Fetch(fetch)) => {
                let (peer, response) = peer.send(fetch, FETCH_VERSION_MIN).await?;
                (peer, Response::Follow(FollowerResponse::Fetch(response)))
            }
            Request::Follow(FollowerRequest::FetchSnapshot(fetch)) => {
                let (peer, response) = peer.send(fetch, FETCH_SNAPSHOT_VERSION_MIN).await?;
                (peer, Response::Follow(FollowerResponse::FetchSnapshot(response)))
            }
        };

        self.metrics.responses.inc();
        self.metrics.sent_bytes.inc_by(std::mem::take(&mut peer.sent_bytes));
        self.metrics.received_bytes.inc_by(std::mem::take(&mut peer.received_bytes));
        self.peers.put(endpoint, peer, self.host.mono());
        Ok(response)
    }
}

/// The problems that have already been logged.
///
/// Each controller's problem is logged only once, because other nodes may keep redirecting this node to a
/// controller that is down.
#[derive(Default)]
pub(super) struct LoggedProblems {
    by_controller: BTreeMap<Address, String>,
    is_disk_full: bool,
}

impl LoggedProblems {
    /// Records a problem, and returns whether it differs from the last one for this controller.
    pub(super) fn record(&mut self, controller: &Address, problem: &str) -> bool {
        self.by_controller
            .insert(controller.clone(), problem.to_owned())
            .is_none_or(|previous| previous != problem)
    }

    pub(super) fn clear(&mut self, controller: &Address) {
        self.by_controller.remove(controller);
    }

    /// Records whether the disk is full, and returns whether that has changed.
    pub(super) fn set_disk_full(&mut self, is_disk_full: bool) -> bool {
        std::mem::replace(&mut self.is_disk_full, is_disk_full) != is_disk_full
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_is_logged_once_per_controller_until_it_recovers() {
        let [unreachable, other] = ["a", "b"].map(|host| Address { host: host.to_owned(), port: 1 });
        let mut logged = LoggedProblems::default();
        assert!(logged.record(&unreachable, "refused"));
        logged.clear(&other);
        assert!(!logged.record(&unreachable, "refused"));
        assert!(logged.record(&other, "refused"));
        assert!(logged.record(&unreachable, "another cluster"));
        logged.clear(&unreachable);
        assert!(logged.record(&unreachable, "another cluster"));
    }
}
