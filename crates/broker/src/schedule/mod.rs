//! Delivers scheduled records. The leader of each schedule partition runs one task.
//!
//! ```text
//! tasks ──> delivery ──> recovery: what does the target already have?
//!   │           ├──────> pending:  what is due?  ──> source: the schedule partition
//!   │           └──────> target:   the partition that gets the records, on any broker
//!   └─────> trimming
//! ```
//!
//! The decisions are in `klamm_coordinator::schedule`, and ADR 0049 explains the design.
//!
//! **Invariants** (checked by `crate::simulation::cluster::schedule_histories`):
//! - Each committed record is appended to the target once, and not before it is due by the leader's clock.
//! - No error drops a record. The task retries, and reports a condition.

mod context;
mod delivery;
mod pending;
mod recovery;
mod scratch;
mod source;
mod target;
pub(crate) mod tasks;
mod trimming;
