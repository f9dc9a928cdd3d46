//! Converts the durations and sizes in the values of settings to the plain numbers that Kafka requires.

use klamm_protocol::schedule::RETRY_BACKOFF_SETTING;
use klamm_util::size::format_bytes;

use crate::sizes::expand_size;
use crate::time::{format_duration, parse_duration};

/// The reason why a value is not a number of milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidDuration {
    /// It has an unknown unit.
    #[error("expected a duration such as 500ms, 10s, 1h30m or 2d")]
    Malformed,
    /// It is too precise.
    #[error("this setting must be a whole number of milliseconds")]
    FractionOfMillisecond,
}

/// Converts a duration such as `7d` if the key ends in `.ms`, and a size such as `1.5GiB` if the setting counts bytes.
///
/// # Errors
/// Fails if the value looks like a duration, but is not a valid one.
pub fn expand_units(key: &str, value: &str) -> Result<String, InvalidDuration> {
    if key == RETRY_BACKOFF_SETTING && value.contains(',') {
        let items: Result<Vec<_>, _> = value.split(',').map(|item| expand_units(key, item.trim())).collect();
        return Ok(items?.join(","));
    }

    let has_unit = value.trim().starts_with(|first: char| first.is_ascii_digit() || first == 'P')
        && value.trim().ends_with(|last: char| last.is_ascii_alphabetic());
    if !key.ends_with(".ms") || !has_unit {
        return Ok(expand_size(key, value));
    }

    let duration = parse_duration(value.trim()).ok_or(InvalidDuration::Malformed)?;
    if !duration.subsec_nanos().is_multiple_of(1_000_000) {
        return Err(InvalidDuration::FractionOfMillisecond);
    }
    Ok(duration.as_millis().to_string())
}

/// Formats the value of a setting. A number of milliseconds or bytes is followed by its size in a larger unit.
#[must_use]
pub fn describe_value(key: &str, value: &str) -> String {
    match value.parse().ok().filter(|number| *number < i64::MAX) {
        Some(ms @ 1_000..) if key.ends_with(".ms") => format!("{ms} ({})", format_duration(ms)),
        Some(ms @ 1..) if key.ends_with("retention.ms") => format!("{ms} ({ms} ms)"),
        Some(bytes @ 1_024..) if key.ends_with(".bytes") => {
            format!("{bytes} ({})", format_bytes(bytes as u64))
        }
        _ => value.to_owned(),
    }
}
