//! Maps Connect's schemas to column types, and its values to the text that PostgreSQL parses. This module is pure.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::Value as Json;

use super::spatial::{built_in_shape, circle, number_list, postgis, sparse_vector};
use crate::convert::{ConvertError, plain_json};
use crate::data::{DateTime, Decimal, Kind, MICROS_PER_DAY, Schema, Value, java_text};
use crate::postgres::literals::{array_text, date_time_text};

/// Debezium's infinite timestamps are beyond this many milliseconds or microseconds.
const INFINITE_FROM: u64 = 9_223_372_036_825_200_000;
/// PostgreSQL's limit for the length of a bit string.
const BITS_MAX: usize = 83_886_080;

/// Returns the type for a new column. Without a schema it is inferred from the value, which is impossible for a null.
pub fn column_type(schema: Option<&Schema>, value: &Value) -> Option<String> {
    let Some(schema) = schema else {
        let name = match value {
            Value::Null => return None,
            Value::Boolean(_) => "boolean",
            // A later record may have a fraction where this one has none.
            Value::Int(_) | Value::Float32(_) | Value::Float64(_) | Value::Decimal(_) => "numeric",
            Value::String(_) => "text",
            Value::Bytes(_) => "bytea",
            Value::Array(_) | Value::Map(_) | Value::Struct(_) => "jsonb",
        };
        return Some(name.to_owned());
    };

    let name = match (logical_type(schema), &schema.kind) {
        ("Decimal" | "VariableScaleDecimal", _) => "numeric",
        ("Date" | "IsoDate", _) => "date",
        ("Time" | "MicroTime" | "NanoTime" | "IsoTime", _) => "time",
        ("ZonedTime", _) => "timetz",
        ("Timestamp" | "MicroTimestamp" | "NanoTimestamp" | "IsoTimestamp", _) => "timestamp",
        ("ZonedTimestamp", _) => "timestamptz",
        ("MicroDuration" | "Interval", _) => "interval",
        ("Uuid", _) => "uuid",
        ("Json", _) => "jsonb",
        ("Xml", _) => "xml",
        ("Point", _) => "point",
        ("Line", _) => "line",
        ("Circle", _) => "circle",
        ("Tsvector", _) => "tsvector",
        ("DoubleVector", _) => "vector",
        ("FloatVector", _) => "halfvec",
        ("SparseVector" | "SparseDoubleVector", _) => "sparsevec",
        ("Geometry", _) => "geometry",
        ("Geography", _) => "geography",
        ("Bits", _) => {
            return Some(bit_length(schema).map_or("varbit".to_owned(), |length| format!("bit({length})")));
        }
        (_, Kind::Boolean) => "boolean",
        (_, Kind::Int8 | Kind::Int16) => "smallint",
        (_, Kind::Int32) => "integer",
        (_, Kind::Int64) => "bigint",
        (_, Kind::Float32) => "real",
        (_, Kind::Float64) => "double precision",
        (_, Kind::String) => "text",
        (_, Kind::Bytes) => "bytea",
        (_, Kind::Array(items)) if !matches!(items.kind, Kind::Array(_)) => {
            return Some(column_type(Some(items), value)? + "[]");
        }
        _ => "jsonb",
    };
    Some(name.to_owned())
}

/// The reason why a value cannot be written as PostgreSQL's text.
#[derive(Debug, thiserror::Error)]
pub enum ValueError {
    #[error("the {type_name} is invalid")]
    Invalid { type_name: &'static str },
    #[error("an hstore needs strings as its keys")]
    HstoreKeys,
    #[error(transparent)]
    Json(#[from] ConvertError),
}

/// Returns the text of a value for a column of the type `target`, or `None` for a null.
pub fn column_text(
    schema: Option<&Schema>,
    value: &Value,
    target: &str,
) -> Result<Option<String>, ValueError> {
    let logical = schema.map_or("", logical_type);
    let is_json = matches!(target, "json" | "jsonb");

    let text = match (value, logical) {
        (Value::Null, _) => return Ok(None),
        (Value::Array(items), _) if target.ends_with("[]") => {
            let item_schema = schema
                .and_then(|schema| if let Kind::Array(items) = &schema.kind { Some(&**items) } else { None });
            let items =
                items.iter().map(|item| column_text(item_schema, item, target.trim_end_matches("[]")));
            array_text(items.collect::<Result<Vec<_>, _>>()?)
        }
        (Value::Array(items), "DoubleVector" | "FloatVector") => {
            format!("[{}]", number_list(items))
        }
        (Value::Struct(fields), "SparseVector" | "SparseDoubleVector") if !is_json => {
            sparse_vector(fields).ok_or(ValueError::Invalid { type_name: "vector" })?
        }
        (Value::Struct(fields), "Line") if !is_json => format!("{{{}}}", number_list(fields)),
        (Value::Struct(fields), "Circle") if !is_json => {
            circle(fields).ok_or(ValueError::Invalid { type_name: "circle" })?
        }
        (Value::Struct(_), "Geometry" | "Geography") if !is_json => {
            let shape =
                if is_postgis(target) || target == "bytea" { None } else { built_in_shape(schema, value) };
            let prefix = if target == "bytea" { "\\x" } else { "" };
            let shape = shape.or_else(|| postgis(schema, value));
            prefix.to_owned() + &shape.ok_or(ValueError::Invalid { type_name: "geometry" })?
        }
        (Value::String(text), _) if is_type(target, "hstore") => {
            hstore(text).unwrap_or_else(|| text.to_string())
        }
        (Value::Map(_), _) if is_type(target, "hstore") => {
            hstore(&plain_json(schema, value)?).ok_or(ValueError::HstoreKeys)?
        }
        (Value::String(_), _) if is_json && schema.is_none() => plain_json(None, value)?,
        (Value::String(text), "ZonedTimestamp") => zoned_timestamp(text),
        (Value::String(text), "IsoDate" | "IsoTimestamp") if target != "text" => {
            zoned_timestamp(text.trim_end_matches('Z'))
        }
        (Value::String(text), _) if target == "numeric" => {
            text.replace("POSITIVE_", "").replace("NEGATIVE_", "-")
        }
        (Value::String(text), _) => text.to_string(),
        (Value::Boolean(value), _)
            if matches!(target, "\"bit\"" | "varbit") || target.starts_with("bit(") =>
        {
            u8::from(*value).to_string()
        }
        (Value::Int(nanos), "NanoTime" | "NanoTimestamp")
            if is_between_micros(*nanos) && !stores_micros(target) =>
        {
            let micros = DateTime::from_micros(nanos.div_euclid(1_000));
            let time = format!("{}{:03}", micros.time(6), nanos.rem_euclid(1_000));
            if logical == "NanoTime" { time } else { format!("{} {time}+00", date_time_text(micros, false)) }
        }
        (Value::Int(number), _) => temporal_text(logical, *number).unwrap_or_else(|| number.to_string()),
        (Value::Bytes(bytes), "Bits") => {
            bits(bytes, schema.and_then(bit_length).filter(|_| target != "varbit"))
        }
        (Value::Bytes(bytes), _) if target == "bytea" => format!("\\x{}", hex::encode(bytes)),
        // Debezium writes a value of an unknown type as the bytes of its text.
        (Value::Bytes(bytes), _)
            if !is_json
                && !["text", "character varying", "bpchar", "citext"]
                    .iter()
                    .any(|name| is_type(target, name)) =>
        {
            String::from_utf8(bytes.to_vec()).unwrap_or_else(|_| BASE64_STANDARD.encode(bytes))
        }
        (Value::Bytes(bytes), _) => BASE64_STANDARD.encode(bytes),
        (Value::Struct(fields), "VariableScaleDecimal") => {
            variable_decimal(fields).ok_or(ValueError::Invalid { type_name: "decimal" })?.to_string()
        }
        (Value::Struct(fields), "Point") if fields.len() >= 2 => {
            format!("({},{})", java_text(None, &fields[0]), java_text(None, &fields[1]))
        }
        (Value::Array(_) | Value::Map(_) | Value::Struct(_), _) => plain_json(schema, value)?,
        _ => java_text(None, value),
    };
    Ok(Some(text))
}

/// Returns whether the value stands for a large value that an update did not change.
pub fn is_placeholder(value: &Value, placeholder: &str) -> bool {
    match value {
        Value::String(text) => *text == placeholder,
        Value::Bytes(bytes) => bytes == placeholder.as_bytes(),
        Value::Map(entries) => matches!(&entries[..], [(key, _)] if is_placeholder(key, placeholder)),
        // Debezium spells the placeholder as numbers in an array of integers.
        Value::Array(items) => {
            let is_spelled = items.len() == placeholder.len()
                && items.iter().zip(placeholder.bytes()).all(|(item, byte)| *item == Value::Int(byte.into()));
            is_spelled || matches!(&items[..], [item] if is_placeholder(item, placeholder))
        }
        _ => false,
    }
}

/// Returns whether the type has a time that PostgreSQL stores in microseconds.
pub fn stores_micros(target: &str) -> bool {
    matches!(target.trim_end_matches("[]"), "time" | "timetz" | "timestamp" | "timestamptz" | "interval")
}

pub fn is_postgis(target: &str) -> bool {
    is_type(target, "geometry") || is_type(target, "geography")
}

/// Returns the simple name of one of Connect's or Debezium's logical types.
fn logical_type(schema: &Schema) -> &str {
    let (package, name) = schema.logical_name().rsplit_once('.').unwrap_or_default();
    if package == "org.apache.kafka.connect.data" || package.starts_with("io.debezium.") { name } else { "" }
}

fn temporal_text(logical: &str, number: i64) -> Option<String> {
    let infinity = || if number < 0 { "-infinity" } else { "infinity" }.to_owned();
    let time_of_day = |micros| {
        if micros == MICROS_PER_DAY { "24:00:00".to_owned() } else { DateTime::from_micros(micros).time(6) }
    };
    Some(match logical {
        "Date" if number.unsigned_abs() >= i32::MAX as u64 => infinity(),
        "Timestamp" | "MicroTimestamp" | "MicroDuration" if number.unsigned_abs() >= INFINITE_FROM => {
            infinity()
        }
        "Date" => date_time_text(DateTime { days: number, micros_of_day: 0 }, false),
        "Time" => time_of_day(number.saturating_mul(1_000)),
        "MicroTime" => time_of_day(number),
        "NanoTime" => time_of_day(number / 1_000),
        "Timestamp" => date_time_text(DateTime::from_millis(number), true),
        "MicroTimestamp" => date_time_text(DateTime::from_micros(number), true),
        "NanoTimestamp" => date_time_text(DateTime::from_micros(number.div_euclid(1_000)), true),
        "MicroDuration" => {
            format!("{} days {} microseconds", number / MICROS_PER_DAY, number % MICROS_PER_DAY)
        }
        _ => return None,
    })
}

/// The lowest and the highest count stand for infinity, and not for a nanosecond.
fn is_between_micros(nanos: i64) -> bool {
    nanos % 1_000 != 0 && !matches!(nanos, i64::MIN | i64::MAX)
}

/// PostgreSQL does not accept ISO 8601's signed years, or its year 0.
fn zoned_timestamp(text: &str) -> String {
    let end_of_year =
        text.char_indices().skip(1).find(|(_, character)| *character == '-').map_or(0, |(index, _)| index);
    let (year, rest) = text.split_at(end_of_year);
    match year.parse::<i32>() {
        Ok(year @ 10_000..) => format!("{year}{rest}"),
        Ok(year @ ..=0) => format!("{:04}{rest} BC", 1 - i64::from(year)),
        _ => text.to_owned(),
    }
}

fn bit_length(schema: &Schema) -> Option<usize> {
    schema.parameter("length")?.parse().ok().filter(|length| *length <= BITS_MAX)
}

/// Writes a little-endian number in binary, padded to `length` or else without leading zeros.
fn bits(bytes: &[u8], length: Option<usize>) -> String {
    let digits: String = bytes.iter().rev().map(|byte| format!("{byte:08b}")).collect();
    let digits = digits.trim_start_matches('0');
    "0".repeat(length.unwrap_or(0).saturating_sub(digits.len())) + digits
}

fn variable_decimal(fields: &[Value]) -> Option<Decimal> {
    let [Value::Int(scale), Value::Bytes(bytes)] = fields else { return None };
    Decimal::from_bytes(bytes, (*scale).try_into().ok()?)
}

/// An extension's type has its schema in its name if that is not on the search path.
fn is_type(target: &str, name: &str) -> bool {
    target.strip_suffix(name).is_some_and(|schema| schema.is_empty() || schema.ends_with('.'))
}

fn hstore(json: &str) -> Option<String> {
    let quoted = |text: &str| format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""));
    let entries: serde_json::Map<String, Json> = serde_json::from_str(json).ok()?;
    let entries = entries.iter().map(|(key, value)| match value {
        Json::Null => format!("{}=>NULL", quoted(key)),
        Json::String(text) => format!("{}=>{}", quoted(key), quoted(text)),
        other => format!("{}=>{}", quoted(key), quoted(&other.to_string())),
    });
    Some(entries.collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logical_types_become_the_text_of_their_column_type() {
        for (name, value, expected_type, expected) in [
            ("time.Date", Value::Int(-719_163), "date", "0001-12-31 BC"),
            ("time.MicroTimestamp", Value::Int(i64::MIN), "timestamp", "-infinity"),
            ("time.Timestamp", Value::Int(-1), "timestamp", "1969-12-31 23:59:59.999000+00"),
            (
                "time.ZonedTimestamp",
                Value::string("+10000-01-01T00:00:00Z"),
                "timestamptz",
                "10000-01-01T00:00:00Z",
            ),
            ("time.ZonedTimestamp", Value::string("-infinity"), "timestamptz", "-infinity"),
            ("data.Bits", Value::Bytes(vec![3, 2].into()), "varbit", "1000000011"),
        ] {
            let schema = Schema::logical(Kind::String, &format!("io.debezium.{name}"));
            assert_eq!(column_type(Some(&schema), &value).unwrap(), expected_type);
            assert_eq!(column_text(Some(&schema), &value, expected_type).unwrap().unwrap(), expected);
        }
    }

    #[test]
    fn a_text_column_keeps_nanoseconds() {
        for (name, nanos, target, expected) in [
            ("NanoTimestamp", -1, "text", "1969-12-31 23:59:59.999999999+00"),
            ("NanoTimestamp", -1, "timestamp", "1969-12-31 23:59:59.999999+00"),
            ("NanoTimestamp", 2_000, "text", "1970-01-01 00:00:00.000002+00"),
            ("NanoTimestamp", i64::MAX, "text", "2262-04-11 23:47:16.854775+00"),
            ("NanoTime", 1_002, "text", "00:00:00.000001002"),
        ] {
            let schema = Schema::logical(Kind::Int64, &format!("io.debezium.time.{name}"));
            assert_eq!(column_text(Some(&schema), &Value::Int(nanos), target).unwrap().unwrap(), expected);
        }
    }
}
