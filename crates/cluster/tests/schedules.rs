//! Tests how the controller keeps a schedule topic in step with its target.

use klamm_cluster::config::{AlterOp, ConfigChange};
use klamm_cluster::controller::{
    AlterConfigs, ApiError, ControllerCommand, ControllerReply, CreatePartitions, CreateTopics, NewTopic,
    PartitionIncrease, TopicRef,
};
use klamm_cluster::features::{KLAMM_DELAYED_DELIVERY, KLAMM_MIRROR_LINKS};
use klamm_cluster::image::{ConfigResource, ConfigResourceType};
use klamm_protocol::ids::NodeId;

use crate::world::{World, new_topic};

const ENABLE: &str = "klamm.schedule.enable=true";

fn cluster() -> World {
    let mut world = World::running();
    world.broker_flags = vec![KLAMM_DELAYED_DELIVERY, KLAMM_MIRROR_LINKS];
    world.start(NodeId(1), None);
    world.create_topic("jobs", 2);
    world
}

/// Returns the error's message, which is empty after a success.
fn message<T>(result: Result<T, ApiError>) -> String {
    result.err().map(|error| error.message.unwrap()).unwrap_or_default()
}

/// Sets `KEY=VALUE`, or deletes `KEY`.
fn alter(world: &mut World, resource: ConfigResource, setting: &str) -> String {
    let change = match setting.split_once('=') {
        Some((name, value)) => {
            ConfigChange { name: name.into(), op: AlterOp::Set, value: Some(value.into()) }
        }
        None => ConfigChange { name: setting.into(), op: AlterOp::Delete, value: None },
    };
    let command = AlterConfigs { resources: vec![(resource, vec![change])], validate_only: false };
    let reply = world.execute(ControllerCommand::IncrementalAlterConfigs(command));
    let ControllerReply::AlterConfigs(mut results) = reply else { panic!("{reply:?}") };
    message(results.remove(0).1)
}

fn set(world: &mut World, topic: &str, setting: &str) -> String {
    alter(world, ConfigResource::topic(topic), setting)
}

fn create_enabled(world: &mut World, name: &str, count: i32) -> String {
    let configs = vec![("klamm.schedule.enable".to_owned(), Some("true".to_owned()))];
    let topics = vec![NewTopic { configs, ..new_topic(name, count) }];
    let reply = world.execute(ControllerCommand::CreateTopics(CreateTopics { topics, validate_only: false }));
    let ControllerReply::CreateTopics(mut results) = reply else { panic!("{reply:?}") };
    message(results.remove(0).1)
}

fn grow(world: &mut World, name: &str, total_count: i32) {
    let topics = vec![PartitionIncrease { name: name.into(), total_count, assignments: None }];
    world.execute(ControllerCommand::CreatePartitions(CreatePartitions { topics, validate_only: false }));
}

fn delete(world: &mut World, names: &[&str]) {
    world.execute(ControllerCommand::DeleteTopics(
        names.iter().map(|name| TopicRef::Name((*name).into())).collect(),
    ));
}

fn partition_counts(world: &World) -> [usize; 2] {
    ["jobs", "jobs.scheduled"]
        .map(|name| world.image().topic_by_name(name).map_or(0, |topic| topic.partitions.len()))
}

#[test]
fn the_settings_are_refused_until_every_node_supports_them() {
    let backoff = |world: &mut World| {
        alter(world, ConfigResource::new(ConfigResourceType::Group, "g"), "klamm.share.retry.backoff.ms=5")
    };
    let mut world = World::running();
    assert!(
        create_enabled(&mut world, "jobs", 1).starts_with("Node 1 does not support klamm.schedule.enable")
    );
    assert!(backoff(&mut world).starts_with("Node 1 does not support"));

    let mut world = cluster();
    world.controller = world.controller.clone().with_voters(vec![NodeId(2)]);
    assert!(backoff(&mut world).starts_with("Node 2 does not support"));
    assert_eq!(backoff(&mut cluster()), "");
}

#[test]
fn the_schedule_topic_follows_its_target() {
    let mut world = cluster();
    assert_eq!(set(&mut world, "jobs", ENABLE), "");
    grow(&mut world, "jobs.scheduled", 3);
    assert_eq!(partition_counts(&world), [2, 2]);
    grow(&mut world, "jobs", 5);
    assert_eq!(partition_counts(&world), [5, 5]);

    assert_eq!(set(&mut world, "jobs", "max.message.bytes=5000000"), "");
    let limit = world.image().config_value(&ConfigResource::topic("jobs.scheduled"), "max.message.bytes");
    assert_eq!(limit.map(|value| &**value), Some("5000000"));
}

#[test]
fn no_setting_can_delete_pending_records() {
    let mut world = cluster();
    set(&mut world, "jobs", ENABLE);
    for setting in [
        "retention.ms=1",
        "retention.ms",
        "retention.bytes=1",
        "cleanup.policy=compact",
        "compression.type=producer",
        "klamm.schedule.topic",
        "remote.storage.enable=true",
        ENABLE,
    ] {
        assert!(set(&mut world, "jobs.scheduled", setting).contains("holds scheduled records"), "{setting}");
    }
    assert_eq!(set(&mut world, "jobs.scheduled", "delete.retention.ms=1"), "");
}

#[test]
fn pending_records_are_deleted_with_their_target() {
    for names in [&["jobs"][..], &["jobs.scheduled", "jobs"]] {
        let mut world = cluster();
        set(&mut world, "jobs", ENABLE);
        delete(&mut world, &["jobs.scheduled"]);
        assert_eq!(partition_counts(&world), [2, 2]);
        delete(&mut world, names);
        assert_eq!(partition_counts(&world), [0, 0]);
    }
}

#[test]
fn a_group_must_use_all_its_delays() {
    let mut world = cluster();
    let mut set = |setting| alter(&mut world, ConfigResource::new(ConfigResourceType::Group, "g"), setting);
    let five_delays = "klamm.share.retry.backoff.ms=1,2,3,4,5";
    assert!(set(five_delays).contains("only 4 of the 5 delays"));
    assert_eq!([set("share.delivery.count.limit=6"), set(five_delays)], ["", ""]);
    assert!(set("share.delivery.count.limit").contains("only 4 of the 5 delays"));
}

#[test]
fn a_name_that_is_taken_or_too_long_is_refused() {
    let mut world = cluster();
    world.create_topic("jobs.scheduled", 2);
    assert!(set(&mut world, "jobs", ENABLE).contains("which an ordinary topic has"));
    assert!(set(&mut world, "jobs.scheduled", "klamm.schedule.topic=true").contains("The broker sets"));
    world.create_topic("mail_scheduled", 1);
    assert!(create_enabled(&mut world, "mail", 1).contains("collides"));
    assert!(create_enabled(&mut world, &"x".repeat(245), 1).contains("longer than"));
}

#[test]
fn a_copy_gets_a_schedule_topic_only_when_it_is_promoted() {
    let mut world = cluster();
    set(&mut world, "jobs", "klamm.mirror.link=mirroring/7//AAAAAAAAAAAAAAAAAAAAAQ/source");
    assert_eq!(set(&mut world, "jobs", ENABLE), "");
    assert_eq!(partition_counts(&world), [2, 0]);
    set(&mut world, "jobs", "klamm.mirror.link=promoted/7//AAAAAAAAAAAAAAAAAAAAAQ/source");
    assert_eq!(partition_counts(&world), [2, 2]);
}

#[test]
fn a_promoted_schedule_topic_gets_the_partitions_that_it_has_missed() {
    let mut world = cluster();
    set(&mut world, "jobs", ENABLE);
    set(&mut world, "jobs.scheduled", "klamm.mirror.link=mirroring/7//AAAAAAAAAAAAAAAAAAAAAQ/source");
    grow(&mut world, "jobs", 3);
    assert_eq!(partition_counts(&world), [3, 2]);
    set(&mut world, "jobs.scheduled", "klamm.mirror.link=promoted/7//AAAAAAAAAAAAAAAAAAAAAQ/source");
    assert_eq!(partition_counts(&world), [3, 3]);
}
