//! Connectors' configurations and statuses, and a client for Kafka Connect's REST API. It works with Klamm's worker and
//! with Java's.

mod api;
mod config;
mod secrets;
mod status;

pub use self::api::{ConnectApi, ConnectError, InvalidWorkerUrl, URL_KEY, connector_path};
pub use self::config::{ConfigError, ConfigFile, ConfigFileError, ConnectorConfig, HIDDEN, config_from_json};
pub use self::secrets::{hide_secrets, is_secret, secret_url_parts, value_without_secrets};
pub use self::status::{ConnectorStatus, TaskStatus, WARNING_PREFIX};
