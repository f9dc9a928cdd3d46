//! Startup of the log directories: locks, reads and validates them, and finds their partitions.
//!
//! **Invariants:**
//! - `meta.properties` is the only auxiliary file that is needed to recover acknowledged records (see
//!   `broker/src/simulation/damaged_files.rs`).
//! - [`LogDirs::open`] writes nothing except the lock files.
//! - [`LogDirs::begin`] is called after the metadata log has been read. It removes the clean-shutdown files
//!   before any partition is modified.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex};

use klamm_cluster::metadata_log::METADATA_DIRECTORY;
use klamm_log::directory::{
    DirectoryKind, LogDirectory, MetaProperties, PartitionDirectory, meta_properties, partition_metadata,
};
use klamm_log::disk::{Disk, DiskMutex};
use klamm_log::{LogError, Reserve};
use klamm_protocol::ids::{DirectoryId, NodeId, TopicId, Uuid};
use klamm_util::ordered::CollectOrdered;
use klamm_util::sync::Poison;
use tokio::sync::Notify;

use super::checkpoints::Checkpoints;
use super::locations::{Location, Locations};
use super::stalls::Stalls;
use super::strays::PendingDeletion;
use super::{Dir, LogDirs, LogDirsError, MetadataDir, Move, PartitionKey, io_error};
use crate::log_dir::flusher::DirFlusher;
use crate::log_dir::{CapState, DirState, NodeState};

/// The entries that a new log directory may already have.
const IGNORABLE_NAMES: [&str; 11] = [
    // The root of a file system, or a directory in a repository that is mounted into a container.
    "lost+found",
    ".DS_Store",
    ".gitignore",
    ".gitkeep",
    ".keep",
    // `klamm serve --secure` writes this before any data.
    ".klamm-secure",
    ".klamm-secure.tmp",
    // The remains of a startup or a formatting that failed or was killed.
    ".lock",
    "bootstrap.checkpoint",
    "bootstrap.checkpoint.tmp",
    "meta.properties.tmp",
];

impl Dir {
    /// Reads the checkpoints of a locked directory.
    fn load(disk: &dyn Disk, directory: LogDirectory, state: Arc<DirState>, was_clean: bool) -> Self {
        Self {
            state,
            was_clean,
            checkpoints: DiskMutex::new(Checkpoints::read(&directory)),
            has_failed: AtomicBool::new(false),
            is_cordoned: AtomicBool::new(false),
            is_failure_reported: AtomicBool::new(false),
            partition_count: AtomicUsize::new(0),
            journal_recovery: DiskMutex::default(),
            file_system: disk.file_system(directory.path()).ok(),
            directory,
        }
    }
}

impl LogDirs {
    /// Locks and reads the log directories, and the metadata log directory if it is not one of them.
    /// `new_uuid` generates the IDs of a new cluster and of new directories.
    pub fn open(
        disk: Arc<dyn Disk>,
        paths: &[PathBuf],
        metadata_path: &Path,
        node: NodeId,
        configured_id: Option<&str>,
        mut new_uuid: impl FnMut() -> Uuid,
    ) -> Result<Self, LogDirsError> {
        let is_metadata_separate = !paths.iter().any(|path| path == metadata_path);
        let mut opened = Vec::with_capacity(paths.len() + 1);
        let mut unusable = Vec::new();
        let separate_metadata = is_metadata_separate.then_some(metadata_path);
        let stalls = Stalls::watch(&*disk, paths.iter().map(PathBuf::as_path).chain(separate_metadata));

        let cluster_id = lock_all(&disk, paths, separate_metadata, metadata_path, &mut opened, &mut unusable)
            .and_then(|()| stored_cluster_id(&*disk, &opened, metadata_path, node));
        let cluster_id = match cluster_id {
            Ok(stored) => choose_cluster_id(stored, configured_id, &mut new_uuid),
            Err(error) => {
                for (directory, _) in opened {
                    directory.release_unused();
                }
                return Err(error);
            }
        };

        // The previous shutdown counts as clean only if every directory has a clean-shutdown file.
        let mut previous_epochs = Vec::new();
        let mut dirs = Vec::with_capacity(opened.len());
        let change_notify = Arc::<Notify>::default();
        let cap_exceeded = Arc::<Notify>::default();
        let node_state = Arc::<NodeState>::default();
        let mut metadata = None;
        let mut unwritten = Vec::new();

        for (directory, properties) in opened {
            let path = directory.path().to_owned();
            let id = match properties.as_ref().and_then(|properties| properties.directory_id) {
                Some(id) => id,
                None => {
                    let id = DirectoryId(new_uuid());
                    let others = properties.map(|properties| properties.others).unwrap_or_default();
                    let cluster_id = cluster_id.clone();
                    let properties =
                        MetaProperties { cluster_id, node_id: node, directory_id: Some(id), others };
                    unwritten.push((path.clone(), properties));
                    id
                }
            };

            let reserve = Arc::new(Reserve::load(disk.clone(), &path));
            if is_metadata_separate && path == metadata_path {
                // Kafka writes no clean-shutdown file here, so the whole log is always checked.
                metadata =
                    Some(MetadataDir { path, id, was_clean: false, reserve, separate: Some(directory) });
                continue;
            }

            let clean = directory.clean_shutdown()?;
            if path == metadata_path {
                let was_clean = clean.is_some();
                let reserve = reserve.clone();
                metadata = Some(MetadataDir { path, id, was_clean, reserve, separate: None });
            }
            previous_epochs.push(clean.map(|clean| clean.broker_epoch));

            let flusher = DirFlusher::new(&*disk, directory.path(), paths.len());
            let cap = CapState::new(cap_exceeded.clone());
            let state = DirState::new(
                directory.path(),
                id,
                change_notify.clone(),
                flusher,
                reserve,
                cap,
                node_state.clone(),
            );
            let was_clean = clean.is_some();
            dirs.push(Dir::load(&*disk, directory, state, was_clean));
        }

        let metadata = metadata.expect("the metadata directory is a log directory or was opened with them");
        let previous_epoch = previous_epochs.iter().copied().min().flatten();
        Ok(Self {
            disk,
            dirs,
            metadata,
            unwritten,
            unusable,
            cluster_id,
            previous_epoch,
            change_notify,
            cap_exceeded,
            node: node_state,
            faulty_logs: Mutex::default(),
            stalls: Mutex::new(stalls),
            locations: Mutex::default(),
            pending_deletions: Mutex::default(),
            renaming: DiskMutex::default(),
            unrecorded: Mutex::default(),
            preferred: Mutex::default(),
            moves: Mutex::default(),
            move_requested: Notify::new(),
            move_source: Mutex::default(),
            to_reopen: Mutex::default(),
            unopened: Mutex::default(),
        })
    }

    /// Durably writes `meta.properties` in new directories, which binds them to this node. One call is
    /// enough.
    pub fn write_properties(&self) -> Result<(), LogDirsError> {
        let write = |(path, properties): &(PathBuf, MetaProperties)| {
            meta_properties::write(&*self.disk, path, properties)
        };
        Ok(self.unwritten.iter().try_for_each(write)?)
    }

    /// Starts using the directories: writes `meta.properties` in new ones, removes the clean-shutdown files
    /// and finds the partitions. `topic_id_for` returns the topic ID that the metadata has for a topic name.
    pub fn begin(&self, topic_id_for: impl Fn(&str) -> Option<TopicId>) -> Result<(), LogDirsError> {
        self.write_properties()?;
        self.load_losses(&self.metadata.path);
        self.states()
            .filter(|dir| dir.path != self.metadata.path)
            .for_each(|dir| self.load_losses(&dir.path));

        let mut scan = DirScan::default();
        for (dir_index, dir) in self.dirs.iter().enumerate() {
            let journal_loaded = dir.load_journal(&*self.disk).map_err(LogDirsError::from);
            match journal_loaded.and_then(|()| self.find_partitions(dir_index, &topic_id_for, &mut scan)) {
                Err(LogDirsError::Log(error @ LogError::Io { .. }))
                    if dir.state.path != self.metadata.path =>
                {
                    dir.state.fail(&error);
                }
                result => result?,
            }
        }

        for (key, marked) in scan.move_sources {
            let has_copy =
                scan.locations.get(&key).is_some_and(|copy| !self.dirs[copy.dir].state.is_offline());
            if has_copy || !self.may_hide_partitions() {
                scan.marked.push(marked);
            } else if let Err(error) = self.keep_marked(&marked) {
                self.record_error(&error);
            }
        }

        // Restart the moves that a shutdown or crash interrupted.
        let unfinished = scan.futures.into_iter().filter(|(key, _)| scan.locations.contains_key(key));
        *self.moves.lock().unpoisoned() = unfinished.map(|(key, to)| (key, Move::to(to))).collect_ordered();
        *self.locations.lock().unpoisoned() = scan.locations;
        // Remove deleted partitions from nearly full disks now, because the logs opened next may need the
        // space.
        let low_on_space = self.dirs_low_on_space();
        let (urgent, marked): (Vec<_>, Vec<_>) =
            scan.marked.into_iter().partition(|pending| low_on_space.contains(&pending.dir_index));
        urgent.iter().try_for_each(|pending| self.remove_marked(pending))?;
        *self.pending_deletions.lock().unpoisoned() = marked;
        Ok(())
    }

    fn find_partitions(
        &self,
        dir_index: usize,
        topic_id_for: &impl Fn(&str) -> Option<TopicId>,
        scan: &mut DirScan,
    ) -> Result<(), LogDirsError> {
        let dir = &self.dirs[dir_index];
        dir.directory.remove_clean_shutdown()?;

        let mut live_count = 0;
        for entry in dir.directory.partitions()? {
            let key = (Arc::from(entry.topic.as_str()), entry.partition);
            match entry.kind {
                _ if entry.name == METADATA_DIRECTORY => {}
                DirectoryKind::Live => {
                    let dir_index = match scan.locations.get(&key) {
                        None => dir_index,
                        Some(earlier) => {
                            let chosen = self.resolve_duplicate(
                                earlier.dir,
                                dir_index,
                                &entry,
                                topic_id_for(&entry.topic),
                            )?;
                            if let Some(unfinished) = chosen.unfinished {
                                scan.futures.insert(key.clone(), unfinished);
                            }
                            chosen.kept
                        }
                    };
                    scan.locations.insert(key, Location { dir: dir_index, topic_id: None });
                    live_count += 1;
                }
                DirectoryKind::Delete => {
                    let topic_id = topic_id_for(&entry.topic);
                    let has_topic = topic_id.is_some() && self.topic_in(dir, &entry.name)? == topic_id;
                    // A crash may have left the deleted topic's offsets, which a new topic of that name must not miss.
                    let are_current = dir.was_clean
                        || topic_id.is_some() && dir.checkpointed_topic(&entry.topic) == topic_id;
                    if !has_topic && !are_current && !scan.locations.contains_key(&key) {
                        dir.remove_offsets(&entry.topic, entry.partition);
                    }
                    let marked = PendingDeletion { dir_index, name: entry.name };
                    if has_topic { scan.move_sources.push((key, marked)) } else { scan.marked.push(marked) }
                }
                DirectoryKind::Future => {
                    let topic_id = self.topic_in(dir, &entry.name)?;
                    dir.directory.remove_partition(&entry.name)?;
                    if topic_id.is_some() && topic_id == topic_id_for(&entry.topic) {
                        scan.futures.insert(key, dir_index);
                    }
                }
                DirectoryKind::Stray => {}
            }
        }

        if live_count > 0 && !dir.was_clean {
            tracing::warn!(
                directory = %dir.state.path.display(), partitions = live_count,
                "the previous shutdown was not clean; recovering every log from its recovery point"
            );
        }
        Ok(())
    }

    /// Resolves a partition name that exists in two directories. The cause is either an earlier topic's files
    /// on a disk that was unavailable, an unfinished move, or a mistake that only an operator can fix.
    fn resolve_duplicate(
        &self,
        first: usize,
        second: usize,
        entry: &PartitionDirectory,
        owner: Option<TopicId>,
    ) -> Result<DuplicateResolution, LogDirsError> {
        let PartitionDirectory { topic, partition, name, .. } = entry;
        let path = |dir_index: usize| self.dirs[dir_index].directory.path().join(name);

        let first_topic = self.topic_in(&self.dirs[first], name)?;
        let second_topic = self.topic_in(&self.dirs[second], name)?;
        let is_other_topic =
            |topic_id: Option<TopicId>| owner.is_none() || topic_id.is_some() && topic_id != owner;
        if is_other_topic(first_topic) || is_other_topic(second_topic) {
            let (kept, discarded) =
                if is_other_topic(first_topic) { (second, first) } else { (first, second) };
            self.set_aside(&self.dirs[discarded], topic, *partition)?;
            return Ok(DuplicateResolution { kept, unfinished: None });
        }

        let first_precedence = self.precedence(&path(first))?;
        let second_precedence = self.precedence(&path(second))?;
        let (kept, discarded, is_unfinished) = match first_precedence.cmp(&second_precedence) {
            Ordering::Greater => (first, second, second_precedence.is_copy()),
            Ordering::Less => (second, first, first_precedence.is_copy()),
            // A failed creation can leave a directory without segments.
            Ordering::Equal if self.has_no_segment(&path(second))? => (first, second, false),
            Ordering::Equal if self.has_no_segment(&path(first))? => (second, first, false),
            Ordering::Equal => {
                return Err(LogDirsError::Duplicate { first: path(first), second: path(second) });
            }
        };

        tracing::warn!(path = %path(discarded).display(), kept = %path(kept).display(), "discarding a partition directory left over from a move");
        let dir = &self.dirs[discarded];
        match (first_topic, second_topic) {
            (Some(TopicId(id)), Some(_)) => {
                // Rename first, so that a partly removed directory is never found under the partition's name.
                let marked = PartitionDirectory::marked_name(topic, *partition, DirectoryKind::Delete, id);
                dir.rename(name, &marked)?;
                dir.remove_offsets(topic, *partition);
                dir.directory.remove_partition(&marked)?;
            }
            _ => self.set_aside(dir, topic, *partition)?,
        }
        Ok(DuplicateResolution { kept, unfinished: is_unfinished.then_some(discarded) })
    }

    fn has_no_segment(&self, dir: &Path) -> Result<bool, LogError> {
        let entries = self.disk.list_dir(dir).map_err(io_error("list", dir))?;
        Ok(!entries.iter().any(|entry| entry.name.ends_with(".log")))
    }

    /// Returns the topic ID that is stored in a partition's directory.
    fn topic_in(&self, dir: &Dir, name: &str) -> Result<Option<TopicId>, LogError> {
        partition_metadata::read_intact(&*self.disk, &dir.directory.path().join(name))
    }
}

/// The choice between two directories that hold the same partition.
struct DuplicateResolution {
    kept: usize,
    /// The target directory of the unfinished move, if that caused the duplicate.
    unfinished: Option<usize>,
}

/// The results of the directory scan in [`LogDirs::begin`].
#[derive(Default)]
struct DirScan {
    locations: Locations,
    /// The unfinished moves, with the index of their target directory.
    futures: BTreeMap<PartitionKey, usize>,
    /// The partition directories that are marked for deletion.
    marked: Vec<PendingDeletion>,
    /// Like `marked`, but of topics that still exist, so that each may be the source of a move.
    move_sources: Vec<(PartitionKey, PendingDeletion)>,
}

type OpenedDir = (LogDirectory, Option<MetaProperties>);

/// Locks every directory. As in Kafka, an unreadable one is offline from the start, unless the node cannot
/// run without it.
fn lock_all(
    disk: &Arc<dyn Disk>,
    paths: &[PathBuf],
    separate_metadata: Option<&Path>,
    metadata_path: &Path,
    opened: &mut Vec<OpenedDir>,
    unusable: &mut Vec<PathBuf>,
) -> Result<(), LogDirsError> {
    let mut failure = None;
    for path in paths.iter().map(PathBuf::as_path).chain(separate_metadata) {
        match lock_one(disk, path) {
            Ok(dir) => opened.push(dir),
            Err(LogDirsError::Log(error @ LogError::Io { .. })) if path != metadata_path => {
                tracing::error!(
                    directory = %path.display(), %error,
                    "cannot read this log directory, so it is offline and the others stay in use; \
                     check the disk, then restart"
                );
                unusable.push(path.to_owned());
                failure.get_or_insert(error);
            }
            Err(error) => return Err(error),
        }
    }
    // A separate metadata log directory holds no partitions, so at least one log directory must be usable.
    match failure {
        Some(error) if unusable.len() == paths.len() => Err(error.into()),
        _ => Ok(()),
    }
}

fn lock_one(disk: &Arc<dyn Disk>, path: &Path) -> Result<OpenedDir, LogDirsError> {
    let is_new = is_absent_or_empty(&**disk, path)?;
    // Check before creating the lock file, so that an unrelated directory is left untouched.
    if !is_new && !disk.exists(&path.join("meta.properties")).map_err(io_error("read", path))? {
        return Err(LogDirsError::Foreign { path: path.to_owned() });
    }
    let directory = LogDirectory::open(disk.clone(), path)?;
    match directory.meta_properties() {
        Ok(properties) => Ok((directory, properties)),
        Err(error) => {
            directory.release_unused();
            Err(error.into())
        }
    }
}
/// Prefers the stored cluster ID to the configured one, and generates one if there is neither.
fn choose_cluster_id(
    stored: Option<String>,
    configured_id: Option<&str>,
    new_uuid: impl FnOnce() -> Uuid,
) -> String {
    let Some(cluster_id) = stored else {
        return configured_id.map_or_else(|| new_uuid().to_string(), str::to_owned);
    };

    if let Some(configured_id) = configured_id.filter(|configured_id| *configured_id != cluster_id) {
        tracing::warn!(
            "CLUSTER_ID is {configured_id}, but the data directory belongs to cluster {cluster_id}; \
             keeping the stored cluster id"
        );
    }
    cluster_id
}

/// Returns the ID of the cluster that all directories belong to, or `None` if all of them are new.
fn stored_cluster_id(
    disk: &dyn Disk,
    opened: &[OpenedDir],
    metadata_path: &Path,
    node: NodeId,
) -> Result<Option<String>, LogDirsError> {
    let first_cluster = opened.iter().find_map(|(directory, properties)| {
        Some((directory.path().to_owned(), properties.as_ref()?.cluster_id.clone()))
    });
    for (directory, properties) in opened {
        let Some(properties) = properties else { continue };
        let path = directory.path().to_owned();
        if properties.node_id != node {
            return Err(LogDirsError::OtherNode { path, found: properties.node_id, expected: node });
        }
        if let Some((first, expected)) = first_cluster.clone().filter(|(_, id)| *id != properties.cluster_id)
        {
            let found = properties.cluster_id.clone();
            return Err(LogDirsError::OtherCluster { path, found, first, expected });
        }
    }
    check_metadata_exists(disk, metadata_path, opened.iter().map(|(directory, _)| directory))?;
    Ok(first_cluster.map(|(_, id)| id))
}

/// Fails if partitions exist but the metadata log does not. Their topics would be unknown, and a new cluster
/// must not be bootstrapped on top of them.
fn check_metadata_exists<'a>(
    disk: &dyn Disk,
    metadata_path: &Path,
    mut dirs: impl Iterator<Item = &'a LogDirectory>,
) -> Result<(), LogDirsError> {
    let metadata = metadata_path.join(METADATA_DIRECTORY);
    // A node that sets its metadata log aside may crash before it has created the new one.
    let names = disk.list_dir(metadata_path).map_err(io_error("read", metadata_path))?;
    let is_set_aside = |name: &str| name.starts_with(METADATA_DIRECTORY) && name.ends_with("-stray");
    if names.iter().any(|entry| entry.name == METADATA_DIRECTORY || is_set_aside(&entry.name)) {
        return Ok(());
    }
    dirs.try_for_each(|dir| {
        let entries = dir.partitions()?;
        match entries.iter().find(|entry| entry.kind == DirectoryKind::Live) {
            None => Ok(()),
            Some(orphan) => {
                let orphan = dir.path().join(&orphan.name);
                Err(LogDirsError::NoMetadata { metadata: metadata.clone(), orphan })
            }
        }
    })
}

fn is_absent_or_empty(disk: &dyn Disk, path: &Path) -> Result<bool, LogDirsError> {
    match disk.list_dir(path) {
        Ok(entries) => Ok(entries.iter().all(|entry| IGNORABLE_NAMES.contains(&entry.name.as_str()))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(io_error("read", path)(error).into()),
    }
}
