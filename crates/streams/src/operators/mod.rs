//! The logic of the DSL's operators, separate from how the builder names and connects them.

pub(crate) mod aggregates;
pub(crate) mod delayed_join;
pub(crate) mod foreign_key;
pub(crate) mod stream_join;
pub(crate) mod suppress;
pub(crate) mod tables;
pub(crate) mod topics;
