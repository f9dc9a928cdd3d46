//! Broker startup: opens the log directories, loads the metadata and opens the partitions.
//!
//! **Invariant:** nothing is written before the directories are known to belong to this node.

mod cluster;
mod dedicated;
mod error;
mod founding;
mod joining;
mod progress;
mod recovery;
mod registration;
mod seat;
mod serving;
mod voting;

use std::net::SocketAddr;
use std::sync::Arc;

use crate::config::BrokerConfig;
use crate::security::Security;
use klamm_host::Host;

pub use dedicated::RunningController;
pub use error::StartError;
pub use progress::Progress;
pub use recovery::{QuorumRecovery, RecoveryError};
pub use registration::new_cluster_id;
pub(crate) use serving::Booted;

/// Prepares everything that the broker needs before it serves. `bound` holds the listeners' addresses.
pub(crate) async fn boot<H: Host>(
    host: &H,
    config: &BrokerConfig,
    security: &Arc<Security>,
    bound: &[(String, SocketAddr)],
    progress: &Progress,
) -> Result<Booted<H>, StartError> {
    match &config.controller_quorum {
        None => founding::found(host, config, bound).await,
        Some(quorum) => {
            progress.tell_during(host, joining::join(host, config, quorum, security, bound, progress)).await
        }
    }
}
