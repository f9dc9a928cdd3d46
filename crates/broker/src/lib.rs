//! A node: connections, handlers, metadata, the hosts of the coordinators' machines, over what klamm-storage keeps.
//!
//! Reaches the world through [`klamm_host::Host`] alone, so that it also runs simulated. What
//! it deliberately does not do: bind the HTTP port, read the command line, set up logging;
//! the binary does.

mod broker;
pub mod config;
mod coordinator;
mod handlers;
mod kraft;
mod net;
mod node;
mod observability;
mod peers;
mod replication;
mod request;
mod security;
mod share;
#[cfg(test)]
mod simulation;
mod transactions;

pub use klamm_host as host;
pub use kraft::observed::Observed;
pub use node::boot::{Progress, QuorumRecovery, RecoveryError, StartError, new_cluster_id};
pub use node::http;
pub use node::in_process::{MonitorDoor, RegistryDoor, VisitorDoor};
pub use node::server::{
    BrokerServer, BrokerStatus, ControllerServer, check_security, debug_bundle_of_files, observe,
    plan_quorum_recovery,
};
#[cfg(feature = "sim")]
pub use node::simulated_server::SimulatedBroker;
pub use observability::loggers;
pub use security::SecurityError;
