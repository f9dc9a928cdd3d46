//! The lag model: what is known about a cluster's groups, and the status that follows from it.
//!
//! This module does no I/O. Times are passed in as milliseconds on a monotonic clock that starts at the
//! wall-clock time.

pub(crate) mod cluster;
pub(crate) mod end_offsets;
pub(crate) mod history;
pub(crate) mod incident;
pub(crate) mod pair;
#[cfg(test)]
mod tests;
pub(crate) mod throughput;
