//! The commands that check, grow, shrink and rebalance a cluster. They use only Kafka's admin APIs.
//!
//! The cluster is the only state. A command plans from the metadata and the running reassignments, so running
//! it again resumes it.

pub(crate) mod controller;
mod directories;
pub(crate) mod election;
mod goal;
pub(crate) mod health;
pub(crate) mod migration;
pub(crate) mod mover;
pub(crate) mod nodes;
pub(crate) mod placement;
pub(crate) mod rates;
pub(crate) mod throttle;
pub(crate) mod verify;
mod waiting;
