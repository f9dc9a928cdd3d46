//! Moving partitions from one log directory to another (KIP-113).
//!
//! A copy grows in a `-future` directory while the partition is written. When it has nearly caught up the log is
//! closed, the rest is copied, and the copy takes the partition's name; then the old directory loses it. While both have
//! it the old one counts, also at a start: a mark in the copy says so.
//!
//! **Invariants:** at every moment one directory holds all that was acknowledged, and a start finds it; nothing is
//! appended to a copy as long as the old directory might still count; a partition's files are not taken away by the end
//! of a move and by a deletion at once.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use klamm_log::directory::{DirectoryKind, PartitionDirectory};
use klamm_log::{Log, LogCopy, LogError};
use klamm_protocol::ids::{PartitionIndex, TopicId, Uuid};

use super::{LogDirs, Marked, io_error};
use crate::log_dir::DirState;
use crate::partition::Partition;

/// In a partition's directory: a copy of another one, which counts as long as it is there.
const COPY_MARK: &str = "klamm-copy";
/// In a partition's directory: it counts although the one that it came from may still be there, whose disk has failed.
/// Holds how often that has happened; nothing is once.
const MOVED_MARK: &str = "klamm-moved-here";
const MARK_BYTES_MAX: u64 = 20;

/// A topic's name and a partition.
pub type PartitionKey = (Arc<str>, PartitionIndex);

/// A move that was asked for.
pub struct Move {
    to: usize,
    is_cancelled: AtomicBool,
    /// How much of it lies in the new directory.
    pub copied_bytes: AtomicU64,
}

impl Move {
    pub(super) fn to(to: usize) -> Arc<Self> {
        Arc::new(Self { to, is_cancelled: AtomicBool::new(false), copied_bytes: AtomicU64::new(0) })
    }

    /// Asked for no more.
    pub fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::Relaxed)
    }
}

/// Why a move is not begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveRefused {
    /// Not one of `log.dirs`.
    NoSuchDirectory,
    /// It takes no new partitions.
    Cordoned,
    /// The directory is offline.
    Offline,
}

/// Of several directories with one partition the one with the greatest precedence counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Precedence {
    /// How many directories it was moved from that may still be there.
    left_behind: u32,
    is_original: bool,
}

impl Precedence {
    /// It was on its way to take the other one's place.
    pub(super) fn is_copy(self) -> bool {
        !self.is_original
    }
}

/// A copy on its way: its directory's name, and where.
pub struct Future {
    place: usize,
    name: String,
}

impl LogDirs {
    /// The directory that a client means.
    pub fn move_target(&self, path: &str) -> Result<usize, MoveRefused> {
        let path = Path::new(path);
        let Some(to) = self.dirs.iter().position(|dir| dir.state.path == path) else {
            let is_unusable = self.unusable.iter().any(|unusable| unusable == path);
            return Err(if is_unusable { MoveRefused::Offline } else { MoveRefused::NoSuchDirectory });
        };
        let dir = &self.dirs[to];
        if dir.is_cordoned.load(Ordering::Relaxed) {
            Err(MoveRefused::Cordoned)
        } else if dir.state.is_offline() {
            Err(MoveRefused::Offline)
        } else {
            Ok(to)
        }
    }

    /// Asks for a move; takes an earlier one of the partition back. Nothing to do if it lies there.
    pub fn request_move(&self, partition: &Partition, to: usize) {
        let key = (partition.topic.clone(), partition.index);
        let mut moves = self.moves.lock().expect("nothing panics in here");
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

    /// Returns when a move may have been asked for since it last returned.
    pub async fn move_requested(&self) {
        self.move_requested.notified().await;
    }

    /// One of the moves that are asked for.
    pub fn next_move(&self) -> Option<(PartitionKey, Arc<Move>)> {
        let moves = self.moves.lock().expect("nothing panics in here");
        moves.iter().next().map(|(key, wanted)| (key.clone(), wanted.clone()))
    }

    /// The move is over, whatever became of it.
    pub fn end_move(&self, key: &PartitionKey, ended: &Arc<Move>) {
        let mut moves = self.moves.lock().expect("nothing panics in here");
        if moves.get(key).is_some_and(|one| Arc::ptr_eq(one, ended)) {
            moves.remove(key);
        }
    }

    /// The partition was deleted, or all that is known of its name is another's.
    pub(super) fn cancel_move(&self, key: &PartitionKey) {
        if let Some(ended) = self.moves.lock().expect("nothing panics in here").remove(key) {
            ended.is_cancelled.store(true, Ordering::Relaxed);
        }
    }

    /// Where a partition is on its way to, and how much of it is there.
    pub fn moving_to(&self, topic: &Arc<str>, index: PartitionIndex) -> Option<(&Path, u64)> {
        let wanted =
            self.moves.lock().expect("nothing panics in here").get(&(topic.clone(), index)).cloned()?;
        Some((&self.dirs[wanted.to].state.path, wanted.copied_bytes.load(Ordering::Relaxed)))
    }

    /// Where a move leads.
    pub fn target_of(&self, wanted: &Move) -> &Arc<DirState> {
        &self.dirs[wanted.to].state
    }

    /// Begins the copy. `mark` tells its directory from those of other moves.
    pub fn begin_copy(
        &self,
        partition: &Partition,
        wanted: &Move,
        mark: Uuid,
    ) -> Result<(LogCopy, Future), LogError> {
        let name =
            PartitionDirectory::marked_name(&partition.topic, partition.index, DirectoryKind::Future, mark);
        let from =
            partition.dir().path.join(PartitionDirectory::live_name(&partition.topic, partition.index));
        let to = self.dirs[wanted.to].directory.path().join(&name);
        let future = Future { place: wanted.to, name };
        match LogCopy::begin(self.disk.clone(), &from, &to, partition.topic_id) {
            Ok(copy) => Ok((copy, future)),
            Err(error) => {
                self.drop_copy(&future);
                Err(error)
            }
        }
    }

    /// Removes a copy that is not wanted any more.
    pub fn drop_copy(&self, future: &Future) {
        if let Err(error) = self.dirs[future.place].directory.remove_partition(&future.name) {
            tracing::warn!(%error, "cannot remove an unfinished copy; the next start tries again");
        }
    }

    /// Closes the log, copies the rest, and gives the copy the partition's name. What is left of the old
    /// directory is returned; nothing if the partition was deleted meanwhile. After an error it still lies where it was.
    pub fn complete_move(
        &self,
        partition: &Partition,
        log: Box<Log>,
        copy: LogCopy,
        future: &Future,
        mark: Uuid,
    ) -> Result<Option<Marked>, LogError> {
        let _turn = self.renaming.lock().expect("nothing panics in here");
        let Some(from) = self.place_of(partition) else {
            self.drop_copy(future);
            return Ok(None);
        };
        let (source, target) = (&self.dirs[from], &self.dirs[future.place]);
        log.close()?;
        copy.finish(&partition.view)?;
        let live = PartitionDirectory::live_name(&partition.topic, partition.index);
        let (old, new) = (source.directory.path().join(&live), target.directory.path().join(&live));
        if self.disk.exists(&new).map_err(io_error("look at", &new))? {
            // What is left of an earlier topic, or of a move that failed.
            self.set_aside(target, &partition.topic, partition.index)?;
        }
        target.note_arrival(partition)?;
        self.remove_copy_mark(&old)?;
        let left_behind = self.precedence(&old)?.left_behind;
        self.mark_copy(&target.directory.path().join(&future.name), left_behind)?;
        if let Err(error) = target.rename(&future.name, &live) {
            target.state.note(&error);
            self.take_back(future, &live);
            return Err(error);
        }
        let name =
            PartitionDirectory::marked_name(&partition.topic, partition.index, DirectoryKind::Delete, mark);
        let left = source.rename(&live, &name);
        if let Err(error) = &left {
            if !error.is_disk_failure() && self.disk.exists(&old).map_err(io_error("look at", &old))? {
                self.take_back(future, &live);
                return left.map(|()| None);
            }
            // Nobody knows which name it will have once it can be read again: from here on the copy counts.
            source.state.fail(error);
            self.write_mark(&new, MOVED_MARK, &(left_behind + 1).to_string())?;
        }
        self.settle(partition, future.place);
        target.partition_count.fetch_add(1, Ordering::Relaxed);
        source.partition_count.fetch_sub(1, Ordering::Relaxed);
        source.forget_offsets(&partition.topic, partition.index);
        if let Err(error) = self.remove_copy_mark(&new) {
            target.state.note(&error);
        }
        Ok(left.is_ok().then_some(Marked { place: from, name }))
    }

    /// The copy has the partition's name and shall not: it counts less than the old directory in any case.
    fn take_back(&self, future: &Future, live: &str) {
        let target = &self.dirs[future.place];
        let is_named = self.disk.exists(&target.directory.path().join(live)).unwrap_or(false);
        if is_named
            && !target.state.is_offline()
            && let Err(error) = target.rename(live, &future.name)
        {
            target.state.note(&error);
            tracing::warn!(%error, "an unfinished copy keeps the partition's name; the next start removes it");
        }
    }

    fn settle(&self, partition: &Partition, place: usize) {
        let mut places = self.places.lock().expect("nothing panics in here");
        if let Some(known) = places.get_mut(&(partition.topic.clone(), partition.index)) {
            known.dir = place;
        }
    }

    /// A closed partition that the applier shall open again, wherever it lies now.
    pub fn reopen(&self, topic: TopicId, index: PartitionIndex) {
        self.to_reopen.lock().expect("nothing panics in here").push((topic, index));
    }

    /// What is to be opened again; each is given once.
    pub fn take_to_reopen(&self) -> Vec<(TopicId, PartitionIndex)> {
        std::mem::take(&mut self.to_reopen.lock().expect("nothing panics in here"))
    }

    /// What the marks in a partition's directory say.
    pub(super) fn precedence(&self, dir: &Path) -> Result<Precedence, LogError> {
        let (copy, moved) = (dir.join(COPY_MARK), dir.join(MOVED_MARK));
        let is_original = !self.disk.exists(&copy).map_err(io_error("look at", &copy))?;
        let left_behind = match self.disk.read_file(&moved, MARK_BYTES_MAX) {
            Ok(text) => String::from_utf8_lossy(&text).trim().parse().unwrap_or(1),
            Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
            Err(error) => return Err(io_error("read", &moved)(error)),
        };
        Ok(Precedence { left_behind, is_original })
    }

    fn mark_copy(&self, dir: &Path, left_behind: u32) -> Result<(), LogError> {
        if left_behind > 0 {
            self.write_mark(dir, MOVED_MARK, &left_behind.to_string())?;
        }
        self.write_mark(dir, COPY_MARK, "")
    }

    fn write_mark(&self, dir: &Path, mark: &str, text: &str) -> Result<(), LogError> {
        let path = dir.join(mark);
        self.disk.write_file_atomically(&path, text.as_bytes()).map_err(io_error("write", &path))
    }

    /// What it was copied from is gone.
    pub(super) fn remove_copy_mark(&self, dir: &Path) -> Result<(), LogError> {
        let path = dir.join(COPY_MARK);
        match self.disk.remove_file(&path) {
            Ok(()) => self.disk.sync_dir(dir).map_err(io_error("sync", dir)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(io_error("remove", &path)(error)),
        }
    }

    /// True for an error about the files of a partition that was deleted: they went away, and no disk is to blame.
    pub fn is_of_deleted(&self, partition: &Partition, error: &LogError) -> bool {
        let of_files =
            partition.dir().path.join(PartitionDirectory::live_name(&partition.topic, partition.index));
        self.place_of(partition).is_none()
            && matches!(error, LogError::Io { path, .. } if path.starts_with(of_files))
    }

    /// Takes the directory offline whose file an error is about.
    pub fn note_error(&self, error: &LogError) {
        let (LogError::Io { path, .. } | LogError::Poisoned { path, .. }) = error else { return };
        if let Some(dir) = self.dirs.iter().find(|dir| path.starts_with(&dir.state.path)) {
            dir.state.note(error);
        }
    }
}
