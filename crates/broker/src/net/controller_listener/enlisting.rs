//! Keeps this controller's entry in the voter set up to date.
//!
//! The controller updates its endpoints, requests to be added as a voter (auto-join), and removes the entry
//! of a disk that it has lost.
//!
//! A process that has been a voter does not auto-join again. A removed controller therefore stays removed
//! until it is restarted.

use std::sync::Arc;

use klamm_cluster::metadata_log::control::Voter;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{DirectoryId, LeaderEpoch};
use klamm_protocol::messages::add_raft_voter::{self, AddRaftVoterRequest};
use klamm_protocol::messages::remove_raft_voter::RemoveRaftVoterRequest;
use klamm_protocol::messages::update_raft_voter::{self, KRaftVersionFeature, UpdateRaftVoterRequest};

use super::ControllerNode;
use crate::kraft::observed::Observed;
use crate::kraft::remote::RemoteController;
use klamm_host::Host;

/// The retry delay. It is short because a conflicting change by another node commits quickly.
const RETRY_MS: u64 = 100;
/// The timeout of one voter change.
const CHANGE_MS_MAX: u64 = 5_000;
/// The number of consecutive failures after which a warning is logged.
const QUIET_REFUSALS: usize = 20;

/// A change to the voter set that this controller requests from the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wish {
    Add,
    /// Remove the voter that has this node's id but the given, different directory id.
    Remove(DirectoryId),
    Update(LeaderEpoch),
}

/// Runs until the node stops.
pub(super) async fn run<H: Host>(node: Arc<ControllerNode<H>>, own: Voter, mut joins: bool) {
    let leader = node.remote(CHANGE_MS_MAX);
    let mut observed = node.observed.clone();
    let mut granted = None;
    let mut refusals = 0;
    loop {
        let change = wish(&observed.borrow_and_update(), &own, &mut joins);
        let is_told = matches!(change, Some(Wish::Update(_))) && change == granted;
        let Some(change) = change.filter(|_| !is_told) else {
            match observed.changed().await {
                Ok(()) => continue,
                Err(_) => return,
            }
        };
        match ask(&leader, &node.cluster_id, &own, change).await {
            Ok(()) => {
                granted = Some(change);
                refusals = 0;
            }
            Err(why) => {
                refusals += 1;
                if refusals == QUIET_REFUSALS {
                    tracing::warn!(
                        "cannot add or update this controller in the quorum's voter set; still \
                         retrying: {why}"
                    );
                }
            }
        }
        tokio::select! { biased;
            () = node.asked.closed() => return,
            () = node.host.sleep_until(node.host.mono().plus_ms(RETRY_MS)) => {}
        }
    }
}

fn wish(observed: &Observed, own: &Voter, joins: &mut bool) -> Option<Wish> {
    let voters = &observed.voters;
    if observed.not_ready_because().is_some() || voters.end > Some(observed.image.next_offset()) {
        return None;
    }
    match voters.all.iter().find(|voter| voter.node == own.node) {
        Some(known) if !voters.is_dynamic || known.directory == own.directory => {
            *joins = false;
            (known != own).then_some(Wish::Update(observed.epoch))
        }
        Some(lost) => joins.then_some(Wish::Remove(lost.directory)),
        None => joins.then_some(Wish::Add),
    }
}

async fn ask<H: Host>(
    leader: &RemoteController<H>,
    cluster_id: &str,
    own: &Voter,
    wish: Wish,
) -> Result<(), String> {
    let cluster_id = Some(cluster_id.to_owned().into());
    let voter_id = own.node.0;
    let voter_directory_id = own.directory.0;
    let endpoints =
        own.endpoints.clone().into_iter().map(|(name, host, port)| (name.into(), host.into(), port));
    let answer = match wish {
        Wish::Add => {
            let request = AddRaftVoterRequest {
                cluster_id,
                timeout_ms: CHANGE_MS_MAX as i32,
                voter_id,
                voter_directory_id,
                listeners: endpoints
                    .map(|(name, host, port)| add_raft_voter::Listener { name, host, port })
                    .collect(),
                ack_when_committed: true,
            };
            leader.ask(leader.deadline(), &request).await.map(|it| (it.error_code, it.error_message))
        }
        Wish::Remove(lost) => {
            let request = RemoveRaftVoterRequest { cluster_id, voter_id, voter_directory_id: lost.0 };
            leader.ask(leader.deadline(), &request).await.map(|it| (it.error_code, it.error_message))
        }
        Wish::Update(epoch) => {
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
            leader.ask(leader.deadline(), &request).await.map(|it| (it.error_code, None))
        }
    };
    let (code, message) = answer.map_err(|error| error.to_string())?;
    ErrorCode::check(code).map_err(|error| message.as_deref().unwrap_or(error.name()).to_owned())
}
