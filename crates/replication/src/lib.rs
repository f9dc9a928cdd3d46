//! Replication of a partition across brokers. This crate has no I/O, clock, threads or source of randomness.
//!
//! - [`leader`] tracks the followers, the ISR and the high watermark.
//! - [`follower`] decides what a follower does with a fetch response.
//! - [`replica`] decides what becomes of a replica that is damaged or has lost its last records.
//! - [`session`] is the follower's side of an incremental fetch session.
//! - [`throttle`] paces the replicas that are catching up.
//! - [`copying`] has the checks that any replica applies to the data that it receives. Observers of the
//!   metadata log use them too.

pub mod copying;
pub mod follower;
pub mod holes;
pub mod leader;
pub mod replica;
pub mod session;
pub mod throttle;
