//! Starting a log: what an earlier process left is finished, checked and made whole.
//!
//! `open` is the way in. Each step goes by the `contract` and adds to its report: `leftovers` finishes interrupted
//! deletions and swaps, `recovery` decides which batches are believed and has `renew` write again what may not be
//! durable, `producers` brings their state back. A truncation takes the last two steps as well.
//!
//! **Invariants:** a damaged index, snapshot or checkpoint costs time and nothing else, for each is believed only as
//! far as the batches say the same (`log/tests/damaged_files.rs`, `log/tests/opening.rs`); whatever lies in the
//! directory, opening it neither panics nor hangs, and a second time finds no more faults
//! (`crates/fuzz-targets/src/recovery.rs`).

mod contract;
mod leftovers;
mod open;
mod producers;
mod recovery;
mod renew;

pub use contract::{CorruptPlace, OpenLog, RecoveryReport, Tail, Truncation};
pub(crate) use producers::rebuild_producers;
pub(crate) use recovery::{Recovered, Recovery};
