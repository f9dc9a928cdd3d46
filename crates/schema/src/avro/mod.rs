//! Apache Avro. Where the specification is ambiguous, this module follows Avro's Java library 1.12.

mod compatibility;
mod decode;
mod deserialize;
mod encode;
mod input;
mod logical;
mod parse;
mod print;
mod tags;
mod types;

pub(crate) use print::Form;
pub(crate) use tags::visit_entities;
pub(crate) use types::Avro;
