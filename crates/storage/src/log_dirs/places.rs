//! Tracks which log directory holds each partition.
//!
//! **Invariants:** a partition is in exactly one directory. While any directory is offline, a partition that
//! was not found may be in it, so the partition is not recreated elsewhere.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use klamm_cluster::controller::ReplicaPlace;
use klamm_protocol::ids::{PartitionIndex, TopicId};

use super::moves::Precedence;
use super::{LogDirs, Wanted};
use crate::partition::Partition;

/// The directory that holds a partition, and the topic that owns it. `topic_id` is `None` until the partition
/// is first opened.
#[derive(Clone, Copy)]
pub(super) struct Place {
    pub(super) dir: usize,
    pub(super) topic_id: Option<TopicId>,
}

/// Locations by topic name and partition index.
pub(super) type Places = BTreeMap<(Arc<str>, PartitionIndex), Place>;

impl LogDirs {
    /// Returns the index of a partition's log directory, or `None` if the partition was deleted.
    pub(super) fn place_of(&self, partition: &Partition) -> Option<usize> {
        let places = self.places.lock().expect("the lock is not poisoned");
        let found = places.get(&(partition.topic.clone(), partition.index))?;
        (found.topic_id == Some(partition.topic_id)).then_some(found.dir)
    }

    /// Chooses a partition's directory: the one that already holds it, else the one assigned in the metadata,
    /// else the one with the fewest partitions. Returns `None` if the partition may be in an offline
    /// directory.
    pub(super) fn place(&self, wanted: &Wanted) -> Option<usize> {
        let mut places = self.places.lock().expect("the lock is not poisoned");
        let key = (wanted.topic.clone(), wanted.index);
        let found = places.get(&key).copied();
        if let Some(place) = found
            && self.may_be_outdated(place, wanted)
        {
            tracing::error!(
                topic = %wanted.topic, partition = %wanted.index, directory = %self.dirs[place.dir].state.path.display(),
                "partition is offline: only the copy from an unfinished move was found, and the \
                 original may be in an unreadable log directory"
            );
            places.remove(&key);
            return None;
        }
        let assigned = || self.dirs.iter().position(|dir| dir.state.id == wanted.directory);
        let dir = match found.map(|found| found.dir).or_else(assigned) {
            Some(dir) => dir,
            None if !wanted.is_new && self.may_hide_partitions() => {
                tracing::error!(
                    topic = %wanted.topic, partition = %wanted.index, directory = %wanted.directory.0,
                    "partition is offline: its log was not found and may be in an unreadable log \
                     directory"
                );
                return None;
            }
            None => self.least_loaded(),
        };
        places.insert(key, Place { dir, topic_id: Some(wanted.topic_id) });
        if found.is_none_or(|found| found.topic_id.is_none()) {
            self.dirs[dir].partition_count.fetch_add(1, Ordering::Relaxed);
        }
        let directory = self.dirs[dir].state.id;
        // After a move back, the metadata may look correct while the report of the first move is still in
        // flight.
        let is_reopened = found.is_some_and(|found| found.topic_id.is_some());
        if (directory != wanted.directory || is_reopened) && !self.dirs[dir].state.is_offline() {
            self.record_later(ReplicaPlace { topic: wanted.topic_id, partition: wanted.index, directory });
        }
        Some(dir)
    }

    /// Returns true for the copy from a failed move whose original may be in an unreadable directory and may
    /// have received writes since. A completed move is recorded in the metadata.
    fn may_be_outdated(&self, found: Place, wanted: &Wanted) -> bool {
        let dir = &self.dirs[found.dir];
        let path = || dir.directory.partition_path(&wanted.topic, wanted.index);
        found.topic_id.is_none()
            && dir.state.id != wanted.directory
            && self.may_hide_partitions()
            && self.precedence(&path()).is_ok_and(Precedence::is_copy)
    }

    /// Returns true if no directory holds the partition and no offline directory might hold it.
    pub fn is_missing(&self, topic: &Arc<str>, index: PartitionIndex) -> bool {
        let places = self.places.lock().expect("the lock is not poisoned");
        !self.may_hide_partitions() && !places.contains_key(&(topic.clone(), index))
    }

    fn may_hide_partitions(&self) -> bool {
        !self.unusable.is_empty() || self.dirs.iter().any(|dir| dir.state.is_offline())
    }

    /// Returns the online, uncordoned directory with the fewest partitions. If all are cordoned, any online
    /// directory qualifies, because the controller knows about the cordons and assigned the replica anyway.
    fn least_loaded(&self) -> usize {
        let count = |dir: usize| self.dirs[dir].partition_count.load(Ordering::Relaxed);
        let online = || (0..self.dirs.len()).filter(|dir| !self.dirs[*dir].state.is_offline());
        let is_open = |dir: &usize| !self.dirs[*dir].is_cordoned.load(Ordering::Relaxed);
        let least = online().filter(is_open).min_by_key(|dir| count(*dir));
        least.or_else(|| online().min_by_key(|dir| count(*dir))).unwrap_or(0)
    }
}
