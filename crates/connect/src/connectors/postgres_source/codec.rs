//! Converts the text of a column into the value that Debezium would write. This module is pure.

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE, Engine as _};
use bytestring::ByteString;

use super::spatial::Spatial;
use crate::convert::plain_json;
use crate::data::{DateTime, Decimal, MICROS_PER_DAY, Value};
use crate::postgres::literals::{self, Interval};

/// The milliseconds with which PostgreSQL's JDBC driver represents the infinite dates.
pub const INFINITE_MILLIS: [i64; 2] = [-9_223_372_036_832_400_000, 9_223_372_036_825_200_000];
/// Debezium's texts for the infinite dates and timestamps with `time.precision.mode=isostring`.
const INFINITE_ISO_DATES: [&str; 2] = ["-5877611-06-22Z", "+5877611-06-21Z"];
const INFINITE_ISO_TIMESTAMPS: [&str; 2] = ["-292275055-05-16T23:00:00Z", "+292278994-08-16T23:00:00Z"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Codec {
    Boolean,
    Integer,
    Float32,
    Float64,
    Text,
    /// Has the value of `binary.handling.mode`.
    Binary(&'static str),
    /// The bytes of an unknown type's text. Has the value of `binary.handling.mode`.
    Unknown(&'static str),
    Bits,
    VariableBits,
    /// Has the scale.
    Decimal(i16),
    VariableDecimal,
    DecimalText,
    Money(Box<Codec>),
    Date,
    /// Has the microseconds in one unit of the result.
    Time(i64),
    ZonedTime,
    /// Has the microseconds in one unit of the result.
    Timestamp(i64),
    /// Has the number of digits after the point.
    ZonedTimestamp(u32),
    NanoTime,
    NanoTimestamp,
    IsoDate,
    IsoTime,
    IsoTimestamp,
    IntervalMicros,
    IntervalText,
    Spatial(Spatial),
    HstoreJson,
    HstoreMap,
    /// Has the delimiter of the items.
    Array(Box<Codec>, char),
}

impl Codec {
    /// Returns `None` if the text is not a value of this type.
    pub fn parse(&self, text: &ByteString) -> Option<Value> {
        // The index into the pairs of limits below: 0 for the lower one, and 1 for the upper one.
        let infinity = ["-infinity", "infinity"].iter().position(|name| **name == **text);

        Some(match self {
            Self::Boolean => Value::Boolean(matches!(&**text, "t" | "true" | "1")),
            Self::Integer => Value::Int(text.parse().ok()?),
            Self::Float32 => Value::Float32(text.parse().ok()?),
            Self::Float64 => Value::Float64(text.parse().ok()?),
            Self::Text => Value::String(text.clone()),
            Self::Binary(mode) => binary(mode, text.strip_prefix("\\x")?)?,
            Self::Unknown(mode) => binary(mode, &hex::encode(text.as_bytes()))?,
            Self::Bits | Self::VariableBits => bits(text),

            // Connect's decimals cannot express these.
            Self::Decimal(_) | Self::VariableDecimal if !is_finite_number(text) => Value::Null,
            Self::Decimal(scale) => Value::Decimal(Box::new(Decimal::parse(text)?.with_scale(*scale)?)),
            Self::VariableDecimal => variable_decimal(text)?,
            Self::DecimalText => match &**text {
                "NaN" => Value::string("NAN"),
                "Infinity" => Value::string("POSITIVE_INFINITY"),
                "-Infinity" => Value::string("NEGATIVE_INFINITY"),
                _ => Value::String(text.clone()),
            },
            Self::Money(number) => money(number, text)?,

            Self::Date => Value::Int(match infinity {
                Some(side) => [i32::MIN, i32::MAX][side].into(),
                None => literals::date_time(text)?.days,
            }),
            Self::Time(unit) => Value::Int(literals::time_micros(text)? / unit),
            Self::NanoTime => Value::Int(literals::time_micros(text)?.checked_mul(1_000)?),
            Self::NanoTimestamp => match infinity {
                Some(side) => Value::Int([i64::MIN, i64::MAX][side]),
                None => epoch_nanos(literals::date_time(text)?).map_or(Value::Null, Value::Int),
            },
            Self::IsoDate => match infinity {
                Some(side) => Value::string(INFINITE_ISO_DATES[side]),
                None => Value::string(literals::date_time(text)?.iso_date() + "Z"),
            },
            Self::IsoTimestamp => match infinity {
                Some(side) => Value::string(INFINITE_ISO_TIMESTAMPS[side]),
                None => iso_timestamp(literals::date_time(text)?),
            },
            Self::ZonedTime | Self::IsoTime => Value::string(
                trim_fraction(&DateTime::from_micros(literals::time_micros(text)?).time(6)).to_owned() + "Z",
            ),
            Self::Timestamp(unit) => Value::Int(match infinity {
                Some(side) if *unit == 1 => [i64::MIN, i64::MAX][side],
                Some(side) => INFINITE_MILLIS[side],
                None => {
                    let time = literals::date_time(text)?;
                    time.days.saturating_mul(MICROS_PER_DAY / unit).saturating_add(time.micros_of_day / unit)
                }
            }),
            Self::ZonedTimestamp(_) | Self::IntervalText if infinity.is_some() => Value::String(text.clone()),
            Self::ZonedTimestamp(digits) => {
                let time = literals::date_time(text)?;
                Value::string(format!("{}T{}Z", time.iso_date(), time.time(*digits)))
            }
            Self::IntervalMicros => Value::Int(match infinity {
                Some(side) => [i64::MIN, i64::MAX][side],
                None => Interval::parse(text)?.total_micros(),
            }),
            Self::IntervalText => {
                let Interval { years, months, days, hours, minutes, micros } = Interval::parse(text)?;
                let seconds = Decimal::from_bytes(&micros.to_be_bytes(), 6)?.to_string();
                Value::string(format!(
                    "P{years}Y{months}M{days}DT{hours}H{minutes}M{}S",
                    trim_fraction(&seconds)
                ))
            }

            Self::Spatial(spatial) => spatial.parse(text)?,
            Self::HstoreJson => Value::string(plain_json(None, &Self::HstoreMap.parse(text)?).ok()?),
            Self::HstoreMap => {
                let entries = literals::hstore_entries(text)?.into_iter();
                Value::Map(
                    entries
                        .map(|(key, value)| (Value::string(key), value.map_or(Value::Null, Value::string)))
                        .collect(),
                )
            }
            Self::Array(items, delimiter) => {
                let parse =
                    |item: Option<String>| item.map_or(Some(Value::Null), |text| items.parse(&text.into()));
                Value::Array(
                    literals::array_items(text, *delimiter)?.into_iter().map(parse).collect::<Option<_>>()?,
                )
            }
        })
    }

    /// Returns whether a sink can rebuild the text's value from the parsed one, apart from a loss that a setting has
    /// asked for.
    pub fn is_exact(&self, text: &str) -> bool {
        match self {
            Self::Decimal(_) | Self::VariableDecimal => is_finite_number(text),
            // Its schema is that of a fixed length, to which a sink would pad it.
            Self::VariableBits => false,
            Self::ZonedTime => text.ends_with("+00") && !text.starts_with("24"),
            Self::IsoTime => !text.starts_with("24"),
            Self::IsoDate | Self::IsoTimestamp => !text.ends_with("infinity"),
            // The microseconds overflow in PostgreSQL's last years, which have six digits.
            Self::Timestamp(1) => text.as_bytes().get(6) != Some(&b'-'),
            Self::NanoTimestamp => literals::date_time(text).and_then(epoch_nanos).is_some(),
            Self::IntervalMicros => Interval::parse(text).is_none_or(|interval| {
                interval.years == 0
                    && interval.months == 0
                    && interval.total_micros() / MICROS_PER_DAY == i64::from(interval.days)
            }),
            Self::Spatial(spatial) => spatial.is_exact(text),
            Self::Array(..) if text.starts_with('[') || text.starts_with("{{") => false,
            Self::Array(items, delimiter) => {
                matches!(**items, Self::Boolean | Self::Integer | Self::Float32 | Self::Float64 | Self::Text)
                    || literals::array_items(text, *delimiter)
                        .is_some_and(|texts| texts.iter().flatten().all(|text| items.is_exact(text)))
            }
            _ => true,
        }
    }

    /// Returns the value that stands in for a required column that is not in the log.
    pub fn zero(&self) -> Value {
        let text = match self {
            Self::Text
            | Self::Unknown(_)
            | Self::Bits
            | Self::VariableBits
            | Self::HstoreJson
            | Self::HstoreMap => "",
            Self::Binary(_) => "\\x",
            Self::Date
            | Self::IsoDate
            | Self::IsoTimestamp
            | Self::NanoTimestamp
            | Self::Timestamp(_)
            | Self::ZonedTimestamp(_) => "1970-01-01",
            Self::IntervalMicros | Self::IntervalText => "PT0S",
            Self::Spatial(spatial) => spatial.zero_text(),
            Self::Array(..) => "{}",
            _ => "0",
        };
        self.parse(&text.into()).expect("the text is valid for its type")
    }

    /// Returns the value that stands in for an unchanged large value, if the type can express the placeholder.
    pub fn placeholder(&self, placeholder: &str) -> Option<Value> {
        match self {
            Self::Binary("bytes") | Self::Unknown("bytes") => {
                Some(Value::Bytes(placeholder.to_owned().into()))
            }
            Self::Text | Self::HstoreJson => Some(Value::string(placeholder)),
            Self::Array(items, _) if **items == Self::Text => {
                Some(Value::Array(vec![Value::string(placeholder)]))
            }
            _ => None,
        }
    }
}

fn binary(mode: &str, hex: &str) -> Option<Value> {
    Some(match mode {
        "hex" => Value::string(hex),
        "base64" => Value::string(BASE64_STANDARD.encode(hex::decode(hex).ok()?)),
        "base64-url-safe" => Value::string(BASE64_URL_SAFE.encode(hex::decode(hex).ok()?)),
        _ => Value::Bytes(hex::decode(hex).ok()?.into()),
    })
}

/// Returns the bits as a little-endian number.
fn bits(text: &str) -> Value {
    let bytes = text.as_bytes().rchunks(8).map(|chunk| chunk.iter().fold(0, |byte, bit| byte << 1 | bit & 1));
    Value::Bytes(bytes.collect::<Vec<u8>>().into())
}

/// Returns a scale and an unscaled value, without trailing zeros.
fn variable_decimal(text: &str) -> Option<Value> {
    let text = trim_fraction(text);
    let digits = text.trim_end_matches('0');
    let mut number = Decimal::parse(text)?;
    if !text.contains('.') && !digits.is_empty() {
        number = number.with_scale(-i16::try_from(text.len() - digits.len()).unwrap_or(i16::MAX))?;
    }
    Some(Value::Struct(vec![Value::Int(number.scale.into()), Value::Bytes(number.to_bytes().into())]))
}

/// The text has two digits after the point. With a smaller scale, a half is rounded away from zero.
fn money(number: &Codec, text: &str) -> Option<Value> {
    let Codec::Decimal(scale @ 0..2) = *number else {
        return number.parse(&text.replace(['$', ','], "").into());
    };
    let cents = i128::from(text.replace(['$', ',', '.'], "").parse::<i64>().ok()?);
    let unit = if scale == 0 { 100 } else { 10 };
    let rounded = (cents + cents.signum() * unit / 2) / unit;
    Some(Value::Decimal(Box::new(Decimal::from_bytes(&rounded.to_be_bytes(), scale)?)))
}

/// Returns `None` outside the years 1677 to 2262.
fn epoch_nanos(time: DateTime) -> Option<i64> {
    time.days.checked_mul(MICROS_PER_DAY)?.checked_add(time.micros_of_day)?.checked_mul(1_000)
}

fn iso_timestamp(time: DateTime) -> Value {
    Value::string(format!("{}T{}Z", time.iso_date(), trim_fraction(&time.time(6))))
}

fn is_finite_number(text: &str) -> bool {
    !matches!(text, "NaN" | "Infinity" | "-Infinity")
}

fn trim_fraction(text: &str) -> &str {
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_that_loses_something_is_not_exact() {
        let array = |items| Codec::Array(Box::new(items), ',');
        for (codec, exact, inexact) in [
            (array(Codec::Text), r#"{"{a}"}"#, "{{a},{b}}"),
            (array(Codec::Integer), "{}", "[0:0]={1}"),
            (array(Codec::Decimal(1)), "{1.5,NULL}", "{1.5,NaN}"),
            (Codec::IntervalMicros, "P-1DT-2H", "P-1DT2H"),
            (Codec::IntervalMicros, "P30D", "P1M"),
            (Codec::IntervalMicros, "PT23H", "PT24H"),
            (Codec::ZonedTime, "10:00:00+00", "10:00:00+00:30"),
            (Codec::Timestamp(1), "9999-01-01 00:00:00", "294276-01-01 00:00:00"),
            (Codec::NanoTimestamp, "2262-01-01 00:00:00", "2263-01-01 00:00:00"),
            (Codec::Spatial(Spatial::SparseVector), "{1:2}/3", "{1:2}/50000"),
        ] {
            assert!(codec.is_exact(exact) && !codec.is_exact(inexact), "{inexact}");
            assert!(codec.parse(&inexact.into()).is_some());
        }
    }

    #[test]
    fn values_are_those_of_debezium() {
        for (codec, text, expected) in [
            (Codec::Bits, "1000000011", r#""AwI=""#),
            (Codec::Money(Box::new(Codec::DecimalText)), "-$1,234.50", r#""-1234.50""#),
            (Codec::Money(Box::new(Codec::Decimal(1))), "-$12.35", "-12.4"),
            (Codec::Unknown("hex"), "(1,x)", r#""28312c7829""#),
            (Codec::IsoDate, "12000-01-01", r#""+12000-01-01Z""#),
            (Codec::IsoTimestamp, "2020-01-02 03:04:00", r#""2020-01-02T03:04:00Z""#),
            (Codec::NanoTimestamp, "2020-01-02 03:04:05.12", "1577934245120000000"),
            (Codec::Decimal(2), "NaN", "null"),
            (Codec::ZonedTime, "10:00:00.5+02", r#""08:00:00.5Z""#),
            (Codec::Timestamp(1_000), "1969-12-31 23:59:59.9999", "-1"),
            (Codec::ZonedTimestamp(3), "0001-01-01 00:00:00+00 BC", r#""0000-01-01T00:00:00.000Z""#),
            (Codec::IntervalText, "P-1DT2H", r#""P0Y0M-1DT2H0M0S""#),
            (Codec::HstoreMap, r#""a"=>"1", "b c"=>NULL"#, r#"{"a":"1","b c":null}"#),
            (Codec::Array(Box::new(Codec::Date), ','), "{2024-01-01,NULL}", "[19723,null]"),
        ] {
            assert_eq!(plain_json(None, &codec.parse(&text.into()).unwrap()).unwrap(), expected);
            assert!(!codec.zero().is_null());
        }
        assert_eq!(
            variable_decimal("1200.00"),
            Some(Value::Struct(vec![Value::Int(-2), Value::Bytes(vec![12].into())]))
        );
    }
}
