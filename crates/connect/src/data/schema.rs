//! Connect's schemas.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::value::Value;

/// The name of Connect's decimal type. Its parameter `scale` is the number of digits after the point.
pub const DECIMAL: &str = "org.apache.kafka.connect.data.Decimal";
/// The name of Connect's type for days since 1970.
pub const DATE: &str = "org.apache.kafka.connect.data.Date";
/// The name of Connect's type for milliseconds since midnight.
pub const TIME: &str = "org.apache.kafka.connect.data.Time";
/// The name of Connect's type for milliseconds since 1970.
pub const TIMESTAMP: &str = "org.apache.kafka.connect.data.Timestamp";

/// The parameter with a Protobuf field's name in JSON, if that differs from its declared name.
pub const JSON_NAME_PARAMETER: &str = "klamm.json.name";

/// The parameter with a decimal's number of digits.
pub const PRECISION_PARAMETER: &str = "connect.decimal.precision";
/// The parameter that says whether a timestamp is an instant, if its type's name suggests the opposite.
pub const IS_INSTANT_PARAMETER: &str = "klamm.is.instant";

const CACHED_SCHEMAS_MAX: usize = 4_096;

pub type SchemaRef = Arc<Schema>;

#[derive(Clone, Debug, PartialEq)]
pub struct Schema {
    pub kind: Kind,
    pub is_optional: bool,
    pub name: Option<String>,
    pub version: Option<i32>,
    pub doc: Option<String>,
    pub parameters: Vec<(String, String)>,
    pub default: Option<Value>,
    /// What Avro's readers assume in older records that lack this required field, if `default` does not say. Without it,
    /// a registry rejects a schema that adds the field. Other formats do not show it.
    pub reader_default: Option<Value>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Kind {
    Boolean,
    Int8,
    Int16,
    Int32,
    Int64,
    Float32,
    Float64,
    String,
    Bytes,
    Array(SchemaRef),
    Map(SchemaRef, SchemaRef),
    Struct(Vec<Field>),
}

#[derive(Clone, Debug, PartialEq)]
pub struct Field {
    pub name: String,
    pub schema: SchemaRef,
}

/// Remembers what was derived from each schema. Schemas are compared by address, so a lookup is cheap.
pub struct SchemaCache<T> {
    /// Each entry keeps its schema alive, so that the address cannot be reused.
    entries: BTreeMap<usize, (SchemaRef, T)>,
}

impl Schema {
    pub fn new(kind: Kind) -> Self {
        Self {
            kind,
            is_optional: false,
            name: None,
            version: None,
            doc: None,
            parameters: Vec::new(),
            default: None,
            reader_default: None,
        }
    }

    /// Returns version 1 of a named type, which is how Connect and Debezium define their logical types.
    pub fn logical(kind: Kind, name: &str) -> Self {
        Self { version: Some(1), ..Self::new(kind).named(name) }
    }

    pub fn named(self, name: impl Into<String>) -> Self {
        Self { name: Some(name.into()), ..self }
    }

    pub fn optional(self, is_optional: bool) -> Self {
        Self { is_optional, ..self }
    }

    pub fn with_parameter(mut self, key: &str, value: impl ToString) -> Self {
        self.parameters.push((key.to_owned(), value.to_string()));
        self
    }

    /// Returns a struct with this schema's name and other properties, but with different fields.
    pub fn with_fields(&self, fields: Vec<Field>) -> Self {
        Self {
            kind: Kind::Struct(fields),
            is_optional: self.is_optional,
            name: self.name.clone(),
            version: self.version,
            doc: self.doc.clone(),
            parameters: self.parameters.clone(),
            default: None,
            reader_default: None,
        }
    }

    pub fn logical_name(&self) -> &str {
        self.name.as_deref().unwrap_or_default()
    }

    pub fn parameter(&self, key: &str) -> Option<&str> {
        self.parameters.iter().find(|(name, _)| name == key).map(|(_, value)| value.as_str())
    }

    /// Returns the scale if this is a decimal.
    pub fn decimal_scale(&self) -> Option<i16> {
        if self.logical_name() == DECIMAL { self.parameter("scale")?.parse().ok() } else { None }
    }

    /// Returns the fields of a struct. Other types have none.
    pub fn fields(&self) -> &[Field] {
        if let Kind::Struct(fields) = &self.kind { fields } else { &[] }
    }

    pub fn index_of(&self, field: &str) -> Option<usize> {
        self.fields().iter().position(|candidate| candidate.name == field)
    }
}

impl Kind {
    /// Returns the name that Connect's JSON format uses for this type.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Boolean => "boolean",
            Self::Int8 => "int8",
            Self::Int16 => "int16",
            Self::Int32 => "int32",
            Self::Int64 => "int64",
            Self::Float32 => "float",
            Self::Float64 => "double",
            Self::String => "string",
            Self::Bytes => "bytes",
            Self::Array(_) => "array",
            Self::Map(..) => "map",
            Self::Struct(_) => "struct",
        }
    }

    pub fn primitive(name: &str) -> Option<Self> {
        Some(match name {
            "boolean" => Self::Boolean,
            "int8" => Self::Int8,
            "int16" => Self::Int16,
            "int32" => Self::Int32,
            "int64" => Self::Int64,
            "float" | "float32" => Self::Float32,
            "double" | "float64" => Self::Float64,
            "string" => Self::String,
            "bytes" => Self::Bytes,
            _ => return None,
        })
    }

    pub fn is_integer(&self) -> bool {
        matches!(self, Self::Int8 | Self::Int16 | Self::Int32 | Self::Int64)
    }
}

impl Field {
    pub fn new(name: impl Into<String>, schema: impl Into<SchemaRef>) -> Self {
        Self { name: name.into(), schema: schema.into() }
    }
}

impl<T> Default for SchemaCache<T> {
    fn default() -> Self {
        Self { entries: BTreeMap::new() }
    }
}

impl<T> SchemaCache<T> {
    pub fn get(&self, schema: &SchemaRef) -> Option<&T> {
        self.entries.get(&Arc::as_ptr(schema).addr()).map(|(_, derived)| derived)
    }

    pub fn get_or_try<E>(
        &mut self,
        schema: &SchemaRef,
        derive: impl FnOnce() -> Result<T, E>,
    ) -> Result<&T, E> {
        let address = Arc::as_ptr(schema).addr();
        if !self.entries.contains_key(&address) {
            if self.entries.len() == CACHED_SCHEMAS_MAX {
                self.entries.clear();
            }
            self.entries.insert(address, (schema.clone(), derive()?));
        }
        Ok(&self.entries[&address].1)
    }

    pub fn get_or(&mut self, schema: &SchemaRef, derive: impl FnOnce() -> T) -> &T {
        let Ok(derived) = self.get_or_try(schema, || Ok::<T, !>(derive()));
        derived
    }
}
