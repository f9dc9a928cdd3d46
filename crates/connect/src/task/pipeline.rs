//! The settings that sources and sinks share: converters, transforms, error handling and client overrides.

use klamm_client::{Bootstrap, Properties};

use super::connector::Environment;
use crate::convert::{Converter, HeaderConverter};
use crate::settings::Settings;
use crate::transform::Chain;

const PRODUCER_OVERRIDES: [&str; 14] = [
    "batch.size",
    "buffer.memory",
    "client.id",
    "compression.gzip.level",
    "compression.lz4.level",
    "compression.type",
    "compression.zstd.level",
    "delivery.timeout.ms",
    "linger.ms",
    "max.block.ms",
    "max.request.size",
    "partitioner.ignore.keys",
    "request.timeout.ms",
    "transaction.timeout.ms",
];
const CONSUMER_OVERRIDES: [&str; 14] = [
    "auto.offset.reset",
    "client.id",
    "client.rack",
    "fetch.max.bytes",
    "fetch.max.wait.ms",
    "fetch.min.bytes",
    "group.id",
    "heartbeat.interval.ms",
    "max.partition.fetch.bytes",
    "max.poll.interval.ms",
    "max.poll.records",
    "metadata.max.age.ms",
    "request.timeout.ms",
    "session.timeout.ms",
];

/// Client properties that may be given with the value that they always have.
const FIXED_PROPERTIES: [(&str, &str); 5] = [
    ("acks", "all"),
    ("acks", "-1"),
    ("enable.idempotence", "true"),
    ("enable.auto.commit", "false"),
    ("isolation.level", "read_committed"),
];

pub struct Pipeline {
    pub key_converter: Converter,
    pub value_converter: Converter,
    pub(super) header_converter: HeaderConverter,
    pub(super) transforms: Chain,
    pub(super) tolerates_errors: bool,
    pub(super) logs_errors: bool,
    pub(super) producer_overrides: Properties,
    pub(super) consumer_overrides: Properties,
    pub(super) memory_bytes: usize,
}

/// The reason why a client property cannot be overridden. The message follows the name of the setting.
#[derive(Debug, thiserror::Error)]
pub enum OverrideError {
    #[error("is not supported; all clients use the worker's connection settings")]
    UnsupportedClient,
    #[error("cannot be overridden; these can: {}", allowed.join(", "))]
    Forbidden { allowed: &'static [&'static str] },
    #[error(transparent)]
    InvalidValue(klamm_client::Error),
}

impl Pipeline {
    /// Checks a property that a connector or the worker sets for a `producer` or a `consumer`. Connectors run as the
    /// worker, so they cannot override addresses, credentials or guarantees.
    pub fn check_override(client: &str, key: &str, value: &str) -> Result<(), OverrideError> {
        if FIXED_PROPERTIES.contains(&(key, value.trim())) {
            return Ok(());
        }
        let allowed: &[&str] = match client {
            "producer" => &PRODUCER_OVERRIDES,
            "consumer" => &CONSUMER_OVERRIDES,
            _ => return Err(OverrideError::UnsupportedClient),
        };
        if !allowed.contains(&key) {
            return Err(OverrideError::Forbidden { allowed });
        }
        Bootstrap::from(&Properties::new().set_verbatim(key, value.trim()))
            .check()
            .map(drop)
            .map_err(OverrideError::InvalidValue)
    }

    pub fn from_settings(settings: &Settings<'_>, environment: &Environment, is_source: bool) -> Self {
        // Transient errors are always retried, and the contents of records are never logged.
        settings.ignore(&[
            "errors.retry.",
            "errors.log.include.messages",
            "config.action.reload",
            "tasks.max.enforce",
            "topic.creation.enable",
        ]);
        // Only workers before Kafka 3.0 have these, and they never applied to a connector.
        settings.ignore(&[
            "internal.key.converter",
            "internal.key.converter.",
            "internal.value.converter",
            "internal.value.converter.",
        ]);

        Self {
            key_converter: Converter::from_settings(settings, true, is_source, &environment.runtime),
            value_converter: Converter::from_settings(settings, false, is_source, &environment.runtime),
            header_converter: HeaderConverter::from_settings(settings),
            transforms: Chain::from_settings(settings),
            tolerates_errors: settings.choice("errors.tolerance", &["none", "all"]) == "all",
            logs_errors: settings.flag("errors.log.enable", false),
            producer_overrides: overrides(settings, "producer"),
            consumer_overrides: if is_source { Properties::new() } else { overrides(settings, "consumer") },
            memory_bytes: environment.memory_bytes,
        }
    }
}

fn overrides(settings: &Settings<'_>, client: &str) -> Properties {
    let own = settings.within(&format!("{client}.override."));
    let mut properties = Properties::new();
    for (key, value) in own.all_within("") {
        properties = properties.set_verbatim(key, value.trim());
    }

    // A value can depend on another, as the session timeout does on the heartbeat interval.
    let are_valid_together = Bootstrap::from(&properties).check().is_ok();
    for (key, value) in own.all_within("") {
        match Pipeline::check_override(client, key, value) {
            Err(OverrideError::InvalidValue(_)) if are_valid_together => {}
            outcome => outcome.unwrap_or_else(|error| own.problem(key, error)),
        }
    }
    properties
}
