//! A controller of a quorum, as other nodes meet it: its listener, and what is answered there.
//!
//! Questions about the metadata log go to the task that has it ([`member`](crate::kraft::member)); what a controller
//! decides, to the one that leads ([`active`](crate::kraft::active)), which says NOT_CONTROLLER when that is another
//! node. Deliberately absent: clients, which ask brokers.

mod apis;
mod connection;
mod deciding;
mod enlisting;
mod envelope;
mod quorum;
mod registering;
mod voters;
mod watching;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use klamm_cluster::controller::liveness::Liveness;
use klamm_cluster::controller::{NodeRegistration, questions};
use klamm_cluster::metadata_log::control::Voter;
use klamm_protocol::ids::{LeaderEpoch, NodeId};
use klamm_security::acl::Asker;
use klamm_security::quota::Quotas;
use tokio::sync::{Notify, mpsc, watch};

use crate::config::BrokerConfig;
use crate::kraft::active::ActiveController;
use crate::kraft::member::{Asked, MemberHandle};
use crate::kraft::observed::Observed;
use crate::kraft::remote::RemoteController;
use crate::request::limits::fair::FairBudget;
use crate::request::limits::memory::MemoryBudget;
use crate::request::limits::unfinished::UnfinishedRequests;
use crate::request::{CloseReason, Frame};
use crate::security::{Access, Authorizing, Caller, Security};
use klamm_host::Host;

/// The pause after a failed accept, as on other listeners.
const ACCEPT_RETRY_MS: u64 = 100;
/// Connections at once; every node of a cluster needs a few.
const CONNECTIONS_MAX: usize = 10_000;

/// Which quorum, and which of its controllers.
pub(crate) struct QuorumIdentity {
    pub(crate) cluster_id: String,
    /// As what it votes, or would.
    pub(crate) voter: Voter,
    /// It asks for a vote if it has none.
    pub(crate) joins: bool,
    pub(crate) security: Arc<Security>,
    /// As what this process registers.
    pub(crate) own: NodeRegistration,
}

/// What its connections share.
pub(crate) struct ControllerNode<H: Host> {
    host: H,
    cluster_id: String,
    config: Arc<BrokerConfig>,
    security: Arc<Security>,
    authorizing: Option<Authorizing>,
    /// Partitions are counted here for the whole cluster.
    quotas: Quotas,
    connection_slots: Arc<FairBudget>,
    /// These are not the broker's budgets, so that its clients cannot hold up the quorum.
    request_memory: Arc<MemoryBudget>,
    response_memory: Arc<FairBudget>,
    unfinished: Arc<UnfinishedRequests>,
    asked: mpsc::Sender<Asked>,
    active: watch::Receiver<Option<ActiveController>>,
    observed: watch::Receiver<Observed>,
    /// Who lives, as the controller of an epoch has heard.
    liveness: Mutex<(LeaderEpoch, Liveness)>,
    /// By which a broker was heard.
    connection_closed: Notify,
}

impl<H: Host> ControllerNode<H> {
    /// Answers on `listener` from here on, until `member` ends; registers this process.
    pub(crate) fn start(
        host: &H,
        config: Arc<BrokerConfig>,
        quorum: QuorumIdentity,
        member: &MemberHandle,
        observed: watch::Receiver<Observed>,
        listener: H::Listener,
    ) {
        let QuorumIdentity { cluster_id, voter, joins, own, security } = quorum;
        let node = Arc::new(Self {
            host: host.clone(),
            cluster_id,
            security,
            authorizing: Authorizing::of(&config),
            quotas: Quotas::new(&config.layers),
            connection_slots: FairBudget::new(CONNECTIONS_MAX),
            request_memory: MemoryBudget::new(config.request_memory_bytes()),
            response_memory: FairBudget::new(config.response_memory_bytes()),
            unfinished: Arc::default(),
            config,
            asked: member.asked(),
            active: member.active(),
            observed,
            liveness: Mutex::new((LeaderEpoch(-1), Liveness::new(0, host.mono()))),
            connection_closed: Notify::new(),
        });
        host.spawn("controller registration", registering::run(node.clone(), own));
        host.spawn("liveness", watching::run(node.clone()));
        host.spawn("enlisting", enlisting::run(node.clone(), voter, joins));
        if let Some(interval_ms) = node.config.leader_balance_interval_ms {
            host.spawn("leader balance", node.clone().every(interval_ms, questions::balance_leaders));
        }
        let interval_ms = node.config.unclean_leader_election_interval_ms;
        host.spawn("unclean elections", node.clone().every(interval_ms, questions::elect_unclean_leaders));
        if let Some(interval_ms) = node.security.token_sweep_ms {
            let clock = host.clone();
            host.spawn(
                "tokens",
                node.clone().every(interval_ms, move || questions::sweep_tokens(clock.wall())),
            );
        }
        host.spawn("controller listener", connection::accept(node, listener));
    }

    /// The controller that decides, if it is this one.
    fn active(&self) -> Option<ActiveController> {
        self.active.borrow().clone().filter(|active| !active.has_ended())
    }

    /// Who lives, as this epoch's controller knows.
    fn with_liveness<T>(&self, epoch: LeaderEpoch, look: impl FnOnce(&mut Liveness) -> T) -> T {
        let mut liveness = self.liveness.lock().expect("nothing panics in here");
        if liveness.0 != epoch {
            *liveness = (epoch, Liveness::new(self.config.broker_session_timeout_ms, self.host.mono()));
        }
        look(&mut liveness.1)
    }

    /// The unfenced brokers that this controller has not heard from lately.
    fn silent_brokers(&self) -> Vec<NodeId> {
        let Some(active) = self.active() else { return Vec::new() };
        let image = self.observed.borrow().image.clone();
        self.with_liveness(active.epoch, |liveness| liveness.silent(self.host.mono(), &image))
    }

    /// The connection is closed by which `broker` was heard.
    fn close(&self, broker: NodeId) {
        self.liveness.lock().expect("nothing panics in here").1.close(broker);
        self.connection_closed.notify_one();
    }

    fn caller(&self) -> Caller {
        self.security.caller(self.config.controller_listener_name.as_deref())
    }

    /// The rights of a request. Before the ACLs are known only super users have any (S12); others are to come again.
    fn access(&self, asker: &Arc<Asker>, frame: &Frame) -> Result<Option<Access>, CloseReason> {
        let Some(authorizing) = &self.authorizing else { return Ok(None) };
        let observed = self.observed.borrow();
        let access = authorizing.access(asker.clone(), Arc::new(observed.image.clone()), frame);
        if !observed.has_caught_up && !access.is_super_user() {
            return Err(CloseReason::Refused(format!(
                "no ACL is known yet, and super.users does not name {:?}",
                asker.principal
            )));
        }
        Ok(Some(access))
    }

    /// Asks whichever controller leads, as brokers do.
    fn remote(&self, answer_timeout_ms: u64) -> RemoteController<H> {
        let (cluster_id, observed) = (self.cluster_id.clone(), self.observed.clone());
        RemoteController::new(
            self.host.clone(),
            self.config.node_id,
            &self.caller(),
            cluster_id,
            observed,
            answer_timeout_ms,
        )
    }

    /// Has the controller decide the same again and again, while it is this one (C6).
    async fn every<A>(self: Arc<Self>, interval_ms: u64, question: impl Fn() -> questions::Question<A>) {
        loop {
            let next = self.host.mono().plus_ms(interval_ms);
            tokio::select! { biased;
                () = self.asked.closed() => return,
                () = self.host.sleep_until(next) => {}
            }
            if let Some(active) = self.active() {
                // Whoever leads next looks itself.
                let _ = active.ask(question()).await;
            }
        }
    }
}

/// The peer of a connection, for logs.
type PeerAddress = SocketAddr;
