//! A Klamm node: connections, request handlers, cluster metadata and the hosts of the coordinator state
//! machines, built on the partitions that `klamm-storage` manages.
//!
//! All I/O goes through [`klamm_host::Host`], so the same code also runs in simulation. This crate does not
//! bind the HTTP port, parse the command line or set up logging. The binary does that.

mod broker;
mod controller_listener;
mod coordinator;
mod handlers;
mod kraft;
mod net;
mod node;
mod observability;
mod peers;
mod remote;
mod replication;
mod request;
mod schedule;
mod security;
mod share;
#[cfg(test)]
mod simulation;
mod transactions;

pub use klamm_config as config;
pub use klamm_host as host;
pub use kraft::observed::ObservedCluster;
pub use node::boot::{
    Formatting, QuorumRecovery, RecoveryError, StartError, StartupProgress, new_cluster_id,
};
pub use node::http;
pub use node::in_process::{MonitorConnector, RegistryConnector, SetupConnector, UserConnector};
pub use node::kafka_metrics::KafkaMetrics;
pub use node::migration;
pub use node::server::{
    BrokerServer, BrokerStatus, ControllerServer, Health, check_security, debug_bundle_from_files,
    format_directories, observe, plan_quorum_recovery,
};
pub use observability::loggers;
pub use observability::mbeans::{MBean, MBeanSink, MBeanValue};
pub use security::SecurityError;
