//! Moves partitions between log directories (KIP-113).
//!
//! The log is copied into a `-future` directory while the partition keeps accepting writes. When the copy has
//! nearly caught up, the log is closed, the remainder is copied, and the copy is renamed to the partition's
//! name. The source is then renamed for deletion. While both have the partition's name, a flag file in the
//! copy makes the source authoritative, even across a restart. If the copy then fails to open, the source takes
//! its name back.
//!
//! **Invariants:**
//! - At every moment, one directory holds all acknowledged records, and startup finds that directory.
//! - Nothing is appended to a copy while the source might still be authoritative.
//! - The completion of a move and a deletion never remove a partition's files concurrently.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard};

use klamm_host::Host;
use klamm_log::directory::{DirectoryKind, PartitionDirectory};
use klamm_log::{FlagFile, Log, LogCopy, LogError};
use klamm_protocol::ids::{PartitionIndex, TopicId, Uuid};
use klamm_util::sync::Poison;

use super::locations::Precedence;
use super::{LogDirs, PendingDeletion, io_error};
use crate::log_dir::DirState;
use crate::partition::Partition;

/// A flag file in a partition directory that is a copy. The source is authoritative as long as it exists.
const COPY_FLAG: &str = "klamm-copy";
/// A flag file in a partition directory that is authoritative even though its source or an earlier copy may still exist
/// on a failed disk. The file contains the number of times this has happened; an empty file means once.
const MOVED_FLAG: &str = "klamm-moved-here";

/// A topic name and a partition index.
pub type PartitionKey = (Arc<str>, PartitionIndex);

/// A requested move of a partition to another log directory.
pub struct Move {
    to: usize,
    is_cancelled: AtomicBool,
    /// The number of bytes copied to the target directory so far.
    pub copied_bytes: AtomicU64,
}

impl Move {
    pub(super) fn to(to: usize) -> Arc<Self> {
        Arc::new(Self { to, is_cancelled: AtomicBool::new(false), copied_bytes: AtomicU64::new(0) })
    }

    /// Returns true if the move has been cancelled.
    pub fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::Relaxed)
    }
}

/// The reason why a move request is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveRejection {
    /// The path is not in `log.dirs`.
    NoSuchDirectory,
    /// The directory accepts no new partitions.
    Cordoned,
    /// The directory is offline.
    Offline,
}

impl Precedence {
    /// Returns true for the target of an unfinished move.
    pub(super) fn is_copy(self) -> bool {
        !self.is_original
    }
}

/// The source of a completed move, until its copy has been opened.
pub(super) struct MoveSource {
    partition: Arc<Partition>,
    marked: PendingDeletion,
    stale_source_count: u32,
}

/// The location of a copy in progress: its log directory and the name of its `-future` directory.
pub struct FutureReplica {
    dir_index: usize,
    name: String,
}

impl LogDirs {
    /// Resolves the path in a client's request to the index of the target log directory.
    pub fn move_target(&self, path: &str) -> Result<usize, MoveRejection> {
        let path = Path::new(path);
        let is_named = |dir: &Path| dir == path || std::path::absolute(dir).is_ok_and(|dir| dir == path);
        let Some(to) = self.dirs.iter().position(|dir| is_named(&dir.state.path)) else {
            let is_unusable = self.unusable.iter().any(|unusable| is_named(unusable));
            return Err(if is_unusable { MoveRejection::Offline } else { MoveRejection::NoSuchDirectory });
        };
        let dir = &self.dirs[to];
        if dir.is_cordoned.load(Ordering::Relaxed) {
            Err(MoveRejection::Cordoned)
        } else if dir.state.is_offline() {
            Err(MoveRejection::Offline)
        } else {
            Ok(to)
        }
    }

    /// Requests a move, cancelling any earlier move of the partition to another directory. No move is started
    /// if the partition is already in the target directory.
    pub fn request_move(&self, partition: &Partition, to: usize) {
        let key = (partition.topic.clone(), partition.index);
        let mut moves = self.moves.lock().unpoisoned();
        if moves.get(&key).is_some_and(|earlier| earlier.to == to) {
            return;
        }
        if let Some(earlier) = moves.remove(&key) {
            earlier.is_cancelled.store(true, Ordering::Relaxed);
        }
        if partition.dir().id != self.dirs[to].state.id {
            moves.insert(key, Move::to(to));
            self.move_requested.notify_one();
        }
    }

    /// Waits until a move may have been requested. A request made since the last call returns immediately.
    pub async fn move_requested(&self) {
        self.move_requested.notified().await;
    }

    /// Returns one of the pending moves.
    pub fn next_move(&self) -> Option<(PartitionKey, Arc<Move>)> {
        let moves = self.moves.lock().unpoisoned();
        moves.iter().next().map(|(key, requested)| (key.clone(), requested.clone()))
    }

    /// Removes a move that has ended, whether or not it succeeded.
    pub fn end_move(&self, key: &PartitionKey, ended: &Arc<Move>) {
        let mut moves = self.moves.lock().unpoisoned();
        if moves.get(key).is_some_and(|current| Arc::ptr_eq(current, ended)) {
            moves.remove(key);
        }
    }

    /// Cancels the move of a partition that was deleted, or whose name now belongs to another topic.
    pub(super) fn cancel_move(&self, key: &PartitionKey) {
        if let Some(ended) = self.moves.lock().unpoisoned().remove(key) {
            ended.is_cancelled.store(true, Ordering::Relaxed);
        }
    }

    /// Returns the target directory of a partition's pending move, and the number of bytes copied so far.
    pub fn moving_to(&self, topic: &Arc<str>, index: PartitionIndex) -> Option<(&Path, u64)> {
        let requested = self.moves.lock().unpoisoned().get(&(topic.clone(), index)).cloned()?;
        Some((&self.dirs[requested.to].state.path, requested.copied_bytes.load(Ordering::Relaxed)))
    }

    /// Returns the target directory of a move.
    pub fn target_dir(&self, requested: &Move) -> &Arc<DirState> {
        &self.dirs[requested.to].state
    }

    /// Starts the copy. `unique_id` distinguishes its directory from those of other moves.
    pub fn begin_copy(
        &self,
        partition: &Partition,
        requested: &Move,
        unique_id: Uuid,
    ) -> Result<(LogCopy, FutureReplica), LogError> {
        if self.dirs[requested.to].directory.ignores_case() {
            let locations = self.locations.lock().unpoisoned();
            self.check_case_collision(&locations, &partition.topic, partition.index)?;
        }

        let name = PartitionDirectory::marked_name(
            &partition.topic,
            partition.index,
            DirectoryKind::Future,
            unique_id,
        );
        let from =
            partition.dir().path.join(PartitionDirectory::live_name(&partition.topic, partition.index));
        let to = self.dirs[requested.to].directory.path().join(&name);
        let future = FutureReplica { dir_index: requested.to, name };
        match LogCopy::begin(self.disk.clone(), &from, &to, partition.topic_id) {
            Ok(copy) => Ok((copy, future)),
            Err(error) => {
                self.drop_copy(&future);
                Err(error)
            }
        }
    }

    /// Removes a copy that is no longer needed.
    pub fn drop_copy(&self, future: &FutureReplica) {
        if let Err(error) = self.dirs[future.dir_index].directory.remove_partition(&future.name) {
            tracing::warn!(%error, "cannot remove an unfinished partition copy; the next startup will try again");
        }
    }

    /// Closes the log, copies the remainder, and renames the copy to the partition's name.
    ///
    /// Returns the source directory, which is marked for deletion, or `None` if the partition was deleted in
    /// the meantime. After an error, the partition is still in the source directory.
    pub fn complete_move(
        &self,
        host: &Host,
        partition: &Arc<Partition>,
        log: Box<Log>,
        copy: LogCopy,
        future: &FutureReplica,
        unique_id: Uuid,
    ) -> Result<Option<PendingDeletion>, LogError> {
        let _guard = self.renaming.lock().unpoisoned();
        let Some(from) = self.partition_dir_index(partition) else {
            self.drop_copy(future);
            return Ok(None);
        };
        let source = &self.dirs[from];
        let target = &self.dirs[future.dir_index];

        // If the move fails, the log is reopened with the source's entries. A DeleteRecords request may not
        // have reached them yet.
        source.record_log_start(partition);
        log.close()?;
        // After a crash, the source's journal would also be restored to the log in its new place.
        source.state.remove_copies(host, partition.topic_id, partition.index)?;
        copy.finish(&partition.view)?;
        // Whichever directory opens the log next removes the other one's record.
        self.record_file(target, (partition.topic_id, partition.index)).write(&partition.record())?;

        let live = PartitionDirectory::live_name(&partition.topic, partition.index);
        let old = source.directory.path().join(&live);
        let new = target.directory.path().join(&live);
        if self.disk.exists(&new).map_err(io_error("stat", &new))? {
            // This is a leftover from an earlier topic or from a failed move.
            self.set_aside(target, &partition.topic, partition.index)?;
        }

        target.checkpoint_moved_partition(partition)?;
        self.remove_copy_flag(&old)?;
        let stale_source_count = self.outrank_leftovers(from, &live)?;
        self.mark_copy(&target.directory.path().join(&future.name), stale_source_count)?;

        if let Err(error) = target.rename(&future.name, &live) {
            target.state.record_error(&error);
            self.revert_rename(future, &live);
            return Err(error);
        }

        // A failed sync is reported only once, so one on another thread may have lost the copy's directory entry
        // although every sync of this move succeeded.
        if target.state.is_offline() {
            self.revert_rename(future, &live);
            let reason = "its log directory failed during the move".to_owned();
            return Err(LogError::Poisoned { path: new, reason });
        }

        let name = PartitionDirectory::marked_name(
            &partition.topic,
            partition.index,
            DirectoryKind::Delete,
            unique_id,
        );
        let source_renamed = source.rename(&live, &name);
        if let Err(error) = &source_renamed {
            if !error.is_disk_failure() && self.disk.exists(&old).map_err(io_error("stat", &old))? {
                self.revert_rename(future, &live);
                return source_renamed.map(|()| None);
            }
            // The source's name is unknown until its disk is readable again, so the copy is authoritative
            // from here on.
            source.state.fail(error);
            self.write_flag(&new, MOVED_FLAG, &(stale_source_count + 1).to_string())?;
        }

        self.set_location(partition, future.dir_index);
        target.partition_count.fetch_add(1, Ordering::Relaxed);
        source.partition_count.fetch_sub(1, Ordering::Relaxed);
        source.remove_offsets(&partition.topic, partition.index);
        if let Err(error) = self.remove_copy_flag(&new) {
            target.state.record_error(&error);
        }
        if source_renamed.is_err() {
            return Ok(None);
        }

        let marked = PendingDeletion { dir_index: from, name };
        let kept = MoveSource { partition: partition.clone(), marked: marked.clone(), stale_source_count };
        *self.move_source() = Some(kept);
        Ok(Some(marked))
    }

    /// Makes the partition `live` in the directory `from` take precedence over any copy that a failed move has left behind,
    /// and returns the count in its flag. After a crash, that copy and the next would otherwise look the same.
    fn outrank_leftovers(&self, from: usize, live: &str) -> Result<u32, LogError> {
        let path = |dir_index: usize| self.dirs[dir_index].directory.path().join(live);
        let mut others = (0..self.dirs.len()).filter(|dir_index| *dir_index != from);
        let mut count = self.precedence(&path(from))?.stale_source_count;
        if self.may_hide_partitions() || others.any(|other| self.disk.exists(&path(other)).unwrap_or(true)) {
            count += 1;
            self.write_flag(&path(from), MOVED_FLAG, &count.to_string())?;
        }
        Ok(count)
    }

    /// Takes the source of this partition's move. It can be restored only as long as the copy has never been open.
    pub(super) fn take_move_source(&self, topic: TopicId, index: PartitionIndex) -> Option<MoveSource> {
        self.move_source()
            .take_if(|source| source.partition.topic_id == topic && source.partition.index == index)
    }

    fn move_source(&self) -> MutexGuard<'_, Option<MoveSource>> {
        self.move_source.lock().unpoisoned()
    }

    /// Makes the source of a move authoritative again.
    pub(super) fn undo_move(&self, moved: &MoveSource) -> Result<(), LogError> {
        let MoveSource { partition, marked, stale_source_count } = moved;
        let _guard = self.renaming.lock().unpoisoned();
        let Some(to) = self.partition_dir_index(partition) else { return Ok(()) };
        let source = &self.dirs[marked.dir_index];

        // The copy keeps the partition's name until the next startup, so the source needs a higher precedence.
        self.write_flag(
            &source.directory.path().join(&marked.name),
            MOVED_FLAG,
            &(stale_source_count + 1).to_string(),
        )?;
        // The attempt to open the copy has removed the source's record.
        self.record_file(source, (partition.topic_id, partition.index)).write(&partition.record())?;
        source.checkpoint_moved_partition(partition)?;
        let renamed =
            source.rename(&marked.name, &PartitionDirectory::live_name(&partition.topic, partition.index));
        if renamed.as_ref().is_err_and(|error| !error.is_disk_failure()) {
            return renamed;
        }

        // After a disk failure the rename may still have happened, so the copy must never be used.
        self.set_location(partition, marked.dir_index);
        source.partition_count.fetch_add(1, Ordering::Relaxed);
        self.dirs[to].partition_count.fetch_sub(1, Ordering::Relaxed);
        renamed
    }

    /// Removes the source of a completed move. If the copy is not in service, the source is set aside instead.
    pub fn release_move_source(
        &self,
        partition: &Partition,
        marked: &PendingDeletion,
        is_copy_offline: bool,
    ) -> Result<(), LogError> {
        self.move_source().take();
        match self.partition_dir_index(partition) {
            Some(dir_index) if dir_index == marked.dir_index => Ok(()),
            Some(_) if is_copy_offline => self.keep_marked(marked),
            _ => self.remove_marked(marked),
        }
    }

    /// Reverts the renaming of the copy. If that fails, the copy still has lower precedence than the source.
    fn revert_rename(&self, future: &FutureReplica, live: &str) {
        let target = &self.dirs[future.dir_index];
        let is_named = self.disk.exists(&target.directory.path().join(live)).unwrap_or(false);
        if is_named
            && !target.state.is_offline()
            && let Err(error) = target.rename(live, &future.name)
        {
            target.state.record_error(&error);
            tracing::warn!(%error, "cannot rename an unfinished partition copy back; the next startup will remove it");
        }
    }

    fn set_location(&self, partition: &Partition, dir_index: usize) {
        let mut locations = self.locations.lock().unpoisoned();
        if let Some(location) = locations.get_mut(&(partition.topic.clone(), partition.index)) {
            location.dir = dir_index;
        }
    }

    /// Queues a closed partition for the metadata applier to reopen in its current directory.
    pub fn reopen(&self, topic: TopicId, index: PartitionIndex) {
        self.to_reopen.lock().unpoisoned().push((topic, index));
    }

    /// Takes the partitions that are queued for reopening. Each is returned only once.
    pub fn take_to_reopen(&self) -> Vec<(TopicId, PartitionIndex)> {
        std::mem::take(&mut self.to_reopen.lock().unpoisoned())
    }

    /// Reads the precedence from the flag files in a partition's directory.
    pub(super) fn precedence(&self, dir: &Path) -> Result<Precedence, LogError> {
        let is_original = FlagFile::new(&*self.disk, dir, COPY_FLAG).read()?.is_none();
        let moved = FlagFile::new(&*self.disk, dir, MOVED_FLAG).read()?;
        let stale_source_count = moved.map_or(0, |text| text.parse().unwrap_or(1));
        Ok(Precedence { stale_source_count, is_original })
    }

    fn mark_copy(&self, dir: &Path, stale_source_count: u32) -> Result<(), LogError> {
        if stale_source_count > 0 {
            self.write_flag(dir, MOVED_FLAG, &stale_source_count.to_string())?;
        }
        self.write_flag(dir, COPY_FLAG, "")
    }

    fn write_flag(&self, dir: &Path, flag: &str, text: &str) -> Result<(), LogError> {
        FlagFile::new(&*self.disk, dir, flag).write(text)
    }

    /// Removes the copy flag once the source is gone.
    pub(super) fn remove_copy_flag(&self, dir: &Path) -> Result<(), LogError> {
        FlagFile::new(&*self.disk, dir, COPY_FLAG).remove()
    }

    /// Returns true if the error concerns the files of a deleted partition. Such an error is not a disk
    /// failure.
    pub fn is_caused_by_deletion(&self, partition: &Partition, error: &LogError) -> bool {
        let partition_path =
            partition.dir().path.join(PartitionDirectory::live_name(&partition.topic, partition.index));
        self.partition_dir_index(partition).is_none()
            && matches!(error, LogError::Io { path, .. } if path.starts_with(partition_path))
    }

    /// Reports an error to the directory that contains the affected file, which goes offline on a disk
    /// failure.
    pub fn record_error(&self, error: &LogError) {
        let (LogError::Io { path, .. } | LogError::Poisoned { path, .. }) = error else { return };
        if let Some(dir) = self.dirs.iter().find(|dir| path.starts_with(&dir.state.path)) {
            dir.state.record_error(error);
        }
    }
}
