//! Why the metadata log cannot be used, and why a controller gives no answer.

use std::path::{Path, PathBuf};

use klamm_cluster::history::HistoryId;
use klamm_cluster::metadata_log::admission::CannotLead;
use klamm_cluster::metadata_log::batches::BatchDecodeError;
use klamm_cluster::metadata_log::checkpoint::CheckpointError;
use klamm_cluster::metadata_log::quorum_state::QuorumStateError;
use klamm_log::{AppendError, LogError};
use klamm_protocol::ids::Offset;
use klamm_protocol::wire::EncodeError;

/// Why the metadata log cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum MetadataError {
    /// Its files.
    #[error(transparent)]
    Log(#[from] LogError),
    /// A write was refused.
    #[error("cannot write the metadata log: {0}")]
    Append(#[from] AppendError),
    /// It holds what this version does not know.
    #[error("{}: {source}; start the version that wrote it, or a newer one", path.display())]
    Unknown {
        /// The log's directory.
        path: PathBuf,
        /// What it holds.
        source: BatchDecodeError,
    },
    /// No snapshot can be read that the log reaches back to.
    #[error("{}: {source}", path.display())]
    Snapshot {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        source: CheckpointError,
    },
    /// `quorum-state` cannot be read.
    #[error("{}: {source}", path.display())]
    QuorumState {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        source: QuorumStateError,
    },
    /// It describes a cluster that this build does not lead.
    #[error("{}: {source}", path.display())]
    Refused {
        /// The log's directory.
        path: PathBuf,
        /// Why.
        source: CannotLead,
    },
    /// An invalid batch has valid ones behind it, or records are missing: no write that broke off does that.
    #[error(
        "{} is corrupt at byte {position}: {reason}, and there are valid batches behind it; nothing was changed. \
         Restore the directory from a copy, or, to lose what lies behind it, cut the file there \
         (truncate -s {position}) and remove the segments that follow",
        path.display()
    )]
    Corrupt {
        /// The segment.
        path: PathBuf,
        /// Where.
        position: u64,
        /// What is wrong.
        reason: String,
    },
    /// The log begins behind what any snapshot stands for.
    #[error("{} begins at offset {first}, and no snapshot beside it reaches that far; restore the directory from a copy", path.display())]
    Gap {
        /// The log's directory.
        path: PathBuf,
        /// Where its first segment begins.
        first: Offset,
    },
    /// The quorum was rebuilt from an older copy of the log than this node has.
    #[error(
        "{} ends at offset {end}, but the quorum at {leader} was rebuilt from a copy that ended at offset {rebuilt_at}. \
         Following it could erase records, so this node's files were left as they are. Stop all nodes, and run `klamm \
         quorum recover --from` with a copy of this directory. To give up the later changes instead, remove this directory",
        path.display()
    )]
    AheadOfRecovery {
        /// The log's directory.
        path: PathBuf,
        /// The end of that log.
        end: Offset,
        /// The leader's address.
        leader: String,
        /// The end of the copy from which the quorum was rebuilt.
        rebuilt_at: Offset,
    },
    /// The quorum's leader has another log under the same cluster id.
    #[error(
        "{} is a copy of the metadata history {own}, but the controller at {leader} leads the history {theirs}, so the \
         cluster was created again under the same id, or was rebuilt. This node's files were left as they are. To \
         restore the old cluster from them, see `klamm quorum recover --help`; to join the new one, empty this node's \
         directories",
        path.display()
    )]
    OtherHistory {
        /// The log's directory.
        path: PathBuf,
        /// The id of that log.
        own: HistoryId,
        /// The leader's address.
        leader: String,
        /// The id of the leader's log.
        theirs: HistoryId,
    },
    /// A record that this metadata version cannot carry.
    #[error("cannot encode a metadata record: {0}")]
    Encode(#[from] EncodeError),
    /// The disk was full, and nothing was written.
    #[error("cannot write the metadata log: no space left on the device")]
    NoSpace,
    /// An earlier write failed.
    #[error("an earlier write to the metadata log failed")]
    Gone,
}

/// Why a controller gives no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unanswered {
    /// What was decided found no room; nothing has changed.
    #[error("the metadata log has no room")]
    NoRoom,
    /// Its log takes nothing from it any more. What it was asked last may have happened.
    #[error("the controller does not lead the metadata log")]
    NotController,
    /// It may happen all the same.
    #[error("the controller has not answered in time")]
    TimedOut,
    /// It, or this broker, has stopped.
    #[error("the controller has stopped")]
    Stopped,
}

impl MetadataError {
    /// What its files said, if it was them.
    pub(super) fn of_files(&self) -> Option<&LogError> {
        match self {
            Self::Log(error) => Some(error),
            Self::Append(AppendError::Storage(error)) => Some(error),
            _ => None,
        }
    }

    /// True if there was no room on the disk.
    pub(crate) fn is_full(&self) -> bool {
        match self {
            Self::Log(error) => error.is_full(),
            Self::Append(error) => error.is_full(),
            Self::NoSpace => true,
            _ => false,
        }
    }
}

pub(super) fn io_error(action: &'static str, path: &Path, source: std::io::Error) -> LogError {
    LogError::Io { action, path: path.to_owned(), source }
}
