//! This node's log directories (`log.dirs`): which partition lies where, and what every part of the node asks of
//! them.
//!
//! Synchronous; called where it may block. `start` locks and reads them, `opening` opens or creates partitions,
//! `copies` has what commit journals know of them, `checkpoints` keeps the offset files, `strays` sets aside and
//! deletes, `moves` takes a partition from one to another. What it deliberately does not do: tell the controller
//! (`broker/src/directories/watching.rs` does).
//!
//! **Invariants:** every directory is locked for as long as this lives, and carries
//! this cluster's and node's ids; the clean-shutdown marker is removed durably before the
//! first write and written last, and not where a log could not be opened or closed; an offset
//! checkpoint never speaks of an earlier topic of the same name.

mod availability;
mod checkpoints;
mod closing;
mod copies;
mod describe;
mod error;
mod moves;
mod opening;
mod places;
mod reserves;
mod start;
mod strays;
mod truncation;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex};

use klamm_cluster::controller::ReplicaPlace;
use klamm_cluster::metadata_log::METADATA_DIRECTORY;
use klamm_log::directory::{LogDirectory, MetaProperties};
use klamm_log::disk::{Disk, DiskMutex, FileSystem};
use klamm_log::{LogError, Reserve};
use klamm_protocol::ids::{BrokerEpoch, DirectoryId, PartitionIndex, TopicId};
use tokio::sync::Notify;

use crate::log_dir::DirState;

use checkpoints::Checkpoints;
use copies::Copies;
pub use describe::Described;
pub use error::LogDirsError;
pub use moves::{Future, Move, MoveRefused, PartitionKey};
pub use opening::{Wanted, log_report};
use places::Places;
pub use strays::Marked;
pub use truncation::Truncation;

struct Dir {
    directory: LogDirectory,
    state: Arc<DirState>,
    was_clean: bool,
    /// As its files have them; locked while they are written.
    checkpoints: DiskMutex<Checkpoints>,
    /// Some log here could not be opened: the next start must look at it as after a kill.
    has_failed: AtomicBool,
    /// Takes no new partitions (KIP-1066).
    is_cordoned: AtomicBool,
    /// The controller knows that it is offline.
    is_told: AtomicBool,
    partition_count: AtomicUsize,
    /// What its commit journal has of logs that were not opened yet.
    copies: DiskMutex<Copies>,
    /// Opened beforehand: makes names durable while the process can open nothing.
    file_system: Option<Arc<dyn FileSystem>>,
}

/// The directory with the metadata log.
struct MetadataDir {
    path: PathBuf,
    id: DirectoryId,
    was_clean: bool,
    reserve: Arc<Reserve>,
    /// Unless it is one of the log directories.
    own: Option<LogDirectory>,
}

/// Every log directory of this broker.
pub struct LogDirs {
    disk: Arc<dyn Disk>,
    dirs: Vec<Dir>,
    metadata: MetadataDir,
    /// `meta.properties` of new directories, to be written by [`LogDirs::begin`].
    unwritten: Vec<(PathBuf, MetaProperties)>,
    /// Log directories that could not be read at start.
    unusable: Vec<PathBuf>,
    cluster_id: String,
    previous_epoch: Option<BrokerEpoch>,
    /// Notified when a directory fails, and when the controller has to learn something else.
    watch: Arc<Notify>,
    /// Where each partition lies; also of those that an earlier process left.
    places: Mutex<Places>,
    /// Deleted partitions whose removal a stop interrupted.
    marked: Mutex<Vec<Marked>>,
    /// Held while a move ends or a partition's directory is taken for deletion: both rename what has its name.
    renaming: DiskMutex<()>,
    /// What lies elsewhere than the metadata says.
    unrecorded: Mutex<Vec<ReplicaPlace>>,
    /// Moves that are asked for.
    moves: Mutex<BTreeMap<PartitionKey, Arc<Move>>>,
    move_requested: Notify,
    /// Closed partitions that the applier shall open.
    to_reopen: Mutex<Vec<(TopicId, PartitionIndex)>>,
    /// Partitions that there was no room or no descriptor for.
    unopened: Mutex<BTreeSet<(TopicId, PartitionIndex)>>,
}

impl LogDirs {
    /// The cluster's id, as every directory's `meta.properties` has it.
    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// The broker epoch of a clean stop; `None` after a kill or in a new directory.
    pub fn previous_epoch(&self) -> Option<BrokerEpoch> {
        self.previous_epoch
    }

    /// The directories' states.
    pub fn states(&self) -> impl Iterator<Item = &Arc<DirState>> {
        self.dirs.iter().map(|dir| &dir.state)
    }

    /// Where the metadata log is.
    pub fn metadata_path(&self) -> PathBuf {
        self.metadata.path.join(METADATA_DIRECTORY)
    }

    /// The identity of the directory with the metadata log.
    pub fn metadata_directory_id(&self) -> DirectoryId {
        self.metadata.id
    }

    /// True if the last stop was clean for the metadata log's directory.
    pub fn was_metadata_clean(&self) -> bool {
        self.metadata.was_clean
    }

    /// Lets go of directories that will not be used after all.
    pub fn leave(self) {
        let own = self.metadata.own.into_iter();
        self.dirs.into_iter().map(|dir| dir.directory).chain(own).for_each(LogDirectory::leave);
    }
}

impl Dir {
    /// Renames a partition's directory, durably, also while the process can open nothing more.
    fn rename(&self, from: &str, to: &str) -> Result<(), LogError> {
        let renamed = self.directory.rename_partition(from, to);
        let Err(error) = &renamed else { return Ok(()) };
        let to = self.directory.path().join(to);
        match &self.file_system {
            Some(all) if !error.is_disk_failure() && self.directory.disk().exists(&to).unwrap_or(false) => {
                all.sync().map_err(io_error("sync the file system of", &to))
            }
            _ => renamed,
        }
    }
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> LogError {
    let path = path.to_owned();
    move |source| LogError::Io { action, path, source }
}
