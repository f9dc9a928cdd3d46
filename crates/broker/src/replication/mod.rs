//! Partition replication between brokers.
//!
//! As a follower, this broker fetches from the leaders ([`fetching`]). As a leader, it reports to the
//! controller which followers are in sync ([`isr`]).
//!
//! `klamm_replication` makes the decisions, and `klamm_storage` owns the logs.

pub(crate) mod fetching;
pub(crate) mod files;
pub(crate) mod isr;
mod repair;
pub(crate) mod replica_reads;
pub(crate) mod replicated_ends;
pub(crate) mod steps;
pub(crate) mod timeouts;
