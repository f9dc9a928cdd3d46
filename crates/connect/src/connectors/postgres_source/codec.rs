//! Converts the text of a column into the value that Debezium would write. This module is pure.

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE, Engine as _};
use bytestring::ByteString;

use crate::convert::plain_json;
use crate::data::{DateTime, Decimal, MICROS_PER_DAY, Value, decode_hex};
use crate::postgres::literals::{self, Interval};

/// The milliseconds with which PostgreSQL's JDBC driver represents the infinite dates.
pub const INFINITE_MILLIS: [i64; 2] = [-9_223_372_036_832_400_000, 9_223_372_036_825_200_000];

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Codec {
    Boolean,
    Integer,
    Float32,
    Float64,
    Text,
    /// Has the value of `binary.handling.mode`.
    Binary(&'static str),
    Bits,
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
    IntervalMicros,
    IntervalText,
    Point,
    HstoreJson,
    HstoreMap,
    /// Has the delimiter of the items.
    Array(Box<Codec>, char),
}

impl Codec {
    /// Returns `None` if the text is not a value of this type.
    pub fn parse(&self, text: &ByteString) -> Option<Value> {
        let infinity = ["-infinity", "infinity"].iter().position(|name| **name == **text);
        let is_finite_number = || !matches!(&**text, "NaN" | "Infinity" | "-Infinity");
        Some(match self {
            Self::Boolean => Value::Boolean(matches!(&**text, "t" | "true" | "1")),
            Self::Integer => Value::Int(text.parse().ok()?),
            Self::Float32 => Value::Float32(text.parse().ok()?),
            Self::Float64 => Value::Float64(text.parse().ok()?),
            Self::Text => Value::String(text.clone()),
            Self::Binary(mode) => binary(mode, text.strip_prefix("\\x")?)?,
            Self::Bits => bits(text),
            // Connect's decimals cannot express these.
            Self::Decimal(_) | Self::VariableDecimal if !is_finite_number() => Value::Null,
            Self::Decimal(scale) => Value::Decimal(Box::new(Decimal::parse(text)?.with_scale(*scale)?)),
            Self::VariableDecimal => variable_decimal(text)?,
            Self::DecimalText => match &**text {
                "NaN" => Value::string("NAN"),
                "Infinity" => Value::string("POSITIVE_INFINITY"),
                "-Infinity" => Value::string("NEGATIVE_INFINITY"),
                _ => Value::String(text.clone()),
            },
            Self::Money(number) => number.parse(&text.replace(['$', ','], "").into())?,
            Self::Date => Value::Int(match infinity {
                Some(side) => [i32::MIN, i32::MAX][side].into(),
                None => literals::date_time(text)?.days,
            }),
            Self::Time(unit) => Value::Int(literals::time_micros(text)? / unit),
            Self::ZonedTime => Value::string(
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
            Self::Point => point(text)?,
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

    /// Returns the value that stands in for a required column that is not in the log.
    pub fn zero(&self) -> Value {
        let text = match self {
            Self::Text | Self::Bits | Self::HstoreJson | Self::HstoreMap => "",
            Self::Binary(_) => "\\x",
            Self::Date | Self::Timestamp(_) | Self::ZonedTimestamp(_) => "1970-01-01",
            Self::IntervalMicros | Self::IntervalText => "PT0S",
            Self::Point => "(0,0)",
            Self::Array(..) => "{}",
            _ => "0",
        };
        self.parse(&text.into()).expect("the text is valid for its type")
    }

    /// Returns the value that stands in for an unchanged large value, if the type can express the placeholder.
    pub fn placeholder(&self, placeholder: &str) -> Option<Value> {
        match self {
            Self::Binary("bytes") => Some(Value::Bytes(placeholder.to_owned().into())),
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
        "base64" => Value::string(BASE64_STANDARD.encode(decode_hex(hex)?)),
        "base64-url-safe" => Value::string(BASE64_URL_SAFE.encode(decode_hex(hex)?)),
        _ => Value::Bytes(decode_hex(hex)?.into()),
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

/// Returns the coordinates, their well-known binary form, and no spatial reference.
fn point(text: &str) -> Option<Value> {
    let (x, y) = text.strip_prefix('(')?.strip_suffix(')')?.split_once(',')?;
    let x: f64 = x.parse().ok()?;
    let y: f64 = y.parse().ok()?;
    let binary = [&[1, 1, 0, 0, 0][..], &x.to_le_bytes(), &y.to_le_bytes()].concat();
    Some(Value::Struct(vec![Value::Float64(x), Value::Float64(y), Value::Bytes(binary.into()), Value::Null]))
}

fn trim_fraction(text: &str) -> &str {
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_those_of_debezium() {
        for (codec, text, expected) in [
            (Codec::Bits, "1000000011", r#""AwI=""#),
            (Codec::Money(Box::new(Codec::DecimalText)), "-$1,234.50", r#""-1234.50""#),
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
