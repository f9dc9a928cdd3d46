//! Log compaction, as in Kafka's cleaner (KIP-58, KIP-534). Among the records below a safe offset, only the
//! last record of each key is retained.
//!
//! These modules contain the pure logic:
//!
//! - `range` decides which part of a log can be cleaned.
//! - `key_map` holds the last offset of each key.
//! - `last_offsets` holds the same information, indexed by offset.
//! - `transactions` tracks which transactions were aborted.
//! - `filter` decides which records of a batch are retained.
//! - `group` decides which segments are merged into one.
//!
//! [`Cleaning`] works through a log in steps, concurrently with appends. `rewrite` writes the `.cleaned`
//! files, and `swap` replaces the old segments with them. The swap is the only step that needs exclusive
//! access to the [`crate::Log`].
//!
//! This module deliberately does not choose which log to clean, wait, throttle or touch the active segment.
//!
//! **Invariants** (see `log/tests/cleaner.rs`):
//!
//! - Offsets never change.
//! - The bytes of a batch change only if one of its records is removed or if it gets a delete horizon.
//! - Entries with magic 0 or 1 are left unchanged.
//! - Bytes that fail their CRC check are never rewritten. They stop the cleaning.

mod clean;
mod filter;
mod group;
mod key_map;
mod last_offsets;
mod outputs;
mod range;
mod reader;
mod rewrite;
mod swap;
mod transactions;

pub use clean::{CleanSettings, CleanStats, Cleaning, Step};
pub(crate) use outputs::{Outputs, RewriteContext};
pub use range::{CleanableRange, CompactionLags};
pub use swap::{CleanedGroup, ReplacedSegments};
