//! A replica's [record](klamm_replication::replica) in memory, and the file that stores it.
//!
//! The file is in the log directory, so it outlives the partition's own directory. The default record has no file.
//!
//! **Invariant:** the record changes only while the log is held, and in memory only after the file has. The exception is
//! [an inherited loss](Partition::inherit_loss).

use std::io::ErrorKind;
use std::sync::MutexGuard;
use std::sync::atomic::Ordering;

use klamm_cluster::epoch_skips::SkippedEpochs;
use klamm_log::disk::Disk;
use klamm_log::{Log, LogError};
use klamm_protocol::ids::{PartitionIndex, TopicId, Uuid};
use klamm_protocol::time::WallMs;
use klamm_replication::replica::{
    DecodeError, Health, LostEnd, Membership, Replica, ReplicaRecord, Standing,
};
use klamm_util::sync::Poison;

use super::{Partition, Role};
use crate::log_dir::DirState;

/// The file's name continues with a [`key_name`].
pub(crate) const FILE_PREFIX: &str = ".klamm-replica-";
/// A larger file is damaged, whichever release has written it.
const FILE_BYTES_MAX: u64 = 64 << 10;

type Key = (TopicId, PartitionIndex);

/// The inputs of the decision about a replica that change with the metadata or with its record.
#[derive(Clone, Copy)]
pub(super) struct ReplicaState {
    pub(super) record: ReplicaRecord,
    pub(super) standing: Standing,
    pub(super) membership: Membership,
}

/// The file for one replica's record in one log directory. All methods block.
pub(crate) struct RecordFile<'a> {
    pub(crate) disk: &'a dyn Disk,
    pub(crate) dir: &'a DirState,
    pub(crate) key: Key,
}

impl RecordFile<'_> {
    /// Returns the stored record, or `None` if there is no file. A damaged one counts as the worst case.
    pub(crate) fn read(&self, now: WallMs) -> Result<Option<ReplicaRecord>, LogError> {
        let path = self.path();
        let decoded = match self.disk.read_file(&path, FILE_BYTES_MAX) {
            Ok(bytes) => ReplicaRecord::decode(&bytes, self.key),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) if error.kind() == ErrorKind::FileTooLarge => Err(DecodeError::Damaged),
            Err(source) => return Err(LogError::Io { action: "read", path, source }),
        };
        match decoded {
            Ok(record) => Ok(Some(record)),
            Err(DecodeError::Damaged) => Ok(Some(ReplicaRecord::worst_case(now))),
            Err(DecodeError::LaterVersion) => Err(LogError::LaterFormat { path }),
        }
    }

    /// Durably replaces the record.
    pub(crate) fn write(&self, record: &ReplicaRecord) -> Result<(), LogError> {
        let path = self.path();
        let write = || {
            let written = if *record == ReplicaRecord::default() {
                self.unlink()
                    .and_then(|was_there| if was_there { self.disk.sync_dir(&self.dir.path) } else { Ok(()) })
            } else {
                self.disk.write_file_atomically(&path, &record.encode(self.key))
            };
            written.map_err(|source| LogError::Io { action: "replace", path: path.clone(), source })
        };
        self.dir.reserve.with_space(LogError::is_full, write)
    }

    /// Removes the file, without making that durable. Returns whether it existed.
    pub(crate) fn unlink(&self) -> std::io::Result<bool> {
        match self.disk.remove_file(&self.path()) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            removed => removed.map(|()| true),
        }
    }

    fn path(&self) -> std::path::PathBuf {
        self.dir.path.join(format!("{FILE_PREFIX}{}", key_name(self.key)))
    }
}

/// Returns the part of a file's name that identifies a partition: the topic ID in hexadecimal, a hyphen and the index.
pub(crate) fn key_name((topic, index): Key) -> String {
    format!("{:x}-{index}", topic.0.0)
}

/// Parses a [`key_name`].
pub(crate) fn parse_key_name(name: &str) -> Option<Key> {
    let (topic, index) = name.split_once('-')?;
    Some((TopicId(Uuid(u128::from_str_radix(topic, 16).ok()?)), PartitionIndex(index.parse().ok()?)))
}

impl Partition {
    /// Returns the replica's record.
    pub fn record(&self) -> ReplicaRecord {
        self.replica_state().record
    }

    /// Returns whether the log may lack records that the replica has confirmed.
    pub fn has_lost_end(&self) -> bool {
        self.has_lost_end.load(Ordering::Acquire)
    }

    /// Returns the inputs of the decision about this replica. Only its log knows whether it is a mirror's copy.
    pub fn describe(&self, health: Health) -> Replica {
        let ReplicaState { record, standing, membership } = *self.replica_state();
        Replica { record, standing, membership, health, is_copy: false }
    }

    /// Durably changes the record. This blocks.
    ///
    /// # Errors
    /// Fails if the disk does. The record in memory is then unchanged.
    pub fn update_record(&self, log: &Log, change: impl FnOnce(&mut ReplicaRecord)) -> Result<(), LogError> {
        let stored = self.record();
        let mut record = stored;
        change(&mut record);
        if record != stored {
            RecordFile { disk: log.disk(), dir: &self.dir, key: (self.topic_id, self.index) }
                .write(&record)?;
            self.publish_record(record);
        }
        Ok(())
    }

    /// Durably requires that the open transactions that have written to this partition are aborted. Call this before offsets are
    /// given up. This blocks.
    ///
    /// # Errors
    /// Fails if the disk does.
    pub fn abort_transactions_before(&self, log: &Log, now: WallMs) -> Result<(), LogError> {
        self.update_record(log, |record| {
            record.aborts_before = Some(now);
            record.lost_end = record.lost_end.map(|lost| LostEnd { is_given_up: true, ..lost });
        })?;
        self.dir.node.has_new_fault.set();
        self.dir.node.abort_due.notify_one();
        Ok(())
    }

    /// Returns whether this is a leader that must not serve yet.
    pub fn is_held(&self) -> bool {
        self.has_lost_end() && self.is_leader() || self.awaits_archive()
    }

    /// Takes over what opening the log or an election has decided.
    pub(crate) fn adopt_record(&self, record: ReplicaRecord, standing: Standing) {
        self.replica_state().standing = standing;
        self.publish_record(record);
    }

    /// Takes over the loss of the replica that this one is elected to replace, if there is one. Call this before `role` applies.
    ///
    /// The record is stored with the step that gives the offsets up. Until then, the metadata shows the election again.
    pub(crate) fn inherit_loss(&self, role: &Role, now: WallMs) {
        if !role.membership.is_recovering {
            return;
        }
        let epoch = role.assignment.leader_epoch;
        let limits = self.view.limits();
        let last_epoch = self.view.epoch_for_offset(limits.end.offset.plus(-1).max(limits.log_start));
        let earlier = last_epoch.filter(|last| *last < epoch).unwrap_or_default();
        let is_marked = last_epoch != Some(epoch) && SkippedEpochs::between(earlier, epoch).for_election;

        let replica = self.describe(Health::SOUND);
        if let Some((record, standing)) =
            replica.on_election(role.membership, is_marked, (epoch, limits.end.offset), now)
        {
            self.adopt_record(record, standing);
        }
    }

    pub(super) fn observe_membership(&self, membership: Membership) {
        let mut state = self.replica_state();
        state.standing = state.standing.observe(membership);
        state.membership = membership;
    }

    fn publish_record(&self, record: ReplicaRecord) {
        self.replica_state().record = record;
        // Commits must be checked before the leader serves again.
        let key = (self.topic_id, self.index);
        match record.aborts_before {
            Some(time) => self.dir.node.pending_aborts().insert(key, (self.topic.clone(), time)),
            None => self.dir.node.pending_aborts().remove(&key),
        };
        self.has_lost_end.store(record.lost_end.is_some(), Ordering::Release);
    }

    fn replica_state(&self) -> MutexGuard<'_, ReplicaState> {
        self.replica_state.lock().unpoisoned()
    }
}
