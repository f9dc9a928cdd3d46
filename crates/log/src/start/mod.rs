//! Log startup: completes, verifies and repairs the files that the previous process left.
//!
//! `open` is the entry point. `contract` defines the parameters that each step reads and the report that it
//! adds to. `leftovers` completes interrupted deletions and swaps. `recovery` decides which batches are valid
//! and uses `renew` to rewrite data that may not be durable. `producers` restores the producer state. A
//! truncation also runs the last two steps.
//!
//! **Invariants:** a damaged index, snapshot or checkpoint only costs time, because each is trusted only as
//! far as the batches agree with it (see `log/tests/damaged_files.rs` and `log/tests/opening.rs`). Opening a
//! directory never panics or hangs, whatever it contains, and opening it a second time finds no new problems
//! (see `dev/fuzz-targets/src/recovery.rs`).

mod contract;
mod holes;
mod leftovers;
mod open;
mod producers;
mod recovery;
mod renew;

pub use contract::{CorruptLocation, OpenLogOptions, RecoveryReport, Remnant, Truncation};
pub(crate) use producers::rebuild_producers;
pub(crate) use recovery::{Recovered, Recovery};
