//! Maps PostgreSQL's types and defaults to Debezium's schemas. This module is pure.

use super::codec::Codec;
use super::options::TypeOptions;
use crate::data::{DATE, DECIMAL, Field, Kind, Schema, TIME, TIMESTAMP, Value};

/// A column's type, with domains replaced by their base types.
#[derive(Clone, Debug)]
pub enum ColumnType {
    /// Has the name, and the modifier or -1.
    Simple(String, i32),
    Enum(Vec<String>),
    /// Has the delimiter of the items.
    Array(Box<ColumnType>, char),
}

pub fn map_type(column_type: &ColumnType, options: &TypeOptions) -> (Codec, Schema) {
    match column_type {
        ColumnType::Simple(name, modifier) => map_simple(name, *modifier, options),
        ColumnType::Enum(labels) => {
            (Codec::Text, debezium(Kind::String, "data.Enum").with_parameter("allowed", labels.join(",")))
        }
        ColumnType::Array(items, delimiter) => {
            let (codec, schema) = map_type(items, options);
            let schema = schema.optional(!matches!(**items, ColumnType::Enum(_)));
            (Codec::Array(Box::new(codec), *delimiter), Schema::new(Kind::Array(schema.into())))
        }
    }
}

/// Returns the schema's default for a column's default expression. A function call stands for the type's zero.
pub fn map_default(expression: &str, codec: &Codec, schema: &Schema) -> Option<Value> {
    if matches!(schema.kind, Kind::Array(_) | Kind::Map(..) | Kind::Struct(_))
        || matches!(codec, Codec::Binary(_))
    {
        return None;
    }
    let constant = expression.rsplit_once("::").map_or(expression, |(constant, _)| constant);
    let quoted = constant
        .strip_prefix('\'')
        .and_then(|it| it.strip_suffix('\''))
        .filter(|it| !it.replace("''", "").contains('\''));
    let text = match (quoted, schema.logical_name()) {
        (Some(text), _) => text.replace("''", "'"),
        _ if constant == "NULL" => return None,
        _ if constant.parse::<f64>().is_ok() || constant.parse::<bool>().is_ok() => constant.to_owned(),
        (_, "io.debezium.data.Uuid") => "00000000-0000-0000-0000-000000000000".to_owned(),
        (_, "io.debezium.data.Json") => "{}".to_owned(),
        _ => return Some(codec.zero()),
    };
    codec.parse(&text.into()).filter(|value| !value.is_null())
}

fn map_simple(name: &str, modifier: i32, options: &TypeOptions) -> (Codec, Schema) {
    let plain = |codec, kind| (codec, Schema::new(kind));
    let text = |name| (Codec::Text, debezium(Kind::String, name));
    let has_millis = (0..=3).contains(&modifier);
    match name {
        "bool" => plain(Codec::Boolean, Kind::Boolean),
        "int2" => plain(Codec::Integer, Kind::Int16),
        "int4" => plain(Codec::Integer, Kind::Int32),
        "int8" | "oid" => plain(Codec::Integer, Kind::Int64),
        "float4" => plain(Codec::Float32, Kind::Float32),
        "float8" => plain(Codec::Float64, Kind::Float64),
        "numeric" => map_numeric(modifier, options),
        "money" => {
            let (codec, schema) = map_decimal(2, options);
            (Codec::Money(Box::new(codec)), schema)
        }
        "bytea" => plain(
            Codec::Binary(options.binaries),
            if options.binaries == "bytes" { Kind::Bytes } else { Kind::String },
        ),
        "bit" | "varbit" if modifier == 1 => plain(Codec::Boolean, Kind::Boolean),
        "bit" | "varbit" => (
            Codec::Bits,
            debezium(Kind::Bytes, "data.Bits")
                .with_parameter("length", if modifier < 0 { i32::MAX } else { modifier }),
        ),
        "date" if options.times == "connect" => (Codec::Date, Schema::logical(Kind::Int32, DATE)),
        "date" => (Codec::Date, debezium(Kind::Int32, "time.Date")),
        "time" if options.times == "connect" => (Codec::Time(1_000), Schema::logical(Kind::Int32, TIME)),
        "time" if options.times == "adaptive" && has_millis => {
            (Codec::Time(1_000), debezium(Kind::Int32, "time.Time"))
        }
        "time" => (Codec::Time(1), debezium(Kind::Int64, "time.MicroTime")),
        "timetz" => (Codec::ZonedTime, debezium(Kind::String, "time.ZonedTime")),
        "timestamp" if options.times == "connect" => {
            (Codec::Timestamp(1_000), Schema::logical(Kind::Int64, TIMESTAMP))
        }
        "timestamp" if has_millis => (Codec::Timestamp(1_000), debezium(Kind::Int64, "time.Timestamp")),
        "timestamp" => (Codec::Timestamp(1), debezium(Kind::Int64, "time.MicroTimestamp")),
        "timestamptz" => {
            (Codec::ZonedTimestamp((modifier as u32).min(6)), debezium(Kind::String, "time.ZonedTimestamp"))
        }
        "interval" if options.intervals == "string" => {
            (Codec::IntervalText, debezium(Kind::String, "time.Interval"))
        }
        "interval" => (Codec::IntervalMicros, debezium(Kind::Int64, "time.MicroDuration")),
        "uuid" => text("data.Uuid"),
        "json" | "jsonb" => text("data.Json"),
        "xml" => text("data.Xml"),
        "ltree" => text("data.Ltree"),
        "hstore" if options.hstores == "json" => (Codec::HstoreJson, debezium(Kind::String, "data.Json")),
        "hstore" => plain(
            Codec::HstoreMap,
            Kind::Map(Schema::new(Kind::String).into(), Schema::new(Kind::String).optional(true).into()),
        ),
        "point" => {
            let fields = [
                ("x", Kind::Float64, false),
                ("y", Kind::Float64, false),
                ("wkb", Kind::Bytes, true),
                ("srid", Kind::Int32, true),
            ];
            (Codec::Point, documented_struct("data.geometry.Point", "Geometry (POINT)", &fields))
        }
        _ => plain(Codec::Text, Kind::String),
    }
}

fn map_numeric(modifier: i32, options: &TypeOptions) -> (Codec, Schema) {
    // Apart from a header of 4, the modifier has the precision in its high half and a signed scale in its low 11 bits.
    let packed = modifier.saturating_sub(4);
    let (codec, schema) = map_decimal((((packed & 0x7ff) ^ 0x400) - 0x400) as i16, options);
    match codec {
        Codec::Decimal(_) if packed < 0 => {
            let fields = [("scale", Kind::Int32, false), ("value", Kind::Bytes, false)];
            (
                Codec::VariableDecimal,
                documented_struct("data.VariableScaleDecimal", "Variable scaled decimal", &fields),
            )
        }
        Codec::Decimal(_) => (codec, schema.with_parameter("connect.decimal.precision", packed >> 16)),
        _ => (codec, schema),
    }
}

fn map_decimal(scale: i16, options: &TypeOptions) -> (Codec, Schema) {
    match options.decimals {
        "double" => (Codec::Float64, Schema::new(Kind::Float64)),
        "string" => (Codec::DecimalText, Schema::new(Kind::String)),
        _ => (Codec::Decimal(scale), Schema::logical(Kind::Bytes, DECIMAL).with_parameter("scale", scale)),
    }
}

pub fn debezium(kind: Kind, name: &str) -> Schema {
    Schema::logical(kind, &format!("io.debezium.{name}"))
}

/// Each field has a name, a type, and whether it is optional.
pub fn simple_fields(fields: &[(&str, Kind, bool)]) -> Vec<Field> {
    fields
        .iter()
        .map(|(name, kind, is_optional)| Field::new(*name, Schema::new(kind.clone()).optional(*is_optional)))
        .collect()
}

fn documented_struct(name: &str, doc: &str, fields: &[(&str, Kind, bool)]) -> Schema {
    Schema { doc: Some(doc.to_owned()), ..debezium(Kind::Struct(simple_fields(fields)), name) }
}
