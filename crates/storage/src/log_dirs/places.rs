//! In which directory a partition lies.
//!
//! **Invariants:** a partition lies in one directory; while some directory is offline, a partition that was not found
//! may be there and is not made anew elsewhere.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use klamm_cluster::controller::ReplicaPlace;
use klamm_protocol::ids::{PartitionIndex, TopicId};

use super::moves::Precedence;
use super::{LogDirs, Wanted};
use crate::partition::Partition;

/// Where a partition lies, and whose it is; `None` while nobody has asked for it.
#[derive(Clone, Copy)]
pub(super) struct Place {
    pub(super) dir: usize,
    pub(super) topic_id: Option<TopicId>,
}

/// By topic name and partition.
pub(super) type Places = BTreeMap<(Arc<str>, PartitionIndex), Place>;

impl LogDirs {
    /// The directory of a partition; `None` once it was deleted.
    pub(super) fn place_of(&self, partition: &Partition) -> Option<usize> {
        let places = self.places.lock().expect("nothing panics in here");
        let found = places.get(&(partition.topic.clone(), partition.index))?;
        (found.topic_id == Some(partition.topic_id)).then_some(found.dir)
    }

    /// Where a partition lies, or shall lie: as on disk, as the metadata says, or where there is least.
    /// `None` if it may be in a directory that is offline.
    pub(super) fn place(&self, wanted: &Wanted) -> Option<usize> {
        let mut places = self.places.lock().expect("nothing panics in here");
        let key = (wanted.topic.clone(), wanted.index);
        let found = places.get(&key).copied();
        if let Some(place) = found
            && self.may_be_outdated(place, wanted)
        {
            tracing::error!(
                topic = %wanted.topic, partition = %wanted.index, directory = %self.dirs[place.dir].state.path.display(),
                "offline: only a copy was found, and what it was made of may be in a log directory that cannot be read"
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
                    "offline: its log was not found, and a log directory cannot be read"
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
        // After a move back the metadata may look right while the report of the move away is still in flight.
        let is_reopened = found.is_some_and(|found| found.topic_id.is_some());
        if (directory != wanted.directory || is_reopened) && !self.dirs[dir].state.is_offline() {
            self.record_later(ReplicaPlace { topic: wanted.topic_id, partition: wanted.index, directory });
        }
        Some(dir)
    }

    /// True for the copy of a move that failed, while its original, which was written since, may be hidden. Where a move
    /// came to its end the metadata knows it.
    fn may_be_outdated(&self, found: Place, wanted: &Wanted) -> bool {
        let dir = &self.dirs[found.dir];
        let path = || dir.directory.partition_path(&wanted.topic, wanted.index);
        found.topic_id.is_none()
            && dir.state.id != wanted.directory
            && self.may_hide_partitions()
            && self.precedence(&path()).is_ok_and(Precedence::is_copy)
    }

    /// True if no directory holds the partition, and none is offline that might.
    pub fn is_missing(&self, topic: &Arc<str>, index: PartitionIndex) -> bool {
        let places = self.places.lock().expect("nothing panics in here");
        !self.may_hide_partitions() && !places.contains_key(&(topic.clone(), index))
    }

    fn may_hide_partitions(&self) -> bool {
        !self.unusable.is_empty() || self.dirs.iter().any(|dir| dir.state.is_offline())
    }

    /// Of the directories that take new partitions; of all that are online if none does, since the controller
    /// knows of cordons and decided so.
    fn least_loaded(&self) -> usize {
        let count = |dir: usize| self.dirs[dir].partition_count.load(Ordering::Relaxed);
        let online = || (0..self.dirs.len()).filter(|dir| !self.dirs[*dir].state.is_offline());
        let is_open = |dir: &usize| !self.dirs[*dir].is_cordoned.load(Ordering::Relaxed);
        let least = online().filter(is_open).min_by_key(|dir| count(*dir));
        least.or_else(|| online().min_by_key(|dir| count(*dir))).unwrap_or(0)
    }
}
