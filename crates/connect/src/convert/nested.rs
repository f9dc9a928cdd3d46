//! Reads a Protobuf or JSON Schema record with the types of all its nested values. This module is pure.
//!
//! **Invariant:** nothing is dropped. A property that the schema does not declare, or that has another type than the
//! declared one, goes into the JSON object `_extra` of its struct. Only records that need that field have it.

use std::sync::Arc;

use jiff::civil::{Date, Time};
use klamm_schema::json::{Json, Quoted};
use klamm_schema::{LogicalMessage, Outline, OutlineField};
use klamm_util::sort::SharedSort as _;

use super::budget::Budget;
use super::error::{ConvertError, ConvertResult};
use super::rows::{field_schema, field_value};
use crate::data::{
    DATE, DECIMAL, DateTime, Datum, Field, Kind, PRECISION_PARAMETER, Schema, SchemaRef, Value,
};

const EXTRA: &str = "_extra";

pub struct NestedType {
    outline: Outline,
    schema: SchemaRef,
    schema_with_extras: SchemaRef,
}

impl NestedType {
    pub fn new(outline: Outline) -> Self {
        Self { schema: schema_of(&outline, false), schema_with_extras: schema_of(&outline, true), outline }
    }

    /// Converts a record of `size_bytes` from its readable JSON form. Fails if it needs `_extra`, and `allows_extras` is false.
    pub fn datum(&self, json: &Json, size_bytes: usize, allows_extras: bool) -> ConvertResult<Datum> {
        for (schema, has_extras) in [(&self.schema, false), (&self.schema_with_extras, true)] {
            if has_extras && !allows_extras {
                return Err(ConvertError::Undeclared);
            }
            let mut reader = Reader { has_extras, budget: Budget::of_record(size_bytes) };
            let value = value_of(&self.outline, json, &mut reader);
            reader.budget.spend(0)?;
            if let Some(value) = value {
                return Ok(Datum::new(schema, value));
            }
        }
        Ok(Datum::schemaless(Value::string(json.to_string())))
    }
}

struct Reader {
    has_extras: bool,
    budget: Budget,
}

fn schema_of(outline: &Outline, has_extras: bool) -> SchemaRef {
    let schema = match outline {
        Outline::Record(fields) => {
            let declared =
                fields.iter().map(|field| Field::new(&field.name, schema_of(&field.outline, has_extras)));
            let extra = has_extras.then(|| {
                let mut name = EXTRA.to_owned();
                while fields.iter().any(|field| field.name == name) {
                    name.push('_');
                }
                Field::new(name, schema_of(&Outline::Collection, false))
            });
            Schema::new(Kind::Struct(declared.chain(extra).collect()))
        }
        Outline::List(items) => Schema::new(Kind::Array(schema_of(items, has_extras))),
        Outline::Map(values) => {
            Schema::new(Kind::Map(Arc::new(Schema::new(Kind::String)), schema_of(values, has_extras)))
        }
        Outline::Logical(LogicalMessage::Decimal, _) => Schema::new(Kind::String),
        Outline::Logical(LogicalMessage::Date, _) => Schema::logical(Kind::Int32, DATE),
        Outline::Logical(LogicalMessage::TimeOfDay, _) => {
            Schema::logical(Kind::Int64, "io.debezium.time.MicroTime")
        }
        Outline::Unsigned64 => Schema::logical(Kind::Bytes, DECIMAL)
            .with_parameter("scale", 0)
            .with_parameter(PRECISION_PARAMETER, 20),
        Outline::Number => Schema::new(Kind::Float64),
        other => field_schema(other),
    };
    Arc::new(schema.optional(true))
}

/// Returns `None` if the value does not have the type.
fn value_of(outline: &Outline, json: &Json, reader: &mut Reader) -> Option<Value> {
    match (outline, json) {
        (_, Json::Null) => Some(Value::Null),
        (Outline::Record(fields), _) => struct_of(fields, json, reader),
        (Outline::List(items), _) => json
            .as_array()?
            .iter()
            .map(|item| value_of(items, item, reader))
            .collect::<Option<_>>()
            .map(Value::Array),
        (Outline::Map(values), _) => {
            let entry = |(key, value)| Some((Value::string(key), value_of(values, value, reader)?));
            json.as_object()?.iter().map(entry).collect::<Option<_>>().map(Value::Map)
        }
        (Outline::Logical(LogicalMessage::Decimal, _), _) => json.as_str().map(Value::string),
        (Outline::Logical(LogicalMessage::Date, _), _) => {
            let date: Date = json.as_str()?.parse().ok()?;
            DateTime::days_of(date.year().into(), date.month(), date.day()).map(Value::Int)
        }
        (Outline::Logical(LogicalMessage::TimeOfDay, _), _) => {
            let time = json.as_str()?.parse::<Time>().ok()?.duration_since(Time::midnight());
            (time.subsec_nanos() % 1_000 == 0).then(|| Value::Int(time.as_micros() as i64))
        }
        (Outline::Number, Json::Number(text)) => exact_float(text).map(Value::Float64),
        (Outline::Number, _) => None,
        (Outline::Unknown, _) => Some(Value::string(json.to_string())),
        (other, _) => field_value(other, json),
    }
}

fn struct_of(fields: &[OutlineField], json: &Json, reader: &mut Reader) -> Option<Value> {
    let object = json.as_object()?;
    reader.budget.spend(fields.len()).ok()?;
    let mut values = Vec::with_capacity(fields.len() + usize::from(reader.has_extras));
    let mut taken = Vec::new();
    for field in fields {
        let value = object.get(&field.json_name).and_then(|json| value_of(&field.outline, json, reader));
        taken.extend(value.is_some().then_some(field.json_name.as_str()));
        values.push(value.unwrap_or_default());
    }

    if reader.has_extras {
        taken.shared_sort();
        let others = object.iter().filter(|(name, _)| taken.binary_search(name).is_err());
        let members = Vec::from_iter(others.map(|(name, value)| format!("{}:{value}", Quoted(name))));
        values.push(if members.is_empty() {
            Value::Null
        } else {
            Value::string(format!("{{{}}}", members.join(",")))
        });
    } else if taken.len() < object.iter().count() {
        return None;
    }
    Some(Value::Struct(values))
}

/// Returns the `f64` that prints with the same digits as `text`, if there is one.
fn exact_float(text: &str) -> Option<f64> {
    let digits = |text: &str| {
        let mantissa = text.split(['e', 'E']).next().unwrap_or_default();
        mantissa.replace(['-', '.'], "").trim_matches('0').to_owned()
    };
    // Java and C print up to 17 digits, where the shortest text has fewer.
    let given = digits(text);
    let number = text.parse::<f64>().ok().filter(|number| number.is_finite())?;
    let with_as_many = format!("{number:.*e}", given.len().clamp(1, 17) - 1);
    (digits(&with_as_many) == given).then_some(number)
}

#[cfg(test)]
mod tests {
    use klamm_schema::{SchemaType, Validation};

    use super::super::json_write::plain_json;
    use super::*;

    #[test]
    fn what_a_json_schema_does_not_declare_is_kept_beside_the_rest() {
        let schema =
            r#"{"properties": {"a": {"type": "array", "items": {"properties": {"n": {"type": "number"}}}}}}"#;
        let schema = klamm_schema::Schema::parse(SchemaType::Json, schema, &[], Validation::Strict).unwrap();
        let nested = NestedType::new(schema.outline(None));
        let read = |json, allows_extras| {
            let datum = nested.datum(&Json::parse(json).unwrap(), 100, allows_extras).ok()?;
            plain_json(datum.schema.as_deref(), &datum.value).ok()
        };

        assert_eq!(read(r#"{"a":[{"n":9.90},{}]}"#, false).unwrap(), r#"{"a":[{"n":9.9},{"n":null}]}"#);
        let odd = r#"{"b":1,"a":[{"n":9007199254740993}]}"#;
        assert_eq!(
            read(odd, true).unwrap(),
            r#"{"a":[{"n":null,"_extra":"{\"n\":9007199254740993}"}],"_extra":"{\"b\":1}"}"#
        );
        assert_eq!(read(odd, false), None);
        let many = format!(r#"{{"a":[{}{{}}]}}"#, "{},".repeat(100_000));
        assert_eq!(read(&many, true), None);
    }
}
