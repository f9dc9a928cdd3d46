//! KRaft, the protocol by which a quorum of controllers replicates the metadata log. This crate has no I/O,
//! clock, threads or source of randomness.
//!
//! An [`observer`] only follows the log, as brokers do. A [`member`] also votes and leads, as controllers do.

pub mod log_summary;
pub mod member;
pub mod observer;
