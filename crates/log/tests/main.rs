//! Tests of the log's public API: what it stores, what it serves, and what survives a crash, a full disk or a
//! failing disk.
//!
//! All files in this directory are modules of one test executable, so they are linked once and their tests
//! run in parallel.

mod support;

mod aborted;
mod append_and_read;
mod chains;
mod cleaner;
mod cleaner_crash;
mod copy;
mod crash;
mod damaged_files;
mod failed_flush;
mod full_disk;
mod gaps;
mod holes;
mod journal;
mod linked;
mod model;
mod opening;
mod past_cache;
mod prefill;
mod quarantine;
mod repair;
mod retention;
mod tiered;
mod transactions;
mod transactions_model;
mod verify;
mod wrong_offsets;
