//! The simulated network, and the clock, seed and trace that it runs on. [`sim`](crate::sim) builds machines on top of it.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "implements sockets on simulated time"
)]

mod connection;
mod network;
mod timeline;

pub(crate) use self::connection::SimTransport;
pub(crate) use self::network::{Interface, Network, SimListener};
pub(crate) use self::timeline::Timeline;
