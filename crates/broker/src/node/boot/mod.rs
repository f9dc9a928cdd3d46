//! Broker startup: opens the log directories, loads the metadata and opens the partitions.
//!
//! **Invariant:** nothing is written before the directories are known to belong to this node.

mod cluster;
mod dedicated;
mod error;
mod format;
mod joining;
mod known_controllers;
mod own_address;
mod progress;
mod recovery;
mod registration;
mod serving;
mod standalone;
mod unsupported;
mod voting;

use std::net::SocketAddr;
use std::sync::Arc;

use crate::security::NodeSecurity;
use klamm_config::BrokerConfig;
use klamm_host::Host;

pub use dedicated::RunningController;
pub use error::StartError;
pub use format::Formatting;
pub(crate) use format::format;
pub use progress::StartupProgress;
pub use recovery::{QuorumRecovery, RecoveryError};
pub use registration::new_cluster_id;
pub(crate) use serving::BootedNode;
pub(crate) use unsupported::unsupported_reason;

/// Prepares everything that the broker needs before it serves. `bound` holds the listeners' addresses.
pub(crate) async fn boot(
    host: &Host,
    config: &BrokerConfig,
    security: &Arc<NodeSecurity>,
    bound: &[(String, SocketAddr)],
    progress: &StartupProgress,
) -> Result<BootedNode, StartError> {
    let named = progress.log_during(host, own_address::await_own_names(host, config, progress));
    progress.unless_stopped(host, 0, named).await?;
    match &config.controller_quorum {
        None => standalone::start(host, config, security, bound).await,
        Some(quorum) => {
            progress.log_during(host, joining::join(host, config, quorum, security, bound, progress)).await
        }
    }
}
