//! A simulation of a quorum of controllers on one virtual clock. It injects kills, power losses, lost disks,
//! broken links, late and lost responses, process pauses, slow disks and snapshots, and changes the voter set
//! throughout.
//!
//! It checks that:
//! - Each epoch has at most one leader.
//! - Committed records are the same on every node, and are on the disks of a majority.
//! - No node sends anything that would make a Kafka node shut down.
//! - All nodes agree once the faults stop.
//!
//! `cargo xtask test -p quorum --seeds N` runs more seeds.

mod voters;

use std::collections::BTreeMap;

use klamm_cluster::metadata_log::checkpoint::CheckpointId;
use klamm_cluster::metadata_log::control::{ControlRecord, Voter};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{DirectoryId, LeaderEpoch, NodeId, Offset, Uuid};
use klamm_protocol::time::MonoMs;
use klamm_quorum::log_summary::{LogSummary, Voters};
use klamm_quorum::member::{
    Action, CallerId, ElectionState, Event, InitialState, Member, MemberSettings, Request, RequestFailure,
    RequestId, Response,
};
use klamm_quorum::observer::{Address, FollowerResponse, InvalidResponse, ObserverSettings};
use klamm_util::random::Rng;

use crate::controllers::{Log, Record, snapshot_file};

/// How long faults are injected, in virtual time.
const FAULTS_MS: u64 = 60_000;
/// How long the simulation continues without faults afterwards.
const QUIET_MS: u64 = 30_000;
/// `controller.quorum.request.timeout.ms`.
const REQUEST_MS_MAX: u64 = 2_000;
const LISTENER: &str = "CONTROLLER";

struct Node {
    member: Member,
    log: Log,
    /// The log that would remain after a power loss.
    durable: Log,
    election: ElectionState,
    has_joined: bool,
    directory: DirectoryId,
    download: Vec<u8>,
    /// Increases with each restart. Events for an earlier incarnation are dropped.
    incarnation: u64,
    is_up: bool,
    /// The node is paused until this time.
    paused_until: u64,
    committed: i64,
}

/// A scheduled event and the node that it is for.
enum Scheduled {
    /// The node wakes up.
    Wake(usize, u64),
    /// The node's log is flushed up to this length.
    Flushed(usize, u64, usize),
    RequestArrives(usize, Envelope),
    RequestCompletes(usize, u64, RequestId, Result<Response, RequestFailure>),
}

/// A request in transit, with what is needed to route its response.
struct Envelope {
    from: usize,
    incarnation: u64,
    request_id: RequestId,
    request: Request,
}

/// A bug that is injected on purpose, to check that the simulation detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InjectedBug {
    /// A restart loses the vote.
    VoteNotPersisted,
    /// A leader counts its own log before it is flushed.
    CountsBeforeFlush,
    /// The voter set changes while the previous change is uncommitted.
    OverlappingVoterChanges,
    /// A node with an empty disk votes without restrictions.
    EmptyDiskVotes,
}

struct Simulation {
    nodes: Vec<Node>,
    /// The voter set that applies before any voters record.
    initial_voters: Voters,
    /// The voter set of each voters record, keyed by the record's value.
    voter_records: BTreeMap<u64, Vec<Voter>>,
    bug: Option<InjectedBug>,
    now: u64,
    events: BTreeMap<(u64, u64), Scheduled>,
    sequence: u64,
    rng: Rng,
    /// For each request that a node has not responded to yet, where the response goes.
    callers: BTreeMap<(usize, CallerId), (usize, u64, RequestId)>,
    /// The broken links, as pairs of sender and receiver.
    broken_links: Vec<(usize, usize)>,
    is_quiet: bool,
    leaders: BTreeMap<i32, usize>,
    committed: Vec<Record>,
    next_value: u64,
}

fn address(index: usize) -> Address {
    Address { host: format!("controller-{index}"), port: 9093 }
}

pub fn settings(index: usize, count: usize) -> MemberSettings {
    let Address { host, port } = address(index);
    MemberSettings {
        recovery_wait: Default::default(),
        has_crashed: false,
        stopped_nodes: Vec::new(),
        observer: ObserverSettings {
            cluster_id: "kLaMmPeErKaFkA0000000A".to_owned(),
            node: NodeId(index as i32),
            directory: DirectoryId(Uuid(100 + index as u128)),
            bootstrap_servers: (0..count).filter(|other| *other != index).map(address).collect(),
            fetch_timeout_ms: 2_000,
            retry_backoff_ms: 20,
            fetch_bytes_max: 400,
            fetch_snapshot_bytes_max: 200,
        },
        endpoints: vec![(LISTENER.to_owned(), host, port)],
        election_timeout_ms: 1_000,
        election_backoff_ms_max: 1_000,
    }
}

impl Simulation {
    fn new(seed: u64, bug: Option<InjectedBug>) -> Self {
        let mut rng = Rng::new(seed);
        let voters = 1 + rng.below(5) as usize;
        // Some nodes only observe, as brokers do.
        let count = voters + rng.below(3) as usize;
        let first_voters = voters::initial(voters, rng.below(2) == 0);

        let election = ElectionState { epoch: LeaderEpoch(0), leader: None, voted: None };
        let start = InitialState { election, committed: Offset(0), has_joined: false };
        let summary = LogSummary::default();
        let node = |index| Node {
            member: Member::new(settings(index, count), start, &summary, MonoMs(0), seed + index as u64),
            log: Log::default(),
            durable: Log::default(),
            election,
            directory: settings(index, 0).observer.directory,
            has_joined: false,
            download: Vec::new(),
            incarnation: 0,
            is_up: true,
            paused_until: 0,
            committed: 0,
        };

        let mut sim = Self {
            nodes: (0..count).map(node).collect(),
            initial_voters: first_voters,
            voter_records: BTreeMap::new(),
            bug,
            now: 0,
            events: BTreeMap::new(),
            sequence: 0,
            rng,
            callers: BTreeMap::new(),
            broken_links: Vec::new(),
            is_quiet: false,
            leaders: BTreeMap::new(),
            committed: Vec::new(),
            next_value: 0,
        };
        (0..count).for_each(|index| sim.schedule(0, Scheduled::Wake(index, 0)));
        sim
    }

    fn schedule(&mut self, after_ms: u64, event: Scheduled) {
        self.sequence += 1;
        self.events.insert((self.now + after_ms, self.sequence), event);
    }

    fn summary(&self, index: usize) -> LogSummary {
        let node = &self.nodes[index];
        let (mut voters, earlier_voters) = self.voters_of(&node.log.records);
        let mut durable_end = Offset(node.durable.end());
        match self.bug {
            Some(InjectedBug::CountsBeforeFlush) => durable_end = Offset(node.log.end()),
            Some(InjectedBug::OverlappingVoterChanges) => voters.end = voters.end.and(Some(Offset(0))),
            _ => {}
        }
        LogSummary { voters, previous_voters: earlier_voters, durable_end, ..node.log.summary() }
    }

    /// Passes an event to a node and performs the resulting actions.
    fn handle(&mut self, index: usize, event: Event) {
        let mut event = Some(event);
        while let Some(next) = event.take() {
            let summary = self.summary(index);
            let actions = self.nodes[index].member.handle(MonoMs(self.now), &summary, next);
            for action in actions {
                if matches!(action, Action::ChangeLog(_) | Action::Lead(..) | Action::Write(..)) {
                    event = Some(Event::Woken);
                }
                self.perform(index, action);
            }
            self.check(index);
        }

        let node = &self.nodes[index];
        let incarnation = node.incarnation;
        let wait_ms = node.member.deadline().0.saturating_sub(self.now);
        if wait_ms < 1 << 40 {
            self.schedule(wait_ms.max(1), Scheduled::Wake(index, incarnation));
        }
    }

    fn perform(&mut self, index: usize, action: Action) {
        let node = &mut self.nodes[index];
        match action {
            Action::Persist(election) => {
                assert!(election.epoch >= node.election.epoch);
                if election.epoch == node.election.epoch && node.election.voted.is_some() {
                    assert_eq!(election.voted, node.election.voted, "two votes in one epoch");
                }
                node.election = election;
            }
            Action::Joined => node.has_joined = true,
            Action::ChangeLog(change) => {
                node.log.change(change, &mut node.download);
                // A controller flushes before it fetches again.
                node.durable = node.log.clone();
            }
            Action::Lead(epoch, records) => {
                assert_eq!(node.election.epoch, epoch);
                let earlier = self.leaders.insert(epoch.0, index);
                assert_eq!(earlier, None, "epoch {epoch} has two leaders");
                self.append_control(index, epoch, records);
            }
            Action::Write(epoch, records) => self.append_control(index, epoch, records),
            Action::RespondToVoterChange(..) => {}
            Action::SendRequest(request_id, target, request) => {
                let envelope = Envelope { from: index, incarnation: node.incarnation, request_id, request };
                let to =
                    (0..self.nodes.len()).find(|to| address(*to) == target).expect("the address of a node");
                assert_ne!(to, index, "the node sent a request to itself");
                self.send(index, to, envelope);
            }
            Action::Respond(caller, response) => self.respond(index, caller, response),
            Action::RespondWithRecords(caller, mut response, from, bytes_max) => {
                let records = node.log.region(from.0, bytes_max);
                response.responses[0].partitions[0].records = Some(records.into());
                self.respond(index, caller, Response::Follow(FollowerResponse::Fetch(response)));
            }
            Action::RespondWithSnapshot(caller, mut response, bytes_max) => {
                let partition = &mut response.topics[0].partitions[0];
                let end = partition.snapshot_id.end_offset;
                let from = partition.position as usize;
                if node.log.snapshot.is_some_and(|snapshot| snapshot.end_offset.0 == end) {
                    let file = snapshot_file(&node.log.records[..end as usize]);
                    partition.size = file.len() as i64;
                    partition.unaligned_records =
                        Some(file.slice(from..file.len().min(from + bytes_max as usize)).into());
                } else {
                    partition.error_code = ErrorCode::SnapshotNotFound.code();
                }
                self.respond(index, caller, Response::Follow(FollowerResponse::FetchSnapshot(response)));
            }
            // A late response about a lost disk can reach a node that has since truncated the record that
            // listed that disk.
            Action::ReportInvalidResponse(_, InvalidResponse::OtherVoter)
                if !self.voter_records.is_empty() => {}
            Action::ReportInvalidResponse(_, invalid) => {
                panic!("node {index} received an invalid response: {invalid}")
            }
        }
    }

    /// Appends a record to the leader's log and schedules its flush.
    fn append(&mut self, index: usize, epoch: LeaderEpoch) {
        self.next_value += 1;
        let node = &mut self.nodes[index];
        node.log.records.push(Record { epoch: epoch.0, value: self.next_value });
        let incarnation = node.incarnation;
        let length = node.log.records.len();
        let flush_ms_max = if self.rng.below(50) == 0 { 3_000 } else { 3 };
        let after_ms = self.rng.below(flush_ms_max);
        self.schedule(after_ms, Scheduled::Flushed(index, incarnation, length));
    }

    fn append_control(&mut self, index: usize, epoch: LeaderEpoch, mut records: Vec<ControlRecord>) {
        self.append(index, epoch);
        if let Some(ControlRecord::KraftVoters(voters)) = records.pop() {
            self.voter_records.insert(self.next_value, voters);
        }
    }

    fn delay(&mut self) -> u64 {
        match self.rng.below(if self.is_quiet { 30 } else { 40 }) {
            0..30 => self.rng.below(4),
            30..39 => self.rng.below(100),
            _ => self.rng.below(5_000),
        }
    }

    fn send(&mut self, from: usize, to: usize, envelope: Envelope) {
        let incarnation = envelope.incarnation;
        let request_id = envelope.request_id;
        if self.nodes[to].is_up && !self.broken_links.contains(&(from, to)) {
            let delay = self.delay();
            self.schedule(delay, Scheduled::RequestArrives(to, envelope));
            self.schedule(
                REQUEST_MS_MAX,
                Scheduled::RequestCompletes(from, incarnation, request_id, Err(RequestFailure::NoResponse)),
            );
        } else {
            let (after_ms, failure) = match self.nodes[to].is_up {
                true => (REQUEST_MS_MAX, RequestFailure::NoResponse),
                false => (1, RequestFailure::ConnectionRefused),
            };
            self.schedule(after_ms, Scheduled::RequestCompletes(from, incarnation, request_id, Err(failure)));
        }
    }

    fn respond(&mut self, index: usize, caller: CallerId, response: Response) {
        let (to, incarnation, request_id) =
            self.callers.remove(&(index, caller)).expect("each request gets only one response");
        check_response(&response);
        if !self.broken_links.contains(&(index, to)) {
            let delay = self.delay();
            self.schedule(delay, Scheduled::RequestCompletes(to, incarnation, request_id, Ok(response)));
        }
    }

    fn start(&mut self, index: usize) {
        let count = self.nodes.len();
        let summary = self.summary(index);
        let now = MonoMs(self.now);
        let node = &mut self.nodes[index];
        node.is_up = true;
        node.download.clear();

        // After a restart, only the records in the snapshot are known to be committed.
        let committed = Offset(node.log.start());
        let seed = self.rng.below(1 << 30);
        let mut start = InitialState { election: node.election, committed, has_joined: node.has_joined };
        start.has_joined |= self.bug == Some(InjectedBug::EmptyDiskVotes);
        if self.bug == Some(InjectedBug::VoteNotPersisted) {
            start.election.voted = None;
        }

        let mut settings = settings(index, count);
        settings.observer.directory = node.directory;
        node.member = Member::new(settings, start, &summary, now, seed);
        node.committed = committed.0;
        let incarnation = node.incarnation;
        self.schedule(0, Scheduled::Wake(index, incarnation));
    }

    fn kill(&mut self, index: usize, is_power_cut: bool) {
        let node = &mut self.nodes[index];
        node.is_up = false;
        node.incarnation += 1;
        if is_power_cut {
            node.log = node.durable.clone();
        } else {
            node.durable = node.log.clone();
        }
        self.callers.retain(|(owner, _), _| *owner != index);
    }

    /// Wipes the node's disk but keeps its node ID, provided that the other voters form a majority with
    /// non-empty logs.
    fn lose_disk(&mut self, index: usize) {
        if !self.has_majority_without(index) {
            return;
        }
        let node = &mut self.nodes[index];
        node.log = Log::default();
        node.durable = Log::default();
        node.election = ElectionState { epoch: LeaderEpoch(0), leader: None, voted: None };
        node.has_joined = false;
        self.sequence += 1;
        node.directory = DirectoryId(Uuid(1_000 + u128::from(self.sequence)));
    }

    fn inject_fault(&mut self) {
        let count = self.nodes.len();
        let index = self.rng.below(count as u64) as usize;
        match self.rng.below(14) {
            0 if self.nodes[index].is_up => {
                let is_power_cut = self.rng.below(2) == 0;
                self.kill(index, is_power_cut);
            }
            1..=3 if !self.nodes[index].is_up => {
                if self.rng.below(4) == 0 {
                    self.lose_disk(index);
                }
                self.start(index);
            }
            4 => self.broken_links.push((index, self.rng.below(count as u64) as usize)),
            5 => {
                let other = self.rng.below(count as u64) as usize;
                self.broken_links.extend([(index, other), (other, index)]);
            }
            6..=7 => self.broken_links.clear(),
            8 => self.nodes[index].paused_until = self.now + self.rng.below(10_000),
            9 => self.snapshot(index),
            10 if self.nodes[index].is_up && self.rng.below(4) == 0 => self.handle(index, Event::Resign),
            11 | 12 => self.change_voters(index),
            _ => {}
        }
    }

    /// Writes a snapshot of the records that the node knows to be committed. It replaces the log up to that
    /// offset.
    fn snapshot(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        if node.is_up && node.committed > node.log.start() {
            let epoch = LeaderEpoch(node.log.records[node.committed as usize - 1].epoch);
            let id = CheckpointId { end_offset: Offset(node.committed), epoch };
            node.log.snapshot = Some(id);
            if node.durable.end() < node.committed {
                node.durable = node.log.clone();
            }
            node.durable.snapshot = Some(id);
        }
    }

    fn check(&mut self, index: usize) {
        self.nodes[index].member.assert_invariants(&self.summary(index));

        let node = &mut self.nodes[index];
        let committed = node.member.committed().0;
        assert!(committed >= node.committed, "the committed offset decreased");
        node.committed = committed;

        let own = &node.log.records[..committed as usize];
        let known = own.len().min(self.committed.len());
        assert_eq!(own[..known], self.committed[..known], "node {index} has different committed records");

        if own.len() > known {
            self.committed = own.to_vec();
            // A voter whose disk is lost counts as having stored the records.
            let holds = |voter: &&Voter| {
                self.disk_of(voter).is_none_or(|node| node.durable.records.starts_with(&self.committed))
            };
            let voters = self.summary(index).voters.all;
            let holders = voters.iter().filter(holds).count();
            assert!(
                holders > voters.len() / 2,
                "only {holders} of {} voters store the committed records",
                voters.len()
            );
        }
    }

    fn step(&mut self) {
        let Some(((time, _), event)) = self.events.pop_first() else {
            self.now += 100;
            return;
        };
        self.now = time;

        let (index, incarnation) = match &event {
            Scheduled::Wake(index, incarnation)
            | Scheduled::Flushed(index, incarnation, _)
            | Scheduled::RequestCompletes(index, incarnation, ..) => (*index, Some(*incarnation)),
            Scheduled::RequestArrives(index, _) => (*index, None),
        };

        let node = &self.nodes[index];
        if !node.is_up || incarnation.is_some_and(|incarnation| incarnation != node.incarnation) {
            return;
        }
        if node.paused_until > self.now {
            let after_ms = node.paused_until - self.now;
            return self.schedule(after_ms, event);
        }

        match event {
            Scheduled::Wake(..) => {
                // A timer that was set before the latest deadline is stale.
                if self.nodes[index].member.deadline().0 <= self.now {
                    self.handle(index, Event::Woken);
                }
            }
            Scheduled::Flushed(_, _, length) => {
                let node = &mut self.nodes[index];
                if node.log.records.len() >= length && node.durable.records.len() < length {
                    node.durable.records = node.log.records[..length].to_vec();
                    node.durable.snapshot = node.log.snapshot;
                }
                self.handle(index, Event::Woken);
            }
            Scheduled::RequestArrives(_, Envelope { from, incarnation, request_id, request }) => {
                self.sequence += 1;
                let caller = CallerId(self.sequence);
                self.callers.insert((index, caller), (from, incarnation, request_id));
                self.handle(index, Event::RequestReceived(caller, request));
            }
            Scheduled::RequestCompletes(_, _, request_id, response) => {
                self.handle(index, Event::RequestCompleted(request_id, response));
            }
        }
    }

    /// Makes each running leader append a record.
    fn propose(&mut self) {
        for index in 0..self.nodes.len() {
            let node = &self.nodes[index];
            if node.is_up
                && node.paused_until <= self.now
                && let Some(epoch) = node.member.leading_epoch()
            {
                self.append(index, epoch);
                self.handle(index, Event::Woken);
            }
        }
    }

    fn run(&mut self, until: u64, mut on_tick: impl FnMut(&mut Self)) {
        let mut next = self.now;
        while self.now < until {
            if self.now >= next {
                on_tick(self);
                next = self.now + 1 + self.rng.below(400);
            }
            self.step();
        }
    }
}

/// Checks for responses that Klamm's nodes tolerate but that would shut a Kafka node down. The nodes report
/// all other invalid responses themselves.
fn check_response(response: &Response) {
    match response {
        Response::Reply(reply) => assert_ne!(reply.error, ErrorCode::InvalidRequest),
        Response::Follow(FollowerResponse::Fetch(response)) => {
            let partition = &response.responses[0].partitions[0];
            let has_leader = partition.current_leader.leader_id >= 0;
            assert!(has_leader || partition.error_code != 0, "a successful response has no leader");
            assert_eq!(
                has_leader,
                !response.node_endpoints.is_empty(),
                "a leader must come with its endpoint"
            );
        }
        Response::Follow(FollowerResponse::FetchSnapshot(_)) => {}
    }
}

fn run(seed: u64, bug: Option<InjectedBug>) {
    let mut sim = Simulation::new(seed, bug);
    sim.run(FAULTS_MS, |sim| {
        sim.inject_fault();
        sim.propose();
    });

    sim.broken_links.clear();
    sim.is_quiet = true;
    for index in 0..sim.nodes.len() {
        sim.nodes[index].paused_until = 0;
        if !sim.nodes[index].is_up {
            sim.start(index);
        }
    }
    let until = sim.now + QUIET_MS;
    sim.run(until, |_| {});

    let epoch = sim.nodes[0].member.leader().0;
    for (index, node) in sim.nodes.iter().enumerate() {
        let (known, leader) = node.member.leader();
        assert_eq!(known, epoch, "node {index} is in a different epoch");
        assert!(leader.is_some(), "node {index} knows no leader");
        assert_eq!(node.committed, node.log.end(), "node {index} has not caught up");
        assert_eq!(node.committed as usize, sim.committed.len(), "node {index} has not caught up");
    }
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn each_epoch_has_one_leader_and_committed_records_survive() {
    for seed in klamm_long_runs::seeds(0..100) {
        run(seed, None);
    }
}

#[test]
#[ignore = "slow"]
fn simulation_detects_each_injected_bug() {
    use InjectedBug::{CountsBeforeFlush, EmptyDiskVotes, OverlappingVoterChanges, VoteNotPersisted};
    for bug in [VoteNotPersisted, CountsBeforeFlush, OverlappingVoterChanges, EmptyDiskVotes] {
        let detected = (0..5_000).find(|seed| std::panic::catch_unwind(|| run(*seed, Some(bug))).is_err());
        println!("{bug:?}: seed {detected:?}");
        assert!(detected.is_some(), "{bug:?} was not detected");
    }
}
