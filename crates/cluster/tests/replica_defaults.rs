//! Tests of the replication factor and `min.insync.replicas` of topics whose creator names neither.

use klamm_cluster::controller::{AlterConfigs, ControllerCommand, registration_entries};
use klamm_cluster::image::ConfigResource;
use klamm_protocol::ids::{NodeId, PartitionIndex};

use crate::brokers::start;
use crate::world::World;

const MIN_ISR: &str = "min.insync.replicas";

fn start_with_file(world: &mut World, node: i32, file: &[(&str, &str)]) {
    let file = file.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    start(world, node, |process| process.node.features.extend(registration_entries(&file)));
}

/// Returns the number of replicas and the minimum of in-sync ones.
fn sizes(world: &World, name: &str) -> (usize, usize) {
    let topic = world.image().topic_by_name(name).unwrap();
    (topic.partitions[&PartitionIndex(0)].replicas.len(), world.image().min_insync_replicas(name))
}

#[test]
fn new_topics_get_up_to_three_replicas_and_existing_ones_stay() {
    let mut world = World::running();
    for node in 1..=4 {
        if node > 1 {
            world.start(NodeId(node), None);
        }
        world.create_topic(&format!("t{node}"), 1);
    }
    assert_eq!(["t1", "t2", "t3", "t4"].map(|name| sizes(&world, name)), [(1, 1), (2, 1), (3, 2), (3, 2)]);
}

#[test]
fn a_value_in_any_file_is_obeyed() {
    for (file, expected) in [
        (("default.replication.factor", "1"), (1, 1)),
        (("default.replication.factor", "4"), (4, 2)),
        ((MIN_ISR, "1"), (3, 1)),
        ((MIN_ISR, "3"), (3, 3)),
    ] {
        let mut world = World::running();
        (2..=3).for_each(|node| start_with_file(&mut world, node, &[]));
        start_with_file(&mut world, 4, &[file]);
        world.create_topic("t", 1);
        assert_eq!(sizes(&world, "t"), expected, "{file:?}");
    }
}

#[test]
fn an_operators_value_beats_the_default_and_the_files() {
    let mut world = World::running();
    let resources =
        vec![(ConfigResource::broker_default(), [(MIN_ISR.to_owned(), Some("1".to_owned()))].into())];
    world.execute(ControllerCommand::AlterConfigs(AlterConfigs { resources, validate_only: false }));
    (2..=3).for_each(|node| start_with_file(&mut world, node, &[]));
    world.create_topic("t", 1);
    start_with_file(&mut world, 4, &[(MIN_ISR, "2")]);
    assert_eq!(sizes(&world, "t"), (3, 1));
}

#[test]
fn a_changed_file_raises_the_minimum_of_existing_topics_but_an_upgrade_does_not() {
    let mut world = World::running();
    world.start(NodeId(2), None);
    world.create_topic("old", 1);

    (1..=2).for_each(|node| start_with_file(&mut world, node, &[(MIN_ISR, "2")]));
    world.create_topic("new", 1);
    assert_eq!([sizes(&world, "old"), sizes(&world, "new")], [(2, 1), (2, 2)]);

    start_with_file(&mut world, 1, &[(MIN_ISR, "3")]);
    assert_eq!(sizes(&world, "old"), (2, 3));
}

#[test]
fn a_partition_without_a_leader_keeps_its_candidates_when_the_minimum_changes() {
    let mut world = World::running();
    start_with_file(&mut world, 1, &[]);
    world.create_topic("a", 1);
    world.stop(world.identity(NodeId(1)));

    start_with_file(&mut world, 1, &[(MIN_ISR, "2")]);
    let partition = &world.image().topic_by_name("a").unwrap().partitions[&PartitionIndex(0)];
    assert_eq!((world.image().min_insync_replicas("a"), partition.leader), (2, NodeId(1)));
}
