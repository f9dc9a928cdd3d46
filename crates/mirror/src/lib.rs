//! Copies topics, their settings and group offsets from any Kafka cluster to Klamm. Each record keeps its offset.
//!
//! **Invariants:**
//! - All state is on the target. Batches are appended only at the end of its log, so a restarted mirror or a second one doubles nothing.
//! - Each change of records or topic settings names the topic's [link](klamm_protocol::mirror_link), so a promotion fences it.
//! - A possible loss is recorded in the topic's notes before the copy moves past it.
//!
//! This library exists for `klamm mirror` and `klamm backup`. It is not covered by semantic versioning.

mod acls;
mod batches;
mod clusters;
mod compare;
mod copy;
mod cutover;
mod features;
mod findings;
mod group_settings;
mod groups;
mod heartbeat;
mod keys;
mod lane;
mod layout;
mod ledger;
mod links;
mod metrics;
mod mirror;
mod notes;
mod options;
mod own_topics;
pub mod parts;
mod points;
mod progress;
mod promotion;
mod quiet;
mod rewind;
mod rewrite;
mod rollback;
mod schemas;
mod settings;
mod shared;
mod survey;
mod topics;
mod truncation;
mod verify;

pub use crate::clusters::Clusters;
pub use crate::cutover::{Audit, Cutover};
pub use crate::findings::{Finding, Kind};
pub use crate::groups::GroupReport;
pub use crate::metrics::{Metrics, TopicMetrics};
pub use crate::mirror::Mirror;
pub use crate::notes::Note;
pub use crate::options::{NameFilter, Options, Override, OverrideValue, Selection};
pub use crate::promotion::{CopyPosition, Standby};
pub use crate::rewind::{Cut, Rewind, RewindOutcome, RewindScope};
pub use crate::rollback::PartialTransactions;
pub use crate::survey::{PartitionStatus, Survey};
