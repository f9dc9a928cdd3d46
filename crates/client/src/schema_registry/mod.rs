//! Reads and writes keys and values in Avro, JSON Schema or Protobuf, using any schema registry that has
//! Confluent's API.
//!
//! This module converts between serde types and the wire format of Confluent's serializers.
//!
//! ```no_run
//! use klamm_client::schema_registry::SchemaRegistry;
//! use klamm_client::{Consumer, Producer, Record};
//!
//! #[derive(serde::Serialize, serde::Deserialize)]
//! struct Order {
//!     id: i64,
//!     price: String,
//! }
//!
//! const SCHEMA: &str = r#"{"type": "record", "name": "Order", "fields": [
//!     {"name": "id", "type": "long"},
//!     {"name": "price", "type": {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}}
//! ]}"#;
//!
//! # async fn run(producer: Producer, mut consumer: Consumer) -> Result<(), Box<dyn std::error::Error>> {
//! let registry = SchemaRegistry::new("http://127.0.0.1:8081")?;
//!
//! let serializer = registry.serializer().avro(SCHEMA).for_values("orders").await?;
//! let order = Order { id: 7, price: "19.99".to_owned() };
//! producer.send(Record::to("orders").value(serializer.serialize(&order)?)).await?;
//!
//! while let Some(records) = consumer.poll().await? {
//!     for record in &records {
//!         let order: Order = registry.deserialize_value(&record).await?;
//!         println!("order {} costs {}", order.id, order.price);
//!     }
//! }
//! # Ok(()) }
//! ```
//!
//! # How types are mapped
//!
//! Fields are matched by their names in the schema. A record is read with the schema that it was written
//! with. Fields that the Rust type lacks are skipped, and a field that the record lacks must be an `Option`
//! or have `#[serde(default)]`.
//!
//! | In the schema | In Rust |
//! |---|---|
//! | a record, a message, an object | a struct or a map |
//! | an Avro union with `null`, an optional Protobuf field | `Option` |
//! | another Avro union | an enum whose variants are named after the branches, or an untagged enum |
//! | a Protobuf `oneof` | an `Option` for each of its fields, or a flattened enum |
//! | an enum | an enum with the same variant names, or `String` |
//! | `bytes`, `fixed` | `Vec<u8>`, an array of `u8`, or a type that serializes as bytes |
//! | Avro's `decimal`, `confluent.type.Decimal`, `google.type.Decimal` | `String`, a decimal type that serializes as text, or a number. Nothing is rounded |
//! | Avro's dates, times and timestamps | ISO 8601 text, as `chrono` and `jiff` serialize them, or the stored integer. Digits below the type's unit are dropped |
//! | `google.protobuf.Timestamp`, `google.type.Date`, `google.type.TimeOfDay` | ISO 8601 text |
//! | Avro's `uuid` | `String`, or a UUID type that serializes as text |
//!
//! Data contract rules are not executed. A [`Serializer`] rejects a schema that has rules for writing,
//! because it could otherwise write fields in plaintext that should be encrypted.

#[cfg(feature = "tls")]
mod bearer;
pub(crate) mod cache;
mod client;
mod documents;
mod serializer;
pub(crate) mod transport;

pub use klamm_schema::{SchemaId, SchemaType};

pub use self::client::{Decoded, RegistryError, SchemaRegistry, escape};
pub use self::serializer::{Serializer, SerializerBuilder, SubjectNameStrategy};
