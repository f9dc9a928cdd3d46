//! Tests of the controller's state machine and its records through the public API.
//!
//! All files in this directory are modules of one test executable, so that it is linked once and its tests
//! run in parallel.

mod world;

mod beside_kafka;
mod brokers;
mod differences;
mod feature_levels;
mod formats;
mod image_snapshots;
mod in_sync;
mod invariants;
mod outages;
mod principals;
mod reassignment;
mod replica_defaults;
mod schedules;
mod transcripts;
