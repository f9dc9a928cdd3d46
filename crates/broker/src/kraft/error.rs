//! Errors of the metadata log and of calls to the controller.

use std::path::{Path, PathBuf};

use klamm_cluster::history::HistoryId;
use klamm_cluster::metadata_log::admission::AdmissionError;
use klamm_cluster::metadata_log::batches::BatchDecodeError;
use klamm_cluster::metadata_log::checkpoint::CheckpointError;
use klamm_cluster::metadata_log::quorum_state::QuorumStateError;
use klamm_log::{AppendError, LogError};
use klamm_protocol::ids::Offset;
use klamm_protocol::wire::EncodeError;

/// An error that makes the metadata log unusable.
#[derive(Debug, thiserror::Error)]
pub enum MetadataError {
    /// The quorum has continued without records that this running node has applied.
    #[error(
        "the controllers have lost the metadata after offset {offset}, which this node has in {}; start it again, and it \
         follows them",
        path.display()
    )]
    Forgotten {
        /// The log's directory.
        path: PathBuf,
        /// Where the controllers' log has ended.
        offset: Offset,
    },
    /// An operation on the log's files failed.
    #[error(transparent)]
    Log(#[from] LogError),
    /// An append failed.
    #[error("cannot write the metadata log: {0}")]
    Append(#[from] AppendError),
    /// The log contains a record that this version does not understand.
    #[error("{}: {source}; run the version that wrote this log, or a newer one", path.display())]
    UnsupportedRecord {
        /// The log's directory.
        path: PathBuf,
        /// The decoding error.
        source: BatchDecodeError,
    },
    /// No readable snapshot reaches the start of the log.
    #[error("{}: {source}", path.display())]
    Snapshot {
        /// The snapshot file.
        path: PathBuf,
        /// The reason why the snapshot is invalid.
        source: CheckpointError,
    },
    /// The `quorum-state` file cannot be parsed.
    #[error("{}: {source}", path.display())]
    QuorumState {
        /// The path of the file.
        path: PathBuf,
        /// The parse error.
        source: QuorumStateError,
    },
    /// The log describes a cluster that this build cannot lead.
    #[error("{}: {source}", path.display())]
    UnsupportedCluster {
        /// The log's directory.
        path: PathBuf,
        /// The reason why the cluster is not supported.
        source: AdmissionError,
    },
    /// Valid batches follow an invalid one, or records are missing. An interrupted write causes neither.
    #[error(
        "{} is corrupt at byte {position}: {reason}, and valid batches follow. No files were changed. \
         Restore the directory from a backup. To discard everything after that byte instead, \
         truncate the file (truncate -s {position}) and remove all later segments",
        path.display()
    )]
    Corrupt {
        /// The segment file.
        path: PathBuf,
        /// The byte position of the corruption.
        position: u64,
        /// A description of the corruption.
        reason: String,
    },
    /// The log starts after the end of every snapshot.
    #[error("{} starts at offset {first}, but no snapshot in that directory covers the earlier offsets; \
         if the other controllers are running, replace it with an empty directory, and otherwise restore it \
         from a backup", path.display())]
    Gap {
        /// The log's directory.
        path: PathBuf,
        /// The base offset of the first segment.
        first: Offset,
    },
    /// The quorum was rebuilt from a copy of the log that is older than this node's.
    #[error(
        "{} ends at offset {end}, but the quorum at {leader} was rebuilt from a copy that ended at \
         offset {rebuilt_at}. Following that quorum could erase records, so this node's files were \
         not changed. Stop all nodes and run `klamm quorum recover --from` with a copy of this \
         directory. To discard the later changes instead, remove this directory",
        path.display()
    )]
    AheadOfRecovery {
        /// The log's directory.
        path: PathBuf,
        /// The end offset of this node's log.
        end: Offset,
        /// The leader's address.
        leader: String,
        /// The end offset of the copy from which the quorum was rebuilt.
        rebuilt_at: Offset,
    },
    /// The quorum leader has an unrelated log with the same cluster ID.
    #[error(
        "{} is a copy of the metadata history {local_history}, but the controller at {leader} leads the history \
         {leader_history}. The cluster was recreated with the same id, or was rebuilt. This node's files \
         were not changed. To restore the old cluster from them, see `klamm quorum recover --help`. \
         To join the new cluster, empty this node's directories",
        path.display()
    )]
    HistoryMismatch {
        /// The log's directory.
        path: PathBuf,
        /// The history ID of this node's log.
        local_history: HistoryId,
        /// The leader's address.
        leader: String,
        /// The history ID of the leader's log.
        leader_history: HistoryId,
    },
    /// A record cannot be encoded at the current metadata version.
    #[error("cannot encode a metadata record: {0}")]
    Encode(#[from] EncodeError),
    /// Recovery found the end of the log elsewhere than the inspection before it.
    #[error(
        "{} ends at offset {opened} after recovery, but had valid records up to offset {inspected}; restore the \
         directory from a backup, because the next start continues without those records",
        path.display()
    )]
    EndMismatch {
        /// The log's directory.
        path: PathBuf,
        /// The end offset after recovery.
        opened: Offset,
        /// The end offset before recovery.
        inspected: Offset,
    },
    /// The disk was full, and nothing was written.
    #[error("cannot write the metadata log: no space left on the device")]
    NoSpace,
    /// An earlier write failed.
    #[error("an earlier write to the metadata log failed")]
    EarlierWriteFailed,
}

/// The reason why a call to the controller produced no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ControllerCallError {
    /// There was no disk space for the command's records. Nothing has changed.
    #[error("the metadata log is out of disk space")]
    DiskFull,
    /// The controller can no longer write to the metadata log. The command may have taken effect.
    #[error("the controller is not the leader of the metadata log")]
    NotController,
    /// The call timed out. The command may still take effect.
    #[error("the request to the controller timed out")]
    TimedOut,
    /// The controller or this broker has stopped.
    #[error("the controller has stopped")]
    Stopped,
}

impl MetadataError {
    /// Returns the underlying storage error, if there is one.
    pub(super) fn storage_error(&self) -> Option<&LogError> {
        match self {
            Self::Log(error) => Some(error),
            Self::Append(AppendError::Storage(error)) => Some(error),
            _ => None,
        }
    }

    /// Returns whether the error was caused by a full disk.
    pub(crate) fn is_full(&self) -> bool {
        match self {
            Self::Log(error) => error.is_full(),
            Self::Append(error) => error.is_full(),
            Self::NoSpace => true,
            _ => false,
        }
    }
}

pub(crate) fn io_error(action: &'static str, path: &Path, source: std::io::Error) -> LogError {
    LogError::Io { action, path: path.to_owned(), source }
}
