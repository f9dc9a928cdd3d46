//! This node's role for a partition according to the cluster metadata, and its state about the other
//! replicas.

use klamm_log::LogPosition;
use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset};
use klamm_protocol::time::MonoMs;
use klamm_replication::leader::{Assignment, Leader};

use super::ends::Ends;

/// This node's role for a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Role {
    /// This node's id.
    pub node: NodeId,
    /// The leader's id, or -1 if there is no leader.
    pub leader: NodeId,
    /// The partition's replicas, ISR and epochs.
    pub assignment: Assignment,
    /// `replica.lag.time.max.ms`.
    pub lag_ms_max: u64,
    /// When this node learned about the role.
    pub since: MonoMs,
}

/// The part that a node plays in replicating a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// There are no other replicas, or there is no leader.
    None,
    /// Other replicas fetch from this node.
    Leader,
    /// This node fetches from the given leader.
    Follower(NodeId),
}

impl Role {
    /// Returns the role of a leader that is the only replica.
    pub fn alone(leader_epoch: LeaderEpoch) -> Self {
        let node = NodeId(1);
        let assignment =
            Assignment { leader_epoch, partition_epoch: 0, replicas: vec![node], isr: vec![node] };
        Self { node, leader: node, assignment, lag_ms_max: 0, since: MonoMs(0) }
    }

    /// Returns true if this node is the leader.
    pub fn is_leader(&self) -> bool {
        self.leader == self.node
    }

    /// Returns the part that this node plays in replication.
    pub fn part(&self) -> Part {
        match self.is_leader() {
            true if self.is_alone() => Part::None,
            true => Part::Leader,
            false if self.leader.0 >= 0 => Part::Follower(self.leader),
            false => Part::None,
        }
    }

    /// Returns true if there is no other replica.
    pub fn is_alone(&self) -> bool {
        self.assignment.replicas.len() <= 1
    }
}

/// The replication state that this node keeps for its role.
#[derive(Default)]
pub(super) enum Others {
    /// There are no other replicas.
    #[default]
    None,
    /// This node is the leader.
    Followers(Box<Followers>),
    /// This node is a follower.
    Leader(Ends),
}

/// The state that a leader keeps about its followers.
pub(super) struct Followers {
    pub(super) leader: Leader,
    pub(super) ends: Ends,
    pub(super) lag_ms_max: u64,
    /// The most recent time that a caller passed in.
    pub(super) now: MonoMs,
}

impl Followers {
    /// Returns the new high watermark if it advanced. `local_end` is the offset up to which the local log may
    /// be committed.
    pub(super) fn advance(
        &mut self,
        end: LogPosition,
        counted: Offset,
        min_isr: usize,
    ) -> Option<LogPosition> {
        self.ends.note(end);
        self.leader.advance(self.now, end.offset, counted, min_isr, self.lag_ms_max);
        self.ends.take_up_to(self.leader.watermark())
    }

    /// The lowest log start offset among the live followers.
    pub(super) fn lowest_start(&self) -> Option<Offset> {
        self.leader.lowest_start(self.now, self.lag_ms_max)
    }
}
