//! Converts decimals, dates, times and UUIDs between their stored form and human-readable text.

use crate::json::Decimal;
use jiff::civil::{Date, DateTime, Time, datetime};
use jiff::{SignedDuration, Timestamp};

/// The maximum number of digits in a decimal. Conversion takes time quadratic in the length.
pub(crate) const PRECISION_MAX: u32 = 1_000;
/// Enough for [`PRECISION_MAX`] digits and a sign.
const DECIMAL_BYTES_MAX: usize = 416;
/// The Unix epoch as a civil time, because jiff's timestamps end one day before the end of the year 9999.
const EPOCH: DateTime = datetime(1970, 1, 1, 0, 0, 0, 0);
const DAY_SECONDS: i64 = 86_400;

/// How a record is written as JSON.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum JsonForm {
    /// The JSON encoding that Avro or Protobuf specifies.
    #[default]
    Standard,
    /// Like `Standard`, except that decimals, dates, times and UUIDs are text, and an optional Avro value has
    /// no wrapper object.
    Readable,
}

/// The length of one tick of a time or a timestamp, in nanoseconds.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Unit {
    Millis = 1_000_000,
    Micros = 1_000,
    Nanos = 1,
}

/// Formats a decimal. `unscaled` is a big-endian two's complement integer. Returns `None` if the number
/// exceeds the limits.
pub(crate) fn print_decimal(unscaled: &[u8], scale: i64) -> Option<String> {
    if unscaled.len() > DECIMAL_BYTES_MAX || scale.unsigned_abs() > u64::from(PRECISION_MAX) {
        return None;
    }

    let mut magnitude = unscaled.to_vec();
    let is_negative = magnitude.first().is_some_and(|byte| *byte >= 0x80);
    if is_negative {
        negate(&mut magnitude);
    }

    // Each long division by ten yields the lowest remaining digit.
    let mut reversed = String::new();
    while magnitude.iter().any(|byte| *byte != 0) {
        let mut remainder = 0_u32;
        for byte in &mut magnitude {
            let dividend = remainder << 8 | u32::from(*byte);
            *byte = (dividend / 10) as u8;
            remainder = dividend % 10;
        }
        reversed.extend(char::from_digit(remainder, 10));
    }

    let digits: String = reversed.chars().rev().collect();
    let sign = if is_negative { "-" } else { "" };
    let places = scale.unsigned_abs() as usize;
    Some(match scale {
        ..=0 if digits.is_empty() => "0".to_owned(),
        ..=0 => format!("{sign}{digits}{}", "0".repeat(places)),
        _ => {
            let (integer_part, fraction) = digits.split_at(digits.len().saturating_sub(places));
            format!("{sign}{integer_part:0>1}.{fraction:0>places$}")
        }
    })
}

/// The reason why a text cannot be stored as a decimal.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DecimalError<'a> {
    #[error("`{text:.60}` is not a decimal number")]
    Malformed { text: &'a str },
    #[error("{text:.60} has more than {scale} digits after the decimal point")]
    ExceedsScale { text: &'a str, scale: i64 },
    #[error("{text:.60} does not fit a decimal with precision {precision} and scale {scale}")]
    ExceedsPrecision { text: &'a str, precision: u32, scale: i64 },
}

/// Returns the shortest two's complement form of `text` multiplied by ten to the power of `scale`. Fails
/// instead of rounding.
pub(crate) fn parse_decimal(text: &str, precision: u32, scale: i64) -> Result<Vec<u8>, DecimalError<'_>> {
    let number = Decimal::parse(text).ok_or(DecimalError::Malformed { text })?;
    let (is_negative, digits, exponent) = number.parts();
    if digits.is_empty() {
        return Ok(vec![0]);
    }

    let Ok(zero_count) = usize::try_from(exponent + scale) else {
        return Err(DecimalError::ExceedsScale { text, scale });
    };
    if digits.len() + zero_count > precision as usize {
        return Err(DecimalError::ExceedsPrecision { text, precision, scale });
    }

    // Two digits always fit in one byte, and the extra bytes hold the sign.
    let mut bytes = vec![0_u8; (digits.len() + zero_count) / 2 + 2];
    for digit in digits.bytes().chain(std::iter::repeat_n(b'0', zero_count)) {
        let mut carry = u32::from(digit - b'0');
        for byte in bytes.iter_mut().rev() {
            carry += u32::from(*byte) * 10;
            *byte = carry as u8;
            carry >>= 8;
        }
    }
    if is_negative {
        negate(&mut bytes);
    }

    let is_padding = |pair: &&[u8]| matches!(pair, [0x00, 0x00..=0x7f] | [0xff, 0x80..=0xff]);
    let padding_count = bytes.windows(2).take_while(is_padding).count();
    Ok(bytes.split_off(padding_count))
}

fn negate(bytes: &mut [u8]) {
    let mut carry = true;
    for byte in bytes.iter_mut().rev() {
        (*byte, carry) = (!*byte).overflowing_add(u8::from(carry));
    }
}

pub(crate) fn print_date(days: i64) -> Option<String> {
    Some(
        EPOCH.checked_add(SignedDuration::from_secs(days.checked_mul(DAY_SECONDS)?)).ok()?.date().to_string(),
    )
}

pub(crate) fn parse_date(text: &str) -> Option<i64> {
    Some(strict_date(text)?.duration_since(EPOCH.date()).as_secs() / DAY_SECONDS)
}

/// Parses a date without a time. jiff would also accept a date with a time, and silently drop the time.
pub(crate) fn strict_date(text: &str) -> Option<Date> {
    text.parse().ok().filter(|_| !text.contains(['T', 't', ' ']) && text.contains('-'))
}

pub(crate) fn print_time(ticks: i64, unit: Unit) -> Option<String> {
    Some(Time::midnight().checked_add(duration(ticks, unit)).ok()?.to_string())
}

pub(crate) fn parse_time(text: &str, unit: Unit) -> Option<i64> {
    ticks(strict_time(text)?.duration_since(Time::midnight()), unit)
}

/// Parses a time without a date or an offset. jiff would also accept them, and silently drop them.
pub(crate) fn strict_time(text: &str) -> Option<Time> {
    text.parse().ok().filter(|_| text.contains(':') && !text.contains(['-', '+']))
}

/// Formats a timestamp in UTC with a `Z`, or as a local time without one.
pub(crate) fn print_timestamp(ticks: i64, unit: Unit, is_local: bool) -> Option<String> {
    let time = EPOCH.checked_add(duration(ticks, unit)).ok()?;
    Some(format!("{time}{}", if is_local { "" } else { "Z" }))
}

/// Parses a timestamp. A local timestamp must not have an offset, and any other must have one. Digits finer
/// than the unit are dropped, as in Java.
pub(crate) fn parse_timestamp(text: &str, unit: Unit, is_local: bool) -> Option<i64> {
    let civil = |text: &str| {
        Some(text.parse::<DateTime>().ok().filter(|_| text.contains(':'))?.duration_since(EPOCH))
    };
    let since_epoch = match (text.parse::<Timestamp>(), is_local) {
        (Ok(_), true) => None,
        (Err(_), true) => civil(text),
        (Ok(timestamp), false) => Some(timestamp.as_duration()),
        (Err(_), false) => civil(text.strip_suffix('Z')?),
    };
    ticks(since_epoch?, unit)
}

fn duration(ticks: i64, unit: Unit) -> SignedDuration {
    match unit {
        Unit::Millis => SignedDuration::from_millis(ticks),
        Unit::Micros => SignedDuration::from_micros(ticks),
        Unit::Nanos => SignedDuration::from_nanos(ticks),
    }
}

fn ticks(duration: SignedDuration, unit: Unit) -> Option<i64> {
    duration.as_nanos().div_euclid(unit as i128).try_into().ok()
}

pub(crate) fn print_uuid(bytes: [u8; 16]) -> String {
    uuid::Uuid::from_bytes(bytes).to_string()
}

pub(crate) fn parse_uuid(text: &str) -> Option<[u8; 16]> {
    Some(text.parse::<uuid::fmt::Hyphenated>().ok()?.into_uuid().into_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn decimals_round_trip_through_their_unscaled_integer(wide: i128, shift in 0..128_u32, scale in -3..45_i64) {
            let unscaled = wide >> shift;
            let text = print_decimal(&unscaled.to_be_bytes(), scale).unwrap();
            prop_assert!(Decimal::parse(&text) == Decimal::parse(&format!("{unscaled}e{}", -scale)), "{text}");
            let shortest = (128 - (unscaled ^ (unscaled >> 127)).leading_zeros() as usize) / 8 + 1;
            prop_assert_eq!(parse_decimal(&text, 39, scale).unwrap(), &unscaled.to_be_bytes()[16 - shortest..]);
        }

        #[test]
        fn dates_and_times_round_trip_through_text(wide: i64, shift in 0..64_u32, is_local: bool) {
            let ticks = wide >> shift;
            prop_assert!(print_date(ticks).is_none_or(|text| parse_date(&text) == Some(ticks)));
            for unit in [Unit::Millis, Unit::Micros, Unit::Nanos] {
                prop_assert!(print_time(ticks, unit).is_none_or(|text| parse_time(&text, unit) == Some(ticks)));
                let text = print_timestamp(ticks, unit, is_local);
                prop_assert!(text.is_none_or(|text| parse_timestamp(&text, unit, is_local) == Some(ticks)));
            }
        }
    }
}
