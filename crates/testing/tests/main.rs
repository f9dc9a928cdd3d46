//! Tests of the whole client against the real broker, mostly in virtual time.
//! `cargo xtask test --seeds 2000` runs more seeds, and `--long` tries every error code.

mod cancellation;
mod compatibility;
mod consumer;
mod examples;
mod fault_injection;
mod groups;
mod handled;
mod parallel;
mod peer;
mod producer;
mod quotas;
mod real_time;
mod reassignments;
mod share;
mod support;
#[path = "../examples/tour.rs"]
mod tour;
mod transactions;
mod waiting;
