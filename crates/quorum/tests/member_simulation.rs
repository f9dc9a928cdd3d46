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
//! `KLAMM_QUORUM_SEEDS` sets the number of seeds (default 400).

mod voters;

use std::collections::BTreeMap;

use klamm_cluster::metadata_log::checkpoint::CheckpointId;
use klamm_cluster::metadata_log::control::{ControlRecord, Voter};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{DirectoryId, LeaderEpoch, NodeId, Offset, Uuid};
use klamm_protocol::time::MonoMs;
use klamm_quorum::log_facts::{LogFacts, Voters};
use klamm_quorum::member::{
    Action, AskerId, Election, Event, Lost, Member, MemberSettings, QuestionId, Request, Response, Start,
};
use klamm_quorum::observer::{Address, Answer, ObserverSettings, Unfit};

use crate::controllers::{Log, Record, snapshot_file};
use crate::observer_simulation::Random;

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
    election: Election,
    has_joined: bool,
    directory: DirectoryId,
    download: Vec<u8>,
    /// Increases with each restart. Events for an earlier incarnation are dropped.
    life: u64,
    is_up: bool,
    /// The node is paused until this time.
    stands_until: u64,
    committed: i64,
}

/// A scheduled event and the node that it is for.
enum Due {
    /// The node wakes up.
    Wake(usize, u64),
    /// The node's log is flushed up to this length.
    Flushed(usize, u64, usize),
    Arrives(usize, Envelope),
    Answered(usize, u64, QuestionId, Result<Response, Lost>),
}

/// A request in transit, with what is needed to route its response.
struct Envelope {
    from: usize,
    life: u64,
    question: QuestionId,
    request: Request,
}

/// A bug that is injected on purpose, to check that the simulation detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sabotage {
    /// A restart loses the vote.
    VoteNotPersisted,
    /// A leader counts its own log before it is flushed.
    CountsBeforeFlush,
    /// The voter set changes while the previous change is uncommitted.
    ChangesAtOnce,
    /// A node with an empty disk votes without restrictions.
    EmptyDiskVotes,
}

struct World {
    nodes: Vec<Node>,
    /// The voter set that applies before any voters record.
    first_voters: Voters,
    /// The voter set of each voters record, keyed by the record's value.
    voter_records: BTreeMap<u64, Vec<Voter>>,
    sabotage: Option<Sabotage>,
    now: u64,
    agenda: BTreeMap<(u64, u64), Due>,
    sequence: u64,
    random: Random,
    /// For each request that a node has not responded to yet, where the response goes.
    askers: BTreeMap<(usize, AskerId), (usize, u64, QuestionId)>,
    /// The broken links, as pairs of sender and receiver.
    cut: Vec<(usize, usize)>,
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

impl World {
    fn new(seed: u64, sabotage: Option<Sabotage>) -> Self {
        let mut random = Random(seed);
        let voters = 1 + random.below(5);
        // Some nodes only observe, as brokers do.
        let count = voters + random.below(3);
        let first_voters = voters::first(voters, random.below(2) == 0);
        let election = Election { epoch: LeaderEpoch(0), leader: None, voted: None };
        let start = Start { election, committed: Offset(0), has_joined: false };
        let facts = LogFacts::default();
        let node = |index| Node {
            member: Member::new(settings(index, count), start, &facts, MonoMs(0), seed + index as u64),
            log: Log::default(),
            durable: Log::default(),
            election,
            directory: settings(index, 0).observer.directory,
            has_joined: false,
            download: Vec::new(),
            life: 0,
            is_up: true,
            stands_until: 0,
            committed: 0,
        };
        let mut world = Self {
            nodes: (0..count).map(node).collect(),
            first_voters,
            voter_records: BTreeMap::new(),
            sabotage,
            now: 0,
            agenda: BTreeMap::new(),
            sequence: 0,
            random,
            askers: BTreeMap::new(),
            cut: Vec::new(),
            is_quiet: false,
            leaders: BTreeMap::new(),
            committed: Vec::new(),
            next_value: 0,
        };
        (0..count).for_each(|index| world.plan(0, Due::Wake(index, 0)));
        world
    }

    fn plan(&mut self, after_ms: u64, due: Due) {
        self.sequence += 1;
        self.agenda.insert((self.now + after_ms, self.sequence), due);
    }

    fn facts(&self, index: usize) -> LogFacts {
        let node = &self.nodes[index];
        let (mut voters, earlier_voters) = self.voters_of(&node.log.records);
        let mut durable_end = Offset(node.durable.end());
        match self.sabotage {
            Some(Sabotage::CountsBeforeFlush) => durable_end = Offset(node.log.end()),
            Some(Sabotage::ChangesAtOnce) => voters.end = voters.end.and(Some(Offset(0))),
            _ => {}
        }
        LogFacts { voters, earlier_voters, durable_end, ..node.log.facts() }
    }

    /// Passes an event to a node and performs the resulting actions.
    fn handle(&mut self, index: usize, event: Event) {
        let mut event = Some(event);
        while let Some(next) = event.take() {
            let facts = self.facts(index);
            let actions = self.nodes[index].member.handle(MonoMs(self.now), &facts, next);
            for action in actions {
                if matches!(action, Action::Change(_) | Action::Lead(..) | Action::Write(..)) {
                    event = Some(Event::Woken);
                }
                self.act(index, action);
            }
            self.check(index);
        }
        let node = &self.nodes[index];
        let life = node.life;
        let wait_ms = node.member.deadline().0.saturating_sub(self.now);
        if wait_ms < 1 << 40 {
            self.plan(wait_ms.max(1), Due::Wake(index, life));
        }
    }

    fn act(&mut self, index: usize, action: Action) {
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
            Action::Change(change) => {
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
            Action::AnswerChange(..) => {}
            Action::Ask(question, whom, request) => {
                let envelope = Envelope { from: index, life: node.life, question, request };
                let to =
                    (0..self.nodes.len()).find(|to| address(*to) == whom).expect("the address of a node");
                assert_ne!(to, index, "the node sent a request to itself");
                self.send(index, to, envelope);
            }
            Action::Answer(asker, response) => self.answer(index, asker, response),
            Action::AnswerRecords(asker, mut response, from, bytes_max) => {
                let records = node.log.region(from.0, bytes_max);
                response.responses[0].partitions[0].records = Some(records.into());
                self.answer(index, asker, Response::Follow(Answer::Fetch(response)));
            }
            Action::AnswerSnapshot(asker, mut response, bytes_max) => {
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
                self.answer(index, asker, Response::Follow(Answer::FetchSnapshot(response)));
            }
            // A late response about a lost disk can reach a node that has since truncated the record that
            // listed that disk.
            Action::Tell(_, Unfit::OtherVoter) if !self.voter_records.is_empty() => {}
            Action::Tell(_, unfit) => panic!("node {index} received an invalid response: {unfit}"),
        }
    }

    /// Appends a record to the leader's log and schedules its flush.
    fn append(&mut self, index: usize, epoch: LeaderEpoch) {
        self.next_value += 1;
        let node = &mut self.nodes[index];
        node.log.records.push(Record { epoch: epoch.0, value: self.next_value });
        let life = node.life;
        let length = node.log.records.len();
        let slow = if self.random.below(50) == 0 { 3_000 } else { 3 };
        let after_ms = self.random.below(slow) as u64;
        self.plan(after_ms, Due::Flushed(index, life, length));
    }

    fn append_control(&mut self, index: usize, epoch: LeaderEpoch, mut records: Vec<ControlRecord>) {
        self.append(index, epoch);
        if let Some(ControlRecord::KraftVoters(voters)) = records.pop() {
            self.voter_records.insert(self.next_value, voters);
        }
    }

    fn delay(&mut self) -> u64 {
        match self.random.below(if self.is_quiet { 30 } else { 40 }) {
            0..30 => self.random.below(4) as u64,
            30..39 => self.random.below(100) as u64,
            _ => self.random.below(5_000) as u64,
        }
    }

    fn send(&mut self, from: usize, to: usize, envelope: Envelope) {
        let life = envelope.life;
        let question = envelope.question;
        if self.nodes[to].is_up && !self.cut.contains(&(from, to)) {
            let delay = self.delay();
            self.plan(delay, Due::Arrives(to, envelope));
            self.plan(REQUEST_MS_MAX, Due::Answered(from, life, question, Err(Lost::Silent)));
        } else {
            let (after_ms, lost) = match self.nodes[to].is_up {
                true => (REQUEST_MS_MAX, Lost::Silent),
                false => (1, Lost::Refused),
            };
            self.plan(after_ms, Due::Answered(from, life, question, Err(lost)));
        }
    }

    fn answer(&mut self, index: usize, asker: AskerId, response: Response) {
        let (to, life, question) =
            self.askers.remove(&(index, asker)).expect("each request gets only one response");
        check_answer(&response);
        if !self.cut.contains(&(index, to)) {
            let delay = self.delay();
            self.plan(delay, Due::Answered(to, life, question, Ok(response)));
        }
    }

    fn start(&mut self, index: usize) {
        let count = self.nodes.len();
        let facts = self.facts(index);
        let now = MonoMs(self.now);
        let node = &mut self.nodes[index];
        node.is_up = true;
        node.download.clear();
        // After a restart, only the records in the snapshot are known to be committed.
        let committed = Offset(node.log.start());
        let seed = self.random.below(1 << 30) as u64;
        let mut start = Start { election: node.election, committed, has_joined: node.has_joined };
        start.has_joined |= self.sabotage == Some(Sabotage::EmptyDiskVotes);
        if self.sabotage == Some(Sabotage::VoteNotPersisted) {
            start.election.voted = None;
        }
        let mut settings = settings(index, count);
        settings.observer.directory = node.directory;
        node.member = Member::new(settings, start, &facts, now, seed);
        node.committed = committed.0;
        let life = node.life;
        self.plan(0, Due::Wake(index, life));
    }

    fn kill(&mut self, index: usize, is_power_cut: bool) {
        let node = &mut self.nodes[index];
        node.is_up = false;
        node.life += 1;
        if is_power_cut {
            node.log = node.durable.clone();
        } else {
            node.durable = node.log.clone();
        }
        self.askers.retain(|(of, _), _| *of != index);
    }

    /// Wipes the node's disk but keeps its node id, provided that the other voters form a majority with
    /// non-empty logs.
    fn lose_disk(&mut self, index: usize) {
        if !self.can_do_without(index) {
            return;
        }
        let node = &mut self.nodes[index];
        node.log = Log::default();
        node.durable = Log::default();
        node.election = Election { epoch: LeaderEpoch(0), leader: None, voted: None };
        node.has_joined = false;
        self.sequence += 1;
        node.directory = DirectoryId(Uuid(1_000 + u128::from(self.sequence)));
    }

    fn disturb(&mut self) {
        let count = self.nodes.len();
        let index = self.random.below(count);
        match self.random.below(14) {
            0 if self.nodes[index].is_up => {
                let is_power_cut = self.random.below(2) == 0;
                self.kill(index, is_power_cut);
            }
            1..=3 if !self.nodes[index].is_up => {
                if self.random.below(4) == 0 {
                    self.lose_disk(index);
                }
                self.start(index);
            }
            4 => self.cut.push((index, self.random.below(count))),
            5 => {
                let other = self.random.below(count);
                self.cut.extend([(index, other), (other, index)]);
            }
            6..=7 => self.cut.clear(),
            8 => self.nodes[index].stands_until = self.now + self.random.below(10_000) as u64,
            9 => self.snapshot(index),
            10 if self.nodes[index].is_up && self.random.below(4) == 0 => self.handle(index, Event::Resign),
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
            let voters = self.facts(index).voters.all;
            let holders = voters.iter().filter(holds).count();
            assert!(
                holders > voters.len() / 2,
                "only {holders} of {} voters store the committed records",
                voters.len()
            );
        }
    }

    fn step(&mut self) {
        let Some(((at, _), due)) = self.agenda.pop_first() else {
            self.now += 100;
            return;
        };
        self.now = at;
        let (index, life) = match &due {
            Due::Wake(index, life) | Due::Flushed(index, life, _) | Due::Answered(index, life, ..) => {
                (*index, Some(*life))
            }
            Due::Arrives(index, _) => (*index, None),
        };
        let node = &self.nodes[index];
        if !node.is_up || life.is_some_and(|life| life != node.life) {
            return;
        }
        if node.stands_until > self.now {
            let after_ms = node.stands_until - self.now;
            return self.plan(after_ms, due);
        }
        match due {
            Due::Wake(..) => {
                // A timer that was set before the latest deadline is stale.
                if self.nodes[index].member.deadline().0 <= self.now {
                    self.handle(index, Event::Woken);
                }
            }
            Due::Flushed(_, _, length) => {
                let node = &mut self.nodes[index];
                if node.log.records.len() >= length && node.durable.records.len() < length {
                    node.durable.records = node.log.records[..length].to_vec();
                    node.durable.snapshot = node.log.snapshot;
                }
                self.handle(index, Event::Woken);
            }
            Due::Arrives(_, Envelope { from, life, question, request }) => {
                self.sequence += 1;
                let asker = AskerId(self.sequence);
                self.askers.insert((index, asker), (from, life, question));
                self.handle(index, Event::Asked(asker, request));
            }
            Due::Answered(_, _, question, response) => {
                self.handle(index, Event::Answered(question, response));
            }
        }
    }

    /// Makes each running leader append a record.
    fn propose(&mut self) {
        for index in 0..self.nodes.len() {
            let node = &self.nodes[index];
            if node.is_up
                && node.stands_until <= self.now
                && let Some(epoch) = node.member.leads()
            {
                self.append(index, epoch);
                self.handle(index, Event::Woken);
            }
        }
    }

    fn run(&mut self, until: u64, mut each: impl FnMut(&mut Self)) {
        let mut next = self.now;
        while self.now < until {
            if self.now >= next {
                each(self);
                next = self.now + 1 + self.random.below(400) as u64;
            }
            self.step();
        }
    }
}

/// Checks for responses that Klamm's nodes tolerate but that would shut a Kafka node down. The nodes report
/// all other invalid responses themselves.
fn check_answer(response: &Response) {
    match response {
        Response::Reply(reply) => assert_ne!(reply.error, ErrorCode::InvalidRequest),
        Response::Follow(Answer::Fetch(response)) => {
            let partition = &response.responses[0].partitions[0];
            let has_leader = partition.current_leader.leader_id >= 0;
            assert!(has_leader || partition.error_code != 0, "a successful response has no leader");
            assert_eq!(
                has_leader,
                !response.node_endpoints.is_empty(),
                "a leader must come with its endpoint"
            );
        }
        Response::Follow(Answer::FetchSnapshot(_)) => {}
    }
}

fn run(seed: u64, sabotage: Option<Sabotage>) {
    let mut world = World::new(seed, sabotage);
    world.run(FAULTS_MS, |world| {
        world.disturb();
        world.propose();
    });
    world.cut.clear();
    world.is_quiet = true;
    for index in 0..world.nodes.len() {
        world.nodes[index].stands_until = 0;
        if !world.nodes[index].is_up {
            world.start(index);
        }
    }
    let until = world.now + QUIET_MS;
    world.run(until, |_| {});
    let epoch = world.nodes[0].member.leader().0;
    for (index, node) in world.nodes.iter().enumerate() {
        let (known, leader) = node.member.leader();
        assert_eq!(known, epoch, "node {index} is in a different epoch");
        assert!(leader.is_some(), "node {index} knows no leader");
        assert_eq!(node.committed, node.log.end(), "node {index} has not caught up");
        assert_eq!(node.committed as usize, world.committed.len(), "node {index} has not caught up");
    }
}

#[test]
fn each_epoch_has_one_leader_and_committed_records_survive() {
    let asked = std::env::var("KLAMM_QUORUM_SEEDS").ok().and_then(|seeds| seeds.parse().ok());
    let first = std::env::var("KLAMM_QUORUM_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(0);
    for seed in first..first + asked.unwrap_or(400) {
        let result = std::panic::catch_unwind(|| run(seed, None));
        assert!(result.is_ok(), "seed {seed}");
    }
}

#[test]
fn simulation_detects_each_injected_bug() {
    use Sabotage::{ChangesAtOnce, CountsBeforeFlush, EmptyDiskVotes, VoteNotPersisted};
    for sabotage in [VoteNotPersisted, CountsBeforeFlush, ChangesAtOnce, EmptyDiskVotes] {
        let noticed =
            (0..5_000).find(|seed| std::panic::catch_unwind(|| run(*seed, Some(sabotage))).is_err());
        println!("{sabotage:?}: seed {noticed:?}");
        assert!(noticed.is_some(), "{sabotage:?} was not detected");
    }
}
