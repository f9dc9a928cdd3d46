//! The crate's entry points: a broker or a controller.
//!
//! An `async` function is compiled in the crate that awaits it. Every future here is boxed, so the broker's machine code is
//! generated once, in this crate, and an edit in a caller does not compile it again.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::Router;
use futures_util::future::LocalBoxFuture;
use klamm_cluster::config::Durability;
use klamm_config::BrokerConfig;
use klamm_host::Host;
use klamm_protocol::ids::NodeId;
use klamm_quorum::observer::ObserverSettings;
use tokio::sync::watch;

use super::kafka_metrics::KafkaMetrics;
use crate::broker::Broker;
use crate::kraft::error::MetadataError;
use crate::kraft::member;
use crate::kraft::observed::ObservedCluster;
use crate::node::boot::{
    self, Formatting, QuorumRecovery, RecoveryError, RunningController, StartError, StartupProgress,
};
use crate::node::bundle;
use crate::node::http;
use crate::node::in_process::{MonitorConnector, RegistryConnector, SetupConnector, UserConnector};
use crate::node::running::RunningBroker;
use crate::security::{self, SecurityError};

/// The results of a node's health checks.
pub struct Health {
    /// The reason why clients should not be routed to the node, if any.
    pub not_ready: Option<String>,
    /// The reason why it is not safe to restart another node, if any.
    pub not_synced: Option<String>,
}

/// A running broker. [`BrokerServer::stop`] shuts it down.
pub struct BrokerServer(RunningBroker);

impl BrokerServer {
    /// Starts a broker, and reports to `progress` what it is waiting for. The broker is serving when the future resolves.
    ///
    /// # Errors
    /// [`StartError`] says what is wrong and how to fix it.
    pub fn start(
        host: Host,
        config: BrokerConfig,
        progress: &StartupProgress,
    ) -> LocalBoxFuture<'_, Result<Self, StartError>> {
        Box::pin(async move {
            tokio::select! { biased;
                reason = host.panics().wait() => Err(StartError::Fatal(reason)),
                started = Broker::start_with(host.clone(), config, progress) => started.map(Self),
            }
        })
    }

    /// The cluster's ID.
    #[must_use]
    pub fn cluster_id(&self) -> &str {
        self.0.cluster_id()
    }

    /// This node's ID.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.0.node_id()
    }

    /// Each listener's name and the address that it is bound to.
    #[must_use]
    pub fn addresses(&self) -> &[(String, SocketAddr)] {
        self.0.addresses()
    }

    /// The durability of topics that do not set their own.
    #[must_use]
    pub fn durability(&self) -> Durability {
        self.0.durability()
    }

    /// A handle that reports the broker's state.
    #[must_use]
    pub fn status(&self) -> BrokerStatus {
        BrokerStatus(self.0.broker().clone())
    }

    /// The broker's state as Kafka's MBeans.
    #[must_use]
    pub fn kafka_metrics(&self) -> KafkaMetrics {
        KafkaMetrics::of_broker(self.0.broker().clone())
    }

    /// Connects the lag monitor in this process to the cluster.
    #[must_use]
    pub fn monitor_connector(&self) -> MonitorConnector {
        MonitorConnector { broker: self.0.broker().clone(), stop: self.0.stop_signal() }
    }

    /// Connects the schema registry in this process to the cluster.
    #[must_use]
    pub fn registry_connector(&self) -> RegistryConnector {
        RegistryConnector(self.monitor_connector())
    }

    /// Connects `klamm serve --apply` to this node.
    #[must_use]
    pub fn setup_connector(&self) -> SetupConnector {
        SetupConnector(self.monitor_connector())
    }

    /// Connects users of the HTTP ports, who authenticate as on `listener`. Returns `None` if this node has no such listener.
    #[must_use]
    pub fn user_connector(&self, listener: &str) -> Option<UserConnector> {
        let broker = self.0.broker();
        let listener = broker
            .config
            .listeners
            .iter()
            .find(|configured| configured.name == listener)?
            .name
            .as_str()
            .into();
        Some(UserConnector { broker: broker.clone(), stop: self.0.stop_signal(), listener })
    }

    /// Reloads certificates and credentials now. Returns false if no listener has any.
    pub fn reload(&self) -> bool {
        self.0.reload()
    }

    /// Resolves, with the reason, when the broker cannot continue. The process should then exit without a clean shutdown,
    /// because nothing more may be written to a disk that has failed.
    pub fn fatal_error(&self) -> LocalBoxFuture<'_, String> {
        Box::pin(self.0.fatal_error())
    }

    /// Finishes the requests in flight, gives up leadership and closes every log. Returns true if the shutdown was clean.
    pub fn stop(self) -> LocalBoxFuture<'static, bool> {
        Box::pin(self.0.stop())
    }
}

/// Reports the state of a running broker to the HTTP port.
#[derive(Clone)]
pub struct BrokerStatus(Arc<Broker>);

impl BrokerStatus {
    /// Returns what `/readyz` and `/syncedz` report.
    #[must_use]
    pub fn health(&self) -> Health {
        Health {
            not_ready: self.0.not_ready_reason().map(str::to_owned),
            not_synced: self.0.not_synced_reason(),
        }
    }

    /// The routes `/`, `/metrics`, `/livez`, `/readyz` and `/syncedz`. A request for `/metrics` must have
    /// [`http::VisibleNames`] as an extension.
    pub fn router(self) -> Router {
        http::router(self.0)
    }

    /// The names and values that the page at `/` shows.
    #[must_use]
    pub fn status_fields(&self) -> Vec<(&'static str, String)> {
        http::status_fields(&self.0)
    }

    /// Builds the support bundle, which ends with the given log lines. This may block.
    #[must_use]
    pub fn debug_bundle(&self, log: &[String]) -> String {
        bundle::from_running_broker(&self.0, log)
    }
}

/// A running dedicated controller. [`ControllerServer::stop`] shuts it down.
pub struct ControllerServer(RunningController);

impl ControllerServer {
    /// Starts a controller. It is serving when the future resolves, whether or not its quorum has a majority.
    ///
    /// # Errors
    /// [`StartError`] says what is wrong and how to fix it.
    ///
    /// # Panics
    /// Panics if `config` does not describe a controller.
    pub fn start<'a>(
        config: &'a BrokerConfig,
        progress: &'a StartupProgress,
    ) -> LocalBoxFuture<'a, Result<Self, StartError>> {
        Box::pin(async move { RunningController::start(Host::real(), config, progress).await.map(Self) })
    }

    /// The cluster's ID.
    #[must_use]
    pub fn cluster_id(&self) -> &str {
        self.0.cluster_id()
    }

    /// This node's ID.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.0.node_id()
    }

    /// The listener's name and the address that it is bound to.
    #[must_use]
    pub fn address(&self) -> &(String, SocketAddr) {
        self.0.listener()
    }

    /// Returns what `/readyz` and `/syncedz` report.
    #[must_use]
    pub fn health(&self) -> Health {
        let observed = self.0.observed();
        let observed = observed.borrow();
        Health {
            not_ready: observed.not_ready_reason().map(str::to_owned),
            not_synced: observed.not_synced_reason(Some(self.0.replica_key())).map(str::to_owned),
        }
    }

    /// The routes `/metrics`, `/livez`, `/readyz` and `/syncedz`.
    pub fn router(&self) -> Router {
        http::controller_router(
            self.0.host.clone(),
            &self.0.dirs,
            self.0.observed(),
            self.0.replica_key(),
            self.0.metrics(),
        )
    }

    /// The controller's state as Kafka's MBeans.
    #[must_use]
    pub fn kafka_metrics(&self) -> KafkaMetrics {
        KafkaMetrics::of_controller(&self.0)
    }

    /// Resolves, with the reason, when the controller cannot continue.
    pub fn fatal_error(&self) -> LocalBoxFuture<'_, String> {
        Box::pin(self.0.fatal_error())
    }

    /// Gives up leadership and closes the metadata log. Returns true if the shutdown was clean.
    pub fn stop(self) -> LocalBoxFuture<'static, bool> {
        Box::pin(self.0.stop())
    }
}

/// Formats the node's directories for the cluster `cluster_id`, unless one of them is formatted already.
/// `features` are the levels of a new cluster, starting with `metadata.version`.
///
/// # Errors
/// Fails if a directory is locked or cannot be written.
pub fn format_directories(
    config: &BrokerConfig,
    cluster_id: &str,
    features: &[(String, i16)],
) -> Result<Formatting, StartError> {
    boot::format(&Host::real(), config, cluster_id, features)
}

/// Opens the key stores and checks the listeners as startup would, and returns the warnings. This may block.
///
/// # Errors
/// Returns the [`SecurityError`] that would stop the node from starting.
pub fn check_security(config: &BrokerConfig) -> Result<Vec<String>, SecurityError> {
    security::check_security(&Host::real(), config)
}

/// Builds the support bundle of a node that is not running, without locking or writing its directories. This
/// may block.
#[must_use]
pub fn debug_bundle_from_files(config: &BrokerConfig) -> String {
    bundle::from_files(&Host::real(), config)
}

/// Plans to make the stopped controller described by `config` the only voter. The metadata comes from the log
/// directory `from` if one is given, and otherwise from the controller's own directory.
///
/// # Errors
/// [`RecoveryError`] says why recovery is not possible or not needed.
pub fn plan_quorum_recovery<'a>(
    config: &'a BrokerConfig,
    from: Option<&'a Path>,
) -> LocalBoxFuture<'a, Result<QuorumRecovery, RecoveryError>> {
    Box::pin(async move { QuorumRecovery::plan_on(&Host::real(), config, from).await })
}

/// Follows the metadata quorum given in `settings` as an observer, storing its log in `dir`, until the last
/// receiver is dropped.
///
/// # Errors
/// Returns [`MetadataError`] if the log cannot be opened.
pub fn observe(
    settings: ObserverSettings,
    dir: PathBuf,
    snapshot_after_bytes: u64,
) -> LocalBoxFuture<'static, Result<watch::Receiver<ObservedCluster>, MetadataError>> {
    Box::pin(async move { member::observe(&Host::real(), settings, dir, snapshot_after_bytes).await })
}
