//! JSON Schema, drafts 4 to 2020-12. All drafts become one graph of nodes, which records are validated against and
//! which is compared with another.
//!
//! `format` and the `content` keywords are annotations, and no URL is ever fetched.

mod schema;

mod arrays;
mod branches;
mod compatibility;
mod compile;
mod objects;
mod tags;
mod validate;

mod demand;
mod keywords;

mod graph;

mod patterns;
mod uri;

pub(crate) use schema::JsonSchema;
