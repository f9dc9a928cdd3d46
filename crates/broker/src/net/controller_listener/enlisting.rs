//! A controller sees to its own entry among the voters: it tells where it listens (Q30), asks for a vote, and takes the
//! place of a disk that it has lost.
//!
//! A process that has voted asks no more: who is removed stays so until its next start.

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

/// Another node's change is soon committed.
const RETRY_MS: u64 = 100;
/// So long a change may take.
const CHANGE_MS_MAX: u64 = 5_000;
/// Refusals in a row that are nothing to tell of.
const QUIET_REFUSALS: usize = 20;

/// What this controller asks the leader for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wish {
    Add,
    /// The voter with its id and this other directory.
    Remove(DirectoryId),
    Update(LeaderEpoch),
}

/// Runs until the node stops.
pub(super) async fn run<H: Host>(node: Arc<ControllerNode<H>>, own: Voter, mut joins: bool) {
    let leader = node.remote(CHANGE_MS_MAX);
    let mut observed = node.observed.clone();
    let (mut granted, mut refusals) = (None, 0);
    loop {
        let wish = wish(&observed.borrow_and_update(), &own, &mut joins);
        let is_told = matches!(wish, Some(Wish::Update(_))) && wish == granted;
        let Some(wish) = wish.filter(|_| !is_told) else {
            match observed.changed().await {
                Ok(()) => continue,
                Err(_) => return,
            }
        };
        match ask(&leader, &node.cluster_id, &own, wish).await {
            Ok(()) => (granted, refusals) = (Some(wish), 0),
            Err(why) => {
                refusals += 1;
                if refusals == QUIET_REFUSALS {
                    tracing::warn!(
                        "the quorum does not take this controller as a voter, which goes on asking: {why}"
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
    let (voter_id, voter_directory_id) = (own.node.0, own.directory.0);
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
