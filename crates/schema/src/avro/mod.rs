//! Apache Avro. Where the specification leaves room, this does what Avro's Java library 1.12 does.

mod compatibility;
mod decode;
mod encode;
mod parse;
mod print;
mod types;

pub(crate) use print::Form;
pub(crate) use types::Avro;
