//! Parses and validates a config value according to its definition, with Kafka's error messages.
//!
//! The parser accepts what Kafka accepts (surrounding whitespace, `+5`, `TRUE`, `.5`, Java's `1d`). Values
//! are formatted as Kafka formats them, because clients compare them. This module does not know which layer a
//! value came from.

use std::fmt;

use klamm_protocol::address::split_host_port;
use klamm_util::duration::parse_iso_ms;

use super::{
    definition::{Check, ConfigType, Definition},
    error::ConfigError,
    retry_backoff::{self, RetryBackoff},
    topic_patterns::TopicPatterns,
};

/// A typed config value.
#[derive(Clone, Debug, PartialEq)]
pub enum ConfigValue {
    /// BOOLEAN.
    Boolean(bool),
    /// STRING and CLASS.
    String(String),
    /// SHORT, INT and LONG, within the bounds of the type.
    Integer(i64),
    /// DOUBLE.
    Double(f64),
    /// LIST, without duplicates.
    List(Vec<String>),
    /// PASSWORD.
    Password(Secret),
}

/// A value that must not appear in logs or responses.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// Returns the secret in plain text.
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[hidden]")
    }
}

impl fmt::Display for ConfigValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Boolean(value) => write!(f, "{value}"),
            Self::String(value) => f.write_str(value),
            Self::Integer(value) => write!(f, "{value}"),
            Self::Double(value) => f.write_str(&java_double(*value)),
            Self::List(items) => f.write_str(&items.join(",")),
            Self::Password(_) => f.write_str("[hidden]"),
        }
    }
}

impl ConfigValue {
    /// Returns the value if it is an integer.
    pub fn as_integer(&self) -> Option<i64> {
        match self {
            Self::Integer(value) => Some(*value),
            _ => None,
        }
    }
}

/// Parses and validates `text` as a value of `definition`.
pub fn parse_value(definition: &Definition, text: &str) -> Result<ConfigValue, ConfigError> {
    let mut value = parse_type(definition, text)?;
    if let (ConfigValue::List(items), Check::Items { .. }) = (&mut value, &definition.check) {
        remove_duplicates(items);
    }
    check(definition, &value)?;
    Ok(value)
}

fn parse_type(definition: &Definition, text: &str) -> Result<ConfigValue, ConfigError> {
    let invalid = |problem: &str| ConfigError::invalid_value(definition.name, text, problem);
    let integer = |min: i64, max: i64| {
        let parsed = text.trim().parse::<i64>().ok().filter(|value| (min..=max).contains(value));
        let problem = || format!("Not a number of type {}", definition.config_type.name());
        parsed.map(ConfigValue::Integer).ok_or_else(|| invalid(&problem()))
    };

    match definition.config_type {
        ConfigType::Boolean => {
            let trimmed = text.trim();
            if trimmed.eq_ignore_ascii_case("true") {
                Ok(ConfigValue::Boolean(true))
            } else if trimmed.eq_ignore_ascii_case("false") {
                Ok(ConfigValue::Boolean(false))
            } else {
                Err(invalid("Expected value to be either true or false"))
            }
        }
        ConfigType::String | ConfigType::Class => Ok(ConfigValue::String(text.trim().to_owned())),
        ConfigType::Password => Ok(ConfigValue::Password(Secret(text.to_owned()))),
        ConfigType::Short => integer(i64::from(i16::MIN), i64::from(i16::MAX)),
        ConfigType::Int => integer(i64::from(i32::MIN), i64::from(i32::MAX)),
        ConfigType::Long => integer(i64::MIN, i64::MAX),
        ConfigType::Double => parse_java_double(text)
            .map(ConfigValue::Double)
            .ok_or_else(|| invalid("Not a number of type DOUBLE")),
        ConfigType::List => Ok(ConfigValue::List(split_list(text))),
    }
}

/// Splits a LIST value and trims each item. An empty string is an empty list, and empty items are kept.
pub fn split_list(text: &str) -> Vec<String> {
    let text = text.trim();
    if text.is_empty() {
        return Vec::new();
    }
    text.split(',').map(|item| item.trim().to_owned()).collect()
}

fn remove_duplicates(items: &mut Vec<String>) {
    let mut seen = std::collections::BTreeSet::new();
    items.retain(|item| seen.insert(item.clone()));
}

fn check(definition: &Definition, value: &ConfigValue) -> Result<(), ConfigError> {
    let name = definition.name;
    let fail = |problem: String| Err(ConfigError::invalid_value(name, &value.to_string(), &problem));

    match (&definition.check, value) {
        (Check::Range { min, max }, ConfigValue::Integer(_) | ConfigValue::Double(_)) => {
            let number = match value {
                // The bounds are small, so rounding an `i64` to `f64` cannot move it across a bound.
                ConfigValue::Integer(number) => *number as f64,
                ConfigValue::Double(number) => *number,
                _ => return Ok(()),
            };
            if let Some(min) = min.filter(|min| number < *min) {
                return fail(format!("Value must be at least {min}"));
            }
            if let Some(max) = max.filter(|max| number > *max) {
                return fail(format!("Value must be no more than {max}"));
            }
            Ok(())
        }
        (Check::OneOf(allowed), ConfigValue::String(text)) => {
            if allowed.contains(&text.as_str()) {
                Ok(())
            } else {
                fail(format!("String must be one of: {}", allowed.join(", ")))
            }
        }
        (Check::OneOfAnyCase(allowed), ConfigValue::String(text)) => {
            if allowed.iter().any(|word| word.eq_ignore_ascii_case(text)) {
                Ok(())
            } else {
                fail(format!("String must be one of (case insensitive): {}", allowed.join(", ")))
            }
        }
        (Check::Items { allowed, may_be_empty }, ConfigValue::List(items)) => {
            check_items(name, allowed, *may_be_empty, items)
        }
        (Check::NonEmpty, ConfigValue::String(text)) if text.is_empty() => {
            fail("String must be non-empty".to_owned())
        }
        (Check::GzipLevel, ConfigValue::Integer(level)) if *level != -1 && !(1..=9).contains(level) => {
            fail("Value must be between 1 and 9 or equal to -1".to_owned())
        }
        (Check::ThrottledReplicas, ConfigValue::List(items)) => check_throttled_replicas(name, items),
        (Check::TopicPatterns, ConfigValue::List(items)) => match TopicPatterns::compile(items) {
            Ok(_) => Ok(()),
            Err(invalid) => {
                Err(ConfigError::invalid_value(name, &invalid.pattern, &invalid.problem.to_string()))
            }
        },
        (Check::QuorumVoters, ConfigValue::List(items)) if !items.iter().all(|item| is_voter(item)) => {
            Err(ConfigError::Malformed { name, form: "{id}@{host}:{port}" })
        }
        (Check::BootstrapServers, ConfigValue::List(items)) if !items.iter().all(|item| is_address(item)) => {
            Err(ConfigError::Malformed { name, form: "{host}:{port}" })
        }
        (Check::RetryBackoff, ConfigValue::String(text)) if RetryBackoff::parse(text).is_none() => {
            fail(format!("Value must be {}, such as 1000,10000,60000", retry_backoff::ALLOWED))
        }
        (Check::OffsetReset, ConfigValue::String(text)) if !is_offset_reset(text) => fail(format!(
            "Invalid value `{text}` for configuration {name}. The value must be either 'earliest', 'latest' or \
             of the format 'by_duration:<PnDTnHnMn.nS>'."
        )),
        _ => Ok(()),
    }
}

fn check_throttled_replicas(name: &str, items: &[String]) -> Result<(), ConfigError> {
    let is_pair = |item: &String| {
        item.is_empty()
            || item
                .split_once(':')
                .is_some_and(|(partition, broker)| is_digits(partition) && is_digits(broker))
    };
    if items.iter().all(is_pair) || items == ["*"] {
        return Ok(());
    }

    let problem = format!(
        "{name} must be the literal '*' or a list of replicas in the following format: \
         [partitionId]:[brokerId],[partitionId]:[brokerId],..."
    );
    Err(ConfigError::invalid_value(name, &format!("[{}]", items.join(", ")), &problem))
}

fn is_offset_reset(text: &str) -> bool {
    match text.strip_prefix("by_duration:") {
        Some(duration) => duration_ms(duration).is_some(),
        None => text == "earliest" || text == "latest",
    }
}

fn check_items(
    name: &'static str,
    allowed: &[&str],
    may_be_empty: bool,
    items: &[String],
) -> Result<(), ConfigError> {
    if items.is_empty() && !may_be_empty {
        let allowed = if allowed.is_empty() {
            "any non-empty value".to_owned()
        } else {
            format!("[{}]", allowed.join(", "))
        };
        return Err(ConfigError::EmptyList { name, allowed });
    }
    for item in items {
        if item.is_empty() {
            return Err(ConfigError::EmptyItem(name));
        }
        if !allowed.is_empty() && !allowed.contains(&item.as_str()) {
            let problem = format!("String must be one of: {}", allowed.join(", "));
            return Err(ConfigError::invalid_value(name, item, &problem));
        }
    }
    Ok(())
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_voter(text: &str) -> bool {
    text.split_once('@').is_some_and(|(id, address)| id.parse::<i32>().is_ok() && is_address(address))
}

fn is_address(text: &str) -> bool {
    split_host_port(text).is_some_and(|(host, _)| !host.contains('@'))
}

/// Parses a non-negative ISO-8601 duration of days and time (`P1DT2H3M4.5S`) into milliseconds. Returns
/// `None` for any other text.
#[must_use]
pub fn duration_ms(text: &str) -> Option<i64> {
    parse_iso_ms(text)
}

/// Parses like Java's `Double.parseDouble`, except for hexadecimal numbers.
fn parse_java_double(text: &str) -> Option<f64> {
    let text = text.trim();
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    if unsigned == "NaN" {
        return Some(f64::NAN);
    }
    if unsigned == "Infinity" {
        return Some(if text.starts_with('-') { f64::NEG_INFINITY } else { f64::INFINITY });
    }
    let number = text.strip_suffix(['d', 'D', 'f', 'F']).unwrap_or(text);
    if !number.starts_with(['+', '-', '.', '0', '1', '2', '3', '4', '5', '6', '7', '8', '9'])
        || number.bytes().any(|byte| byte.is_ascii_alphabetic() && !byte.eq_ignore_ascii_case(&b'e'))
    {
        return None;
    }
    number.parse().ok()
}

/// Formats like Java's `Double.toString`.
fn java_double(value: f64) -> String {
    if value.is_nan() {
        return "NaN".to_owned();
    }
    if value.is_infinite() {
        return if value > 0.0 { "Infinity" } else { "-Infinity" }.to_owned();
    }
    let magnitude = value.abs();
    if magnitude == 0.0 || (1e-3..1e7).contains(&magnitude) {
        return format!("{value:?}");
    }
    let scientific = format!("{value:E}");
    match scientific.split_once('E') {
        Some((digits, exponent)) if !digits.contains('.') => format!("{digits}.0E{exponent}"),
        _ => scientific,
    }
}

#[cfg(test)]
mod tests {
    use super::{super::definition::topic_definitions, *};

    #[test]
    fn doubles_parse_and_format_as_in_java() {
        for (value, text) in [
            (0.5, "0.5"),
            (1.0, "1.0"),
            (0.0, "0.0"),
            (f64::MAX, "1.7976931348623157E308"),
            (1e7, "1.0E7"),
            (9_999_999.0, "9999999.0"),
            (0.001, "0.001"),
            (0.0001, "1.0E-4"),
        ] {
            assert_eq!(java_double(value), text);
            assert_eq!(parse_java_double(text), Some(value));
        }
        assert_eq!(parse_java_double(" 1f "), Some(1.0));
        assert_eq!(parse_java_double("nan"), None);
        assert_eq!(parse_java_double("inf"), None);
        assert_eq!(parse_java_double(""), None);
    }

    /// The test data holds the result of Kafka 4.4.0 for every topic config with about fifty inputs. The
    /// columns are the key, the input in brackets, and `ok` or the error message.
    #[test]
    fn value_validation_matches_kafka() {
        let cases = include_str!("testdata/topic_values.tsv");
        let mut count = 0;
        for line in cases.lines() {
            let mut columns = line.splitn(3, '\t');
            let name = columns.next().expect("the line has a key");
            let text = columns.next().expect("the line has an input");
            let text = text
                .strip_prefix('[')
                .and_then(|text| text.strip_suffix(']'))
                .expect("the input is in brackets");
            let expected = columns.next().expect("the line has an expected result");
            let definition = topic_definitions().get(name).expect("the key is a topic config");
            let actual =
                parse_value(definition, text).map_or_else(|error| error.to_string(), |_| "ok".to_owned());
            assert_eq!(actual, expected, "{name} = [{text}]");
            count += 1;
        }
        assert!(count > 400, "{count} lines");
    }
}
