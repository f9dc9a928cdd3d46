//! `klamm gateway`: stores webhooks and browser events in topics, and serves topics as server-sent events.
//!
//! The gateway is an ordinary Kafka client without state. Each endpoint has its own client, memory and limits, so that a
//! flood of one does not hold up another.
//!
//! **Invariants:**
//! - A `POST` gets 200 only after all in-sync replicas have the record.
//! - A viewer that misses a record receives a `gap` event in its place.
//! - No secret, signature or token reaches a log, a metric or a record.
//!
//! This library exists for the `klamm` binary. It is not covered by semantic versioning.

mod cluster;
mod endpoints;
mod events;
mod feed;
mod file;
mod gateway;
mod guard;
mod outcome;
mod rate;
mod receive;
mod ring;
mod settings;
mod signature;
mod status;
mod token;
mod viewer;
mod writer;

pub use crate::cluster::{Cluster, ClusterError};
pub use crate::events::{Position, data_lines};
pub use crate::file::{FileError, GatewayFile};
pub use crate::gateway::{EndpointReport, Gateway, PORT_LIMITS};
pub use crate::settings::{Address, Settings};
pub use crate::signature::{SignedRequest, Verifier};
