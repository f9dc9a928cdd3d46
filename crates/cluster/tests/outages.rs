//! Tests of leader election after brokers crash together, lose a directory or run out of disk space.

use std::sync::Arc;

use klamm_cluster::controller::{
    ControllerCommand, FeatureUpdate, LogEnd, RecoveryWait, RegisterBroker, ReturningBroker, UnfenceBrokers,
    UpdateFeatures, WithdrawalCause,
};
use klamm_cluster::features::{ELIGIBLE_LEADER_REPLICAS_VERSION, KLAMM_FLUSHED};
use klamm_cluster::image::FeatureRange;
use klamm_protocol::ids::{DirectoryId, LeaderEpoch, NodeId, Offset, PartitionIndex, Uuid};

use crate::brokers::{MIN_ISR_2, assign_directory, configure, fence, new_process, register, start};
use crate::reassignment::{alter_isr, cluster, nodes, partition};
use crate::world::{World, directory};

const SECOND_DIRECTORY: DirectoryId = DirectoryId(Uuid(7_000));

fn flushing(process: &mut RegisterBroker) {
    process.node.features.insert(KLAMM_FLUSHED.to_owned(), FeatureRange { level_min: 0, level_max: 1 });
}

/// Returns a cluster with three in-sync replicas whose brokers flush records before acknowledging them.
fn flushed_cluster() -> World {
    let mut world = cluster();
    for node in [3, 2, 1] {
        start(&mut world, node, flushing);
        alter_isr(&mut world, &[1, 2, 3]).expect("the ISR change is valid");
    }
    world
}

fn fence_silent(world: &mut World, node: i32, silent: &[i32]) {
    world.execute(ControllerCommand::FenceSilentBroker(world.identity(NodeId(node)), nodes(silent)));
}

fn withdraw(world: &mut World, node: i32, cause: WithdrawalCause, silent: &[i32]) {
    let partitions =
        vec![(world.image().topic_by_name("a").expect("the topic exists").id, PartitionIndex(0))];
    world.execute(ControllerCommand::WithdrawReplicas(
        world.identity(NodeId(node)),
        cause,
        partitions,
        nodes(silent),
    ));
}

#[test]
fn after_all_brokers_died_together_any_of_them_may_lead() {
    for first_back in 1..=3 {
        let mut world = flushed_cluster();
        let others: Vec<i32> = (1..=3).filter(|node| *node != first_back).collect();
        start(&mut world, first_back, |process| {
            flushing(process);
            process.silent_brokers = nodes(&others);
        });
        fence_silent(&mut world, others[0], &others);
        fence_silent(&mut world, others[1], &others[1..]);
        assert_eq!(partition(&world).leader, NodeId(first_back));
    }
}

/// Returns a cluster whose brokers have all crashed and registered again.
fn crashed_cluster(mut world: World) -> World {
    for node in 1..=3 {
        let mut process = RegisterBroker { silent_brokers: nodes(&[1, 2, 3]), ..new_process(&world, node) };
        flushing(&mut process);
        register(&mut world, process).expect("the registration is valid");
    }
    world
}

/// Asks to unfence brokers 1, 2 and so on, whose logs have these last epochs, end offsets and high watermarks.
fn return_with(world: &mut World, waited_ms: u64, logs: &[(i32, i64, i64)]) {
    let key = (world.image().topic_by_name("a").expect("the topic exists").id, PartitionIndex(0));
    let brokers = (1..).zip(logs).map(|(node, (epoch, end, committed))| {
        let end = LogEnd {
            last_epoch: LeaderEpoch(*epoch),
            offset: Offset(*end),
            high_watermark: Offset(*committed),
        };
        ReturningBroker {
            identity: world.identity(NodeId(node)),
            has_crashed: true,
            log_ends: Arc::new([(key, end)].into()),
            waited_ms,
        }
    });
    let command = UnfenceBrokers {
        reports: Default::default(),
        brokers: brokers.collect(),
        silent: Vec::new(),
        wait: RecoveryWait::new(30, 9),
        voter_wait: Default::default(),
    };
    world.execute(ControllerCommand::UnfenceBrokers(command));
}

#[test]
fn crashed_replicas_wait_for_each_other_and_the_most_complete_one_leads() {
    for (waited_ms, logs, leader, isr) in [
        (29, &[(0, 5, 5)][..], -1, &[1, 2, 3][..]),
        (30, &[(0, 5, 5)], 1, &[1]),
        (8, &[(0, 5, 5), (0, 9, 5)], -1, &[1, 2, 3]),
        (9, &[(0, 5, 5), (0, 9, 5)], 2, &[2]),
        (0, &[(0, 9, 5), (0, 9, 9), (0, 9, 5)], 1, &[1, 2, 3]),
        (0, &[(0, 9, 5), (1, 7, 5), (1, 7, 5)], 2, &[2, 3]),
        (0, &[(0, 5, 5), (0, 5, 5), (-1, 9, 9)], 3, &[3]),
    ] {
        let mut world = crashed_cluster(flushed_cluster());
        return_with(&mut world, waited_ms, logs);
        assert_eq!(
            (partition(&world).leader, partition(&world).isr),
            (NodeId(leader), nodes(isr)),
            "{waited_ms} ms, {logs:?}"
        );
    }
}

/// Returns a cluster in which broker 1 has been unfenced, while its partition waits for a second replica.
fn deferred_cluster() -> World {
    let mut world = crashed_cluster(flushed_cluster());
    return_with(&mut world, 9, &[(0, 5, 5)]);
    assert!(world.image().is_active(NodeId(1)));
    world
}

#[test]
fn nothing_but_a_second_replica_or_the_end_of_the_wait_ends_a_deferred_election() {
    for (waited_ms, logs, leader, skipped_epochs) in
        [(30, &[(0, 5, 5)][..], 1, 1_000), (10, &[(0, 5, 5), (0, 9, 5)], 2, 0)]
    {
        let mut world = deferred_cluster();
        let before = partition(&world);
        assert_eq!((before.leader, &before.isr), (NodeId(-1), &nodes(&[1, 2, 3])));

        let mut process = new_process(&world, 2);
        flushing(&mut process);
        register(&mut world, process).expect("the registration is valid");
        assign_directory(&mut world, 1, DirectoryId::UNASSIGNED);
        world.execute(ControllerCommand::BalanceLeaders);
        world.execute(ControllerCommand::ElectUncleanLeaders);
        return_with(&mut world, 29, &[(0, 5, 5)]);
        assert_eq!((partition(&world).leader, partition(&world).isr), (before.leader, before.isr));

        return_with(&mut world, waited_ms, logs);
        assert_eq!(partition(&world).leader, NodeId(leader));
        assert_eq!(partition(&world).leader_epoch.0, before.leader_epoch.0 + 1 + skipped_epochs);
    }
}

#[test]
fn a_deferred_election_skips_epochs_before_its_candidate_can_forget_the_crash() {
    let crashed = partition(&crashed_cluster(flushed_cluster())).leader_epoch;
    let deferred = partition(&deferred_cluster()).leader_epoch;
    assert!(klamm_cluster::epoch_skips::SkippedEpochs::between(crashed, deferred).for_election);
}

#[test]
fn a_replica_outside_the_isr_leads_only_if_it_knows_of_more_committed_records() {
    for (outsider, leader) in [((1, 9, 5), 1), ((2, 9, 5), 1), ((0, 9, 9), 1), ((1, 9, 6), 3)] {
        let mut world = flushed_cluster();
        fence(&mut world, &[3]);
        let mut world = crashed_cluster(world);
        return_with(&mut world, 0, &[(1, 5, 5), (1, 5, 5), outsider]);
        assert_eq!(partition(&world).leader, NodeId(leader), "{outsider:?}");
    }
}

#[test]
fn a_crash_before_the_directories_are_reported_leaves_every_replica_in_sync() {
    let mut world = flushed_cluster();
    (1..=3).for_each(|node| assign_directory(&mut world, node, DirectoryId::UNASSIGNED));
    assert_eq!(partition(&crashed_cluster(world)).isr, nodes(&[1, 2, 3]));
}

#[test]
fn a_fenced_replica_leaves_the_isr_once_the_leader_is_known_to_be_alive() {
    let mut world = flushed_cluster();
    let leader = partition(&world).leader.0;
    let follower = 1 + leader % 3;
    fence_silent(&mut world, follower, &[1, 2, 3]);
    world.execute(ControllerCommand::RemoveFencedReplicas(nodes(&[leader])));
    assert!(partition(&world).isr.contains(&NodeId(follower)));
    world.execute(ControllerCommand::RemoveFencedReplicas(Vec::new()));
    assert!(!partition(&world).isr.contains(&NodeId(follower)));
}

#[test]
fn a_replica_whose_directory_was_replaced_or_removed_is_not_elected() {
    for was_clean in [false, true] {
        let mut world = cluster();
        configure(&mut world, &[MIN_ISR_2]);
        start(&mut world, 3, |process| process.directories.push(SECOND_DIRECTORY));
        assign_directory(&mut world, 3, SECOND_DIRECTORY);
        alter_isr(&mut world, &[1, 2, 3]).expect("the ISR change is valid");
        fence(&mut world, &[1, 2, 3]);
        let previous_epoch = was_clean.then_some(world.identity(NodeId(3)).epoch);
        start(&mut world, 3, |process| process.previous_epoch = previous_epoch);
        assign_directory(&mut world, 3, DirectoryId::LOST);
        assign_directory(&mut world, 3, directory(NodeId(3)));
        assert!(!partition(&world).has_leader());
        start(&mut world, 2, |_| {});
        assert_ne!(partition(&world).leader, NodeId(3));
    }
}

#[test]
fn without_eligible_leader_replicas_an_empty_broker_is_not_elected() {
    let mut world = cluster();
    let updates = vec![FeatureUpdate {
        name: ELIGIBLE_LEADER_REPLICAS_VERSION.to_owned(),
        level: 0,
        is_downgrade: true,
    }];
    world.execute(ControllerCommand::UpdateFeatures(UpdateFeatures {
        updates,
        voters: Vec::new(),
        validate_only: false,
    }));
    assert!(!world.image().has_eligible_leader_replicas());
    fence(&mut world, &[1, 2, 3]);
    start(&mut world, 3, |process| process.directories = vec![SECOND_DIRECTORY]);
    assign_directory(&mut world, 3, SECOND_DIRECTORY);
    assert!(!partition(&world).has_leader());
}

#[test]
fn full_disks_do_not_shrink_the_isr_below_its_minimum() {
    let mut world = cluster();
    configure(&mut world, &[MIN_ISR_2]);
    for node in 1..=3 {
        withdraw(&mut world, node, WithdrawalCause::FullDisk, &[]);
    }
    assert_eq!(partition(&world).isr, nodes(&[2, 3]));
}

#[test]
fn a_broker_with_a_full_disk_withdraws_unless_no_other_replica_can_lead() {
    let mut world = cluster();
    withdraw(&mut world, 1, WithdrawalCause::FullDisk, &[2, 3]);
    assert_eq!(partition(&world).leader, NodeId(1), "the other brokers may be dead");
    for node in 1..=3 {
        withdraw(&mut world, node, WithdrawalCause::FullDisk, &[]);
    }
    assert_eq!((partition(&world).leader, partition(&world).isr), (NodeId(3), nodes(&[3])));
}
