//! A log directory's offset checkpoint files: recovery points, log start offsets, cleaner offsets and high
//! watermarks.
//!
//! The files identify partitions by topic name, and a later topic may reuse that name. An entry is therefore
//! recorded only while the directory's checkpoints are locked and the name is confirmed to belong to the
//! partition. Code that releases a name removes the entry afterwards. Code that gives the name to another
//! partition persists that removal first. A crash can still leave a deleted topic's entries, so the file of the
//! recovery points also has each topic's ID.
//!
//! **Invariants:**
//! - An entry never refers to an earlier topic of the same name.
//! - Entries of partitions that are not open are kept.
//! - Deleting a partition's files never waits for a checkpoint write.
//! - No entry on disk is past the end of a log that is being appended to, so a truncation lowers the entries
//!   first. They are not raised again while the partition is [truncating](crate::partition::truncating).

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};

use klamm_log::directory::{AnnotatedCheckpoint, LogDirectory, OffsetCheckpoint, TopicIds};
use klamm_log::{Log, LogError, LogLimits};
use klamm_protocol::ids::{Offset, PartitionIndex, TopicId};
use klamm_util::sync::Poison;

use super::{Dir, LogDirs};
use crate::partition::Partition;
use crate::partition::registry::TopicIndex;

type Key = (String, PartitionIndex);

/// The intended contents of a directory's checkpoint files. Entries of partitions that are not open are kept.
pub(super) struct Checkpoints {
    recovery_points: Checkpoint,
    /// The topic that the entries of each name belong to, where that is known.
    topic_ids: TopicIds,
    log_starts: Checkpoint,
    /// The log start offsets that were read from a file with a wrong checksum.
    doubtful_starts: OffsetCheckpoint,
    /// The offset up to which each compacted log has been cleaned.
    cleaned: Checkpoint,
    /// The high watermark of each log that has replicas on other brokers.
    high_watermarks: Checkpoint,
    /// True if no recovery point was found, because the file is corrupt, lost or has never been written.
    has_no_recovery_points: bool,
    /// True if that file was corrupt, empty or missing, and did not just list no logs.
    has_lost_recovery_points: bool,
    /// True if an entry was lowered and the files may still contain the higher value.
    has_unwritten_truncation: bool,
    /// The flusher's round count at the time of the last checkpoint.
    rounds: u64,
}

/// One checkpoint file.
struct Checkpoint {
    offsets: OffsetCheckpoint,
    /// True while the file on disk may differ from `offsets`.
    is_dirty: bool,
}

impl Checkpoint {
    /// Creates a checkpoint from the result of reading its file. An unreadable file is treated as empty until
    /// it is rewritten, and `consequence` is logged.
    fn read(loaded: Result<OffsetCheckpoint, LogError>, consequence: &str) -> Self {
        match loaded {
            // An empty checkpoint may mean that the file is missing. Write it, because Kafka's tools expect
            // it.
            Ok(offsets) => Self { is_dirty: offsets.is_empty(), offsets },
            Err(error) => {
                tracing::warn!(%error, "{consequence}");
                Self { offsets: OffsetCheckpoint::new(), is_dirty: true }
            }
        }
    }

    fn get(&self, key: &Key) -> Option<Offset> {
        self.offsets.get(key).copied()
    }

    fn keys_of(&self, topic: &str) -> impl Iterator<Item = &Key> {
        let [first, last] = [i32::MIN, i32::MAX].map(|index| (topic.to_owned(), PartitionIndex(index)));
        self.offsets.range(first..=last).map(|(key, _)| key)
    }

    fn set(&mut self, key: Key, offset: Offset) {
        self.is_dirty |= self.offsets.insert(key, offset) != Some(offset);
    }

    fn remove(&mut self, key: &Key) {
        self.is_dirty |= self.offsets.remove(key).is_some();
    }

    /// Lowers the entry to `offset`. Returns true if it was higher.
    fn lower(&mut self, key: &Key, offset: Offset) -> bool {
        let is_above = self.get(key).is_some_and(|current| current > offset);
        if is_above {
            self.set(key.clone(), offset);
        }
        is_above
    }

    fn write(
        &mut self,
        write: impl FnOnce(&OffsetCheckpoint) -> Result<(), LogError>,
    ) -> Result<(), LogError> {
        if self.is_dirty {
            write(&self.offsets)?;
            self.is_dirty = false;
        }
        Ok(())
    }
}

impl Checkpoints {
    pub(super) fn read(directory: &LogDirectory) -> Self {
        let mut points = directory.recovery_points();
        let has_lost_recovery_points = points.is_err() || !directory.has_recovery_points_file();
        let topic_ids =
            points.as_mut().map(|points| std::mem::take(&mut points.topic_ids)).unwrap_or_default();
        let recovery_points = Checkpoint::read(
            points.map(|points| points.offsets),
            "cannot read the recovery point checkpoint; recovering every log from its start",
        );
        let starts = directory.log_starts();
        let is_doubtful = matches!(starts, Ok(AnnotatedCheckpoint { is_damaged: true, .. }));
        let log_starts = Checkpoint::read(
            starts.map(|starts| starts.offsets),
            "cannot read the log start offset checkpoint; deleted records whose segments still exist become readable again",
        );
        let mut doubtful_starts = OffsetCheckpoint::new();
        if is_doubtful {
            tracing::warn!(
                directory = %directory.path().display(),
                "log-start-offset-checkpoint was edited or is damaged; partitions that have other replicas ignore it"
            );
            doubtful_starts.clone_from(&log_starts.offsets);
        }

        Self {
            has_no_recovery_points: recovery_points.offsets.is_empty(),
            has_lost_recovery_points,
            recovery_points,
            topic_ids,
            log_starts,
            doubtful_starts,
            cleaned: Checkpoint::read(
                directory.cleaner_offsets(),
                "cannot read the cleaner offset checkpoint; treating compacted topics as never \
                 compacted",
            ),
            high_watermarks: Checkpoint {
                // The file does not exist unless the directory has replicated logs.
                is_dirty: false,
                ..Checkpoint::read(
                    directory.high_watermarks(),
                    "cannot read the high watermark checkpoint; high watermarks will be learned from \
                     the other replicas",
                )
            },
            has_unwritten_truncation: false,
            rounds: 0,
        }
    }

    /// Gives a name to the topic `id`. The entries of any earlier topic with that name are removed.
    fn claim(&mut self, topic: &str, id: TopicId) {
        let earlier = self.topic_ids.get(topic).copied();
        if earlier == Some(id) {
            return;
        }

        if earlier.is_some() {
            let all = [&self.recovery_points, &self.log_starts, &self.cleaned, &self.high_watermarks];
            let keys = all.into_iter().flat_map(|checkpoint| checkpoint.keys_of(topic));
            for key in Vec::from_iter(keys.cloned()) {
                self.remove(&key);
            }
        }
        let has_entries = self.recovery_points.keys_of(topic).next().is_some();
        self.recovery_points.is_dirty |= has_entries;
        self.topic_ids.insert(topic.to_owned(), id);
    }

    fn set_recovery_point(&mut self, partition: &Partition, offset: Offset) {
        self.claim(&partition.topic, partition.topic_id);
        self.recovery_points.set(checkpoint_key(partition), offset);
    }

    fn write_recovery_points(&mut self, directory: &LogDirectory) -> Result<(), LogError> {
        if self.recovery_points.is_dirty {
            self.topic_ids.retain(|topic, _| self.recovery_points.keys_of(topic).next().is_some());
        }
        self.recovery_points.write(|offsets| directory.write_recovery_points(offsets, &self.topic_ids))
    }

    /// Records a higher log start offset. Only a truncation lowers one, and an offset of 0 needs no entry.
    fn advance_log_start(&mut self, key: Key, log_start: Offset) {
        if self.log_starts.get(&key).unwrap_or_default() < log_start {
            self.log_starts.set(key, log_start);
        }
    }

    fn remove(&mut self, key: &Key) {
        self.recovery_points.remove(key);
        self.log_starts.remove(key);
        self.cleaned.remove(key);
        self.high_watermarks.remove(key);
    }

    /// Lowers a partition's entries to `end`. A stale recovery point would make the next startup
    /// mistake a torn write for corruption, a stale high watermark would commit records, and a stale log
    /// start offset would delete them.
    fn lower(&mut self, key: &Key, end: Offset) {
        for checkpoint in
            [&mut self.recovery_points, &mut self.log_starts, &mut self.cleaned, &mut self.high_watermarks]
        {
            self.has_unwritten_truncation |= checkpoint.lower(key, end);
        }
    }

    /// Makes the lowered entries durable.
    fn write_lowered(&mut self, dir: &Dir) -> Result<(), LogError> {
        if !self.has_unwritten_truncation {
            return Ok(());
        }
        dir.state.reserve.with_space(LogError::is_full, || self.write(&dir.directory))
    }

    fn is_dirty(&self) -> bool {
        self.recovery_points.is_dirty
            || self.log_starts.is_dirty
            || self.cleaned.is_dirty
            || self.high_watermarks.is_dirty
    }

    fn write_log_starts(&mut self, directory: &LogDirectory) -> Result<(), LogError> {
        self.log_starts.write(|offsets| directory.write_log_starts(offsets, self.doubtful_starts.is_empty()))
    }

    /// Durably writes every checkpoint that has changed.
    fn write(&mut self, directory: &LogDirectory) -> Result<(), LogError> {
        self.write_recovery_points(directory)?;
        self.write_log_starts(directory)?;
        self.cleaned.write(|offsets| directory.write_cleaner_offsets(offsets))?;
        self.high_watermarks.write(|offsets| directory.write_high_watermarks(offsets))?;
        self.has_unwritten_truncation = false;
        Ok(())
    }
}

impl LogDirs {
    /// Writes the checkpoints that the startup did not find, so that a directory in use never lacks them unless they are lost.
    pub fn write_missing_checkpoints(&self) {
        for dir in self.dirs.iter().filter(|dir| dir.has_lost_checkpoints() && !dir.state.is_offline()) {
            let written = dir.checkpoints().write(&dir.directory);
            if let Err(error) = written {
                dir.state.record_error(&error);
            }
        }
    }

    /// Checkpoints the log start offsets of these partitions, in the directories where they have changed.
    /// Returns for each partition whether its log start offset is now durable, which it is not during a truncation. Failures
    /// are logged.
    pub fn checkpoint_log_starts(&self, moved: &[Arc<Partition>]) -> Vec<bool> {
        // A partition that is not found in any directory was either deleted or moved concurrently, and a move
        // checkpoints the log start offset itself.
        let mut is_durable = vec![true; moved.len()];
        for (dir_index, dir) in self.dirs.iter().enumerate() {
            let mut checkpoints = dir.checkpoints();
            let mut is_here: Vec<bool> = moved
                .iter()
                .map(|partition| self.partition_dir_index(partition) == Some(dir_index))
                .collect();
            for (position, partition) in moved.iter().enumerate() {
                if is_here[position] && partition.is_truncating() {
                    is_here[position] = false;
                    is_durable[position] = false;
                }
            }

            for (partition, _) in moved.iter().zip(&is_here).filter(|(_, is_here)| **is_here) {
                checkpoints.advance_log_start(checkpoint_key(partition), partition.view.limits().log_start);
            }

            let write = || checkpoints.write_log_starts(&dir.directory);
            let written = dir.state.reserve.with_space(LogError::is_full, write).inspect_err(|error| {
                dir.state.record_error(error);
                tracing::error!(%error, "cannot checkpoint log start offsets");
            });
            // A failed sync is reported only once, so one on another thread may have lost the file's directory entry.
            if written.is_err() || dir.state.is_offline() {
                for (is_durable, is_here) in is_durable.iter_mut().zip(is_here) {
                    *is_durable &= !is_here;
                }
                continue;
            }

            for (partition, _) in moved.iter().zip(&is_here).filter(|(_, is_here)| **is_here) {
                let start = checkpoints.log_starts.get(&checkpoint_key(partition)).unwrap_or_default();
                partition.checkpointed_start.store(start.0, Ordering::Release);
            }
        }
        is_durable
    }

    /// Checkpoints recovery points and log start offsets in the directories where something was flushed or
    /// removed since the last call.
    pub(crate) fn checkpoint_flushed(&self, topics: &TopicIndex) -> Result<(), LogError> {
        let mut open = Vec::new();
        for (dir_index, dir) in self.dirs.iter().enumerate().filter(|(_, dir)| !dir.state.is_offline()) {
            // Read the count first, so that a concurrent flush is picked up by the next call.
            let rounds = dir.state.round_count();
            let mut checkpoints = dir.checkpoints();
            let has_flushed = std::mem::replace(&mut checkpoints.rounds, rounds) != rounds;
            let has_committed = dir.state.has_watermark_moved.take();
            if !has_flushed && !has_committed && !checkpoints.is_dirty() {
                continue;
            }
            drop(checkpoints);
            if open.is_empty() {
                let partitions = topics.topics().map(|topic| topic.partitions.load_full());
                open.extend(partitions.flat_map(|partitions| partitions.to_vec()).flatten());
            }
            self.write_checkpoints(dir_index, &open, false)?;
        }
        Ok(())
    }

    /// Checkpoints a partition's recovery point before the cleaner replaces segments below it. Otherwise
    /// recovery could scan those segments again and restore records from the commit journal that compaction
    /// has removed. Returns false if a truncation prevents it.
    pub(crate) fn checkpoint_before_cleaning(&self, partition: &Partition) -> Result<bool, LogError> {
        let Some((dir, mut checkpoints)) = self.lock_partition_checkpoints(partition) else {
            return Ok(true);
        };
        if partition.is_truncating() {
            return Ok(false);
        }

        checkpoints.set_recovery_point(partition, partition.view.limits().flushed.offset);
        checkpoints.write_recovery_points(&dir.directory).map(|()| true)
    }

    /// Durably lowers the entries of truncating partitions to the given offsets, with one write for each directory.
    pub(super) fn lower_checkpoints(&self, ends: &[(Arc<Partition>, Offset)]) -> Result<(), LogError> {
        let mut lowered = BTreeMap::new();
        for (partition, end) in ends {
            assert!(partition.is_truncating(), "another thread could raise the entries again");
            if let Some((dir, mut checkpoints)) = self.lock_partition_checkpoints(partition) {
                partition.checkpointed_start.fetch_min(end.0, Ordering::AcqRel);
                checkpoints.lower(&checkpoint_key(partition), *end);
                lowered.insert(dir.state.id, dir);
            }
        }
        lowered.values().try_for_each(|dir| dir.write_lowered_offsets())
    }

    /// Durably lowers the start offset of a tiered log.
    pub(super) fn lower_log_start(
        &self,
        partition: &Partition,
        log: &mut Log,
        start: Offset,
    ) -> Result<(), LogError> {
        let Some((dir, mut checkpoints)) = self.lock_partition_checkpoints(partition) else { return Ok(()) };
        partition.checkpointed_start.fetch_min(start.0, Ordering::AcqRel);
        checkpoints.log_starts.lower(&checkpoint_key(partition), start);
        dir.state.reserve.with_space(LogError::is_full, || checkpoints.write(&dir.directory))?;
        log.lower_log_start(start);
        Ok(())
    }

    /// Returns the offset up to which a partition's log has been cleaned.
    pub(crate) fn cleaned_up_to(&self, partition: &Partition) -> Option<Offset> {
        self.lock_partition_checkpoints(partition)?.1.cleaned.get(&checkpoint_key(partition))
    }

    /// Checkpoints the offset up to which a partition's log has been cleaned. A log that is being truncated is cleaned again.
    pub(crate) fn checkpoint_cleaned(&self, partition: &Partition, end: Offset) -> Result<(), LogError> {
        let Some((dir, mut checkpoints)) = self.lock_partition_checkpoints(partition) else { return Ok(()) };
        if partition.is_truncating() {
            return Ok(());
        }

        checkpoints.cleaned.set(checkpoint_key(partition), end);
        checkpoints.cleaned.write(|cleaned| dir.directory.write_cleaner_offsets(cleaned))
    }

    /// Durably has a log cleaned again from its start, because it is about to get another replica's segments. This blocks.
    ///
    /// # Errors
    /// Fails if the disk does.
    pub fn forget_cleaning(&self, partition: &Partition) -> Result<(), LogError> {
        let Some(dir) = self.partition_dir_index(partition).map(|index| &self.dirs[index]) else {
            return Ok(());
        };
        dir.forget_cleaning(&partition.topic, partition.index);
        dir.write_lowered_offsets()
    }

    /// Returns a partition's directory and its locked checkpoints, or `None` if the partition was deleted.
    fn lock_partition_checkpoints(
        &self,
        partition: &Partition,
    ) -> Option<(&Dir, MutexGuard<'_, Checkpoints>)> {
        loop {
            let dir_index = self.partition_dir_index(partition)?;
            let checkpoints = self.dirs[dir_index].checkpoints();
            // Check again, because the partition may have been deleted or moved before the lock was acquired.
            if self.partition_dir_index(partition) == Some(dir_index) {
                return Some((&self.dirs[dir_index], checkpoints));
            }
        }
    }

    /// Checkpoints the offsets of the `open` partitions that are in this directory. `is_final` means that
    /// their logs are closed.
    pub(super) fn write_checkpoints(
        &self,
        dir_index: usize,
        open: &[Arc<Partition>],
        is_final: bool,
    ) -> Result<(), LogError> {
        let dir = &self.dirs[dir_index];
        let mut checkpoints = dir.checkpoints();
        // After a clean shutdown the file exists even if it is empty, as in Kafka.
        checkpoints.high_watermarks.is_dirty |= is_final;

        for partition in open {
            // Since `open` was collected, the topic may have been deleted, or even recreated with the same
            // name.
            if self.partition_dir_index(partition) != Some(dir_index)
                || partition.is_truncating() && !is_final
            {
                continue;
            }

            let key = checkpoint_key(partition);
            let limits = partition.view.limits();
            checkpoints.set_recovery_point(partition, limits.flushed.offset);
            if !partition.is_sole_replica() {
                checkpoints.high_watermarks.set(key.clone(), limits.high_watermark.offset);
            } else if is_final {
                // Everything that the only replica has flushed is committed.
                checkpoints.high_watermarks.set(key.clone(), limits.flushed.offset);
            }
            checkpoints.advance_log_start(key, limits.log_start);
        }

        checkpoints.write(&dir.directory)
    }
}

impl Dir {
    fn checkpoints(&self) -> MutexGuard<'_, Checkpoints> {
        self.checkpoints.lock().unpoisoned()
    }

    /// Removes the entries that an earlier topic of this name has left. Without an ID in the file, those are the partition's
    /// entries if `has_foreign_dir`, which means that its directory belongs to another topic.
    pub(super) fn claim_offsets(
        &self,
        topic: &str,
        index: PartitionIndex,
        id: TopicId,
        has_foreign_dir: bool,
    ) {
        let mut checkpoints = self.checkpoints();
        if has_foreign_dir && checkpoints.topic_ids.get(topic) != Some(&id) {
            checkpoints.remove(&(topic.to_owned(), index));
        }
        if checkpoints.topic_ids.contains_key(topic) {
            checkpoints.claim(topic, id);
        }
    }

    /// Returns the topic that the checkpoints of this name belong to, if they say so.
    pub(super) fn checkpointed_topic(&self, topic: &str) -> Option<TopicId> {
        self.checkpoints().topic_ids.get(topic).copied()
    }

    /// Returns whether this directory has checkpointed a log of the partition.
    pub(super) fn has_checkpoint(&self, topic: &str, index: PartitionIndex) -> bool {
        self.checkpoints().recovery_points.get(&(topic.to_owned(), index)).is_some()
    }

    /// Returns whether the startup found no usable file of recovery points.
    pub(super) fn has_lost_checkpoints(&self) -> bool {
        self.checkpoints().has_lost_recovery_points
    }

    /// Returns a partition's checkpointed recovery point and log start offset.
    pub(super) fn checkpointed_offsets(&self, topic: &str, index: PartitionIndex) -> (Offset, Offset) {
        let key = (topic.to_owned(), index);
        let checkpoints = self.checkpoints();
        let offset_in = |checkpoint: &Checkpoint| checkpoint.get(&key).unwrap_or_default();
        (offset_in(&checkpoints.recovery_points), offset_in(&checkpoints.log_starts))
    }

    /// Removes a log start offset that may be wrong. One that is too high would delete records on every replica.
    pub(super) fn forget_doubtful_start(&self, topic: &str, index: PartitionIndex) {
        let key = (topic.to_owned(), index);
        let mut checkpoints = self.checkpoints();
        if checkpoints.doubtful_starts.remove(&key).is_some() {
            checkpoints.log_starts.remove(&key);
        }
    }

    /// Accepts the log start offsets that are left once the logs have been opened.
    pub(super) fn accept_doubtful_starts(&self) {
        let mut checkpoints = self.checkpoints();
        let has_any = !std::mem::take(&mut checkpoints.doubtful_starts).is_empty();
        checkpoints.log_starts.is_dirty |= has_any;
    }

    /// Returns a partition's last checkpointed high watermark.
    pub(super) fn checkpointed_high_watermark(&self, topic: &str, index: PartitionIndex) -> Offset {
        self.checkpoints().high_watermarks.get(&(topic.to_owned(), index)).unwrap_or_default()
    }

    /// Returns true if there are no recovery points, so that gaps left by compaction cannot be distinguished
    /// from data lost in a crash. This applies to every log, because one may have been compacted before its
    /// topic's cleanup policy changed.
    pub(super) fn may_have_compacted(&self) -> bool {
        self.checkpoints().has_no_recovery_points
    }

    /// Lowers a partition's entries to `end`, the log end offset found when the log was opened. A crash
    /// during a truncation, or the loss of the page cache, leaves entries that are past the end.
    ///
    /// Call [`Dir::write_lowered_offsets`] before the first append.
    pub(super) fn lower_offsets(&self, topic: &str, index: PartitionIndex, end: Offset) {
        self.checkpoints().lower(&(topic.to_owned(), index), end);
    }

    /// Has a log cleaned again from its start. Call [`Dir::write_lowered_offsets`] before its segments are replaced.
    pub(super) fn forget_cleaning(&self, topic: &str, index: PartitionIndex) {
        let mut checkpoints = self.checkpoints();
        checkpoints.has_unwritten_truncation |=
            checkpoints.cleaned.lower(&(topic.to_owned(), index), Offset(0));
    }

    /// Makes the entries that have been lowered durable.
    pub(super) fn write_lowered_offsets(&self) -> Result<(), LogError> {
        self.checkpoints().write_lowered(self)
    }

    /// Records the start offset of a closed log, for the next checkpoint and for reopening it.
    pub(super) fn record_log_start(&self, partition: &Partition) {
        self.checkpoints().advance_log_start(checkpoint_key(partition), partition.view.limits().log_start);
    }

    /// Records the offsets of a closed log that was moved here from another directory.
    pub(super) fn checkpoint_moved_partition(&self, partition: &Partition) -> Result<(), LogError> {
        let key = checkpoint_key(partition);
        let LogLimits { log_start, high_watermark, end, .. } = partition.view.limits();
        let mut checkpoints = self.checkpoints();
        checkpoints.remove(&key);
        checkpoints.set_recovery_point(partition, end.offset);
        if !partition.is_sole_replica() {
            checkpoints.high_watermarks.set(key.clone(), high_watermark.offset);
        }
        checkpoints.advance_log_start(key, log_start);
        checkpoints.write(&self.directory)
    }

    /// Removes the entries of a partition whose directory was renamed away. They stay on disk until the next
    /// checkpoint, because a full disk has no space for the write and the deletion must still be able to free
    /// space.
    pub(super) fn remove_offsets(&self, topic: &str, index: PartitionIndex) {
        self.checkpoints().remove(&(topic.to_owned(), index));
    }

    /// Durably removes the entries for a name before a new partition uses it, because they belong to an
    /// earlier topic.
    pub(super) fn remove_offsets_durably(&self, topic: &str, index: PartitionIndex) -> Result<(), LogError> {
        let mut checkpoints = self.checkpoints();
        checkpoints.remove(&(topic.to_owned(), index));
        checkpoints.write(&self.directory)
    }
}

fn checkpoint_key(partition: &Partition) -> Key {
    (partition.topic.to_string(), partition.index)
}
