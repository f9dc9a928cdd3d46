//! Tests of configuration changes in a cluster that runs, or has run, Apache Kafka.

use klamm_cluster::config::{AlterOp, ConfigChange};
use klamm_cluster::controller::{AlterConfigs, ControllerCommand, ControllerReply};
use klamm_cluster::features::KLAMM_CONTROLLER;
use klamm_cluster::image::{ConfigResource, FeatureRange};
use klamm_protocol::ids::NodeId;
use klamm_protocol::messages::metadata_records::ConfigRecord;

use crate::world::{World, registration};

/// Returns a cluster with the topic `a` and the other voters 2 and 3.
fn cluster() -> World {
    let mut world = World::running();
    world.controller = world.controller.clone().with_voters(vec![NodeId(2), NodeId(3)]);
    world.create_topic("a", 1);
    world
}

fn register_controller(world: &mut World, node: i32, is_klamm: bool) {
    let mut controller = registration(NodeId(node), 1 + u128::from(is_klamm));
    if is_klamm {
        controller.features.insert(KLAMM_CONTROLLER.to_owned(), FeatureRange { level_min: 0, level_max: 1 });
    }
    world.execute(ControllerCommand::RegisterController(controller));
}

fn is_accepted(world: &mut World, resource: ConfigResource, name: &str, value: &str) -> bool {
    let change = ConfigChange { name: name.to_owned(), op: AlterOp::Set, value: Some(value.to_owned()) };
    let command = AlterConfigs { resources: vec![(resource, vec![change])], validate_only: false };
    let reply = world.execute(ControllerCommand::IncrementalAlterConfigs(command));
    let ControllerReply::AlterConfigs(results) = reply else { panic!("{reply:?}") };
    results[0].1.is_ok()
}

#[test]
fn klamms_topic_settings_are_refused_only_while_a_voter_runs_kafka() {
    let mut world = cluster();
    let set =
        |world: &mut World| is_accepted(world, ConfigResource::topic("a"), "klamm.durability", "flushed");
    register_controller(&mut world, 2, false);
    register_controller(&mut world, 9, false);
    assert!(!set(&mut world));
    register_controller(&mut world, 2, true);
    assert!(set(&mut world));
}

#[test]
fn settings_that_kafka_3_stored_do_not_block_other_changes() {
    let mut world = cluster();
    let topic = ConfigResource::topic("a");
    for (name, value) in [("message.format.version", "2.8"), ("segment.bytes", "10000")] {
        let record = ConfigRecord {
            resource_type: topic.resource_type.code(),
            resource_name: "a".into(),
            name: name.into(),
            value: Some(value.into()),
        };
        world.controller.apply(world.image().next_offset(), &record.into());
    }
    assert!(is_accepted(&mut world, topic.clone(), "retention.ms", "5000"));
    assert!(world.image().config_value(&topic, "message.format.version").is_some());
    assert!(!is_accepted(&mut world, topic, "segment.bytes", "20000"));
}

#[test]
fn a_dedicated_controller_can_be_configured() {
    let mut world = cluster();
    let mut set =
        |node| is_accepted(&mut world, ConfigResource::broker(NodeId(node)), "max.connections", "100");
    assert_eq!([set(3), set(4)], [true, false]);
}
