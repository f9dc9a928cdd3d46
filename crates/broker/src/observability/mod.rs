//! What a node reports about itself and its clients: metrics, the audit log and log levels.

pub(crate) mod activity;
pub(crate) mod audit;
pub(crate) mod cluster;
pub(crate) mod disks;
pub(crate) mod exposition;
pub(crate) mod histogram;
pub mod loggers;
pub(crate) mod mbeans;
pub(crate) mod metrics;
pub(crate) mod process;
pub(crate) mod quorum;
pub(crate) mod replicas;
pub(crate) mod requests;
pub(crate) mod telemetry;
pub(crate) mod topics;
