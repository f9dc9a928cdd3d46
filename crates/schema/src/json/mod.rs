//! A JSON representation that preserves member order and the exact text of numbers. Both are part of a
//! schema's identity.
//!
//! serde_json offers this only through Cargo features, which would change its behaviour for every crate in
//! the workspace.

mod decimal;
mod deserialize;
mod read;
mod serialize;
mod value;
mod write;

pub(crate) use decimal::Decimal;
pub(crate) use read::{parse, parse_with_comments};
pub use value::{Json, Object};
pub(crate) use write::push;
pub use write::{Quoted, java_float};
