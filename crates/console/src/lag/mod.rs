//! What is known of a cluster's groups, and what it means. Pure: times are arguments, in milliseconds of a clock that
//! begins at the time of day and never jumps.

pub(crate) mod cluster;
pub(crate) mod ends;
pub(crate) mod history;
pub(crate) mod incident;
pub(crate) mod pair;
#[cfg(test)]
mod tests;
