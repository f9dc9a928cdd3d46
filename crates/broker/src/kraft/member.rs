//! The task that runs this node's member of the KRaft quorum, as an observer or as a controller.
//!
//! The task exchanges requests with other nodes, writes the metadata log and publishes the metadata image.
//! While this node is the leader, it also runs the active controller.
//!
//! The state machine in [`klamm_quorum::member`] decides what to send and write, and [`super::replica`]
//! manages the files. This module neither applies the image to the broker nor runs the listener that receives
//! requests from other nodes.
//!
//! **Invariants:** [`Action`]s are performed in order. A failed write ends the task.

mod actions;
mod committed_offset;
mod compaction;
mod forgotten;
mod lineage;
mod requests;
mod status;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use klamm_cluster::controller::{
    ApiError, Controller, ControllerSettings, ScramChange, bootstrap_records_with_users,
};
use klamm_cluster::history::HistoryId;
use klamm_cluster::image::MetadataImage;
use klamm_cluster::metadata_log::batches::{BatchContent, DecodedBatch};
use klamm_cluster::metadata_log::control::Voter;
use klamm_cluster::record::MetadataRecord;
use klamm_cluster::replay::Replay;
use klamm_config::MetadataLogLimits;
use klamm_log::Reserve;
use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset};
use klamm_protocol::time::{MonoMs, WallMs};
use klamm_quorum::member::{
    Action, CallerId, ElectionState, Event, InitialState, Member, MemberSettings, Request, RequestFailure,
    RequestId, Response, VoterChange,
};
use klamm_quorum::observer::{Address, ObserverSettings};
use tokio::sync::{mpsc, oneshot, watch};

use super::active::ActiveController;
use super::error::MetadataError;
use super::history;
use super::observed::ObservedCluster;
use super::replica::MetadataReplica;
pub(crate) use super::replica::SoleCopy;
use crate::observability::quorum::QuorumMetrics;
use crate::peers::connection::IdlePeers;
use crate::security::OutboundIdentity;
use compaction::CompactionTimers;
use klamm_host::{Host, Pool};
use klamm_storage::log_dirs::LogDirs;
pub(crate) use requests::PRE_VOTE_VERSION_MIN;
use requests::{LoggedProblems, QuorumClient, QuorumRequestError};
pub(crate) use status::{QuorumReplicaStatus, QuorumStatus};

/// The default of `controller.quorum.request.timeout.ms`.
const REQUEST_TIMEOUT_MS: u64 = 2_000;
/// The capacity of the queues of incoming requests and responses. Further senders wait for space.
const QUEUE_LEN_MAX: usize = 1_024;
/// How often actions are tried again while the disk is full.
const POSTPONED_RETRY_MS: u64 = 500;
/// Nodes that start together refuse each other's connections for a moment, which is worth no warning.
const STARTUP_QUIET_MS: u64 = 5_000;

/// The location and settings of this node's metadata log.
#[derive(Clone)]
pub(crate) struct MetadataLogSettings {
    /// The log's directory.
    pub(crate) dir: PathBuf,
    /// The client identity and security settings for connections to controllers.
    pub(crate) identity: OutboundIdentity,
    /// The reserve file of the log directory.
    pub(crate) reserve: Arc<Reserve>,
    pub(crate) limits: MetadataLogLimits,
    /// `controller.quorum.request.timeout.ms`.
    pub(crate) request_timeout_ms: u64,
}

/// The settings that a controller has in addition to those of an observer.
#[derive(Clone)]
pub(crate) struct ControllerOptions {
    /// The static voters, which apply if the log names none.
    pub(crate) voters: Vec<Voter>,
    /// The settings of the active controller, which runs while this node leads.
    pub(crate) settings: ControllerSettings,
    /// The SCRAM users to create if this node is the cluster's first leader.
    pub(crate) initial_users: Vec<ScramChange>,
    /// Set if this controller is a standalone node.
    pub(crate) standalone: Option<StandaloneOptions>,
}

/// The additional settings of a standalone node. Its log is the only copy, so there is no quorum to join or
/// take over.
#[derive(Clone)]
pub(crate) struct StandaloneOptions {
    pub(crate) log: SoleCopy,
    /// Receives the error of a failed write, which may take the log directory offline.
    pub(crate) dirs: Arc<LogDirs>,
}

/// Follows the quorum in `settings` as an observer, with the log in `dir`. The task ends when all receivers
/// have been dropped.
///
/// # Errors
/// Returns [`MetadataError`] if the log cannot be opened.
pub async fn observe(
    host: &Host,
    settings: ObserverSettings,
    dir: PathBuf,
    snapshot_after_bytes: u64,
) -> Result<watch::Receiver<ObservedCluster>, MetadataError> {
    let reserve = Arc::new(Reserve::load(host.disk(), &dir));
    let identity = OutboundIdentity::plain(format!("raft-client-{}", settings.node));
    let log = MetadataLogSettings {
        dir,
        identity,
        reserve,
        limits: MetadataLogLimits { snapshot_after_bytes, ..MetadataLogLimits::default() },
        request_timeout_ms: REQUEST_TIMEOUT_MS,
    };
    let (member, observed) = MemberTask::open(host, observer_member_settings(settings), log, None).await?;
    let published = member.published.clone();
    let task_host = host.clone();
    let (_, commands) = mpsc::channel(1);
    host.spawn("metadata observer", async move {
        let Ok(replica) = Box::pin(member.run(commands, published.closed())).await else { return };
        if let Err(error) = task_host.offload(Pool::Flush, move || replica.close()).await {
            tracing::error!(%error, "failed to close the metadata log");
        }
    });
    Ok(observed)
}

/// Returns the settings of a member that does not vote.
pub(crate) fn observer_member_settings(observer: ObserverSettings) -> MemberSettings {
    MemberSettings {
        observer,
        endpoints: Vec::new(),
        election_timeout_ms: 0,
        election_backoff_ms_max: 0,
        recovery_wait: Default::default(),
        has_crashed: false,
        stopped_nodes: Vec::new(),
    }
}

/// A request from another node, with the channel for its response.
pub(crate) enum MemberCommand {
    /// A KRaft protocol request.
    Request(Request, oneshot::Sender<Response>),
    /// A request to change the set of voters.
    ChangeVoters(VoterChange, VoterChangeSender),
    /// A request for the quorum's status. The response is `None` if this node is not the leader.
    Describe(oneshot::Sender<Option<QuorumStatus>>),
}

type VoterChangeSender = oneshot::Sender<Result<(), ApiError>>;

/// A handle to the member task.
pub(crate) struct MemberHandle {
    stop: oneshot::Sender<()>,
    replica: oneshot::Receiver<Result<MetadataReplica, MetadataError>>,
    commands: mpsc::Sender<MemberCommand>,
    active: watch::Receiver<Option<ActiveController>>,
    metrics: Arc<QuorumMetrics>,
}

impl MemberHandle {
    pub(crate) async fn start(
        host: &Host,
        settings: MemberSettings,
        log: MetadataLogSettings,
        controller: Option<ControllerOptions>,
    ) -> Result<(Self, watch::Receiver<ObservedCluster>), MetadataError> {
        let (member, observed) = MemberTask::open(host, settings, log, controller).await?;
        let active = member.active.subscribe();
        let metrics = member.metrics.clone();
        let (stop, stopped) = oneshot::channel::<()>();
        let (result_sender, replica) = oneshot::channel();
        let (commands, command_receiver) = mpsc::channel(QUEUE_LEN_MAX);
        host.spawn("metadata log", async move {
            let stopped = async move { drop(stopped.await) };
            let _ = result_sender.send(Box::pin(member.run(command_receiver, stopped)).await);
        });
        Ok((Self { stop, replica, commands, active, metrics }, observed))
    }

    /// Returns the sender through which requests from other nodes reach the task.
    pub(crate) fn commands(&self) -> mpsc::Sender<MemberCommand> {
        self.commands.clone()
    }

    /// Returns a receiver for the active controller, which is set while this node leads.
    pub(crate) fn active(&self) -> watch::Receiver<Option<ActiveController>> {
        self.active.clone()
    }

    pub(crate) fn metrics(&self) -> Arc<QuorumMetrics> {
        self.metrics.clone()
    }

    /// Stops the task, and returns the log or the error that ended the task earlier.
    pub(crate) async fn stop(self) -> Result<MetadataReplica, MetadataError> {
        drop(self.stop);
        self.replica.await.unwrap_or(Err(MetadataError::EarlierWriteFailed))
    }
}

/// The result of a request to another node.
type CompletedRequest = (RequestId, Address, Result<Response, QuorumRequestError>);

struct MemberTask {
    host: Host,
    settings: MemberSettings,
    member: Member,
    replica: MetadataReplica,
    replay: Replay,
    log: MetadataLogSettings,
    cluster_id: Arc<str>,
    /// The history that this log is bound to.
    history: Option<HistoryId>,
    /// The offset below which an earlier process may have seen the records committed.
    committed_before_start: Offset,
    /// Stores that offset for the next process. A standalone node has no quorum that could forget anything.
    committed_offset_writer: Option<watch::Sender<Offset>>,
    last_written_at: WallMs,
    timers: CompactionTimers,
    /// Set if this node is a controller.
    controller: Option<ControllerOptions>,
    bootstrap: Option<Vec<MetadataRecord>>,
    active: watch::Sender<Option<ActiveController>>,
    peers: Arc<IdlePeers>,
    response_sender: mpsc::Sender<CompletedRequest>,
    responses: mpsc::Receiver<CompletedRequest>,
    pending_requests: BTreeMap<CallerId, oneshot::Sender<Response>>,
    pending_voter_changes: BTreeMap<CallerId, VoterChangeSender>,
    last_caller_id: u64,
    /// The actions that wait for disk space. The state machine gets no event until they are done.
    postponed: Vec<Action>,
    /// The events to handle next, the last one first.
    events: Vec<Event>,
    /// The node that sent the most recent response.
    last_responder: Option<Address>,
    problem: Option<String>,
    logged_problems: LoggedProblems,
    quiet_until: MonoMs,
    published: watch::Sender<ObservedCluster>,
    metrics: Arc<QuorumMetrics>,
}

/// Stops the active controller when the task ends for any reason, so that no caller waits for it forever.
struct ActiveControllerGuard(watch::Receiver<Option<ActiveController>>);

impl Drop for ActiveControllerGuard {
    fn drop(&mut self) {
        if let Some(active) = &*self.0.borrow() {
            active.log.abandon();
        }
    }
}

/// The output of an action that is handled on the task, after any disk work.
enum OutboundMessage {
    SendRequest(RequestId, Address, Request),
    Respond(CallerId, Response),
    RespondToVoterChange(CallerId, Result<(), ApiError>),
    /// Reports a problem with the most recent response.
    ReportInvalidResponse(String),
}

impl MemberTask {
    async fn open(
        host: &Host,
        mut settings: MemberSettings,
        log: MetadataLogSettings,
        controller: Option<ControllerOptions>,
    ) -> Result<(Self, watch::Receiver<ObservedCluster>), MetadataError> {
        let disk = host.disk();
        let now = host.wall();
        let dir = log.dir.clone();
        let is_controller = controller.is_some();
        let voters = controller.as_ref().map(|controller| controller.voters.clone());
        let standalone = controller.as_ref().and_then(|controller| controller.standalone.as_ref());
        let may_join = is_controller && standalone.is_none();
        let sole_copy = standalone.map(|standalone| standalone.log);
        let reserve = log.reserve.clone();
        let limits = log.limits;

        let open = move || {
            let history = history::read(&*disk, &dir)?;
            let stored_commit = committed_offset::read(&*disk, &dir);
            let (mut replica, image) =
                MetadataReplica::open(disk, dir, reserve, limits, voters, sole_copy, now)?;
            let election = replica.election()?;
            let is_new = election.is_none() && replica.end() == Offset(0);
            let initial_election = ElectionState { epoch: LeaderEpoch(0), leader: None, voted: None };
            let start = InitialState {
                election: election.unwrap_or(initial_election),
                committed: image.next_offset(),
                has_joined: !may_join || replica.has_joined(is_new)?,
            };
            let bootstrap = replica.take_bootstrap();
            Ok::<_, MetadataError>((replica, image, start, bootstrap, history, stored_commit))
        };
        let (replica, image, start, bootstrap, history, stored_commit) =
            host.offload(Pool::Flush, open).await?;

        if settings.has_crashed {
            settings.stopped_nodes = stopped_brokers(&image, &replica);
        }

        let cluster_id = settings.observer.cluster_id.as_str().into();
        let seed = host.random() as u64;
        let quiet_until = host.mono().plus_ms(STARTUP_QUIET_MS);
        let member = Member::new(settings.clone(), start, &replica.summary(), host.mono(), seed);
        let (published, observed) = watch::channel(ObservedCluster {
            voters: replica.summary().voters,
            ..ObservedCluster::default()
        });
        let (response_sender, responses) = mpsc::channel(QUEUE_LEN_MAX);

        let committed_before_start = stored_commit.unwrap_or(replica.end());
        let committed_offset_writer =
            sole_copy.is_none().then(|| committed_offset::spawn_writer(host, log.dir.clone()));

        let task = Self {
            host: host.clone(),
            settings,
            member,
            replica,
            replay: Replay::from_image(image),
            log,
            cluster_id,
            history,
            committed_before_start,
            committed_offset_writer,
            last_written_at: now,
            timers: CompactionTimers::new(host.mono()),
            controller,
            bootstrap,
            active: watch::Sender::new(None),
            peers: Arc::default(),
            response_sender,
            responses,
            pending_requests: BTreeMap::new(),
            pending_voter_changes: BTreeMap::new(),
            last_caller_id: 0,
            postponed: Vec::new(),
            events: Vec::new(),
            last_responder: None,
            problem: None,
            logged_problems: LoggedProblems::default(),
            quiet_until,
            metrics: Arc::default(),
            published,
        };
        Ok((task, observed))
    }

    /// Runs until `stopped` completes. Returns the replica, unless the log failed.
    async fn run(
        mut self,
        mut commands: mpsc::Receiver<MemberCommand>,
        stopped: impl Future<Output = ()>,
    ) -> Result<MetadataReplica, MetadataError> {
        let _controller = ActiveControllerGuard(self.active.subscribe());
        let standalone = self.controller.as_ref().and_then(|controller| controller.standalone.clone());
        let mut stopped = std::pin::pin!(stopped);
        let mut event = Event::Woken;
        let mut stop_deadline = None;
        let published = self.published.clone();

        loop {
            self = match Box::pin(self.handle(event)).await {
                Ok(this) => this,
                Err(error) => {
                    if let Some((standalone, error)) = standalone.zip(error.storage_error()) {
                        standalone.dirs.record_metadata_error(error);
                    }
                    tracing::error!(%error, "the metadata log failed; this node applies no metadata changes until it is \
                         restarted");
                    published.send_modify(|observed| {
                        observed.failure = Some(format!(
                            "the metadata log failed: {error}; check the disk, then restart this node"
                        ))
                    });
                    return Err(error);
                }
            };

            if !self.postponed.is_empty() {
                tokio::select! { biased;
                    () = async { if stop_deadline.is_none() { stopped.as_mut().await } } => return Ok(self.replica),
                    () = self.host.sleep_until(self.host.mono().plus_ms(POSTPONED_RETRY_MS)) => {}
                }
                // The callers turn to other nodes.
                while commands.try_recv().is_ok() {}
                event = Event::Woken;
                continue;
            }

            // A leader that has resigned stays long enough to vote for its successor.
            let has_other_voters = || self.published.borrow().voters.all.len() > 1;
            let must_keep_voting =
                self.member.has_resigned() && has_other_voters() && stop_deadline > Some(self.host.mono());
            if stop_deadline.is_some() && !must_keep_voting {
                return Ok(self.replica);
            }

            let deadline = self.member.deadline().min(self.compaction_deadline());
            let deadline = stop_deadline.map_or(deadline, |stop_at| deadline.min(stop_at));
            let log = self.active.borrow().as_ref().map(|active| active.log.clone());
            let decided = async {
                match log {
                    Some(log) => log.wait_for_pending().await,
                    None => std::future::pending().await,
                }
            };
            event = tokio::select! { biased;
                () = &mut stopped, if stop_deadline.is_none() => {
                    stop_deadline = Some(self.host.mono().plus_ms(self.log.request_timeout_ms));
                    Event::Stop
                }
                Some((request_id, from, result)) = self.responses.recv() => {
                    let handled = Box::pin(self.accept_response(request_id, from, result)).await;
                    let event;
                    (self, event) = handled.inspect_err(|error| {
                        published.send_modify(|observed| observed.failure = Some(error.to_string()));
                    })?;
                    event
                }
                Some(command) = commands.recv() => self.accept_command(command),
                () = decided => Event::Woken,
                () = self.host.sleep_until(deadline) => Event::Woken,
            };
        }
    }

    /// Returns the event for a response, unless its leader lacks what this node has.
    async fn accept_response(
        mut self,
        request_id: RequestId,
        from: Address,
        result: Result<Response, QuorumRequestError>,
    ) -> Result<(Self, Event), MetadataError> {
        let result = self.check_history(&from, result)?;
        if let Some(forgotten) = result.as_ref().ok().and_then(|response| self.find_forgotten(response)) {
            return Ok((self.start_over(forgotten).await?, Event::Woken));
        }
        let event = self.handle_response(request_id, from, result);
        Ok((self, event))
    }

    /// Stores the reply channel of `command`, and returns the event for the state machine.
    fn accept_command(&mut self, command: MemberCommand) -> Event {
        match command {
            MemberCommand::Request(request, reply_to) => {
                self.last_caller_id += 1;
                let caller = CallerId(self.last_caller_id);
                self.pending_requests.insert(caller, reply_to);
                Event::RequestReceived(caller, request)
            }
            MemberCommand::ChangeVoters(change, reply_to) => {
                self.last_caller_id += 1;
                let caller = CallerId(self.last_caller_id);
                self.pending_voter_changes.insert(caller, reply_to);
                Event::ChangeVoters(caller, change)
            }
            MemberCommand::Describe(reply_to) => {
                let _ = reply_to.send(self.describe());
                Event::Woken
            }
        }
    }

    async fn offload(
        mut self,
        job: impl FnOnce(&mut Self) -> Result<(), MetadataError> + Send + 'static,
    ) -> Result<Self, MetadataError> {
        let host = self.host.clone();
        host.offload(Pool::Flush, move || job(&mut self).map(|()| self)).await
    }

    fn send(&mut self, message: OutboundMessage) {
        match message {
            OutboundMessage::SendRequest(request_id, to, request) => {
                let client = QuorumClient {
                    host: self.host.clone(),
                    peers: self.peers.clone(),
                    identity: self.log.identity.clone(),
                    cluster_id: self.cluster_id.clone(),
                    metrics: self.metrics.clone(),
                };
                let responses = self.response_sender.clone();
                let timeout_ms = self.log.request_timeout_ms;
                self.host.spawn("quorum request", async move {
                    let result = client.send(&to, request, timeout_ms).await;
                    let _ = responses.send((request_id, to, result)).await;
                });
            }
            OutboundMessage::Respond(caller, mut response) => {
                self.add_history_id(&mut response);
                self.add_skips(&mut response);
                if let Some(reply_to) = self.pending_requests.remove(&caller) {
                    let _ = reply_to.send(response);
                }
            }
            OutboundMessage::RespondToVoterChange(caller, result) => {
                if let Some(reply_to) = self.pending_voter_changes.remove(&caller) {
                    let _ = reply_to.send(result);
                }
            }
            OutboundMessage::ReportInvalidResponse(problem) => {
                if let Some(from) = self.last_responder.take() {
                    self.report_problem(&from, &problem);
                }
            }
        }
    }

    fn handle_response(
        &mut self,
        request_id: RequestId,
        from: Address,
        result: Result<Response, QuorumRequestError>,
    ) -> Event {
        match &result {
            // The state machine reports any problem with the content of the response.
            Ok(_) => self.logged_problems.clear(&from),
            Err(QuorumRequestError(RequestFailure::NoPreVote, _)) => {}
            Err(QuorumRequestError(RequestFailure::ConnectionRefused, problem))
                if self.host.mono() < self.quiet_until =>
            {
                self.problem = Some(format!("{}:{}: {problem}", from.host, from.port));
            }
            Err(QuorumRequestError(_, problem)) => self.report_problem(&from, problem),
        }
        self.last_responder = Some(from);
        Event::RequestCompleted(request_id, result.map_err(|QuorumRequestError(failure, _)| failure))
    }

    fn report_problem(&mut self, controller: &Address, problem: &str) {
        let is_new = self.logged_problems.record(controller, problem);
        let problem = format!("{}:{}: {problem}", controller.host, controller.port);
        if is_new {
            tracing::warn!("cannot fetch metadata from {problem}");
        }
        self.problem = Some(problem);
    }

    /// Starts the active controller once this node leads and all records of earlier epochs are committed.
    /// Stops it when the epoch ends.
    fn update_active_controller(&mut self) {
        let active = self.active.borrow().clone();
        let committed = self.member.committed();
        let leading_epoch = self.member.leading_epoch();
        if let Some(active) = active {
            if leading_epoch == Some(active.epoch) {
                active.log.commit(committed);
                return;
            }
            active.log.abandon();
            self.active.send_replace(None);
        }

        // The controller has written nothing in this epoch yet, so the whole log is committed as soon as the
        // epoch's first record is.
        let is_fully_committed = self.member.watermark() == Some(self.replica.end());
        if !is_fully_committed {
            return;
        }
        let Some((epoch, options)) = leading_epoch.zip(self.controller.as_ref()) else { return };

        let voters = self.replica.summary().voters.all.iter().map(|voter| voter.node).collect();
        let controller = Controller::new(options.settings.clone(), self.replay.clone()).with_voters(voters);
        let mut active = ActiveController::start(
            &self.host,
            controller,
            epoch,
            committed,
            Some(bootstrap_records_with_users(self.bootstrap.clone(), &options.initial_users)),
            self.skips(),
            self.metrics.clone(),
        );
        active.awaited_election = self.member.awaited_election().cloned().map(Arc::new);
        self.active.send_replace(Some(active));
    }

    fn publish(&mut self, has_committed: bool) {
        let summary = self.replica.summary();
        let mut hint = self.member.leader_hint(&summary);
        let observer = self.member.observer();
        // Do not publish a last known leader that is not responding, because requests to it would fail.
        let is_leader_reachable = self.member.leading_epoch().is_some() || observer.has_live_leader();
        let epoch = hint.epoch;
        let leader = is_leader_reachable.then_some(hint.leader);
        if !is_leader_reachable {
            hint.address = None;
        }

        let lag = observer.lag();
        let is_caught_up = observer.is_caught_up();
        if leader.is_some() && lag == 0 {
            self.problem = None;
        }
        let problem = self.problem.clone();
        let recovery_until = self.member.recovery_until();

        self.published.send_if_modified(|current| {
            let has_changed = has_committed
                || (current.epoch, current.leader, current.lag) != (epoch, leader, lag)
                || current.leader_address != hint.address
                || is_caught_up && !current.has_caught_up
                || current.problem != problem
                || current.recovery_until != recovery_until
                || current.voters != summary.voters
                || current.image.next_offset() != self.replay.stable_image().next_offset();
            if has_changed {
                *current = ObservedCluster {
                    image: self.replay.stable_image().clone(),
                    epoch,
                    leader,
                    leader_address: hint.address,
                    voters: summary.voters,
                    has_caught_up: current.has_caught_up || is_caught_up,
                    lag,
                    problem,
                    failure: None,
                    must_restart: false,
                    recovery_until,
                    forgotten: current.forgotten.clone(),
                };
            }
            has_changed
        });
    }

    fn apply_committed(&mut self, batch: &DecodedBatch) {
        // The records that a node reads at startup describe the past.
        let metrics = self.published.borrow().has_caught_up.then_some(&*self.metrics);
        apply(&mut self.replay, batch, metrics);
        self.last_written_at = WallMs(batch.max_timestamp_ms);

        // A controller that runs Kafka writes a record that changes nothing twice a second.
        let is_change = batch_records(batch).any(|record| !matches!(record, MetadataRecord::NoOp(_)));
        if let Some(writer) = self.committed_offset_writer.as_ref().filter(|_| is_change) {
            writer.send_replace(batch.end_offset);
        }
    }
}

/// Returns the brokers that have completed a controlled shutdown, as of the end of the log. `image` is that of its snapshot.
fn stopped_brokers(image: &MetadataImage, replica: &MetadataReplica) -> Vec<NodeId> {
    let mut replay = Replay::from_image(image.clone());
    replica.uncommitted().for_each(|batch| apply(&mut replay, batch, None));
    let brokers = replay.image().brokers().values();
    brokers
        .filter(|broker| broker.is_fenced && broker.in_controlled_shutdown)
        .map(|broker| broker.id)
        .collect()
}

/// Returns the metadata records of a batch. A control batch has none.
fn batch_records(batch: &DecodedBatch) -> impl Iterator<Item = &MetadataRecord> {
    let records = match &batch.content {
        BatchContent::Records(records) => &records[..],
        BatchContent::Control(_) => &[],
    };
    records.iter().map(|(_, record)| record)
}

fn apply(replay: &mut Replay, batch: &DecodedBatch, metrics: Option<&QuorumMetrics>) {
    if let BatchContent::Records(records) = &batch.content {
        // A batch may start before the end of the snapshot.
        let start = replay.image().next_offset();
        for (offset, record) in records.iter().filter(|(offset, _)| *offset >= start) {
            if let Some(metrics) = metrics {
                metrics.observe(replay.image(), record);
            }
            replay.apply(*offset, record);
        }
    }
    replay.advance_to(batch.end_offset);
}
