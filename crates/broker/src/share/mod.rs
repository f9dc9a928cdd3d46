//! The work of share groups (KIP-932) that needs the world: the log, time, other brokers.
//!
//! ```text
//! ShareGroupHeartbeat ──> group shard ──> performer: initialize, delete ──────┐
//!                                                                             v
//! ShareFetch ──> fetch ─────────────┬──> share partition ──> keeper ──> persister ──> state shard, here or `remote`
//! ShareAcknowledge ──> acknowledge ─┘    (`crate::broker::share_partitions`)   └──> dead_letters
//! ```
//!
//! What it deliberately does not do: decide (`klamm_coordinator::share_partition` and `share_state` do), or know messages
//! of clients (the handlers do). Why it has this shape: ADR 0025.
//!
//! **Invariants** (`broker/src/simulation/cluster/share_histories.rs`): a record whose acknowledgement was answered never comes
//! again; every other one does, until its attempts are spent; none is with two members while its lock lives.

pub(crate) mod acknowledge;
mod dead_letters;
pub(crate) mod fetch;
mod keeper;
mod letter;
pub(crate) mod lookup;
pub(crate) mod performer;
pub(crate) mod persister;
mod remote;
