//! A partition's log on disk, in Kafka's file formats.
//!
//! [`Log`] is the only writer. [`Log::plan`] prepares an append without I/O, and [`Log::write`] performs it
//! with one vectored write. All other code reads the published [`PartitionView`]. The [`directory`] module
//! manages the log directory that contains the partitions, and all file access goes through [`disk`].
//!
//! The crate is synchronous. It uses no runtime, no clock (the time is an argument) and no randomness. It
//! does not log either: it returns its findings to the caller.
//!
//! Start reading at `log` (the writer), `plan` and `write` (appending), `read` (reading), `start` (opening
//! and recovery), `producer` (idempotence and transactions) and `cleaner` (compaction).
//!
//! **Invariant:** power may fail at any I/O step of any change to a log, or of the recovery that follows. No
//! acknowledged record is lost, and no aborted record is treated as committed (see `sim/tests/every_step.rs`
//! and `sim/tests/power_cuts.rs`).

pub mod cleaner;
pub mod directory;
pub mod disk;
pub mod prefetch;
pub mod tiered;

mod config;
mod error;
mod limits;

mod start;

mod copy;
mod flag_file;
mod flush;
mod flush_state;
mod footprint;
mod holes;
mod journal;
mod log;
mod loss_markers;
mod plan;
mod refill;
mod removal;
mod repair;
mod replaced;
mod reserve;
mod retention;
mod truncate;
mod upkeep;
mod vanished;
mod verification;
mod write;

mod read;

mod active;
mod files;
mod leader_epochs;
mod quarantine;
mod remnant;
mod segment;
mod segment_list;

mod producer;

pub use config::LogConfig;
pub use copy::LogCopy;
pub use error::{AppendError, LogError, ReadError};
pub use flag_file::FlagFile;
pub use flush::FlushJob;
pub use journal::{
    CommitJournal, FullHalf, JOURNAL, JournalContents, JournalRound, JournaledBatches, JournaledLogs,
    KAFKA_GUARD, read_journal, release_journal_reserve, remove_journal, rewrite_journal,
};
pub use leader_epochs::{EpochEnd, EpochStart, LeaderEpochs};
pub use limits::{LogLimits, LogPosition};
pub use log::Log;
pub use plan::{AppendContext, AppendPlan, BatchAppendInfo, trusted_batch};
pub use producer::{
    AppendOrigin, BatchMetadata, EndMarker, ProducerEntry, ProducerState, TransactionClaim,
    UnstableTransaction, VerificationTicket, end_marker,
};
pub use quarantine::QuarantinedRange;
pub use read::{CheckedRead, Corruption, PartitionView, ReadBuffer, Segments, TimestampOffset};
pub use refill::Refill;
pub use remnant::{Kind as RemnantKind, examine as examine_remnant};
pub use removal::Removal;
pub use reserve::Reserve;
pub use retention::{HeadTruncation, RetentionLimits};
pub use segment::{AbortedTransaction, ChainBudget, FileRegion, Segment, SegmentFile};
pub use start::{CorruptLocation, OpenLogOptions, RecoveryReport, Remnant, Truncation};
