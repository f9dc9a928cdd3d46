//! What this node knows of its cluster, for everybody who follows it.

use klamm_cluster::image::MetadataImage;
use klamm_protocol::ids::{LeaderEpoch, NodeId};
use klamm_quorum::log_facts::Voters;
use klamm_quorum::member::ReplicaKey;
use klamm_quorum::observer::Address;

/// What is known of the cluster.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// The metadata: committed, whole transactions.
    pub image: MetadataImage,
    /// The quorum's latest epoch.
    pub epoch: LeaderEpoch,
    /// Who leads it.
    pub leader: Option<NodeId>,
    /// Where that controller listens.
    pub leader_address: Option<Address>,
    /// Who votes, as far as this node's log and settings say.
    pub voters: Voters,
    /// Everything has been here that the leader had committed, since this began.
    pub has_caught_up: bool,
    /// Committed records that are missing here.
    pub lag: i64,
    /// Why nothing comes, if so.
    pub trouble: Option<String>,
    /// Why the metadata log has stopped for good, if it has.
    pub failure: Option<String>,
}

impl Observed {
    /// What keeps this node from knowing the cluster as it is, if anything.
    pub(crate) fn not_ready_because(&self) -> Option<&'static str> {
        if self.leader.is_none() {
            Some("no controller leads: a majority of them has to be there")
        } else {
            (!self.has_caught_up).then_some("catching up with the metadata")
        }
    }

    /// Why this node does not count as a copy of the metadata log yet, if so. A controller passes itself as `voter`.
    pub(crate) fn not_synced_because(&self, voter: Option<ReplicaKey>) -> Option<&'static str> {
        if let Some(reason) = self.not_ready_because() {
            Some(reason)
        } else if self.trouble.is_some() {
            Some("cannot follow the metadata; see the log")
        } else if self.lag > 0 {
            Some("catching up with the metadata")
        } else {
            voter.filter(|voter| !self.has_voter(*voter)).map(|_| "this controller is not a voter")
        }
    }

    /// True if `key` is a voter, and that is committed.
    pub(crate) fn has_voter(&self, key: ReplicaKey) -> bool {
        self.voters.all.iter().any(|voter| key.is(voter)) && self.voters.end <= Some(self.image.next_offset())
    }
}
