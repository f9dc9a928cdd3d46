//! Validation of dynamic configs for brokers, groups and client metrics subscriptions.
//!
//! Each function takes the complete set of values that would be stored, because Kafka validates the result of
//! a change rather than the change itself.
//!
//! Some keys are dynamic in Kafka but are read only at startup in Klamm: the listeners, and the TLS and SASL
//! settings without a listener prefix. Instead of storing them without effect, Klamm rejects them with
//! Kafka's message for non-dynamic keys. The Kerberos keys are the exception: they take effect without a prefix too.

use std::{collections::BTreeSet, sync::Arc};

use klamm_protocol::topics::check_topic_name;
use klamm_util::ordered::CollectOrdered;

use super::{
    definition::{
        UpdateMode, Visibility, broker_definition, broker_definitions, group_definitions, topic_definitions,
        without_listener_prefix,
    },
    disk_cap::DiskCap,
    error::ConfigError,
    group_bounds::validate_group_bounds,
    layers::{ConfigLayers, Values},
    subscription::Subscription,
    value::{ConfigValue, parse_value, split_list},
};
use crate::image::ConfigValues;

/// Validates the dynamic configs of one broker, or the cluster-wide ones if `per_broker` is false, as far as that is
/// possible without the broker's static config. [`validate_broker_change`] does the rest.
pub fn validate_broker_configs(configs: &Values, per_broker: bool) -> Result<(), ConfigError> {
    let keys_where = |predicate: &dyn Fn(&str) -> bool| -> Vec<String> {
        configs.keys().filter(|name| predicate(name)).cloned().collect()
    };
    let fail_on = |names: Vec<String>, error: fn(Vec<String>) -> ConfigError| {
        if names.is_empty() { Ok(()) } else { Err(error(names)) }
    };
    let mode = |name: &str| broker_definitions().get(name).map(|definition| definition.update_mode);

    fail_on(keys_where(&|name| mode(name) == Some(UpdateMode::ReadOnly)), ConfigError::NotDynamic)?;
    fail_on(keys_where(&|name| requires_listener_prefix(name)), ConfigError::NeedsListenerPrefix)?;
    for (name, text) in configs {
        if let Some(definition) = broker_definition(name) {
            parse_value(definition, text)?;
        }
    }

    let is_per_broker = |name: &str| {
        mode(name) == Some(UpdateMode::PerBroker)
            || without_listener_prefix(name).is_some_and(|base| mode(base) == Some(UpdateMode::PerBroker))
    };
    if !per_broker {
        fail_on(keys_where(&is_per_broker), ConfigError::PerBrokerOnly)?;
    }

    let is_rejected = |name: &str| {
        let is_startup_only = is_per_broker(name)
            && !name.starts_with("sasl.kerberos.")
            && name != CORDONED
            && !is_listener_security_override(name);
        // Permission to alter configs must not allow a client to choose which OAuth tokens are trusted.
        is_startup_only
            || without_listener_prefix(name).is_some_and(|key| key.starts_with("sasl.oauthbearer."))
    };
    fail_on(keys_where(&is_rejected), ConfigError::NotDynamic)?;
    reject_misspelt_keys(configs)?;

    let alone = ConfigLayers { broker: Arc::new(configs.clone()), ..ConfigLayers::default() };
    DiskCap::from_layers(&alone)?;
    validate_cleaner_threads(&alone, &alone)?;
    validate_log_times(&alone)
}

/// Checks new dynamic configs against the rest of a broker's configuration, which only that broker knows.
pub fn validate_broker_change(
    configs: &Values,
    per_broker: bool,
    layers: &ConfigLayers,
) -> Result<(), ConfigError> {
    let mut next = layers.clone();
    let layer = if per_broker { &mut next.broker } else { &mut next.cluster };
    *layer = Arc::new(configs.clone());

    // A value that no longer fits, such as the cordon of a disk that has been removed, must not block other changes.
    let has_changed = |name: &str| next.text(name) != layers.text(name);
    if has_changed(CORDONED) {
        validate_cordons(&next)?;
    }
    if has_changed("log.cleaner.threads") {
        validate_cleaner_threads(layers, &next)?;
    }
    let sets_group_config = configs.keys().any(|name| name.starts_with("group.") && has_changed(name));
    if sets_group_config || validate_group_bounds(layers).is_ok() {
        validate_group_bounds(&next)?;
    }
    Ok(())
}

/// Rejects unknown keys of the disk cap and the balancer. Other unknown keys are stored, as in Kafka, but a typo in one
/// of these could leave a topic unprotected.
fn reject_misspelt_keys(configs: &Values) -> Result<(), ConfigError> {
    let is_ours = |name: &str| name.starts_with("klamm.disk.") || name.starts_with("klamm.balance.");
    let Some((name, value)) =
        configs.iter().find(|(name, _)| is_ours(name) && broker_definition(name).is_none())
    else {
        return Ok(());
    };
    let known = broker_definitions().iter().map(|definition| definition.name).filter(|name| is_ours(name));
    let problem = match klamm_util::nearest::nearest_key(name, known) {
        Some(nearest) => format!("this is not a known key; did you mean {nearest}?"),
        None => "this is not a known key".to_owned(),
    };
    Err(ConfigError::invalid_value(name, value, &problem))
}

/// The key that lists the log directories that accept no new replicas (KIP-1066).
const CORDONED: &str = "cordoned.log.dirs";

/// Returns whether `name` is a TLS or SASL key with a listener prefix. For that listener, it takes precedence
/// over the unprefixed key.
#[must_use]
pub fn is_listener_security_override(name: &str) -> bool {
    without_listener_prefix(name).is_some_and(|key| key.starts_with("ssl.") || key.starts_with("sasl."))
}

/// Checks that every cordoned path is a log directory.
pub fn validate_cordons(layers: &ConfigLayers) -> Result<(), ConfigError> {
    let list = |name: &str| match layers.value(name) {
        Some(ConfigValue::List(items)) => Some(items),
        _ => None,
    };
    let dirs = list("log.dirs").or_else(|| list("log.dir")).unwrap_or_default();
    let mut cordoned = list(CORDONED).unwrap_or_default();
    cordoned.retain(|path| path != "*" && !dirs.contains(path));
    if cordoned.is_empty() { Ok(()) } else { Err(ConfigError::UnknownCordons(cordoned.join(", "))) }
}

/// Checks that a single change at most doubles or halves the number of cleaner threads, as Kafka requires.
fn validate_cleaner_threads(current: &ConfigLayers, next: &ConfigLayers) -> Result<(), ConfigError> {
    let threads = |layers: &ConfigLayers| layers.integer("log.cleaner.threads");
    let (Some(current), Some(next)) = (threads(current), threads(next)) else { return Ok(()) };
    let reject = |problem: String| Err(ConfigError::CleanerThreads(problem));
    if next < 1 {
        return reject("Log cleaner threads should be at least 1".to_owned());
    }
    if next < current / 2 {
        return reject(format!(
            "Log cleaner threads cannot be reduced to less than half the current value {current}"
        ));
    }
    if next > current.max(1) * 2 {
        return reject(format!(
            "Log cleaner threads cannot be increased to more than double the current value {current}"
        ));
    }
    Ok(())
}

/// Checks Kafka's bounds on the log time settings that can be specified in several units.
pub fn validate_log_times(layers: &ConfigLayers) -> Result<(), ConfigError> {
    let time = |topic_key: &str| {
        let definition = topic_definitions().get(topic_key)?;
        layers.inherited_value(definition)?.as_integer()
    };
    if time("segment.ms").is_some_and(|ms| ms < 1) {
        return Err(ConfigError::Requirement("log.roll.ms must be greater than or equal to 1"));
    }
    if time("segment.jitter.ms").is_some_and(|ms| ms < 0) {
        return Err(ConfigError::Requirement("log.roll.jitter.ms must be greater than or equal to 0"));
    }
    if time("retention.ms") == Some(0) {
        return Err(ConfigError::Requirement(
            "log.retention.ms must be unlimited (-1) or, greater than or equal to 1",
        ));
    }
    Ok(())
}

/// Validates the configs of a group, apart from the bounds that a broker's configs set.
pub fn validate_group_values(configs: &Values) -> Result<(), ConfigError> {
    let definitions = group_definitions();
    if let Some(unknown) = configs.keys().find(|name| definitions.get(name).is_none()) {
        return Err(ConfigError::UnknownGroupConfig(unknown.clone()));
    }
    for definition in definitions.iter() {
        if let Some(text) = configs.get(definition.name) {
            parse_value(definition, text)?;
        }
    }
    validate_group_names(configs)
}

/// Validates the configs of a group, including the bounds set by the broker's configs.
pub fn validate_group_configs(configs: &Values, layers: &ConfigLayers) -> Result<(), ConfigError> {
    validate_group_values(configs)?;

    let definitions = group_definitions();
    let value = |name: &str| {
        let definition = definitions.get(name)?;
        let overridden = configs.get(name).and_then(|text| parse_value(definition, text).ok());
        overridden.or_else(|| layers.inherited_value(definition))?.as_integer()
    };
    let limit = |name: &str| layers.value(name).as_ref().and_then(ConfigValue::as_integer);

    for (name, min, max) in GROUP_BOUNDS {
        let Some(number) = value(name) else { continue };
        let allowed = match (limit(min), limit(max)) {
            (Some(min), Some(max)) if !(min..=max).contains(&number) => {
                format!("in the range {min} to {max} inclusive.")
            }
            (Some(min), None) if number < min => format!("greater than or equal to {min}"),
            (None, Some(max)) if number > max => format!("less than or equal to {max}"),
            _ => continue,
        };
        return Err(ConfigError::OutsideRange { name, allowed });
    }

    for (session, heartbeat) in [
        ("consumer.session.timeout.ms", "consumer.heartbeat.interval.ms"),
        ("share.session.timeout.ms", "share.heartbeat.interval.ms"),
        ("streams.session.timeout.ms", "streams.heartbeat.interval.ms"),
    ] {
        if value(session) <= value(heartbeat) {
            return Err(ConfigError::OutsideBound {
                name: session,
                relation: "greater than",
                bound: heartbeat,
            });
        }
    }
    Ok(())
}

/// Validates the names in a group's configs: the assignor, the client tags and the dead-letter topic.
fn validate_group_names(configs: &Values) -> Result<(), ConfigError> {
    const ASSIGNOR: &str = "streams.assignor.name";
    const TAGS: &str = "streams.rack.aware.assignment.tags";
    const DEAD_LETTERS: &str = "errors.deadletterqueue.topic.name";
    let text = |name: &str| configs.get(name).map(|text| text.trim());
    let reject = |problem: String| Err(ConfigError::GroupName(problem));
    if let Some(assignor) = text(ASSIGNOR).filter(|assignor| *assignor != "sticky") {
        return reject(format!(
            "{ASSIGNOR} '{assignor}' is not a registered task assignor. Registered assignors are: [sticky]."
        ));
    }
    let tags = split_list(text(TAGS).unwrap_or_default());
    if tags.iter().collect_ordered::<BTreeSet<_>>().len() < tags.len() {
        return reject(format!("{TAGS} must not contain duplicate tag keys."));
    }
    if text(DEAD_LETTERS).is_some_and(|topic| topic.starts_with("__")) {
        return reject(format!("{DEAD_LETTERS}: DLQ topic name must not start with '__'"));
    }
    if let Some(Err(error)) = text(DEAD_LETTERS).filter(|topic| !topic.is_empty()).map(check_topic_name) {
        return reject(format!("{DEAD_LETTERS}: DLQ topic name is not valid - {error}"));
    }
    Ok(())
}

/// Returns the group's override of the integer config `name`, clamped to the broker's current bounds, or
/// `None` if the group does not override it.
pub fn clamped_group_override(configs: &ConfigValues, name: &str, layers: &ConfigLayers) -> Option<i64> {
    let definition = group_definitions().get(name)?;
    let value = parse_value(definition, configs.get(name)?).ok()?.as_integer()?;
    let limit = |name: &str| layers.value(name).as_ref().and_then(ConfigValue::as_integer);
    let (min, max) =
        GROUP_BOUNDS.iter().find(|(key, ..)| *key == name).map_or(("", ""), |(_, min, max)| (*min, *max));
    let value = limit(max).map_or(value, |max| value.min(max));
    Some(limit(min).map_or(value, |min| value.max(min)))
}

/// Each entry holds a group-level key and the broker keys for its minimum and maximum. An empty string means
/// that there is no such bound.
const GROUP_BOUNDS: [(&str, &str, &str); 15] = {
    macro_rules! bounds {
        ($kind:literal, $key:literal) => {
            (
                concat!($kind, ".", $key),
                concat!("group.", $kind, ".min.", $key),
                concat!("group.", $kind, ".max.", $key),
            )
        };
    }
    [
        bounds!("consumer", "heartbeat.interval.ms"),
        bounds!("consumer", "session.timeout.ms"),
        bounds!("consumer", "assignment.interval.ms"),
        bounds!("share", "heartbeat.interval.ms"),
        bounds!("share", "session.timeout.ms"),
        bounds!("share", "record.lock.duration.ms"),
        bounds!("share", "delivery.count.limit"),
        bounds!("share", "partition.max.record.locks"),
        bounds!("share", "assignment.interval.ms"),
        bounds!("streams", "heartbeat.interval.ms"),
        bounds!("streams", "session.timeout.ms"),
        ("streams.num.standby.replicas", "", "group.streams.max.standby.replicas"),
        ("streams.num.warmup.replicas", "", "group.streams.max.warmup.replicas"),
        ("streams.task.offset.interval.ms", "group.streams.min.task.offset.interval.ms", ""),
        bounds!("streams", "assignment.interval.ms"),
    ]
};

/// Validates the configs of a client metrics subscription.
pub fn validate_client_metrics_configs(configs: &Values) -> Result<(), ConfigError> {
    Subscription::parse(configs.iter().map(|(name, text)| (name.as_str(), text.as_str()))).map(drop)
}

/// Returns whether `name` is a keystore or truststore setting, which is dynamic only with a listener prefix.
fn requires_listener_prefix(name: &str) -> bool {
    let is_store = ["ssl.keystore.", "ssl.truststore."].iter().any(|prefix| name.starts_with(prefix));
    broker_definitions().get(name).is_some_and(|definition| {
        definition.visibility == Visibility::Public && (is_store || name == "ssl.key.password")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(pairs: &[(&str, &str)]) -> Values {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    fn broker(pairs: &[(&str, &str)], per_broker: bool) -> String {
        let on_broker = |()| validate_broker_change(&values(pairs), per_broker, &ConfigLayers::default());
        match validate_broker_configs(&values(pairs), per_broker).and_then(on_broker) {
            Ok(()) => "ok".to_owned(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn broker_config_validation_matches_kafka() {
        for per_broker in [true, false] {
            for (name, value, expected) in [
                ("log.retention.ms", "-5", "ok"),
                (
                    "log.retention.ms",
                    "x",
                    "Invalid value x for configuration log.retention.ms: Not a number of type LONG",
                ),
                (
                    "log.retention.hours",
                    "1",
                    "Cannot update these configs dynamically: [log.retention.hours]",
                ),
                ("process.roles", "x", "Cannot update these configs dynamically: [process.roles]"),
                ("log.cleaner.threads", "2", "ok"),
                ("log.cleaner.threads", "0", "Log cleaner threads should be at least 1"),
                (
                    "log.cleaner.threads",
                    "3",
                    "Log cleaner threads cannot be increased to more than double the current value 1",
                ),
                ("nope.nope", "3", "ok"),
                ("max.connections", "5", "ok"),
                (
                    "group.consumer.assignment.interval.ms",
                    "20000",
                    "group.consumer.assignment.interval.ms must be less than or equal to \
                     group.consumer.max.assignment.interval.ms",
                ),
                ("log.roll.ms", "0", "requirement failed: log.roll.ms must be greater than or equal to 1"),
                (
                    "log.segment.bytes",
                    "1000",
                    "Invalid value 1000 for configuration log.segment.bytes: Value must be at least 1048576",
                ),
                (
                    "min.insync.replicas",
                    "0",
                    "Invalid value 0 for configuration min.insync.replicas: Value must be at least 1",
                ),
                (
                    "leader.replication.throttled.rate",
                    "-1",
                    "Invalid value -1 for configuration leader.replication.throttled.rate: Value must be at least 0",
                ),
                (
                    "ssl.keystore.location",
                    "/x",
                    "These security configs can be dynamically updated only per-listener using the listener prefix: \
                     [ssl.keystore.location]",
                ),
            ] {
                assert_eq!(broker(&[(name, value)], per_broker), expected, "{name}={value}");
            }
        }

        assert_eq!(
            broker(&[("listener.name.plaintext.ssl.keystore.location", "/x"), ("listeners", "x")], false),
            "Cannot update these configs at default cluster level, broker id must be specified: \
             [listener.name.plaintext.ssl.keystore.location, listeners]"
        );
        assert_eq!(
            broker(&[("broker.rack", "a"), ("num.partitions", "3")], true),
            "Cannot update these configs dynamically: [broker.rack, num.partitions]"
        );
    }

    #[test]
    fn the_cordon_of_a_removed_directory_blocks_no_other_change() {
        let layers = ConfigLayers { broker: Arc::new(values(&[(CORDONED, "/gone")])), ..Default::default() };
        let change = |pairs| validate_broker_change(&values(pairs), true, &layers);
        assert!(change(&[(CORDONED, "/gone"), ("max.connections", "5")]).is_ok());
        assert!(change(&[(CORDONED, "/other")]).is_err());
    }

    #[test]
    fn keys_read_only_at_startup_are_rejected() {
        assert_eq!(
            broker(&[("listeners", "x")], true),
            "Cannot update these configs dynamically: [listeners]"
        );
        assert_eq!(
            broker(&[("sasl.jaas.config", "x")], true),
            "Cannot update these configs dynamically: [sasl.jaas.config]"
        );
    }

    #[test]
    fn kerberos_keys_are_accepted_per_broker_only() {
        assert_eq!(broker(&[("sasl.kerberos.min.time.before.relogin", "58000")], true), "ok");
        assert_eq!(
            broker(&[("sasl.kerberos.min.time.before.relogin", "58000")], false),
            "Cannot update these configs at default cluster level, broker id must be specified: \
             [sasl.kerberos.min.time.before.relogin]"
        );
    }

    #[test]
    fn group_override_is_clamped_to_broker_bounds() {
        let overrides = |text: &str| ConfigValues::unit("consumer.session.timeout.ms".into(), text.into());
        let number = |configs: &ConfigValues| {
            let layers = ConfigLayers::new(values(&[("group.consumer.max.session.timeout.ms", "50000")]));
            clamped_group_override(configs, "consumer.session.timeout.ms", &layers)
        };
        assert_eq!(number(&overrides("46000")), Some(46_000));
        assert_eq!(number(&overrides("1000")), Some(45_000));
        assert_eq!(number(&overrides("60000")), Some(50_000));
        assert_eq!(number(&overrides("soon")), None);
        assert_eq!(number(&ConfigValues::new()), None);
    }

    #[test]
    fn group_config_validation_matches_kafka() {
        for (name, value, expected) in [
            ("consumer.session.timeout.ms", "45000", "ok"),
            (
                "consumer.session.timeout.ms",
                "1",
                "consumer.session.timeout.ms must be in the range 45000 to 60000 inclusive.",
            ),
            (
                "streams.num.standby.replicas",
                "5",
                "streams.num.standby.replicas must be less than or equal to 2",
            ),
            ("nope", "1", "Unknown group config name: nope"),
            (
                "streams.num.warmup.replicas",
                "1000",
                "streams.num.warmup.replicas must be less than or equal to 20",
            ),
            ("streams.assignor.name", "sticky", "ok"),
            (
                "streams.assignor.name",
                "foo",
                "streams.assignor.name 'foo' is not a registered task assignor. Registered assignors are: [sticky].",
            ),
            ("streams.rack.aware.assignment.tags", "a,b", "ok"),
            (
                "streams.rack.aware.assignment.tags",
                "a,a",
                "streams.rack.aware.assignment.tags must not contain duplicate tag keys.",
            ),
            ("errors.deadletterqueue.topic.name", "dlq.foo", "ok"),
            ("errors.deadletterqueue.topic.name", "", "ok"),
            (
                "errors.deadletterqueue.topic.name",
                "..",
                "errors.deadletterqueue.topic.name: DLQ topic name is not valid - a topic cannot be named '.' or '..'",
            ),
            (
                "errors.deadletterqueue.topic.name",
                "__foo",
                "errors.deadletterqueue.topic.name: DLQ topic name must not start with '__'",
            ),
            (
                "share.isolation.level",
                "x",
                "Invalid value x for configuration share.isolation.level: String must be one of: read_committed, \
                 read_uncommitted",
            ),
        ] {
            let result = validate_group_configs(&values(&[(name, value)]), &ConfigLayers::default());
            assert_eq!(result.map_or_else(|error| error.to_string(), |()| "ok".to_owned()), expected);
        }
    }

    #[test]
    fn a_session_timeout_must_exceed_the_heartbeat_interval() {
        let layers = ConfigLayers::new(values(&[("group.consumer.max.heartbeat.interval.ms", "50000")]));
        assert_eq!(
            validate_group_configs(&values(&[("consumer.heartbeat.interval.ms", "45000")]), &layers)
                .expect_err("the config is invalid")
                .to_string(),
            "consumer.session.timeout.ms must be greater than consumer.heartbeat.interval.ms"
        );
    }

    #[test]
    fn group_bounds_name_known_settings() {
        for (name, min, max) in GROUP_BOUNDS {
            assert!(group_definitions().get(name).is_some(), "{name}");
            assert!(min.is_empty() || broker_definitions().get(min).is_some(), "{min}");
            assert!(max.is_empty() || broker_definitions().get(max).is_some(), "{max}");
        }
    }

    #[test]
    fn client_metrics_config_validation_matches_kafka() {
        for (name, value, expected) in [
            (
                "interval.ms",
                "1",
                "Invalid value 1 for interval.ms, interval must be between 100 and 3600000 (1 hour)",
            ),
            ("interval.ms", "x", "Invalid value x for configuration interval.ms: Not a number of type INT"),
            ("nope", "1", "Unknown client metrics configuration: nope"),
            ("match", "x", "Illegal client matching pattern: x"),
            ("match", "foo=a", "Illegal client matching pattern: foo=a"),
            ("match", "client_id=a.*", "ok"),
            ("match", "client_id=a)(", "Illegal client matching pattern: client_id=a)("),
            ("metrics", "a,b", "ok"),
            ("metrics", "", "ok"),
        ] {
            let result = validate_client_metrics_configs(&values(&[(name, value)]));
            assert_eq!(result.map_or_else(|error| error.to_string(), |()| "ok".to_owned()), expected);
        }
    }
}
