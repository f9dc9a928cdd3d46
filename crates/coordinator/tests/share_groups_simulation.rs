//! A randomized simulation of a share group against a model of its share state, with crashes, rejected
//! appends and failed effects.
//!
//! After every step, each assigned partition has share state, and no state outlives its group. At the end,
//! every request has a response and every partition is assigned.

use std::collections::{BTreeMap, BTreeSet};

use klamm_coordinator::group::GroupEffect;
use klamm_protocol::ids::TopicId;
use proptest::prelude::*;

use crate::share_client::*;
use crate::world::World;

const TOPICS: [&str; 2] = ["t", "u"];

#[derive(Clone, Debug)]
enum Op {
    Join(u8, usize),
    Leave(u8),
    Grow(usize, i32),
    DeleteTopic(usize),
    Alter(usize),
    DeleteOffsets(usize),
    DeleteGroup,
    Perform { is_done: bool, is_known: bool },
    Wait(u64),
    RejectAppend,
    Crash,
}

fn op() -> impl Strategy<Value = Op> {
    let topic = || 0..TOPICS.len();
    let mostly = || prop::bool::weighted(0.8);
    prop_oneof![
        3 => (0..2_u8, topic()).prop_map(|(member, topic)| Op::Join(member, topic)),
        4 => (0..2_u8).prop_map(Op::Leave),
        2 => (topic(), 1..5).prop_map(|(topic, count)| Op::Grow(topic, count)),
        1 => topic().prop_map(Op::DeleteTopic),
        1 => topic().prop_map(Op::Alter),
        1 => topic().prop_map(Op::DeleteOffsets),
        2 => Just(Op::DeleteGroup),
        6 => (mostly(), mostly()).prop_map(|(is_done, is_known)| Op::Perform { is_done, is_known }),
        2 => prop::sample::select(&[0, 1_000, 31_000][..]).prop_map(Op::Wait),
        2 => Just(Op::RejectAppend),
        1 => Just(Op::Crash),
    ]
}

struct Simulation {
    world: World,
    state_epochs: BTreeMap<(TopicId, i32), i32>,
}

impl Simulation {
    fn step(&mut self, op: &Op) {
        let world = &mut self.world;
        match *op {
            Op::Join(member, topic) => _ = send(world, join(&member.to_string(), &TOPICS[topic..])),
            Op::Leave(member) => _ = send(world, heartbeat(&member.to_string(), -1)),
            Op::Grow(topic, count) => _ = world.create_topic(TOPICS[topic], count),
            Op::DeleteTopic(topic) if world.image.topic_by_name(TOPICS[topic]).is_none() => {}
            Op::DeleteTopic(topic) => world.delete_topic(TOPICS[topic]),
            Op::Alter(topic) => _ = alter(world, TOPICS[topic], &[(0, 5)]),
            Op::DeleteOffsets(topic) => _ = delete_offsets(world, TOPICS[topic]),
            Op::DeleteGroup => _ = delete_group(world),
            Op::Perform { is_done, is_known } => self.perform(is_done, is_known),
            Op::Wait(ms) => world.advance(ms),
            Op::RejectAppend => world.rejections_left = 1,
            Op::Crash => {
                let before = describe(world);
                world.compact();
                world.crash();
                assert_eq!(describe(world), before);
            }
        }

        self.state_epochs.retain(|(topic, _), _| self.world.image.topic(*topic).is_some());
        assert!(self.assigned().iter().all(|partition| self.state_epochs.contains_key(partition)));
        assert!(describe(&mut self.world).error_code == 0 || self.state_epochs.is_empty());
    }

    /// Performs the most recent effect and drops the earlier ones.
    fn perform(&mut self, is_done: bool, is_known: bool) {
        let Some(effect) = std::mem::take(&mut self.world.effects).pop() else { return };
        let (partitions, epoch): (Vec<_>, _) = match &effect {
            GroupEffect::InitializeShareState { state_epoch, start_offsets, .. } => {
                (start_offsets.keys().copied().collect(), Some(*state_epoch))
            }
            GroupEffect::DeleteShareState { partitions, .. } => (partitions.iter().copied().collect(), None),
        };
        for partition in &partitions[usize::from(!is_done)..] {
            match epoch {
                Some(new) => assert!(self.state_epochs.insert(*partition, new) < epoch),
                None => _ = self.state_epochs.remove(partition),
            }
        }
        report(&mut self.world, &effect, &partitions[..usize::from(!(is_done && is_known))]);
    }

    fn assigned(&mut self) -> BTreeSet<(TopicId, i32)> {
        let members = describe(&mut self.world).members;
        let topics = members.iter().flat_map(|member| &member.assignment.topic_partitions);
        topics
            .flat_map(|topic| topic.partitions.iter().map(|partition| (TopicId(topic.topic_id), *partition)))
            .collect()
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow: the quick tier runs one seed"]
    fn only_initialized_partitions_are_assigned_and_eventually_all_are(ops in prop::collection::vec(op(), 1..50)) {
        let mut simulation = Simulation { world: world().0, state_epochs: BTreeMap::new() };
        let round = [Op::Join(0, 0), Op::Join(1, 0), Op::Perform { is_done: true, is_known: true }, Op::Wait(20_000)];
        ops.iter().chain([&round; 7].into_iter().flatten()).for_each(|op| simulation.step(op));
        prop_assert!(simulation.world.parked.is_empty());
        prop_assert_eq!(simulation.assigned().len(), simulation.world.image.partition_count());
    }
}
