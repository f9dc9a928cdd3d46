//! What is known about damage to a replica's files. Readers report it here, and the broker repairs it.
//!
//! Holes and ranges that fail their checksum are kept by the log. This adds the files that are only suspected or cannot be read.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::MutexGuard;

use klamm_log::{Corruption, Log, LogError, ReadError};
use klamm_protocol::ids::{LeaderEpoch, Offset};
use klamm_protocol::time::WallMs;
use klamm_util::sync::Poison;

use super::Partition;

#[derive(Default)]
pub(super) struct Damage {
    /// The files on which an operation has failed, and that have not been read completely since.
    suspects: BTreeSet<PathBuf>,
    /// Why one of them cannot be read.
    read_error: Option<String>,
    /// Whether this follower has missed tombstones that its leader has removed.
    is_outdated: bool,
    /// Whether a segment file may have been deleted.
    may_lack_files: bool,
    /// Whether one has been, and the log could not turn it into a hole yet.
    lacks_files: bool,
    unarchived: Option<Offset>,
    /// Why the last attempt to repair the replica has failed.
    repair_failure: Option<String>,
    has_resigned: bool,
    is_discarded: bool,
}

impl Partition {
    /// Reports the error of a read, which may be caused by a damaged segment.
    pub fn report_read_error(&self, error: &ReadError) {
        match error {
            ReadError::Io { path, .. } | ReadError::Corrupt { path, .. } => self.suspect(path),
            ReadError::Quarantined { .. } | ReadError::Hole(_) => self.report_corruption(),
            _ => {}
        }
    }

    /// Reports the error of any other operation on the log.
    pub fn report_error(&self, error: &LogError) {
        self.dir().record_error(error);
        if let LogError::Corrupt { path, .. } = error {
            self.suspect(path);
        }
    }

    /// Reports that the log has quarantined a range.
    pub fn report_corruption(&self) {
        self.dir.node.has_new_fault.set();
    }

    /// Has this segment file checked.
    pub fn suspect(&self, path: &Path) {
        self.damage().suspects.insert(path.to_owned());
        self.report_corruption();
    }

    /// Reports that neither this tiered replica nor remote storage has `offset`.
    pub fn report_unarchived(&self, offset: Offset) {
        self.damage().unarchived = (!self.is_sole_replica()).then_some(offset);
        self.report_corruption();
    }

    /// Takes the offset of the last such report.
    pub fn take_unarchived(&self) -> Option<Offset> {
        self.damage().unarchived.take()
    }

    /// Returns whether damage is known or suspected.
    pub fn may_be_damaged(&self) -> bool {
        let damage = self.damage();
        !damage.suspects.is_empty()
            || damage.is_outdated
            || damage.may_lack_files
            || damage.unarchived.is_some()
            || !self.view.corruptions().is_empty()
            || !self.view.holes().is_empty()
    }

    /// Reads the suspected files. This blocks.
    pub fn check_suspects(&self) {
        let suspects = self.damage().suspects.clone();
        let mut read_error = None;
        for path in suspects {
            match self.view.check_file(&path) {
                Err(error) if error.is_disk_failure() => read_error = Some(error.to_string()),
                _ => _ = self.damage().suspects.remove(&path),
            }
        }
        self.damage().read_error = read_error;
    }

    /// Describes the first known damage, if there is any.
    pub fn known_damage(&self) -> Option<String> {
        let describe = |Corruption { path, range }: &Corruption| {
            format!("{} is corrupt at offset {}: {}", path.display(), range.offset, range.cause)
        };
        let hole = self.view.holes().into_iter().next().map(|hole| ReadError::Hole(hole).to_string());
        hole.or_else(|| self.view.corruptions().first().map(describe))
            .or_else(|| self.damage().read_error.clone())
            .or_else(|| {
                self.damage()
                    .is_outdated
                    .then(|| "its files are older than tombstones that its leader has removed".to_owned())
            })
            .or_else(|| self.lacks_files().then(|| "segment files have been deleted".to_owned()))
    }

    /// Reports that this follower has missed tombstones, and stops its fetches until its log is replaced.
    pub fn report_outdated(&self) {
        self.damage().is_outdated = true;
        self.report_corruption();
    }

    /// Reports that a segment file may have been deleted.
    pub fn report_vanished(&self) {
        self.damage().may_lack_files = true;
        self.report_corruption();
    }

    /// Turns the segments whose files were deleted into holes, if a file is suspected. This blocks.
    pub fn drop_vanished(&self, log: &mut Log, now: WallMs) {
        if !self.damage().may_lack_files && self.damage().suspects.is_empty() {
            return;
        }
        let Self { topic, index, .. } = self;
        let dropped = log.drop_vanished(self.topic_id, now);

        // A failure to list the directory proves nothing.
        let lacks_files =
            dropped.is_err() && self.view.vanished_segments().is_ok_and(|gone| !gone.is_empty());
        let mut damage = self.damage();
        damage.may_lack_files = lacks_files;
        damage.lacks_files = lacks_files;
        drop(damage);

        match dropped {
            Ok(true) => {
                tracing::error!(%topic, partition = %index, "segment files were deleted while the node was running")
            }
            Ok(false) => {}
            Err(error) => self.dir().record_error(&error),
        }
    }

    /// Returns whether segment files are gone that are not holes yet, for example because the disk is full.
    pub fn lacks_files(&self) -> bool {
        self.damage().lacks_files
    }

    /// Returns whether another replica will probably supply the corrupt records soon.
    pub fn expects_repair(&self) -> bool {
        !self.is_sole_replica() && self.damage().repair_failure.is_none()
    }

    /// Returns why the last attempt to repair the replica has failed.
    pub fn repair_failure(&self) -> Option<String> {
        self.damage().repair_failure.clone()
    }

    /// Stops this replica's fetches, so that it can leave the ISR for good. Returns the last epoch that it may have fetched in.
    pub fn resign(&self) -> LeaderEpoch {
        let mut damage = self.damage();
        damage.has_resigned = true;
        self.leader_epoch()
    }

    /// Returns whether the replica must not fetch. Call this after reading the leader epoch for the fetch.
    pub fn has_resigned(&self) -> bool {
        let damage = self.damage();
        damage.has_resigned || damage.is_outdated
    }

    /// Records the end of an attempt to repair the replica, and lets it fetch again.
    pub fn end_repair(&self, failure: Option<String>) {
        let mut damage = self.damage();
        damage.has_resigned = false;
        damage.repair_failure = failure;
    }

    /// Records that a new log will take this closed one's place, and with it its entries in the checkpoints.
    pub fn mark_discarded(&self) {
        self.damage().is_discarded = true;
    }

    pub(crate) fn is_discarded(&self) -> bool {
        self.damage().is_discarded
    }

    fn damage(&self) -> MutexGuard<'_, Damage> {
        self.damage.lock().unpoisoned()
    }
}
