//! Values as text, in the forms that Java's Connect writes, and calendar arithmetic.

use std::fmt::Write as _;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use klamm_schema::json::java_float;

use super::schema::{DATE, Kind, Schema, TIME, TIMESTAMP};
use super::value::{Datum, Header, Value};

pub const MICROS_PER_DAY: i64 = 86_400_000_000;
/// The Gregorian calendar repeats after 400 years, which have this many days.
const DAYS_PER_ERA: i64 = 146_097;

/// A time in the proleptic Gregorian calendar. Unlike jiff's types, it covers all of PostgreSQL's years.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DateTime {
    /// Days since 1970.
    pub days: i64,
    pub micros_of_day: i64,
}

impl DateTime {
    pub fn from_micros(micros: i64) -> Self {
        Self { days: micros.div_euclid(MICROS_PER_DAY), micros_of_day: micros.rem_euclid(MICROS_PER_DAY) }
    }

    pub fn from_millis(millis: i64) -> Self {
        let millis_per_day = MICROS_PER_DAY / 1_000;
        Self {
            days: millis.div_euclid(millis_per_day),
            micros_of_day: millis.rem_euclid(millis_per_day) * 1_000,
        }
    }

    /// Returns the days since 1970 of a date. The year before 1 is 0.
    pub fn days_of(year: i32, month: i8, day: i8) -> Option<i64> {
        let date = jiff::civil::Date::new(2000 + year.rem_euclid(400) as i16, month, day).ok()?;
        let days = date.duration_since(jiff::civil::date(1970, 1, 1)).as_hours() / 24;
        Some(days + (i64::from(year.div_euclid(400)) - 5) * DAYS_PER_ERA)
    }

    /// Returns the year, the month and the day.
    pub fn date(self) -> (i64, i8, i8) {
        let within_era = jiff::SignedDuration::from_hours(self.days.rem_euclid(DAYS_PER_ERA) * 24);
        let date = jiff::civil::date(1970, 1, 1).saturating_add(within_era);
        (i64::from(date.year()) + self.days.div_euclid(DAYS_PER_ERA) * 400, date.month(), date.day())
    }

    /// Returns the date in ISO 8601, where a year outside 0 to 9999 has a sign.
    pub fn iso_date(self) -> String {
        let (year, month, day) = self.date();
        let sign = if year < 0 {
            "-"
        } else if year > 9_999 {
            "+"
        } else {
            ""
        };
        format!("{sign}{:04}-{month:02}-{day:02}", year.abs())
    }

    /// Returns the time of day with `digits` digits, at most 6, after the point.
    pub fn time(self, digits: u32) -> String {
        let seconds = self.micros_of_day / 1_000_000;
        let mut text = format!("{:02}:{:02}:{:02}", seconds / 3_600, seconds / 60 % 60, seconds % 60);
        if digits > 0 {
            let fraction = self.micros_of_day % 1_000_000 / 10_i64.pow(6 - digits);
            let _ = write!(text, ".{fraction:0width$}", width = digits as usize);
        }
        text
    }
}

impl Header {
    /// Returns a header in the default encoding.
    pub fn new(name: impl Into<String>, datum: Datum) -> Self {
        Self {
            name: name.into(),
            value: header_text(datum.schema.as_deref(), &datum.value),
            datum: Some(datum),
        }
    }
}

/// Formats a value as Java's `toString` does, which is what `StringConverter` and `Cast` write.
pub fn java_text(schema: Option<&Schema>, value: &Value) -> String {
    let join = |parts: &mut dyn Iterator<Item = String>, separator| parts.collect::<Vec<_>>().join(separator);
    match value {
        Value::Null => "null".to_owned(),
        Value::Boolean(value) => value.to_string(),
        Value::Int(number) => match schema.map(Schema::logical_name) {
            Some(DATE) => DateTime { days: *number, micros_of_day: 0 }.iso_date(),
            Some(TIME) => format!("{}Z", DateTime::from_millis(*number).time(3)),
            Some(TIMESTAMP) => {
                let time = DateTime::from_millis(*number);
                format!("{}T{}Z", time.iso_date(), time.time(3))
            }
            _ => number.to_string(),
        },
        Value::Float32(number) => java_float(*number).replace('"', ""),
        Value::Float64(number) => java_float(*number).replace('"', ""),
        Value::Decimal(number) => number.to_string(),
        Value::String(text) => text.to_string(),
        Value::Bytes(bytes) => BASE64_STANDARD.encode(bytes),
        Value::Array(items) => {
            format!("[{}]", join(&mut items.iter().map(|item| java_text(item_schema(schema), item)), ", "))
        }
        Value::Map(entries) => {
            let entry = |(key, value): &(Value, Value)| {
                format!("{}={}", java_text(None, key), java_text(item_schema(schema), value))
            };
            format!("{{{}}}", join(&mut entries.iter().map(entry), ", "))
        }
        Value::Struct(values) => {
            let fields = schema.map_or(&[][..], Schema::fields).iter().zip(values);
            let mut parts = fields
                .filter(|(_, value)| !value.is_null())
                .map(|(field, value)| format!("{}={}", field.name, java_text(Some(&field.schema), value)));
            format!("Struct{{{}}}", join(&mut parts, ","))
        }
    }
}

/// Encodes a header's value as Connect's default `SimpleHeaderConverter` does.
fn header_text(schema: Option<&Schema>, value: &Value) -> Option<Bytes> {
    match value {
        Value::Null => None,
        Value::String(text) => Some(text.clone().into_bytes()),
        Value::Bytes(_) => Some(java_text(schema, value).into()),
        _ => Some(nested_header_text(schema, value).into()),
    }
}

fn nested_header_text(schema: Option<&Schema>, value: &Value) -> String {
    let quoted = |text: &str| format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""));
    let item = |value| nested_header_text(item_schema(schema), value);
    match value {
        Value::String(_) | Value::Bytes(_) => quoted(&java_text(schema, value)),
        Value::Array(items) => format!("[{}]", items.iter().map(item).collect::<Vec<_>>().join(",")),
        Value::Map(entries) => {
            let entries = entries
                .iter()
                .map(|(key, value)| format!("{}:{}", nested_header_text(None, key), item(value)));
            format!("{{{}}}", entries.collect::<Vec<_>>().join(","))
        }
        Value::Struct(values) => {
            let fields = schema.map_or(&[][..], Schema::fields).iter().zip(values).map(|(field, value)| {
                format!("{}:{}", quoted(&field.name), nested_header_text(Some(&field.schema), value))
            });
            format!("{{{}}}", fields.collect::<Vec<_>>().join(","))
        }
        _ => java_text(schema, value),
    }
}

fn item_schema(schema: Option<&Schema>) -> Option<&Schema> {
    match &schema?.kind {
        Kind::Array(items) | Kind::Map(_, items) => Some(items),
        _ => None,
    }
}

/// Replaces each character that Avro does not allow in a name with an underscore, and puts one before a leading digit.
pub fn avro_name(name: &str) -> String {
    let prefix = name.chars().next().is_none_or(|first| first.is_ascii_digit()).then_some('_');
    let characters =
        name.chars().map(|character| if character.is_ascii_alphanumeric() { character } else { '_' });
    prefix.into_iter().chain(characters).collect()
}

/// Applies `avro_name` to each part of a name with a namespace.
pub fn avro_full_name(name: &str) -> String {
    name.split('.').map(avro_name).collect::<Vec<_>>().join(".")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn dates_follow_the_gregorian_calendar() {
        assert_eq!(DateTime::days_of(2024, 2, 29), Some(19_782));
        assert_eq!(DateTime::days_of(1900, 2, 29), None);
        let time = DateTime::from_micros(-1);
        assert_eq!([time.iso_date(), time.time(3)], ["1969-12-31", "23:59:59.999"]);
    }

    proptest! {
        #[test]
        fn every_date_converts_both_ways(year in -4_800..5_900_000, month in 1_i8..=12, day in 1_i8..=28) {
            let days = DateTime::days_of(year, month, day).unwrap();
            prop_assert_eq!(DateTime { days, micros_of_day: 0 }.date(), (year.into(), month, day));
        }
    }
}
