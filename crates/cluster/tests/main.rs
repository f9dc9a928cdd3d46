//! The controller's state machine and its records, by their public face.
//!
//! One executable for all files of this folder, each named here: it is linked once, and its tests run side by side.

mod world;

mod brokers;
mod differences;
mod feature_levels;
mod formats;
mod in_sync;
mod invariants;
mod outages;
mod principals;
mod reassignment;
mod snapshots_of_images;
mod transcripts;
