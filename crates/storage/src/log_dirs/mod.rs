//! This node's log directories (`log.dirs`): which directory holds each partition, and the operations that
//! the rest of the node performs on them.
//!
//! The API is synchronous and must be called where blocking is allowed. `start` locks and reads the
//! directories, `opening` opens or creates partitions, and `journal_recovery` holds their batches from the
//! commit journals. `records` compares each log with its replica's record, and `lost_end` acts on the result.
//! `checkpoints` maintains the offset files, `strays` sets partitions aside and deletes
//! them, `losses` reports lost records, and `moves` moves a partition between directories. Notifying the controller is left to
//! `broker/src/node/directories/watching.rs`.
//!
//! **Invariants:** every directory is locked for the lifetime of [`LogDirs`], and has this cluster's ID and
//! this node's ID. The clean shutdown file is durably removed before the first write. It is written last,
//! and not at all in a directory where a log could not be opened or closed. An offset checkpoint never refers
//! to an earlier topic with the same name.

mod availability;
mod case_collisions;
mod checkpoints;
mod closing;
mod describe;
mod error;
mod journal_recovery;
mod locations;
mod losses;
mod lost_end;
mod moves;
mod old_records;
mod opening;
mod records;
mod replacement;
mod reserves;
mod stalls;
mod start;
mod stray_record;
mod strays;
mod truncation;
mod unconfirmed;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex};

use klamm_cluster::controller::DirectoryAssignment;
use klamm_cluster::metadata_log::METADATA_DIRECTORY;
use klamm_log::directory::{LogDirectory, MetaProperties};
use klamm_log::disk::{Disk, DiskMutex, FileSystem};
use klamm_log::{LogError, Reserve};
use klamm_protocol::ids::{BrokerEpoch, DirectoryId, PartitionIndex, TopicId};
use tokio::sync::Notify;

use crate::log_dir::{DirState, NodeState};

use checkpoints::Checkpoints;
pub use describe::{LogDirDescription, Volume};
pub use error::LogDirsError;
use journal_recovery::JournalRecovery;
use locations::Locations;
pub use losses::mark_as_lost;
pub use moves::{FutureReplica, Move, MoveRejection, PartitionKey};
pub use opening::{PartitionSpec, log_report};
pub use replacement::OpenFailure;
pub use stalls::{DiskState, DiskStatus};
pub use strays::{DeletedReplica, PendingDeletion};
pub use truncation::Truncation;

struct Dir {
    directory: LogDirectory,
    state: Arc<DirState>,
    was_clean: bool,
    /// The contents of the checkpoint files. Locked while the files are written.
    checkpoints: DiskMutex<Checkpoints>,
    /// Whether a log in this directory could not be opened. The next startup must then treat the shutdown as
    /// unclean.
    has_failed: AtomicBool,
    /// Whether the directory is cordoned and accepts no new partitions (KIP-1066).
    is_cordoned: AtomicBool,
    /// Whether the controller knows that the directory is offline.
    is_failure_reported: AtomicBool,
    partition_count: AtomicUsize,
    /// The batches in the commit journal for logs that have not been opened yet.
    journal_recovery: DiskMutex<JournalRecovery>,
    /// Opened in advance, so that renames can be made durable even if the process runs out of file
    /// descriptors.
    file_system: Option<Arc<dyn FileSystem>>,
}

/// The directory that holds the metadata log.
struct MetadataDir {
    path: PathBuf,
    id: DirectoryId,
    was_clean: bool,
    reserve: Arc<Reserve>,
    /// The locked directory, or `None` if it is also one of the log directories.
    separate: Option<LogDirectory>,
}

/// All log directories of this broker.
pub struct LogDirs {
    /// The state that the directories share.
    pub node: Arc<NodeState>,
    disk: Arc<dyn Disk>,
    dirs: Vec<Dir>,
    metadata: MetadataDir,
    faulty_logs: Mutex<replacement::FaultyLogs>,
    stalls: Mutex<stalls::Stalls>,
    /// The `meta.properties` of new directories, which [`LogDirs::begin`] writes.
    unwritten: Vec<(PathBuf, MetaProperties)>,
    /// Log directories that could not be read at startup.
    unusable: Vec<PathBuf>,
    cluster_id: String,
    previous_epoch: Option<BrokerEpoch>,
    /// Notified when a directory fails, or when there is something else to report to the controller.
    change_notify: Arc<Notify>,
    /// Notified when an append takes a directory above its cap.
    pub(crate) cap_exceeded: Arc<Notify>,
    /// The location of each partition, including those left by an earlier process.
    locations: Mutex<Locations>,
    /// The directories that clients have chosen for replicas that do not exist yet.
    preferred: Mutex<BTreeMap<PartitionKey, usize>>,
    /// Deleted partitions whose removal was interrupted by a shutdown.
    pending_deletions: Mutex<Vec<PendingDeletion>>,
    /// Held while a move completes or a partition directory is marked for deletion, because both rename that
    /// directory.
    renaming: DiskMutex<()>,
    /// Replicas whose directory differs from the one in the cluster metadata.
    unrecorded: Mutex<Vec<DirectoryAssignment>>,
    /// The requested moves between directories.
    moves: Mutex<BTreeMap<PartitionKey, Arc<Move>>>,
    move_requested: Notify,
    /// Moves run one at a time, so there is at most one such source.
    move_source: Mutex<Option<moves::MoveSource>>,
    /// Closed partitions that the metadata applier must reopen.
    to_reopen: Mutex<Vec<(TopicId, PartitionIndex)>>,
    /// Partitions that could not be opened for a temporary reason, such as a full disk.
    unopened: Mutex<BTreeSet<(TopicId, PartitionIndex)>>,
}

impl LogDirs {
    /// Returns the cluster ID from the directories' `meta.properties`.
    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// Returns the broker epoch of the last clean shutdown, or `None` after a kill or for a new directory.
    pub fn previous_epoch(&self) -> Option<BrokerEpoch> {
        self.previous_epoch
    }

    /// Returns the state of each directory.
    pub fn states(&self) -> impl Iterator<Item = &Arc<DirState>> {
        self.dirs.iter().map(|dir| &dir.state)
    }

    /// Returns the path of the metadata log.
    pub fn metadata_path(&self) -> PathBuf {
        self.metadata.path.join(METADATA_DIRECTORY)
    }

    /// Returns the ID of the directory that holds the metadata log.
    pub fn metadata_directory_id(&self) -> DirectoryId {
        self.metadata.id
    }

    /// Returns whether the metadata log's directory was last shut down cleanly.
    pub fn was_metadata_clean(&self) -> bool {
        self.metadata.was_clean
    }

    /// Releases directories that were locked but will not be used.
    pub fn release_unused(self) {
        let metadata_dir = self.metadata.separate.into_iter();
        self.dirs
            .into_iter()
            .map(|dir| dir.directory)
            .chain(metadata_dir)
            .for_each(LogDirectory::release_unused);
    }
}

impl Dir {
    /// Durably renames a partition directory.
    fn rename(&self, from: &str, to: &str) -> Result<(), LogError> {
        self.directory.rename_partition(from, to)?;
        self.sync_names()
    }

    /// Makes the names of the partition directories durable, even if the process has run out of file descriptors.
    ///
    /// A disk failure takes the directory offline. It is reported only once, so later syncs would succeed without effect.
    fn sync_names(&self) -> Result<(), LogError> {
        let synced = match (self.directory.sync_names(), &self.file_system) {
            (Err(error), Some(file_system)) if !error.is_disk_failure() => {
                file_system.sync().map_err(io_error("sync the file system of", self.directory.path()))
            }
            (synced, _) => synced,
        };
        synced.inspect_err(|error| self.state.record_error(error))
    }
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> LogError {
    let path = path.to_owned();
    move |source| LogError::Io { action, path, source }
}
