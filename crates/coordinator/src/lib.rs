//! The state machines of the group, transaction and share coordinators.
//!
//! Every coordinator is a state machine over the records of one partition of an internal topic; see
//! [`contract`]. This crate deliberately does no I/O: it opens no files or sockets, reads no clock and spawns
//! no tasks. The broker's coordinator host appends the records, waits for them to commit, runs the timers,
//! and loads a state machine by replaying its partition.
//!
//! **Invariant:** long-lived state never holds a slice of a request buffer
//! ([`klamm_protocol::wire::WireStr`], `Bytes`). Stored strings and bytes are copied into allocations of
//! their own size.

pub mod contract;
pub mod group;
mod re2;
pub mod record;
mod runs;
pub mod schedule;
pub mod share_partition;
pub mod share_state;
pub mod transaction;
