//! The settings that sources and sinks share: converters, transforms, error handling and client overrides.

use klamm_client::{Bootstrap, Properties};

use super::connector::Environment;
use crate::convert::Converter;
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

pub struct Pipeline {
    pub(super) key_converter: Converter,
    pub(super) value_converter: Converter,
    pub(super) transforms: Chain,
    pub(super) tolerates_errors: bool,
    pub(super) logs_errors: bool,
    pub(super) producer_overrides: Properties,
    pub(super) consumer_overrides: Properties,
    pub(super) memory_bytes: usize,
}

impl Pipeline {
    /// Returns whether a connector may set a property of its `producer` or `consumer`.
    pub fn can_override(client: &str, key: &str) -> bool {
        client == "producer" && PRODUCER_OVERRIDES.contains(&key)
            || client == "consumer" && CONSUMER_OVERRIDES.contains(&key)
    }

    pub fn from_settings(settings: &Settings<'_>, environment: &Environment, is_source: bool) -> Self {
        // Transient errors are always retried, and the contents of records are never logged.
        settings.ignore(&[
            "errors.retry.",
            "errors.log.include.messages",
            "config.action.reload",
            "tasks.max.enforce",
        ]);
        let header_converter = settings.text("header.converter", "SimpleHeaderConverter");
        if !header_converter.ends_with("SimpleHeaderConverter") {
            settings.problem("header.converter", "the only supported value is SimpleHeaderConverter");
        }
        Self {
            key_converter: Converter::from_settings(settings, true, is_source, &environment.runtime),
            value_converter: Converter::from_settings(settings, false, is_source, &environment.runtime),
            transforms: Chain::from_settings(settings),
            tolerates_errors: settings.choice("errors.tolerance", &["none", "all"]) == "all",
            logs_errors: settings.flag("errors.log.enable", false),
            producer_overrides: overrides(&settings.within("producer.override."), &PRODUCER_OVERRIDES),
            consumer_overrides: if is_source {
                Properties::new()
            } else {
                overrides(&settings.within("consumer.override."), &CONSUMER_OVERRIDES)
            },
            memory_bytes: environment.memory_bytes,
        }
    }
}

/// Connectors run as the worker, so they cannot override addresses, credentials or guarantees.
fn overrides(settings: &Settings<'_>, allowed: &[&str]) -> Properties {
    let mut properties = Properties::new();
    for (key, value) in settings.all_within("") {
        if !allowed.contains(&key) {
            settings.problem(key, format!("cannot be overridden; these can: {}", allowed.join(", ")));
            continue;
        }
        let property = Properties::new().set_verbatim(key, value.trim());
        if let Err(error) = Bootstrap::from(&property).check() {
            settings.problem(key, error);
        }
        properties = properties.and(&property);
    }
    properties
}
