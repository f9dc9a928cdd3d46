//! Avro, JSON Schema and Protobuf support for a schema registry and its clients: schema equivalence,
//! compatibility checks, and conversion of records to and from JSON.
//!
//! This crate never opens a file or fetches a URL. The caller resolves references and passes in their texts.
//! Schemas and records are untrusted, so [`limits`] bounds time, memory and stack use for any input.
//!
//! ```
//! use klamm_schema::{Policy, Schema, SchemaType, Validation};
//!
//! let old = Schema::parse(SchemaType::Avro, r#"{"type": "int"}"#, &[], Validation::Strict)?;
//! let new = Schema::parse(SchemaType::Avro, r#"["null", "long"]"#, &[], Validation::Strict)?;
//! assert_eq!(old.canonical(), r#""int""#);
//! assert!(new.check_can_read(&old, Policy::Strict)?.is_empty());
//! assert_eq!(new.decode(&new.encode("7", None)?)?, r#"{"long":7}"#);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod schema;

mod avro;
mod framing;
mod json_schema;
mod protobuf;

mod logical;
mod outline;
mod tags;

mod comparison;
pub mod json;
mod wire;

pub mod limits;

mod error;
mod source;
pub mod subject;

pub use comparison::{Incompatibility, Policy};
pub use error::{DecodeError, EncodeError, InvalidSchema, TooComplex};
pub use framing::{KEY_SCHEMA_ID_HEADER, SchemaId, VALUE_SCHEMA_ID_HEADER, split_record};
pub use logical::JsonForm;
pub use outline::{LogicalMessage, Outline, OutlineField};
pub use schema::Schema;
pub use source::{Dependency, SchemaType, UnknownSchemaType, Validation};
pub use tags::{Entity, EntityKind, TagChange};
