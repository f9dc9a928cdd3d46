//! The error type for keys that are valid individually but inconsistent with each other.

/// The key to change, and a description of what is wrong.
pub(super) type Problem = (&'static str, String);
