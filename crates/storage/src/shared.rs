//! Tracks the partitions that also have replicas on other brokers: which of them this node leads, and which
//! leader it fetches each of the others from. The metadata applier keeps this up to date.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use imbl::OrdMap;
use klamm_protocol::ids::{NodeId, PartitionIndex, TopicId};
use tokio::sync::Notify;

use crate::partition::{Part, Partition};

/// A topic id and a partition index.
pub type Key = (TopicId, PartitionIndex);
/// A map of partitions that is cheap to clone.
pub type Partitions = OrdMap<Key, Arc<Partition>>;

/// The replicated partitions on this node, grouped by role.
#[derive(Default)]
pub struct SharedPartitions {
    all: Mutex<All>,
    changed: Notify,
}

#[derive(Default)]
struct All {
    parts: BTreeMap<Key, Part>,
    led: Partitions,
    by_leader: BTreeMap<NodeId, Partitions>,
}

impl All {
    fn of(&mut self, part: Part) -> Option<&mut Partitions> {
        match part {
            Part::None => None,
            Part::Leader => Some(&mut self.led),
            Part::Follower(leader) => Some(self.by_leader.entry(leader).or_default()),
        }
    }
}

impl SharedPartitions {
    /// Sets this node's replication role for `partition`.
    pub fn set(&self, partition: &Arc<Partition>, part: Part) {
        let key = (partition.topic_id, partition.index);
        let mut all = self.all();
        let before = match part {
            Part::None => all.parts.remove(&key),
            _ => all.parts.insert(key, part),
        };
        if before.is_none() && part == Part::None {
            return;
        }
        if let Some(before) = before.and_then(|before| all.of(before)) {
            before.remove(&key);
        }
        if let Some(now) = all.of(part) {
            now.insert(key, partition.clone());
        }
        drop(all);
        self.changed.notify_waiters();
    }

    /// The partitions that this node leads and that have followers.
    pub fn led(&self) -> Partitions {
        self.all().led.clone()
    }

    /// The brokers that lead a partition that this node follows.
    pub fn leaders(&self) -> Vec<NodeId> {
        let all = self.all();
        all.by_leader.iter().filter(|(_, of)| !of.is_empty()).map(|(leader, _)| *leader).collect()
    }

    /// The partitions that this node fetches from `leader`.
    pub fn copied_from(&self, leader: NodeId) -> Partitions {
        self.all().by_leader.get(&leader).cloned().unwrap_or_default()
    }

    /// Resolves at the next change. Changes before this call are not reported.
    pub fn changed(&self) -> tokio::sync::futures::Notified<'_> {
        self.changed.notified()
    }

    fn all(&self) -> MutexGuard<'_, All> {
        self.all.lock().expect("the lock is not poisoned")
    }
}
