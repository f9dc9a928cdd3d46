//! The inputs that accompany a schema's text: its language, its dependencies, and how strictly to validate
//! it.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// The language of a schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SchemaType {
    /// Apache Avro.
    Avro,
    /// JSON Schema, drafts 4 to 2020-12.
    Json,
    /// Protocol Buffers.
    Protobuf,
}

impl SchemaType {
    /// Returns the name that is used in the registry's API and in its topic.
    pub fn name(self) -> &'static str {
        match self {
            Self::Avro => "AVRO",
            Self::Json => "JSON",
            Self::Protobuf => "PROTOBUF",
        }
    }
}

impl fmt::Display for SchemaType {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.name())
    }
}

impl FromStr for SchemaType {
    type Err = UnknownSchemaType;

    /// Parses a [`SchemaType::name`], ignoring case.
    fn from_str(name: &str) -> Result<Self, Self::Err> {
        [Self::Avro, Self::Json, Self::Protobuf]
            .into_iter()
            .find(|schema_type| schema_type.name().eq_ignore_ascii_case(name))
            .ok_or_else(|| UnknownSchemaType(name.to_owned()))
    }
}

/// The error for a name that is not a [`SchemaType`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown schema type `{0:.100}`: expected AVRO, JSON or PROTOBUF")]
pub struct UnknownSchemaType(pub String);

/// A schema that another schema references, directly or transitively.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dependency {
    /// The name of the reference: an Avro type name, the target of a `$ref`, or the path of an `import`.
    pub name: String,
    /// The text of the referenced schema, in the same language as the schema that references it.
    pub text: Arc<str>,
}

/// How strictly a schema is validated. Dependencies are always parsed leniently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Validation {
    /// For new schemas. Names, defaults and keyword values are checked.
    Strict,
    /// For stored schemas, which another registry may have accepted. The schema only has to define the shape
    /// of the data.
    Lenient,
}
