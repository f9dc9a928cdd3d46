//! A simulation of a group with both protocols in virtual time. Members of either protocol join, pause,
//! vanish and leave, and static ones restart with either protocol, so the group is repeatedly upgraded and
//! downgraded. The clock is adjusted, and the coordinator crashes.
//!
//! The test checks that:
//! - no two members of the group consume the same partition;
//! - a committed offset is never lost and never decreases;
//! - every waiting request gets a response;
//! - once the faults stop, every partition has exactly one owner.

use std::collections::{BTreeMap, BTreeSet};

use crate::classic_client::{member, text};
use crate::consumer_client::{self, error_of, heartbeat, join, with_instance_id};
use crate::world::{CLOCK_OFFSETS_MS, World};
use bytes::Bytes;
use klamm_coordinator::contract::ReplyKey;
use klamm_coordinator::group::{GroupCommand, GroupReply};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::TopicId;
use klamm_protocol::messages::consumer_group_heartbeat::RequestTopicPartitions;
use klamm_protocol::messages::consumer_protocol::{
    ConsumerProtocolAssignment, ConsumerProtocolAssignmentTopicPartition, ConsumerProtocolSubscription,
    ConsumerProtocolSubscriptionTopicPartition,
};
use klamm_protocol::messages::join_group::JoinGroupResponse;
use klamm_protocol::messages::offset_fetch::{OffsetFetchRequestGroup, OffsetFetchRequestTopics};
use klamm_protocol::messages::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment, SyncGroupResponse};
use klamm_protocol::wire::{decode_versioned, encode_versioned};
use proptest::prelude::*;

const PARTITION_COUNT: i32 = 4;
const HEARTBEAT_MS: u64 = 3_000;
/// Enough rounds for two consumer protocol sessions, one more session for each remaining rejected append, and
/// a one-minute rebalance. An expired member gets another session if its removal could not be written.
const QUIET_ROUNDS: usize = 100;

#[derive(Clone, Debug)]
enum Op {
    Start {
        is_classic: bool,
        is_static: bool,
    },
    /// A new process takes over the instance ID of a static one.
    Replace {
        index: usize,
        is_classic: bool,
    },
    Step {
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
        /// Whether the coordinator crashes before it receives any other request.
        crashes: bool,
    },
    Wait {
        ms: u64,
    },
    Crash,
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
    let index = 0..6_usize;
    prop_oneof![
        3 => any::<(bool, bool)>().prop_map(|(is_classic, is_static)| Op::Start { is_classic, is_static }),
        2 => (index.clone(), any::<bool>()).prop_map(|(index, is_classic)| Op::Replace { index, is_classic }),
        24 => index.clone().prop_map(|index| Op::Step { index }),
        1 => index.clone().prop_map(|index| Op::Pause { index }),
        1 => index.clone().prop_map(|index| Op::Resume { index }),
        1 => index.clone().prop_map(|index| Op::Vanish { index }),
        2 => (index, prop::bool::weighted(0.3)).prop_map(|(index, crashes)| Op::Leave { index, crashes }),
        4 => (0..6_000_u64).prop_map(|ms| Op::Wait { ms }),
        1 => Just(Op::Crash),
        2 => (1..4_u32).prop_map(|times| Op::RejectAppends { times }),
        1 => prop::sample::select(&CLOCK_OFFSETS_MS[..]).prop_map(|ms| Op::SetClock { ms }),
    ]
}

/// The next action of a process.
#[derive(Debug)]
enum Phase {
    Join,
    AwaitJoin(ReplyKey),
    AwaitSync(ReplyKey),
    Heartbeat,
}

/// A consumer process. An eager classic consumer revokes all its partitions before it joins.
#[derive(Debug)]
struct Process {
    id: String,
    instance_id: Option<String>,
    is_classic: bool,
    epoch: i32,
    phase: Phase,
    /// The partitions that it consumes, with their positions.
    owned: BTreeMap<i32, i64>,
    is_paused: bool,
}

struct Simulation {
    world: World,
    topic: TopicId,
    processes: Vec<Process>,
    committed: BTreeMap<i32, i64>,
    started_count: usize,
    may_downgrade: bool,
    is_cooperative: bool,
}

impl Simulation {
    fn new(policy: &str, is_cooperative: bool) -> Self {
        let configs = [
            ("group.consumer.migration.policy", policy),
            ("group.initial.rebalance.delay.ms", "0"),
            ("group.consumer.assignment.interval.ms", "0"),
            ("offsets.retention.check.interval.ms", "10000"),
        ];
        let mut world = World::with_configs(&configs);
        let topic = world.create_topic("t", PARTITION_COUNT);
        Self {
            world,
            topic,
            processes: Vec::new(),
            committed: BTreeMap::new(),
            started_count: 0,
            may_downgrade: policy == "bidirectional",
            is_cooperative,
        }
    }

    fn start(&mut self, is_classic: bool, instance_id: Option<String>) {
        self.started_count += 1;
        self.processes.push(Process {
            id: if is_classic { String::new() } else { format!("m{}", self.started_count) },
            instance_id,
            is_classic,
            epoch: 0,
            phase: Phase::Join,
            owned: BTreeMap::new(),
            is_paused: false,
        });
    }

    fn replace(&mut self, index: usize, is_classic: bool) {
        let Some(instance_id) = self.processes[index].instance_id.clone() else { return };
        let old = self.processes.remove(index);
        if !old.is_classic {
            consumer_client::send(&mut self.world, with_instance_id(&instance_id, heartbeat(&old.id, -2)));
        }
        self.start(is_classic, Some(instance_id));
    }

    fn apply(&mut self, op: &Op) {
        let count = self.processes.len();
        let pick = |index: usize| (count > 0).then(|| index % count);

        match *op {
            Op::Start { is_classic, is_static } if count < 6 => {
                self.start(is_classic, is_static.then(|| format!("i{}", self.started_count)));
            }
            Op::Replace { index, is_classic } => {
                if let Some(index) = pick(index) {
                    self.replace(index, is_classic);
                }
            }
            Op::Start { .. } => {}
            Op::Step { index } => {
                if let Some(index) = pick(index).filter(|index| !self.processes[*index].is_paused) {
                    self.step(index);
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
            Op::Leave { index, crashes } => {
                if let Some(index) = pick(index) {
                    let process = self.processes.remove(index);
                    if process.is_classic {
                        self.world.leave(&[(&process.id, None)]);
                    } else {
                        consumer_client::send(&mut self.world, heartbeat(&process.id, -1));
                    }
                }
                if crashes {
                    self.crash();
                }
            }
            Op::Wait { ms } => self.world.advance(ms),
            Op::RejectAppends { times } => self.world.rejections_left = times,
            Op::SetClock { ms } => self.world.set_clock(ms),
            Op::Crash => self.crash(),
        }

        // Fire the timers that are already due.
        self.world.advance(0);
        self.check();
        self.world.take_transcript();
    }

    fn crash(&mut self) {
        // A reloaded coordinator cannot distinguish a clock that is ahead from a month of downtime.
        self.world.clock_ms = self.world.clock_ms.min(0);
        let dropped = self.world.crash();
        for process in &mut self.processes {
            if let Phase::AwaitJoin(key) | Phase::AwaitSync(key) = process.phase
                && dropped.contains(&key)
            {
                process.phase = Phase::Join;
            }
        }
    }

    fn step(&mut self, index: usize) {
        if self.processes[index].is_classic { self.step_classic(index) } else { self.send_heartbeat(index) }
    }

    fn send_heartbeat(&mut self, index: usize) {
        self.work(index);

        let process = &self.processes[index];
        let owned: Vec<i32> = process.owned.keys().copied().collect();
        let mut request = if process.epoch == 0 {
            join(&process.id, &["t"])
        } else {
            heartbeat(&process.id, process.epoch)
        };
        request.instance_id = process.instance_id.as_deref().map(text);
        let topic = RequestTopicPartitions { topic_id: self.topic.0, partitions: owned };
        request.topic_partitions = Some(if topic.partitions.is_empty() { Vec::new() } else { vec![topic] });

        let response = consumer_client::send(&mut self.world, request);
        match error_of(&response).0 {
            ErrorCode::None => {
                self.processes[index].epoch = response.member_epoch;
                if let Some(assignment) = response.assignment {
                    let topics = assignment.topic_partitions.into_iter();
                    self.assign(index, topics.flat_map(|topic| topic.partitions).collect());
                }
            }
            ErrorCode::FencedMemberEpoch | ErrorCode::UnknownMemberId | ErrorCode::GroupIdNotFound => {
                self.processes[index].epoch = 0;
                self.processes[index].owned.clear();
            }
            ErrorCode::NotCoordinator | ErrorCode::UnreleasedInstanceId => {}
            other => panic!("{other}"),
        }
    }

    fn step_classic(&mut self, index: usize) {
        let process = &self.processes[index];
        let id = process.id.clone();
        let epoch = process.epoch;

        match process.phase {
            Phase::Join => {
                // A member that has been expelled is outside the group's guarantees.
                if !self.is_cooperative || !self.members().contains(&id) {
                    self.revoke_all(index);
                }
                let process = &self.processes[index];
                let mut request = member(&id);
                request.group_instance_id = process.instance_id.as_deref().map(text);
                request.protocols[0].metadata = subscription(process.owned.keys().copied().collect());
                self.processes[index].phase = Phase::AwaitJoin(self.world.join("c", request));
            }
            Phase::AwaitJoin(key) => {
                if let Some(GroupReply::JoinGroup(response)) = self.world.take_reply(key) {
                    self.on_join_response(index, response);
                }
            }
            Phase::AwaitSync(key) => {
                if let Some(GroupReply::SyncGroup(response)) = self.world.take_reply(key) {
                    self.on_sync_response(index, response);
                }
            }
            Phase::Heartbeat => {
                let error = self.world.heartbeat(&id, epoch);
                if error == ErrorCode::None {
                    self.work(index);
                } else {
                    self.rejoin(index, error);
                }
            }
        }
    }

    fn on_join_response(&mut self, index: usize, response: JoinGroupResponse) {
        let error = ErrorCode::from_code(response.error_code).unwrap();
        if error != ErrorCode::None {
            if error == ErrorCode::MemberIdRequired {
                self.processes[index].id = response.member_id.to_string();
            }
            return self.rejoin(index, error);
        }

        let process = &mut self.processes[index];
        process.id = response.member_id.to_string();
        process.epoch = response.generation_id;

        let ids: Vec<&str> = response.members.iter().map(|member| member.member_id.as_str()).collect();
        let mut owners = BTreeMap::new();
        for (index, member) in response.members.iter().enumerate() {
            let (_, subscription) =
                decode_versioned::<ConsumerProtocolSubscription>(member.metadata.clone()).unwrap();
            owners.extend(
                subscription.owned_partitions[0].partitions.iter().map(|partition| (*partition, index)),
            );
        }
        let assignments = ids.iter().enumerate().map(|(index, id)| {
            // A partition goes to nobody until its owner has revoked it.
            let partitions = (0..PARTITION_COUNT)
                .filter(|partition| usize::try_from(*partition).unwrap() % ids.len() == index)
                .filter(|partition| owners.get(partition).is_none_or(|owner| *owner == index));
            SyncGroupRequestAssignment { member_id: text(id), assignment: assignment(partitions.collect()) }
        });
        let request = SyncGroupRequest {
            group_id: text("g"),
            generation_id: response.generation_id,
            member_id: text(&process.id),
            assignments: assignments.collect(),
            ..Default::default()
        };
        process.phase = Phase::AwaitSync(self.world.send(GroupCommand::SyncGroup(request)));
    }

    fn on_sync_response(&mut self, index: usize, response: SyncGroupResponse) {
        let error = ErrorCode::from_code(response.error_code).unwrap();
        if error != ErrorCode::None {
            return self.rejoin(index, error);
        }
        let mut partitions = BTreeSet::new();
        if !response.assignment.is_empty() {
            let (_, assignment) =
                decode_versioned::<ConsumerProtocolAssignment>(response.assignment).unwrap();
            partitions =
                assignment.assigned_partitions.into_iter().flat_map(|topic| topic.partitions).collect();
        }
        let process = &mut self.processes[index];
        let must_revoke = process.owned.keys().any(|partition| !partitions.contains(partition));
        process.phase = if must_revoke { Phase::Join } else { Phase::Heartbeat };
        self.assign(index, partitions);
    }

    /// Makes a classic process rejoin, as a new member if the coordinator no longer knows it.
    fn rejoin(&mut self, index: usize, error: ErrorCode) {
        let process = &mut self.processes[index];
        process.phase = Phase::Join;
        match error {
            ErrorCode::RebalanceInProgress | ErrorCode::MemberIdRequired | ErrorCode::NotCoordinator => {}
            ErrorCode::IllegalGeneration => process.owned.clear(),
            ErrorCode::UnknownMemberId | ErrorCode::FencedInstanceId => {
                process.owned.clear();
                process.id.clear();
            }
            other => panic!("{other}"),
        }
    }

    fn revoke_all(&mut self, index: usize) {
        self.commit(index);
        self.processes[index].owned.clear();
    }

    /// Commits the current positions and switches the process to `partitions`.
    fn assign(&mut self, index: usize, partitions: BTreeSet<i32>) {
        self.commit(index);
        let previous = std::mem::take(&mut self.processes[index].owned);
        for partition in partitions {
            let position = previous.get(&partition).copied().unwrap_or_else(|| self.fetch(partition));
            self.processes[index].owned.insert(partition, position);
        }
    }

    fn work(&mut self, index: usize) {
        self.processes[index].owned.values_mut().for_each(|position| *position += 1);
        self.commit(index);
    }

    fn commit(&mut self, index: usize) {
        let process = &self.processes[index];
        let id = process.id.clone();
        let epoch = process.epoch;
        for (partition, position) in process.owned.clone() {
            if self.world.commit_partition(&id, epoch, (self.topic, partition), position) == ErrorCode::None {
                let before = self.committed.insert(partition, position).unwrap_or(0);
                assert!(
                    before <= position,
                    "{id} moved partition {partition} back from {before} to {position}"
                );
            }
        }
    }

    fn fetch(&mut self, partition: i32) -> i64 {
        let topics = vec![OffsetFetchRequestTopics {
            name: text("t"),
            topic_id: self.topic.0,
            partition_indexes: vec![partition],
            ..Default::default()
        }];
        let group = OffsetFetchRequestGroup {
            group_id: text("g"),
            member_epoch: -1,
            topics: Some(topics),
            ..Default::default()
        };
        let GroupReply::OffsetFetch(group) =
            self.world.call(GroupCommand::OffsetFetch { group, require_stable: true })
        else {
            panic!("expected an OffsetFetch response")
        };

        let offset = group.topics[0].partitions[0].committed_offset.max(0);
        assert_eq!(
            offset,
            self.committed.get(&partition).copied().unwrap_or(0),
            "the offset of partition {partition}"
        );
        offset
    }

    /// Returns the member IDs, regardless of the group's type.
    fn members(&mut self) -> BTreeSet<String> {
        let consumers = consumer_client::describe(&mut self.world).members.into_iter();
        let mut members: BTreeSet<String> = consumers.map(|member| member.member_id.to_string()).collect();
        let classic = self.world.describe().members.into_iter();
        members.extend(classic.map(|member| member.member_id.to_string()));
        members
    }

    fn check(&mut self) {
        let members = self.members();
        let mut owners = BTreeMap::new();
        for process in self.processes.iter().filter(|process| members.contains(&process.id)) {
            for partition in process.owned.keys() {
                let other = owners.insert(*partition, &process.id);
                assert_eq!(other, None, "{} also consumes partition {partition}", process.id);
            }
        }
    }

    /// Makes all consumer protocol members leave. The assignment settles before the last one leaves, and the
    /// coordinator crashes right afterwards.
    fn remove_consumer_protocol_members(&mut self) {
        loop {
            let mut new = (0..self.processes.len()).filter(|index| !self.processes[*index].is_classic);
            let Some(index) = new.next() else { return };
            let is_last = new.next().is_none();
            if is_last {
                self.run_rounds(QUIET_ROUNDS / 5);
            }
            self.apply(&Op::Leave { index, crashes: is_last });
        }
    }

    /// Drops the paused processes and lets time pass.
    fn run_rounds(&mut self, rounds: usize) {
        self.processes.retain(|process| !process.is_paused);
        for _ in 0..rounds {
            for _ in 0..3 {
                for index in 0..self.processes.len() {
                    self.step(index);
                }
            }
            self.world.advance(HEARTBEAT_MS);
            self.check();
            self.world.take_transcript();
        }
    }

    fn settle(&mut self) {
        self.run_rounds(QUIET_ROUNDS);
        assert!(self.world.parked.is_empty(), "requests without a response: {:?}", self.world.parked);
        for partition in 0..PARTITION_COUNT {
            let owners = self.processes.iter().filter(|process| process.owned.contains_key(&partition));
            let expected = usize::from(!self.processes.is_empty());
            assert_eq!(owners.count(), expected, "the owners of partition {partition}: {:?}", self.processes);
            self.fetch(partition);
        }
        let is_classic = self.processes.iter().all(|process| process.is_classic);
        if !self.processes.is_empty() && self.may_downgrade {
            let error = consumer_client::describe(&mut self.world).error_code;
            assert_eq!(error != 0, is_classic, "a group with only classic members must be downgraded");
        }
    }
}

fn subscription(partitions: Vec<i32>) -> Bytes {
    let owned_partitions = vec![ConsumerProtocolSubscriptionTopicPartition { topic: text("t"), partitions }];
    let subscription =
        ConsumerProtocolSubscription { topics: vec![text("t")], owned_partitions, ..Default::default() };
    encode_versioned(&subscription, 1).unwrap()
}

fn assignment(partitions: Vec<i32>) -> Bytes {
    let assigned_partitions = vec![ConsumerProtocolAssignmentTopicPartition { topic: text("t"), partitions }];
    encode_versioned(&ConsumerProtocolAssignment { assigned_partitions, user_data: None }, 1).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow: the quick tier runs one seed"]
    fn mixed_group_invariants_hold_under_faults(
        ops in prop::collection::vec(op(), 1..100),
        ends_classic in any::<bool>(),
        is_cooperative in any::<bool>(),
        policy in prop::sample::select(vec!["bidirectional", "bidirectional", "upgrade"]),
    ) {
        let mut simulation = Simulation::new(policy, is_cooperative);
        for op in &ops {
            simulation.apply(op);
        }
        if ends_classic {
            simulation.remove_consumer_protocol_members();
        }
        simulation.settle();
    }
}
