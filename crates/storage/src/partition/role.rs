//! This node's role for a partition according to the cluster metadata, and its state about the other
//! replicas.

use std::sync::Arc;

use klamm_cluster::image::{PartitionImage, RecoveryState};
use klamm_log::LogPosition;
use klamm_protocol::ids::{DirectoryId, LeaderEpoch, NodeId, Offset};
use klamm_protocol::time::MonoMs;
use klamm_replication::leader::{Assignment, Leader, UnjoinedReplicas};
use klamm_replication::replica::{self, Candidacy, Membership};

use super::append_ends::AppendEnds;
use super::resting::SharedFetchTimes;

/// This node's role for a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Role {
    /// This node's ID.
    pub node: NodeId,
    /// The leader's ID, or -1 if there is no leader.
    pub leader: NodeId,
    /// The partition's replicas, ISR and epochs.
    pub assignment: Assignment,
    /// The new replicas that do not count towards the minimum ISR yet.
    pub unjoined: Option<UnjoinedReplicas>,
    /// Who leads, and how this replica could be elected.
    pub membership: Membership,
    /// `replica.lag.time.max.ms`.
    pub lag_ms_max: u64,
    /// When this node learned about the role.
    pub since: MonoMs,
}

/// The part that a node plays in replicating a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicationRole {
    /// There are no other replicas, or there is no leader.
    None,
    /// Other replicas fetch from this node.
    Leader,
    /// This node fetches from the given leader.
    Follower(NodeId),
}

/// Returns the place of the replica on `node` in its partition.
pub fn membership(node: NodeId, state: &PartitionImage) -> Membership {
    let leader = match state.leader {
        leader if leader == node => replica::Leader::This,
        _ if state.has_leader() => replica::Leader::Other,
        _ => replica::Leader::Nobody,
    };
    let lists = [
        (&state.isr, Candidacy::InSync),
        (&state.elr, Candidacy::Eligible),
        (&state.last_known_elr, Candidacy::LastKnown),
    ];
    let listed = lists.into_iter().find(|(nodes, _)| nodes.contains(&node));
    Membership {
        leader,
        candidacy: listed.map_or(Candidacy::Outside, |(_, candidacy)| candidacy),
        is_sole: state.replicas.len() <= 1,
        is_recovering: state.recovery_state == RecoveryState::Recovering,
        has_other_in_sync: state.isr.iter().any(|other| *other != node),
        has_other_candidate: state.isr.iter().chain(&state.elr).any(|other| *other != node),
        has_lost_replica: state.directories.contains(&DirectoryId::LOST),
    }
}

impl Role {
    /// Returns the role of a leader that is the only replica.
    pub fn sole_replica(leader_epoch: LeaderEpoch) -> Self {
        let node = NodeId(1);
        let assignment =
            Assignment { leader_epoch, partition_epoch: 0, replicas: vec![node], isr: vec![node] };
        Self {
            node,
            leader: node,
            assignment,
            unjoined: None,
            membership: Membership::SOLE_LEADER,
            lag_ms_max: 0,
            since: MonoMs(0),
        }
    }

    /// Returns true if this node is the leader.
    pub fn is_leader(&self) -> bool {
        self.leader == self.node
    }

    /// Returns the part that this node plays in replication.
    pub fn replication_role(&self) -> ReplicationRole {
        match self.is_leader() {
            true if self.is_sole_replica() => ReplicationRole::None,
            true => ReplicationRole::Leader,
            false if self.leader.0 >= 0 => ReplicationRole::Follower(self.leader),
            false => ReplicationRole::None,
        }
    }

    /// Returns true if there is no other replica.
    pub fn is_sole_replica(&self) -> bool {
        self.assignment.replicas.len() <= 1
    }
}

/// The replication state that this node keeps for its role.
#[derive(Default)]
pub(super) enum ReplicationState {
    /// There are no other replicas.
    #[default]
    Unreplicated,
    /// This node is the leader.
    Leading(Box<LeaderState>),
    /// This node is a follower.
    Following(AppendEnds),
}

/// The state that a leader keeps about its followers.
pub(super) struct LeaderState {
    pub(super) role: Role,
    pub(super) leader: Leader,
    pub(super) ends: AppendEnds,
    pub(super) lag_ms_max: u64,
    /// The most recent time that a caller passed in.
    pub(super) now: MonoMs,
    /// The followers for which the partition is resting, each with the times of its fetches.
    pub(super) resting: Vec<(NodeId, Arc<SharedFetchTimes>)>,
}

impl LeaderState {
    /// Records the fetches that have not touched the partition because it is resting. Call this before any decision
    /// that depends on when a member of the ISR has fetched.
    pub(super) fn record_skipped_fetches(&mut self) {
        for (node, times) in &self.resting {
            self.leader.repeat_fetch(*node, *times.lock());
        }
    }

    /// Returns the new high watermark if it advanced. `local_end` is the offset up to which the local log may
    /// be committed.
    pub(super) fn advance(
        &mut self,
        end: LogPosition,
        local_end: Offset,
        min_isr: usize,
    ) -> Option<LogPosition> {
        self.ends.push(end);
        self.leader.advance_watermark(self.now, end.offset, local_end, min_isr, self.lag_ms_max);
        self.ends.take_up_to(self.leader.watermark())
    }

    /// The lowest log start offset among the live followers.
    pub(super) fn lowest_start(&self) -> Option<Offset> {
        self.leader.lowest_follower_start(self.now, self.lag_ms_max)
    }
}
