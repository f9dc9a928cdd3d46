//! Copies topics, their settings and group offsets from any Kafka cluster to Klamm. Each record keeps its offset.
//!
//! **Invariant:** the only state is the target's log end. Batches are appended only at that end, so a restarted mirror or
//! a second one doubles nothing.
//!
//! This library exists for `klamm mirror`. It is not covered by semantic versioning.

mod clusters;
mod copy;
mod groups;
mod mirror;
mod rewrite;
mod survey;
mod topics;
mod verify;

pub use crate::clusters::{Clusters, Selection};
pub use crate::groups::{GroupCopier, UnsettledGroups};
pub use crate::mirror::{Mirror, Progress};
pub use crate::survey::{PartitionStatus, survey};
