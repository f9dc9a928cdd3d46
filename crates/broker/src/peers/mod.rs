//! Connections to other nodes.
//!
//! Every request that this node sends goes through a [`connection`]. [`brokers`] keeps idle connections to the other brokers.

pub(crate) mod batches;
pub(crate) mod brokers;
pub(crate) mod connection;
pub(crate) mod log_dirs;
mod pool;
pub(crate) mod reads;
pub(crate) mod transactions;
