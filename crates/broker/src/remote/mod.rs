//! The I/O of tiered storage (KIP-405). `klamm_tiering` makes the decisions, and ADR 0039 explains the design.
//!
//! ```text
//! tasks ──> ownership (the claim), notes (topics' settings) ───────> store
//!       ├─> replica (one for each tiered log) ──> copy, deletion ──> metadata topic, store
//!       └─> sweeper (deleted topics) ───────────> deletion
//! Fetch, ShareFetch, ListOffsets ──> read ──> batches ──> objects ──> cache ──> store
//! ```
//!
//! **Invariants** (checked by `crate::simulation::cluster::tiered`):
//! - Segments are copied, evicted and deleted only just after the store's claim has shown this broker to be an owner.
//! - No segment is written before the metadata topic has committed a record that names it.
//! - Local retention and the disk cap delete a segment only after the metadata lists a finished copy, and this broker has found that
//!   copy in its own store.
//! - A finished copy of a tiered log's records is deleted only after the log start offset has durably passed it.
//! - A reader gets verified batches without a hole, or an error. It never gets `OFFSET_OUT_OF_RANGE` for an offset at or
//!   above the log start offset, because it would then skip records.

mod adoption;
mod batches;
mod context;
mod copy;
mod deletion;
mod error;
pub(crate) mod fetch;
mod metadata;
mod notes;
mod objects;
mod ownership;
mod read;
mod replica;
mod sweeper;
pub(crate) mod tasks;
pub(crate) mod timestamps;

pub(crate) use context::{Remote, partition_id};
pub(crate) use error::RemoteError;
pub(crate) use objects::SegmentObjects;
pub(crate) use read::ReadOptions;
