//! The integration tests of klamm-streams.
#![allow(clippy::disallowed_methods, reason = "tokio's clock is also the simulation's clock")]

mod assignment;
mod backlogs;
mod calls;
mod cluster;
mod driver;
mod encodings;
mod failures;
mod foreign_keys;
mod java;
mod late;
mod life_cycle;
mod local_state;
mod models;
mod natural_code;
mod patterns;
mod quiet;
mod recreated;
#[cfg(feature = "schema-registry")]
mod registry;
mod reset;
mod scaling;
mod sending;
mod simulation;
mod support;
mod topologies;
