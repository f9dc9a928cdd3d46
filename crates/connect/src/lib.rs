//! A Kafka Connect worker with built-in connectors. It is an ordinary Kafka client, so it works with any cluster.
//!
//! This library exists for the `klamm-connect` binary and its tests. It is not covered by semantic versioning.

mod connectors;
mod convert;
mod data;
mod error;
pub mod fuzzing;
mod lake;
mod network;
mod postgres;
mod rest;
mod settings;
mod store;
mod task;
mod transform;
mod worker;

pub use crate::error::TaskError;
pub use crate::network::connector_runtime;
pub use crate::rest::{Api, ApiError, Loggers};
pub use crate::worker::{InvalidSettings, Worker, WorkerSettings};
