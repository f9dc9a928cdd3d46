//! Tests of the coordinator state machines through their public API, using transcripts and randomized
//! simulations.
//!
//! All files in this directory are modules of one executable, so that it is linked once and its tests run in
//! parallel.

mod classic_client;
mod consumer_client;
mod share_client;
mod streams_client;
mod transaction_model;
mod transaction_world;
mod world;

mod classic_invariants;
mod classic_offsets;
mod classic_static_members;
mod classic_transcripts;
mod consumer;
mod consumer_simulation;
mod driver;
mod migration;
mod migration_simulation;
mod rejected_appends;
mod schedule;
mod share_groups;
mod share_groups_simulation;
mod share_model;
mod share_partition;
mod share_state;
mod streams;
mod streams_simulation;
mod streams_topology;
mod transaction_simulation;
mod transactions;
