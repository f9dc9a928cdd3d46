//! Reads a Protobuf or JSON Schema record as a row, in which each field that the record omits is null. This module is pure.
//!
//! A row is a struct with the schema's names and types, whose nested values are JSON text. It is a map without a schema,
//! in the record's standard JSON form, where a struct would hide something: if a transform looks into nested values,
//! or if the record has properties or types that its JSON Schema does not declare.

use std::collections::BTreeSet;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use klamm_schema::json::{Json, Object};
use klamm_schema::{Outline, OutlineField};

use super::json_read::{scalar, schemaless};
use crate::data::{DECIMAL, Datum, Decimal, Field, JSON_NAME_PARAMETER, Kind, Schema, SchemaRef, Value};
use crate::settings::Settings;

/// How a connector's settings refer to the fields of its records.
#[derive(Default)]
pub struct FieldUsage {
    transformed: BTreeSet<String>,
    selected: BTreeSet<String>,
    is_flattened: bool,
}

pub struct RowType {
    fields: Vec<OutlineField>,
    /// `None` if the rows are maps.
    schema: Option<SchemaRef>,
    is_flattened: bool,
}

impl FieldUsage {
    pub fn from_settings(settings: &Settings<'_>, is_key: bool) -> Self {
        let settings = settings.unrecorded();
        let flatten = if is_key { "Flatten$Key" } else { "Flatten$Value" };
        let mut usage = Self::default();

        for key in ["pk.fields", "fields.whitelist"] {
            usage.selected.extend(settings.list(key));
        }
        for alias in settings.list("transforms") {
            for (key, value) in settings.all_within(&format!("transforms.{alias}.")) {
                if key == "type" {
                    usage.is_flattened |= value.trim().ends_with(flatten);
                } else {
                    usage.transformed.extend(value.split([',', ':', '.']).map(|name| name.trim().to_owned()));
                }
            }
        }
        usage
    }

    fn mentions(&self, name: &str) -> bool {
        self.transformed.contains(name) || self.selected.contains(name)
    }

    fn needs_map(&self, field: &OutlineField) -> bool {
        match field.outline {
            _ if is_nested(&field.outline) => {
                self.is_flattened || self.transformed.contains(&field.json_name)
            }
            Outline::Unknown => true,
            _ => false,
        }
    }
}

impl RowType {
    pub fn new(outline: Outline, usage: &FieldUsage) -> Self {
        let fields = if let Outline::Record(fields) = outline { fields } else { Vec::new() };
        // An outline lacks Debezium's logical types, so a change event must not claim to have its schema.
        let is_change_event = ["before", "after", "source", "op"]
            .iter()
            .all(|name| fields.iter().any(|field| field.name == *name));
        let is_map =
            fields.is_empty() || is_change_event || fields.iter().any(|field| usage.needs_map(field));

        let has_json_names =
            fields.iter().any(|field| usage.mentions(&field.json_name) && !usage.mentions(&field.name));
        let typed = fields.iter().map(|field| {
            let schema = field_schema(&field.outline).optional(true);
            match has_json_names || field.name == field.json_name {
                true => Field::new(&field.json_name, schema),
                false => {
                    Field::new(&field.name, schema.with_parameter(JSON_NAME_PARAMETER, &field.json_name))
                }
            }
        });
        let schema = (!is_map).then(|| Arc::new(Schema::new(Kind::Struct(typed.collect()))));
        // A change event's missing row means a delete, and must stay null.
        Self { fields, schema, is_flattened: usage.is_flattened && !is_change_event }
    }

    /// Converts a record from its standard JSON form.
    pub fn datum(&self, json: &Json) -> Datum {
        json.as_object().and_then(|object| self.typed(object)).unwrap_or_else(|| {
            let mut value = schemaless(json);
            self.add_nulls(&self.fields, &mut value);
            Datum::schemaless(value)
        })
    }

    fn typed(&self, object: &Object) -> Option<Datum> {
        let schema = self.schema.as_ref()?;
        let declared_count =
            self.fields.iter().filter(|field| object.get(&field.json_name).is_some()).count();
        if declared_count < object.iter().count() {
            return None;
        }

        let values = self
            .fields
            .iter()
            .map(|field| field_value(&field.outline, object.get(&field.json_name).unwrap_or(&Json::Null)));
        Some(Datum::new(schema, Value::Struct(values.collect::<Option<_>>()?)))
    }

    fn add_nulls(&self, fields: &[OutlineField], value: &mut Value) {
        let Value::Map(entries) = value else { return };
        for field in fields {
            let index = entries.iter().position(|(key, _)| key.as_str() == Some(&field.json_name));
            let index = index.unwrap_or_else(|| {
                entries.push((Value::string(field.json_name.as_str()), Value::Null));
                entries.len() - 1
            });

            if let Outline::Record(nested) | Outline::Logical(_, nested) = &field.outline
                && self.schema.is_none()
            {
                let (_, member) = &mut entries[index];
                // A missing message must clear each of the columns that it is flattened into.
                if member.is_null() && self.is_flattened {
                    *member = Value::Map(Vec::new());
                }
                self.add_nulls(nested, member);
            }
        }
    }
}

fn is_nested(outline: &Outline) -> bool {
    matches!(
        outline,
        Outline::Record(_) | Outline::Logical(..) | Outline::List(_) | Outline::Map(_) | Outline::Collection
    )
}

pub(super) fn field_schema(outline: &Outline) -> Schema {
    match outline {
        Outline::Boolean => Schema::new(Kind::Boolean),
        Outline::Int32 => Schema::new(Kind::Int32),
        Outline::Int64 => Schema::new(Kind::Int64),
        Outline::Float32 => Schema::new(Kind::Float32),
        Outline::Float64 => Schema::new(Kind::Float64),
        Outline::Number | Outline::Unsigned64 => Schema::logical(Kind::Bytes, DECIMAL),
        Outline::String => Schema::new(Kind::String),
        Outline::Bytes => Schema::new(Kind::Bytes),
        Outline::Timestamp => Schema::logical(Kind::String, "io.debezium.time.ZonedTimestamp"),
        _ => Schema::logical(Kind::String, "io.debezium.data.Json"),
    }
}

pub(super) fn field_value(outline: &Outline, json: &Json) -> Option<Value> {
    match (outline, json) {
        (_, Json::Null) => Some(Value::Null),
        _ if is_nested(outline) => Some(Value::string(json.to_string())),
        (Outline::Boolean, _) => scalar(&Kind::Boolean, json),
        (Outline::Float32, _) => scalar(&Kind::Float32, json),
        (Outline::Float64, _) => scalar(&Kind::Float64, json),
        // Protobuf writes a 64-bit integer as a string, and an unknown value of an enum as a number.
        (_, Json::Number(text) | Json::String(text)) => match outline {
            Outline::Int32 | Outline::Int64 => text.parse().ok().map(Value::Int),
            Outline::Number | Outline::Unsigned64 => {
                Decimal::parse(text).map(|number| Value::Decimal(Box::new(number)))
            }
            Outline::Bytes => BASE64_STANDARD.decode(text).ok().map(|bytes| Value::Bytes(bytes.into())),
            _ => Some(Value::string(text.as_str())),
        },
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use klamm_schema::{SchemaType, Validation};

    use super::super::json_write::plain_json;
    use super::*;
    use crate::settings::config_of;

    fn read(schema_type: SchemaType, schema: &str, settings: &str, json: &str) -> String {
        let schema = klamm_schema::Schema::parse(schema_type, schema, &[], Validation::Strict).unwrap();
        let usage = FieldUsage::from_settings(&Settings::new(&config_of(settings)), false);
        let datum = RowType::new(schema.outline(None), &usage).datum(&Json::parse(json).unwrap());
        plain_json(datum.schema.as_deref(), &datum.value).unwrap()
    }

    #[test]
    fn settings_may_use_the_json_names_of_protobuf() {
        let schema = r#"syntax = "proto3"; message A { int64 order_id = 1; B to = 2; } message B { A last_order = 1; }"#;
        for (settings, expected) in [
            ("pk.fields=order_id", r#"{"order_id":7,"to":null}"#),
            ("pk.fields=orderId", r#"{"orderId":7,"to":null}"#),
            ("transforms=t transforms.t.renames=order_id:orderId", r#"{"order_id":7,"to":null}"#),
            ("transforms=t transforms.t.type=Flatten$Value", r#"{"orderId":"7","to":{"lastOrder":null}}"#),
        ] {
            assert_eq!(read(SchemaType::Protobuf, schema, settings, r#"{"orderId":"7"}"#), expected);
        }
    }

    #[test]
    fn a_record_keeps_what_its_json_schema_does_not_declare() {
        let schema = r##"{"properties": {"a": {"oneOf": [{"type": "null"}, {"type": "number"}]}, "b": {"$ref": "#"}}}"##;
        for (json, expected) in [
            (r#"{"a":1.10}"#, r#"{"a":1.10,"b":null}"#),
            (r#"{"a":true}"#, r#"{"a":true,"b":null}"#),
            (r#"{"c":1}"#, r#"{"c":1,"a":null,"b":null}"#),
            ("null", "null"),
        ] {
            assert_eq!(read(SchemaType::Json, schema, "", json), expected);
        }
    }
}
