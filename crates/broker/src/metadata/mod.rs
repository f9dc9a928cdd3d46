//! The cluster's metadata on this node: the [`log`], the controller that decides what is written there, and the
//! [`follower`] that makes partitions follow. Everybody else asks through [`client`]; [`parts`] puts them together.
//!
//! A node that founds a cluster is its own quorum: a record is committed once it is flushed. Nothing but the log knows.
//! One of several follows or leads a quorum ([`member`]); it asks the controller that leads as any other node
//! ([`remote`]), also where that is itself ([`active`]).

pub(crate) mod active;
pub(crate) mod applier;
pub(crate) mod client;
mod controller_host;
mod deletions;
pub(crate) mod error;
pub(crate) mod follower;
pub(crate) mod history;
pub(crate) mod inspect;
mod log;
pub mod member;
pub mod observed;
pub(crate) mod parts;
pub(crate) mod past;
pub(crate) mod recovery;
pub(crate) mod remote;
mod remote_commands;
mod replica;
mod snapshots;
pub(crate) mod store;

#[cfg(test)]
mod moving_in_tests;
