//! Starts and stops the broker's components. This is the only module that knows all of them.
//!
//! Startup binds the listeners, locks the directories, replays the metadata, registers the broker and takes
//! leadership (which raises the leader epochs), opens the partitions, and then serves. Shutdown runs in
//! reverse and ends by writing the clean-shutdown files, so that the next startup needs no recovery.
//!
//! **Invariant:** the logs are closed only after the tasks that open, flush, move, compact or delete them have ended.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use futures_util::future::OptionFuture;
use klamm_cluster::config::{ConfigLayers, Durability, TopicConfig};
use klamm_cluster::controller::{BrokerIdentity, requests};
use klamm_config::BrokerConfig;
use klamm_protocol::ids::NodeId;
use klamm_security::quota::Quotas;
use tokio::sync::watch;

use super::{initial_topics, warnings};
use crate::broker::Broker;
use crate::broker::commit_gate::CommitGate;
use crate::broker::fetch_sessions::FetchSessions;
use crate::broker::membership::Membership;
use crate::broker::producer_ids::ProducerIds;
use crate::broker::remote_storage::RemoteStorage;
use crate::handlers::delegation_tokens;
use crate::kraft::applier::PublishedMetadata;
use crate::kraft::member::MemberHandle;
use crate::net::listener::accept_loop;
use crate::node::boot::{self, BootedNode, StartError, StartupProgress};
use crate::node::directories::{balancing, moving, space, stalls, watching};
use crate::observability::metrics::Metrics;
use crate::observability::requests::RequestMetrics;
use crate::peers::brokers::BrokerClient;
use crate::peers::transactions::TransactionClient;
use crate::remote;
use crate::replication::{fetching, isr, replicated_ends, steps, timeouts};
use crate::request::limits::fair::FairBudget;
use crate::request::limits::ip_overrides::IpOverrides;
use crate::request::limits::memory::MemoryBudget;
use crate::security::{AuthorizerCache, NodeSecurity};
use crate::share;
use crate::transactions;
use klamm_host::{Host, Pool};
use klamm_storage::checkpoints;
use klamm_storage::cleaner;
use klamm_storage::idle_files;
use klamm_storage::isr_changes::IsrChanges;
use klamm_storage::partition::ErrorThrottle;
use klamm_storage::retention::{self};
use klamm_storage::storage::Storage;

/// How long shutdown waits for connections to finish their requests in flight.
const DRAIN_MS_MAX: u64 = 5_000;
/// How long shutdown waits for the controller to complete a controlled shutdown. The value is Kafka's.
const CONTROLLED_SHUTDOWN_MS_MAX: u64 = 300_000;
/// How often shutdown checks whether the connections have drained.
const DRAIN_POLL_MS: u64 = 5;

/// A broker that is serving requests. [`RunningBroker::stop`] shuts it down.
pub struct RunningBroker {
    broker: Arc<Broker>,
    addresses: Vec<(String, SocketAddr)>,
    identity: BrokerIdentity,
    stop: watch::Sender<bool>,
    /// Stops the tasks that work on the logs' files. They have all ended once it has no receiver.
    stop_storage: watch::Sender<bool>,
    /// Has a receiver for each flusher that is running.
    flushers: watch::Sender<()>,
    member: MemberHandle,
    fatal_error: watch::Receiver<Option<String>>,
}

impl Broker {
    /// Starts a broker. The broker is serving when this returns.
    ///
    /// # Errors
    /// [`StartError`] says what is wrong and what to do.
    #[cfg(test)]
    pub async fn start(host: Host, config: BrokerConfig) -> Result<RunningBroker, StartError> {
        Self::start_with(host, config, &StartupProgress::default()).await
    }

    /// Starts a broker, and reports to `progress` what it is waiting for. The broker is serving when this returns.
    ///
    /// # Errors
    /// [`StartError`] says what is wrong and what to do.
    pub async fn start_with(
        host: Host,
        config: BrokerConfig,
        progress: &StartupProgress,
    ) -> Result<RunningBroker, StartError> {
        let config = Arc::new(config);
        let security = NodeSecurity::open(&host, &config).await?;
        let remote_storage =
            RemoteStorage::open(&host, &config).map_err(|error| StartError::Fatal(error.to_string()))?;

        let mut sockets = Vec::new();
        for listener in &config.listeners {
            let socket = host
                .bind(&listener.bind.host, listener.bind.port)
                .await
                .map_err(|error| StartError::cannot_listen(listener, error))?;
            let address =
                socket.local_address().map_err(|error| StartError::cannot_listen(listener, error))?;
            sockets.push((Arc::<str>::from(listener.name.as_str()), socket, address));
        }
        let bound: Vec<_> = sockets.iter().map(|(name, _, address)| (name.to_string(), *address)).collect();

        let booted =
            boot::boot(&host, &config, &security, &bound, progress).await.map_err(StartError::with_advice)?;
        let identity = booted.identity;
        let (broker, member) = Self::assemble(host, config, security, remote_storage, booted);
        remote::tasks::hold_opened_logs(&broker);

        let (stop, stopped) = watch::channel(false);
        let (fatal_error_sender, fatal_error) = watch::channel(None);
        let weak = Arc::downgrade(&broker);
        let layers = move || weak.upgrade().map(|broker| ConfigLayers::clone(&broker.config_layers.load()));
        broker.host.spawn(
            "disk stalls",
            stalls::run(broker.host.clone(), Arc::downgrade(&broker.dirs), layers.clone()),
        );
        if broker.security.can_reload() {
            broker.security.reload(&broker.host, &broker.config_layers).await;
            broker
                .host
                .spawn("stores", broker.security.clone().reload_loop(broker.host.clone(), Arc::new(layers)));
        }

        // Listen only now, because clients assume that a port that accepts connections belongs to a working
        // broker.
        for ((_, socket, _), listener) in sockets.iter_mut().zip(&broker.config.listeners) {
            socket.listen().map_err(|error| StartError::cannot_listen(listener, error))?;
        }

        let stop_storage = watch::Sender::new(false);
        let flushers = watch::Sender::new(());
        broker.spawn_node_tasks(identity, &stopped, fatal_error_sender);
        broker.spawn_storage_tasks(&stop_storage.subscribe(), &flushers);
        broker.spawn_replication_tasks(identity, &stopped);

        let running = RunningBroker {
            broker: broker.clone(),
            addresses: bound,
            identity,
            stop,
            stop_storage,
            flushers,
            member,
            fatal_error,
        };
        match progress.unless_stopped(&broker.host, 0, broker.prepare_to_serve(progress, &stopped)).await {
            Ok(prepared) => prepared?,
            // Clean-shutdown files would hide the crash from the controller, which has not compared the logs yet.
            Err(abandoned) if broker.membership.as_ref().is_some_and(Membership::is_returning_from_crash) => {
                return Err(abandoned);
            }
            Err(_) => return Err(StartError::Stopped { has_failed: !Box::pin(running.stop()).await }),
        }

        if let Some(user) = broker.config.bootstrap_users.first_missing(&broker.image.load()) {
            tracing::warn!(
                user,
                "this SCRAM user does not exist, because variables create users only in a new cluster; create it \
                 with `klamm user set`"
            );
        }

        // Connections wait in the backlog until here, because a fenced broker's Metadata response may list no broker.
        for (name, socket, _) in sockets {
            broker.host.spawn("listener", accept_loop(broker.clone(), socket, name, stopped.clone()));
        }
        Ok(running)
    }

    /// Waits until the broker is unfenced and has its initial topics.
    async fn prepare_to_serve(
        self: &Arc<Self>,
        progress: &StartupProgress,
        stopped: &watch::Receiver<bool>,
    ) -> Result<(), StartError> {
        if let Some(membership) = &self.membership {
            progress.set("waiting for the controller to unfence this broker; after a crash, it waits up to klamm.recovery.wait.ms for the other replicas");
            let unfenced = async {
                membership.unfence().await;
                self.wait_until_listed().await;
            };
            tokio::select! { biased;
                () = progress.log_during(&self.host, unfenced) => {}
                reason = membership.wait_for_fatal_error() => return Err(StartError::Fatal(reason)),
            }
        }

        remote::tasks::start(self, stopped).await;
        initial_topics::create(self, stopped.clone()).await;
        Ok(())
    }

    /// Builds the broker's shared state. Also returns the quorum member, which is stopped separately.
    fn assemble(
        host: Host,
        config: Arc<BrokerConfig>,
        security: Arc<NodeSecurity>,
        remote_storage: Option<Arc<RemoteStorage>>,
        booted: BootedNode,
    ) -> (Arc<Self>, MemberHandle) {
        let BootedNode { published, member, follower, controller, identity, dirs, coordinators, membership } =
            booted;
        let PublishedMetadata { image, topics, layers, replicated_partitions } = published;
        let to_usize = |value: i32| usize::try_from(value).unwrap_or(0);

        let brokers = Arc::new(BrokerClient::new(
            host.clone(),
            config.node_id,
            config.inter_broker_listener_name.clone(),
            security.outbound_identity(Some(&config.inter_broker_listener_name)),
            config.controller_quorum.as_ref().map_or(0, |quorum| quorum.peer_request_timeout_ms),
        ));
        let transaction_peers = TransactionClient::new(host.clone(), brokers.clone(), image.clone());

        let broker = Arc::new(Self {
            cluster_id: dirs.cluster_id().to_owned(),
            image,
            topics,
            config_layers: layers,
            controller,
            transaction_peers,
            brokers,
            membership,
            follower,
            producer_ids: ProducerIds::new(identity),
            commit_gate: CommitGate::default(),
            read_buffers: Arc::default(),
            share_partitions: Arc::default(),
            schedules: Default::default(),
            fetch_sessions: FetchSessions::new(to_usize(config.max_incremental_fetch_session_cache_slots)),
            memory: MemoryBudget::new(config.request_memory_bytes()),
            response_memory: FairBudget::new(config.response_memory_bytes()),
            turns: Default::default(),
            connection_limits: Arc::default(),
            listener_limits: Mutex::default(),
            unfinished_requests: Arc::default(),
            ip_overrides: IpOverrides::default(),
            connection_rate: Mutex::default(),
            metrics: Metrics::new(&security.failed_logins, &security.failed_reloads),
            quorum_metrics: member.metrics(),
            request_metrics: config
                .exporter_listener
                .is_some()
                .then(|| RequestMetrics::new(&config.listeners)),
            quotas: Quotas::new(&config.layers),
            activity: Default::default(),
            telemetry: Default::default(),
            authorizer: AuthorizerCache::from_config(&config),
            security,
            dirs,
            removals: Arc::default(),
            remote_storage,
            replicated_partitions,
            replication_budgets: Default::default(),
            isr_changes: IsrChanges::default(),
            coordinators,
            creation_log_throttle: ErrorThrottle::default(),
            needed_topics: Mutex::default(),
            listing_log_throttle: ErrorThrottle::default(),
            is_stopping: AtomicBool::new(false),
            config,
            host,
        });
        (broker, member)
    }

    /// Starts the tasks that watch this node and its directories, and those that work for the coordinators.
    fn spawn_node_tasks(
        self: &Arc<Self>,
        identity: BrokerIdentity,
        stopped: &watch::Receiver<bool>,
        fatal_error_sender: watch::Sender<Option<String>>,
    ) {
        if let Some(interval_ms) = self.security.token_sweep_ms
            && self.controller.remote().is_none()
        {
            self.host.spawn(
                "tokens",
                delegation_tokens::remove_expired_tokens(self.clone(), interval_ms, stopped.clone()),
            );
        }

        if self.config.log_dirs.len() > 1 {
            self.host.spawn("directory balancer", balancing::run(self.clone(), stopped.clone()));
        }
        let watching = watching::run(self.clone(), identity, stopped.clone(), fatal_error_sender);
        self.host.spawn("directories", watching);
        self.host.spawn("disk space", space::run(self.clone(), stopped.clone()));
        self.host.spawn("replica steps", steps::run(self.clone(), identity, stopped.clone()));
        self.host.spawn("files", crate::replication::files::run(self.clone(), stopped.clone()));
        self.host.spawn("warnings", warnings::run(self.clone(), stopped.clone()));

        self.host.spawn("transactions", transactions::effects::run(self.clone(), stopped.clone()));
        self.host.spawn("schedules", crate::schedule::tasks::run(self.clone(), stopped.clone()));
        self.host.spawn("share groups", share::effects::run(self.clone(), stopped.clone()));
    }

    /// Starts the tasks that flush, move, compact and delete the logs.
    fn spawn_storage_tasks(self: &Arc<Self>, stopped: &watch::Receiver<bool>, flushers: &watch::Sender<()>) {
        let storage = Arc::new(Storage {
            host: self.host.clone(),
            dirs: self.dirs.clone(),
            topics: self.topics.clone(),
            layers: self.config_layers.clone(),
            removals: self.removals.clone(),
            metrics: self.metrics.storage.clone(),
        });

        self.host.spawn("moves", moving::run(self.clone(), stopped.clone()));
        self.host.spawn("idle files", idle_files::run(storage.clone(), stopped.clone()));
        self.host.spawn("cleaner", cleaner::run(storage.clone(), stopped.clone()));
        for dir in self.dirs.states() {
            let flusher = dir.clone().run_flusher(self.host.clone());
            let running = flushers.subscribe();
            self.host.spawn("flusher", async move {
                flusher.await;
                drop(running);
            });
        }
        self.host.spawn("checkpoints", checkpoints::run(storage.clone(), stopped.clone()));

        let initial_delay_ms = self.config.log_initial_task_delay_ms;
        let interval_ms = self.config.log_retention_check_interval_ms;
        let retention = retention::run(storage, initial_delay_ms, interval_ms, stopped.clone());
        self.host.spawn("log-manager", retention);
    }

    /// Starts the tasks of replication, which a single node does not need.
    fn spawn_replication_tasks(self: &Arc<Self>, identity: BrokerIdentity, stopped: &watch::Receiver<bool>) {
        let Some(controller) = self.controller.remote() else { return };

        self.host.spawn("replica fetchers", fetching::run(self.clone(), identity, stopped.clone()));
        self.host.spawn("timeouts", timeouts::run(self.clone(), stopped.clone()));
        self.host.spawn("isr changes", isr::run(self.clone(), controller.clone(), identity, stopped.clone()));
        self.host.spawn(
            "replicated ends",
            replicated_ends::run(self.clone(), controller.clone(), stopped.clone()),
        );
    }
}

impl RunningBroker {
    /// Returns the broker.
    #[must_use]
    pub fn broker(&self) -> &Arc<Broker> {
        &self.broker
    }

    /// Returns a channel whose value becomes true when the broker begins to stop.
    pub fn stop_signal(&self) -> watch::Receiver<bool> {
        self.stop.subscribe()
    }

    /// Each listener's name and the address it is bound to.
    #[must_use]
    pub fn addresses(&self) -> &[(String, SocketAddr)] {
        &self.addresses
    }

    /// Resolves, with the reason, when the broker cannot continue. The process should then exit immediately,
    /// as if it had been killed, because nothing more may be written to a disk that has failed.
    pub async fn fatal_error(&self) -> String {
        let mut fatal_error = self.fatal_error.clone();
        let directory_failure = async {
            match fatal_error.wait_for(Option::is_some).await {
                Ok(reason) => reason.clone().unwrap_or_default(),
                // The directory watcher exited because of a normal shutdown, so no failure will be reported.
                Err(_) => std::future::pending().await,
            }
        };
        let membership_failure = self.broker.membership.as_ref().map(Membership::wait_for_fatal_error);
        let metadata_failure = async {
            let mut observed = self.broker.controller.remote()?.observed().clone();
            let failed =
                observed.wait_for(|observed| observed.must_restart && observed.failure.is_some()).await;
            failed.ok()?.failure.clone()
        };
        tokio::select! { biased;
            Some(reason) = metadata_failure => reason,
            reason = self.broker.host.panics().wait() => reason,
            reason = directory_failure => format!("{reason}; check the disk, then restart the node"),
            Some(reason) = OptionFuture::from(membership_failure) => reason,
        }
    }

    /// Stops accepting connections, finishes the requests in flight, gives up leadership and closes every
    /// log. Returns true if the shutdown was clean.
    pub async fn stop(self) -> bool {
        let broker = self.broker;
        let quorum = broker.config.controller_quorum.as_ref();
        let has_controlled_shutdown = quorum.is_some_and(|quorum| quorum.has_controlled_shutdown);
        if has_controlled_shutdown && let Some(membership) = &broker.membership {
            // The broker keeps serving until other brokers have taken over its partitions.
            let deadline = broker.host.mono().plus_ms(CONTROLLED_SHUTDOWN_MS_MAX);
            tokio::select! { biased;
                () = membership.controlled_shutdown(&broker.host) => {}
                () = broker.host.sleep_until(deadline) => {
                    tracing::error!("controlled shutdown timed out; the partitions that this broker leads will be \
                         without a leader for a while");
                }
            }
        }

        // Set the flag before waking the waiters, because a fetch registers itself first and then checks the
        // flag.
        broker.is_stopping.store(true, Ordering::SeqCst);
        let _ = self.stop.send(true);
        self.stop_storage.send_replace(true);
        for topic in broker.topics.load().topics() {
            for partition in topic.partitions.load().iter().flatten() {
                partition.waiters.changed();
            }
        }
        broker.coordinators.stop();

        let deadline = broker.host.mono().plus_ms(DRAIN_MS_MAX);
        while broker.connection_limits.count() > 0 && broker.host.mono() < deadline {
            broker.host.sleep_until(broker.host.mono().plus_ms(DRAIN_POLL_MS)).await;
        }

        let deadline = broker.host.mono().plus_ms(CONTROLLED_SHUTDOWN_MS_MAX);
        if broker.membership.is_none() {
            let shutdown_requests =
                [requests::begin_controlled_shutdown(self.identity), requests::fence_broker(self.identity)];
            for request in shutdown_requests {
                if let Err(error) =
                    broker.controller.call_with_deadline(&broker.host, deadline, request).await
                {
                    tracing::error!(%error, "failed to give up leadership; the next startup will run recovery");
                }
            }
        }

        remote::tasks::abort_uploads(&broker).await;

        // A move that has closed its log needs the metadata follower to open it again. That ends with the member.
        self.stop_storage.closed().await;
        let metadata_log = self.member.stop().await;
        broker.follower.wait_until_ended().await;

        // The flushers stop only now, because producers were waiting for them. One may be creating its journal.
        for dir in broker.dirs.states() {
            dir.stop_flusher();
        }
        self.flushers.closed().await;

        let mut logs = Vec::new();
        for topic in broker.topics.load().topics() {
            for partition in topic.partitions.load().iter().flatten() {
                logs.push((partition.clone(), partition.close(&broker.host).await));
            }
        }

        let Ok(metadata_log) = metadata_log else { return false };
        let dirs = broker.dirs.clone();
        let identity = self.identity;
        let closed = broker.host.offload(Pool::Flush, move || {
            dirs.release_reserves_if_low();
            let closed = metadata_log.close().and_then(|()| Ok(dirs.close(logs, identity.epoch)?));
            dirs.fill_reserves();
            closed
        });
        match closed.await {
            Ok(()) => true,
            Err(error) => {
                tracing::error!(%error, "shutdown was not clean; the next startup will run recovery");
                false
            }
        }
    }

    /// Returns the durability of topics that do not set their own.
    #[must_use]
    pub fn durability(&self) -> Durability {
        TopicConfig::effective(&BTreeMap::new(), &self.broker.config_layers.load()).durability
    }

    /// Triggers an immediate reload of certificates and credentials. Returns false if no listener has any.
    pub fn reload(&self) -> bool {
        self.broker.security.reload_soon();
        self.broker.security.can_reload()
    }

    /// The cluster's ID.
    #[must_use]
    pub fn cluster_id(&self) -> &str {
        &self.broker.cluster_id
    }

    /// This node's ID.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.identity.node
    }
}
