//! Backs up any running Kafka cluster to a directory or a bucket, and restores it to Klamm at the original offsets.
//!
//! **Invariants:**
//! - A backup has every retained record that was committed before it began, or it lists the offsets that it lacks.
//! - A restore has each transaction whole or not at all, unless the operator accepts a loss that says otherwise.
//! - A backup exists once its manifest does, which is written last. Neither it nor its objects are ever changed.
//! - Nothing from the store is used before its checksum has been verified.
//!
//! This library exists for `klamm backup`. It is not covered by semantic versioning.

mod batches;
mod create;
mod error;
mod job;
mod keys;
mod lease;
mod manifest;
mod origin;
mod outline;
mod plan;
mod prune;
mod repository;
mod restore;
mod verify;
mod workers;

pub use crate::create::{CreateOptions, create};
pub use crate::error::BackupError;
pub use crate::job::{Job, Progress};
pub use crate::keys::BackupId;
pub use crate::manifest::{Manifest, ManifestError, PartitionBackup, Summary, TopicBackup, Wholeness};
pub use crate::plan::{ArchivedPartition, ArchivedTopic, Cause, Hole, Loss, Plan, Source, Stage, TopicPlan};
pub use crate::prune::{Keep, Pruning, prune};
pub use crate::repository::Repository;
pub use crate::restore::{Restore, RestoreOptions, Restored, TopicRestore, choose};
pub use crate::verify::{Verification, verify};
