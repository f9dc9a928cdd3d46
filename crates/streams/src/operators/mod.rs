//! The logic of the DSL's operators, separate from how the builder names and connects them.

pub(crate) mod suppress;
pub(crate) mod tables;
pub(crate) mod topics;
pub(crate) mod windowed;
