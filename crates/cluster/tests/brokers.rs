//! Tests of broker registration, of leader election as brokers stop and restart, and of replica placement.

use std::collections::{BTreeMap, BTreeSet};

use klamm_cluster::controller::{
    AlterConfigs, Controller, ControllerCommand, ControllerReply, ControllerSettings, CreateTopics,
    DirectoryAssignment, NewTopic, RegisterBroker,
};
use klamm_cluster::features::{GROUP_VERSION, KLAMM_FLUSHED, METADATA_VERSION};
use klamm_cluster::image::{ConfigResource, FeatureRange, RecoveryState};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{BrokerEpoch, DirectoryId, NodeId, PartitionIndex, Uuid};

use crate::reassignment::{alter_isr, cluster, nodes, partition};
use crate::world::{World, directory, new_topic, registration, settings};

/// Returns the registration for a new process of a broker whose previous process did not shut down cleanly.
pub fn new_process(world: &World, node: i32) -> RegisterBroker {
    RegisterBroker {
        node: registration(NodeId(node), 1_000 + world.log.len() as u128),
        rack: None,
        directories: vec![directory(NodeId(node))],
        cordoned: Vec::new(),
        previous_epoch: None,
        replaces_dead: true,
        silent_brokers: Vec::new(),
    }
}

pub fn register(world: &mut World, command: RegisterBroker) -> Result<BrokerEpoch, ErrorCode> {
    let reply = world.execute(ControllerCommand::RegisterBroker(command));
    let ControllerReply::RegisterBroker(result) = reply else { panic!("{reply:?}") };
    result.map_err(|error| error.code)
}

pub fn start(world: &mut World, node: i32, change: impl FnOnce(&mut RegisterBroker)) {
    let mut command = new_process(world, node);
    change(&mut command);
    register(world, command).expect("the registration is valid");
    world.execute(ControllerCommand::UnfenceBroker(world.identity(NodeId(node))));
}

pub fn fence(world: &mut World, all: &[i32]) {
    for node in all {
        world.execute(ControllerCommand::FenceBroker(world.identity(NodeId(*node))));
    }
}

pub fn configure(world: &mut World, values: &[(&str, &str)]) {
    let values = values.iter().map(|(name, value)| ((*name).to_owned(), Some((*value).to_owned())));
    let resources = vec![(ConfigResource::topic("a"), values.collect())];
    world.execute(ControllerCommand::AlterConfigs(AlterConfigs { resources, validate_only: false }));
}

pub fn assign_directory(world: &mut World, node: i32, directory: DirectoryId) {
    let topic = world.image().topic_by_name("a").expect("the topic exists").id;
    let assignments = vec![DirectoryAssignment { topic, partition: PartitionIndex(0), directory }];
    world.execute(ControllerCommand::AssignReplicas(world.identity(NodeId(node)), assignments));
}

pub const MIN_ISR_2: (&str, &str) = ("min.insync.replicas", "2");

#[test]
fn invalid_registrations_are_rejected() {
    let error_code = |change: fn(&mut RegisterBroker)| {
        let mut world = cluster();
        let mut command = new_process(&world, 1);
        change(&mut command);
        register(&mut world, command).expect_err("the registration is invalid")
    };
    assert_eq!(error_code(|request| request.replaces_dead = false), ErrorCode::DuplicateBrokerRegistration);
    assert_eq!(error_code(|request| request.directories.clear()), ErrorCode::InvalidRegistration);
    assert_eq!(
        error_code(|request| request.directories.push(DirectoryId::LOST)),
        ErrorCode::InvalidRegistration
    );
    assert_eq!(
        error_code(|request| request.directories.push(directory(NodeId(1)))),
        ErrorCode::InvalidRegistration
    );
    assert_eq!(
        error_code(|request| request.directories.push(directory(NodeId(2)))),
        ErrorCode::InvalidRegistration
    );
    assert_eq!(
        error_code(|request| request.node.features.retain(|name, _| name != GROUP_VERSION)),
        ErrorCode::UnsupportedVersion
    );
    assert_eq!(
        error_code(|request| request.node.features.retain(|name, _| name != METADATA_VERSION)),
        ErrorCode::InvalidRegistration
    );
}

#[test]
fn a_retried_registration_keeps_its_epoch_and_state() {
    let mut world = cluster();
    let command = new_process(&world, 6);
    let epoch = register(&mut world, command.clone());
    world.execute(ControllerCommand::UnfenceBroker(world.identity(NodeId(6))));
    assert_eq!(register(&mut world, command), epoch);
    assert!(world.image().is_active(NodeId(6)));
}

#[test]
fn a_broker_that_restarts_before_it_is_fenced_loses_leadership_and_leaves_the_isr() {
    let mut world = cluster();
    start(&mut world, 1, |_| {});
    assert_eq!((partition(&world).leader, partition(&world).isr), (NodeId(2), nodes(&[2, 3])));
}

#[test]
fn only_a_broker_that_flushed_stays_eligible_after_a_power_failure() {
    let leader = |has_flushed: bool, durability| {
        let mut world = cluster();
        configure(&mut world, &[MIN_ISR_2, ("klamm.durability", durability)]);
        let flag = (KLAMM_FLUSHED.to_owned(), FeatureRange { level_min: 0, level_max: 1 });
        start(&mut world, 2, |request| request.node.features.extend(has_flushed.then_some(flag)));
        alter_isr(&mut world, &[1, 2, 3]).expect("the ISR change is valid");
        fence(&mut world, &[1, 2, 3]);
        start(&mut world, 2, |_| {});
        partition(&world).leader.0
    };
    assert_eq!([leader(true, "flushed"), leader(true, "page_cache"), leader(false, "flushed")], [2, -1, -1]);
}

#[test]
fn the_last_known_leader_is_elected_once_the_elr_is_empty() {
    let mut world = cluster();
    configure(&mut world, &[MIN_ISR_2]);
    fence(&mut world, &[1, 2, 3]);
    assert_eq!(partition(&world).elr, nodes(&[2, 3]), "broker 1 left while the ISR was still large enough");
    start(&mut world, 1, |_| {});
    start(&mut world, 3, |_| {});
    assert!(!partition(&world).has_leader(), "broker 2 may have more records");
    start(&mut world, 2, |_| {});
    let elected = partition(&world);
    assert_eq!((elected.leader, elected.recovery_state), (NodeId(3), RecoveryState::Recovering));
}

#[test]
fn a_replica_with_an_empty_disk_is_not_elected_over_replicas_with_records() {
    let mut world = cluster();
    fence(&mut world, &[1, 2, 3]);
    start(&mut world, 1, |_| {});
    let new = DirectoryId(Uuid(7_000));
    start(&mut world, 3, |request| request.directories = vec![new]);
    assign_directory(&mut world, 3, new);
    assert!(!partition(&world).has_leader());
}

#[test]
fn unclean_election_is_enabled_by_the_topic_config_or_the_static_config() {
    const UNCLEAN: &str = "unclean.leader.election.enable";
    for use_static_config in [false, true] {
        let mut world = cluster();
        configure(&mut world, &[MIN_ISR_2]);
        fence(&mut world, &[1, 2, 3]);
        start(&mut world, 1, |_| {});
        world.execute(ControllerCommand::ElectUncleanLeaders);
        assert!(!partition(&world).has_leader());
        if use_static_config {
            let static_config = BTreeMap::from([(UNCLEAN.to_owned(), "true".to_owned())]).into();
            world.controller = Controller::new(
                ControllerSettings { static_config, ..settings() },
                world.controller.replay().clone(),
            );
        } else {
            configure(&mut world, &[MIN_ISR_2, (UNCLEAN, "true")]);
        }
        world.execute(ControllerCommand::ElectUncleanLeaders);
        assert_eq!((partition(&world).leader, partition(&world).elr), (NodeId(1), Vec::new()));
    }
}

#[test]
fn a_replica_in_an_offline_directory_leaves_the_isr() {
    let mut world = cluster();
    assign_directory(&mut world, 1, DirectoryId::LOST);
    assert_eq!((partition(&world).leader, partition(&world).isr), (NodeId(2), nodes(&[2, 3])));
}

#[test]
fn replicas_are_spread_across_racks_and_active_brokers() {
    let mut world = World::running();
    let rack = |node: i32| (node - 1) / 2;
    (1..=6).for_each(|node| start(&mut world, node, |request| request.rack = Some(rack(node).to_string())));
    let counts = |world: &mut World, name: &str| {
        let topics = vec![NewTopic { replication_factor: 3, ..new_topic(name, 30) }];
        world.execute(ControllerCommand::CreateTopics(CreateTopics { topics, validate_only: false }));
        let mut counts = [0; 6];
        for partition in world.image().topic_by_name(name).expect("the topic exists").partitions.values() {
            let racks: BTreeSet<_> = partition.replicas.iter().map(|node| rack(node.0)).collect();
            assert_eq!(racks.len(), 3, "{:?}", partition.replicas);
            partition.replicas.iter().for_each(|node| counts[node.0 as usize - 1] += 1);
        }
        counts
    };
    assert_eq!(counts(&mut world, "even"), [15; 6]);
    fence(&mut world, &[6]);
    assert_eq!(counts(&mut world, "without-one")[4..], [30, 0]);
}
