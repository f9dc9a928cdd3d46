//! Values and records.

use std::sync::Arc;

use bytes::Bytes;
use bytestring::ByteString;
use klamm_client::TopicPartition;

use super::decimal::Decimal;
use super::schema::{Schema, SchemaRef};

/// The start of the name of a header with PostgreSQL's text for a field of a change event's new row. The field's name
/// follows. The header is present only if the field's type cannot express the value.
pub const EXACT_TEXT_HEADER: &str = "__klamm.text.";

/// A value. Its schema, if it has one, gives the width of an integer and the names of a struct's fields.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Value {
    #[default]
    Null,
    Boolean(bool),
    Int(i64),
    Float32(f32),
    Float64(f64),
    Decimal(Box<Decimal>),
    String(ByteString),
    Bytes(Bytes),
    Array(Vec<Value>),
    Map(Vec<(Value, Value)>),
    /// Has exactly one value for each field of its schema.
    Struct(Vec<Value>),
}

/// A record's key or value, with its schema if it has one.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Datum {
    pub schema: Option<SchemaRef>,
    pub value: Value,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Header {
    pub name: String,
    pub value: Option<Bytes>,
    /// The data that `value` encodes. Without it, `header.converter` leaves the header as it is.
    pub datum: Option<Datum>,
}

/// Where a sink's record was read. Transforms do not change it.
#[derive(Clone, Debug, PartialEq)]
pub struct Origin {
    pub partition: TopicPartition,
    pub offset: i64,
    pub timestamp_ms: i64,
    /// A hash of the stored key, value and headers.
    pub fingerprint: u64,
    /// The field `source` of a change event, which names the original table.
    pub source: Option<Datum>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Record {
    pub topic: Arc<str>,
    /// The partition that a transform has chosen for a source's record.
    pub partition: Option<i32>,
    pub key: Datum,
    pub value: Datum,
    pub timestamp_ms: Option<i64>,
    pub headers: Vec<Header>,
    /// `None` for a source's record.
    pub origin: Option<Origin>,
}

impl Value {
    pub fn string(text: impl Into<ByteString>) -> Self {
        Self::String(text.into())
    }

    pub fn is_null(&self) -> bool {
        matches!(self, Self::Null)
    }

    pub fn as_str(&self) -> Option<&str> {
        if let Self::String(text) = self { Some(text) } else { None }
    }

    /// Returns a field of a struct, or an entry of a map, with its schema.
    pub fn member<'a>(
        &'a self,
        schema: Option<&'a Schema>,
        name: &str,
    ) -> Option<(Option<&'a SchemaRef>, &'a Value)> {
        match self {
            Self::Struct(values) => {
                let schema = schema?;
                let index = schema.index_of(name)?;
                Some((Some(&schema.fields()[index].schema), values.get(index)?))
            }
            Self::Map(entries) => {
                entries.iter().find(|(key, _)| key.as_str() == Some(name)).map(|(_, value)| (None, value))
            }
            _ => None,
        }
    }

    /// Returns the schema's default if this value is null and there is a default.
    pub fn or_default<'a>(&'a self, schema: &'a Schema) -> &'a Value {
        if self.is_null() { schema.default.as_ref().unwrap_or(self) } else { self }
    }

    /// Returns a description of the type for error messages, which must not show the data.
    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Boolean(_) => "a boolean",
            Self::Int(_) => "an integer",
            Self::Float32(_) | Self::Float64(_) => "a floating-point number",
            Self::Decimal(_) => "a decimal",
            Self::String(_) => "a string",
            Self::Bytes(_) => "bytes",
            Self::Array(_) => "an array",
            Self::Map(_) => "a map",
            Self::Struct(_) => "a struct",
        }
    }
}

impl Header {
    pub fn stored((name, value): klamm_client::Header<'_>) -> Self {
        Self {
            name: String::from_utf8_lossy(name).into_owned(),
            value: value.map(Bytes::copy_from_slice),
            datum: None,
        }
    }
}

impl Datum {
    pub fn new(schema: &SchemaRef, value: Value) -> Self {
        Self { schema: Some(schema.clone()), value }
    }

    pub fn schemaless(value: Value) -> Self {
        Self { schema: None, value }
    }

    /// Returns a field of a struct, or an entry of a map, with its schema.
    pub fn member(&self, name: &str) -> Option<(Option<&SchemaRef>, &Value)> {
        self.value.member(self.schema.as_deref(), name)
    }

    /// Returns the operation if this is the envelope of a Debezium change event.
    pub fn change_operation(&self) -> Option<&str> {
        let is_envelope = match &self.schema {
            Some(schema) if schema.name.is_some() => schema.logical_name().ends_with("Envelope"),
            _ => ["before", "after", "source"].iter().all(|name| self.member(name).is_some()),
        };
        self.member("op").filter(|_| is_envelope)?.1.as_str()
    }
}
