//! Loads the broker's configuration, validates it and converts it to typed values.
//!
//! In order of precedence, the sources are `--set key=value`, `KAFKA_*` environment variables, a properties
//! file and the defaults. `klamm_cluster::config` defines which keys exist and which values they accept. This
//! crate handles the sources and the typed values, and ensures that no key is silently ignored.
//!
//! It opens no files or sockets. The caller supplies the text of each source, and a function that reads files
//! for configuration providers.

mod balancer;
mod broker;
mod consistency;
mod fetchers;
mod image;
mod java_agents;
mod kafka_script;
mod legacy;
mod listeners;
mod load;
mod metadata_log;
mod problem;
mod providers;
mod quorum;
mod reader;
pub mod remote;
pub mod secrets;
mod sources;
mod test_defaults;
mod users;
mod validation;
mod zookeeper;

#[cfg(test)]
mod legacy_tests;
#[cfg(test)]
mod page;

pub use balancer::{BalancerSettings, balancer_rate};
pub use klamm_cluster::config::Durability;
pub use klamm_util::properties::{MalformedEscape, Property, decode_properties, parse_properties};
pub use klamm_util::text::decode_text;
pub use providers::has_intended_placeholder;
pub use test_defaults::test_defaults;

pub use self::{
    broker::{BrokerConfig, FetchCheckCrcs, InternalTopicConfig},
    fetchers::{KeyFetcher, TokenFetcher, TokenRequest},
    image::variable_settings,
    java_agents::{EXPORTER_LISTENER, EXPORTER_RULES, EXPORTER_VERSION},
    listeners::{HostPort, Listener, SecurityProtocol},
    load::{ConfigProblem, ConfigProblems, LoadedConfig, load},
    metadata_log::MetadataLogLimits,
    problem::Mistake,
    quorum::{ControllerQuorum, VoterConfig},
    remote::{RemoteConfig, StoreClient},
    secrets::is_secret,
    sources::{
        FileReader, Image, Origin, RawSetting, SourceError, Sources, env_var_to_key, is_cluster_id,
        is_free_form_cluster_id,
    },
    users::{BootstrapUsers, PasswordUser},
};
