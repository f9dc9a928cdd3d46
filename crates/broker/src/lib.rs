//! A node: connections, handlers, metadata, the hosts of the coordinators' machines, over what klamm-storage keeps.
//!
//! Reaches the world through [`klamm_host::Host`] alone, so that it also runs simulated. What
//! it deliberately does not do: bind the HTTP port, read the command line, set up logging;
//! the binary does.

mod account;
mod activity;
mod audit;
mod boot;
mod broker;
mod brokers;
mod bundle;
pub mod config;
mod controller;
mod coordinator;
#[cfg(test)]
mod corruption_tests;
#[cfg(test)]
mod crash_tests;
mod directories;
mod doors;
mod exposition;
mod fetch_sessions;
mod framing;
mod handlers;
pub mod http;
mod in_flight;
mod input;
mod limits;
pub mod loggers;
mod membership;
mod metadata;
mod metrics;
mod net;
mod node;
mod peer;
mod process;
mod producer_ids;
mod replication;
mod request;
mod rights;
mod security;
mod server;
mod share;
#[cfg(feature = "sim")]
mod simulated_server;
#[cfg(test)]
mod simulation;
mod slots;
mod telemetry;
mod topic_names;
mod transactions;
mod withdrawal;

pub use boot::{Progress, QuorumRecovery, RecoveryError, StartError, new_cluster_id};
pub use doors::{MonitorDoor, RegistryDoor, VisitorDoor};
pub use klamm_host as host;
pub use metadata::observed::Observed;
pub use security::SecurityError;
pub use server::{
    BrokerServer, BrokerStatus, ControllerServer, check_security, debug_bundle_of_files, observe,
    plan_quorum_recovery,
};
#[cfg(feature = "sim")]
pub use simulated_server::SimulatedBroker;
