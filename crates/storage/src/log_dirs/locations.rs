//! Tracks which log directory holds each partition.
//!
//! **Invariants:** a partition is in exactly one directory. While any directory is offline, a partition that
//! was not found may be in it, so the partition is not recreated elsewhere.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use klamm_protocol::ids::{PartitionIndex, TopicId};
use klamm_util::sync::Poison;

use super::{LogDirs, PartitionSpec};
use crate::partition::Partition;

/// The limit on the directories that are remembered for future replicas, since those may never be created.
const PREFERENCES_MAX: usize = 100_000;

/// The directory that holds a partition, and the topic that owns it. `topic_id` is `None` until the partition
/// is first opened.
#[derive(Clone, Copy)]
pub(super) struct Location {
    pub(super) dir: usize,
    pub(super) topic_id: Option<TopicId>,
}

/// Locations by topic name and partition index.
pub(super) type Locations = BTreeMap<(Arc<str>, PartitionIndex), Location>;

impl LogDirs {
    /// Returns the index of a partition's log directory, or `None` if the partition was deleted.
    pub(super) fn partition_dir_index(&self, partition: &Partition) -> Option<usize> {
        let locations = self.locations.lock().unpoisoned();
        let location = locations.get(&(partition.topic.clone(), partition.index))?;
        (location.topic_id == Some(partition.topic_id) && !partition.is_discarded()).then_some(location.dir)
    }

    /// Has a replica created in the directory `dir`, if this node gets it before its next restart.
    pub fn prefer_dir(&self, topic: &str, index: PartitionIndex, dir: usize) {
        let mut preferred = self.preferred.lock().unpoisoned();
        if preferred.len() == PREFERENCES_MAX {
            preferred.pop_first();
        }
        preferred.insert((topic.into(), index), dir);
    }

    /// Chooses a partition's directory: the one that already holds it, else the one assigned in the metadata, else
    /// the preferred one, else the one with the fewest partitions. Returns `None` if the partition may be in an
    /// offline directory, or if its name collides with another partition's. The flag says whether the controller must be told.
    pub(super) fn choose_dir(&self, spec: &PartitionSpec) -> Option<(usize, bool)> {
        let mut locations = self.locations.lock().unpoisoned();
        let key = (spec.topic.clone(), spec.index);
        let existing = locations.get(&key).copied();

        if let Some(location) = existing
            && self.may_be_outdated(location, spec)
        {
            tracing::error!(
                topic = %spec.topic, partition = %spec.index, directory = %self.dirs[location.dir].state.path.display(),
                "partition is offline: only the copy from an unfinished move was found, and the \
                 original may be in an unreadable log directory"
            );
            locations.remove(&key);
            return None;
        }

        if existing.is_none()
            && let Err(error) = self.check_case_collision(&locations, &spec.topic, spec.index)
        {
            self.record_open_failure(spec, &error);
            // The partition is retried, because the other topic may be deleted or turn out to be a stray.
            if self.unopened().insert((spec.topic_id, spec.index)) {
                tracing::error!(topic = %spec.topic, partition = %spec.index, %error, "cannot open a partition");
            }
            return None;
        }

        let preferred = self.preferred.lock().unpoisoned().remove(&key);
        let assigned = || self.dirs.iter().position(|dir| dir.state.id == spec.directory);
        let dir = match existing.map(|location| location.dir).or_else(assigned) {
            Some(dir) => dir,
            None if !spec.is_new && self.may_hide_partitions() => {
                tracing::error!(
                    topic = %spec.topic, partition = %spec.index, directory = %spec.directory.0,
                    "partition is offline: its log was not found and may be in an unreadable log \
                     directory"
                );
                return None;
            }
            None => self.dir_for_new_replica(preferred),
        };

        locations.insert(key, Location { dir, topic_id: Some(spec.topic_id) });
        if existing.is_none_or(|location| location.topic_id.is_none()) {
            self.dirs[dir].partition_count.fetch_add(1, Ordering::Relaxed);
        }

        // After a move back, the metadata may look correct while the report of the first move is still in
        // flight.
        let is_reopened = existing.is_some_and(|location| location.topic_id.is_some());
        Some((dir, self.dirs[dir].state.id != spec.directory || is_reopened))
    }

    /// Returns true for the copy from a failed move whose original may be in an unreadable directory and may
    /// have received writes since. A completed move is recorded in the metadata.
    fn may_be_outdated(&self, location: Location, spec: &PartitionSpec) -> bool {
        let dir = &self.dirs[location.dir];
        let path = || dir.directory.partition_path(&spec.topic, spec.index);
        location.topic_id.is_none()
            && dir.state.id != spec.directory
            && self.may_hide_partitions()
            && self.precedence(&path()).is_ok_and(Precedence::is_copy)
    }

    /// Returns true if no directory holds the partition and no offline directory might hold it.
    pub fn is_missing(&self, topic: &Arc<str>, index: PartitionIndex) -> bool {
        let locations = self.locations.lock().unpoisoned();
        !self.may_hide_partitions() && !locations.contains_key(&(topic.clone(), index))
    }

    pub(super) fn may_hide_partitions(&self) -> bool {
        !self.unusable.is_empty() || self.dirs.iter().any(|dir| dir.state.is_offline())
    }

    /// Returns the preferred directory, or else the one with the fewest partitions. A cordoned one is the last resort,
    /// because the controller knows about the cordons and assigned the replica anyway.
    fn dir_for_new_replica(&self, preferred: Option<usize>) -> usize {
        let online = self.dirs.iter().enumerate().filter(|(_, dir)| !dir.state.is_offline());
        let best = online.min_by_key(|(index, dir)| {
            let count = dir.partition_count.load(Ordering::Relaxed);
            (dir.is_cordoned.load(Ordering::Relaxed), preferred != Some(*index), count)
        });
        best.map_or(0, |(index, _)| index)
    }
}

/// Ranks the copies of a partition that exists in several directories. The greatest one is authoritative.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Precedence {
    /// The number of directories that the partition was moved from and that may still hold it.
    pub(super) stale_source_count: u32,
    pub(super) is_original: bool,
}
