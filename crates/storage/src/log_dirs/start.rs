//! Startup of the log directories: locks, reads and validates them, and finds their partitions.
//!
//! **Invariants:**
//! - `meta.properties` is the only auxiliary file that is needed to recover acknowledged records (see
//!   `broker/src/simulation/damaged_files.rs`).
//! - [`LogDirs::open`] writes nothing except the lock files.
//! - [`LogDirs::begin`] is called after the metadata log has been read. It removes the clean-shutdown markers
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
use klamm_protocol::ordered::CollectOrdered;
use tokio::sync::Notify;

use super::checkpoints::Checkpoints;
use super::places::{Place, Places};
use super::strays::Marked;
use super::{Dir, LogDirs, LogDirsError, MetadataDir, Move, PartitionKey, io_error};
use crate::log_dir::DirState;
use crate::log_dir::flusher::DirFlusher;

impl LogDirs {
    /// Locks and reads the log directories, and the metadata log directory if it is not one of them.
    /// `new_uuid` generates the ids of a new cluster and of new directories.
    pub fn open(
        disk: Arc<dyn Disk>,
        paths: &[PathBuf],
        metadata_path: &Path,
        node: NodeId,
        wanted: Option<&str>,
        mut draw: impl FnMut() -> Uuid,
    ) -> Result<Self, LogDirsError> {
        let is_own = !paths.iter().any(|path| path == metadata_path);
        let mut opened = Vec::with_capacity(paths.len() + 1);
        let mut unusable = Vec::new();
        let own = is_own.then_some(metadata_path);
        let cluster_id = lock_all(&disk, paths, own, metadata_path, &mut opened, &mut unusable)
            .and_then(|()| cluster_of(&*disk, &opened, metadata_path, node));
        let cluster_id = match cluster_id {
            Ok(Some(cluster_id)) => {
                if let Some(wanted) = wanted.filter(|wanted| *wanted != cluster_id) {
                    tracing::warn!(
                        "CLUSTER_ID is {wanted}, but the data directory belongs to cluster \
                         {cluster_id}; keeping the stored cluster id"
                    );
                }
                cluster_id
            }
            Ok(None) => wanted.map_or_else(|| draw().to_string(), str::to_owned),
            Err(error) => {
                opened.into_iter().for_each(|(directory, _)| directory.leave());
                return Err(error);
            }
        };
        // The previous shutdown counts as clean only if every directory has a clean-shutdown marker.
        let mut previous_epochs = Vec::new();
        let mut dirs = Vec::with_capacity(opened.len());
        let watch = Arc::<Notify>::default();
        let mut metadata = None;
        let mut unwritten = Vec::new();
        for (directory, properties) in opened {
            let path = directory.path().to_owned();
            let id = match properties.as_ref().and_then(|properties| properties.directory_id) {
                Some(id) => id,
                None => {
                    let id = DirectoryId(draw());
                    let others = properties.map(|properties| properties.others).unwrap_or_default();
                    let cluster_id = cluster_id.clone();
                    let properties =
                        MetaProperties { cluster_id, node_id: node, directory_id: Some(id), others };
                    unwritten.push((path.clone(), properties));
                    id
                }
            };
            let reserve = Arc::new(Reserve::find(disk.clone(), &path));
            if is_own && path == metadata_path {
                // Kafka writes no clean-shutdown marker here, so the whole log is always checked.
                metadata = Some(MetadataDir { path, id, was_clean: false, reserve, own: Some(directory) });
                continue;
            }
            let clean = directory.clean_shutdown()?;
            if path == metadata_path {
                let was_clean = clean.is_some();
                let reserve = reserve.clone();
                metadata = Some(MetadataDir { path, id, was_clean, reserve, own: None });
            }
            previous_epochs.push(clean.map(|clean| clean.broker_epoch));
            dirs.push(Dir {
                state: DirState::new(
                    directory.path(),
                    id,
                    watch.clone(),
                    DirFlusher::new(&*disk, directory.path()),
                    reserve,
                ),
                was_clean: clean.is_some(),
                checkpoints: DiskMutex::new(Checkpoints::read(&directory)),
                has_failed: AtomicBool::new(false),
                is_cordoned: AtomicBool::new(false),
                is_told: AtomicBool::new(false),
                partition_count: AtomicUsize::new(0),
                copies: DiskMutex::default(),
                file_system: disk.file_system(directory.path()).ok(),
                directory,
            });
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
            watch,
            places: Mutex::default(),
            marked: Mutex::default(),
            renaming: DiskMutex::default(),
            unrecorded: Mutex::default(),
            moves: Mutex::default(),
            move_requested: Notify::new(),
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

    /// Starts using the directories: writes `meta.properties` in new ones, removes the clean-shutdown markers
    /// and finds the partitions. `owner_of` returns the topic id that the metadata has for a topic name.
    pub fn begin(&self, owner_of: impl Fn(&str) -> Option<TopicId>) -> Result<(), LogDirsError> {
        self.write_properties()?;
        let mut found = Found::default();
        for (place, dir) in self.dirs.iter().enumerate() {
            let copies = dir.find_copies(&*self.disk).map_err(LogDirsError::from);
            match copies.and_then(|()| self.find_partitions(place, &owner_of, &mut found)) {
                Err(LogDirsError::Log(error @ LogError::Io { .. }))
                    if dir.state.path != self.metadata.path =>
                {
                    dir.state.fail(&error);
                }
                done => done?,
            }
        }
        // Restart the moves that a shutdown or crash interrupted.
        let unfinished = found.futures.into_iter().filter(|(key, _)| found.places.contains_key(key));
        *self.moves.lock().expect("the lock is not poisoned") =
            unfinished.map(|(key, to)| (key, Move::to(to))).collect_ordered();
        *self.places.lock().expect("the lock is not poisoned") = found.places;
        // Remove deleted partitions from nearly full disks now, because the logs opened next may need the
        // space.
        let short_of_room = self.short_of_room();
        let (in_the_way, marked): (Vec<_>, Vec<_>) =
            found.marked.into_iter().partition(|one| short_of_room.contains(&one.place));
        in_the_way.iter().try_for_each(|one| self.remove_marked(one))?;
        *self.marked.lock().expect("the lock is not poisoned") = marked;
        Ok(())
    }

    fn find_partitions(
        &self,
        place: usize,
        owner_of: &impl Fn(&str) -> Option<TopicId>,
        all: &mut Found,
    ) -> Result<(), LogDirsError> {
        let dir = &self.dirs[place];
        dir.directory.remove_clean_shutdown()?;
        let mut live_count = 0;
        for found in dir.directory.partitions()? {
            let key = (Arc::from(found.topic.as_str()), found.partition);
            match found.kind {
                _ if found.name == METADATA_DIRECTORY => {}
                DirectoryKind::Live => {
                    let place = match all.places.get(&key) {
                        None => place,
                        Some(earlier) => {
                            let chosen = self.choose(earlier.dir, place, &found, owner_of(&found.topic))?;
                            if let Some(unfinished) = chosen.unfinished {
                                all.futures.insert(key.clone(), unfinished);
                            }
                            chosen.kept
                        }
                    };
                    all.places.insert(key, Place { dir: place, topic_id: None });
                    live_count += 1;
                }
                DirectoryKind::Delete => all.marked.push(Marked { place, name: found.name }),
                DirectoryKind::Future => {
                    let of = self.topic_in(dir, &found.name)?;
                    dir.directory.remove_partition(&found.name)?;
                    if of.is_some() && of == owner_of(&found.topic) {
                        all.futures.insert(key, place);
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
    fn choose(
        &self,
        first: usize,
        second: usize,
        found: &PartitionDirectory,
        owner: Option<TopicId>,
    ) -> Result<Chosen, LogDirsError> {
        let PartitionDirectory { topic, partition, name, .. } = found;
        let path = |place: usize| self.dirs[place].directory.path().join(name);
        let topics = (self.topic_in(&self.dirs[first], name)?, self.topic_in(&self.dirs[second], name)?);
        let is_anothers = |of: Option<TopicId>| owner.is_none() || of.is_some() && of != owner;
        if is_anothers(topics.0) || is_anothers(topics.1) {
            let (kept, gone) = if is_anothers(topics.0) { (second, first) } else { (first, second) };
            self.set_aside(&self.dirs[gone], topic, *partition)?;
            return Ok(Chosen { kept, unfinished: None });
        }
        let found = (self.precedence(&path(first))?, self.precedence(&path(second))?);
        let (kept, gone, is_unfinished) = match found.0.cmp(&found.1) {
            Ordering::Greater => (first, second, found.1.is_copy()),
            Ordering::Less => (second, first, found.0.is_copy()),
            // A failed creation can leave a directory without segments.
            Ordering::Equal if self.has_no_segment(&path(second))? => (first, second, false),
            Ordering::Equal if self.has_no_segment(&path(first))? => (second, first, false),
            Ordering::Equal => {
                return Err(LogDirsError::Duplicate { first: path(first), second: path(second) });
            }
        };
        tracing::warn!(path = %path(gone).display(), kept = %path(kept).display(), "discarding a partition directory left over from a move");
        let dir = &self.dirs[gone];
        match topics {
            (Some(TopicId(id)), Some(_)) => {
                // Rename first, so that a partly removed directory is never found under the partition's name.
                let marked = PartitionDirectory::marked_name(topic, *partition, DirectoryKind::Delete, id);
                dir.rename(name, &marked)?;
                dir.forget_offsets(topic, *partition);
                dir.directory.remove_partition(&marked)?;
            }
            _ => self.set_aside(dir, topic, *partition)?,
        }
        Ok(Chosen { kept, unfinished: is_unfinished.then_some(gone) })
    }

    fn has_no_segment(&self, dir: &Path) -> Result<bool, LogError> {
        let entries = self.disk.list_dir(dir).map_err(io_error("list", dir))?;
        Ok(!entries.iter().any(|entry| entry.name.ends_with(".log")))
    }

    /// Returns the topic id that is stored in a partition's directory.
    fn topic_in(&self, dir: &Dir, name: &str) -> Result<Option<TopicId>, LogError> {
        partition_metadata::read_intact(&*self.disk, &dir.directory.path().join(name))
    }
}

/// The choice between two directories that hold the same partition.
struct Chosen {
    kept: usize,
    /// The target directory of the unfinished move, if that caused the duplicate.
    unfinished: Option<usize>,
}

/// The results of the directory scan in [`LogDirs::begin`].
#[derive(Default)]
struct Found {
    places: Places,
    /// The unfinished moves, with the index of their target directory.
    futures: BTreeMap<PartitionKey, usize>,
    /// The partition directories that are marked for deletion.
    marked: Vec<Marked>,
}

type Opened = (LogDirectory, Option<MetaProperties>);

/// Locks every directory. As in Kafka, an unreadable one is offline from the start, unless the node cannot
/// run without it.
fn lock_all(
    disk: &Arc<dyn Disk>,
    paths: &[PathBuf],
    own: Option<&Path>,
    metadata_path: &Path,
    opened: &mut Vec<Opened>,
    unusable: &mut Vec<PathBuf>,
) -> Result<(), LogDirsError> {
    let mut failure = None;
    for path in paths.iter().map(PathBuf::as_path).chain(own) {
        match lock_one(disk, path) {
            Ok(one) => opened.push(one),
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

fn lock_one(disk: &Arc<dyn Disk>, path: &Path) -> Result<Opened, LogDirsError> {
    let is_new = is_absent_or_empty(&**disk, path)?;
    // Check before creating the lock file, so that an unrelated directory is left untouched.
    if !is_new && !disk.exists(&path.join("meta.properties")).map_err(io_error("read", path))? {
        return Err(LogDirsError::Foreign { path: path.to_owned() });
    }
    let directory = LogDirectory::open(disk.clone(), path)?;
    match directory.meta_properties() {
        Ok(properties) => Ok((directory, properties)),
        Err(error) => {
            directory.leave();
            Err(error.into())
        }
    }
}

/// Returns the id of the cluster that all directories belong to, or `None` if all of them are new.
fn cluster_of(
    disk: &dyn Disk,
    opened: &[Opened],
    metadata_path: &Path,
    node: NodeId,
) -> Result<Option<String>, LogDirsError> {
    let decided = opened.iter().find_map(|(directory, properties)| {
        Some((directory.path().to_owned(), properties.as_ref()?.cluster_id.clone()))
    });
    for (directory, properties) in opened {
        let Some(properties) = properties else { continue };
        let path = directory.path().to_owned();
        if properties.node_id != node {
            return Err(LogDirsError::OtherNode { path, found: properties.node_id, expected: node });
        }
        if let Some((first, expected)) = decided.clone().filter(|(_, id)| *id != properties.cluster_id) {
            let found = properties.cluster_id.clone();
            return Err(LogDirsError::OtherCluster { path, found, first, expected });
        }
    }
    refuse_lost_metadata(disk, metadata_path, opened.iter().map(|(directory, _)| directory))?;
    Ok(decided.map(|(_, id)| id))
}

/// Fails if partitions exist but the metadata log does not. Their topics would be unknown, and a new cluster
/// must not be bootstrapped on top of them.
fn refuse_lost_metadata<'a>(
    disk: &dyn Disk,
    metadata_path: &Path,
    mut dirs: impl Iterator<Item = &'a LogDirectory>,
) -> Result<(), LogDirsError> {
    let metadata = metadata_path.join(METADATA_DIRECTORY);
    if disk.exists(&metadata).map_err(io_error("read", &metadata))? {
        return Ok(());
    }
    dirs.try_for_each(|dir| {
        let found = dir.partitions()?;
        match found.iter().find(|found| found.kind == DirectoryKind::Live) {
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
        // `lost+found` exists at the root of a file system. The other names are left by an earlier startup
        // that failed or was killed.
        Ok(entries) => {
            let is_nothing = |name: &str| matches!(name, "lost+found" | ".lock" | "meta.properties.tmp");
            Ok(entries.iter().all(|entry| is_nothing(&entry.name)))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(io_error("read", path)(error).into()),
    }
}
