//! Finds records, and makes text of them.

pub(crate) mod decode;
pub(crate) mod filter;
pub(crate) mod search;
#[cfg(test)]
mod tests;
