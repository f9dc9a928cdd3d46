//! The state machine of a controller in the quorum, which votes, follows and leads.
//!
//! [`Member::handle`] takes one event and the current state of the log, and returns actions. The caller must
//! perform all of them, in order, before it passes the next event. While the member follows, an [`Observer`]
//! decides what to fetch and interprets the responses.
//!
//! This module does not deal with connections, files, the meaning of records, or anything that a leader
//! writes other than control records.
//!
//! | From | When | To |
//! |---|---|---|
//! | Start | This node led the latest epoch. | Resigned |
//! | Start | It did not. | Follower |
//! | Follower | It may stand, and its timeout expires or it is the only voter and has no leader. | Prospective |
//! | Prospective | A majority grants the pre-vote, or more voters do where an invariant below requires it. | Candidate, in a new epoch |
//! | Prospective | The pre-vote is lost or times out, or this node votes for another. | Follower |
//! | Candidate | A majority grants the vote. | Leader |
//! | Candidate | The election times out. | Prospective |
//! | Prospective, Candidate | It learns of a leader, or the node stops. | Follower |
//! | Leader | A majority stops fetching, or its own removal as a voter is committed. | Resigned |
//! | Leader | It receives [`Event::Resign`] or [`Event::Stop`]. | Resigned |
//! | Resigned | Its timeout expires or it is the only voter, unless the node is stopping. | Follower, in a new epoch |
//! | Any | It learns of a later epoch. | Follower |
//!
//! Prospective is Kafka's name for a candidate that requests pre-votes (KIP-996). A follower may know no leader,
//! which Kafka calls unattached.
//!
//! **Invariants:**
//! - [`Action::Persist`] comes first. No request, response or record of an epoch exists before that epoch is
//!   persisted.
//! - A member votes once per epoch and never leads an epoch twice, even across restarts.
//! - A candidate with an empty log needs the consent of every voter, so empty disks never outvote the last
//!   copy of the log.
//! - For a limited time after its start, a candidate needs the consent of every voter that responds, and after a crash that of
//!   all. A majority may include a disk that has forgotten committed records. The time is shorter for a voter that had shut down
//!   before the crash, because it has such records only if that disk has also forgotten its return.
//! - A voter is *unconfirmed* from its start until it has caught up with a leader. A candidate that wins without some voter,
//!   and only with an unconfirmed one, [skips to a new era](klamm_cluster::epoch_skips), so no forgotten epoch is used again.
//! - A member that started with an empty disk is restricted until it has followed a leader up to the high
//!   watermark. It does not vote for a candidate that has records, and it stands for election only while it
//!   has none itself. The loss of a voter's disk therefore loses no committed record, even where voters are
//!   identified by node ID alone.

mod candidacy;
mod events;
mod invariants;
mod leader;
pub mod messages;
mod reconfiguration;
mod replica_key;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use klamm_cluster::controller::liveness::AwaitedElection;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{DirectoryId, LeaderEpoch, NodeId, Offset};
use klamm_protocol::time::MonoMs;
use klamm_util::random::Rng;

use crate::log_summary::LogSummary;
use crate::observer::{
    Address, FollowerRequest, InvalidResponse, LeaderHint, LogChange, Observer, ObserverSettings, Step,
};
use candidacy::{CandidateState, Round};
pub use events::{
    Action, CallerId, ElectionState, Event, InitialState, MemberSettings, Request, RequestFailure, RequestId,
    Response, VoterChange,
};
use leader::LeaderState;
use messages::{BeginEpoch, EndEpoch, Reply};
pub use replica_key::ReplicaKey;

/// How long the second preferred successor waits after an EndQuorumEpoch request. Each later successor waits
/// twice as long as the one before it.
const SUCCESSOR_BACKOFF_MS: u64 = 100;

/// When the leader refuses connections, its followers start an election within the election timeout divided
/// by this.
const LEADER_DOWN_JITTER_DIVISOR: u64 = 5;

/// This node's role in the quorum.
#[derive(Clone, Debug)]
enum Role {
    /// Follows the leader, or is looking for one.
    Follower,
    /// Requests votes or pre-votes.
    Candidate(CandidateState),
    /// Leads the current epoch.
    Leader(LeaderState),
    /// Led the current epoch and has resigned.
    Resigned,
}

/// The result of advancing a role.
enum Next {
    /// The role has changed, or there is more to do.
    Again,
    /// There is nothing to do before this time.
    WaitUntil(MonoMs),
}

/// The time and the state of the log at which an event is handled.
#[derive(Clone, Copy)]
struct EventContext<'a> {
    now: MonoMs,
    log: &'a LogSummary,
}

/// The KRaft state machine of one controller.
#[derive(Clone, Debug)]
pub struct Member {
    settings: MemberSettings,
    /// Tracks the latest epoch, its leader if that is another node, and the committed offset.
    observer: Observer,
    role: Role,
    /// The epoch in which this node took its role. Not meaningful for a follower.
    role_epoch: LeaderEpoch,
    voted: Option<(LeaderEpoch, ReplicaKey)>,
    persisted: ElectionState,
    /// When this node next starts an election, gives up on the current one, or leaves the resigned role.
    election_at: MonoMs,
    deadline: MonoMs,
    /// The wait for more voters, which begins when a majority with an unconfirmed voter first consents.
    recovery: Option<Range<MonoMs>>,
    /// The voters that have responded to a vote request of this process.
    responders: BTreeSet<NodeId>,
    /// The last election that this node has won, if it ended the wait after its start.
    awaited_election: Option<AwaitedElection>,
    /// Whether this process has led, or has caught up with a leader.
    is_confirmed: bool,
    has_joined: bool,
    is_stopping: bool,
    /// Whether this node was the most recent leader.
    was_last_leader: bool,
    /// Whether a change to the log is pending. No fetch is sent until it has been applied.
    is_log_changing: bool,
    /// The fetch that is in flight while this node follows, and whether it was sent to the leader.
    in_flight_fetch: Option<(RequestId, bool)>,
    requests_sent: u64,
    /// For each voter, how many of its possible addresses have been tried since it last responded to a vote
    /// request.
    addresses_tried: BTreeMap<NodeId, usize>,
    /// The node that this node last allowed to bootstrap a quorum, and when.
    bootstrapper: Option<(NodeId, MonoMs)>,
    /// Whether the log recorded a different address for this node at startup.
    has_moved: bool,
    rng: Rng,
    actions: Vec<Action>,
}

impl Member {
    /// Creates the state machine of a controller that is starting. `seed` can be any number.
    #[must_use]
    pub fn new(
        settings: MemberSettings,
        start: InitialState,
        log: &LogSummary,
        now: MonoMs,
        seed: u64,
    ) -> Self {
        let InitialState { election, committed, has_joined } = start;
        let own_id = settings.observer.node;
        let election = if log.last_epoch() > election.epoch {
            ElectionState { epoch: log.last_epoch(), leader: None, voted: None }
        } else {
            election
        };

        let mut member = Self {
            observer: Observer::new(settings.observer.clone(), election.epoch, committed, seed as usize),
            recovery: None,
            responders: BTreeSet::new(),
            awaited_election: None,
            is_confirmed: false,
            settings,
            role: if election.leader == Some(own_id) { Role::Resigned } else { Role::Follower },
            role_epoch: election.epoch,
            voted: election.voted.map(|voted| (election.epoch, voted)),
            persisted: election,
            election_at: now,
            deadline: now,
            has_joined,
            is_stopping: false,
            was_last_leader: false,
            is_log_changing: false,
            in_flight_fetch: None,
            requests_sent: 0,
            addresses_tried: BTreeMap::new(),
            bootstrapper: None,
            has_moved: false,
            rng: Rng::new(seed),
            actions: Vec::new(),
        };

        member.has_moved = member.is_recorded_elsewhere(log);
        member.election_at = member.election_timeout(now);
        if let Some(leader) = election.leader.filter(|leader| *leader != own_id) {
            let address = member.node_address(leader, log);
            let hint = LeaderHint { epoch: election.epoch, leader, address };
            let _ = member.observer.update_leader(now, hint);
        }
        member
    }

    /// Handles `event`, given the current state of the log, and returns the actions to perform. The caller
    /// must pass [`Event::Woken`] after each change to the log.
    pub fn handle(&mut self, now: MonoMs, log: &LogSummary, event: Event) -> Vec<Action> {
        let cx = EventContext { now, log };
        let committed_before = self.committed();
        self.is_log_changing = false;
        self.observer.log_changed(log.end);

        // Check this before handling the event, because the others may have elected a new leader while this
        // process was paused.
        if self.check_quorum_deadline(log).is_some_and(|until| now >= until) {
            self.resign(cx);
        }

        match event {
            Event::Woken => {}
            Event::ChangeVoters(caller, change) => self.change_voters(cx, caller, change),
            Event::RequestReceived(caller, request) => self.handle_request(cx, caller, request),
            Event::RequestCompleted(request_id, response) => self.handle_response(cx, request_id, response),
            Event::Resign => self.resign(cx),
            Event::Stop => {
                self.is_stopping = true;
                self.resign(cx);
            }
        }
        self.advance(cx);

        if self.observer.is_caught_up() && self.observer.has_live_leader() || self.leading_epoch().is_some() {
            self.is_confirmed = true;
            self.recovery = None;
        }
        self.was_last_leader &= self.followed_leader().is_none();
        if !self.has_joined && (self.observer.is_caught_up() || self.vote().is_some()) {
            self.has_joined = true;
            self.actions.push(Action::Joined);
        }

        // Every other action depends on the epoch and the vote, so they are persisted first.
        let election = self.election();
        self.assert_transition(committed_before, election);
        if election != self.persisted {
            self.persisted = election;
            self.actions.insert(0, Action::Persist(election));
        }
        std::mem::take(&mut self.actions)
    }

    /// The time at which the caller must pass [`Event::Woken`], whether or not anything else happens.
    #[must_use]
    pub fn deadline(&self) -> MonoMs {
        self.deadline
    }

    /// Until when this node waits for more voters, although a majority would elect it.
    #[must_use]
    pub fn recovery_until(&self) -> Option<MonoMs> {
        self.recovery.as_ref().map(|recovery| recovery.end)
    }

    /// The election that has made this node the leader, if it has waited for the other voters after its start.
    #[must_use]
    pub fn awaited_election(&self) -> Option<&AwaitedElection> {
        self.awaited_election.as_ref()
    }

    /// The offset below which all records are committed and present in the local log.
    #[must_use]
    pub fn committed(&self) -> Offset {
        self.observer.committed()
    }

    /// The latest epoch and its leader. A leader that has resigned is not reported.
    #[must_use]
    pub fn leader(&self) -> (LeaderEpoch, Option<NodeId>) {
        let (epoch, leader) = self.observer.leader();
        (epoch, if self.leading_epoch().is_some() { Some(self.key().node) } else { leader })
    }

    /// Reports that an [`Action::ChangeLog`] could not be applied. Another node may be able to send valid
    /// data.
    pub fn log_change_failed(&mut self, now: MonoMs) {
        self.observer.log_change_failed(now);
    }

    /// Whether this node's leadership has ended and no other node has become leader since.
    #[must_use]
    pub fn has_resigned(&self) -> bool {
        self.was_last_leader && self.followed_leader().is_none()
    }

    /// The epoch that this node leads, if it is the leader.
    #[must_use]
    pub fn leading_epoch(&self) -> Option<LeaderEpoch> {
        matches!(self.role, Role::Leader(_)).then_some(self.role_epoch)
    }

    /// The observer through which this node follows the log while it is not the leader.
    #[must_use]
    pub fn observer(&self) -> &Observer {
        &self.observer
    }

    /// This node's identity as a voter.
    #[must_use]
    pub fn key(&self) -> ReplicaKey {
        let ObserverSettings { node, directory, .. } = self.settings.observer;
        ReplicaKey { node, directory }
    }

    fn epoch(&self) -> LeaderEpoch {
        let (epoch, _) = self.observer.leader();
        epoch
    }

    /// The leader of the latest epoch, if it is known and is another node.
    fn followed_leader(&self) -> Option<NodeId> {
        let (_, leader) = self.observer.leader();
        leader
    }

    /// Kafka's name for this node's role.
    #[must_use]
    pub fn role_name(&self, log: &LogSummary) -> &'static str {
        match self.role {
            Role::Leader(_) => "leader",
            Role::Resigned => "resigned",
            Role::Candidate(_) => "candidate",
            Role::Follower if !log.voters.all.iter().any(|voter| self.key().matches(voter)) => "observer",
            Role::Follower if self.followed_leader().is_some() => "follower",
            Role::Follower => "unattached",
        }
    }

    /// The candidate for which this node has voted in the latest epoch.
    #[must_use]
    pub fn vote(&self) -> Option<ReplicaKey> {
        self.voted.filter(|(epoch, _)| *epoch == self.epoch()).map(|(_, voted)| voted)
    }

    fn election(&self) -> ElectionState {
        let (epoch, leader) = self.observer.leader();
        let has_led = matches!(self.role, Role::Leader(_) | Role::Resigned);
        ElectionState {
            epoch,
            leader: if has_led { Some(self.key().node) } else { leader },
            voted: self.vote(),
        }
    }

    /// The leader and its address, to be reported to other nodes. A leader that has resigned is not reported.
    #[must_use]
    pub fn leader_hint(&self, log: &LogSummary) -> LeaderHint {
        let (epoch, leader) = self.leader();
        let address = leader.and_then(|leader| self.node_address(leader, log));
        // A Kafka node shuts down if it is given a leader without an address.
        let leader = if address.is_some() { leader } else { None };
        LeaderHint { epoch, leader: leader.unwrap_or(NodeId(-1)), address }
    }

    fn node_address(&self, node: NodeId, log: &LogSummary) -> Option<Address> {
        let listener = self.listener();
        let address = |endpoints: &[(String, String, u16)]| {
            let (_, host, port) = endpoints.iter().find(|(name, ..)| name == listener)?;
            Some(Address { host: host.clone(), port: *port })
        };

        if node == self.key().node {
            return address(&self.settings.endpoints);
        }

        let known = self.followed_leader().filter(|leader| *leader == node);
        known.and(self.observer.leader_address().cloned()).or_else(|| {
            let recorded = address(&log.voters.all.iter().find(|voter| voter.node == node)?.endpoints)?;
            // A node whose address has changed was restored elsewhere, probably together with the others. The
            // original cluster may still be running at the recorded addresses, and must not be disturbed.
            let is_listed = self.settings.observer.bootstrap_servers.contains(&recorded);
            (is_listed || !self.has_moved).then_some(recorded)
        })
    }

    /// Whether the address that the log records for this node differs from its current address.
    fn is_recorded_elsewhere(&self, log: &LogSummary) -> bool {
        let own_voter = log.voters.all.iter().find(|voter| self.key().matches(voter));
        // Kafka records a voter's endpoints in no particular order.
        let recorded = own_voter.zip(self.settings.endpoints.first());
        log.voters.is_dynamic && recorded.is_some_and(|(voter, current)| !voter.endpoints.contains(current))
    }

    /// The name of the listener that controllers use to reach each other.
    fn listener(&self) -> &str {
        self.settings.endpoints.first().map_or("", |(name, ..)| name)
    }

    fn election_timeout(&mut self, now: MonoMs) -> MonoMs {
        let timeout = self.settings.election_timeout_ms;
        let random = now.plus_ms(timeout + self.rng.between(0..=timeout));
        // A node that waits for more voters tries again as soon as a majority is enough.
        self.recovery_until().filter(|until| *until > now).map_or(random, |until| until.min(random))
    }

    /// Whether this node may stand for election: it is a voter and is not stopping. A voter that is being
    /// removed may stand too, because it may be the only one whose log is complete enough to win.
    fn may_be_candidate(&self, cx: EventContext<'_>) -> bool {
        let previous = cx.log.previous_voters.iter().filter(|_| !self.are_voters_committed(cx));
        let own_voter = cx.log.voters.all.iter().chain(previous).find(|voter| voter.node == self.key().node);
        let own_voter = own_voter.filter(|own_voter| self.key().matches(own_voter));
        !self.is_stopping
            && own_voter.is_some_and(|own_voter| {
                cx.log.end == Offset(0) || self.has_voter_history(cx, own_voter.directory)
            })
    }

    /// Whether this disk has everything that the voter with `directory` has ever stored. That holds if it has
    /// joined the quorum, or if the voter set names this very directory and the log is not empty.
    fn has_voter_history(&self, cx: EventContext<'_>, directory: DirectoryId) -> bool {
        self.has_joined || directory == self.key().directory && cx.log.end > Offset(0)
    }

    fn is_sole_voter(&self, log: &LogSummary) -> bool {
        matches!(&log.voters.all[..], [voter] if self.key().matches(voter))
    }

    /// Does all the work that is due, and sets the next deadline.
    fn advance(&mut self, cx: EventContext<'_>) {
        loop {
            if self.role_epoch < self.epoch() && !matches!(self.role, Role::Follower) {
                self.become_follower(cx);
            }

            let next = match self.role {
                Role::Follower => self.poll_follower(cx),
                Role::Candidate(_) => self.poll_candidate(cx),
                Role::Leader(_) => self.poll_leader(cx),
                Role::Resigned if cx.now >= self.election_at || self.is_sole_voter(cx.log) => {
                    if self.is_stopping {
                        self.deadline = cx.now.plus_ms(self.settings.election_timeout_ms);
                        return;
                    }
                    // A node must never lead the same epoch twice.
                    self.observer.begin_epoch();
                    Next::Again
                }
                Role::Resigned => Next::WaitUntil(self.election_at),
            };

            if let Next::WaitUntil(deadline) = next {
                self.deadline = if self.is_log_changing { cx.now } else { deadline };
                return;
            }
        }
    }

    fn poll_follower(&mut self, cx: EventContext<'_>) -> Next {
        let may_be_candidate = self.may_be_candidate(cx);
        let is_alone = self.is_sole_voter(cx.log) && self.followed_leader().is_none();
        if may_be_candidate && (is_alone || cx.now >= self.election_at) {
            self.become_candidate(cx, Round::PreVote);
            return Next::Again;
        }

        let mut next = if may_be_candidate { self.election_at } else { MonoMs(u64::MAX) };
        if self.in_flight_fetch.is_none() && !self.is_log_changing {
            match self.observer.next(cx.now, cx.log) {
                Step::SendRequest(address, request) => {
                    let is_leader = self.observer.leader_address() == Some(&address);
                    self.in_flight_fetch =
                        Some((self.send_request(address, Request::Follow(request)), is_leader));
                }
                Step::Wait(until) => next = next.min(until),
            }
        }
        Next::WaitUntil(next)
    }

    /// Becomes a follower in the latest epoch.
    fn become_follower(&mut self, cx: EventContext<'_>) {
        if let Role::Leader(leader_state) = std::mem::replace(&mut self.role, Role::Follower) {
            self.fail_pending_requests(cx, leader_state);
        }
        self.in_flight_fetch = None;
        self.election_at = match self.followed_leader() {
            Some(_) => cx.now.plus_ms(self.settings.observer.fetch_timeout_ms),
            None => self.election_timeout(cx.now),
        };
    }

    /// Updates the epoch and leader from another node's hint. A hint that names this node counts as naming no
    /// leader.
    fn update_leader(&mut self, cx: EventContext<'_>, hint: LeaderHint) -> Result<(), InvalidResponse> {
        let LeaderHint { epoch, leader, address } = hint;
        let own_id = self.key().node;
        let is_own_epoch = epoch == self.role_epoch && matches!(self.role, Role::Leader(_) | Role::Resigned);
        if is_own_epoch && leader != own_id && leader.0 >= 0 {
            return Err(InvalidResponse::SecondLeader { epoch, known: own_id, named: leader });
        }

        let leader = if leader == own_id { NodeId(-1) } else { leader };
        if self.observer.update_leader(cx.now, LeaderHint { epoch, leader, address })? {
            // The response to an earlier fetch would belong to an epoch that has ended.
            self.in_flight_fetch = None;
            if leader.0 >= 0 {
                self.become_follower(cx);
            }
        }
        Ok(())
    }

    fn send_request(&mut self, address: Address, request: Request) -> RequestId {
        self.requests_sent += 1;
        let request_id = RequestId(self.requests_sent);
        self.actions.push(Action::SendRequest(request_id, address, request));
        request_id
    }

    fn handle_response(
        &mut self,
        cx: EventContext<'_>,
        request_id: RequestId,
        response: Result<Response, RequestFailure>,
    ) {
        let in_flight = self.in_flight_fetch.filter(|(in_flight, _)| *in_flight == request_id);
        let result = if let Some((_, is_leader)) = in_flight {
            self.in_flight_fetch = None;
            if is_leader && response == Err(RequestFailure::ConnectionRefused) {
                self.handle_leader_down(cx);
            }
            self.handle_fetch_response(cx, response.ok())
        } else {
            self.handle_reply(cx, request_id, response)
        };

        // Other nodes may still remember this node as the leader from before it lost its disk.
        let is_stale_leadership =
            matches!(result, Err(InvalidResponse::DuplicateNodeId(_))) && !self.has_joined;
        if let Err(invalid) = result
            && !is_stale_leadership
        {
            self.actions.push(Action::ReportInvalidResponse(request_id, invalid));
        }
    }

    /// Passes the outcome of the in-flight fetch to the observer. Contact with the leader postpones the election.
    fn handle_fetch_response(
        &mut self,
        cx: EventContext<'_>,
        response: Option<Response>,
    ) -> Result<(), InvalidResponse> {
        let fetch_response = match response {
            Some(Response::Follow(fetch_response)) => Some(fetch_response),
            _ => None,
        };
        let change = self.observer.handle_response(cx.now, cx.log, fetch_response)?;

        if change != LogChange::None {
            self.is_log_changing = true;
            self.actions.push(Action::ChangeLog(change));
        }
        if self.observer.last_leader_contact() == cx.now && self.followed_leader().is_some() {
            self.election_at = cx.now.plus_ms(self.settings.observer.fetch_timeout_ms);
        }
        Ok(())
    }

    /// Handles the outcome of any request other than the in-flight fetch.
    fn handle_reply(
        &mut self,
        cx: EventContext<'_>,
        request_id: RequestId,
        response: Result<Response, RequestFailure>,
    ) -> Result<(), InvalidResponse> {
        let reply = match response {
            Ok(Response::Reply(reply)) => Some(reply),
            // A late response to a fetch from an earlier role can be ignored, because a later response
            // repeats its contents.
            Ok(Response::Follow(_)) => return Ok(()),
            Err(RequestFailure::NoPreVote) => {
                self.skip_pre_vote(cx, request_id);
                return Ok(());
            }
            Err(_) => None,
        };
        self.count_vote(cx, request_id, reply.as_ref());

        let Some(reply) = reply else { return Ok(()) };
        match reply.error {
            ErrorCode::InconsistentClusterId => {
                Err(InvalidResponse::OtherCluster(self.settings.observer.cluster_id.clone()))
            }
            // In a dynamic quorum this error comes from a node with a new disk, which will replace the
            // old one.
            ErrorCode::InvalidVoterKey if !cx.log.voters.is_dynamic => Err(InvalidResponse::OtherVoter),
            _ => self.update_leader(cx, reply.leader),
        }
    }

    /// Handles a leader whose process is gone. There is no need to wait for the fetch timeout, because a
    /// pre-vote checks whether the other voters have lost the leader too.
    fn handle_leader_down(&mut self, cx: EventContext<'_>) {
        self.observer.mark_leader_lost();
        let jitter_ms = self.settings.election_timeout_ms / LEADER_DOWN_JITTER_DIVISOR;
        let soon = cx.now.plus_ms(self.rng.between(0..=jitter_ms));
        self.election_at = self.election_at.min(soon);
    }

    fn handle_request(&mut self, cx: EventContext<'_>, caller: CallerId, request: Request) {
        let (error, is_granted) = match request {
            Request::Vote(vote) => self.handle_vote_request(cx, &vote),
            Request::BeginEpoch(begin) => (self.handle_begin_epoch(cx, begin), false),
            Request::EndEpoch(end) => (self.handle_end_epoch(cx, &end), false),
            Request::Follow(FollowerRequest::Fetch(request)) => {
                self.serve_fetch(cx, caller, &request);
                return;
            }
            Request::Follow(FollowerRequest::FetchSnapshot(request)) => {
                self.serve_snapshot(cx, caller, &request);
                return;
            }
        };

        let reply =
            Reply { error, is_granted, is_unconfirmed: !self.is_confirmed, leader: self.leader_hint(cx.log) };
        self.actions.push(Action::Respond(caller, Response::Reply(reply)));
    }

    fn handle_begin_epoch(&mut self, cx: EventContext<'_>, begin: BeginEpoch) -> ErrorCode {
        let BeginEpoch { voter, leader, epoch, endpoints } = begin;
        if epoch < self.epoch() {
            return ErrorCode::FencedLeaderEpoch;
        }

        let endpoint = endpoints.into_iter().find(|(name, ..)| name == self.listener());
        let address = endpoint.map(|(_, host, port)| Address { host, port });
        if leader.0 < 0 || self.update_leader(cx, LeaderHint { epoch, leader, address }).is_err() {
            return ErrorCode::InvalidRequest;
        }
        if self.is_addressee(voter) { ErrorCode::None } else { ErrorCode::InvalidVoterKey }
    }

    /// Handles the leader's resignation. The first preferred successor stands for election immediately, and
    /// the others after a backoff.
    fn handle_end_epoch(&mut self, cx: EventContext<'_>, end: &EndEpoch) -> ErrorCode {
        let EndEpoch { leader, epoch, successors, .. } = end;
        if *epoch < self.epoch() {
            return ErrorCode::FencedLeaderEpoch;
        }
        if leader.0 < 0
            || self.update_leader(cx, LeaderHint { epoch: *epoch, leader: *leader, address: None }).is_err()
        {
            return ErrorCode::InvalidRequest;
        }

        if matches!(self.role, Role::Follower) {
            self.observer.mark_leader_lost();
            let rank = successors.iter().position(|successor| {
                successor.node == self.key().node
                    && self.key().matches_ids(successor.node, successor.directory)
            });
            let backoff_ms = match rank {
                Some(0) => 0,
                Some(rank) => SUCCESSOR_BACKOFF_MS << (rank - 1).min(16),
                None => u64::MAX,
            };
            self.election_at = cx.now.plus_ms(backoff_ms.min(self.settings.election_backoff_ms_max));
        }
        ErrorCode::None
    }

    /// Returns `true` unless the request is addressed to another voter.
    fn is_addressee(&self, voter: Option<ReplicaKey>) -> bool {
        voter.is_none_or(|voter| self.key().matches_ids(voter.node, voter.directory))
    }
}
