//! The broker's configuration: read, checked, typed.
//!
//! `--set key=value` over `KAFKA_*` environment over a properties file over defaults. Which keys exist and what they
//! may hold is defined in `klamm_cluster::config`; here are the sources, the typed values and the rule that no key is
//! read and silently ignored. Opens no file and no socket: the caller brings the texts, and a
//! function that reads the files of configuration providers.

mod broker;
mod consistency;
mod joining;
mod key_fetcher;
mod listeners;
mod load;
mod problem;
mod providers;
mod reader;
pub(crate) mod secrets;
mod sources;

#[cfg(test)]
mod page;

pub use klamm_cluster::config::Durability;
pub use klamm_protocol::properties::{MalformedEscape, Property, decode_text, parse_properties};
pub(crate) use providers::placeholders;

pub use self::{
    broker::{BrokerConfig, FetchCheckCrcs, FirstUsers, InternalTopicConfig},
    joining::{ControllerQuorum, VoterConfig},
    key_fetcher::KeyFetcher,
    listeners::{HostPort, Listener, SecurityProtocol},
    load::{ConfigProblem, ConfigProblems, Loaded, load},
    secrets::is_secret,
    sources::{FileReader, Given, Origin, SourceError, Sources, is_cluster_id, key_of_variable},
};
