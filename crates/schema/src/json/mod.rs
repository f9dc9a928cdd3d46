//! JSON that keeps the order of members and the spelling of numbers, both of which are part of a schema's identity.
//!
//! serde_json does so only by features that would change it for every crate of the workspace.

mod decimal;
mod deserialize;
mod read;
mod serialize;
mod value;
mod write;

pub(crate) use decimal::Decimal;
pub(crate) use read::{parse, parse_with_comments};
pub(crate) use value::{Json, Object};
pub(crate) use write::{Quoted, java_float, push};
