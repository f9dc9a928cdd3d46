//! The cluster state that the quorum member publishes to the rest of the node.

use std::collections::BTreeSet;
use std::sync::Arc;

use klamm_cluster::image::{ConfigResource, MetadataImage};
use klamm_protocol::ids::{LeaderEpoch, NodeId, PartitionIndex, TopicId};
use klamm_protocol::time::MonoMs;
use klamm_quorum::log_summary::Voters;
use klamm_quorum::member::ReplicaKey;
use klamm_quorum::observer::Address;

use crate::observability::quorum::QuorumPosition;

/// This node's current view of the cluster metadata and the quorum.
#[derive(Clone, Debug, Default)]
pub struct ObservedCluster {
    /// The committed metadata. It includes only complete metadata transactions.
    pub image: MetadataImage,
    /// The quorum's latest epoch.
    pub epoch: LeaderEpoch,
    /// The leader of the quorum.
    pub leader: Option<NodeId>,
    /// The address of the leader's controller listener.
    pub leader_address: Option<Address>,
    /// The voters according to this node's log and configuration.
    pub voters: Voters,
    /// Whether this node has caught up with the leader's committed offset at least once since it started.
    pub has_caught_up: bool,
    /// The number of committed records that this node is missing.
    pub lag: i64,
    /// The reason why fetching metadata currently fails, if it does.
    pub problem: Option<String>,
    /// The reason why the metadata log has stopped permanently, if it has.
    pub failure: Option<String>,
    /// Whether that failure ends the process, because only a new start can load other metadata.
    pub must_restart: bool,
    /// Until when this voter waits for the others, although a majority is running.
    pub recovery_until: Option<MonoMs>,
    /// The committed metadata that this node has had, and that the quorum has continued without.
    pub forgotten: Arc<ForgottenChanges>,
}

/// The partitions whose leader, ISR or settings the quorum has forgotten. Writes may have been committed without the replicas that
/// it has elected since.
#[derive(Clone, Debug, Default)]
pub struct ForgottenChanges {
    /// Whether any partition may be affected.
    pub(crate) are_unknown: bool,
    pub(crate) partitions: BTreeSet<(TopicId, PartitionIndex)>,
}

impl ForgottenChanges {
    pub(crate) fn may_affect(&self, topic: TopicId, index: PartitionIndex) -> bool {
        self.are_unknown || self.partitions.contains(&(topic, index))
    }
}

impl ObservedCluster {
    pub(crate) fn position(&self, node: NodeId) -> QuorumPosition {
        QuorumPosition {
            lag: self.lag,
            epoch: self.epoch.0,
            leads: self.leader == Some(node),
            has_leader: self.leader.is_some(),
        }
    }

    /// Returns the reason why this node's view of the cluster is not current, if any.
    pub(crate) fn not_ready_reason(&self) -> Option<&'static str> {
        if self.leader.is_none() && self.recovery_until.is_some() {
            Some(
                "a majority of the controllers is running, and waits up to klamm.recovery.wait.ms for the others",
            )
        } else if self.leader.is_none() {
            Some("no controller leads the quorum; a majority of the controllers must be running")
        } else {
            (!self.has_caught_up).then_some("catching up with the metadata log")
        }
    }

    /// Returns the reason why this node does not yet count as a replica of the metadata log, if any. A
    /// controller passes its own key as `voter`.
    pub(crate) fn not_synced_reason(&self, voter: Option<ReplicaKey>) -> Option<&'static str> {
        if let Some(reason) = self.not_ready_reason() {
            Some(reason)
        } else if self.problem.is_some() {
            Some("cannot fetch the metadata log; check this node's log output")
        } else if self.lag > 0 {
            Some("catching up with the metadata log")
        } else {
            voter.filter(|voter| !self.has_voter(*voter)).map(|_| "this controller is not a voter")
        }
    }

    /// Returns whether `klamm cluster decommission` has removed the node with this metadata directory.
    pub(crate) fn is_decommissioned(&self, key: ReplicaKey) -> bool {
        let stored =
            self.image.config_value(&ConfigResource::broker(key.node), "klamm.decommissioned.directory.id");
        stored.is_some_and(|id| &**id == "*" || **id == key.directory.0.to_string())
    }

    /// Returns whether `key` is a voter and the current voter set is committed.
    pub(crate) fn has_voter(&self, key: ReplicaKey) -> bool {
        self.voters.all.iter().any(|voter| key.matches(voter))
            && self.voters.end <= Some(self.image.next_offset())
    }
}
