//! Holds the batches that a crash left in each directory's commit journal until they are restored to their
//! logs.
//!
//! **Invariant:** an old journal is kept, and no new one is created, as long as a log that could not be
//! opened needs it. A damaged one is kept until every log has its lost end in its record. It has no copies for the other logs by the time that one of them is truncated.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::MutexGuard;

use klamm_log::disk::Disk;
use klamm_log::{
    JournaledBatches, JournaledLogs, LogError, read_journal, release_journal_reserve, remove_journal,
    rewrite_journal,
};
use klamm_protocol::ids::{Offset, PartitionIndex, TopicId};
use klamm_replication::replica::JournalState;
use klamm_util::sync::Poison;

use super::{Dir, LogDirs, PartitionSpec};

/// The batches in one directory's journal that belong to logs that have not been opened yet.
#[derive(Default)]
pub(super) struct JournalRecovery {
    logs: JournaledLogs,
    /// The partitions in `logs` whose log could not be opened.
    unopened: BTreeSet<(TopicId, PartitionIndex)>,
    /// True if the journal is damaged, until it is settled.
    is_damaged: bool,
    /// True once an attempt has been made to open every partition.
    is_settled: bool,
    /// True if the file has copies that are no longer in `logs`.
    has_obsolete_copies: bool,
}

impl JournalRecovery {
    fn shrink(&mut self, disk: &dyn Disk, dir: &Path) -> Result<(), LogError> {
        if self.has_obsolete_copies {
            match self.logs.is_empty() {
                true => remove_journal(disk, dir)?,
                false => rewrite_journal(disk, dir, &self.logs)?,
            }
            self.has_obsolete_copies = false;
        }
        Ok(())
    }
}

impl Dir {
    /// Reads the journal after an unclean shutdown. Must be called before any log is opened.
    pub(super) fn load_journal(&self, disk: &dyn Disk) -> Result<(), LogError> {
        if self.was_clean {
            return Ok(());
        }

        release_journal_reserve(disk, self.directory.path());
        let contents = read_journal(disk, self.directory.path())?;
        if let Some(reason) = &contents.damage {
            tracing::error!(
                directory = %self.directory.path().display(), reason,
                "the commit journal is damaged, so the logs in this directory may lack their last records. Each is \
                 copied from another replica, or else reported as lost; check the disk"
            );
        }
        let mut recovery = self.journal_recovery();
        recovery.logs = contents.logs;
        recovery.is_damaged = contents.damage.is_some();
        Ok(())
    }

    /// Records an attempt to open a log. If `is_open` is true, the log now holds its journaled batches
    /// durably.
    pub(super) fn record_open_attempt(
        &self,
        disk: &dyn Disk,
        topic: TopicId,
        partition: PartitionIndex,
        is_open: bool,
    ) {
        let mut recovery = self.journal_recovery();
        let key = (topic, partition);
        if !is_open && recovery.logs.contains_key(&key) {
            recovery.unopened.insert(key);
        } else if is_open && recovery.logs.remove(&key).is_some() {
            recovery.has_obsolete_copies = true;
            if recovery.is_settled {
                self.finish_journal_recovery(disk, &mut recovery);
            }
        }
    }

    /// Removes the copies of the logs that have been opened from the old journal, if that still exists.
    pub(super) fn shrink_old_journal(&self, disk: &dyn Disk) -> Result<(), LogError> {
        self.journal_recovery().shrink(disk, self.directory.path())
    }

    /// Removes the old journal and allows a new one, if no log needs the old one any more. Otherwise shrinks it.
    fn finish_journal_recovery(&self, disk: &dyn Disk, recovery: &mut JournalRecovery) {
        if self.state.is_offline() {
            return;
        }

        let is_needed = !recovery.logs.is_empty();
        // A journal without any batches must be removed too.
        recovery.has_obsolete_copies |= !is_needed;
        match recovery.shrink(disk, self.directory.path()) {
            Ok(()) if is_needed => {}
            Ok(()) => self.state.flusher.allow_journal(),
            Err(error) => self.state.record_error(&error),
        }
    }

    fn journal_recovery(&self) -> MutexGuard<'_, JournalRecovery> {
        self.journal_recovery.lock().unpoisoned()
    }
}

impl LogDirs {
    /// Returns the batches to restore to a log in `own`. They are in another directory's journal if someone has moved the log
    /// since the crash.
    pub(super) fn journaled_batches(
        &self,
        own: &Dir,
        topic: TopicId,
        partition: PartitionIndex,
    ) -> JournaledBatches {
        let mut dirs = std::iter::once(own).chain(&self.dirs);
        dirs.find_map(|dir| dir.journal_recovery().logs.get(&(topic, partition)).cloned()).unwrap_or_default()
    }

    /// Returns the state of the journal that a log in `own` wrote to before the crash, and where its batches there start.
    pub(super) fn journal_state(&self, own: &Dir, spec: &PartitionSpec) -> (JournalState, Option<Offset>) {
        let batches = self.journaled_batches(own, spec.topic_id, spec.index);
        let mut dirs = self.dirs.iter().filter(|dir| [own.state.id, spec.directory].contains(&dir.state.id));
        let state = match batches.proven_end() {
            _ if !dirs.any(|dir| dir.journal_recovery().is_damaged) => JournalState::Intact,
            Some(end) => JournalState::DamagedBefore(end),
            None => JournalState::Damaged,
        };
        (state, batches.start())
    }

    /// Finishes journal recovery after an attempt has been made to open every partition. Batches of logs that
    /// failed to open are kept. Any others belong to deleted partitions and are dropped.
    pub fn settle_journals(&self) {
        for dir in &self.dirs {
            let mut recovery = dir.journal_recovery();
            let JournalRecovery { logs, unopened, is_damaged, is_settled, has_obsolete_copies } =
                &mut *recovery;
            *has_obsolete_copies |= logs.extract_if(.., |key, _| !unopened.contains(key)).count() > 0;
            *has_obsolete_copies |= std::mem::take(is_damaged);
            *is_settled = true;
            dir.finish_journal_recovery(&*self.disk, &mut recovery);
        }
    }
}
