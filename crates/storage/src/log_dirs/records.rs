//! Finds a replica's record when its log is opened, brings it up to date, and removes the records that no replica owns.
//!
//! **Invariant:** once a log is open, only its own log directory has a record for it.

use std::collections::BTreeSet;
use std::path::Path;

use klamm_log::LogError;
use klamm_protocol::ids::{DirectoryId, Offset};
use klamm_protocol::time::WallMs;
use klamm_replication::replica::{self, Cause, Files, Found, ReplicaRecord, Standing};
use klamm_util::ordered::CollectOrdered;
use klamm_util::sync::Poison;

use super::old_records::{self, OldFiles};
use super::replacement::Key;
use super::{Dir, LogDirs, PartitionSpec};
use crate::partition::record::{FILE_PREFIX, RecordFile, parse_key_name};

impl LogDirs {
    /// Returns the stored record of a replica in `dir`, after making that its only one. `path` is the log's directory, if it has
    /// one.
    pub(super) fn load_record(
        &self,
        dir: &Dir,
        spec: &PartitionSpec,
        path: Option<&Path>,
        now: WallMs,
    ) -> Result<ReplicaRecord, LogError> {
        if spec.is_new && !spec.is_starting && path.is_none() {
            return Ok(ReplicaRecord::default());
        }

        let key = (spec.topic_id, spec.index);
        let stored = self.record_file(dir, key).read(now)?;
        let others =
            || self.dirs.iter().filter(|other| other.state.id != dir.state.id && !other.state.is_offline());
        let mut record = stored;
        // An operator may have moved the log's directory. If this log directory has had the log before, any other record is
        // left over from a move.
        if !dir.has_checkpoint(&spec.topic, spec.index) {
            for other in others() {
                record = record.or_else(|| self.read_foreign_record(other, key, now));
            }
        }

        let old_files = OldFiles::find(&*self.disk, &dir.state.path, path, key)?;
        let record = old_files.apply(record.unwrap_or_default(), now);
        if record != stored.unwrap_or_default() {
            self.record_file(dir, key).write(&record)?;
        }
        old_files.remove(&*self.disk)?;
        for other in others() {
            if let Err(error) = self.record_file(other, key).write(&ReplicaRecord::default()) {
                other.state.record_error(&error);
            }
        }
        Ok(record)
    }

    fn read_foreign_record(&self, dir: &Dir, key: Key, now: WallMs) -> Option<ReplicaRecord> {
        self.record_file(dir, key).read(now).inspect_err(|error| dir.state.record_error(error)).ok().flatten()
    }

    /// Compares a record with the `files`, and stores the result. Call this before the log's checkpoints are lowered.
    pub(super) fn examine(
        &self,
        dir: &Dir,
        spec: &PartitionSpec,
        stored: ReplicaRecord,
        files: Files,
        now: WallMs,
    ) -> Result<(ReplicaRecord, Standing), LogError> {
        let key = (spec.topic_id, spec.index);
        let (recovery_point, _) = dir.checkpointed_offsets(&spec.topic, spec.index);
        let (journal, journaled_start) = self.journal_state(dir, spec);
        let found = Found {
            files,
            journal,
            flushed_end: recovery_point.max(journaled_start.unwrap_or(Offset(0))),
            committed_end: dir.checkpointed_high_watermark(&spec.topic, spec.index),
            was_clean: dir.was_clean && spec.is_starting,
            membership: spec.role.membership,
            epoch: spec.role.assignment.leader_epoch,
            is_compacted: spec.config.is_compacted,
            may_have_archive: spec.config.is_tiered && spec.may_have_archive,
            now,
        };

        let (record, standing) = replica::on_open(stored, &found);
        if record != stored {
            self.record_file(dir, key).write(&record)?;
        }
        // A damaged journal is logged once for its directory, and a new disk needs no warning.
        if let Some(lost) = record.lost_end.filter(|lost| Some(*lost) != stored.lost_end) {
            let PartitionSpec { topic, index, .. } = spec;
            if lost.kept_end < found.flushed_end {
                tracing::warn!(%topic, partition = %index, end = %lost.kept_end, flushed_end = %found.flushed_end, "this replica has lost records that it had flushed");
            } else if lost.cause == Cause::Record {
                tracing::warn!(%topic, partition = %index, "this replica's record is damaged, so its log counts as incomplete");
            }
        }
        Ok((record, standing))
    }

    /// Describes a replica that has no log.
    pub(super) fn missing_files(&self, dir: &Dir, spec: &PartitionSpec) -> Files {
        let has_disk = [DirectoryId::UNASSIGNED, DirectoryId::MIGRATING].contains(&spec.directory)
            || self.dirs.iter().any(|dir| dir.state.id == spec.directory);
        let was_in_use = dir.was_clean || spec.directory == dir.state.id;
        let has_lost_checkpoints = spec.is_starting && was_in_use && dir.has_lost_checkpoints();
        let may_have_records = spec.is_starting || !spec.is_new;
        if may_have_records && !has_disk || has_lost_checkpoints {
            Files::MissingWithoutTrace
        } else {
            Files::Missing
        }
    }

    /// Removes the records of replicas that were deleted while the node was down. Call this once all partitions have been opened.
    pub fn remove_unowned_records(&self) {
        if self.may_hide_partitions() {
            return;
        }
        let owned: BTreeSet<Key> = {
            let locations = self.locations.lock().unpoisoned();
            let keys =
                locations.iter().filter_map(|((_, index), location)| Some((location.topic_id?, *index)));
            keys.collect_ordered()
        };

        for dir in self.states() {
            for entry in self.disk.list_dir(&dir.path).unwrap_or_default() {
                let mut prefixes = old_records::LOG_DIR_PREFIXES.into_iter().chain([FILE_PREFIX]);
                let name = prefixes.find_map(|prefix| entry.name.strip_prefix(prefix));
                let key = name.and_then(|name| parse_key_name(name.trim_suffix(".tmp")));
                if key.is_some_and(|key| !owned.contains(&key)) {
                    // A file that stays is removed at the next start.
                    let _ = self.disk.remove_file(&dir.path.join(&entry.name));
                }
            }
        }
    }

    pub(super) fn record_file<'a>(&'a self, dir: &'a Dir, key: Key) -> RecordFile<'a> {
        RecordFile { disk: &*self.disk, dir: &dir.state, key }
    }
}
