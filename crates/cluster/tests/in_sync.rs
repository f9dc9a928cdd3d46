//! Tests of AlterPartition: which ISR changes the controller accepts and which it rejects.

use klamm_cluster::controller::{
    AlterPartitions, BrokerIdentity, ControllerCommand, ControllerReply, CreateTopics, IsrRequest, IsrState,
};
use klamm_cluster::image::RecoveryState;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{BrokerEpoch, LeaderEpoch, NodeId, PartitionIndex, TopicId, Uuid};

use crate::world::{World, new_topic};

const LEADER: NodeId = NodeId(1);
const FOLLOWER: NodeId = NodeId(2);
const STRANGER: NodeId = NodeId(3);

/// Returns a cluster of three brokers with a partition on two of them, and an ISR request that matches the
/// partition's state.
fn cluster() -> (World, IsrRequest) {
    let mut world = World::running();
    world.start(FOLLOWER, None);
    world.start(STRANGER, None);
    let mut topic = new_topic("a", -1);
    topic.assignments = vec![(0, vec![LEADER, FOLLOWER])];
    topic.configs = vec![("min.insync.replicas".to_owned(), Some("2".to_owned()))];
    world.ask(ControllerCommand::CreateTopics(CreateTopics { topics: vec![topic], validate_only: false }));
    let topic = world.image().topic_by_name("a").expect("the topic exists").id;
    let partition = world.image().partition(topic, PartitionIndex(0)).expect("the partition exists");
    let request = IsrRequest {
        topic,
        partition: PartitionIndex(0),
        leader_epoch: partition.leader_epoch,
        partition_epoch: partition.partition_epoch,
        isr: partition.isr.iter().map(|node| (*node, None)).collect(),
        recovery_state: RecoveryState::Recovered,
    };
    (world, request)
}

fn alter(world: &mut World, broker: BrokerIdentity, request: &IsrRequest) -> Result<IsrState, ErrorCode> {
    let command = AlterPartitions { broker, partitions: vec![request.clone()] };
    let reply = world.ask(ControllerCommand::AlterPartitions(command));
    let ControllerReply::AlterPartitions(answer) = reply else { panic!("{reply:?}") };
    let (_, result) = answer.map_err(|error| error.code)?.remove(0);
    result.map_err(|error| error.code)
}

#[test]
fn a_follower_leaves_and_rejoins_the_isr() {
    let (mut world, mut request) = cluster();
    let leader = world.identity(LEADER);
    request.isr = vec![(LEADER, None)];
    let shrunk = alter(&mut world, leader, &request).unwrap();
    let image_of = |world: &World| {
        let partition = world.image().partition(request.topic, PartitionIndex(0)).unwrap();
        (partition.isr.to_vec(), partition.leader_epoch, partition.partition_epoch)
    };
    // The leader epoch does not change.
    assert_eq!(image_of(&world), (vec![LEADER], request.leader_epoch, request.partition_epoch + 1));
    assert_eq!((shrunk.isr, shrunk.leader_epoch, shrunk.partition_epoch), image_of(&world));

    let follower = world.identity(FOLLOWER).epoch;
    request.isr.push((FOLLOWER, Some(follower)));
    request.partition_epoch += 1;
    let whole = alter(&mut world, leader, &request).unwrap();
    assert_eq!(image_of(&world), (vec![LEADER, FOLLOWER], request.leader_epoch, request.partition_epoch + 1));

    // A request that changes nothing writes no record and bumps no epoch.
    request.partition_epoch += 1;
    let next_offset = world.image().next_offset();
    assert_eq!(alter(&mut world, leader, &request), Ok(whole));
    assert_eq!(world.image().next_offset(), next_offset);
}

#[test]
fn invalid_isr_changes_are_rejected() {
    let (mut world, good) = cluster();
    let leader = world.identity(LEADER);
    let mut refused = |broker: BrokerIdentity, change: &dyn Fn(&mut IsrRequest)| {
        let mut request = good.clone();
        change(&mut request);
        alter(&mut world, broker, &request).expect_err("the request is invalid")
    };
    let earlier = BrokerIdentity { epoch: BrokerEpoch(leader.epoch.0 - 1), ..leader };
    assert_eq!(refused(earlier, &|_| {}), ErrorCode::StaleBrokerEpoch);
    let mut of_leader = |change: &dyn Fn(&mut IsrRequest)| refused(leader, change);
    assert_eq!(of_leader(&|asked| asked.topic = TopicId(Uuid(5))), ErrorCode::UnknownTopicId);
    assert_eq!(of_leader(&|asked| asked.partition.0 = 1), ErrorCode::UnknownTopicOrPartition);
    assert_eq!(of_leader(&|asked| asked.leader_epoch.0 += 1), ErrorCode::NotController);
    assert_eq!(of_leader(&|asked| asked.partition_epoch += 1), ErrorCode::NotController);
    assert_eq!(of_leader(&|asked| asked.leader_epoch = LeaderEpoch(-1)), ErrorCode::FencedLeaderEpoch);
    assert_eq!(of_leader(&|asked| asked.partition_epoch -= 1), ErrorCode::InvalidUpdateVersion);
    let isr = |isr: &'static [NodeId]| {
        move |asked: &mut IsrRequest| asked.isr = isr.iter().map(|node| (*node, None)).collect()
    };
    assert_eq!(of_leader(&isr(&[LEADER, STRANGER])), ErrorCode::InvalidRequest);
    assert_eq!(of_leader(&isr(&[LEADER, LEADER])), ErrorCode::InvalidRequest);
    assert_eq!(of_leader(&isr(&[FOLLOWER])), ErrorCode::InvalidRequest);
    let recovers = |asked: &mut IsrRequest| asked.recovery_state = RecoveryState::Recovering;
    assert_eq!(of_leader(&recovers), ErrorCode::InvalidRequest);
    let of_another_process = |asked: &mut IsrRequest| asked.isr[1].1 = Some(BrokerEpoch(0));
    assert_eq!(of_leader(&of_another_process), ErrorCode::IneligibleReplica);
    let follower = world.identity(FOLLOWER);
    assert_eq!(alter(&mut world, follower, &good), Err(ErrorCode::InvalidRequest));
}

#[test]
fn a_fenced_or_stopping_broker_cannot_join_the_isr() {
    for stops in [ControllerCommand::FenceBroker, ControllerCommand::BeginControlledShutdown] {
        let (mut world, mut request) = cluster();
        let follower = world.identity(FOLLOWER);
        world.ask(stops(follower));
        let partition = world.image().partition(request.topic, PartitionIndex(0)).unwrap();
        request.partition_epoch = partition.partition_epoch;
        assert_eq!(partition.isr.to_vec(), [LEADER]);
        let leader = world.identity(LEADER);
        assert_eq!(alter(&mut world, leader, &request), Err(ErrorCode::IneligibleReplica));
    }
}

/// The first of two replicas was the last sole member of the ISR. The second was also once the sole member,
/// but it has since lost its log, so it must not be elected.
#[test]
fn a_former_leader_is_not_elected_in_place_of_the_last_in_sync_replica() {
    let (mut world, request) = cluster();
    let first = world.identity(LEADER);
    let second = world.identity(FOLLOWER);
    let mut partition_after = |command: Option<ControllerCommand>| {
        match command {
            Some(command) => drop(world.ask(command)),
            None => drop(world.start(FOLLOWER, None)),
        }
        let partition = world.image().partition(request.topic, PartitionIndex(0)).unwrap();
        (partition.leader, partition.isr.to_vec(), partition.elr.to_vec())
    };
    let nobody = NodeId(-1);
    partition_after(Some(ControllerCommand::FenceBroker(first)));
    let (leader, ..) = partition_after(Some(ControllerCommand::FenceBroker(second)));
    assert_eq!(leader, nobody);
    let back = partition_after(Some(ControllerCommand::UnfenceBroker(first)));
    assert_eq!(back, (LEADER, vec![LEADER], vec![FOLLOWER]));
    assert_eq!(partition_after(None), (LEADER, vec![LEADER], vec![]));
    let alone = partition_after(Some(ControllerCommand::FenceBroker(first)));
    assert_eq!(alone, (nobody, vec![], vec![LEADER]));
}
