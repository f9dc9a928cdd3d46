//! Partitions that nobody owns: set aside when found at start, marked and removed when deleted.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use klamm_log::directory::{DirectoryKind, PartitionDirectory, partition_metadata};
use klamm_log::{Log, LogError};
use klamm_protocol::ids::{PartitionIndex, TopicId, Uuid};
use klamm_protocol::ordered::CollectOrdered;

use super::places::Place;
use super::{Dir, LogDirs, io_error};
use crate::partition::registry::Topic;

/// With less room on its disk a deleted partition goes at once.
const ROOM_BYTES_MIN: u64 = 256 << 20;

/// A partition's directory that waits for its removal.
#[derive(Debug)]
pub struct Marked {
    pub(super) place: usize,
    pub(super) name: String,
}

impl Marked {
    /// Which log directory it lies in.
    pub fn place(&self) -> usize {
        self.place
    }
}

impl LogDirs {
    /// Renames what lies here and no topic has asked for: a topic's deletion that a kill
    /// interrupted. It is kept, as in Kafka, since nobody can say that it is not missed.
    pub fn set_strays_aside(&self) {
        let is_stray = |place: &Place| place.topic_id.is_none() && !self.dirs[place.dir].state.is_offline();
        let strays: Vec<_> = {
            let mut places = self.places.lock().expect("nothing panics in here");
            places.extract_if(.., |_, place| is_stray(place)).collect()
        };
        for (key, place) in strays {
            if let Err(error) = self.set_aside(&self.dirs[place.dir], &key.0, key.1) {
                tracing::error!(topic = %key.0, partition = %key.1, %error, "cannot set a stray partition aside");
            }
        }
    }

    /// The topic id makes the new name unique, or else a number.
    pub(super) fn set_aside(&self, dir: &Dir, topic: &str, index: PartitionIndex) -> Result<(), LogError> {
        let path = dir.directory.partition_path(topic, index);
        let TopicId(mut id) = partition_metadata::read_intact(&*self.disk, &path)?.unwrap_or_default();
        let live = PartitionDirectory::live_name(topic, index);
        let marked = loop {
            let name = PartitionDirectory::marked_name(topic, index, DirectoryKind::Stray, id);
            let path = dir.directory.path().join(&name);
            if !self.disk.exists(&path).map_err(io_error("look at", &path))? {
                break name;
            }
            id = Uuid(id.0.wrapping_add(1));
        };
        tracing::warn!(path = %path.display(), %marked, "no topic of the metadata owns this partition: set aside");
        dir.rename(&live, &marked)?;
        dir.forget_offsets(topic, index);
        Ok(())
    }

    /// Takes a partition's directory out of use by renaming it, which a full disk has room for. What is left is
    /// [`LogDirs::remove_marked`]'s, or the next start's if that does not come to it.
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
        let _turn = self.renaming.lock().expect("nothing panics in here");
        let place = self.places.lock().expect("nothing panics in here").remove(&key);
        let Some(place) = place.map(|place| place.dir) else { return Ok(None) };
        let dir = &self.dirs[place];
        dir.partition_count.fetch_sub(1, Ordering::Relaxed);
        // The files of an offline directory are a stray's should it ever be read again.
        if dir.state.is_offline() || !self.is_of(dir, topic, index)? {
            return Ok(None);
        }
        let live = PartitionDirectory::live_name(&topic.name, index);
        let name = PartitionDirectory::marked_name(&topic.name, index, DirectoryKind::Delete, mark);
        dir.rename(&live, &name)?;
        dir.forget_offsets(&topic.name, index);
        Ok(Some(Marked { place, name }))
    }

    /// True if a partition's directory is the topic's. What could not be opened may be missing, or an earlier topic's.
    fn is_of(&self, dir: &Dir, topic: &Topic, index: PartitionIndex) -> Result<bool, LogError> {
        if topic.replica(index).is_ok() {
            return Ok(true);
        }
        let path = dir.directory.partition_path(&topic.name, index);
        let is_there = self.disk.exists(&path).map_err(io_error("look at", &path))?;
        Ok(is_there
            && partition_metadata::read_intact(&*self.disk, &path)?.is_none_or(|found| found == topic.id))
    }

    /// What an earlier process had marked.
    pub fn take_marked(&self) -> Vec<Marked> {
        std::mem::take(&mut *self.marked.lock().expect("nothing panics in here"))
    }

    /// The places of the directories where files that nobody needs stand in somebody's way.
    pub fn short_of_room(&self) -> BTreeSet<usize> {
        let has_no_room = |dir: &Dir| {
            self.disk.available_bytes(dir.directory.path()).is_ok_and(|free| free < ROOM_BYTES_MIN)
        };
        (0..self.dirs.len()).filter(|place| has_no_room(&self.dirs[*place])).collect_ordered()
    }

    /// Removes the files of a partition that was marked.
    pub fn remove_marked(&self, marked: &Marked) -> Result<(), LogError> {
        self.dirs[marked.place].directory.remove_partition(&marked.name)
    }
}
