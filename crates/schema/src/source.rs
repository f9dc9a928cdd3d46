//! What comes with the text of a schema: its language, the texts it refers to, and how strictly to read it.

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
    /// As the registry's API and topic spell it.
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

    /// Takes [`SchemaType::name`] in any case.
    fn from_str(name: &str) -> Result<Self, Self::Err> {
        [Self::Avro, Self::Json, Self::Protobuf]
            .into_iter()
            .find(|known| known.name().eq_ignore_ascii_case(name))
            .ok_or_else(|| UnknownSchemaType(name.to_owned()))
    }
}

/// A name that is none of [`SchemaType`]'s.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown schema type `{0:.100}`: there are AVRO, JSON and PROTOBUF")]
pub struct UnknownSchemaType(pub String);

/// A schema that another refers to, directly or through others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dependency {
    /// The name of the reference: a type of Avro, the target of a `$ref`, the path of an `import`.
    pub name: String,
    /// Its text, in the language of its user.
    pub text: Arc<str>,
}

/// How much a schema must get right. Dependencies are always read leniently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Validation {
    /// For new schemas: names, defaults and the values of keywords are checked.
    Strict,
    /// For stored ones, which another registry may have let in: enough to know the shape of the data.
    Lenient,
}
