//! Keeps this controller's entry in the voter set up to date.
//!
//! The controller updates its endpoints, requests to be added as a voter (auto-join), and removes the entry
//! of a disk that it has lost.
//!
//! A process that has been a voter does not auto-join again. A removed controller therefore stays removed
//! until it is restarted, and a decommissioned one even then.

use std::sync::Arc;

use klamm_cluster::metadata_log::control::Voter;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{DirectoryId, LeaderEpoch};
use klamm_protocol::messages::add_raft_voter::{self, AddRaftVoterRequest};
use klamm_protocol::messages::remove_raft_voter::RemoveRaftVoterRequest;
use klamm_protocol::messages::update_raft_voter::{self, KRaftVersionFeature, UpdateRaftVoterRequest};
use klamm_protocol::wire::WireStr;
use klamm_quorum::member::ReplicaKey;

use super::ControllerNode;
use crate::kraft::error::ControllerCallError;
use crate::kraft::observed::ObservedCluster;
use crate::kraft::remote::RemoteController;

/// The retry delay. It is short because a conflicting change by another node commits quickly.
const RETRY_MS: u64 = 100;
/// The timeout of one voter change.
const CHANGE_TIMEOUT_MS: u64 = 5_000;
/// The number of consecutive failures after which a warning is logged.
const FAILURES_BEFORE_WARNING: usize = 20;

/// A change to the voter set that this controller requests from the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VoterRequest {
    Add,
    /// Remove the voter that has this node's ID but the given, different directory ID.
    Remove(DirectoryId),
    Update(LeaderEpoch),
}

#[derive(Debug, thiserror::Error)]
enum VoterRequestError {
    #[error(transparent)]
    NoResponse(#[from] ControllerCallError),
    #[error("{}", message.as_deref().unwrap_or(code.name()))]
    Rejected { code: ErrorCode, message: Option<WireStr> },
}

/// Runs until the node stops.
pub(super) async fn run(node: Arc<ControllerNode>, mut auto_join: bool) {
    let local_voter = &node.voter;
    let leader = node.remote_controller(CHANGE_TIMEOUT_MS);
    let mut observed = node.observed.clone();
    let mut last_accepted = None;
    let mut failure_count = 0;
    let mut has_reported_decommission = false;
    let local_key = ReplicaKey { node: local_voter.node, directory: local_voter.directory };
    let voter_config = node.config.controller_quorum.as_ref().and_then(|quorum| quorum.voter.as_ref());
    let is_configured = voter_config.is_some_and(|config| config.auto_join.is_some());

    loop {
        let current = observed.borrow_and_update().clone();
        // In Kafka, a controller that is not a voter stays an observer unless it is configured to join.
        let is_kafka =
            |voter: &Voter| voter.node != local_voter.node && current.image.is_kafka_controller(voter.node);
        if !is_configured && current.has_caught_up && current.voters.all.iter().any(is_kafka) {
            auto_join = false;
        }

        let mut change = required_change(&current, local_voter, &mut auto_join);
        if matches!(change, Some(VoterRequest::Add | VoterRequest::Remove(_)))
            && current.is_decommissioned(local_key)
        {
            change = None;
            if !std::mem::replace(&mut has_reported_decommission, true) {
                tracing::warn!(
                    "this node was decommissioned, so it does not become a voter; stop it, or run \
                     `klamm cluster controller add {}`",
                    local_voter.node
                );
            }
        }

        let is_already_sent = matches!(change, Some(VoterRequest::Update(_))) && change == last_accepted;
        let Some(change) = change.filter(|_| !is_already_sent) else {
            match observed.changed().await {
                Ok(()) => continue,
                Err(_) => return,
            }
        };

        match send(&leader, &node.cluster_id, local_voter, change).await {
            Ok(()) => {
                last_accepted = Some(change);
                failure_count = 0;
            }
            Err(reason) => {
                failure_count += 1;
                if failure_count == FAILURES_BEFORE_WARNING {
                    tracing::warn!(
                        "cannot add or update this controller in the quorum's voter set; still \
                         retrying: {reason}"
                    );
                }
            }
        }

        tokio::select! { biased;
            () = node.member_commands.closed() => return,
            () = node.host.sleep_until(node.host.mono().plus_ms(RETRY_MS)) => {}
        }
    }
}

fn required_change(
    observed: &ObservedCluster,
    local_voter: &Voter,
    auto_join: &mut bool,
) -> Option<VoterRequest> {
    let voters = &observed.voters;
    if observed.not_ready_reason().is_some() || voters.end > Some(observed.image.next_offset()) {
        return None;
    }
    match voters.all.iter().find(|voter| voter.node == local_voter.node) {
        Some(entry) if !voters.is_dynamic || entry.directory == local_voter.directory => {
            *auto_join = false;
            let is_current =
                entry.directory == local_voter.directory && entry.has_endpoints(&local_voter.endpoints);
            (!is_current).then_some(VoterRequest::Update(observed.epoch))
        }
        Some(stale) => auto_join.then_some(VoterRequest::Remove(stale.directory)),
        None => auto_join.then_some(VoterRequest::Add),
    }
}

async fn send(
    leader: &RemoteController,
    cluster_id: &str,
    local_voter: &Voter,
    change: VoterRequest,
) -> Result<(), VoterRequestError> {
    let cluster_id = Some(cluster_id.to_owned().into());
    let voter_id = local_voter.node.0;
    let voter_directory_id = local_voter.directory.0;
    let endpoints =
        local_voter.endpoints.clone().into_iter().map(|(name, host, port)| (name.into(), host.into(), port));

    let result = match change {
        VoterRequest::Add => {
            let request = AddRaftVoterRequest {
                cluster_id,
                timeout_ms: CHANGE_TIMEOUT_MS as i32,
                voter_id,
                voter_directory_id,
                listeners: endpoints
                    .map(|(name, host, port)| add_raft_voter::Listener { name, host, port })
                    .collect(),
                ack_when_committed: true,
            };
            leader
                .send(leader.deadline(), &request)
                .await
                .map(|response| (response.error_code, response.error_message))
        }
        VoterRequest::Remove(stale) => {
            let request = RemoveRaftVoterRequest { cluster_id, voter_id, voter_directory_id: stale.0 };
            leader
                .send(leader.deadline(), &request)
                .await
                .map(|response| (response.error_code, response.error_message))
        }
        VoterRequest::Update(epoch) => {
            let request = UpdateRaftVoterRequest {
                cluster_id,
                current_leader_epoch: epoch.0,
                voter_id,
                voter_directory_id,
                listeners: endpoints
                    .map(|(name, host, port)| update_raft_voter::Listener { name, host, port })
                    .collect(),
                kraft_version_feature: KRaftVersionFeature {
                    min_supported_version: 0,
                    max_supported_version: 1,
                },
            };
            leader.send(leader.deadline(), &request).await.map(|response| (response.error_code, None))
        }
    };

    let (code, message) = result?;
    // The leader of a static quorum in Kafka 3.9 has no use for updates.
    if matches!(change, VoterRequest::Update(_)) && code == ErrorCode::UnsupportedVersion.code() {
        return Ok(());
    }
    ErrorCode::check(code).map_err(|code| VoterRequestError::Rejected { code, message })
}
