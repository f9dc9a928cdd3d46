//! Protocol Buffers: proto2, proto3 and editions, as text or as a `FileDescriptorProto`.
//!
//! A file is kept as it was written (`syntax`), which is what is printed, and with its names resolved (`pool`), which
//! is what records and comparisons go by.

mod schema;

mod compatibility;
mod decode;
mod encode;
mod from_descriptor;
mod normalize;
mod tags;
mod to_descriptor;

mod logical;
mod options;

mod builtin;

mod constants;
mod link;
mod parse;

mod check;
mod maps;
mod pool;
mod print;

mod lexer;
mod scalar;
mod syntax;
mod time;

mod fields;

pub(crate) use schema::Protobuf;
