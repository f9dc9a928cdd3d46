//! A schema registry with Confluent's REST API and its topic `_schemas`.
//!
//! A [`Registry`] is a client of its cluster, also within a broker. `state` decides and is pure, `store` keeps the topic,
//! `http` has the routes. Any number of registries serve one topic: there is no election and no forwarding, as the
//! partition takes one decision for each state (ADR 0023).

mod registry;
mod remote;

mod http;
mod state;
mod store;

mod error;
mod names;

#[doc(hidden)]
pub use crate::http::Rehearsal;
pub use crate::names::topic_of;
pub use crate::registry::{NotReady, Registry, Settings};
pub use crate::remote::Remote;
pub use klamm_client::schema_registry::{Decoded, RegistryError};
pub use klamm_schema::{KEY_SCHEMA_ID_HEADER, VALUE_SCHEMA_ID_HEADER};
