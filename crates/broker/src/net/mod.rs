//! The network layer: listeners, connections and request framing.
//!
//! Each connection is one task. It does not interpret requests, which is the job of `handlers`.

pub(crate) mod connection;
#[cfg(test)]
mod connection_tests;
pub(crate) mod input;
pub(crate) mod listener;
mod rare_events;
