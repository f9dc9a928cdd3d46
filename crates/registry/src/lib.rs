//! A schema registry that is compatible with Confluent's REST API and its `_schemas` topic.
//!
//! A [`Registry`] is a client of its cluster, even when it runs inside a broker. `state` makes all decisions
//! and does no I/O, `store` reads and writes the topic, and `http` serves the routes.
//!
//! Any number of registries can serve the same topic. There is no leader election and no forwarding, because
//! the partition accepts only one of several writes that were based on the same state (ADR 0023).

mod client;
mod registry;

mod http;
mod state;
mod store;

mod error;
mod names;

pub use crate::client::RegistryClient;
#[doc(hidden)]
pub use crate::http::InMemoryRegistry;
pub use crate::names::topic_of;
pub use crate::registry::{NotReady, Registry, RegistrySettings, RegistrySettingsError};
pub use klamm_client::schema_registry::RegistryError;
