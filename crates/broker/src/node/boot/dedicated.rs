//! A node that is a controller and no broker: it votes, and decides for others.

use std::net::SocketAddr;
use std::sync::Arc;

use klamm_protocol::ids::NodeId;
use klamm_quorum::member::ReplicaKey;
use tokio::sync::watch;

use super::error::StartError;
use super::progress::Progress;
use super::serving::layers_of;
use super::voting::{Voting, vote};
use crate::config::BrokerConfig;
use crate::kraft::member::MemberHandle;
use crate::kraft::observed::Observed;
use crate::security::Security;
use klamm_host::{Host, Pool};
use klamm_storage::log_dirs::LogDirs;

/// A controller that takes part in its quorum; [`RunningController::stop`] ends it.
pub struct RunningController<H: Host> {
    host: H,
    node: NodeId,
    address: (String, SocketAddr),
    /// Locked as long as this is here.
    dirs: Arc<LogDirs>,
    member: MemberHandle,
    observed: watch::Receiver<Observed>,
}

impl<H: Host> RunningController<H> {
    /// Starts a controller; it answers others when this returns, whether there is a majority or not.
    ///
    /// # Errors
    /// [`StartError`] says what is wrong and what to do.
    ///
    /// # Panics
    /// For the configuration of a node that is also a broker.
    pub async fn start(host: H, config: &BrokerConfig, progress: &Progress) -> Result<Self, StartError> {
        let quorum = config.controller_quorum.as_ref().expect("a controller has a quorum");
        let voter = quorum.voter.as_ref().expect("a controller votes");
        let security = Security::open(&host, config).await?;
        // The others are for brokers.
        let paths = [config.metadata_log_dir.clone()];
        let voting =
            progress.tell_during(&host, vote(&host, config, (quorum, voter), &security, &paths, progress));
        let Voting { dirs, member, observed, address, .. } = voting.await?;
        let filled = dirs.clone();
        host.offload(Pool::Flush, move || filled.fill_reserves()).await;
        if security.can_reload() {
            let (config, observed) = (config.clone(), observed.clone());
            let layers =
                move || observed.has_changed().ok().map(|_| layers_of(&config, &observed.borrow().image));
            host.spawn("stores", security.follow(host.clone(), layers));
        }
        Ok(Self { host, node: config.node_id, address, dirs, member, observed })
    }

    /// The cluster's id.
    #[must_use]
    pub fn cluster_id(&self) -> &str {
        self.dirs.cluster_id()
    }

    /// This node's id.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.node
    }

    /// This node as a voter.
    #[must_use]
    pub fn key(&self) -> ReplicaKey {
        ReplicaKey { node: self.node, directory: self.dirs.metadata_directory_id() }
    }

    /// The listener's name, and the address that it is bound to.
    #[must_use]
    pub fn address(&self) -> &(String, SocketAddr) {
        &self.address
    }

    /// What it knows of the cluster, from here on.
    #[must_use]
    pub fn observed(&self) -> watch::Receiver<Observed> {
        self.observed.clone()
    }

    /// Returns when the controller cannot go on, and says why.
    pub async fn lost(&self) -> String {
        let mut observed = self.observed.clone();
        while observed.changed().await.is_ok() {}
        observed.borrow().failure.clone().unwrap_or_else(|| "the metadata log failed".to_owned())
    }

    /// Has others lead, and closes the log. True if that was done cleanly.
    pub async fn stop(self) -> bool {
        let Ok(replica) = self.member.stop().await else { return false };
        let closed = self.host.offload(Pool::Flush, move || replica.close()).await;
        if let Err(error) = &closed {
            tracing::error!(%error, "not stopped cleanly: the next start will recover");
        }
        closed.is_ok()
    }
}
