//! A dedicated controller: a node that takes part in the quorum but is not a broker.

use std::net::SocketAddr;
use std::sync::Arc;

use klamm_config::BrokerConfig;
use klamm_protocol::ids::NodeId;
use klamm_quorum::member::ReplicaKey;
use tokio::sync::watch;

use super::error::StartError;
use super::own_address::await_own_names;
use super::progress::StartupProgress;
use super::serving::config_layers_from_image;
use super::voting::{StartedController, start_controller};
use crate::kraft::member::MemberHandle;
use crate::kraft::observed::ObservedCluster;
use crate::node::directories::stalls;
use crate::observability::quorum::QuorumMetrics;
use crate::security::NodeSecurity;
use klamm_host::{Host, Pool};
use klamm_storage::log_dirs::LogDirs;

/// A running dedicated controller. Use [`RunningController::stop`] to stop it.
pub struct RunningController {
    pub(crate) host: Host,
    node: NodeId,
    listener: (String, SocketAddr),
    /// The directories, which stay locked for as long as this value exists.
    pub(crate) dirs: Arc<LogDirs>,
    member: MemberHandle,
    observed: watch::Receiver<ObservedCluster>,
}

impl RunningController {
    /// Starts a controller. When this returns, the controller serves requests, even if the quorum has no
    /// majority yet.
    ///
    /// # Errors
    /// Returns a [`StartError`] that describes the problem and how to fix it.
    ///
    /// # Panics
    /// Panics if `config` is for a node that is also a broker.
    pub async fn start(
        host: Host,
        config: &BrokerConfig,
        progress: &StartupProgress,
    ) -> Result<Self, StartError> {
        let quorum = config.controller_quorum.as_ref().expect("a controller's configuration has a quorum");
        let voter = quorum.voter.as_ref().expect("a controller's configuration has voter settings");
        let security = NodeSecurity::open(&host, config).await?;
        let named = progress.log_during(&host, await_own_names(&host, config, progress));
        progress.unless_stopped(&host, 0, named).await?;
        // Only brokers use the other log directories.
        let paths = [config.metadata_log_dir.clone()];
        let startup = progress
            .log_during(&host, start_controller(&host, config, (quorum, voter), &security, &paths, progress));
        let StartedController { dirs, member, observed, address, .. } =
            progress.unless_stopped(&host, 0, startup).await??;
        let job_dirs = dirs.clone();
        let filled = host.offload(Pool::Flush, move || job_dirs.fill_reserves());
        progress.unless_stopped(&host, 0, filled).await?;

        let task_config = config.clone();
        let task_observed = observed.clone();
        let config_layers = move || {
            // `has_changed` fails once the quorum member has stopped.
            let is_running = task_observed.has_changed().is_ok();
            is_running.then(|| config_layers_from_image(&task_config, &task_observed.borrow().image))
        };
        host.spawn("disk stalls", stalls::run(host.clone(), Arc::downgrade(&dirs), config_layers.clone()));
        if security.can_reload() {
            host.spawn("stores", security.reload_loop(host.clone(), Arc::new(config_layers)));
        }
        Ok(Self { host, node: config.node_id, listener: address, dirs, member, observed })
    }

    /// Returns the cluster ID.
    #[must_use]
    pub fn cluster_id(&self) -> &str {
        self.dirs.cluster_id()
    }

    /// Returns this node's ID.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.node
    }

    /// Returns this node's identity as a voter.
    #[must_use]
    pub fn replica_key(&self) -> ReplicaKey {
        ReplicaKey { node: self.node, directory: self.dirs.metadata_directory_id() }
    }

    /// Returns the listener's name and the address that it is bound to.
    #[must_use]
    pub fn listener(&self) -> &(String, SocketAddr) {
        &self.listener
    }

    /// Subscribes to this controller's view of the cluster.
    #[must_use]
    pub fn observed(&self) -> watch::Receiver<ObservedCluster> {
        self.observed.clone()
    }

    pub(crate) fn metrics(&self) -> Arc<QuorumMetrics> {
        self.member.metrics()
    }

    /// Waits until the controller cannot continue, and returns the reason.
    pub async fn fatal_error(&self) -> String {
        let mut observed = self.observed.clone();
        tokio::select! { biased;
            reason = self.host.panics().wait() => return reason,
            _ = observed.wait_for(|_| false) => {}
        }
        observed.borrow().failure.clone().unwrap_or_else(|| "the metadata log failed".to_owned())
    }

    /// Hands over leadership and closes the log. Returns whether the shutdown was clean.
    pub async fn stop(self) -> bool {
        let Ok(replica) = self.member.stop().await else { return false };
        let closed = self.host.offload(Pool::Flush, move || replica.close()).await;
        if let Err(error) = &closed {
            tracing::error!(%error, "the shutdown was not clean; the next start will run recovery");
        }
        closed.is_ok()
    }
}
