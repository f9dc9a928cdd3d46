//! The whole client with the real broker, mostly in virtual time. `KLAMM_CLIENT_SEEDS=0..2000` makes the long run of the
//! seeded tests, and tries every error code.

mod cancellation;
mod consumer;
mod groups;
mod handled;
mod histories;
mod old_and_odd;
mod parallel;
mod peer;
mod producer;
mod real_time;
mod share;
mod stage;
#[path = "../examples/tour.rs"]
mod tour;
mod transactions;
mod waiting;
