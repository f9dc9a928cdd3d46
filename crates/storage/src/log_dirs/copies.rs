//! Holds the batches that a crash left in each directory's commit journal until they are restored to their
//! logs.
//!
//! **Invariant:** an old journal is kept, and no new one is created, as long as a log that could not be
//! opened needs it.

use std::collections::BTreeSet;
use std::sync::MutexGuard;

use klamm_log::disk::Disk;
use klamm_log::{JournaledBatches, JournaledTails, LogError, read_journal, remove_journal};
use klamm_protocol::ids::{PartitionIndex, TopicId};

use super::{Dir, LogDirs};

/// The batches in one directory's journal that belong to logs that have not been opened yet.
#[derive(Default)]
pub(super) struct Copies {
    tails: JournaledTails,
    /// The partitions in `tails` whose log could not be opened.
    unopened: BTreeSet<(TopicId, PartitionIndex)>,
    /// True once an attempt has been made to open every partition.
    is_settled: bool,
}

impl Dir {
    /// Reads the journal after an unclean shutdown. Must be called before any log is opened.
    pub(super) fn find_copies(&self, disk: &dyn Disk) -> Result<(), LogError> {
        if !self.was_clean {
            self.copies().tails = read_journal(disk, self.directory.path())?;
        }
        Ok(())
    }

    pub(super) fn copies_of(&self, topic: TopicId, partition: PartitionIndex) -> JournaledBatches {
        self.copies().tails.get(&(topic, partition)).cloned().unwrap_or_default()
    }

    /// Records an attempt to open a log. If `is_open` is true, the log now holds its journaled batches
    /// durably.
    pub(super) fn note_opened(
        &self,
        disk: &dyn Disk,
        topic: TopicId,
        partition: PartitionIndex,
        is_open: bool,
    ) {
        let mut copies = self.copies();
        let key = (topic, partition);
        if !is_open && copies.tails.contains_key(&key) {
            copies.unopened.insert(key);
        } else if is_open && copies.tails.remove(&key).is_some() && copies.is_settled {
            self.end_copies(disk, &copies);
        }
    }

    /// Removes the old journal and allows a new one, if no log needs the old one any more.
    fn end_copies(&self, disk: &dyn Disk, copies: &Copies) {
        if !copies.tails.is_empty() || self.state.is_offline() {
            return;
        }
        match remove_journal(disk, self.directory.path()) {
            Ok(()) => self.state.flusher.allow_journal(),
            Err(error) => self.state.note(&error),
        }
    }

    fn copies(&self) -> MutexGuard<'_, Copies> {
        self.copies.lock().expect("the lock is not poisoned")
    }
}

impl LogDirs {
    /// Finishes journal recovery after an attempt has been made to open every partition. Batches of logs that
    /// failed to open are kept. Any others belong to deleted partitions and are dropped.
    pub fn settle_journals(&self) {
        for dir in &self.dirs {
            let mut copies = dir.copies();
            let Copies { tails, unopened, is_settled } = &mut *copies;
            tails.retain(|key, _| unopened.contains(key));
            *is_settled = true;
            dir.end_copies(&*self.disk, &copies);
        }
    }
}
