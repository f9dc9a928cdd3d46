//! Tests of partition reassignment and preferred leader election.

use klamm_cluster::controller::{
    AlterPartitions, ControllerCommand, ControllerReply, CreateTopics, ElectLeaders, IsrRequest, IsrState,
    ReassignPartitions,
};
use klamm_cluster::image::{PartitionImage, RecoveryState};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{NodeId, PartitionIndex};

use crate::world::{World, new_topic};

const PARTITION: PartitionIndex = PartitionIndex(0);

pub fn nodes(ids: &[i32]) -> Vec<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

/// Returns a cluster of five brokers with a partition on the first three, led by broker 1.
pub fn cluster() -> World {
    let mut world = World::running();
    for node in 2..=5 {
        world.start(NodeId(node), None);
    }
    let mut topic = new_topic("a", -1);
    topic.assignments = vec![(0, nodes(&[1, 2, 3]))];
    topic.configs = vec![("min.insync.replicas".to_owned(), Some("1".to_owned()))];
    world
        .execute(ControllerCommand::CreateTopics(CreateTopics { topics: vec![topic], validate_only: false }));
    world
}

pub fn partition(world: &World) -> PartitionImage {
    let topic = world.image().topic_by_name("a").expect("the topic exists");
    PartitionImage::clone(&topic.partitions[&PARTITION])
}

fn first_result(reply: ControllerReply) -> Result<(), ErrorCode> {
    let ControllerReply::PartitionResults(mut results) = reply else { panic!("{reply:?}") };
    results.remove(0).1.map_err(|error| error.code)
}

fn reassign(world: &mut World, replicas: Option<&[i32]>) -> Result<(), ErrorCode> {
    let partitions = vec![(("a".to_owned(), PARTITION), replicas.map(nodes))];
    let command = ReassignPartitions { partitions, allow_replication_factor_change: true };
    first_result(world.execute(ControllerCommand::ReassignPartitions(command)))
}

/// Sends an ISR change from the partition's leader.
pub fn alter_isr(world: &mut World, isr: &[i32]) -> Result<IsrState, ErrorCode> {
    let current = partition(world);
    let request = IsrRequest {
        topic: world.image().topic_by_name("a").expect("the topic exists").id,
        partition: PARTITION,
        leader_epoch: current.leader_epoch,
        partition_epoch: current.partition_epoch,
        isr: isr.iter().map(|node| (NodeId(*node), None)).collect(),
        recovery_state: RecoveryState::Recovered,
        next_leader_epoch: None,
    };
    let broker = world.identity(current.leader);
    let reply = world
        .execute(ControllerCommand::AlterPartitions(AlterPartitions { broker, partitions: vec![request] }));
    let ControllerReply::AlterPartitions(Ok(mut results)) = reply else { panic!("{reply:?}") };
    results.remove(0).1.map_err(|error| error.code)
}

#[test]
fn old_replicas_are_removed_once_the_new_ones_are_in_sync() {
    let mut world = cluster();
    assert_eq!(reassign(&mut world, Some(&[4, 5, 3])), Ok(()));
    let moving = partition(&world);
    assert_eq!(moving.replicas, nodes(&[4, 5, 3, 1, 2]));
    assert_eq!((moving.adding_replicas, moving.removing_replicas), (nodes(&[4, 5]), nodes(&[1, 2])));
    assert_eq!((moving.leader, moving.isr), (NodeId(1), nodes(&[1, 2, 3])));
    assert!(alter_isr(&mut world, &[1, 2, 3, 4]).is_ok());
    assert!(!partition(&world).adding_replicas.is_empty(), "replica 5 is not in sync yet");

    // The leader is one of the replicas being removed.
    let before = partition(&world).leader_epoch;
    assert_eq!(alter_isr(&mut world, &[1, 2, 3, 4, 5]), Err(ErrorCode::NewLeaderElected));
    let moved = partition(&world);
    assert_eq!(moved.replicas, nodes(&[4, 5, 3]));
    assert_eq!((moved.leader, moved.isr), (NodeId(4), nodes(&[3, 4, 5])));
    assert!(moved.adding_replicas.is_empty() && moved.removing_replicas.is_empty());
    assert_eq!(moved.leader_epoch.0, before.0 + 1);
}

#[test]
fn a_reassignment_can_be_cancelled_and_removing_replicas_completes_immediately() {
    let mut world = cluster();
    assert_eq!(reassign(&mut world, None), Err(ErrorCode::NoReassignmentInProgress));
    assert_eq!(reassign(&mut world, Some(&[1, 4])), Ok(()));
    assert_eq!(reassign(&mut world, None), Ok(()));
    let reverted = partition(&world);
    assert_eq!((reverted.replicas, reverted.isr), (nodes(&[1, 2, 3]), nodes(&[1, 2, 3])));
    assert!(reverted.adding_replicas.is_empty() && reverted.removing_replicas.is_empty());

    let before = partition(&world).leader_epoch;
    assert_eq!(reassign(&mut world, Some(&[1, 2])), Ok(()));
    let fewer = partition(&world);
    assert_eq!((fewer.replicas, fewer.isr, fewer.leader), (nodes(&[1, 2]), nodes(&[1, 2]), NodeId(1)));
    assert_eq!(
        fewer.leader_epoch.0,
        before.0 + 1,
        "a removed replica must not keep following in the same leader epoch"
    );
    assert_eq!(reassign(&mut world, Some(&[1, 9])), Err(ErrorCode::InvalidReplicaAssignment));
}

#[test]
fn leadership_returns_to_the_preferred_replica() {
    let mut world = cluster();
    let elect = |world: &mut World, is_unclean| {
        let partitions = Some(vec![("a".to_owned(), PARTITION)]);
        first_result(world.execute(ControllerCommand::ElectLeaders(ElectLeaders {
            is_unclean,
            partitions,
            ..Default::default()
        })))
    };
    assert_eq!(elect(&mut world, false), Err(ErrorCode::ElectionNotNeeded));
    let first = world.identity(NodeId(1));
    world.execute(ControllerCommand::FenceBroker(first));
    assert_eq!(partition(&world).leader, NodeId(2));
    assert_eq!(elect(&mut world, false), Err(ErrorCode::PreferredLeaderNotAvailable));
    assert_eq!(elect(&mut world, true), Err(ErrorCode::ElectionNotNeeded));
    world.execute(ControllerCommand::UnfenceBroker(first));
    world.execute(ControllerCommand::BalanceLeaders);
    assert_eq!(partition(&world).leader, NodeId(2), "broker 1 is not in sync yet");
    assert!(alter_isr(&mut world, &[2, 3, 1]).is_ok());
    world.execute(ControllerCommand::BalanceLeaders);
    assert_eq!(partition(&world).leader, NodeId(1));
}

/// Returns a cluster in which the partition's only in-sync replica, on broker 1, is down.
fn leaderless_cluster() -> World {
    let mut world = cluster();
    assert!(alter_isr(&mut world, &[1]).is_ok());
    world.execute(ControllerCommand::FenceBroker(world.identity(NodeId(1))));
    world
}

fn elect_chosen(world: &mut World, node: i32) -> Result<(), ErrorCode> {
    let choices = [(("a".to_owned(), PARTITION), NodeId(node))].into();
    let command = ElectLeaders { is_unclean: true, partitions: None, choices };
    first_result(world.execute(ControllerCommand::ElectLeaders(command)))
}

#[test]
fn an_unclean_election_elects_the_chosen_replica_or_none() {
    let mut world = leaderless_cluster();
    for unfit in [1, 4, -1] {
        assert_eq!(elect_chosen(&mut world, unfit), Err(ErrorCode::EligibleLeadersNotAvailable));
    }
    assert_eq!(elect_chosen(&mut world, 3), Ok(()));
    assert_eq!(partition(&world).leader, NodeId(3));
}

#[test]
fn a_partition_without_a_leader_can_start_again_on_another_broker() {
    let mut world = leaderless_cluster();
    assert_eq!(reassign(&mut world, Some(&[4])), Ok(()));
    assert_eq!(elect_chosen(&mut world, 4), Ok(()));
    assert_eq!(partition(&world).replicas, nodes(&[4]));
}
