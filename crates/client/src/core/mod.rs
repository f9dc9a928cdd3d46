//! Everything the client decides. No I/O, clock, thread or randomness: time and seeds are arguments.
//!
//! Methods come in kinds: `handle_*` takes what happened, `poll*` gives what is to be done and when to ask again.

pub(crate) mod api;
pub(crate) mod connection;
pub(crate) mod consumer;
pub(crate) mod metadata;
pub(crate) mod parallel;
pub(crate) mod producer;
pub(crate) mod promise;
pub(crate) mod share;
pub(crate) mod timing;
