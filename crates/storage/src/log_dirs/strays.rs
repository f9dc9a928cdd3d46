//! Partitions that no topic owns. Strays found at startup are set aside. Deleted partitions are first marked
//! by renaming and removed later.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use klamm_log::directory::{DirectoryKind, PartitionDirectory, partition_metadata};
use klamm_log::{Log, LogError};
use klamm_protocol::ids::{PartitionIndex, TopicId, Uuid};
use klamm_util::ordered::CollectOrdered;
use klamm_util::sync::Poison;

use super::locations::Location;
use super::{Dir, LogDirs, io_error, mark_as_lost};
use crate::partition::registry::Topic;

/// If a disk has less free space than this, deleted partitions are removed without delay.
const FREE_BYTES_MIN: u64 = 256 << 20;

/// A closed replica whose files are to be deleted.
pub struct DeletedReplica {
    /// The replica's topic.
    pub topic: Arc<Topic>,
    /// The partition index.
    pub index: PartitionIndex,
    /// The log, unless it was not open.
    pub log: Option<Box<Log>>,
    /// Distinguishes the renamed directory from that of an earlier topic with the same name.
    pub unique_id: Uuid,
}

/// A partition directory that is marked for deletion and waiting to be removed.
#[derive(Clone, Debug)]
pub struct PendingDeletion {
    pub(super) dir_index: usize,
    pub(super) name: String,
}

impl PendingDeletion {
    /// The index of the log directory that contains it.
    pub fn dir_index(&self) -> usize {
        self.dir_index
    }
}

impl LogDirs {
    /// Renames the partition directories that no topic has claimed, which result from a crash during a topic
    /// deletion. As in Kafka, their data is kept, because it might still be needed.
    pub fn set_strays_aside(&self) {
        let is_stray =
            |location: &Location| location.topic_id.is_none() && !self.dirs[location.dir].state.is_offline();
        let strays: Vec<_> = {
            let mut locations = self.locations.lock().unpoisoned();
            locations.extract_if(.., |_, location| is_stray(location)).collect()
        };
        for ((topic, index), location) in strays {
            if let Err(error) = self.set_aside(&self.dirs[location.dir], &topic, index) {
                tracing::error!(%topic, partition = %index, %error, "cannot set a stray partition aside");
            }
        }
    }

    /// Renames a partition directory to a `-stray` name that contains its topic ID. The ID is incremented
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
        // The topic may have been forgotten instead of deleted.
        let is_lost = self.has_lost_metadata();
        if is_lost {
            mark_as_lost(&*self.disk, &path)?;
        }
        dir.rename(&live, &marked)?;
        dir.remove_offsets(topic, index);
        if is_lost {
            self.load_stray(dir.directory.path().join(&marked));
        }
        Ok(())
    }

    /// Takes the directories of replicas out of use by renaming them, which works even on a full disk and takes one flush for
    /// each log directory. Failures are logged. The files are removed by [`LogDirs::remove_marked`], or by the next startup
    /// if that is never called.
    pub fn mark_deleted(&self, mut replicas: Vec<DeletedReplica>) -> Vec<PendingDeletion> {
        for DeletedReplica { topic, index, log, .. } in &mut replicas {
            if let Some(log) = log.take() {
                log.discard();
            }
            self.faulty_logs().failures.remove(&(topic.id, *index));
            self.cancel_move(&(topic.name.clone(), *index));
        }

        let _guard = self.renaming.lock().unpoisoned();
        let mut renamed = Vec::new();
        for replica in replicas {
            match self.rename_deleted(&replica) {
                Ok(deletion) => renamed.extend(deletion.map(|deletion| (replica, deletion))),
                Err(error) => {
                    tracing::error!(topic = %replica.topic.name, partition = %replica.index, %error, "failed to delete partition");
                }
            }
        }

        let mut marked = Vec::new();
        for (dir_index, dir) in self.dirs.iter().enumerate() {
            let here: Vec<_> =
                renamed.extract_if(.., |(_, deletion)| deletion.dir_index == dir_index).collect();
            if here.is_empty() {
                continue;
            }
            if let Err(error) = dir.sync_names() {
                tracing::error!(count = here.len(), %error, "failed to delete partitions");
                continue;
            }

            for (replica, deletion) in here {
                dir.remove_offsets(&replica.topic.name, replica.index);
                // A record that stays is removed at the next start.
                let _ = self.record_file(dir, (replica.topic.id, replica.index)).unlink();
                marked.push(deletion);
            }
        }
        marked
    }

    /// Renames a replica's directory, if it has one, without making that durable.
    fn rename_deleted(&self, replica: &DeletedReplica) -> Result<Option<PendingDeletion>, LogError> {
        let DeletedReplica { topic, index, unique_id, .. } = replica;
        let location = self.locations.lock().unpoisoned().remove(&(topic.name.clone(), *index));
        let Some(Location { dir: dir_index, .. }) = location else { return Ok(None) };
        let dir = &self.dirs[dir_index];
        dir.partition_count.fetch_sub(1, Ordering::Relaxed);
        // If an offline directory is ever read again, these files are treated as a stray.
        if dir.state.is_offline() || !self.belongs_to(dir, topic, *index)? {
            return Ok(None);
        }

        let live = PartitionDirectory::live_name(&topic.name, *index);
        let name = PartitionDirectory::marked_name(&topic.name, *index, DirectoryKind::Delete, *unique_id);
        dir.directory.rename_partition(&live, &name)?;
        Ok(Some(PendingDeletion { dir_index, name }))
    }

    /// Returns true if a partition's directory belongs to `topic`. If the partition could not be opened, its
    /// directory may be missing or belong to an earlier topic.
    fn belongs_to(&self, dir: &Dir, topic: &Topic, index: PartitionIndex) -> Result<bool, LogError> {
        if topic.replica(index).is_ok() {
            return Ok(true);
        }
        let path = dir.directory.partition_path(&topic.name, index);
        let exists = self.disk.exists(&path).map_err(io_error("stat", &path))?;
        Ok(exists
            && partition_metadata::read_intact(&*self.disk, &path)?.is_none_or(|found| found == topic.id))
    }

    /// Takes the directories that an earlier process marked for deletion.
    pub fn take_marked(&self) -> Vec<PendingDeletion> {
        std::mem::take(&mut *self.pending_deletions.lock().unpoisoned())
    }

    /// Returns the indexes of the log directories that are so low on disk space, or so close to their cap,
    /// that deletions should not wait.
    pub fn dirs_low_on_space(&self) -> BTreeSet<usize> {
        let is_low_on_space = |dir: &Dir| {
            dir.state.cap.is_nearly_reached()
                || self.disk.available_bytes(dir.directory.path()).is_ok_and(|free| free < FREE_BYTES_MIN)
        };
        (0..self.dirs.len()).filter(|dir_index| is_low_on_space(&self.dirs[*dir_index])).collect_ordered()
    }

    /// Turns a directory that was marked for deletion into a stray, because it may be the last readable copy.
    pub(super) fn keep_marked(&self, marked: &PendingDeletion) -> Result<(), LogError> {
        let dir = &self.dirs[marked.dir_index];
        let name = format!("{}-stray", marked.name.trim_end_matches("-delete"));
        tracing::error!(
            path = %dir.state.path.join(&name).display(),
            "keeping an earlier copy of a partition whose log directory is offline; delete it once the partition is safe"
        );
        dir.rename(&marked.name, &name)
    }

    /// Removes the files of a partition that was marked for deletion.
    pub fn remove_marked(&self, marked: &PendingDeletion) -> Result<(), LogError> {
        self.dirs[marked.dir_index].directory.remove_partition(&marked.name)
    }
}
