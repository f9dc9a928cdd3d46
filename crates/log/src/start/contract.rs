//! The inputs and outputs of opening a log.
//!
//! All startup steps read the same [`OpenLogOptions`] and add to the same [`RecoveryReport`].

use std::path::{Path, PathBuf};
use std::sync::Arc;

use klamm_protocol::ids::{Offset, TopicId};
use klamm_protocol::time::WallMs;

use crate::config::LogConfig;
use crate::disk::Disk;
use crate::journal::JournaledBatches;
use crate::segment::WalkError;

/// The parameters for opening a log.
#[derive(Clone)]
pub struct OpenLogOptions {
    /// The disk that stores the log's files.
    pub disk: Arc<dyn Disk>,
    /// The partition's directory, `<topic>-<partition>`.
    pub dir: PathBuf,
    /// The ID of the topic that the log belongs to.
    pub topic_id: TopicId,
    /// The log's configuration.
    pub config: LogConfig,
    /// The offset from `recovery-point-offset-checkpoint`, or 0 if there is no entry.
    pub recovery_point: Offset,
    /// The offset from `log-start-offset-checkpoint`, or 0 if there is no entry.
    pub log_start: Offset,
    /// The offset from `replication-offset-checkpoint`. It is `None` for the only replica, whose whole log is committed.
    pub high_watermark: Option<Offset>,
    /// Whether the log directory was shut down cleanly.
    pub was_clean: bool,
    /// This log's batches in the directory's commit journal.
    pub journaled_batches: JournaledBatches,
    /// The current time, used for new segments and for producer expiration.
    pub now: WallMs,
}

/// The problems found and the repairs made while opening a log, for the caller to log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// The number of bytes that were verified.
    pub checked_bytes: u64,
    /// The number of batches that were missing from the segments and restored from the commit journal.
    pub restored_batches: u64,
    /// The remnants that were truncated, in order.
    pub truncations: Vec<Truncation>,
    /// Index files that were missing or wrong, and a leader epoch checkpoint that a power cut had torn.
    pub rebuilt_indexes: Vec<PathBuf>,
    /// Files from interrupted operations of the previous process that were completed or removed.
    pub leftovers: Vec<PathBuf>,
    /// Producer snapshots that were corrupt.
    pub bad_snapshots: Vec<PathBuf>,
    /// Metadata files that were ignored because their contents are invalid.
    pub ignored_files: Vec<PathBuf>,
    /// Corruption found in durable data. The bytes are left in place, and reading them returns an error.
    pub corruptions: Vec<CorruptLocation>,
}

/// The location of corrupt bytes found below the recovery point while opening a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorruptLocation {
    /// The segment file.
    pub path: PathBuf,
    /// The byte position in the file.
    pub position: u64,
    /// A description of the corruption.
    pub reason: String,
}

impl CorruptLocation {
    pub(crate) fn from_walk_error(path: &Path, error: &WalkError) -> Self {
        let (position, reason) = match error {
            WalkError::Invalid { position, reason } => (*position, reason.clone()),
            WalkError::Torn { position } | WalkError::Io { position, .. } => {
                (*position, "incomplete batch".to_owned())
            }
        };
        Self { path: path.to_owned(), position, reason }
    }
}

/// A remnant that was truncated from a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Truncation {
    /// The segment file.
    pub path: PathBuf,
    /// The size of the file after the truncation.
    pub position: u64,
    /// The number of bytes removed.
    pub removed_bytes: u64,
    /// The contents of the removed remnant.
    pub remnant: Remnant,
}

/// The contents of a truncated remnant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Remnant {
    /// Space that was prefilled with zeros.
    Zeros,
    /// An incomplete write with no valid batch after it.
    Torn(String),
    /// An invalid batch followed by valid ones, which indicates corruption. The bytes are saved in
    /// `saved_path`.
    Corrupt {
        /// A description of the corruption.
        reason: String,
        /// The file to which the remnant was saved.
        saved_path: PathBuf,
    },
}
