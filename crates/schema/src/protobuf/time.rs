//! Converts `Timestamp` and `Duration` values to and from their JSON strings. A value is a pair of seconds
//! and nanoseconds.

use jiff::SignedDuration;
use jiff::civil::{DateTime, datetime};

/// The Unix epoch as a civil time, because the range of jiff's `Timestamp` ends about a day before that of
/// Protobuf's.
const EPOCH: DateTime = datetime(1970, 1, 1, 0, 0, 0, 0);
/// The years 1 to 9999.
const TIMESTAMP_SECONDS: std::ops::RangeInclusive<i64> = -62_135_596_800..=253_402_300_799;
/// Ten thousand years.
const DURATION_SECONDS_MAX: u64 = 315_576_000_000;

pub(super) fn print_timestamp(seconds: i64, nanoseconds: i64) -> Option<String> {
    let since_epoch = TIMESTAMP_SECONDS.contains(&seconds).then(|| SignedDuration::from_secs(seconds))?;
    Some(format!("{}{}Z", EPOCH.checked_add(since_epoch).ok()?, fraction(nanoseconds.try_into().ok()?)?))
}

pub(super) fn parse_timestamp(text: &str) -> Option<(i64, i64)> {
    let (local, offset_seconds) = match text.strip_suffix(['Z', 'z']) {
        Some(local) => (local, 0),
        None => {
            let (local, offset) = text.split_at(text.rfind(['+', '-'])?);
            let (hours, minutes) = offset[1..].split_once(':')?;
            let seconds = digits(hours).filter(|hours| *hours < 24)? * 3_600
                + digits(minutes).filter(|minutes| *minutes < 60)? * 60;
            (local, if offset.starts_with('-') { -seconds } else { seconds })
        }
    };
    let (whole_seconds, nanoseconds) =
        split_fraction(local).filter(|(date_time, _)| date_time.len() == "1970-01-01T00:00:00".len())?;
    let seconds = whole_seconds.parse::<DateTime>().ok()?.duration_since(EPOCH).as_secs() - offset_seconds;
    TIMESTAMP_SECONDS.contains(&seconds).then_some((seconds, nanoseconds))
}

pub(super) fn print_duration(seconds: i64, nanoseconds: i64) -> Option<String> {
    if seconds.unsigned_abs() > DURATION_SECONDS_MAX || seconds.signum() * nanoseconds.signum() < 0 {
        return None;
    }
    let sign = if seconds < 0 || nanoseconds < 0 { "-" } else { "" };
    Some(format!("{sign}{}{}s", seconds.unsigned_abs(), fraction(nanoseconds.unsigned_abs())?))
}

pub(super) fn parse_duration(text: &str) -> Option<(i64, i64)> {
    let (sign, magnitude) = text.strip_prefix('-').map_or((1, text), |magnitude| (-1, magnitude));
    let (whole_seconds, nanoseconds) = split_fraction(magnitude.strip_suffix('s')?)?;
    let seconds = digits(whole_seconds).filter(|seconds| seconds.unsigned_abs() <= DURATION_SECONDS_MAX)?;
    Some((sign * seconds, sign * nanoseconds))
}

/// Formats the fraction of a second with zero, three, six or nine digits.
fn fraction(nanoseconds: u64) -> Option<String> {
    (nanoseconds < 1_000_000_000)
        .then(|| format!(".{nanoseconds:09}").trim_end_matches("000").trim_end_matches('.').to_owned())
}

fn split_fraction(text: &str) -> Option<(&str, i64)> {
    let (whole_seconds, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let missing_count = 9_usize.checked_sub(fraction.len())?;
    Some((whole_seconds, digits(fraction)? * 10_i64.pow(missing_count as u32)))
}

fn digits(text: &str) -> Option<i64> {
    text.parse().ok().filter(|_| !text.starts_with(['+', '-']))
}
