//! The byte formats that are exchanged with other instances, including Java's.
//!
//! Numbers are big-endian. Every decoder returns `None` for malformed input, and none allocates by a length that it
//! has not checked against the input.

pub(crate) mod buffered;
pub(crate) mod commit_metadata;
pub(crate) mod foreign_key;
pub(crate) mod joins;
pub(crate) mod membership;
pub(crate) mod murmur3;
pub(crate) mod primitives;
pub(crate) mod regrouped;
mod tuples;
