//! Maps PostgreSQL's types and defaults to Debezium's schemas. This module is pure.

use super::codec::Codec;
use super::spatial::Spatial;
use crate::data::{DATE, DECIMAL, Field, Kind, Schema, TIME, TIMESTAMP, Value};
use crate::settings::Settings;

/// The types that Debezium knows, and that are written as plain strings.
const STRING_TYPES: &str = "text varchar bpchar char name citext inet cidr macaddr macaddr8 isbn int4range int8range \
    numrange int2vector oidvector tsrange tstzrange daterange";
/// Debezium leaves out arrays of these types, even with `include.unknown.datatypes`.
const TYPES_WITHOUT_ARRAYS: &str = "money name interval varbit xml point refcursor";
/// Debezium does not allow null items in arrays of these types, of enums, or of unknown types.
const TYPES_WITHOUT_NULL_ITEMS: &str = "vector halfvec sparsevec tsvector isbn";
/// Debezium's schemas have the defaults of these types, and of enums.
const TYPES_WITH_DEFAULTS: &str = "bool int2 int4 int8 float4 float8 numeric text varchar bpchar bit varbit json jsonb \
    xml uuid date time timestamp timestamptz interval";

/// How the types with several representations are mapped.
pub struct TypeOptions {
    decimals: &'static str,
    times: &'static str,
    pub binaries: &'static str,
    intervals: &'static str,
    hstores: &'static str,
    money_scale: i16,
    /// Whether the user has confirmed that `money` has two decimal places, whatever the database's locale says.
    pub reads_money_as_cents: bool,
    /// Whether uncommon types are mapped as in Debezium, instead of being written as text.
    follows_debezium: bool,
    includes_unknown: bool,
}

/// A column's type, with domains replaced by their base types.
#[derive(Clone, Debug)]
pub enum ColumnType {
    /// Has the name, and the modifier or -1.
    Simple(String, i32),
    Enum(Vec<String>),
    /// Has the delimiter of the items.
    Array(Box<ColumnType>, char),
}

/// A column's properties, apart from its type, that affect its schema.
#[derive(Clone, Copy)]
pub struct Constraints<'a> {
    /// The SQL expression.
    pub default: Option<&'a str>,
    pub is_required: bool,
    pub is_key: bool,
}

impl TypeOptions {
    pub fn from_settings(settings: &Settings<'_>, prefers_text: bool) -> Self {
        const MONEY_KEY: &str = "money.fraction.digits";
        let mappings = if prefers_text { ["text", "debezium"] } else { ["debezium", "text"] };
        let follows_debezium = settings.choice("klamm.uncommon.types", &mappings) == "debezium";
        let times =
            ["adaptive", "adaptive_time_microseconds", "connect", "isostring", "microseconds", "nanoseconds"];
        let money_scale = settings.number(MONEY_KEY, 2, 0..=38) as i16;
        Self {
            decimals: settings.choice("decimal.handling.mode", &["precise", "double", "string"]),
            times: settings.choice("time.precision.mode", &times),
            binaries: settings.choice("binary.handling.mode", &["bytes", "base64", "base64-url-safe", "hex"]),
            intervals: settings.choice("interval.handling.mode", &["numeric", "string"]),
            hstores: settings.choice("hstore.handling.mode", &["json", "map"]),
            money_scale,
            reads_money_as_cents: money_scale == 2 && settings.unrecorded().optional(MONEY_KEY).is_some(),
            follows_debezium,
            includes_unknown: settings.flag("include.unknown.datatypes", !follows_debezium),
        }
    }

    pub fn binary_kind(&self) -> Kind {
        if self.binaries == "bytes" { Kind::Bytes } else { Kind::String }
    }
}

impl ColumnType {
    fn is_among(&self, names: &str) -> bool {
        matches!(self, Self::Simple(name, _) if is_among(name, names))
    }
}

/// Returns a column's codec and complete schema, or `None` if the column is left out. A key's column is never left out,
/// because different rows would get the same key.
pub fn map_column(
    column_type: &ColumnType,
    constraints: Constraints<'_>,
    options: &TypeOptions,
) -> Option<(Codec, Schema)> {
    let as_text = || constraints.is_key.then(|| (Codec::Text, Schema::new(Kind::String)));
    let (codec, mut schema) = map_type(column_type, options).or_else(as_text)?;
    schema.is_optional |= !constraints.is_required;
    let Some(expression) = constraints.default else { return Some((codec, schema)) };

    let default = default_value(expression, &codec, &schema);
    let is_simple = !matches!(schema.kind, Kind::Array(_) | Kind::Map(..) | Kind::Struct(_))
        && !matches!(codec, Codec::Binary(_));
    let is_in_debezium =
        matches!(column_type, ColumnType::Enum(_)) || column_type.is_among(TYPES_WITH_DEFAULTS);
    if is_simple && (is_in_debezium || !options.follows_debezium) {
        schema.default.clone_from(&default);
    }

    // A key's schema stays as it is, because its ID in the registry affects the record's partition.
    if !schema.is_optional && !constraints.is_key {
        let default = default.filter(|default| is_avro_default(default, &schema));
        schema.reader_default = Some(default.unwrap_or_else(|| codec.zero()));
    }
    Some((codec, schema))
}

/// Returns `None` if a column of this type is left out.
pub fn map_type(column_type: &ColumnType, options: &TypeOptions) -> Option<(Codec, Schema)> {
    match column_type {
        ColumnType::Simple(name, modifier) => map_simple(name, *modifier, options),
        ColumnType::Enum(labels) => Some((
            Codec::Text,
            debezium(Kind::String, "data.Enum").with_parameter("allowed", labels.join(",")),
        )),
        ColumnType::Array(items, _) if options.follows_debezium && items.is_among(TYPES_WITHOUT_ARRAYS) => {
            None
        }
        ColumnType::Array(items, delimiter) => {
            let (codec, schema) = map_type(items, options)?;
            let is_required = matches!(**items, ColumnType::Enum(_))
                || matches!(codec, Codec::Unknown(_))
                || options.follows_debezium && items.is_among(TYPES_WITHOUT_NULL_ITEMS);
            let kind = Kind::Array(schema.optional(!is_required).into());
            Some((Codec::Array(Box::new(codec), *delimiter), Schema::new(kind)))
        }
    }
}

/// Returns whether Avro can state a value as a default. It has no infinite numbers there, and an optional item can only
/// be null.
fn is_avro_default(value: &Value, schema: &Schema) -> bool {
    match (value, &schema.kind) {
        (Value::Null, _) => schema.is_optional,
        _ if schema.is_optional => false,
        (Value::Float32(number), _) => number.is_finite(),
        (Value::Float64(number), _) => number.is_finite(),
        (Value::Array(values), Kind::Array(items)) => {
            values.iter().all(|value| is_avro_default(value, items))
        }
        (Value::Map(entries), _) => entries.is_empty(),
        (Value::Struct(values), Kind::Struct(fields)) => values
            .iter()
            .zip(fields)
            .all(|(value, field)| field.schema.is_optional || is_avro_default(value, &field.schema)),
        _ => true,
    }
}

/// Returns the value of a column's default expression. A function call stands for the type's zero.
fn default_value(expression: &str, codec: &Codec, schema: &Schema) -> Option<Value> {
    let constant = expression.rsplit_once("::").map_or(expression, |(constant, _)| constant);
    let quoted = constant
        .strip_prefix('\'')
        .and_then(|text| text.strip_suffix('\''))
        .filter(|text| !text.replace("''", "").contains('\''));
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

fn map_simple(name: &str, modifier: i32, options: &TypeOptions) -> Option<(Codec, Schema)> {
    if let Some(&(_, spatial)) = Spatial::BY_NAME.iter().find(|(known, _)| *known == name) {
        let is_mapped = options.follows_debezium || spatial == Spatial::Point;
        return Some(if is_mapped {
            (Codec::Spatial(spatial), spatial_schema(spatial))
        } else {
            (Codec::Text, Schema::new(Kind::String))
        });
    }

    let plain = |codec, kind| (codec, Schema::new(kind));
    let text = |name| (Codec::Text, debezium(Kind::String, name));
    Some(match name {
        "bool" => plain(Codec::Boolean, Kind::Boolean),
        "int2" => plain(Codec::Integer, Kind::Int16),
        "int4" => plain(Codec::Integer, Kind::Int32),
        "int8" | "oid" => plain(Codec::Integer, Kind::Int64),
        "float4" => plain(Codec::Float32, Kind::Float32),
        "float8" => plain(Codec::Float64, Kind::Float64),
        "numeric" => map_numeric(modifier, options),
        "money" => {
            let (codec, schema) = map_decimal(options.money_scale, options);
            (Codec::Money(Box::new(codec)), schema)
        }
        "bytea" => plain(Codec::Binary(options.binaries), options.binary_kind()),
        "bit" | "varbit" if modifier == 1 => plain(Codec::Boolean, Kind::Boolean),
        "bit" | "varbit" => (
            if name == "bit" { Codec::Bits } else { Codec::VariableBits },
            debezium(Kind::Bytes, "data.Bits")
                .with_parameter("length", if modifier < 0 { i32::MAX } else { modifier }),
        ),
        "date" | "time" | "timestamp" => map_local_time(name, modifier, options),
        "timetz" => (Codec::ZonedTime, debezium(Kind::String, "time.ZonedTime")),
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
        "tsvector" if options.follows_debezium => text("data.Tsvector"),
        _ if name == "tsvector" || is_among(name, STRING_TYPES) => plain(Codec::Text, Kind::String),
        _ if !options.includes_unknown => return None,
        _ if options.follows_debezium => plain(Codec::Unknown(options.binaries), options.binary_kind()),
        _ => plain(Codec::Text, Kind::String),
    })
}

/// Maps `date`, `time` or `timestamp`.
fn map_local_time(name: &str, modifier: i32, options: &TypeOptions) -> (Codec, Schema) {
    let has_millis = (0..=3).contains(&modifier) && options.times != "microseconds";
    match (name, options.times) {
        ("date", "connect") => (Codec::Date, Schema::logical(Kind::Int32, DATE)),
        ("date", "isostring") => (Codec::IsoDate, debezium(Kind::String, "time.IsoDate")),
        ("date", _) => (Codec::Date, debezium(Kind::Int32, "time.Date")),
        ("time", "connect") => (Codec::Time(1_000), Schema::logical(Kind::Int32, TIME)),
        ("time", "isostring") => (Codec::IsoTime, debezium(Kind::String, "time.IsoTime")),
        ("time", "nanoseconds") => (Codec::NanoTime, debezium(Kind::Int64, "time.NanoTime")),
        ("time", "adaptive") if has_millis => (Codec::Time(1_000), debezium(Kind::Int32, "time.Time")),
        ("time", _) => (Codec::Time(1), debezium(Kind::Int64, "time.MicroTime")),
        (_, "connect") => (Codec::Timestamp(1_000), Schema::logical(Kind::Int64, TIMESTAMP)),
        (_, "isostring") => (Codec::IsoTimestamp, debezium(Kind::String, "time.IsoTimestamp")),
        (_, "nanoseconds") => (Codec::NanoTimestamp, debezium(Kind::Int64, "time.NanoTimestamp")),
        _ if has_millis => (Codec::Timestamp(1_000), debezium(Kind::Int64, "time.Timestamp")),
        _ => (Codec::Timestamp(1), debezium(Kind::Int64, "time.MicroTimestamp")),
    }
}

/// Debezium makes some of these optional even for a required column.
fn spatial_schema(spatial: Spatial) -> Schema {
    let number = |name| (name, Kind::Float64, false);
    let array = |items| Kind::Array(Schema::new(items).into());
    let map = |keys, values| Kind::Map(Schema::new(keys).into(), Schema::new(values).into());
    let wkb = ("wkb", Kind::Bytes, spatial == Spatial::Point);
    let srid = ("srid", Kind::Int32, true);

    match spatial {
        Spatial::Point => documented_struct(
            "data.geometry.Point",
            "Geometry (POINT)",
            &[number("x"), number("y"), wkb, srid],
        ),
        Spatial::Line => {
            documented_struct("data.geometry.Line", "Geometry (LINE)", &["a", "b", "c"].map(number))
                .optional(true)
        }
        Spatial::Circle => {
            let fields = vec![
                Field::new("center", spatial_schema(Spatial::Point)),
                Field::new("radius", Schema::new(Kind::Float64)),
            ];
            documented_struct("data.geometry.Circle", "Geometry (CIRCLE)", &[])
                .with_fields(fields)
                .optional(true)
        }
        Spatial::Box | Spatial::Segment | Spatial::Path | Spatial::Polygon | Spatial::Geometry => {
            let fields = [wkb, srid, ("extensions", map(Kind::String, Kind::String), true)];
            let schema = documented_struct("data.geometry.Geometry", "Geometry", &fields);
            Schema { version: Some(2), ..schema.optional(true) }
        }
        Spatial::Geography => documented_struct("data.geometry.Geography", "Geography", &[wkb, srid]),
        Spatial::Vector => debezium(array(Kind::Float64), "data.DoubleVector"),
        Spatial::HalfVector => debezium(array(Kind::Float32), "data.FloatVector"),
        Spatial::SparseVector => {
            let fields =
                [("dimensions", Kind::Int16, false), ("vector", map(Kind::Int16, Kind::Float64), false)];
            documented_struct("data.SparseDoubleVector", "Sparse double vector", &fields)
        }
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

fn is_among(name: &str, names: &str) -> bool {
    names.split(' ').any(|listed| listed == name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::convert::plain_json;
    use crate::settings::Config;

    fn json(name: &str, text: &str, prefers_text: bool, is_key: bool) -> Option<String> {
        let options = TypeOptions::from_settings(&Settings::new(&Config::new()), prefers_text);
        let constraints = Constraints { default: Some("f()"), is_required: true, is_key };
        let (codec, schema) = map_column(&ColumnType::Simple(name.to_owned(), -1), constraints, &options)?;
        Some(plain_json(Some(&schema), &codec.parse(&text.into()).unwrap()).unwrap())
    }

    #[test]
    fn uncommon_types_are_text_unless_the_class_is_that_of_debezium() {
        for (name, text, expected) in [
            ("vector", "[1,2.1]", "[1.0,2.1]"),
            ("sparsevec", "{1:1.5}/3", r#"{"dimensions":3,"vector":[[1,1.5]]}"#),
            ("line", "{1,2,3}", r#"{"a":1.0,"b":2.0,"c":3.0}"#),
            ("geography", "0107000020E610000000000000", r#"{"wkb":"AQcAACDmEAAAAAAAAA==","srid":4326}"#),
            (
                "polygon",
                "((1,1))",
                r#"{"wkb":"AQMAAAABAAAAAQAAAAAAAAAAAPA/AAAAAAAA8D8=","srid":null,"extensions":{"type":"polygon"}}"#,
            ),
        ] {
            assert_eq!(json(name, text, false, false).unwrap(), expected);
            assert_eq!(json(name, text, true, false).unwrap(), format!("{text:?}"));
        }
    }

    #[test]
    fn an_unknown_type_is_never_left_out_of_a_key() {
        assert_eq!(json("pg_lsn", "0/1", false, false), None);
        assert_eq!(json("pg_lsn", "0/1", false, true).unwrap(), r#""0/1""#);
    }
}
