//! The client's state machines, which make all of its decisions.
//!
//! They use no I/O, clock, threads or randomness; the time and random seeds are passed in as arguments. A
//! `handle_*` method takes an event. A `poll*` method returns the actions to perform and the time at which to
//! poll again.

pub(crate) mod api;
pub(crate) mod connection;
pub(crate) mod consumer;
pub(crate) mod metadata;
pub(crate) mod parallel;
pub(crate) mod producer;
pub(crate) mod promise;
pub(crate) mod share;
pub(crate) mod timing;
