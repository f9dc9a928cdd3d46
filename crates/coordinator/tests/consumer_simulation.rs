//! A simulation of a consumer group in virtual time. Members join, consume, pause, vanish and restart.
//! Responses are lost, topics gain partitions, the clock is adjusted, and the coordinator crashes or fails to
//! write.
//!
//! The test checks that:
//! - no partition has two owners, and a current member never consumes a partition that it does not own;
//! - a committed offset is never lost and never decreases;
//! - once the faults stop, every subscribed partition is consumed by exactly one member;
//! - after that, heartbeats change nothing.

use std::collections::{BTreeMap, BTreeSet};

use crate::consumer_client::{self, describe, error_of, heartbeat, text};
use crate::world::{CLOCK_OFFSETS_MS, World};
use klamm_coordinator::group::{GroupCommand, GroupReply};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::TopicId;
use klamm_protocol::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, RequestTopicPartitions,
};
use klamm_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use klamm_protocol::messages::offset_fetch::{OffsetFetchRequestGroup, OffsetFetchRequestTopics};
use proptest::prelude::*;

const TOPICS: [&str; 3] = ["t0", "t1", "t2"];
const HEARTBEAT_MS: u64 = 5_000;
/// Enough rounds for the group to settle: a session expires after nine heartbeats, and a revocation times out
/// after a minute.
const QUIET_ROUNDS: usize = 40;

/// A partition, as `(topic index, partition index)`.
type Partition = (usize, i32);

#[derive(Clone, Debug)]
enum Op {
    Join {
        is_static: bool,
        has_regex: bool,
        topic_count: usize,
    },
    Heartbeat {
        index: usize,
        reports_owned: bool,
        is_lost: bool,
    },
    Work {
        index: usize,
    },
    Pause {
        index: usize,
    },
    Resume {
        index: usize,
    },
    Vanish {
        index: usize,
    },
    Leave {
        index: usize,
    },
    /// A static member leaves temporarily, and a new process starts with its instance ID.
    Restart {
        index: usize,
        /// The new process also reuses the member ID.
        keeps_id: bool,
        /// The new process dies after one heartbeat.
        dies: bool,
    },
    Resubscribe {
        index: usize,
        topic_count: usize,
    },
    Grow {
        topic: usize,
    },
    Wait {
        ms: u64,
    },
    Crash {
        is_compacted: bool,
    },
    /// The log rejects this many of the next appends.
    RejectAppends {
        times: u32,
    },
    /// Sets the wall clock to this offset from the true time.
    SetClock {
        ms: i64,
    },
}

fn op() -> impl Strategy<Value = Op> {
    let index = 0..8_usize;
    let topic_count = 1..=TOPICS.len();
    prop_oneof![
        3 => (any::<bool>(), prop::bool::weighted(0.2), topic_count.clone()).prop_map(
            |(is_static, has_regex, topic_count)| Op::Join { is_static, has_regex, topic_count }
        ),
        16 => (index.clone(), any::<bool>(), prop::bool::weighted(0.15))
            .prop_map(|(index, reports_owned, is_lost)| Op::Heartbeat { index, reports_owned, is_lost }),
        6 => index.clone().prop_map(|index| Op::Work { index }),
        1 => index.clone().prop_map(|index| Op::Pause { index }),
        1 => index.clone().prop_map(|index| Op::Resume { index }),
        1 => index.clone().prop_map(|index| Op::Vanish { index }),
        1 => index.clone().prop_map(|index| Op::Leave { index }),
        2 => (index.clone(), any::<bool>(), prop::bool::weighted(0.3))
            .prop_map(|(index, keeps_id, dies)| Op::Restart { index, keeps_id, dies }),
        1 => (index, topic_count).prop_map(|(index, topic_count)| Op::Resubscribe { index, topic_count }),
        1 => (0..TOPICS.len()).prop_map(|topic| Op::Grow { topic }),
        4 => (0..20_000_u64).prop_map(|ms| Op::Wait { ms }),
        1 => any::<bool>().prop_map(|is_compacted| Op::Crash { is_compacted }),
        2 => (1..4_u32).prop_map(|times| Op::RejectAppends { times }),
        1 => prop::sample::select(&CLOCK_OFFSETS_MS[..]).prop_map(|ms| Op::SetClock { ms }),
    ]
}

/// A process that runs one consumer.
#[derive(Debug)]
struct Process {
    id: String,
    instance_id: Option<String>,
    /// The member epoch, which is 0 while the process has to join.
    epoch: i32,
    has_regex: bool,
    topic_count: usize,
    /// The partitions that it consumes, with their positions.
    owned: BTreeMap<Partition, i64>,
    /// The assignment that it has received and will apply before its next step.
    assigned: Option<BTreeSet<Partition>>,
    /// Whether it must send all fields, because it does not know the coordinator's state.
    needs_full_request: bool,
    is_paused: bool,
}

struct Simulation {
    world: World,
    topics: Vec<TopicId>,
    partition_counts: Vec<i32>,
    processes: Vec<Process>,
    committed: BTreeMap<Partition, i64>,
    started_count: usize,
}

impl Simulation {
    fn new(interval_ms: &str) -> Self {
        let mut world = World::with_configs(&[
            ("group.consumer.assignment.interval.ms", interval_ms),
            ("offsets.retention.check.interval.ms", "10000"),
        ]);
        let topics = TOPICS.iter().map(|name| world.create_topic(name, 2)).collect();
        Self {
            world,
            topics,
            partition_counts: vec![2; TOPICS.len()],
            processes: Vec::new(),
            committed: BTreeMap::new(),
            started_count: 0,
        }
    }

    fn step(&mut self, op: &Op) {
        let count = self.processes.len();
        let pick = |index: usize| (count > 0).then(|| index % count);

        match *op {
            Op::Join { is_static, has_regex, topic_count } => {
                if count < 8 {
                    let instance_id = is_static.then(|| format!("i{}", self.started_count));
                    self.start(instance_id, has_regex, topic_count);
                }
            }
            Op::Heartbeat { index, reports_owned, is_lost } => {
                if let Some(index) = pick(index).filter(|index| !self.processes[*index].is_paused) {
                    self.send_heartbeat(index, reports_owned, is_lost);
                }
            }
            Op::Work { index } => {
                if let Some(index) = pick(index) {
                    self.work(index);
                }
            }
            Op::Pause { index } => {
                if let Some(index) = pick(index) {
                    self.processes[index].is_paused = true;
                }
            }
            Op::Resume { index } => {
                if let Some(index) = pick(index) {
                    self.processes[index].is_paused = false;
                }
            }
            Op::Vanish { index } => {
                if let Some(index) = pick(index) {
                    self.processes.remove(index);
                }
            }
            Op::Leave { index } => {
                if let Some(index) = pick(index) {
                    let process = self.processes.remove(index);
                    self.send_leave(&process, -1);
                }
            }
            Op::Restart { index, keeps_id, dies } => {
                if let Some(index) = pick(index).filter(|index| self.processes[*index].instance_id.is_some())
                {
                    self.restart(index, keeps_id, dies);
                }
            }
            Op::Resubscribe { index, topic_count } => {
                if let Some(index) = pick(index) {
                    let process = &mut self.processes[index];
                    process.topic_count = topic_count;
                    process.needs_full_request = true;
                }
            }
            Op::Grow { topic } => {
                self.partition_counts[topic] += 1;
                self.world.create_topic(TOPICS[topic], self.partition_counts[topic]);
            }
            Op::Wait { ms } => self.world.advance(ms),
            Op::RejectAppends { times } => self.world.rejections_left = times,
            Op::SetClock { ms } => self.world.set_clock(ms),
            Op::Crash { is_compacted } => self.crash(is_compacted),
        }

        // Fire the timers that are already due.
        self.world.advance(0);
        self.check();
        self.world.take_transcript();
    }

    /// Replaces a static member's process. If the new process `dies`, it does so after its first heartbeat.
    fn restart(&mut self, index: usize, keeps_id: bool, dies: bool) {
        let process = self.processes.remove(index);
        self.send_leave(&process, -2);
        self.start(process.instance_id, process.has_regex, process.topic_count);

        let last = self.processes.len() - 1;
        if keeps_id {
            self.processes[last].id = process.id;
        }
        if dies {
            self.send_heartbeat(last, false, false);
            self.processes.truncate(last);
        }
    }

    fn crash(&mut self, is_compacted: bool) {
        // A reloaded coordinator cannot distinguish a clock that is ahead from a month of downtime.
        self.world.clock_ms = self.world.clock_ms.min(0);
        if is_compacted {
            self.world.compact();
        }

        let before = describe(&mut self.world);
        self.world.crash();
        assert_eq!(describe(&mut self.world), before, "the replayed state must match the live state");
    }

    fn start(&mut self, instance_id: Option<String>, has_regex: bool, topic_count: usize) {
        self.started_count += 1;
        self.processes.push(Process {
            id: format!("m{}", self.started_count),
            instance_id,
            epoch: 0,
            has_regex,
            topic_count,
            owned: BTreeMap::new(),
            assigned: None,
            needs_full_request: true,
            is_paused: false,
        });
    }

    /// Sends one heartbeat and applies the response, unless it is lost.
    fn send_heartbeat(&mut self, index: usize, reports_owned: bool, is_lost: bool) {
        self.reconcile(index);

        let process = &self.processes[index];
        let is_full_request = process.needs_full_request || process.epoch == 0;
        let mut request = heartbeat(&process.id, process.epoch);
        request.instance_id = process.instance_id.as_deref().map(text);
        if is_full_request || reports_owned {
            request.topic_partitions = Some(self.to_request_partitions(process.owned.keys()));
        }
        if is_full_request {
            request.rebalance_timeout_ms = 60_000;
            request.subscribed_topic_names = Some(Vec::new());
            request.subscribed_topic_regex = Some(text(""));
            if process.has_regex {
                request.subscribed_topic_regex = Some(text("t[0-9]"));
            } else {
                let names = TOPICS[..process.topic_count].iter().map(|name| text(name));
                request.subscribed_topic_names = Some(names.collect());
            }
        }

        let response = self.send(request);
        let assigned = response.assignment.as_ref().map(|assignment| {
            let topics = assignment.topic_partitions.iter();
            topics
                .flat_map(|topic| {
                    let index = self.topics.iter().position(|id| id.0 == topic.topic_id).unwrap();
                    topic.partitions.iter().map(move |partition| (index, *partition))
                })
                .collect()
        });

        let process = &mut self.processes[index];
        if is_lost {
            process.needs_full_request = true;
            return;
        }
        match error_of(&response).0 {
            ErrorCode::None => {
                process.epoch = response.member_epoch;
                process.needs_full_request = false;
                process.assigned = assigned.or(process.assigned.take());
            }
            ErrorCode::FencedMemberEpoch | ErrorCode::UnknownMemberId | ErrorCode::GroupIdNotFound => {
                process.epoch = 0;
                process.owned.clear();
                process.assigned = None;
            }
            ErrorCode::FencedInstanceId => {
                self.processes.remove(index);
            }
            // The instance ID is still in use, so the process retries.
            ErrorCode::UnreleasedInstanceId => {}
            // The process retries with a full request.
            ErrorCode::NotCoordinator => process.needs_full_request = true,
            other => panic!("{other}"),
        }
    }

    /// Commits and revokes the partitions that are no longer assigned, and then starts on the new ones.
    fn reconcile(&mut self, index: usize) {
        let Some(assigned) = self.processes[index].assigned.take() else { return };
        self.commit(index);
        let owned = &self.processes[index].owned;
        let added: Vec<Partition> =
            assigned.iter().filter(|partition| !owned.contains_key(partition)).copied().collect();
        let positions: Vec<i64> = added.iter().map(|partition| self.fetch(*partition)).collect();
        let owned = &mut self.processes[index].owned;
        owned.retain(|partition, _| assigned.contains(partition));
        owned.extend(added.into_iter().zip(positions));
    }

    /// Consumes one record from each partition and commits.
    fn work(&mut self, index: usize) {
        if !self.processes[index].is_paused {
            self.reconcile(index);
        }
        for position in self.processes[index].owned.values_mut() {
            *position += 1;
        }
        self.commit(index);
    }

    fn commit(&mut self, index: usize) {
        let process = &self.processes[index];
        let id = process.id.clone();
        let instance_id = process.instance_id.clone();
        let epoch = process.epoch;

        for ((topic, partition), position) in process.owned.clone() {
            let committed = OffsetCommitRequestPartition {
                partition_index: partition,
                committed_offset: position,
                ..Default::default()
            };
            let request = OffsetCommitRequest {
                group_id: text("g"),
                member_id: text(&id),
                group_instance_id: instance_id.as_deref().map(text),
                generation_id_or_member_epoch: epoch,
                topics: vec![OffsetCommitRequestTopic {
                    name: text(TOPICS[topic]),
                    topic_id: self.topics[topic].0,
                    partitions: vec![committed],
                    ..Default::default()
                }],
                ..Default::default()
            };

            let GroupReply::OffsetCommit(response) =
                self.world.call(GroupCommand::OffsetCommit { request, version: 10 })
            else {
                panic!("expected an OffsetCommit response")
            };
            if response.topics[0].partitions[0].error_code == 0 {
                let before = self.committed.insert((topic, partition), position).unwrap_or(0);
                assert!(
                    before <= position,
                    "{id} moved {topic}-{partition} back from {before} to {position}"
                );
            }
        }
    }

    fn fetch(&mut self, (topic, partition): Partition) -> i64 {
        let group = OffsetFetchRequestGroup {
            group_id: text("g"),
            member_epoch: -1,
            topics: Some(vec![OffsetFetchRequestTopics {
                name: text(TOPICS[topic]),
                topic_id: self.topics[topic].0,
                partition_indexes: vec![partition],
                ..Default::default()
            }]),
            ..Default::default()
        };
        let GroupReply::OffsetFetch(group) =
            self.world.call(GroupCommand::OffsetFetch { group, require_stable: true })
        else {
            panic!("expected an OffsetFetch response")
        };
        let offset = group.topics[0].partitions[0].committed_offset.max(0);
        let committed = self.committed.get(&(topic, partition)).copied().unwrap_or(0);
        assert_eq!(offset, committed, "the offset of {topic}-{partition}");
        offset
    }

    fn send_leave(&mut self, process: &Process, epoch: i32) {
        let request = ConsumerGroupHeartbeatRequest {
            instance_id: process.instance_id.as_deref().map(text),
            ..heartbeat(&process.id, epoch)
        };
        self.send(request);
    }

    fn send(&mut self, request: ConsumerGroupHeartbeatRequest) -> ConsumerGroupHeartbeatResponse {
        consumer_client::send(&mut self.world, request)
    }

    fn to_request_partitions<'a>(
        &self,
        owned: impl Iterator<Item = &'a Partition>,
    ) -> Vec<RequestTopicPartitions> {
        let mut topics = BTreeMap::<usize, Vec<i32>>::new();
        for (topic, partition) in owned {
            topics.entry(*topic).or_default().push(*partition);
        }
        let wire = |(topic, partitions): (usize, _)| RequestTopicPartitions {
            topic_id: self.topics[topic].0,
            partitions,
        };
        topics.into_iter().map(wire).collect()
    }

    /// Returns each member's partitions according to the coordinator.
    fn held(&mut self) -> BTreeMap<String, BTreeSet<Partition>> {
        let members = describe(&mut self.world).members.into_iter();
        let held = members.map(|member| {
            let topics = member.assignment.topic_partitions.iter();
            let partitions = topics.flat_map(|topic| {
                let index = TOPICS.iter().position(|name| topic.topic_name == *name).unwrap();
                topic.partitions.iter().map(move |partition| (index, *partition))
            });
            (member.member_id.to_string(), partitions.collect())
        });
        held.collect()
    }

    fn check(&mut self) {
        let held = self.held();
        let mut holders = BTreeMap::new();
        for (member_id, partitions) in &held {
            for partition in partitions {
                let other = holders.insert(*partition, member_id);
                assert_eq!(other, None, "{partition:?} is held twice, also by {member_id}");
            }
        }
        for process in &self.processes {
            if let Some(held) = held.get(&process.id) {
                let is_held = |partition: &Partition| held.contains(partition);
                assert!(process.owned.keys().all(is_held), "{process:?} holds {held:?}");
            }
        }
    }

    /// Drops the paused processes, stops injecting faults and lets time pass.
    fn settle(&mut self) {
        self.processes.retain(|process| !process.is_paused);
        self.world.rejections_left = 0;
        for _ in 0..QUIET_ROUNDS {
            self.round();
        }
    }

    fn round(&mut self) {
        let mut index = 0;
        while index < self.processes.len() {
            let id = self.processes[index].id.clone();
            self.send_heartbeat(index, true, false);
            if self.processes.get(index).is_some_and(|process| process.id == id) {
                index += 1;
            }
        }
        self.world.advance(HEARTBEAT_MS);
        self.check();
        self.world.take_transcript();
    }

    fn check_settled(&mut self) {
        for (topic, count) in self.partition_counts.clone().into_iter().enumerate() {
            let reads = |process: &Process| process.has_regex || topic < process.topic_count;
            for partition in 0..count {
                let owners: Vec<&str> = self
                    .processes
                    .iter()
                    .filter(|process| process.owned.contains_key(&(topic, partition)))
                    .inspect(|process| assert!(reads(process), "{process:?} is not subscribed to the topic"))
                    .map(|process| &*process.id)
                    .collect();
                let expected = usize::from(self.processes.iter().any(reads));
                assert_eq!(owners.len(), expected, "{topic}-{partition} is read by {owners:?}");
            }
        }

        if self.started_count > 0 && describe(&mut self.world).error_code == 0 {
            let state = describe(&mut self.world).group_state;
            assert_eq!(state, if self.processes.is_empty() { "Empty" } else { "Stable" });
        }

        let log_len = self.world.log.len();
        self.round();
        self.round();
        assert_eq!(self.world.log.len(), log_len, "steady-state heartbeats must not write records");

        for partition in self.committed.keys().copied().collect::<Vec<_>>() {
            self.fetch(partition);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow: the quick tier runs one seed"]
    fn consumer_group_invariants_hold_under_faults(
        ops in prop::collection::vec(op(), 1..80),
        interval_ms in prop::sample::select(vec!["0", "1000"]),
    ) {
        let mut simulation = Simulation::new(interval_ms);
        for op in &ops {
            simulation.step(op);
        }
        simulation.settle();
        simulation.check_settled();
    }
}
