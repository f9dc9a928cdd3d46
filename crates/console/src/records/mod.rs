//! Searches for records and displays or exports them.

pub(crate) mod display;
pub(crate) mod export;
pub(crate) mod filter;
pub(crate) mod search;
#[cfg(test)]
mod tests;
