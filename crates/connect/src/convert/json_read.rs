//! Reads the format of Kafka's `JsonConverter`. This module is pure.

use std::collections::VecDeque;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use klamm_schema::json::{Json, Object};

use super::budget::Budget;
use super::error::{ConvertError, ConvertResult};
use crate::data::{DECIMAL, Datum, Decimal, Field, Kind, Schema, SchemaRef, Value};

const KNOWN_SCHEMAS_MAX: usize = 64;

/// Whether values are wrapped in `{"schema": …, "payload": …}`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Envelope {
    Required,
    Absent,
    /// Both forms are accepted, and data that is not JSON is read as a string or as bytes.
    Detected,
}

pub struct JsonReader {
    envelope: Envelope,
    replaces_null_with_default: bool,
    /// Whether a payload is refused if its schema would drop a member, or turn a number into an infinity. Java accepts both.
    pub(super) is_exact: bool,
    /// The recent schemas, each with the start of a compact envelope up to the payload. A schema is usually much
    /// longer than its payload, and comparing it is much faster than parsing it.
    known_schemas: VecDeque<(String, SchemaRef)>,
}

impl Default for JsonReader {
    fn default() -> Self {
        Self::new(Envelope::Detected, false)
    }
}

impl JsonReader {
    pub(super) fn new(envelope: Envelope, replaces_null_with_default: bool) -> Self {
        Self { envelope, replaces_null_with_default, is_exact: false, known_schemas: VecDeque::new() }
    }

    pub fn read(&mut self, data: &[u8]) -> ConvertResult<Datum> {
        let is_lenient = self.envelope == Envelope::Detected;
        let text = match std::str::from_utf8(data) {
            Ok(text) => text.trim_start_matches('\u{feff}'),
            Err(_) if is_lenient => return Ok(Datum::schemaless(Value::Bytes(Bytes::copy_from_slice(data)))),
            Err(_) => return Err(ConvertError::NotUtf8),
        };

        let budget = &mut Budget::of_record(data.len());
        // If the text begins with a known schema, only its payload has to be parsed.
        let known =
            self.known_schemas.iter().find_map(|(start, schema)| Some((text.strip_prefix(start)?, schema)));
        if let Some((rest, schema)) = known
            && let Some(Ok(payload)) = rest.strip_suffix('}').map(Json::parse)
        {
            return Ok(Datum::new(schema, self.value(schema, &payload, budget)?));
        }

        let json = match Json::parse(text) {
            Ok(json) => json,
            Err(_) if is_lenient => return Ok(Datum::schemaless(Value::string(text))),
            Err(_) if text.trim().is_empty() => return Ok(Datum::default()),
            Err(error) => return Err(ConvertError::NotJson { syntax_error: error.to_string() }),
        };

        let object =
            json.as_object().filter(|object| object.iter().count() == 2 && self.envelope != Envelope::Absent);
        match object.and_then(|object| object.get("schema").zip(object.get("payload"))) {
            Some((Json::Null, payload)) => Ok(Datum::schemaless(schemaless(payload))),
            Some((schema, payload)) => match self.known_schema(schema) {
                Ok(schema) => Ok(Datum::new(&schema, self.value(&schema, payload, budget)?)),
                Err(_) if is_lenient => Ok(Datum::schemaless(schemaless(&json))),
                Err(error) => Err(ConvertError::InvalidSchema(Box::new(error))),
            },
            None if self.envelope == Envelope::Required => Err(ConvertError::NoEnvelope),
            None if is_lenient => Ok(Datum::schemaless(detected(&json, text))),
            None => Ok(Datum::schemaless(schemaless(&json))),
        }
    }

    fn known_schema(&mut self, json: &Json) -> ConvertResult<SchemaRef> {
        let start = format!("{{\"schema\":{json},\"payload\":");
        if let Some((_, schema)) = self.known_schemas.iter().find(|(known, _)| *known == start) {
            return Ok(schema.clone());
        }
        let schema = self.schema(json)?;
        self.known_schemas.truncate(KNOWN_SCHEMAS_MAX - 1);
        self.known_schemas.push_front((start, schema.clone()));
        Ok(schema)
    }

    fn schema(&self, json: &Json) -> ConvertResult<SchemaRef> {
        let object = json.as_object().ok_or(ConvertError::SchemaNotObject)?;
        let member = |name: &'static str| object.get(name).ok_or(ConvertError::MissingProperty(name));

        let kind = match member("type")?.as_str().unwrap_or_default() {
            "array" => Kind::Array(self.schema(member("items")?)?),
            "map" => Kind::Map(self.schema(member("keys")?)?, self.schema(member("values")?)?),
            "struct" => {
                let fields = member("fields")?.as_array().ok_or(ConvertError::FieldsNotArray)?;
                let fields = fields.iter().map(|field| {
                    let name = field
                        .as_object()
                        .and_then(|field| field.get_str("field"))
                        .ok_or(ConvertError::UnnamedField)?;
                    Ok(Field::new(name, self.schema(field)?))
                });
                Kind::Struct(fields.collect::<ConvertResult<_>>()?)
            }
            name => Kind::primitive(name).ok_or_else(|| ConvertError::UnknownType(name.to_owned()))?,
        };

        let mut schema = Schema {
            kind,
            is_optional: object.get("optional") == Some(&Json::Bool(true)),
            name: object.get_str("name").map(str::to_owned),
            version: object.get("version").and_then(Json::as_number),
            doc: object.get_str("doc").map(str::to_owned),
            parameters: parameters(object.get("parameters")),
            default: None,
            reader_default: None,
        };
        if let Some(default) = object.get("default").filter(|default| **default != Json::Null) {
            schema.default = Some(self.value(&schema, default, &mut Budget::of_record(0))?);
        }
        Ok(Arc::new(schema))
    }

    fn value(&self, schema: &Schema, json: &Json, budget: &mut Budget) -> ConvertResult<Value> {
        let value = match (&schema.kind, json) {
            (_, Json::Null) => match &schema.default {
                Some(default) if self.replaces_null_with_default || !schema.is_optional => {
                    Some(default.clone())
                }
                _ => schema.is_optional.then_some(Value::Null),
            },
            (Kind::Bytes, _) if schema.logical_name() == DECIMAL => {
                decimal(schema, json).map(|decimal| Value::Decimal(Box::new(decimal)))
            }
            (Kind::Bytes, Json::String(text)) => {
                BASE64_STANDARD.decode(text).ok().map(|bytes| Value::Bytes(bytes.into()))
            }
            (Kind::Array(items), Json::Array(values)) => Some(Value::Array(
                values.iter().map(|value| self.value(items, value, budget)).collect::<Result<_, _>>()?,
            )),
            (Kind::Map(_, values), Json::Object(object)) => {
                let entries = object
                    .iter()
                    .map(|(key, value)| Ok((Value::string(key), self.value(values, value, budget)?)));
                Some(Value::Map(entries.collect::<ConvertResult<_>>()?))
            }
            (Kind::Map(keys, values), Json::Array(pairs)) => {
                let entries = pairs.iter().map(|pair| match pair.as_array() {
                    Some([key, value]) => {
                        Ok((self.value(keys, key, budget)?, self.value(values, value, budget)?))
                    }
                    _ => Err(ConvertError::InvalidMapEntry),
                });
                Some(Value::Map(entries.collect::<Result<_, _>>()?))
            }
            (Kind::Struct(fields), Json::Object(object)) => Some(self.fields(fields, object, budget)?),
            (kind, Json::Number(_)) if self.is_exact => scalar(kind, json).filter(|value| match value {
                Value::Float32(number) => number.is_finite(),
                Value::Float64(number) => number.is_finite(),
                _ => true,
            }),
            (kind, _) => scalar(kind, json),
        };
        value.ok_or_else(|| ConvertError::WrongJsonType { expected: schema.kind.name() })
    }

    fn fields(&self, fields: &[Field], object: &Object, budget: &mut Budget) -> ConvertResult<Value> {
        budget.spend(fields.len())?;
        if self.is_exact
            && fields.iter().filter(|field| object.get(&field.name).is_some()).count() < object.iter().count()
        {
            return Err(ConvertError::Undeclared);
        }
        let values = fields.iter().map(|field| {
            let json = object.get(&field.name).unwrap_or(&Json::Null);
            self.value(&field.schema, json, budget).map_err(|error| error.in_field(&field.name))
        });
        Ok(Value::Struct(values.collect::<Result<_, _>>()?))
    }
}

/// Reads a boolean, a number or a string. Connect's JSON and Avro's JSON encode these in the same way.
pub(super) fn scalar(kind: &Kind, json: &Json) -> Option<Value> {
    match (kind, json) {
        (Kind::Boolean, Json::Bool(value)) => Some(Value::Boolean(*value)),
        (Kind::Int8, _) => json.as_number::<i8>().map(|number| Value::Int(number.into())),
        (Kind::Int16, _) => json.as_number::<i16>().map(|number| Value::Int(number.into())),
        (Kind::Int32, _) => json.as_number::<i32>().map(|number| Value::Int(number.into())),
        (Kind::Int64, _) => json.as_number().map(Value::Int),
        // NaN and the infinities are strings.
        (Kind::Float32, Json::Number(text) | Json::String(text)) => text.parse().ok().map(Value::Float32),
        (Kind::Float64, Json::Number(text) | Json::String(text)) => text.parse().ok().map(Value::Float64),
        (Kind::String, Json::String(text)) => Some(Value::string(text.as_str())),
        _ => None,
    }
}

pub(super) fn parameters(json: Option<&Json>) -> Vec<(String, String)> {
    let entries = json.and_then(Json::as_object).into_iter().flat_map(Object::iter);
    entries
        .map(|(key, value)| (key.to_owned(), value.as_str().map_or_else(|| value.to_string(), str::to_owned)))
        .collect()
}

/// Converts data that has not been declared as JSON, and so may be text that happens to look like a number.
fn detected(json: &Json, text: &str) -> Value {
    match json {
        Json::Number(_) if !text.parse::<i64>().is_ok_and(|number| number.to_string() == text) => {
            Value::string(text)
        }
        _ => convert(json, 0),
    }
}

/// Converts JSON that has no schema. A number that neither an `i64` nor an `f64` holds exactly becomes a decimal.
pub(super) fn schemaless(json: &Json) -> Value {
    /// An `f64` preserves every number with this many digits.
    const EXACT_DIGITS_MAX: usize = 15;
    convert(json, EXACT_DIGITS_MAX)
}

/// A fraction with more than `float_digits_max` characters becomes a decimal, which keeps all its digits.
fn convert(json: &Json, float_digits_max: usize) -> Value {
    match json {
        Json::Null => Value::Null,
        Json::Bool(value) => Value::Boolean(*value),
        Json::Number(text) => text.parse().map(Value::Int).unwrap_or_else(|_| {
            let float: f64 = text.parse().unwrap_or(f64::NAN);
            let is_long = text.len() > float_digits_max && !text.contains(['e', 'E']);
            match (is_long || !float.is_finite()).then(|| Decimal::parse(text)).flatten() {
                Some(decimal) => Value::Decimal(Box::new(decimal)),
                None => Value::Float64(float),
            }
        }),
        Json::String(text) => Value::string(text.as_str()),
        Json::Array(items) => {
            Value::Array(items.iter().map(|item| convert(item, float_digits_max)).collect())
        }
        Json::Object(object) => Value::Map(
            object
                .iter()
                .map(|(key, value)| (Value::string(key), convert(value, float_digits_max)))
                .collect(),
        ),
    }
}

fn decimal(schema: &Schema, json: &Json) -> Option<Decimal> {
    let scale = schema.decimal_scale()?;
    match json {
        Json::Number(text) => Decimal::parse(text)?.with_scale(scale),
        _ => Decimal::from_bytes(&BASE64_STANDARD.decode(json.as_str()?).ok()?, scale),
    }
}

#[cfg(test)]
mod tests {
    use super::super::json_write::{JsonOptions, JsonWriter, plain_json};
    use super::*;

    #[test]
    fn undeclared_data_keeps_its_digits() {
        for (text, expected) in
            [("123e456", r#""123e456""#), ("1.10", r#""1.10""#), ("17", "17"), ("[10.50]", "[10.50]")]
        {
            let datum = JsonReader::default().read(text.as_bytes()).unwrap();
            assert_eq!(plain_json(None, &datum.value).unwrap(), expected);
        }
    }

    const ENVELOPE: &str = concat!(
        r#"{"schema":{"type":"struct","fields":[{"type":"bytes","optional":false,"#,
        r#""name":"org.apache.kafka.connect.data.Decimal","version":1,"parameters":{"scale":"2"},"field":"price"},"#,
        r#"{"type":"map","keys":{"type":"int8","optional":false},"values":{"type":"float","optional":true},"#,
        r#""optional":false,"field":"pairs"},{"type":"string","optional":true,"default":"x","field":"note"}],"#,
        r#""optional":false,"name":"Row"},"payload":{"price":"/w==","pairs":[[1,"NaN"],[2,null]],"note":null}}"#,
    );

    #[test]
    fn an_envelope_is_written_back_unchanged() {
        let options = JsonOptions {
            has_envelope: true,
            has_numeric_decimals: false,
            replaces_null_with_default: false,
        };
        let mut reader = JsonReader::new(Envelope::Required, false);

        let [first, second] = [(); 2].map(|()| reader.read(ENVELOPE.as_bytes()).unwrap());
        assert!(Arc::ptr_eq(first.schema.as_ref().unwrap(), second.schema.as_ref().unwrap()));
        assert_eq!(JsonWriter::new(options).write(&second).unwrap(), ENVELOPE);
    }

    #[test]
    fn an_error_names_the_field_or_the_setting() {
        let mut reader = JsonReader::new(Envelope::Required, false);
        reader.read(ENVELOPE.as_bytes()).unwrap();

        let mut error_of = |text: &str| reader.read(text.as_bytes()).unwrap_err().to_string();
        assert!(error_of(&ENVELOPE.replace("[1,", "[128,")).starts_with("pairs: "));
        assert!(error_of("{}").contains("schemas.enable"));
    }

    #[test]
    fn a_null_can_be_replaced_with_its_default() {
        let replaced = JsonReader::new(Envelope::Required, true).read(ENVELOPE.as_bytes()).unwrap();
        let (_, note) = replaced.member("note").unwrap();
        assert_eq!(note.as_str(), Some("x"));
    }

    #[test]
    fn the_default_reader_accepts_plain_json_and_text() {
        for (text, expected) in [
            (r#"{"b":12345678901234567890.12,"a":[1,0.5,"7"]}"#, None),
            (r#"{"schema":"public","payload":1}"#, None),
            (r#"{"schema":null,"payload":1}"#, Some("1")),
            ("order-7", Some("\"order-7\"")),
        ] {
            let datum = JsonReader::default().read(text.as_bytes()).unwrap();
            assert_eq!(plain_json(None, &datum.value).unwrap(), expected.unwrap_or(text));
        }
    }
}
