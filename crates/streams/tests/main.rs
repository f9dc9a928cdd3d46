//! The integration tests of klamm-streams.
#![allow(clippy::disallowed_methods, reason = "tokio's clock is also the simulation's clock")]

mod cluster;
mod driver;
mod failures;
mod java;
mod simulation;
mod support;
mod topologies;
