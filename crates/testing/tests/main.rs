//! Tests of the whole client against the real broker, mostly in virtual time. Set
//! `KLAMM_CLIENT_SEEDS=0..2000` for a long run, which uses more seeds and tries every error code.

mod cancellation;
mod consumer;
mod groups;
mod handled;
mod histories;
mod old_and_odd;
mod parallel;
mod peer;
mod producer;
mod quotas;
mod real_time;
mod share;
mod stage;
#[path = "../examples/tour.rs"]
mod tour;
mod transactions;
mod waiting;
