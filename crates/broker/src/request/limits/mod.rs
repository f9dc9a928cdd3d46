//! What all connections share: how many there may be, and how much memory their requests and responses may hold.

pub(crate) mod connections;
pub(crate) mod fair;
pub(crate) mod ip_overrides;
pub(crate) mod memory;
pub(crate) mod turns;
pub(crate) mod unfinished;

/// A request or response up to this size is not counted in the memory for responses, so ordinary traffic takes no lock.
pub(crate) const FREE_BYTES: usize = 256 * 1024;
/// How often a connection that found no memory tries again.
pub(crate) const RETRY_MS: u64 = 10;
/// After this long without memory, a connection takes it from one that has stalled.
pub(crate) const PATIENCE_MS: u64 = 500;
