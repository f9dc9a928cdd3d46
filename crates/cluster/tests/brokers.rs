//! Brokers come, go and come back: who may register, who leads then, and where new replicas go.

use std::collections::{BTreeMap, BTreeSet};

use klamm_cluster::controller::{
    AlterConfigs, Controller, ControllerCommand, ControllerReply, ControllerSettings, CreateTopics, NewTopic,
    RegisterBroker, ReplicaPlace,
};
use klamm_cluster::features::{GROUP_VERSION, KLAMM_FLUSHED, METADATA_VERSION};
use klamm_cluster::image::{ConfigResource, FeatureRange, RecoveryState};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{BrokerEpoch, DirectoryId, NodeId, PartitionIndex, Uuid};

use crate::reassignment::{alter, cluster, nodes, partition};
use crate::world::{World, directory, new_topic, registration, settings};

/// A new process of a broker whose last one did not stop cleanly.
pub fn process(world: &World, node: i32) -> RegisterBroker {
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
    let reply = world.ask(ControllerCommand::RegisterBroker(command));
    let ControllerReply::RegisterBroker(result) = reply else { panic!("{reply:?}") };
    result.map_err(|error| error.code)
}

pub fn start(world: &mut World, node: i32, change: impl FnOnce(&mut RegisterBroker)) {
    let mut command = process(world, node);
    change(&mut command);
    register(world, command).expect("it may");
    world.ask(ControllerCommand::UnfenceBroker(world.identity(NodeId(node))));
}

pub fn fence(world: &mut World, all: &[i32]) {
    for node in all {
        world.ask(ControllerCommand::FenceBroker(world.identity(NodeId(*node))));
    }
}

pub fn configure(world: &mut World, values: &[(&str, &str)]) {
    let values = values.iter().map(|(name, value)| ((*name).to_owned(), Some((*value).to_owned())));
    let resources = vec![(ConfigResource::topic("a"), values.collect())];
    world.ask(ControllerCommand::AlterConfigs(AlterConfigs { resources, validate_only: false }));
}

pub fn place(world: &mut World, node: i32, directory: DirectoryId) {
    let topic = world.image().topic_by_name("a").expect("created").id;
    let places = vec![ReplicaPlace { topic, partition: PartitionIndex(0), directory }];
    world.ask(ControllerCommand::AssignReplicas(world.identity(NodeId(node)), places));
}

pub const TWO: (&str, &str) = ("min.insync.replicas", "2");

#[test]
fn b4_b5_who_may_not_register_is_refused() {
    let refusal = |change: fn(&mut RegisterBroker)| {
        let mut world = cluster();
        let mut command = process(&world, 1);
        change(&mut command);
        register(&mut world, command).expect_err("refused")
    };
    assert_eq!(refusal(|it| it.replaces_dead = false), ErrorCode::DuplicateBrokerRegistration);
    assert_eq!(refusal(|it| it.directories.clear()), ErrorCode::InvalidRegistration);
    assert_eq!(refusal(|it| it.directories.push(DirectoryId::LOST)), ErrorCode::InvalidRegistration);
    assert_eq!(refusal(|it| it.directories.push(directory(NodeId(1)))), ErrorCode::InvalidRegistration);
    assert_eq!(refusal(|it| it.directories.push(directory(NodeId(2)))), ErrorCode::InvalidRegistration);
    assert_eq!(
        refusal(|it| it.node.features.retain(|name, _| name != GROUP_VERSION)),
        ErrorCode::UnsupportedVersion
    );
    assert_eq!(
        refusal(|it| it.node.features.retain(|name, _| name != METADATA_VERSION)),
        ErrorCode::InvalidRegistration
    );
}

#[test]
fn b6_a_process_that_asks_again_stays_what_it_is() {
    let mut world = cluster();
    let command = process(&world, 6);
    let epoch = register(&mut world, command.clone());
    world.ask(ControllerCommand::UnfenceBroker(world.identity(NodeId(6))));
    assert_eq!(register(&mut world, command), epoch);
    assert!(world.image().is_active(NodeId(6)));
}

#[test]
fn b7_who_is_back_before_it_was_missed_neither_leads_nor_is_in_sync() {
    let mut world = cluster();
    start(&mut world, 1, |_| {});
    assert_eq!((partition(&world).leader, partition(&world).isr), (NodeId(2), nodes(&[2, 3])));
}

#[test]
fn b7_after_a_power_cut_is_eligible_who_had_flushed() {
    let leader = |has_flushed: bool, durability| {
        let mut world = cluster();
        configure(&mut world, &[TWO, ("klamm.durability", durability)]);
        let mark = (KLAMM_FLUSHED.to_owned(), FeatureRange { level_min: 0, level_max: 1 });
        start(&mut world, 2, |it| it.node.features.extend(has_flushed.then_some(mark)));
        alter(&mut world, &[1, 2, 3]).expect("in sync");
        fence(&mut world, &[1, 2, 3]);
        start(&mut world, 2, |_| {});
        partition(&world).leader.0
    };
    assert_eq!([leader(true, "flushed"), leader(true, "page_cache"), leader(false, "flushed")], [2, -1, -1]);
}

#[test]
fn c4_c5_the_last_known_leader_leads_once_nobody_is_eligible() {
    let mut world = cluster();
    configure(&mut world, &[TWO]);
    fence(&mut world, &[1, 2, 3]);
    assert_eq!(partition(&world).elr, nodes(&[2, 3]), "the first left an ISR that was large enough");
    start(&mut world, 1, |_| {});
    start(&mut world, 3, |_| {});
    assert!(!partition(&world).has_leader(), "the second may have more");
    start(&mut world, 2, |_| {});
    let elected = partition(&world);
    assert_eq!((elected.leader, elected.recovery_state), (NodeId(3), RecoveryState::Recovering));
}

#[test]
fn c4_an_empty_disk_does_not_lead_those_who_have_records() {
    let mut world = cluster();
    fence(&mut world, &[1, 2, 3]);
    start(&mut world, 1, |_| {});
    let new = DirectoryId(Uuid(7_000));
    start(&mut world, 3, |it| it.directories = vec![new]);
    place(&mut world, 3, new);
    assert!(!partition(&world).has_leader());
}

#[test]
fn c6_anybody_leads_where_the_topic_or_the_controllers_file_allows_it() {
    const UNCLEAN: &str = "unclean.leader.election.enable";
    for is_of_file in [false, true] {
        let mut world = cluster();
        configure(&mut world, &[TWO]);
        fence(&mut world, &[1, 2, 3]);
        start(&mut world, 1, |_| {});
        world.ask(ControllerCommand::ElectUncleanLeaders);
        assert!(!partition(&world).has_leader());
        if is_of_file {
            let given = BTreeMap::from([(UNCLEAN.to_owned(), "true".to_owned())]).into();
            world.controller = Controller::new(
                ControllerSettings { given, ..settings() },
                world.controller.replay().clone(),
            );
        } else {
            configure(&mut world, &[TWO, (UNCLEAN, "true")]);
        }
        world.ask(ControllerCommand::ElectUncleanLeaders);
        assert_eq!((partition(&world).leader, partition(&world).elr), (NodeId(1), Vec::new()));
    }
}

#[test]
fn c8_a_replica_in_a_directory_that_is_offline_leaves() {
    let mut world = cluster();
    place(&mut world, 1, DirectoryId::LOST);
    assert_eq!((partition(&world).leader, partition(&world).isr), (NodeId(2), nodes(&[2, 3])));
}

#[test]
fn c11_replicas_go_round_the_racks_and_to_who_is_active() {
    let mut world = World::running();
    let rack = |node: i32| (node - 1) / 2;
    (1..=6).for_each(|node| start(&mut world, node, |it| it.rack = Some(rack(node).to_string())));
    let counts = |world: &mut World, name: &str| {
        let topics = vec![NewTopic { replication_factor: 3, ..new_topic(name, 30) }];
        world.ask(ControllerCommand::CreateTopics(CreateTopics { topics, validate_only: false }));
        let mut counts = [0; 6];
        for partition in world.image().topic_by_name(name).expect("created").partitions.values() {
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
