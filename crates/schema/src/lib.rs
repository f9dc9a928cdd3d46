//! Avro, JSON Schema and Protobuf as a schema registry and its clients need them: which schemas are the same, which
//! reads what another wrote, and records to and from JSON.
//!
//! Nothing here opens a file or fetches a URL: the caller resolves references and hands their texts in. Schemas and
//! records are a stranger's, so time, memory and stack are bounded by [`limits`] whatever they say.
//!
//! ```
//! use klamm_schema::{Policy, Schema, SchemaType, Validation};
//!
//! let old = Schema::parse(SchemaType::Avro, r#"{"type": "int"}"#, &[], Validation::Strict)?;
//! let new = Schema::parse(SchemaType::Avro, r#"["null", "long"]"#, &[], Validation::Strict)?;
//! assert_eq!(old.canonical(), r#""int""#);
//! assert!(new.reads(&old, Policy::Strict)?.is_empty());
//! assert_eq!(new.decode(&new.encode("7", None)?)?, r#"{"long":7}"#);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod schema;

mod avro;
mod framing;
mod json_schema;
mod protobuf;

mod logical;
mod tags;

mod comparison;
mod json;
mod wire;

pub mod limits;

mod error;
mod source;
pub mod subject;

pub use comparison::{Incompatibility, Policy};
pub use error::{DecodeError, EncodeError, InvalidSchema, TooComplex};
pub use framing::{KEY_SCHEMA_ID_HEADER, SchemaId, VALUE_SCHEMA_ID_HEADER, split_record};
pub use logical::JsonForm;
pub use schema::Schema;
pub use source::{Dependency, SchemaType, UnknownSchemaType, Validation};
pub use tags::{Entity, EntityKind, TagChange};
