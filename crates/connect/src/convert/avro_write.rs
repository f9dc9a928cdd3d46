//! Writes Connect's schemas and values as Avro. The attributes `connect.*` preserve what Avro cannot express,
//! under the names that Confluent's converter uses. This module is pure.

use std::collections::BTreeSet;

use klamm_protocol::varint;
use klamm_util::ordered::CollectOrdered;
use klamm_util::ordered::TryCollectOrdered as _;
use serde_json::{Map, Value as Json, json};

use super::error::{ConvertError, ConvertResult};
use crate::data::{DATE, Field, Kind, Schema, TIME, TIMESTAMP, Value, avro_full_name, avro_name};

pub(super) const MAP_ENTRY: &str = "io.confluent.connect.avro.MapEntry";
/// The attribute with the real name of a field, if Avro does not allow that name.
pub(super) const REAL_NAME: &str = "klamm.name";
const UNNAMED_RECORD: &str = "io.confluent.connect.avro.ConnectDefault";

/// Returns the Avro schema of a key or value. It is never a union, because a null is a null record.
pub fn schema_text(schema: &Schema) -> String {
    Definitions::default().required_type(schema).to_string()
}

/// Appends the binary encoding of a value that is not null.
pub fn encode(
    schema: &Schema,
    value: &Value,
    replaces_null_with_default: bool,
    out: &mut Vec<u8>,
) -> ConvertResult<()> {
    // Serializers write a record of the type `bytes` without its length.
    match value {
        Value::Bytes(bytes) => out.extend_from_slice(bytes),
        Value::Decimal(number) => out.extend(number.to_bytes()),
        _ => Encoder { replaces_null_with_default, out }.required(schema, value)?,
    }
    Ok(())
}

/// The records that a schema has defined so far. Avro defines a name once, and refers to it afterwards.
#[derive(Default)]
struct Definitions<'a> {
    records: Vec<(String, &'a Kind)>,
}

impl<'a> Definitions<'a> {
    fn any_type(&mut self, schema: &'a Schema) -> Json {
        let required = self.required_type(schema);
        match schema.is_optional {
            // A default must have the type of the union's first branch.
            true if default_of(schema).is_some() => json!([required, "null"]),
            true => json!(["null", required]),
            false => required,
        }
    }

    fn required_type(&mut self, schema: &'a Schema) -> Json {
        let mut avro = match &schema.kind {
            Kind::Int8 | Kind::Int16 => json!({ "type": "int", "connect.type": schema.kind.name() }),
            Kind::Int32 => json!({ "type": "int" }),
            Kind::Int64 => json!({ "type": "long" }),
            Kind::Array(items) => json!({ "type": "array", "items": self.any_type(items) }),
            Kind::Map(keys, values) if is_avro_map(keys) => {
                json!({ "type": "map", "values": self.any_type(values) })
            }
            Kind::Map(keys, values) => {
                let name = self.define(MAP_ENTRY, &schema.kind);
                let fields = [self.field("key", keys), self.field("value", values)];
                let entry = json!({ "type": "record", "name": name, "fields": fields, "connect.internal.type": "MapEntry" });
                json!({ "type": "array", "items": entry })
            }
            Kind::Struct(fields) => {
                let name = avro_full_name(schema.name.as_deref().unwrap_or(UNNAMED_RECORD));
                if self.records.iter().any(|(known, kind)| *known == name && **kind == schema.kind) {
                    return name.into();
                }
                let name = self.define(&name, &schema.kind);
                json!({ "type": "record", "fields": self.fields(fields), "name": name })
            }
            other => json!({ "type": other.name() }),
        };

        add_attributes(schema, avro.as_object_mut().expect("the type is an object"));
        // A primitive type without attributes is written as its bare name.
        if avro.as_object().is_some_and(|object| object.len() == 1) { avro["type"].take() } else { avro }
    }

    /// A valid name stays as it is. Any other is adjusted, and gets underscores appended until it is unique.
    fn fields(&mut self, fields: &'a [Field]) -> Vec<Json> {
        let mut taken: BTreeSet<String> = fields.iter().map(|field| field.name.clone()).collect_ordered();
        let define = |field: &'a Field| {
            let mut name = avro_name(&field.name);
            if name == field.name {
                return self.field(&name, &field.schema);
            }

            while !taken.insert(name.clone()) {
                name.push('_');
            }
            let mut avro = self.field(&name, &field.schema);
            avro[REAL_NAME] = field.name.as_str().into();
            avro
        };
        fields.iter().map(define).collect()
    }

    fn field(&mut self, name: &str, schema: &'a Schema) -> Json {
        let mut field = json!({ "name": name, "type": self.any_type(schema) });
        let default = default_of(schema).or(schema.is_optional.then_some(Json::Null));
        if let Some(default) = default.or_else(|| reader_default(schema, schema.reader_default.as_ref()?)) {
            field["default"] = default;
        }
        field
    }

    /// Returns `name`, with a number appended if another record already has it.
    fn define(&mut self, name: &str, kind: &'a Kind) -> String {
        let is_taken = self.records.iter().any(|(known, _)| known == name);
        let unique = if is_taken { format!("{name}{}", self.records.len() + 1) } else { name.to_owned() };
        self.records.push((unique.clone(), kind));
        unique
    }
}

fn add_attributes(schema: &Schema, avro: &mut Map<String, Json>) {
    let mut set = |key: &str, value: Option<Json>| avro.extend(value.map(|value| (key.to_owned(), value)));
    set("connect.name", schema.name.clone().map(Json::from));
    set("connect.version", schema.version.map(Json::from));
    set("connect.doc", schema.doc.clone().map(Json::from));
    set("connect.default", default_of(schema));
    set(
        "connect.parameters",
        (!schema.parameters.is_empty()).then(|| {
            Json::Object(
                schema
                    .parameters
                    .iter()
                    .map(|(key, value)| (key.clone(), value.as_str().into()))
                    .collect_ordered(),
            )
        }),
    );

    if let Some(scale) = schema.decimal_scale() {
        let precision =
            schema.parameter("connect.decimal.precision").and_then(|text| text.parse().ok()).unwrap_or(64);
        // Avro's decimal type allows no other scales.
        if (0..=precision).contains(&scale) {
            set("logicalType", Some("decimal".into()));
            set("scale", Some(scale.into()));
            set("precision", Some(precision.into()));
        }
    }

    let logical_type = match schema.logical_name() {
        DATE => Some("date"),
        TIME => Some("time-millis"),
        TIMESTAMP => Some("timestamp-millis"),
        _ => None,
    };
    set("logicalType", logical_type.map(Json::from));
}

/// Returns the default in Avro's JSON encoding. Only defaults of simple types are preserved.
fn default_of(schema: &Schema) -> Option<Json> {
    simple_default(schema.default.as_ref()?)
}

/// Encodes a default of any type. Its optional parts become null, which is the first branch of their unions.
fn reader_default(schema: &Schema, value: &Value) -> Option<Json> {
    match (&schema.kind, value) {
        _ if schema.is_optional => Some(Json::Null),
        (Kind::Array(items), Value::Array(values)) => {
            values.iter().map(|value| reader_default(items, value)).collect()
        }
        (Kind::Map(keys, _), Value::Map(entries)) if entries.is_empty() => {
            Some(if is_avro_map(keys) { json!({}) } else { json!([]) })
        }
        (Kind::Struct(fields), Value::Struct(values)) => fields
            .iter()
            .zip(values)
            .map(|(field, value)| {
                reader_default(&field.schema, value).map(|json| (field.name.clone(), json)).ok_or(())
            })
            .try_collect_ordered()
            .ok()
            .map(Json::Object),
        _ => simple_default(value),
    }
}

fn simple_default(value: &Value) -> Option<Json> {
    let latin1 = |bytes: &[u8]| Json::from(bytes.iter().copied().map(char::from).collect::<String>());
    match value {
        Value::Boolean(value) => Some((*value).into()),
        Value::Int(number) => Some((*number).into()),
        Value::Float32(number) => number.is_finite().then(|| (*number).into()),
        Value::Float64(number) => number.is_finite().then(|| (*number).into()),
        Value::Decimal(number) => Some(latin1(&number.to_bytes())),
        Value::String(text) => Some((**text).into()),
        Value::Bytes(bytes) => Some(latin1(bytes)),
        _ => None,
    }
}

fn is_avro_map(keys: &Schema) -> bool {
    keys.kind == Kind::String && !keys.is_optional
}

struct Encoder<'a> {
    replaces_null_with_default: bool,
    out: &'a mut Vec<u8>,
}

impl Encoder<'_> {
    fn any(&mut self, schema: &Schema, value: &Value) -> ConvertResult<()> {
        let is_replaced = self.replaces_null_with_default || !schema.is_optional;
        let value = if is_replaced { value.or_default(schema) } else { value };
        if schema.is_optional {
            self.long((value.is_null() == default_of(schema).is_some()).into());
            if value.is_null() {
                return Ok(());
            }
        }
        self.required(schema, value)
    }

    fn required(&mut self, schema: &Schema, value: &Value) -> ConvertResult<()> {
        match (&schema.kind, value) {
            (Kind::Boolean, Value::Boolean(value)) => self.out.push((*value).into()),
            (kind, Value::Int(number)) if kind.is_integer() => self.long(*number),
            (Kind::Float32, Value::Float32(number)) => self.out.extend(number.to_le_bytes()),
            (Kind::Float64, Value::Float64(number)) => self.out.extend(number.to_le_bytes()),
            (Kind::String, Value::String(text)) => self.bytes(text.as_bytes()),
            (Kind::Bytes, Value::Bytes(bytes)) => self.bytes(bytes),
            (Kind::Bytes, Value::Decimal(number)) => self.bytes(&number.to_bytes()),
            (Kind::Array(schema), Value::Array(items)) => {
                self.block(items, |this, item| this.any(schema, item))?
            }
            // A map and an array of entries have the same encoding.
            (Kind::Map(keys, values), Value::Map(entries)) => self.block(entries, |this, (key, value)| {
                this.any(keys, key)?;
                this.any(values, value)
            })?,
            (Kind::Struct(fields), Value::Struct(values)) => {
                for (field, value) in fields.iter().zip(values) {
                    self.any(&field.schema, value).map_err(|error| error.in_field(&field.name))?;
                }
            }
            (kind, value) => {
                return Err(ConvertError::WrongType { expected: kind.name(), found: value.type_name() });
            }
        }
        Ok(())
    }

    fn block<T>(
        &mut self,
        items: &[T],
        write: impl Fn(&mut Self, &T) -> ConvertResult<()>,
    ) -> ConvertResult<()> {
        if !items.is_empty() {
            self.long(items.len() as i64);
            items.iter().try_for_each(|item| write(self, item))?;
        }
        self.long(0);
        Ok(())
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.long(bytes.len() as i64);
        self.out.extend_from_slice(bytes);
    }

    fn long(&mut self, number: i64) {
        let zigzag = ((number << 1) ^ (number >> 63)) as u64;
        varint::write_u64(self.out, zigzag);
    }
}
