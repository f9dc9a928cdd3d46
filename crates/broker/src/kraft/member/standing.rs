//! The replication progress of the metadata log, as the leader reports it in DescribeQuorum.

use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset};
use klamm_protocol::time::{MonoMs, WallMs};
use klamm_quorum::member::ReplicaKey;

use super::MemberTask;
use klamm_host::Host;

/// The leader's view of the quorum.
pub(crate) struct QuorumStanding {
    pub(crate) leader: NodeId,
    pub(crate) epoch: LeaderEpoch,
    pub(crate) watermark: Option<Offset>,
    pub(crate) voters: Vec<ReplicaStanding>,
    pub(crate) observers: Vec<ReplicaStanding>,
}

/// The progress of one replica of the metadata log.
pub(crate) struct ReplicaStanding {
    pub(crate) key: ReplicaKey,
    pub(crate) end: Option<Offset>,
    pub(crate) asked_at: Option<WallMs>,
    pub(crate) caught_up_at: Option<WallMs>,
}

impl<H: Host> MemberTask<H> {
    /// Returns the quorum's status, or `None` if this node is not the leader.
    pub(super) fn describe(&self) -> Option<QuorumStanding> {
        let epoch = self.member.leads()?;
        let now = self.host.mono();
        let wall = self.host.wall();
        let own = self.member.key();
        let ago = |at: MonoMs| WallMs(wall.0 - i64::try_from(now.since_ms(at)).unwrap_or(0));
        let facts = self.replica.facts();
        let followers = self.member.replicas().map(|(key, replica)| ReplicaStanding {
            key,
            end: replica.end,
            asked_at: Some(ago(replica.asked_at)),
            caught_up_at: replica.caught_up_at.map(ago),
        });
        let is_voter =
            |standing: &ReplicaStanding| facts.voters.all.iter().any(|voter| standing.key.is(voter));
        let leader = ReplicaStanding {
            key: own,
            end: Some(facts.end),
            asked_at: Some(wall),
            caught_up_at: Some(wall),
        };
        let (mut voters, observers): (Vec<_>, Vec<_>) = followers.chain([leader]).partition(is_voter);
        // Include the voters that have not fetched yet.
        for voter in &facts.voters.all {
            if !voters.iter().any(|standing| standing.key.is(voter)) {
                let key = ReplicaKey { node: voter.node, directory: voter.directory };
                voters.push(ReplicaStanding { key, end: None, asked_at: None, caught_up_at: None });
            }
        }
        voters.sort_by_key(|standing| standing.key);
        Some(QuorumStanding {
            leader: own.node,
            epoch,
            watermark: self.member.watermark(),
            voters,
            observers,
        })
    }
}
