//! Tests how a partition behaves for clients and followers while its brokers stop and restart.

use klamm_log::disk::Fault;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::delete_records::{
    DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic,
};
use klamm_protocol::messages::fetch::{FetchRequest, ReplicaState};
use klamm_protocol::messages::find_coordinator::FindCoordinatorRequest;
use klamm_protocol::messages::metadata::MetadataRequest;
use klamm_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use klamm_protocol::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestGroup};

use super::client::{TOPIC, create_topic_request, fetch_by_id_request, produce};
use super::{Cluster, NODES, STATIC_QUORUM, run};
use crate::simulation::share::message;
use crate::simulation::values;

const SUCCESS: Option<ErrorCode> = Some(ErrorCode::None);

impl Cluster {
    pub(super) async fn leader(&mut self, node: i32) -> i32 {
        self.describe_partition(node).await.map_or(-1, |(_, partition)| partition.leader_id)
    }
}

#[test]
#[ignore = "slow"]
fn dead_leader_is_replaced_within_a_second_even_if_it_was_the_controller() {
    let mut was_controller = Vec::new();
    for seed in 0..8 {
        run(seed, &[STATIC_QUORUM], async |cluster| {
            let topic = cluster.start_with_topic(&NODES).await;
            was_controller.push(
                cluster.describe_quorum(1).await.expect("the quorum should be described").leader_id == 1,
            );
            cluster.kill(1);
            let elapsed_ms = cluster
                .wait_until("a record is acknowledged", async |cluster| {
                    // A new controller prefers the replica that it has heard from first.
                    cluster.produce(2, topic, "a").await == SUCCESS
                        || cluster.produce(3, topic, "a").await == SUCCESS
                })
                .await;
            assert!(elapsed_ms < 1_000, "seed {seed}: {elapsed_ms} ms");
        });
    }
    assert!(was_controller.contains(&true) && was_controller.contains(&false));
}

#[test]
fn paused_leader_keeps_its_session_until_the_timeout_and_commits_nothing_after_resuming() {
    run(1, &[STATIC_QUORUM], async |cluster| {
        let topic = cluster.start_with_topic(&NODES).await;
        cluster.set_suspended(1, true);
        cluster.sleep(6_000).await;
        assert_eq!(cluster.leader(2).await, 1);
        cluster.sleep(54_000).await;
        assert_eq!(cluster.produce(2, topic, "new").await, SUCCESS);
        cluster.set_suspended(1, false);
        assert_eq!(cluster.produce(1, topic, "old").await, Some(ErrorCode::NotLeaderOrFollower));
        cluster.settle().await;
        let response = cluster
            .send_request(1, &fetch_by_id_request(topic, 0))
            .await
            .expect("Fetch should get a response");
        assert_eq!(
            (response.responses[0].partitions[0].current_leader.leader_id, &*response.node_endpoints[0].host),
            (2, "n2")
        );
        assert_eq!(cluster.consume(1, 1).await, ["new"]);
    });
}

#[test]
fn pending_produce_returns_the_new_leader_when_the_old_one_stops() {
    run(1, &[STATIC_QUORUM], async |cluster| {
        let topic = cluster.start_with_topic(&NODES).await;
        let slow = if cluster.describe_quorum(1).await.expect("the quorum should be described").leader_id == 3
        {
            2
        } else {
            3
        };
        cluster.set_suspended(slow, true);
        cluster.terminate(1);
        let response = cluster
            .drive(produce(&cluster.client.clone(), 1, topic, "a"))
            .await
            .expect("Produce should get a response");
        assert_eq!(
            (ErrorCode::of(response.error_code), response.current_leader.leader_id),
            (ErrorCode::NotLeaderOrFollower, 2)
        );
    });
}

#[test]
fn leader_that_restarts_immediately_without_its_page_cache_loses_no_records() {
    run(1, &[STATIC_QUORUM, "klamm.durability=page_cache"], async |cluster| {
        let topic = cluster.start_with_topic(&NODES).await;
        for _ in 0..50 {
            assert_eq!(cluster.produce(1, topic, &"a".repeat(1_000)).await, SUCCESS);
        }
        cluster.cut_power(1);
        cluster.settle().await;
        assert_eq!((cluster.leader(1).await, cluster.consume(1, 50).await.len()), (2, 50));
    });
}

#[test]
#[ignore = "slow"]
fn power_cut_of_all_nodes_with_one_lost_disk_loses_no_records() {
    for lost in NODES {
        run(1, &[STATIC_QUORUM], async |cluster| {
            let topic = cluster.start_with_topic(&NODES).await;
            assert_eq!(cluster.produce(1, topic, "kept").await, SUCCESS);
            NODES.into_iter().for_each(|node| cluster.cut_power(node));
            cluster.lose_disk(lost);
            NODES.into_iter().filter(|node| *node != lost).for_each(|node| cluster.start(node));
            assert_eq!(cluster.consume(1 + lost % 3, 1).await, ["kept"]);
            cluster.settle().await;
        });
    }
}

#[test]
fn produce_fails_below_min_isr_and_a_partition_without_live_replicas_has_no_leader() {
    run(1, &[STATIC_QUORUM], async |cluster| {
        cluster.start_all();
        let topic = cluster.start_with_topic(&[1, 2]).await;

        cluster.set_suspended(2, true);
        assert_eq!(cluster.produce(1, topic, "unknown").await, Some(ErrorCode::RequestTimedOut));
        cluster.sleep(20_000).await;
        assert_eq!(cluster.produce(1, topic, "absent").await, Some(ErrorCode::NotEnoughReplicas));

        cluster.send_request(1, &create_topic_request("lost", &[1])).await;
        cluster.set_suspended(2, false);
        cluster.sleep(5_000).await;
        cluster.kill(1);
        cluster.sleep(5_000).await;

        let response = cluster
            .send_request(3, &MetadataRequest { topics: None, ..Default::default() })
            .await
            .expect("Metadata should get a response");
        assert_eq!(response.brokers.iter().map(|broker| broker.node_id).collect::<Vec<_>>(), [2, 3]);
        let lost = response
            .topics
            .iter()
            .find(|topic| topic.name.as_deref() == Some("lost"))
            .expect("the topic should exist");
        assert_eq!(ErrorCode::of(lost.partitions[0].error_code), ErrorCode::LeaderNotAvailable);
    });
}

#[test]
fn follower_reads_to_the_log_end_and_only_valid_fetches_advance_the_high_watermark() {
    run(1, &[STATIC_QUORUM], async |cluster| {
        let topic = cluster.start_with_topic(&NODES).await;
        cluster.set_suspended(3, true);
        assert_eq!(cluster.produce(1, topic, "open").await, Some(ErrorCode::RequestTimedOut));
        let mut fetch_as = async |(replica_id, replica_epoch), leader_epoch, offset| {
            let mut request = FetchRequest {
                replica_state: ReplicaState { replica_id, replica_epoch },
                ..fetch_by_id_request(topic, offset)
            };
            let fetch_partition = &mut request.topics[0].partitions[0];
            fetch_partition.current_leader_epoch = leader_epoch;
            fetch_partition.last_fetched_epoch = 0;
            let response = cluster.send_request(1, &request).await.expect("Fetch should get a response");
            (ErrorCode::of(response.responses[0].partitions[0].error_code), values(&response).len())
        };
        let follower = (3, -1);
        let consumer = (-1, -1);

        assert_eq!(fetch_as(follower, 0, 0).await, (ErrorCode::None, 1));
        assert_eq!(fetch_as(follower, 1, 1).await.0, ErrorCode::UnknownLeaderEpoch);
        assert_eq!(fetch_as((7, -1), 0, 1).await.0, ErrorCode::UnknownLeaderEpoch, "node 7 is not a replica");
        assert_eq!(
            fetch_as((3, 0), 0, 1).await.0,
            ErrorCode::NotLeaderOrFollower,
            "the broker epoch is stale"
        );
        assert_eq!(fetch_as(follower, 0, 5).await, (ErrorCode::None, 0), "the follower's log has diverged");
        assert_eq!(
            fetch_as(consumer, 0, 0).await,
            (ErrorCode::None, 0),
            "none of those fetches should advance the high watermark"
        );

        assert_eq!(
            fetch_as(follower, 0, 1).await,
            (ErrorCode::None, 0),
            "no batch below the follower's log end offset should be returned"
        );
        assert_eq!(fetch_as(consumer, 0, 0).await, (ErrorCode::None, 1));
    });
}

#[test]
fn deleted_records_stay_deleted_under_the_next_leader() {
    run(1, &[STATIC_QUORUM], async |cluster| {
        let topic = cluster.start_with_topic(&NODES).await;
        for value in ["a", "b"] {
            assert_eq!(cluster.produce(1, topic, value).await, SUCCESS);
        }

        let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset: 1, ..Default::default() }];
        let topics = vec![DeleteRecordsTopic { name: TOPIC.into(), partitions }];
        cluster
            .send_request(1, &DeleteRecordsRequest { topics, timeout_ms: 4_000 })
            .await
            .expect("DeleteRecords should get a response");

        cluster.kill(1);
        cluster.sleep(2_000).await;
        let response = cluster
            .send_request(2, &fetch_by_id_request(topic, 0))
            .await
            .expect("Fetch should get a response");
        assert_eq!(
            ErrorCode::of(response.responses[0].partitions[0].error_code),
            ErrorCode::OffsetOutOfRange
        );
    });
}

#[test]
fn failed_log_directory_is_reported_immediately_or_the_process_exits() {
    for is_controller_reachable in [true, false] {
        run(1, &[STATIC_QUORUM, "log.dirs=/a,/b", "metadata.log.dir=/metadata"], async |cluster| {
            let topic = cluster.start_with_topic(&NODES).await;
            [2, 3].into_iter().for_each(|node| cluster.set_suspended(node, !is_controller_reachable));
            cluster.machine(1).disk.inject_at("t-0", 0, Fault::Sync(std::io::ErrorKind::Other));
            assert_ne!(cluster.produce(1, topic, "a").await, SUCCESS);
            if is_controller_reachable {
                let elapsed_ms = cluster
                    .wait_until("node 2 is the leader", async |cluster| cluster.leader(1).await == 2)
                    .await;
                assert!(elapsed_ms < 200, "{elapsed_ms} ms");
            } else {
                assert!(cluster.wait_for_exit(1).await.contains("could not be reported to any controller"));
            }
        });
    }
}

#[test]
fn group_coordinator_moves_with_its_partition_and_returns_only_committed_offsets() {
    run(1, &[STATIC_QUORUM], async |cluster| {
        let topic_id = cluster.start_with_topic(&NODES).await;
        let find_coordinator = async |cluster: &mut Cluster, node| {
            let request = FindCoordinatorRequest { coordinator_keys: vec!["g".into()], ..Default::default() };
            cluster.send_request(node, &request).await;
            cluster.sleep(2_000).await;
            cluster
                .send_request(node, &request)
                .await
                .expect("FindCoordinator should get a response")
                .coordinators[0]
                .node_id
        };
        let commit = async |cluster: &mut Cluster, node, committed_offset| {
            let partitions = vec![OffsetCommitRequestPartition { committed_offset, ..Default::default() }];
            let topics = vec![OffsetCommitRequestTopic { topic_id, partitions, ..Default::default() }];
            let response = cluster
                .send_request(
                    node,
                    &OffsetCommitRequest { group_id: "g".into(), topics, ..Default::default() },
                )
                .await?;
            Some(ErrorCode::of(response.topics[0].partitions[0].error_code))
        };

        let first = find_coordinator(cluster, 1).await;
        assert_eq!(commit(cluster, first, 7).await, SUCCESS);

        NODES
            .into_iter()
            .filter(|node| *node != first)
            .for_each(|to| cluster.world.cut(&super::host_name(first), &super::host_name(to)));
        assert_ne!(commit(cluster, first, 8).await, SUCCESS, "the commit cannot have been replicated");

        cluster.sleep(20_000).await;
        cluster.settle().await;
        assert_eq!(commit(cluster, first, 9).await, Some(ErrorCode::NotCoordinator));

        let second = find_coordinator(cluster, 1).await;
        let groups =
            vec![OffsetFetchRequestGroup { group_id: "g".into(), topics: None, ..Default::default() }];
        let response = cluster
            .send_request(second, &OffsetFetchRequest { groups, ..Default::default() })
            .await
            .expect("OffsetFetch should get a response");
        assert_eq!(response.groups[0].topics[0].partitions[0].committed_offset, 7);
    });
}

#[test]
fn the_first_write_to_a_new_topic_does_not_wait_for_a_pending_fetch() {
    run(1, &[STATIC_QUORUM, "replica.fetch.wait.max.ms=10000"], async |cluster| {
        cluster.start_with_topic(&NODES).await;
        let topic = cluster.create_topic("new", &[&NODES]).await;
        assert_eq!(cluster.produce(1, topic, "a").await, SUCCESS);
    });
}

#[test]
#[ignore = "slow"]
fn one_check_returns_more_than_a_thousand_leaders() {
    const COUNT: usize = 1_010;
    run(1, &[STATIC_QUORUM, "leader.imbalance.check.interval.seconds=10"], async |cluster| {
        cluster.start_and_sync().await;
        cluster.create_topic(TOPIC, &[&[1, 2][..]; COUNT]).await;
        let mut request = message!(alter_partition_reassignments::AlterPartitionReassignmentsRequest {
            timeout_ms = 4_000, topics [name = TOPIC.into()]
        });
        request.topics[0].partitions.extend((0..).take(COUNT).map(|index| {
            message!(alter_partition_reassignments::ReassignablePartition { partition_index = index, replicas = Some(vec![2, 1]) })
        }));
        cluster.send_request(1, &request).await.unwrap();

        cluster.sleep(12_000).await;
        assert!(cluster.partition_states(3, TOPIC).iter().all(|partition| partition.leader.0 == 2));
    });
}
