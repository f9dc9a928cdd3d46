//! Searches for records and decodes them for display.

pub(crate) mod decode;
pub(crate) mod filter;
pub(crate) mod search;
#[cfg(test)]
mod tests;
