//! What this node is to a partition, as the metadata says, and what it knows of the other replicas.

use klamm_log::LogPosition;
use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset};
use klamm_protocol::time::MonoMs;
use klamm_replication::leader::{Assignment, Leader};

use super::ends::Ends;

/// What this node is to a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Role {
    /// This node.
    pub node: NodeId,
    /// Who leads; -1 is nobody.
    pub leader: NodeId,
    /// All replicas.
    pub assignment: Assignment,
    /// `replica.lag.time.max.ms`.
    pub lag_ms_max: u64,
    /// When this became known here.
    pub since: MonoMs,
}

/// What a node does among the replicas of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// There are no others, or nobody leads.
    None,
    /// Others follow it.
    Leader,
    /// It copies from this one.
    Follower(NodeId),
}

impl Role {
    /// That of the only replica, which leads.
    pub fn alone(leader_epoch: LeaderEpoch) -> Self {
        let node = NodeId(1);
        let assignment =
            Assignment { leader_epoch, partition_epoch: 0, replicas: vec![node], isr: vec![node] };
        Self { node, leader: node, assignment, lag_ms_max: 0, since: MonoMs(0) }
    }

    /// True if this node leads.
    pub fn is_leader(&self) -> bool {
        self.leader == self.node
    }

    /// This node's part among the replicas.
    pub fn part(&self) -> Part {
        match self.is_leader() {
            true if self.is_alone() => Part::None,
            true => Part::Leader,
            false if self.leader.0 >= 0 => Part::Follower(self.leader),
            false => Part::None,
        }
    }

    /// True if there is no other replica.
    pub fn is_alone(&self) -> bool {
        self.assignment.replicas.len() <= 1
    }
}

/// The other replicas, as the role needs them.
#[derive(Default)]
pub(super) enum Others {
    /// There are none.
    #[default]
    None,
    /// This node leads them.
    Followers(Box<Followers>),
    /// One of them leads.
    Leader(Ends),
}

/// What a leader keeps.
pub(super) struct Followers {
    pub(super) leader: Leader,
    pub(super) ends: Ends,
    pub(super) lag_ms_max: u64,
    /// When somebody last said.
    pub(super) now: MonoMs,
}

impl Followers {
    /// Where the watermark is now, if it rose. `counted` is how far the own log counts.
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
