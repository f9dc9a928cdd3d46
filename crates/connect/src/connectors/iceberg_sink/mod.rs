//! `iceberg-sink`, which keeps each topic as an Iceberg table in a bucket, a directory or a REST catalog.
//!
//! **Invariant:** each committed record is in its table exactly once. A commit publishes its files together with the offsets
//! that follow them, and only if the table still has the offsets that precede them. A task that finds other offsets gives
//! its files up, and starts again from the table's. So it does not matter which task owns a partition, or which has died.

mod catalog;
mod sink;
mod store;
mod tables;
#[cfg(test)]
mod tests;
mod upkeep;
mod versions;
mod writer;

pub use self::sink::IcebergSink;
