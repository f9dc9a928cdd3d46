//! Decides how many tasks a stream processing application has, and which member of its group runs each.
//!
//! The group coordinator uses this crate for streams groups, and `klamm-streams` uses it for classic groups, in
//! which one member computes the assignment. Both therefore reach the same result. The crate does no I/O.

pub mod assignor;
pub mod java_order;
pub mod partitioning;
pub mod task;
