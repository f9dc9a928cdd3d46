//! The offset checkpoints of a directory: how far each log is durable, where it starts, how far
//! it was compacted.
//!
//! A file knows partitions by their topic's name, which a later topic may have. So a line is noted only while the
//! directory's checkpoints are locked and the name is found to be the partition's; who takes the name away forgets the
//! line afterwards, and who gives it to another partition writes that down first.
//!
//! **Invariants:** an entry never speaks of an earlier topic of the same name; entries of
//! partitions that are not open stay; no partition's files wait for a checkpoint to go; no entry on disk is past the end of
//! a log that is being appended to, so a truncation lowers the entries first.

use std::sync::{Arc, MutexGuard};

use klamm_log::directory::{LogDirectory, OffsetCheckpoint};
use klamm_log::{Limits, Log, LogError};
use klamm_protocol::ids::{Offset, PartitionIndex};

use super::{Dir, LogDirs};
use crate::partition::Partition;
use crate::partition::registry::TopicIndex;

type Key = (String, PartitionIndex);

/// What a directory's checkpoint files should say. Entries of partitions that are not open stay.
pub(super) struct Checkpoints {
    recovery_points: Checkpoint,
    log_starts: Checkpoint,
    /// How far each compacted log was cleaned.
    cleaned: Checkpoint,
    /// Up to where each log counts that has replicas elsewhere (R26).
    high_watermarks: Checkpoint,
    /// Not one recovery point was found: the file is damaged or lost, or nobody has written one yet.
    has_no_recovery_points: bool,
    /// An entry was lowered, and the files may still have the higher value.
    has_unwritten_truncation: bool,
    /// Rounds of the flusher that the files know of.
    rounds: u64,
}

/// One of the files.
struct Checkpoint {
    offsets: OffsetCheckpoint,
    /// True while the file may say something else.
    is_unwritten: bool,
}

impl Checkpoint {
    /// One that could not be read says nothing, until it is written again.
    fn read(found: Result<OffsetCheckpoint, LogError>, without_it: &str) -> Self {
        match found {
            // One that says nothing may not be there, and Kafka's tools look for it.
            Ok(offsets) => Self { is_unwritten: offsets.is_empty(), offsets },
            Err(error) => {
                tracing::warn!(%error, "{without_it}");
                Self { offsets: OffsetCheckpoint::new(), is_unwritten: true }
            }
        }
    }

    fn get(&self, key: &Key) -> Option<Offset> {
        self.offsets.get(key).copied()
    }

    fn note(&mut self, key: Key, offset: Offset) {
        self.is_unwritten |= self.offsets.insert(key, offset) != Some(offset);
    }

    fn forget(&mut self, key: &Key) {
        self.is_unwritten |= self.offsets.remove(key).is_some();
    }

    /// Returns true if the entry was above `offset`.
    fn lower(&mut self, key: &Key, offset: Offset) -> bool {
        let is_above = self.get(key).is_some_and(|known| known > offset);
        if is_above {
            self.note(key.clone(), offset);
        }
        is_above
    }

    fn write(
        &mut self,
        write: impl FnOnce(&OffsetCheckpoint) -> Result<(), LogError>,
    ) -> Result<(), LogError> {
        if self.is_unwritten {
            write(&self.offsets)?;
            self.is_unwritten = false;
        }
        Ok(())
    }
}

impl Checkpoints {
    pub(super) fn read(directory: &LogDirectory) -> Self {
        let recovery_points =
            Checkpoint::read(directory.recovery_points(), "recovering every log from its start");
        Self {
            has_no_recovery_points: recovery_points.offsets.is_empty(),
            recovery_points,
            log_starts: Checkpoint::read(
                directory.log_starts(),
                "deleted records whose segments are still there come back",
            ),
            cleaned: Checkpoint::read(
                directory.cleaner_offsets(),
                "compacted topics are taken as never compacted",
            ),
            high_watermarks: Checkpoint {
                // Without such logs there is no file.
                is_unwritten: false,
                ..Checkpoint::read(
                    directory.high_watermarks(),
                    "the other replicas tell how far each log counts",
                )
            },
            has_unwritten_truncation: false,
            rounds: 0,
        }
    }

    /// Only a truncation moves a start back. A start of 0 needs no line.
    fn note_log_start(&mut self, key: Key, log_start: Offset) {
        if self.log_starts.get(&key).unwrap_or_default() < log_start {
            self.log_starts.note(key, log_start);
        }
    }

    fn forget(&mut self, key: &Key) {
        self.recovery_points.forget(key);
        self.log_starts.forget(key);
        self.cleaned.forget(key);
        self.high_watermarks.forget(key);
    }

    /// Durably lowers a partition's entries to `end`. A stale recovery point would make the next start take a torn write
    /// for corruption, a stale high watermark would commit records, and a stale log start would delete them.
    fn lower(&mut self, dir: &Dir, key: &Key, end: Offset) -> Result<(), LogError> {
        for checkpoint in
            [&mut self.recovery_points, &mut self.log_starts, &mut self.cleaned, &mut self.high_watermarks]
        {
            self.has_unwritten_truncation |= checkpoint.lower(key, end);
        }
        if !self.has_unwritten_truncation {
            return Ok(());
        }
        dir.state.reserve.with_room(LogError::is_full, || self.write(&dir.directory))
    }

    fn has_unwritten(&self) -> bool {
        self.recovery_points.is_unwritten
            || self.log_starts.is_unwritten
            || self.cleaned.is_unwritten
            || self.high_watermarks.is_unwritten
    }

    /// Makes durable whatever the files do not say yet.
    fn write(&mut self, directory: &LogDirectory) -> Result<(), LogError> {
        self.recovery_points.write(|offsets| directory.write_recovery_points(offsets))?;
        self.log_starts.write(|offsets| directory.write_log_starts(offsets))?;
        self.cleaned.write(|offsets| directory.write_cleaner_offsets(offsets))?;
        self.high_watermarks.write(|offsets| directory.write_high_watermarks(offsets))?;
        self.has_unwritten_truncation = false;
        Ok(())
    }
}

impl LogDirs {
    /// Writes down where these logs start, in the directories where that has changed. Tells of each
    /// whether its start is durable now; a failure is logged.
    pub fn checkpoint_log_starts(&self, moved: &[Arc<Partition>]) -> Vec<bool> {
        // Who is found nowhere was deleted, or came to another directory meanwhile and brought its start along.
        let mut is_durable = vec![true; moved.len()];
        for (place, dir) in self.dirs.iter().enumerate() {
            let mut checkpoints = dir.checkpoints();
            let is_here: Vec<bool> =
                moved.iter().map(|partition| self.place_of(partition) == Some(place)).collect();
            for (partition, _) in moved.iter().zip(&is_here).filter(|(_, is_here)| **is_here) {
                checkpoints.note_log_start(key_of(partition), partition.view.limits().log_start);
            }
            let write = || checkpoints.log_starts.write(|starts| dir.directory.write_log_starts(starts));
            if let Err(error) = dir.state.reserve.with_room(LogError::is_full, write) {
                is_durable.iter_mut().zip(is_here).for_each(|(is_durable, is_here)| *is_durable &= !is_here);
                dir.state.note(&error);
                tracing::error!(%error, "cannot write down where logs start");
            }
        }
        is_durable
    }

    /// Writes down how far each log is durable and where it starts, in the directories in which
    /// something was flushed or forgotten since.
    pub(crate) fn checkpoint_flushed(&self, topics: &TopicIndex) -> Result<(), LogError> {
        let mut open = Vec::new();
        for (place, dir) in self.dirs.iter().enumerate().filter(|(_, dir)| !dir.state.is_offline()) {
            // Looked at first: what is flushed meanwhile is the next time's.
            let rounds = dir.state.round_count();
            let mut checkpoints = dir.checkpoints();
            let has_flushed = std::mem::replace(&mut checkpoints.rounds, rounds) != rounds;
            let has_committed = dir.state.take_watermark_moved();
            if !has_flushed && !has_committed && !checkpoints.has_unwritten() {
                continue;
            }
            drop(checkpoints);
            if open.is_empty() {
                let partitions = topics.topics().map(|topic| topic.partitions.load_full());
                open.extend(partitions.flat_map(|partitions| partitions.to_vec()).flatten());
            }
            self.write_checkpoints(place, &open, false)?;
        }
        Ok(())
    }

    /// Writes down how far a partition's log is durable, before segments below are replaced: a recovery that looked
    /// into these again might put back from the commit journal what compaction has taken.
    pub(crate) fn checkpoint_before_cleaning(&self, partition: &Partition) -> Result<(), LogError> {
        let Some((dir, mut checkpoints)) = self.checkpoints_of(partition) else { return Ok(()) };
        checkpoints.recovery_points.note(key_of(partition), partition.view.limits().flushed.offset);
        checkpoints.recovery_points.write(|points| dir.directory.write_recovery_points(points))
    }

    /// Runs `truncate`, which shortens `log` to at most `end`, after lowering the partition's entries. They stay locked
    /// meanwhile, so that nobody records the old offsets again.
    pub(super) fn truncate_with_checkpoints(
        &self,
        partition: &Partition,
        log: &mut Log,
        end: Offset,
        truncate: impl FnOnce(&mut Log) -> Result<(), LogError>,
    ) -> Result<(), LogError> {
        let Some((dir, mut checkpoints)) = self.checkpoints_of(partition) else { return truncate(log) };
        let key = key_of(partition);
        checkpoints.lower(dir, &key, end)?;
        truncate(log)
    }

    /// How far a partition's log was cleaned.
    pub(crate) fn cleaned_up_to(&self, partition: &Partition) -> Option<Offset> {
        self.checkpoints_of(partition)?.1.cleaned.get(&key_of(partition))
    }

    /// Writes down how far a partition's log was cleaned.
    pub(crate) fn note_cleaned(&self, partition: &Partition, end: Offset) -> Result<(), LogError> {
        let Some((dir, mut checkpoints)) = self.checkpoints_of(partition) else { return Ok(()) };
        checkpoints.cleaned.note(key_of(partition), end);
        checkpoints.cleaned.write(|cleaned| dir.directory.write_cleaner_offsets(cleaned))
    }

    /// A partition's directory and what is known there, locked; `None` once it was deleted.
    fn checkpoints_of(&self, partition: &Partition) -> Option<(&Dir, MutexGuard<'_, Checkpoints>)> {
        loop {
            let place = self.place_of(partition)?;
            let checkpoints = self.dirs[place].checkpoints();
            // Asked again: it may have been deleted or moved before they were locked.
            if self.place_of(partition) == Some(place) {
                return Some((&self.dirs[place], checkpoints));
            }
        }
    }

    /// Records the offsets of the `open` partitions that are in this directory. With `is_final` their logs are closed.
    pub(super) fn write_checkpoints(
        &self,
        place: usize,
        open: &[Arc<Partition>],
        is_final: bool,
    ) -> Result<(), LogError> {
        let dir = &self.dirs[place];
        let mut checkpoints = dir.checkpoints();
        // After a clean stop the file exists even if it is empty, as in Kafka.
        checkpoints.high_watermarks.is_unwritten |= is_final;
        for partition in open {
            // `open` may be older than a deletion, even than a new topic of the name.
            if self.place_of(partition) != Some(place) {
                continue;
            }
            let key = key_of(partition);
            let limits = partition.view.limits();
            checkpoints.recovery_points.note(key.clone(), limits.flushed.offset);
            if !partition.is_alone() {
                checkpoints.high_watermarks.note(key.clone(), limits.high_watermark.offset);
            } else if is_final {
                // Everything that the only replica has flushed is committed.
                checkpoints.high_watermarks.note(key.clone(), limits.flushed.offset);
            }
            checkpoints.note_log_start(key, limits.log_start);
        }
        checkpoints.write(&dir.directory)
    }
}

impl Dir {
    fn checkpoints(&self) -> MutexGuard<'_, Checkpoints> {
        self.checkpoints.lock().expect("nothing panics in here")
    }

    /// How far a partition's log is durable, and where it starts.
    pub(super) fn known_offsets(&self, topic: &str, index: PartitionIndex) -> (Offset, Offset) {
        let key = (topic.to_owned(), index);
        let checkpoints = self.checkpoints();
        let of = |checkpoint: &Checkpoint| checkpoint.get(&key).unwrap_or_default();
        (of(&checkpoints.recovery_points), of(&checkpoints.log_starts))
    }

    /// Up to where a partition's log counted when that was last written down.
    pub(super) fn known_high_watermark(&self, topic: &str, index: PartitionIndex) -> Offset {
        self.checkpoints().high_watermarks.get(&(topic.to_owned(), index)).unwrap_or_default()
    }

    /// Nothing tells what compaction has taken from what a crash has: a log may have been compacted before its topic's
    /// policy changed.
    pub(super) fn may_have_compacted(&self) -> bool {
        self.checkpoints().has_no_recovery_points
    }

    /// Lowers a partition's entries to the `end` that opening its log has found. A crash in the middle of a truncation, or
    /// the loss of the page cache, leaves entries that are past the end.
    pub(super) fn lower_offsets(
        &self,
        topic: &str,
        index: PartitionIndex,
        end: Offset,
    ) -> Result<(), LogError> {
        self.checkpoints().lower(self, &(topic.to_owned(), index), end)
    }

    /// Records the offsets of a closed log that was moved here from another directory.
    pub(super) fn note_arrival(&self, partition: &Partition) -> Result<(), LogError> {
        let key = key_of(partition);
        let Limits { log_start, high_watermark, end, .. } = partition.view.limits();
        let mut checkpoints = self.checkpoints();
        checkpoints.forget(&key);
        checkpoints.recovery_points.note(key.clone(), end.offset);
        if !partition.is_alone() {
            checkpoints.high_watermarks.note(key.clone(), high_watermark.offset);
        }
        checkpoints.note_log_start(key, log_start);
        checkpoints.write(&self.directory)
    }

    /// A partition's files have left its name. The lines stay in the files until these are written the next time: a
    /// full disk has no room for that, and is freed all the same.
    pub(super) fn forget_offsets(&self, topic: &str, index: PartitionIndex) {
        self.checkpoints().forget(&(topic.to_owned(), index));
    }

    /// Before a new partition gets the name: what the files say of it is another's.
    pub(super) fn forget_offsets_durably(&self, topic: &str, index: PartitionIndex) -> Result<(), LogError> {
        let mut checkpoints = self.checkpoints();
        checkpoints.forget(&(topic.to_owned(), index));
        checkpoints.write(&self.directory)
    }
}

fn key_of(partition: &Partition) -> Key {
    (partition.topic.to_string(), partition.index)
}
