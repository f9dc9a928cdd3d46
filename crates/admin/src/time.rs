//! Parses the times and durations that people type, and formats durations.

use std::time::Duration;

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Span, SpanRelativeTo, Timestamp, civil};

/// The smallest number, other than 0, that counts as milliseconds since the Unix epoch. A year or a time in seconds is
/// smaller, and would be read as a time near 1970.
const EPOCH_MS_MIN: i64 = 100_000_000_000;

/// Parses a time into milliseconds since the Unix epoch. The result is negative for a date before 1970.
///
/// The accepted forms are milliseconds since the epoch, RFC 3339, a date with an optional time of day, and an age such as
/// `2h` or `2h ago`, which is relative to `now`. A date without an offset is in `zone`, unless it ends with `UTC`.
#[must_use]
pub fn parse_time_ms(text: &str, zone: &TimeZone, now: Timestamp) -> Option<i64> {
    let text = text.trim();
    if let Ok(ms @ (0 | EPOCH_MS_MIN..)) = text.parse::<i64>() {
        return Some(ms);
    }
    let (text, zone) = match text.split_at_checked(text.len().saturating_sub("UTC".len())) {
        Some((rest, end)) if end.eq_ignore_ascii_case("UTC") => (rest.trim_end(), &TimeZone::UTC),
        _ => (text, zone),
    };
    let text = text.replace(" +", "+").replace(" -", "-");
    if let Ok(timestamp) = text.parse::<Timestamp>() {
        return Some(timestamp.as_millisecond());
    }
    if let Ok(date_time) = text.parse::<civil::DateTime>() {
        return Some(date_time.to_zoned_datetime(zone.clone()).ok()?.timestamp().as_millisecond());
    }
    if text.parse::<f64>().is_ok() {
        return None;
    }
    let age_ms = i64::try_from(parse_span(&text)?.abs().as_millis()).ok()?;
    Some(now.as_millisecond().saturating_sub(age_ms).max(0))
}

/// Parses a duration such as `500ms`, `1h30m`, `2d` or `PT5S`. A bare number means seconds.
#[must_use]
pub fn parse_duration(text: &str) -> Option<Duration> {
    parse_span(text)?.try_into().ok()
}

/// Formats a duration in the largest unit of which it has at least two.
#[must_use]
pub fn format_duration(ms: i64) -> String {
    match ms / 1_000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7_200 => format!("{} min", seconds / 60),
        seconds @ ..172_800 => format!("{} h", seconds / 3_600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

/// A final number without a unit counts as seconds.
fn parse_span(text: &str) -> Option<SignedDuration> {
    let span = text.parse::<Span>().or_else(|_| format!("{text}s").parse()).ok()?;
    span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIDNIGHT_UTC_MS: i64 = 1_769_817_600_000;
    const HOUR_MS: i64 = 3_600_000;

    fn parse_in_utc_plus_one(text: &str) -> Option<i64> {
        let now = Timestamp::from_millisecond(MIDNIGHT_UTC_MS).unwrap();
        parse_time_ms(text, &TimeZone::fixed(jiff::tz::offset(1)), now)
    }

    #[test]
    fn only_a_time_without_an_offset_depends_on_the_zone() {
        for text in [
            "2026-01-31T00:00Z",
            "2026-01-31 02:00 +02:00",
            "2026-01-31 00:00 UTC",
            "2026-01-31 00:00 Utc",
            " 1769817600000 ",
            "2026-01-31 01:00",
        ] {
            assert_eq!(parse_in_utc_plus_one(text), Some(MIDNIGHT_UTC_MS), "{text}");
        }
        for text in ["2026-01-31", "20260131"] {
            assert_eq!(parse_in_utc_plus_one(text), Some(MIDNIGHT_UTC_MS - HOUR_MS), "{text}");
        }
    }

    #[test]
    fn an_age_counts_back_from_now() {
        for text in ["2h", "2h ago", "PT2H", "120m", "119m60"] {
            assert_eq!(parse_in_utc_plus_one(text), Some(MIDNIGHT_UTC_MS - 2 * HOUR_MS), "{text}");
        }
        assert_eq!(parse_in_utc_plus_one("99999d"), Some(0));
    }

    #[test]
    fn years_and_seconds_are_not_mistaken_for_milliseconds() {
        for text in ["2026", "1769817600", "-1", "1.5", "", "utc", "5M", "99999999999999999999"] {
            assert_eq!(parse_in_utc_plus_one(text), None, "{text}");
        }
        assert_eq!(parse_in_utc_plus_one("0"), Some(0));
    }
}
