//! Property tests that run random commands, check the image's invariants, and compare its topics with a
//! simple model.

use std::collections::BTreeMap;

use crate::world::{NODE, World, new_topic};
use klamm_cluster::config::{AlterOp, ConfigChange};
use klamm_cluster::controller::{
    AlterConfigs, BrokerIdentity, ControllerCommand, ControllerReply, CreatePartitions, CreateTopics,
    PartitionIncrease, TopicRef, collision_key,
};
use klamm_cluster::image::{ConfigResource, MetadataImage};
use klamm_cluster::record::MetadataRecord;
use klamm_protocol::ids::NodeId;
use proptest::prelude::*;

#[derive(Clone, Debug)]
enum Step {
    Create { names: Vec<String>, partition_count: i32, replication_factor: i16, validate_only: bool },
    Delete(String),
    Grow(String, i32),
    Stop(NodeId),
    Fence(NodeId),
    StartClean(NodeId),
    StartUnclean(NodeId),
    ProducerIds,
    MinInsyncReplicas(i32),
}

fn name() -> impl Strategy<Value = String> {
    prop::sample::select(vec!["a", "b", "c.d", "c_d", "bad name", ""]).prop_map(str::to_owned)
}

fn node() -> impl Strategy<Value = NodeId> {
    (1..4i32).prop_map(NodeId)
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (prop::collection::vec(name(), 1..3), -1..4i32, prop::sample::select(vec![-1i16, 1, 2, 3]), any::<bool>())
            .prop_map(|(names, partition_count, replication_factor, validate_only)| Step::Create {
                names, partition_count, replication_factor, validate_only
            }),
        1 => name().prop_map(Step::Delete),
        2 => (name(), -1..6i32).prop_map(|(name, count)| Step::Grow(name, count)),
        1 => node().prop_map(Step::Stop),
        1 => node().prop_map(Step::Fence),
        2 => node().prop_map(Step::StartClean),
        1 => node().prop_map(Step::StartUnclean),
        1 => Just(Step::ProducerIds),
        2 => (1..4i32).prop_map(Step::MinInsyncReplicas),
    ]
}

/// A model of topic names and partition counts that implements only the validation rules.
#[derive(Default)]
struct Model(BTreeMap<String, i32>);

impl Model {
    fn create(&mut self, names: &[String], count: i32, validate_only: bool) -> Vec<(String, bool)> {
        let mut after = self.0.clone();
        let mut results: Vec<(String, bool)> = Vec::new();
        for name in names {
            if results.iter().any(|(reported, _)| reported == name) {
                continue;
            }
            let is_unique = names.iter().filter(|other| *other == name).count() == 1;
            let is_valid = !name.is_empty() && !name.contains(' ');
            let collides = after.keys().any(|other| collision_key(other) == collision_key(name));
            let is_created = is_unique && is_valid && !collides && count != 0;
            if is_created {
                after.insert(name.clone(), if count == -1 { 4 } else { count });
            }
            results.push((name.clone(), is_created));
        }
        if !validate_only {
            self.0 = after;
        }
        results
    }

    fn grow(&mut self, name: &str, count: i32) -> bool {
        self.0.get_mut(name).is_some_and(|present| {
            let grows = count > *present;
            *present = count.max(*present);
            grows
        })
    }
}

/// No log is lost in these tests, so each partition also records a replica that can lead again.
fn assert_invariants(image: &MetadataImage) {
    image.assert_invariants();
    for partition in image.topics().values().flat_map(|topic| topic.partitions.values()) {
        assert!(!partition.has_leader() || partition.last_known_elr.is_empty(), "{partition:?}");
        let known = [&partition.isr, &partition.elr, &partition.last_known_elr];
        assert!(known.iter().any(|nodes| !nodes.is_empty()), "{partition:?}");
    }
}

fn run(world: &mut World, model: &mut Model, step: &Step) {
    let registered = |world: &World, node: NodeId| {
        world.image().broker(node).map(|broker| BrokerIdentity { node, epoch: broker.epoch })
    };

    match step {
        Step::Create { names, partition_count, replication_factor, validate_only } => {
            let mut topics: Vec<_> = names.iter().map(|name| new_topic(name, *partition_count)).collect();
            topics.iter_mut().for_each(|topic| topic.replication_factor = *replication_factor);
            let any_active = world.image().brokers().keys().any(|node| world.image().is_active(*node));
            let fits = usize::try_from(*replication_factor).unwrap_or(1) <= world.image().brokers().len();

            let command = CreateTopics { topics, validate_only: *validate_only };
            let ControllerReply::CreateTopics(results) =
                world.execute(ControllerCommand::CreateTopics(command))
            else {
                panic!("unexpected reply")
            };

            let results: Vec<_> = results.into_iter().map(|(name, result)| (name, result.is_ok())).collect();
            if any_active && fits {
                assert_eq!(results, model.create(names, *partition_count, *validate_only));
            } else {
                assert!(results.iter().all(|(_, is_created)| !is_created));
            }
        }
        Step::Delete(name) => {
            let command = ControllerCommand::DeleteTopics(vec![TopicRef::Name(name.clone())]);
            let ControllerReply::DeleteTopics(results) = world.execute(command) else {
                panic!("unexpected reply")
            };
            assert_eq!(results[0].result.is_ok(), model.0.remove(name).is_some());
        }
        Step::Grow(name, total_count) => {
            let any_active = world.image().brokers().keys().any(|node| world.image().is_active(*node));
            let topics =
                vec![PartitionIncrease { name: name.clone(), total_count: *total_count, assignments: None }];
            let command = CreatePartitions { topics, validate_only: false };
            let reply = world.execute(ControllerCommand::CreatePartitions(command));
            let ControllerReply::CreatePartitions(results) = reply else { panic!("unexpected reply") };
            assert_eq!(results[0].1.is_ok(), any_active && model.grow(name, *total_count));
        }
        Step::Stop(node) => {
            if let Some(broker) = registered(world, *node) {
                world.stop(broker);
            }
        }
        Step::Fence(node) => {
            if let Some(broker) = registered(world, *node) {
                world.execute(ControllerCommand::FenceBroker(broker));
            }
        }
        Step::StartClean(node) => {
            let previous = registered(world, *node).map(|broker| broker.epoch);
            world.start(*node, previous);
        }
        Step::StartUnclean(node) => {
            world.start(*node, None);
        }
        Step::MinInsyncReplicas(count) => {
            // Changing the minimum clears the ELR, even for a partition that has no other candidate.
            let mut partitions = world.image().topics().values().flat_map(|topic| topic.partitions.values());
            if partitions.all(|partition| partition.has_leader()) {
                let value = Some(count.to_string());
                let change = ConfigChange { name: "min.insync.replicas".to_owned(), op: AlterOp::Set, value };
                let command = AlterConfigs {
                    resources: vec![(ConfigResource::broker_default(), vec![change])],
                    validate_only: false,
                };
                world.execute(ControllerCommand::IncrementalAlterConfigs(command));
            }
        }
        Step::ProducerIds => {
            if let Some(broker) = registered(world, NODE) {
                world.execute(ControllerCommand::AllocateProducerIds(broker));
            }
        }
    }
}

/// A restart that changes more partitions than fit in one batch uses metadata transactions.
#[test]
#[ignore = "slow"]
fn a_change_larger_than_one_batch_is_a_transaction() {
    let mut world = World::running();
    world.create_topic("a", 6_000);
    world.create_topic("b", 6_000);
    let broker = world.identity(NODE);
    let before = world.log.len();
    let previous = world.stop(broker);
    world.start(NODE, previous);
    let count = |predicate: fn(&MetadataRecord) -> bool| {
        world.log[before..].iter().filter(|(_, record)| predicate(record)).count()
    };
    assert_eq!(count(|record| matches!(record, MetadataRecord::BeginTransaction(_))), 2);
    assert_eq!(count(|record| matches!(record, MetadataRecord::EndTransaction(_))), 2);
    assert_eq!(count(|record| matches!(record, MetadataRecord::PartitionChange(_))), 24_000);
    assert_invariants(world.image());
    assert_eq!(&world.replayed(), world.image());
}

/// If a broker is killed after it registers and before it is unfenced, the log shows it as fenced while it
/// still leads its partitions.
#[test]
fn a_broker_recovers_from_a_kill_between_two_lifecycle_steps() {
    for stop_first in [false, true] {
        let mut world = World::running();
        world.create_topic("a", 2);
        if stop_first {
            let broker = world.identity(NODE);
            world.execute(ControllerCommand::BeginControlledShutdown(broker));
        } else {
            world.register(NODE, None);
        }
        world.start(NODE, None);
        assert_invariants(world.image());
        let topic = world.image().topic_by_name("a").unwrap();
        assert!(topic.partitions.values().all(|partition| partition.leader == NODE));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(192))]

    #[test]
    #[ignore = "slow"]
    fn invariants_hold_for_any_command_sequence(steps in prop::collection::vec(step(), 1..40)) {
        let mut world = World::running();
        let mut model = Model::default();
        for step in &steps {
            let before = world.image().clone();
            run(&mut world, &mut model, step);
            world.image().assert_follows(&before);
            assert_invariants(world.image());
            let counts: BTreeMap<String, i32> = world
                .image()
                .topics()
                .values()
                .map(|topic| (topic.name.to_string(), topic.partitions.len() as i32))
                .collect();
            prop_assert_eq!(&counts, &model.0);
        }
        prop_assert_eq!(&world.replayed(), world.image());
    }

    /// However often a single node restarts, it leads every partition afterwards, in a new leader epoch.
    #[test]
    fn a_lone_node_leads_after_every_start(stops in prop::collection::vec(0..3u8, 1..8)) {
        let mut world = World::running();
        world.create_topic("a", 3);
        for stop in stops {
            let before = world.image().clone();
            let broker = world.identity(NODE);
            let clean = match stop {
                0 => None,
                1 => { world.stop(broker); None }
                _ => world.stop(broker),
            };
            world.start(NODE, clean);
            assert_invariants(world.image());
            for (id, topic) in world.image().topics() {
                for (index, partition) in &topic.partitions {
                    prop_assert_eq!(partition.leader, NODE);
                    prop_assert_eq!(&partition.isr, &[NODE]);
                    prop_assert!(partition.leader_epoch > before.partition(*id, *index).unwrap().leader_epoch);
                }
            }
        }
        prop_assert_eq!(&world.replayed(), world.image());
    }
}
