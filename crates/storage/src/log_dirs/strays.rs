//! Partitions that no topic owns. Strays found at startup are set aside. Deleted partitions are first marked
//! by renaming and removed later.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use klamm_log::directory::{DirectoryKind, PartitionDirectory, partition_metadata};
use klamm_log::{Log, LogError};
use klamm_protocol::ids::{PartitionIndex, TopicId, Uuid};
use klamm_protocol::ordered::CollectOrdered;

use super::places::Place;
use super::{Dir, LogDirs, io_error};
use crate::partition::registry::Topic;

/// If a disk has less free space than this, deleted partitions are removed without delay.
const ROOM_BYTES_MIN: u64 = 256 << 20;

/// A partition directory that is marked for deletion and waiting to be removed.
#[derive(Debug)]
pub struct Marked {
    pub(super) place: usize,
    pub(super) name: String,
}

impl Marked {
    /// The index of the log directory that contains it.
    pub fn place(&self) -> usize {
        self.place
    }
}

impl LogDirs {
    /// Renames the partition directories that no topic has claimed, which result from a crash during a topic
    /// deletion. As in Kafka, their data is kept, because it might still be needed.
    pub fn set_strays_aside(&self) {
        let is_stray = |place: &Place| place.topic_id.is_none() && !self.dirs[place.dir].state.is_offline();
        let strays: Vec<_> = {
            let mut places = self.places.lock().expect("the lock is not poisoned");
            places.extract_if(.., |_, place| is_stray(place)).collect()
        };
        for (key, place) in strays {
            if let Err(error) = self.set_aside(&self.dirs[place.dir], &key.0, key.1) {
                tracing::error!(topic = %key.0, partition = %key.1, %error, "cannot set a stray partition aside");
            }
        }
    }

    /// Renames a partition directory to a `-stray` name that contains its topic id. The id is incremented
    /// until the name is unique.
    pub(super) fn set_aside(&self, dir: &Dir, topic: &str, index: PartitionIndex) -> Result<(), LogError> {
        let path = dir.directory.partition_path(topic, index);
        let TopicId(mut id) = partition_metadata::read_intact(&*self.disk, &path)?.unwrap_or_default();
        let live = PartitionDirectory::live_name(topic, index);
        let marked = loop {
            let name = PartitionDirectory::marked_name(topic, index, DirectoryKind::Stray, id);
            let path = dir.directory.path().join(&name);
            if !self.disk.exists(&path).map_err(io_error("stat", &path))? {
                break name;
            }
            id = Uuid(id.0.wrapping_add(1));
        };
        tracing::warn!(path = %path.display(), %marked, "no topic in the metadata owns this partition; renaming it as a stray");
        dir.rename(&live, &marked)?;
        dir.forget_offsets(topic, index);
        Ok(())
    }

    /// Takes a partition's directory out of use by renaming it, which works even on a full disk. The files
    /// are removed by [`LogDirs::remove_marked`], or by the next startup if that is never called.
    pub fn mark_deleted(
        &self,
        topic: &Topic,
        index: PartitionIndex,
        log: Option<Box<Log>>,
        mark: Uuid,
    ) -> Result<Option<Marked>, LogError> {
        drop(log);
        let key = (topic.name.clone(), index);
        self.cancel_move(&key);
        let _turn = self.renaming.lock().expect("the lock is not poisoned");
        let place = self.places.lock().expect("the lock is not poisoned").remove(&key);
        let Some(place) = place.map(|place| place.dir) else { return Ok(None) };
        let dir = &self.dirs[place];
        dir.partition_count.fetch_sub(1, Ordering::Relaxed);
        // If an offline directory is ever read again, these files are treated as a stray.
        if dir.state.is_offline() || !self.is_of(dir, topic, index)? {
            return Ok(None);
        }
        let live = PartitionDirectory::live_name(&topic.name, index);
        let name = PartitionDirectory::marked_name(&topic.name, index, DirectoryKind::Delete, mark);
        dir.rename(&live, &name)?;
        dir.forget_offsets(&topic.name, index);
        Ok(Some(Marked { place, name }))
    }

    /// Returns true if a partition's directory belongs to `topic`. If the partition could not be opened, its
    /// directory may be missing or belong to an earlier topic.
    fn is_of(&self, dir: &Dir, topic: &Topic, index: PartitionIndex) -> Result<bool, LogError> {
        if topic.replica(index).is_ok() {
            return Ok(true);
        }
        let path = dir.directory.partition_path(&topic.name, index);
        let is_there = self.disk.exists(&path).map_err(io_error("stat", &path))?;
        Ok(is_there
            && partition_metadata::read_intact(&*self.disk, &path)?.is_none_or(|found| found == topic.id))
    }

    /// Takes the directories that an earlier process marked for deletion.
    pub fn take_marked(&self) -> Vec<Marked> {
        std::mem::take(&mut *self.marked.lock().expect("the lock is not poisoned"))
    }

    /// Returns the indexes of the log directories that are so low on disk space that deletions should not
    /// wait.
    pub fn short_of_room(&self) -> BTreeSet<usize> {
        let has_no_room = |dir: &Dir| {
            self.disk.available_bytes(dir.directory.path()).is_ok_and(|free| free < ROOM_BYTES_MIN)
        };
        (0..self.dirs.len()).filter(|place| has_no_room(&self.dirs[*place])).collect_ordered()
    }

    /// Removes the files of a partition that was marked for deletion.
    pub fn remove_marked(&self, marked: &Marked) -> Result<(), LogError> {
        self.dirs[marked.place].directory.remove_partition(&marked.name)
    }
}
