//! The controller listener, which serves the other nodes of the cluster.
//!
//! Requests about the metadata log go to the task that owns the log ([`member`](crate::kraft::member)).
//! Controller operations go to the [`active`](crate::kraft::active) controller, and fail with NOT_CONTROLLER
//! if that is on another node. Ordinary clients do not use this listener; they connect to brokers.

mod apis;
mod auto_join;
mod balancer;
mod broker_liveness;
mod connection;
mod endpoints;
mod envelope;
mod idle_records;
mod node_requests;
mod quorum;
mod registration;
mod voters;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, Weak};

use klamm_cluster::config::ConfigLayers;
use klamm_cluster::controller::liveness::Liveness;
use klamm_cluster::controller::{NodeRegistration, requests};
use klamm_cluster::image::{ConfigResource, MetadataImage};
use klamm_cluster::metadata_log::control::Voter;
use klamm_config::BrokerConfig;
use klamm_protocol::ids::{LeaderEpoch, NodeId};
use klamm_security::acl::ClientIdentity;
use klamm_security::quota::Quotas;
use klamm_storage::log_dirs::LogDirs;
use klamm_util::sync::Poison;
use tokio::sync::{Notify, mpsc, watch};

use crate::kraft::active::ActiveController;
use crate::kraft::applier::dynamic_configs;
use crate::kraft::member::{MemberCommand, MemberHandle};
use crate::kraft::observed::ObservedCluster;
use crate::kraft::remote::RemoteController;
use crate::request::limits::fair::FairBudget;
use crate::request::limits::memory::MemoryBudget;
use crate::request::limits::unfinished::UnfinishedRequests;
use crate::request::{CloseReason, Frame};
use crate::security::{Access, AuthorizerCache, NodeSecurity, OutboundIdentity};
use klamm_host::{Host, Listener};

/// The delay after a failed accept, as on the other listeners.
const ACCEPT_RETRY_MS: u64 = 100;
/// The maximum number of open connections. Every node of a cluster needs a few.
const CONNECTIONS_MAX: usize = 10_000;

/// The identity of a controller and of its quorum.
pub(crate) struct QuorumIdentity {
    pub(crate) cluster_id: String,
    /// The identity with which this controller votes, or would vote once it has joined.
    pub(crate) voter: Voter,
    /// Whether the controller requests to be added to the voters if it is not one.
    pub(crate) auto_join: bool,
    pub(crate) security: Arc<NodeSecurity>,
    /// The registration that this process sends to the active controller.
    pub(crate) registration: NodeRegistration,
}

/// The state that the listener's connections and tasks share.
pub(crate) struct ControllerNode {
    host: Host,
    cluster_id: String,
    /// This node's identity and endpoints as a voter.
    voter: Voter,
    config: Arc<BrokerConfig>,
    /// A weak reference, so that a connection does not keep the directories locked after the node stops.
    dirs: Weak<LogDirs>,
    security: Arc<NodeSecurity>,
    authorizer: Option<AuthorizerCache>,
    /// The quotas. The controller enforces the partition mutation quota for the whole cluster.
    quotas: Quotas,
    connection_slots: Arc<FairBudget>,
    /// These budgets are separate from the broker's, so that its clients cannot stall the quorum.
    request_memory: Arc<MemoryBudget>,
    response_memory: Arc<FairBudget>,
    unfinished: Arc<UnfinishedRequests>,
    member_commands: mpsc::Sender<MemberCommand>,
    active: watch::Receiver<Option<ActiveController>>,
    observed: watch::Receiver<ObservedCluster>,
    /// The liveness of the brokers, as seen by the active controller of this epoch.
    liveness: Mutex<(LeaderEpoch, Liveness)>,
    /// Notified when a connection that carried a broker's heartbeats closes.
    connection_closed: Notify,
}

impl ControllerNode {
    /// Serves `listeners`, which are in the order of the configuration, until `member` stops. Also registers this
    /// process and starts the controller's periodic tasks.
    pub(crate) fn start(
        host: &Host,
        config: Arc<BrokerConfig>,
        dirs: &Arc<LogDirs>,
        quorum: QuorumIdentity,
        member: &MemberHandle,
        observed: watch::Receiver<ObservedCluster>,
        listeners: Vec<Listener>,
    ) {
        let QuorumIdentity { cluster_id, voter, auto_join, registration, security } = quorum;
        let node = Arc::new(Self {
            host: host.clone(),
            cluster_id,
            voter,
            dirs: Arc::downgrade(dirs),
            security,
            authorizer: AuthorizerCache::from_config(&config),
            quotas: Quotas::new(&config.layers),
            connection_slots: FairBudget::new(CONNECTIONS_MAX),
            request_memory: MemoryBudget::new(config.request_memory_bytes()),
            response_memory: FairBudget::new(config.response_memory_bytes()),
            unfinished: Arc::default(),
            config,
            member_commands: member.commands(),
            active: member.active(),
            observed,
            liveness: Mutex::new((LeaderEpoch(-1), Liveness::new(0, host.mono()))),
            connection_closed: Notify::new(),
        });

        host.spawn("controller registration", registration::run(node.clone(), registration));
        host.spawn("liveness", broker_liveness::run(node.clone()));
        host.spawn("idle records", idle_records::run(node.clone()));
        host.spawn("balancer", balancer::run(node.clone()));
        host.spawn("auto-join", auto_join::run(node.clone(), auto_join));

        if let Some(interval_ms) = node.config.leader_balance_interval_ms {
            host.spawn(
                "leader balance",
                node.clone().run_periodically(interval_ms, requests::balance_leaders, |has_more| has_more),
            );
        }
        let interval_ms = node.config.unclean_leader_election_interval_ms;
        host.spawn(
            "unclean elections",
            node.clone().run_periodically(interval_ms, requests::elect_unclean_leaders, |has_more| has_more),
        );
        if let Some(interval_ms) = node.security.token_sweep_ms {
            let clock = host.clone();
            host.spawn(
                "tokens",
                node.clone().run_periodically(
                    interval_ms,
                    move || requests::remove_expired_tokens(clock.wall()),
                    |_| false,
                ),
            );
        }

        for (config, listener) in node.config.controller_listeners.iter().zip(listeners) {
            let name = config.name.as_str().into();
            host.spawn("controller listener", connection::accept(node.clone(), name, listener));
        }
    }

    /// Returns the active controller, if it runs on this node.
    fn active(&self) -> Option<ActiveController> {
        self.active.borrow().clone().filter(|active| !active.has_ended())
    }

    /// Runs `action` on the broker liveness of `epoch`. The liveness is reset when the epoch changes.
    fn with_liveness<T>(&self, active: &ActiveController, action: impl FnOnce(&mut Liveness) -> T) -> T {
        let mut liveness = self.liveness.lock().unpoisoned();
        if liveness.0 != active.epoch {
            let fresh = Liveness::new(self.config.broker_session_timeout_ms, self.host.mono());
            *liveness = (active.epoch, fresh.after(active.awaited_election.as_deref().cloned()));
        }
        action(&mut liveness.1)
    }

    /// Returns the unfenced brokers that have not sent a heartbeat to this controller recently.
    fn silent_brokers(&self) -> Vec<NodeId> {
        let Some(active) = self.active() else { return Vec::new() };
        let image = self.observed.borrow().image.clone();
        self.with_liveness(&active, |liveness| liveness.silent(self.host.mono(), &image))
    }

    /// Records that the connection which carried `broker`'s heartbeats has closed.
    fn on_heartbeat_connection_closed(&self, broker: NodeId) {
        self.liveness.lock().unpoisoned().1.mark_disconnected(broker);
        self.connection_closed.notify_one();
    }

    /// Returns this node's configuration, including the dynamic settings in `image`.
    fn config_layers(&self, image: &MetadataImage) -> ConfigLayers {
        let mut layers = self.config.layers.clone();
        layers.cluster = Arc::new(dynamic_configs(image, &ConfigResource::broker_default()));
        layers.broker = Arc::new(dynamic_configs(image, &ConfigResource::broker(self.config.node_id)));
        layers
    }

    fn outbound_identity(&self) -> OutboundIdentity {
        self.security.outbound_identity(self.config.controller_listener_name.as_deref())
    }

    /// Returns the permissions for a request. Until the ACLs are loaded, only super users are served, and
    /// other clients must reconnect later.
    fn access(&self, client: &Arc<ClientIdentity>, frame: &Frame) -> Result<Option<Access>, CloseReason> {
        let Some(authorizer) = &self.authorizer else { return Ok(None) };
        let observed = self.observed.borrow();
        let access = authorizer.access(client.clone(), Arc::new(observed.image.clone()), frame);
        if !observed.has_caught_up && !access.is_super_user() {
            return Err(CloseReason::Rejected(format!(
                "the ACLs are not loaded yet, and {:?} is not listed in super.users",
                client.principal
            )));
        }
        Ok(Some(access))
    }

    /// Returns a client for the active controller, like the one that brokers use.
    fn remote_controller(&self, request_timeout_ms: u64) -> RemoteController {
        let cluster_id = self.cluster_id.clone();
        let observed = self.observed.clone();
        RemoteController::new(
            self.host.clone(),
            self.config.node_id,
            &self.outbound_identity(),
            cluster_id,
            observed,
            request_timeout_ms,
        )
    }

    /// Sends a request to the controller at a fixed interval, whenever this node is the active controller. The request is
    /// repeated at once while `has_more` holds for its reply.
    async fn run_periodically<A>(
        self: Arc<Self>,
        interval_ms: u64,
        make_request: impl Fn() -> requests::TypedRequest<A>,
        has_more: fn(A) -> bool,
    ) {
        loop {
            let next = self.host.mono().plus_ms(interval_ms);
            tokio::select! { biased;
                () = self.member_commands.closed() => return,
                () = self.host.sleep_until(next) => {}
            }
            if let Some(active) = self.active() {
                // Errors are ignored, because the next leader runs the same periodic task.
                while active.call(make_request()).await.is_ok_and(has_more) {}
            }
        }
    }
}

/// The address of a connection's peer, for logging.
type PeerAddress = SocketAddr;
