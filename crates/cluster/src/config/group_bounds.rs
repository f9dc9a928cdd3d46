//! Validates the broker-level group configs against each other: each default must lie within its bounds, and
//! a heartbeat interval must be shorter than its session timeout.
//!
//! This module checks one set of values at a time. Per-group overrides are validated in [`super::dynamic`].
//!
//! Invariant: the same combinations are rejected as in Kafka 4.4.0, with the same messages (see
//! `ConfigError`).

use super::{error::ConfigError, layers::ConfigLayers, value::ConfigValue};

const AT_LEAST: &str = "greater than or equal to";
const AT_MOST: &str = "less than or equal to";
const LESS_THAN: &str = "less than";

type Rule = (&'static str, &'static str, &'static str);

/// Kafka's rules, in the order and direction in which Kafka checks them. Each rule is a key, a relation and
/// the key that bounds it.
const RULES: &[Rule] = {
    macro_rules! rules {
        ($($name:literal $relation:ident $bound:literal;)*) => {
            &[$((concat!("group.", $name), $relation, concat!("group.", $bound))),*]
        };
    }
    rules! {
        "consumer.max.heartbeat.interval.ms" AT_LEAST "consumer.min.heartbeat.interval.ms";
        "consumer.heartbeat.interval.ms" AT_LEAST "consumer.min.heartbeat.interval.ms";
        "consumer.heartbeat.interval.ms" AT_MOST "consumer.max.heartbeat.interval.ms";
        "consumer.max.session.timeout.ms" AT_LEAST "consumer.min.session.timeout.ms";
        "consumer.session.timeout.ms" AT_LEAST "consumer.min.session.timeout.ms";
        "consumer.session.timeout.ms" AT_MOST "consumer.max.session.timeout.ms";
        "consumer.heartbeat.interval.ms" LESS_THAN "consumer.session.timeout.ms";
        "consumer.max.assignment.interval.ms" AT_LEAST "consumer.min.assignment.interval.ms";
        "consumer.assignment.interval.ms" AT_LEAST "consumer.min.assignment.interval.ms";
        "consumer.assignment.interval.ms" AT_MOST "consumer.max.assignment.interval.ms";
        "share.max.heartbeat.interval.ms" AT_LEAST "share.min.heartbeat.interval.ms";
        "share.heartbeat.interval.ms" AT_LEAST "share.min.heartbeat.interval.ms";
        "share.heartbeat.interval.ms" AT_MOST "share.max.heartbeat.interval.ms";
        "share.max.session.timeout.ms" AT_LEAST "share.min.session.timeout.ms";
        "share.session.timeout.ms" AT_LEAST "share.min.session.timeout.ms";
        "share.session.timeout.ms" AT_MOST "share.max.session.timeout.ms";
        "share.heartbeat.interval.ms" LESS_THAN "share.session.timeout.ms";
        "share.max.assignment.interval.ms" AT_LEAST "share.min.assignment.interval.ms";
        "share.assignment.interval.ms" AT_LEAST "share.min.assignment.interval.ms";
        "share.assignment.interval.ms" AT_MOST "share.max.assignment.interval.ms";
        "streams.max.heartbeat.interval.ms" AT_LEAST "streams.min.heartbeat.interval.ms";
        "streams.heartbeat.interval.ms" AT_LEAST "streams.min.heartbeat.interval.ms";
        "streams.heartbeat.interval.ms" AT_MOST "streams.max.heartbeat.interval.ms";
        "streams.max.session.timeout.ms" AT_LEAST "streams.min.session.timeout.ms";
        "streams.session.timeout.ms" AT_LEAST "streams.min.session.timeout.ms";
        "streams.session.timeout.ms" AT_MOST "streams.max.session.timeout.ms";
        "streams.heartbeat.interval.ms" LESS_THAN "streams.session.timeout.ms";
        "streams.num.standby.replicas" AT_MOST "streams.max.standby.replicas";
        "streams.num.warmup.replicas" AT_MOST "streams.max.warmup.replicas";
        "streams.task.offset.interval.ms" AT_LEAST "streams.min.task.offset.interval.ms";
        "streams.max.assignment.interval.ms" AT_LEAST "streams.min.assignment.interval.ms";
        "streams.assignment.interval.ms" AT_LEAST "streams.min.assignment.interval.ms";
        "streams.assignment.interval.ms" AT_MOST "streams.max.assignment.interval.ms";
        "share.delivery.count.limit" AT_LEAST "share.min.delivery.count.limit";
        "share.max.delivery.count.limit" AT_LEAST "share.delivery.count.limit";
        "share.record.lock.duration.ms" AT_LEAST "share.min.record.lock.duration.ms";
        "share.max.record.lock.duration.ms" AT_LEAST "share.record.lock.duration.ms";
        "share.partition.max.record.locks" AT_LEAST "share.min.partition.max.record.locks";
        "share.max.partition.max.record.locks" AT_LEAST "share.partition.max.record.locks";
        "share.max.share.sessions" AT_LEAST "share.max.size";
    }
};

/// Checks that the broker-level group configs are consistent with each other.
pub fn validate_group_bounds(layers: &ConfigLayers) -> Result<(), ConfigError> {
    let number = |name: &str| layers.value(name).as_ref().and_then(ConfigValue::as_integer);
    for &(name, relation, bound) in RULES {
        let (Some(value), Some(limit)) = (number(name), number(bound)) else { continue };
        let holds = match relation {
            AT_LEAST => value >= limit,
            AT_MOST => value <= limit,
            _ => value < limit,
        };
        if !holds {
            return Err(ConfigError::OutsideBound { name, relation, bound });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{super::broker_definitions, *};

    /// The expected results are those of Kafka 4.4.0 at startup.
    #[test]
    fn group_bounds_validation_matches_kafka() {
        let cases = include_str!("testdata/group_bounds.tsv");
        for line in cases.lines() {
            let (settings, expected) = line.split_once('\t').expect("the line has two columns");
            let values = settings.split(';').map(|pair| {
                let (name, value) = pair.split_once('=').expect("the setting has the form key=value");
                assert!(broker_definitions().get(name).is_some(), "{name}");
                (name.to_owned(), value.to_owned())
            });
            let result = validate_group_bounds(&ConfigLayers::new(values.collect()));
            let actual = result.map_or_else(|error| error.to_string(), |()| "ok".to_owned());
            assert_eq!(actual, expected, "{settings}");
        }
        assert!(cases.lines().count() > 60, "{}", cases.lines().count());
    }

    #[test]
    fn every_rule_names_known_integer_keys_and_holds_by_default() {
        for (name, _, bound) in RULES {
            for key in [name, bound] {
                let default = broker_definitions().get(key).and_then(|definition| definition.default);
                assert!(default.is_some_and(|text| text.parse::<i64>().is_ok()), "{key}");
            }
        }
        assert_eq!(validate_group_bounds(&ConfigLayers::default()), Ok(()));
    }
}
