//! The state that all parts of a broker share. [`node::running`](crate::node::running) starts and stops those
//! parts.

pub(crate) mod account;
pub(crate) mod commit_gate;
pub(crate) mod conditions;
pub(crate) mod fetch_sessions;
mod leader_epochs;
pub(crate) mod membership;
pub(crate) mod own_writes;
pub(crate) mod producer_ids;
pub(crate) mod remote_storage;
mod schedule_conditions;
pub(crate) mod schedules;
pub(crate) mod share_partitions;
pub(crate) mod throttles;
mod write_conditions;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use klamm_cluster::config::ConfigLayers;
use klamm_cluster::image::{MetadataImage, PartitionImage};
use klamm_config::BrokerConfig;
use klamm_protocol::ids::NodeId;
use klamm_protocol::time::MonoMs;
use klamm_quorum::member::ReplicaKey;
use klamm_security::quota::Quotas;
use klamm_util::sync::Poison;

use crate::broker::commit_gate::CommitGate;
use crate::broker::fetch_sessions::FetchSessions;
use crate::broker::membership::Membership;
use crate::broker::producer_ids::ProducerIds;
use crate::broker::remote_storage::RemoteStorage;
use crate::broker::schedules::Schedules;
use crate::broker::share_partitions::SharePartitionManager;
use crate::broker::throttles::ReplicationBudgets;
use crate::coordinator::BrokerCoordinators;
use crate::kraft::client::ControllerClient;
use crate::kraft::follower::FollowerHandle;
use crate::observability::activity::ClientActivity;
use crate::observability::exposition::{Exposition, VisibleNames};
use crate::observability::metrics::Metrics;
use crate::observability::quorum::{QuorumMetrics, QuorumPosition};
use crate::observability::requests::RequestMetrics;
use crate::observability::telemetry::Telemetry;
use crate::observability::topics::TopicTotals;
use crate::observability::{cluster, disks, replicas};
use crate::peers::brokers::BrokerClient;
use crate::peers::transactions::TransactionClient;
use crate::request::limits::concurrency::OwnerPermits;
use crate::request::limits::connections::{ConnectionCaps, ConnectionLimits};
use crate::request::limits::descriptors;
use crate::request::limits::fair::FairBudget;
use crate::request::limits::ip_overrides::IpOverrides;
use crate::request::limits::memory::MemoryBudget;
use crate::request::limits::unfinished::UnfinishedRequests;
use crate::security::{AuthorizerCache, NodeSecurity};
use klamm_host::Host;
use klamm_storage::isr_changes::IsrChanges;
use klamm_storage::log_dirs::LogDirs;
use klamm_storage::partition::registry::TopicIndex;
use klamm_storage::partition::{ErrorThrottle, Partition};
use klamm_storage::read::buffers::ReadBuffers;
use klamm_storage::removals::Removals;
use klamm_storage::shared::ReplicatedPartitions;
use klamm_storage::throttle::Throttle;

/// The reason why a node with a hanging disk is not ready.
pub(crate) const STALLED_DISK: &str = "a disk does not respond; check this node's log output";
/// The node ID that means "no node".
const NO_NODE: NodeId = NodeId(-1);
/// How long a follower's fetch counts as confirmation of the leader. An idle follower fetches twice a second.
const FOLLOWED_MS_MAX: u64 = 3_000;
/// How often a request checks whether the followers have confirmed this broker's leadership.
const CONFIRMATION_POLL_MS: u64 = 100;

/// The state that all parts of a broker share.
pub struct Broker {
    pub(crate) host: Host,
    pub(crate) config: Arc<BrokerConfig>,
    pub(crate) cluster_id: String,
    pub(crate) image: Arc<ArcSwap<MetadataImage>>,
    pub(crate) topics: Arc<ArcSwap<TopicIndex>>,
    pub(crate) config_layers: Arc<ArcSwap<ConfigLayers>>,
    pub(crate) controller: ControllerClient,
    pub(crate) security: Arc<NodeSecurity>,
    /// `None` if authorization is disabled.
    pub(crate) authorizer: Option<AuthorizerCache>,
    pub(crate) brokers: Arc<BrokerClient>,
    pub(crate) transaction_peers: TransactionClient,
    /// Present if the cluster's controllers are other nodes.
    pub(crate) membership: Option<Membership>,
    pub(crate) follower: FollowerHandle,
    pub(crate) producer_ids: ProducerIds,
    pub(crate) commit_gate: CommitGate,
    pub(crate) fetch_sessions: FetchSessions,
    pub(crate) share_partitions: Arc<SharePartitionManager>,
    pub(crate) schedules: Schedules,
    pub(crate) read_buffers: Arc<ReadBuffers>,
    pub(crate) memory: Arc<MemoryBudget>,
    pub(crate) response_memory: Arc<FairBudget>,
    /// Limits how many expensive requests each owner may run at once.
    pub(crate) turns: OwnerPermits,
    pub(crate) connection_limits: Arc<ConnectionLimits>,
    /// The connections of each listener, by its name.
    pub(crate) listener_limits: Mutex<BTreeMap<Arc<str>, Arc<ConnectionLimits>>>,
    pub(crate) unfinished_requests: Arc<UnfinishedRequests>,
    pub(crate) ip_overrides: IpOverrides,
    /// Enforces the broker-wide `max.connection.creation.rate`.
    pub(crate) connection_rate: Mutex<Throttle>,
    pub(crate) metrics: Metrics,
    pub(crate) quorum_metrics: Arc<QuorumMetrics>,
    /// `None` unless Kafka's metrics are served.
    pub(crate) request_metrics: Option<Arc<RequestMetrics>>,
    pub(crate) quotas: Quotas,
    pub(crate) activity: ClientActivity,
    pub(crate) telemetry: Telemetry,
    pub(crate) dirs: Arc<LogDirs>,
    /// `None` if tiered storage is disabled.
    pub(crate) remote_storage: Option<Arc<RemoteStorage>>,
    pub(crate) removals: Arc<Removals>,
    pub(crate) replicated_partitions: Arc<ReplicatedPartitions>,
    pub(crate) replication_budgets: ReplicationBudgets,
    pub(crate) isr_changes: IsrChanges,
    pub(crate) coordinators: Arc<BrokerCoordinators>,
    /// Rate-limits log messages about topics that clients request but that cannot be created.
    pub(crate) creation_log_throttle: ErrorThrottle,
    /// The internal topics that this broker has tried to create, each with its replication factor and the last attempt's time.
    pub(crate) needed_topics: Mutex<BTreeMap<String, (i16, MonoMs)>>,
    /// Rate-limits log messages about long IDs that are omitted from list responses.
    pub(crate) listing_log_throttle: ErrorThrottle,
    pub(crate) is_stopping: AtomicBool,
}

impl Broker {
    /// Renders the body of a `/metrics` response. This queries the file systems and may block.
    #[must_use]
    pub fn render_metrics(&self) -> String {
        self.render_metrics_for(VisibleNames::All)
    }

    pub(crate) fn render_metrics_for(&self, visible: VisibleNames) -> String {
        let metrics = &self.metrics;
        let as_gauge = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        metrics.connections.set(as_gauge(self.connection_limits.count()));
        metrics.fetch_sessions.set(as_gauge(self.fetch_sessions.count()));
        metrics.request_memory_bytes.set(as_gauge(self.memory.used_bytes()));
        let image = self.image.load();
        metrics.topics.set(as_gauge(image.topics().len()));
        metrics.storage.cleaner.set_time(self.host.mono());
        self.render_labelled(visible) + &metrics.render()
    }

    /// Renders the metrics that are not stored in the registry.
    fn render_labelled(&self, visible: VisibleNames) -> String {
        let mut out = Exposition::showing(visible);
        self.activity.render(&mut out);
        self.render_conditions(&mut out);
        self.share_partitions.render(&mut out);
        self.schedules.render(&mut out, self.host.wall());
        self.security.render(&mut out, self.host.wall());

        out.family("denials", "counter", "Authorization checks that were denied");
        out.sample("_total", &[], self.authorizer.as_ref().map_or(0, AuthorizerCache::denial_count));
        out.family(
            "fetch_sessions_refused",
            "counter",
            "Fetches that got no session because the cache was full",
        );
        out.sample("_total", &[], self.fetch_sessions.refused_count());
        self.telemetry.series().render(&mut out, self.host.mono());

        out.family("flush_seconds", "summary", "Number and duration of flushes that a caller waited for");
        for dir in self.dirs.states() {
            let [count, took_us] = dir.commit_stats();
            out.count_and_sum(&[("directory", &dir.path.to_string_lossy())], count, took_us);
        }

        out.family(
            "response_memory_bytes",
            "gauge",
            "Memory reserved by large requests or held by unread responses",
        );
        out.sample("", &[], self.response_memory.used());

        let image = self.image.load();
        let topics = self.topics.load();
        cluster::render(&mut out, &image);
        replicas::render(&mut out, &image, &topics);
        if let Some(storage) = &self.remote_storage {
            storage.render(&mut out, &topics);
        }
        disks::render_volumes(&mut out, &self.dirs);
        disks::render_log_dirs(&mut out, &self.dirs, &topics);
        self.topic_totals().render(&mut out, &topics);
        self.quorum_metrics.render(&mut out);
        let position = match self.controller.remote() {
            Some(controller) => controller.observed().borrow().position(self.config.node_id),
            None => QuorumPosition { has_leader: !self.controller.has_failed(), ..QuorumPosition::default() },
        };
        position.render(&mut out, &image);
        out.finish()
    }

    /// Returns the current traffic of all topics.
    pub(crate) fn topic_totals(&self) -> TopicTotals {
        // The index is read under the lock, because an older one would make the totals forget a new topic.
        let mut totals = self.metrics.topic_totals.lock().unpoisoned();
        totals.update(&self.topics.load())
    }

    /// Returns true once shutdown has begun. From then on, no request may keep waiting.
    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::SeqCst)
    }

    /// Returns the reason why clients should not be sent to this broker, or `None` if it is ready.
    #[must_use]
    pub fn not_ready_reason(&self) -> Option<&'static str> {
        if self.is_stopping() {
            Some("stopping")
        } else if self.dirs.node.is_stalled() {
            Some(STALLED_DISK)
        } else if self.controller.has_failed() {
            Some("the metadata log failed; check this node's log output, then restart it")
        } else {
            let reason = self.membership.as_ref()?.not_ready_reason()?;
            self.controller.remote()?.observed().borrow().not_ready_reason().or(Some(reason))
        }
    }

    /// Returns the reason why it is not yet safe to restart another node, or `None` if it is safe. It is not
    /// safe while this node is not ready or has not caught up.
    #[must_use]
    pub fn not_synced_reason(&self) -> Option<String> {
        if let Some(reason) = self.not_ready_reason() {
            return Some(reason.to_owned());
        }

        let observed = self.controller.remote()?.observed().borrow().clone();
        let node = self.config.node_id;
        let is_controller =
            self.config.controller_quorum.as_ref().is_some_and(|quorum| quorum.voter.is_some());
        let voter = is_controller.then(|| ReplicaKey { node, directory: self.dirs.metadata_directory_id() });
        if let Some(reason) = observed.not_synced_reason(voter) {
            return Some(reason.to_owned());
        }

        let mut out_of_sync = observed.image.topics().values().flat_map(|topic| {
            let is_out_of_sync = |partition: &PartitionImage| {
                let is_expected =
                    partition.replicas.contains(&node) && !partition.adding_replicas.contains(&node);
                is_expected && !(partition.has_leader() && partition.isr.contains(&node))
            };
            topic
                .partitions
                .iter()
                .filter(move |(_, partition)| is_out_of_sync(partition))
                .map(|(index, _)| (&topic.name, *index))
        });
        let (topic, index) = out_of_sync.next()?;
        Some(format!("out of sync in {} of its partitions, such as {topic}-{index}", 1 + out_of_sync.count()))
    }

    /// Waits until this broker's own metadata lists it as unfenced.
    pub(crate) async fn wait_until_listed(&self) {
        let node = self.config.node_id;
        self.follower
            .wait_for(|| self.image.load().broker(node).is_some_and(|broker| !broker.is_fenced))
            .await;
    }

    /// Returns true if this broker would learn immediately that `partition` has a new leader.
    ///
    /// Heartbeats alone do not prove that. They continue when the disk is full, although the broker then
    /// hands over its partitions and cannot store the metadata that records the change.
    pub(crate) fn is_role_current(&self, partition: &Partition, now: MonoMs) -> bool {
        let (Some(membership), Some(controller)) = (&self.membership, self.controller.remote()) else {
            return true;
        };
        membership.is_in_contact(now)
            && partition.is_writable()
            && !self.dirs.node.is_stalled()
            && controller.observed().borrow().not_synced_reason(None).is_none()
    }

    /// Returns false if another broker may have taken over `partition` without this one knowing, for example
    /// after a long pause.
    pub(crate) fn is_leadership_recent(&self, partition: &Partition) -> bool {
        if partition.is_sole_replica() {
            return true;
        }
        let now = self.host.mono();
        // While no controller is reachable, fetches from the followers confirm the leadership.
        self.is_role_current(partition, now)
            || partition.is_leadership_confirmed_since(now)
            || partition.followed_at().is_some_and(|at| now.since_ms(at) <= FOLLOWED_MS_MAX)
    }

    /// Returns true if no other broker led `partition` at `since`. If the controller is unreachable, this
    /// waits for the followers to confirm it.
    pub(crate) async fn confirm_leadership(&self, partition: &Partition, since: MonoMs) -> bool {
        if partition.is_sole_replica() {
            return true;
        }
        loop {
            let now = self.host.mono();
            if self.is_role_current(partition, now) || partition.is_leadership_confirmed_since(since) {
                return true;
            }
            if now.since_ms(since) >= FOLLOWED_MS_MAX {
                return false;
            }
            self.host.sleep_until(now.plus_ms(CONFIRMATION_POLL_MS)).await;
        }
    }

    /// Returns the controller ID to report to clients. Any live broker will do, because every broker forwards
    /// admin requests to the controller.
    pub(crate) fn controller_id(&self, image: &MetadataImage) -> NodeId {
        let local_id = self.config.node_id;
        let can_report_self = self.controller.remote().is_none() || image.is_active(local_id);
        let first_unfenced =
            || image.brokers().values().find(|broker| !broker.is_fenced).map(|broker| broker.id);
        if can_report_self { local_id } else { first_unfenced().unwrap_or(NO_NODE) }
    }

    /// Records a new connection, and returns when it may start under the broker's and the listener's
    /// `max.connection.creation.rate`. A burst of up to one second's worth of connections is not delayed.
    pub(crate) fn throttle_new_connection(
        &self,
        listener: &str,
        listener_throttle: &mut Throttle,
        listener_rate: usize,
    ) -> MonoMs {
        let now = self.host.mono();
        let mut allowed_at = listener_throttle.record(1, listener_rate as f64, now);
        if !self.is_protected(listener) {
            let rate = self.config_layers.load().integer("max.connection.creation.rate").unwrap_or(i64::MAX);
            let mut broker_throttle = self.connection_rate.lock().unpoisoned();
            allowed_at = allowed_at.max(broker_throttle.record(1, rate as f64, now));
        }
        MonoMs(allowed_at.0.saturating_sub(1_000))
    }

    /// Returns true if `listener` is exempt from the broker-wide limits. As in Kafka, the inter-broker
    /// listener is exempt when there are several listeners, so that replicas and operators can still connect.
    fn is_protected(&self, listener: &str) -> bool {
        self.config.listeners.len() > 1 && self.config.inter_broker_listener_name == listener
    }

    /// Returns the number of connections that the limit on open files leaves room for.
    pub(crate) fn connections_max(&self) -> usize {
        descriptors::connections_max(self.host.descriptors_max(), self.image.load().partition_count())
    }

    /// Returns the current limits from `max.connections` and related settings for a connection from `ip`.
    pub(crate) fn allowed_connections(&self, listener: &str, ip: IpAddr) -> ConnectionCaps {
        let layers = self.config_layers.load();
        let count = |name| match layers.integer(name) {
            Some(count) => usize::try_from(count).unwrap_or(0),
            None => usize::MAX,
        };
        let overrides = layers.text("max.connections.per.ip.overrides").unwrap_or_default();
        let ip_override = self.ip_overrides.count_max(&self.host, overrides, ip);
        ConnectionCaps {
            count_max: if self.is_protected(listener) { usize::MAX } else { count("max.connections") },
            per_ip_max: ip_override.unwrap_or_else(|| count("max.connections.per.ip")),
        }
    }
}
