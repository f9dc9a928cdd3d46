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

mod acting;
mod asking;
mod lineage;
mod standing;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use klamm_cluster::controller::{ApiError, Controller, ControllerSettings, ScramChange, with_first_users};
use klamm_cluster::history::HistoryId;
use klamm_cluster::metadata_log::batches::{BatchContent, DecodedBatch};
use klamm_cluster::metadata_log::control::Voter;
use klamm_cluster::record::MetadataRecord;
use klamm_cluster::replay::Replay;
use klamm_log::Reserve;
use klamm_protocol::ids::{LeaderEpoch, Offset};
use klamm_protocol::time::WallMs;
use klamm_quorum::member::{
    Action, AskerId, Election, Event, Member, MemberSettings, QuestionId, Request, Response, Start,
    VoterChange,
};
use klamm_quorum::observer::{Address, ObserverSettings};
use tokio::sync::{mpsc, oneshot, watch};

use super::active::ActiveController;
use super::error::MetadataError;
use super::history;
use super::observed::Observed;
use super::replica::Replica;
use crate::peers::connection::IdlePeers;
use crate::security::Caller;
use asking::{Asking, Missing, Told};
use klamm_host::{Host, Pool};
use klamm_storage::log_dirs::LogDirs;
pub(crate) use standing::{QuorumStanding, ReplicaStanding};

/// The default of `controller.quorum.request.timeout.ms`.
const REQUEST_MS_MAX: u64 = 2_000;
/// The capacity of the queues of incoming requests and responses. Further senders wait for space.
const QUESTIONS_MAX: usize = 1_024;

/// The location and settings of this node's metadata log.
#[derive(Clone)]
pub(crate) struct LogSettings {
    /// The log's directory.
    pub(crate) dir: PathBuf,
    /// The client identity and security settings for connections to controllers.
    pub(crate) caller: Caller,
    /// The reserve file of the log directory.
    pub(crate) reserve: Arc<Reserve>,
    /// `metadata.log.max.record.bytes.between.snapshots`.
    pub(crate) snapshot_after_bytes: u64,
    /// `controller.quorum.request.timeout.ms`.
    pub(crate) request_ms_max: u64,
}

/// The settings that a controller has in addition to those of an observer.
#[derive(Clone)]
pub(crate) struct ControllerPart {
    /// The static voters, which apply if the log names none.
    pub(crate) voters: Vec<Voter>,
    /// The settings of the active controller, which runs while this node leads.
    pub(crate) settings: ControllerSettings,
    /// The SCRAM users to create if this node is the cluster's first leader.
    pub(crate) first_users: Vec<ScramChange>,
    /// Set if this controller is a standalone node.
    pub(crate) standalone: Option<Standalone>,
}

/// The additional settings of a standalone node. Its log is the only copy, so there is no quorum to join or
/// take over.
#[derive(Clone)]
pub(crate) struct Standalone {
    /// Whether the log was closed cleanly and has no torn tail, so that it can be opened without recovery.
    pub(crate) was_clean: bool,
    /// Receives the error of a failed write, which may take the log directory offline.
    pub(crate) dirs: Arc<LogDirs>,
}

/// Follows the quorum in `settings` as an observer, with the log in `dir`. The task ends when all receivers
/// have been dropped.
///
/// # Errors
/// Returns [`MetadataError`] if the log cannot be opened.
pub async fn observe<H: Host>(
    host: &H,
    settings: ObserverSettings,
    dir: PathBuf,
    snapshot_after_bytes: u64,
) -> Result<watch::Receiver<Observed>, MetadataError> {
    let reserve = Arc::new(Reserve::find(host.disk(), &dir));
    let caller = Caller::plain(format!("raft-client-{}", settings.node));
    let log = LogSettings { dir, caller, reserve, snapshot_after_bytes, request_ms_max: REQUEST_MS_MAX };
    let (member, observed) = MemberTask::open(host, observing(settings), log, None).await?;
    let published = member.published.clone();
    let closing = host.clone();
    let (_, asked) = mpsc::channel(1);
    host.spawn("metadata observer", async move {
        let Ok(replica) = member.run(asked, published.closed()).await else { return };
        if let Err(error) = closing.offload(Pool::Flush, move || replica.close()).await {
            tracing::error!(%error, "failed to close the metadata log");
        }
    });
    Ok(observed)
}

/// Returns the settings of a member that does not vote.
pub(crate) fn observing(observer: ObserverSettings) -> MemberSettings {
    MemberSettings { observer, endpoints: Vec::new(), election_timeout_ms: 0, election_backoff_ms_max: 0 }
}

/// A request from another node, with the channel for its response.
pub(crate) enum Asked {
    /// A KRaft protocol request.
    Request(Request, oneshot::Sender<Response>),
    /// A request to change the set of voters.
    ChangeVoters(VoterChange, Changer),
    /// A request for the quorum's status. The response is `None` if this node is not the leader.
    Describe(oneshot::Sender<Option<QuorumStanding>>),
}

type Changer = oneshot::Sender<Result<(), ApiError>>;

/// A handle to the member task.
pub(crate) struct MemberHandle {
    stop: oneshot::Sender<()>,
    replica: oneshot::Receiver<Result<Replica, MetadataError>>,
    asked: mpsc::Sender<Asked>,
    active: watch::Receiver<Option<ActiveController>>,
}

impl MemberHandle {
    pub(crate) async fn start<H: Host>(
        host: &H,
        settings: MemberSettings,
        log: LogSettings,
        controller: Option<ControllerPart>,
    ) -> Result<(Self, watch::Receiver<Observed>), MetadataError> {
        let (member, observed) = MemberTask::open(host, settings, log, controller).await?;
        let active = member.active.subscribe();
        let (stop, stopped) = oneshot::channel::<()>();
        let (give, replica) = oneshot::channel();
        let (asked, to_answer) = mpsc::channel(QUESTIONS_MAX);
        host.spawn("metadata log", async move {
            let stopped = async move { drop(stopped.await) };
            let _ = give.send(member.run(to_answer, stopped).await);
        });
        Ok((Self { stop, replica, asked, active }, observed))
    }

    /// Returns the sender through which requests from other nodes reach the task.
    pub(crate) fn asked(&self) -> mpsc::Sender<Asked> {
        self.asked.clone()
    }

    /// Returns a receiver for the active controller, which is set while this node leads.
    pub(crate) fn active(&self) -> watch::Receiver<Option<ActiveController>> {
        self.active.clone()
    }

    /// Stops the task, and returns the log or the error that ended the task earlier.
    pub(crate) async fn stop(self) -> Result<Replica, MetadataError> {
        drop(self.stop);
        self.replica.await.unwrap_or(Err(MetadataError::Gone))
    }
}

/// The result of a request to another node.
type Answered = (QuestionId, Address, Result<Response, Missing>);

struct MemberTask<H: Host> {
    host: H,
    member: Member,
    replica: Replica,
    replay: Replay,
    log: LogSettings,
    cluster_id: Arc<str>,
    /// The history that this log is bound to.
    history: Option<HistoryId>,
    last_written_at: WallMs,
    /// Set if this node is a controller.
    controller: Option<ControllerPart>,
    bootstrap: Option<Vec<MetadataRecord>>,
    active: watch::Sender<Option<ActiveController>>,
    peers: Arc<IdlePeers<H::Transport>>,
    answers: (mpsc::Sender<Answered>, mpsc::Receiver<Answered>),
    askers: BTreeMap<AskerId, oneshot::Sender<Response>>,
    changers: BTreeMap<AskerId, Changer>,
    askers_count: u64,
    /// The node that sent the most recent response.
    answered_by: Option<Address>,
    trouble: Option<String>,
    told: Told,
    published: watch::Sender<Observed>,
}

/// Stops the active controller when the task ends for any reason, so that no caller waits for it forever.
struct EndsController(watch::Receiver<Option<ActiveController>>);

impl Drop for EndsController {
    fn drop(&mut self) {
        if let Some(active) = &*self.0.borrow() {
            active.log.abandon();
        }
    }
}

/// The output of an action that is handled on the task, after any disk work.
enum Message {
    Ask(QuestionId, Address, Request),
    Answer(AskerId, Response),
    AnswerChange(AskerId, Result<(), ApiError>),
    /// Reports a problem with the most recent response.
    Tell(String),
}

impl<H: Host> MemberTask<H> {
    async fn open(
        host: &H,
        settings: MemberSettings,
        log: LogSettings,
        controller: Option<ControllerPart>,
    ) -> Result<(Self, watch::Receiver<Observed>), MetadataError> {
        let disk = host.disk();
        let now = host.wall();
        let dir = log.dir.clone();
        let is_controller = controller.is_some();
        let voters = controller.as_ref().map(|controller| controller.voters.clone());
        let standalone = controller.as_ref().and_then(|controller| controller.standalone.as_ref());
        let may_join = is_controller && standalone.is_none();
        let was_clean = standalone.is_some_and(|standalone| standalone.was_clean);
        let reserve = log.reserve.clone();
        let open = move || {
            let history = history::read(&*disk, &dir)?;
            let (mut replica, image) = Replica::open(disk, dir, reserve, voters, was_clean, now)?;
            let election = replica.election()?;
            let is_new = election.is_none() && replica.end() == Offset(0);
            let nothing = Election { epoch: LeaderEpoch(0), leader: None, voted: None };
            let start = Start {
                election: election.unwrap_or(nothing),
                committed: image.next_offset(),
                has_joined: !may_join || replica.has_joined(is_new)?,
            };
            let bootstrap = replica.take_bootstrap();
            Ok::<_, MetadataError>((replica, image, start, bootstrap, history))
        };
        let (replica, image, start, bootstrap, history) = host.offload(Pool::Flush, open).await?;
        let cluster_id = settings.observer.cluster_id.as_str().into();
        let seed = host.random() as u64;
        let member = Member::new(settings, start, &replica.facts(), host.mono(), seed);
        let (published, observed) =
            watch::channel(Observed { voters: replica.facts().voters, ..Observed::default() });
        let task = Self {
            host: host.clone(),
            member,
            replica,
            replay: Replay::from_image(image),
            log,
            cluster_id,
            history,
            last_written_at: now,
            controller,
            bootstrap,
            active: watch::Sender::new(None),
            peers: Arc::default(),
            answers: mpsc::channel(QUESTIONS_MAX),
            askers: BTreeMap::new(),
            changers: BTreeMap::new(),
            askers_count: 0,
            answered_by: None,
            trouble: None,
            told: Told::default(),
            published,
        };
        Ok((task, observed))
    }

    /// Runs until `stopped` completes. Returns the replica, unless the log failed.
    async fn run(
        mut self,
        mut asked: mpsc::Receiver<Asked>,
        stopped: impl Future<Output = ()>,
    ) -> Result<Replica, MetadataError> {
        let _controller = EndsController(self.active.subscribe());
        let standalone = self.controller.as_ref().and_then(|controller| controller.standalone.clone());
        let mut stopped = std::pin::pin!(stopped);
        let mut event = Event::Woken;
        let mut leaves_by = None;
        let published = self.published.clone();
        loop {
            self = match self.handle(event).await {
                Ok(this) => this,
                Err(error) => {
                    if let Some((standalone, error)) = standalone.zip(error.of_files()) {
                        standalone.dirs.note_metadata_error(error);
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
            // A leader that has resigned stays long enough to vote for its successor.
            let has_others = || self.published.borrow().voters.all.len() > 1;
            let is_needed = self.member.has_resigned() && has_others() && leaves_by > Some(self.host.mono());
            if leaves_by.is_some() && !is_needed {
                return Ok(self.replica);
            }
            let deadline = leaves_by.map_or(self.member.deadline(), |by| self.member.deadline().min(by));
            let log = self.active.borrow().as_ref().map(|active| active.log.clone());
            let decided = async {
                match log {
                    Some(log) => log.decided().await,
                    None => std::future::pending().await,
                }
            };
            event = tokio::select! { biased;
                            () = &mut stopped, if leaves_by.is_none() => {
                                leaves_by = Some(self.host.mono().plus_ms(self.log.request_ms_max));
                                Event::Stop
                            }
                            Some((question, from, answer)) = self.answers.1.recv() => match self.check_history(&from, answer) {
                                Ok(answer) => self.answered(question, from, answer),
                                Err(error) => {
                                    published.send_modify(|observed| observed.failure = Some(error.to_string()));
                                    return Err(error);
                                }
                            },
            Some(command) = asked.recv() => match command {
                                Asked::Request(request, answer) => {
                                    self.askers_count += 1;
                                    let asker = AskerId(self.askers_count);
                                    self.askers.insert(asker, answer);
                                    Event::Asked(asker, request)
                                }
                                Asked::ChangeVoters(change, answer) => {
                                    self.askers_count += 1;
                                    let asker = AskerId(self.askers_count);
                                    self.changers.insert(asker, answer);
                                    Event::ChangeVoters(asker, change)
                                }
                                Asked::Describe(answer) => {
                                    let _ = answer.send(self.describe());
                                    Event::Woken
                                }
                            },
                            () = decided => Event::Woken,
                            () = self.host.sleep_until(deadline) => Event::Woken,
                        };
        }
    }

    /// Passes an event to the state machine and performs the resulting actions, until no further events
    /// follow.
    async fn handle(mut self, event: Event) -> Result<Self, MetadataError> {
        self = self.write_decided().await?;
        // This is a stack: the event pushed last is handled first.
        let mut events = vec![event];
        if self.active.borrow().as_ref().is_some_and(ActiveController::has_ended) {
            events.push(Event::Resign);
        }
        while let Some(event) = events.pop() {
            let actions = self.member.handle(self.host.mono(), &self.replica.facts(), event);
            let changes_log =
                |action: &Action| matches!(action, Action::Change(_) | Action::Lead(..) | Action::Write(..));
            let has_changed = actions.iter().any(changes_log);
            let messages;
            (self, messages) = self.act(actions).await?;
            messages.into_iter().for_each(|message| self.send(message));
            // Flush after sending the responses, so that the leader and its followers write to their disks in
            // parallel.
            let facts = self.replica.facts();
            let has_to_flush = self.controller.is_some() && facts.durable_end < facts.end;
            if has_to_flush {
                self = self.offload(|this| this.replica.flush()).await?;
            }
            if has_changed || has_to_flush {
                events.push(Event::Woken);
            }
        }
        let committed = self.replica.take_committed(self.member.committed());
        committed.iter().for_each(|batch| self.take_in(batch));
        if !self.published.borrow().voters.is_dynamic && self.replica.facts().voters.is_dynamic {
            // Rewrite `quorum-state`, because its format shows whether the quorum is static or dynamic.
            self = self
                .offload(|this| this.replica.election()?.map_or(Ok(()), |it| this.replica.persist(&it)))
                .await?;
        }
        self = self.bind_history().await?;
        self.publish(!committed.is_empty());
        self.follow_leadership();
        self.write_snapshot_if_due().await
    }

    async fn offload(
        mut self,
        job: impl FnOnce(&mut Self) -> Result<(), MetadataError> + Send + 'static,
    ) -> Result<Self, MetadataError> {
        let host = self.host.clone();
        host.offload(Pool::Flush, move || job(&mut self).map(|()| self)).await
    }

    fn send(&mut self, message: Message) {
        match message {
            Message::Ask(question, to, request) => {
                let asking = Asking {
                    host: self.host.clone(),
                    peers: self.peers.clone(),
                    caller: self.log.caller.clone(),
                    cluster_id: self.cluster_id.clone(),
                };
                let answers = self.answers.0.clone();
                let ms_max = self.log.request_ms_max;
                self.host.spawn("question", async move {
                    let answer = asking.ask(&to, request, ms_max).await;
                    let _ = answers.send((question, to, answer)).await;
                });
            }
            Message::Answer(asker, mut response) => {
                self.stamp(&mut response);
                if let Some(asker) = self.askers.remove(&asker) {
                    let _ = asker.send(response);
                }
            }
            Message::AnswerChange(asker, result) => {
                if let Some(asker) = self.changers.remove(&asker) {
                    let _ = asker.send(result);
                }
            }
            Message::Tell(trouble) => {
                if let Some(from) = self.answered_by.take() {
                    self.note(&from, &trouble);
                }
            }
        }
    }

    fn answered(&mut self, question: QuestionId, from: Address, answer: Result<Response, Missing>) -> Event {
        match &answer {
            // The state machine reports any problem with the content of the response.
            Ok(_) => self.told.is_well(&from),
            Err(Missing(_, trouble)) => self.note(&from, trouble),
        }
        self.answered_by = Some(from);
        Event::Answered(question, answer.map_err(|missing| missing.0))
    }

    fn note(&mut self, controller: &Address, trouble: &str) {
        let is_news = self.told.is_news(controller, trouble);
        let trouble = format!("{}:{}: {trouble}", controller.host, controller.port);
        if is_news {
            tracing::warn!("cannot fetch metadata from {trouble}");
        }
        self.trouble = Some(trouble);
    }

    /// Starts the active controller once this node leads and all records of earlier epochs are committed.
    /// Stops it when the epoch ends.
    fn follow_leadership(&mut self) {
        let active = self.active.borrow().clone();
        let committed = self.member.committed();
        let leads = self.member.leads();
        if let Some(active) = active {
            if leads == Some(active.epoch) {
                active.log.commit(committed);
                return;
            }
            active.log.abandon();
            self.active.send_replace(None);
        }
        // The controller has written nothing in this epoch yet, so the whole log is committed as soon as the
        // epoch's first record is.
        let knows_all = self.member.watermark() == Some(self.replica.end());
        let Some((epoch, part)) = leads.filter(|_| knows_all).zip(self.controller.as_ref()) else { return };
        let controller = Controller::new(part.settings.clone(), self.replay.clone());
        let active = ActiveController::start(
            &self.host,
            controller,
            epoch,
            committed,
            Some(with_first_users(self.bootstrap.clone(), &part.first_users)),
        );
        self.active.send_replace(Some(active));
    }

    fn publish(&mut self, has_committed: bool) {
        let facts = self.replica.facts();
        let mut told = self.member.told(&facts);
        let observer = self.member.observer();
        // Do not publish a last known leader that is not responding, because requests to it would fail.
        let is_there = self.member.leads().is_some() || observer.has_leaders_answer();
        let epoch = told.epoch;
        let leader = is_there.then_some(told.leader);
        told.address = told.address.filter(|_| is_there);
        let lag = observer.lag();
        let is_caught_up = observer.is_caught_up();
        if leader.is_some() && lag == 0 {
            self.trouble = None;
        }
        let trouble = self.trouble.clone();
        self.published.send_if_modified(|known| {
            let is_news = has_committed
                || (known.epoch, known.leader, known.lag) != (epoch, leader, lag)
                || known.leader_address != told.address
                || is_caught_up && !known.has_caught_up
                || known.trouble != trouble
                || known.voters != facts.voters
                || known.image.next_offset() != self.replay.stable_image().next_offset();
            if is_news {
                *known = Observed {
                    image: self.replay.stable_image().clone(),
                    epoch,
                    leader,
                    leader_address: told.address,
                    voters: facts.voters,
                    has_caught_up: known.has_caught_up || is_caught_up,
                    lag,
                    trouble,
                    failure: None,
                };
            }
            is_news
        });
    }

    fn take_in(&mut self, batch: &DecodedBatch) {
        apply(&mut self.replay, batch);
        self.last_written_at = WallMs(batch.max_timestamp_ms);
    }

    async fn write_snapshot_if_due(self) -> Result<Self, MetadataError> {
        if self.replica.bytes_since_snapshot() < self.log.snapshot_after_bytes
            || self.replay.is_in_transaction()
        {
            return Ok(self);
        }
        self.offload(|this| {
            let image = this.replay.stable_image().clone();
            match this.replica.write_snapshot(&image, this.last_written_at, this.host.wall()) {
                // The log still has every record, so the next start only has to replay more of it.
                Err(error) if this.replica.is_intact() => {
                    tracing::warn!(%error, "failed to write a metadata snapshot")
                }
                written => written?,
            }
            Ok(())
        })
        .await
    }
}

fn apply(replay: &mut Replay, batch: &DecodedBatch) {
    if let BatchContent::Records(records) = &batch.content {
        // A batch may start before the end of the snapshot.
        let start = replay.image().next_offset();
        records.iter().filter(|(at, _)| *at >= start).for_each(|(at, record)| replay.apply(*at, record));
    }
    replay.advance_to(batch.end_offset);
}
