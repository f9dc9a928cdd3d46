//! The error types of this crate. Each error says what failed, where, and what to do about it.
//!
//! There is one enum for each kind of operation. Nothing is logged here: the code that handles an error logs
//! it.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use klamm_protocol::ids::{Offset, TopicId};

use crate::quarantine::QuarantinedRange;

/// An error in opening, writing or changing a log or a file in the log directory.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// An I/O operation failed.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// The operation that was attempted.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error from the operating system.
        source: io::Error,
    },
    /// A file contains invalid data.
    #[error("{} is corrupt at byte {position}: {reason}; restore it from a replica or a backup, or remove it", path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The position in the file.
        position: u64,
        /// A description of the problem.
        reason: String,
    },
    /// A file was written by a later release.
    #[error(
        "{} has a later format than this release of Klamm reads; start the release that wrote it, and stop it cleanly",
        path.display()
    )]
    LaterFormat {
        /// The file.
        path: PathBuf,
    },
    /// The directory belongs to a broker whose metadata is in ZooKeeper.
    #[error(
        "{} was written by Kafka in ZooKeeper mode, and Klamm cannot read ZooKeeper; start Klamm with an empty \
         directory and copy the topics with `klamm mirror`, or first migrate Kafka 3.9 to KRaft",
        path.display()
    )]
    ZooKeeperMode {
        /// The directory.
        path: PathBuf,
    },
    /// One of Kafka's text metadata files cannot be parsed.
    #[error("{} line {line}: {reason}; correct or remove the file", path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The line number, starting at 1.
        line: usize,
        /// A description of the problem.
        reason: String,
    },
    /// The directory belongs to another topic with the same name.
    #[error("{} contains topic id {found} instead of {expected}; move the partition's directory elsewhere", path.display())]
    TopicIdMismatch {
        /// The partition's directory.
        path: PathBuf,
        /// The ID in `partition.metadata`.
        found: TopicId,
        /// The ID in the cluster metadata.
        expected: TopicId,
    },
    /// The file system ignores case, and another topic's partition has the same name in another case.
    #[error("topics {topic} and {other} differ only in case, which the file system of {} ignores; delete one of them, or move the log directory to a case-sensitive file system", path.display())]
    CaseCollision {
        /// The log directory.
        path: PathBuf,
        /// The topic whose partition was refused.
        topic: String,
        /// The topic that already has the name.
        other: String,
    },
    /// Another process has locked the log directory.
    #[error("{} is locked by another process: stop the broker that uses this directory", path.display())]
    Locked {
        /// The lock file.
        path: PathBuf,
    },
    /// The log start offset can only move to a readable offset.
    #[error("offset {offset} is outside the range {low}..={high} of {}", path.display())]
    OffsetOutOfRange {
        /// The partition's directory.
        path: PathBuf,
        /// The requested offset.
        offset: Offset,
        /// The lowest valid offset.
        low: Offset,
        /// The highest valid offset.
        high: Offset,
    },
    /// An earlier failure left the files in an unknown state.
    #[error("the log {} is unusable after an earlier failure: {reason}; its log directory must go offline", path.display())]
    Poisoned {
        /// The partition's directory.
        path: PathBuf,
        /// The earlier failure.
        reason: String,
    },
    /// Committed records cannot be saved before a truncation.
    #[error("{} has committed records that its leader lacks; free {needed_bytes} bytes so that they can be kept", path.display())]
    NoSpaceForEnd {
        /// The log's directory.
        path: PathBuf,
        /// The size of the records that must be copied.
        needed_bytes: u64,
    },
    /// A change stopped halfway, for example for lack of space or file descriptors.
    #[error("the log {} must be opened again after an earlier failure: {reason}", path.display())]
    Interrupted {
        /// The log's directory.
        path: PathBuf,
        /// The earlier failure.
        reason: String,
    },
}

impl LogError {
    /// Returns whether the log directory must go offline, because the disk is broken or files are in an
    /// unknown state.
    ///
    /// Returns `false` for transient errors that leave the files unchanged, such as running out of disk
    /// space, file descriptors or memory, and for invalid data that affects only one log.
    #[must_use]
    pub fn is_disk_failure(&self) -> bool {
        match self {
            Self::Io { source, .. } => !is_transient(source),
            Self::Poisoned { .. } => true,
            Self::Corrupt { .. }
            | Self::Malformed { .. }
            | Self::LaterFormat { .. }
            | Self::ZooKeeperMode { .. }
            | Self::TopicIdMismatch { .. }
            | Self::CaseCollision { .. }
            | Self::NoSpaceForEnd { .. }
            | Self::Interrupted { .. }
            | Self::Locked { .. }
            | Self::OffsetOutOfRange { .. } => false,
        }
    }

    /// Returns the error for an `action` that had no effect, because no file descriptors were left.
    #[must_use]
    pub fn no_descriptor(action: &'static str, path: &Path) -> Self {
        Self::io(action, path)(io::Error::from_raw_os_error(NO_DESCRIPTOR[1]))
    }

    /// Returns whether a file could not be opened because no file descriptors were left. The operation had no
    /// effect, and a retry may succeed.
    #[must_use]
    pub fn lacks_descriptors(&self) -> bool {
        matches!(self, Self::Io { source, .. } if lacks_descriptors(source))
    }

    /// Returns whether the disk was full.
    #[must_use]
    pub fn is_full(&self) -> bool {
        let is_full = |kind| matches!(kind, io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
        matches!(self, Self::Io { source, .. } if is_full(source.kind()))
    }

    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, path: path.to_owned(), source }
    }
}

fn is_transient(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull
            | io::ErrorKind::QuotaExceeded
            | io::ErrorKind::OutOfMemory
            | io::ErrorKind::Interrupted
    ) || lacks_descriptors(error)
}

/// `ENFILE` and `EMFILE` have no `ErrorKind`, but their codes are the same on every Unix.
const NO_DESCRIPTOR: [i32; 2] = [23, 24];

fn lacks_descriptors(error: &io::Error) -> bool {
    error.raw_os_error().is_some_and(|code| NO_DESCRIPTOR.contains(&code))
}

/// The reason why a batch was not appended. Other batches of its group may have been appended.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AppendError {
    /// The producer was fenced by a newer one (KIP-98, KIP-360).
    #[error("{0}")]
    InvalidProducerEpoch(String),
    /// Earlier batches of this producer are missing.
    #[error("{0}")]
    OutOfOrderSequence(String),
    /// The batch is not valid in the state of the producer's transaction.
    #[error("{0}")]
    InvalidTxnState(String),
    /// The marker comes from a coordinator that has been fenced.
    #[error("{0}")]
    TransactionCoordinatorFenced(String),
    /// The node has no room for the state of another producer.
    #[error(
        "the broker has reached klamm.producer.ids.max; reuse producers, lower producer.id.expiration.ms, or raise the limit"
    )]
    TooManyProducers,
    /// The topic is a mirrored copy.
    #[error(
        "the topic is a read-only mirror or is being restored; `klamm mirror finish`, `klamm mirror failover` or the end of \
         `klamm backup restore` makes it writable"
    )]
    ReadOnly,
    /// The topic does not accept this mirror's batches.
    #[error("the topic has been promoted, or follows another mirror")]
    MirrorFenced,
    /// The batch is larger than a segment.
    #[error(
        "a batch of {batch_bytes} bytes for {partition} exceeds segment.bytes={segment_bytes}: send smaller \
         batches or raise segment.bytes"
    )]
    RecordBatchTooLarge {
        /// The batch's size.
        batch_bytes: u32,
        /// The topic's limit.
        segment_bytes: u32,
        /// The partition's directory name.
        partition: String,
    },
    /// A batch with assigned offsets does not follow on from the log end offset.
    #[error(
        "a batch with base offset {base_offset} cannot be appended to {partition}, whose log end offset \
         is {end}"
    )]
    UnexpectedOffset {
        /// The batch's first offset.
        base_offset: Offset,
        /// The log end offset.
        end: Offset,
        /// The partition's directory name.
        partition: String,
    },
    /// The bytes are not a valid batch for this log.
    #[error("{0}")]
    InvalidBatch(String),
    /// The log changed between planning and writing the append.
    #[error("the log of {0} changed after the append was planned; plan the append again")]
    StalePlan(String),
    /// A disk operation failed. No batch of the group is in the log.
    #[error(transparent)]
    Storage(#[from] Arc<LogError>),
}

impl AppendError {
    /// Returns whether the disk was full.
    #[must_use]
    pub fn is_full(&self) -> bool {
        matches!(self, Self::Storage(error) if error.is_full())
    }
}

/// The reason why a read failed.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The offset has not been written yet or has been deleted.
    #[error("offset {offset} is outside the range {log_start}..={end}")]
    OffsetOutOfRange {
        /// The requested offset.
        offset: Offset,
        /// The log start offset.
        log_start: Offset,
        /// The end of the log.
        end: Offset,
    },
    /// An I/O operation failed.
    #[error("cannot read {} at byte {position}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The position in the file.
        position: u64,
        /// The error from the operating system.
        source: io::Error,
    },
    /// Published bytes differ from the ones that were written, because the disk lost or changed them.
    #[error("{} is corrupt at byte {position}: {reason}; restore it from a replica or a backup", path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The position in the file.
        position: u64,
        /// A description of the problem.
        reason: String,
    },
    /// The offset is in a quarantined range, which was found to be corrupt and is not served.
    #[error(
        "{} is corrupt at byte {}: {}; offsets {} to {} are lost, and the next readable offset is {}",
        path.display(), range.position, range.cause, range.offset, Offset(range.end_offset.0 - 1), range.end_offset
    )]
    Quarantined {
        /// The file.
        path: PathBuf,
        /// The corrupt range and its cause.
        range: QuarantinedRange,
    },
    /// The log has lost the files of these offsets, which another replica may have.
    #[error("the files with offsets {} to {} are missing or incomplete", .0.start, .0.end.plus(-1))]
    Hole(Range<Offset>),
    /// The offset is only in remote storage.
    #[error("offset {offset} has moved to remote storage")]
    Tiered {
        /// The requested offset.
        offset: Offset,
    },
    /// The log was truncated during the read, and the offset no longer exists.
    #[error("the log was truncated below offset {offset} during the read")]
    Truncated {
        /// The requested offset.
        offset: Offset,
    },
}

impl ReadError {
    /// Returns whether a non-blocking read failed because it would have had to wait for the disk.
    #[must_use]
    pub fn would_block(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::WouldBlock)
    }

    /// Converts this into the error of an operation on the whole log in `dir`.
    pub(crate) fn into_log_error(self, dir: &Path) -> LogError {
        match self {
            Self::Io { path, source, .. } => LogError::Io { action: "read", path, source },
            Self::Corrupt { path, position, reason } => LogError::Corrupt { path, position, reason },
            Self::Quarantined { path, range } => {
                LogError::Corrupt { path, position: u64::from(range.position), reason: range.cause }
            }
            Self::Hole(_) => {
                LogError::Corrupt { path: dir.to_owned(), position: 0, reason: self.to_string() }
            }
            Self::OffsetOutOfRange { offset, log_start, end } => {
                LogError::OffsetOutOfRange { path: dir.to_owned(), offset, low: log_start, high: end }
            }
            Self::Tiered { offset } | Self::Truncated { offset } => {
                LogError::OffsetOutOfRange { path: dir.to_owned(), offset, low: offset, high: offset }
            }
        }
    }
}
