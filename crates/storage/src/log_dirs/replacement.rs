//! Logs that are unusable, and their replacement with an empty log that copies the leader's.
//!
//! The old log becomes a stray directory with a [record](super::stray_record), and shrinks as the new log catches up.
//!
//! **Invariants:** a log is replaced only while it is being opened, and only if its replica is outside the ISR. A rename makes
//! that atomic, so a crash never leaves a log without its first segments. The old log keeps every committed record that the new
//! one lacks, and is reported as a loss if the new one joins the ISR without them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::MutexGuard;

use klamm_log::LogError;
use klamm_log::directory::{DirectoryKind, PartitionDirectory, partition_metadata};
use klamm_protocol::ids::{Offset, PartitionIndex, TopicId, Uuid};
use klamm_util::sync::Poison;

use super::stray_record::StrayRecord;
use super::{LogDirs, PartitionSpec, io_error, mark_as_lost};
use crate::partition::registry::{LocalReplica, TopicIndex};

pub(super) type Key = (TopicId, PartitionIndex);

/// The reason why a log did not open.
#[derive(Clone, Debug)]
pub struct OpenFailure {
    /// The error.
    pub message: String,
    /// Whether the log's own files are the cause, so that a new copy would open.
    pub is_damaged: bool,
}

#[derive(Default)]
pub(super) struct FaultyLogs {
    pub(super) failures: BTreeMap<Key, OpenFailure>,
    pub(super) losses: BTreeMap<PathBuf, String>,
    /// The stray directories that go without an operator.
    pub(super) passing_strays: BTreeMap<PathBuf, StrayRecord>,
    /// The ID that names the old directory, and the old log's high watermark.
    to_replace: BTreeMap<Key, (Uuid, Offset)>,
    /// The ID that names the old directories, if all followers' logs are replaced at this start.
    all_to_replace: Option<Uuid>,
}

impl LogDirs {
    /// Returns why the last attempt to open this log failed, unless its whole directory is the cause.
    pub fn open_failure(&self, key: Key) -> Option<OpenFailure> {
        self.faulty_logs().failures.get(&key).cloned()
    }

    /// Has the metadata applier open an empty log in the place of a closed one. `unique_id` names the old directory.
    pub fn request_replacement(&self, key: Key, unique_id: Uuid, high_watermark: Offset) {
        self.faulty_logs().to_replace.insert(key, (unique_id, high_watermark));
        self.reopen(key.0, key.1);
    }

    /// Has this start replace the log of every partition that has another leader.
    pub fn request_replacement_of_all(&self, unique_id: Uuid) {
        self.faulty_logs().all_to_replace = Some(unique_id);
    }

    /// Ends a request, and returns whether an old log of this partition awaits its copy.
    pub fn end_replacement(&self, key: Key) -> bool {
        let mut logs = self.faulty_logs();
        logs.to_replace.remove(&key);
        logs.passing_strays
            .values()
            .any(|record| matches!(record, StrayRecord::Replaced { key: old, .. } if *old == key))
    }

    /// Returns whether any old log awaits its copy, or any unconfirmed records their expiry.
    pub fn has_passing_strays(&self) -> bool {
        !self.faulty_logs().passing_strays.is_empty()
    }

    /// Deletes what the old logs are no longer needed for. This blocks.
    pub fn release_replaced(&self, topics: &TopicIndex) {
        let strays = self.faulty_logs().passing_strays.clone();
        for (path, record) in strays {
            let StrayRecord::Replaced { key, committed_end } = record else { continue };
            let has_ended = match self.release(&path, key, committed_end, topics) {
                Ok(has_ended) => has_ended,
                Err(_) if self.disk.exists(&path).is_ok_and(|exists| !exists) => true,
                Err(error) => {
                    self.record_error(&error);
                    false
                }
            };
            if has_ended {
                self.faulty_logs().passing_strays.remove(&path);
            }
        }
    }

    /// Returns whether the old log has been deleted, or is reported from now on.
    fn release(
        &self,
        path: &Path,
        key: Key,
        committed_end: Offset,
        topics: &TopicIndex,
    ) -> Result<bool, LogError> {
        let topic = topics.by_id(key.0);
        let replica = topic.and_then(|topic| topic.partitions.load().get(key.1.0 as usize).cloned());
        match topic.zip(replica) {
            Some((_, LocalReplica::Unopened)) => return Ok(false),
            Some((topic, LocalReplica::Open(partition))) => {
                let limits = partition.view.limits();
                let has_caught_up =
                    partition.is_in_isr() && limits.flushed.offset >= limits.high_watermark.offset;
                if partition.may_be_damaged() || !partition.view.release_copied(path, committed_end)? {
                    if partition.may_be_damaged() || !has_caught_up {
                        return Ok(false);
                    }
                    let config = topic.config.load();
                    if !config.unclean_leader_election_enable && config.mirror_link.is_none() {
                        tracing::error!(kept = %path.display(), "the leader lacks committed records of a replaced log, so the partition has lost them");
                        mark_as_lost(&*self.disk, path)?;
                        self.remember_stray(path.to_owned(), StrayRecord::Lost);
                        return Ok(true);
                    }
                }
            }
            _ => {}
        }
        self.disk.remove_dir_all(path).map(|()| true).map_err(io_error("remove", path))
    }

    pub(super) fn replace_if_requested(
        &self,
        dir_index: usize,
        spec: &PartitionSpec,
    ) -> Result<(), LogError> {
        let key = (spec.topic_id, spec.index);
        let dir = &self.dirs[dir_index];
        let has_log = |_: &Uuid| {
            let path = dir.directory.partition_path(&spec.topic, spec.index);
            spec.is_starting
                && partition_metadata::read_intact(&*self.disk, &path)
                    .is_ok_and(|found| found == Some(spec.topic_id))
        };
        let for_all = self.faulty_logs().all_to_replace;
        let for_all = for_all.filter(has_log).map(|unique_id| (unique_id, Offset(0)));
        let Some((unique_id, high_watermark)) = self.faulty_logs().to_replace.remove(&key).or(for_all) else {
            return Ok(());
        };
        if spec.role.leader.0 < 0 || spec.role.assignment.isr.contains(&spec.role.node) {
            return Ok(());
        }

        self.cancel_move(&(spec.topic.clone(), spec.index));
        let _guard = self.renaming.lock().unpoisoned();
        let name = PartitionDirectory::marked_name(&spec.topic, spec.index, DirectoryKind::Stray, unique_id);
        let committed_end = high_watermark.max(dir.checkpointed_high_watermark(&spec.topic, spec.index));
        dir.rename(&PartitionDirectory::live_name(&spec.topic, spec.index), &name)?;
        dir.remove_offsets(&spec.topic, spec.index);

        // Without its record, the directory is an ordinary stray after a restart, which keeps everything.
        let path = dir.state.path.join(name);
        let record = StrayRecord::Replaced { key, committed_end };
        if let Err(error) = record.write(&*self.disk, &path) {
            self.record_error(&error);
        }
        self.remember_stray(path, record);
        Ok(())
    }

    pub(super) fn record_open_failure(&self, spec: &PartitionSpec, error: &LogError) {
        let is_damaged = matches!(
            error,
            LogError::Corrupt { .. } | LogError::Malformed { .. } | LogError::TopicIdMismatch { .. }
        );
        self.faulty_logs()
            .failures
            .insert((spec.topic_id, spec.index), OpenFailure { message: error.to_string(), is_damaged });
    }

    pub(super) fn faulty_logs(&self) -> MutexGuard<'_, FaultyLogs> {
        self.faulty_logs.lock().unpoisoned()
    }
}
