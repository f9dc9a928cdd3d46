//! Tracks the partitions that also have replicas on other brokers: which of them this node leads, and which
//! leader it fetches each of the others from. The metadata applier keeps this up to date.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use imbl::OrdMap;
use klamm_protocol::ids::{NodeId, PartitionIndex, TopicId};
use tokio::sync::Notify;

use crate::partition::{Partition, ReplicationRole};

/// A topic id and a partition index.
pub type Key = (TopicId, PartitionIndex);
/// A map of partitions that is cheap to clone.
pub type Partitions = OrdMap<Key, Arc<Partition>>;

/// The replicated partitions on this node, grouped by role.
#[derive(Default)]
pub struct ReplicatedPartitions {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    roles: BTreeMap<Key, ReplicationRole>,
    led: Partitions,
    by_leader: BTreeMap<NodeId, Partitions>,
    version: u64,
    is_changing: bool,
}

impl State {
    fn partitions_for(&mut self, role: ReplicationRole) -> Option<&mut Partitions> {
        match role {
            ReplicationRole::None => None,
            ReplicationRole::Leader => Some(&mut self.led),
            ReplicationRole::Follower(leader) => Some(self.by_leader.entry(leader).or_default()),
        }
    }
}

impl ReplicatedPartitions {
    /// Announces that the role of a partition is about to change. [`set`](Self::set) must follow.
    pub fn begin_change(&self) {
        self.state().is_changing = true;
    }

    /// Returns a number that stays the same for as long as all roles do, or `None` while one of them is changing.
    pub fn version(&self) -> Option<u64> {
        let state = self.state();
        (!state.is_changing).then_some(state.version)
    }

    /// Sets this node's replication role for `partition`.
    pub fn set(&self, partition: &Arc<Partition>, role: ReplicationRole) {
        let key = (partition.topic_id, partition.index);
        let mut state = self.state();
        state.is_changing = false;
        state.version += 1;
        let before = match role {
            ReplicationRole::None => state.roles.remove(&key),
            _ => state.roles.insert(key, role),
        };
        if before.is_none() && role == ReplicationRole::None {
            return;
        }
        if let Some(before) = before.and_then(|before| state.partitions_for(before)) {
            before.remove(&key);
        }
        if let Some(partitions) = state.partitions_for(role) {
            partitions.insert(key, partition.clone());
        }
        drop(state);
        self.changed.notify_waiters();
    }

    /// The partitions that this node leads and that have followers.
    pub fn led(&self) -> Partitions {
        self.state().led.clone()
    }

    /// The brokers that lead a partition that this node follows.
    pub fn leaders(&self) -> Vec<NodeId> {
        let state = self.state();
        state
            .by_leader
            .iter()
            .filter(|(_, partitions)| !partitions.is_empty())
            .map(|(leader, _)| *leader)
            .collect()
    }

    /// The partitions that this node fetches from `leader`.
    pub fn followed_from(&self, leader: NodeId) -> Partitions {
        self.state().by_leader.get(&leader).cloned().unwrap_or_default()
    }

    /// Resolves at the next change. Changes before this call are not reported.
    pub fn changed(&self) -> tokio::sync::futures::Notified<'_> {
        self.changed.notified()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("the lock is not poisoned")
    }
}
