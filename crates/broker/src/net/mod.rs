//! The network side: listeners, connections, frames.
//!
//! A connection is one task. It deliberately knows no API: `handlers` decides what a
//! frame means.

pub(crate) mod connection;
#[cfg(test)]
mod connection_tests;
pub(crate) mod controller_listener;
pub(crate) mod input;
pub(crate) mod listener;
mod rare_events;
