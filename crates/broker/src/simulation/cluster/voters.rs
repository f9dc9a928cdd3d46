//! Tests how a controller quorum is bootstrapped, extended and repaired, and which nodes are refused.

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use klamm_protocol::messages::remove_raft_voter::RemoveRaftVoterRequest;
use klamm_protocol::messages::update_features::{FeatureUpdateKey, UpdateFeaturesRequest};

use super::client::{TOPIC, create_topic_request};
use super::{Cluster, DYNAMIC_QUORUM, NODES, STATIC_QUORUM, run};

fn startup_progress(cluster: &mut Cluster, node: i32) -> String {
    cluster.machine(node).process.as_ref().expect("the node should be running").progress.text()
}

#[test]
#[ignore = "slow"]
fn first_listed_controller_bootstraps_once_and_not_again_after_losing_its_disk() {
    run(1, &[DYNAMIC_QUORUM], async |cluster| {
        cluster.start(1);
        cluster.sleep(100_000).await;
        assert_eq!(
            startup_progress(cluster, 1),
            "waiting for n2:9093,n3:9093: a new cluster starts once all its controllers are running and list the \
             same controllers in the same order"
        );
        let topic = cluster.start_with_topic(&NODES).await;
        assert!(cluster.has_voters(&NODES).await);
        assert_eq!(cluster.produce(1, topic, "kept").await, Some(ErrorCode::None));
        cluster.lose_disk(1);
        cluster.kill(2);
        cluster.start(1);
        cluster.sleep(100_000).await;
        assert!(startup_progress(cluster, 1).starts_with("no controller leads"));
        cluster.settle().await;
        cluster.kill(3);
        assert_eq!(cluster.consume(1, 1).await, ["kept"]);
    });
}

#[test]
fn single_node_grows_to_three_and_can_then_be_lost() {
    run(2, &[], async |cluster| {
        let topic = cluster.start_with_topic(&[1]).await;
        assert_eq!(cluster.produce(1, topic, "early").await, Some(ErrorCode::None));
        cluster.terminate(1);
        assert_eq!(cluster.wait_for_exit(1).await, "stopped cleanly: true");
        cluster.settings.push(DYNAMIC_QUORUM.to_owned());
        cluster.start_all();
        cluster
            .wait_until("all three nodes are voters", async |cluster| cluster.has_voters(&NODES).await)
            .await;
        cluster.sleep(1_000).await;
        let partitions = vec![ReassignablePartition { partition_index: 0, replicas: Some(NODES.to_vec()) }];
        let topics = vec![ReassignableTopic { name: TOPIC.into(), partitions }];
        cluster.send_request(2, &AlterPartitionReassignmentsRequest { topics, ..Default::default() }).await;
        cluster.settle().await;
        cluster.lose_disk(1);
        assert_eq!(cluster.consume(2, 1).await, ["early"]);
    });
}

#[test]
fn static_quorum_is_upgraded_and_its_leader_replaced() {
    run(3, &[STATIC_QUORUM], async |cluster| {
        cluster.start_with_topic(&NODES).await;
        let upgrade =
            FeatureUpdateKey { feature: "kraft.version".into(), max_version_level: 1, ..Default::default() };
        let response = cluster
            .send_request(1, &UpdateFeaturesRequest { feature_updates: vec![upgrade], ..Default::default() })
            .await;
        assert_eq!(response.expect("UpdateFeatures should get a response").error_code, 0);

        cluster.settings = vec![format!("{DYNAMIC_QUORUM},n4:9093")];
        cluster.start(4);
        cluster
            .wait_until("all four nodes are voters", async |cluster| cluster.has_voters(&[1, 2, 3, 4]).await)
            .await;

        let quorum = cluster.describe_quorum(1).await.expect("the quorum should be described");
        let voter_id = quorum.leader_id;
        let voter_directory_id = quorum.current_voters[voter_id as usize - 1].replica_directory_id;
        let response = cluster
            .send_request(1, &RemoveRaftVoterRequest { cluster_id: None, voter_id, voter_directory_id })
            .await;
        assert_eq!(response.expect("RemoveRaftVoter should get a response").error_code, 0);

        let remaining: Vec<i32> = (1..=4).filter(|node| *node != voter_id).collect();
        cluster.kill(remaining[0]);
        cluster.start(remaining[0]);
        cluster.sleep(20_000).await;
        assert!(cluster.has_voters(&remaining).await);
        let created = cluster
            .send_request(voter_id, &create_topic_request("later", &remaining))
            .await
            .expect("the removed voter's broker should keep serving");
        assert_eq!(created.topics[0].error_code, 0);
    });
}

#[test]
fn node_that_would_endanger_the_quorum_does_not_start() {
    for layout in [STATIC_QUORUM, DYNAMIC_QUORUM] {
        run(4, &[layout], async |cluster| {
            cluster.start_with_topic(&NODES).await;
            let epoch =
                cluster.describe_quorum(1).await.expect("the quorum should be described").leader_epoch;
            let mut assert_start_fails = async |overrides: &[&str], expected: &str| {
                cluster.start_with(4, overrides);
                let exit_reason = cluster.wait_for_exit(4).await;
                assert!(exit_reason.contains(expected), "{exit_reason}");
            };

            assert_start_fails(
                &["node.id=2"],
                "a controller with node.id=2 is alive in cluster kLaMmPeErKaFkA0000000A, at n2:9093",
            )
            .await;
            let brokers =
                ["controller.quorum.voters=", "controller.quorum.bootstrap.servers=n1:9092,n2:9092"];
            assert_start_fails(&brokers, "n2:9092 is a listener of a broker").await;
            if layout == STATIC_QUORUM {
                let expected =
                    "n1:9093 has the voters {1, 2, 3}, and controller.quorum.voters names {1, 4} here";
                assert_start_fails(&["controller.quorum.voters=1@n1:9093,4@n4:9093"], expected).await;
            }

            assert_eq!(
                cluster.describe_quorum(1).await.expect("the quorum should be described").leader_epoch,
                epoch
            );
        });
    }
}

#[test]
fn static_voter_rejects_a_changed_voter_set() {
    run(5, &[STATIC_QUORUM], async |cluster| {
        cluster.start_with_topic(&NODES).await;
        cluster.kill(3);
        cluster.start_with(3, &["controller.quorum.voters=3@n3:9093,4@n4:9093"]);
        assert!(cluster.wait_for_exit(3).await.starts_with("/data has the voters {1, 2, 3}"));
    });
}

#[test]
fn request_is_retried_on_the_next_controller_when_one_is_paused() {
    run(6, &[STATIC_QUORUM], async |cluster| {
        cluster.start_with_topic(&NODES).await;
        let leader = cluster.describe_quorum(1).await.expect("the quorum should be described").leader_id;
        cluster.set_suspended(leader, true);
        let other = 1 + leader % 3;
        let created = cluster
            .send_request(other, &create_topic_request("later", &[other]))
            .await
            .expect("the response should arrive before the client times out");
        assert_eq!(created.topics[0].error_code, 0);
    });
}

#[test]
fn quorum_leader_with_a_full_disk_gives_up_leadership() {
    run(7, &[STATIC_QUORUM], async |cluster| {
        cluster.start_with_topic(&NODES).await;
        let leader = cluster.describe_quorum(1).await.expect("the quorum should be described").leader_id;
        let disk = cluster.machine(leader).disk.clone();
        disk.set_capacity_bytes(Some(disk.used_bytes()));
        let other = 1 + leader % 3;
        let created = cluster
            .send_request(other, &create_topic_request("later", &[other]))
            .await
            .expect("CreateTopics should get a response");
        assert_eq!(created.topics[0].error_code, 0);
        cluster.settle().await;
    });
}

#[test]
fn a_voter_without_any_space_survives_an_election_and_a_truncation() {
    run(7, &[STATIC_QUORUM], async |cluster| {
        cluster.start_with_topic(&NODES).await;
        let leader = cluster.describe_quorum(1).await.unwrap().leader_id;
        let process = cluster.broker(leader);
        NODES.into_iter().filter(|node| *node != leader).for_each(|node| cluster.disconnect(leader, node));
        cluster.send_request(leader, &create_topic_request("uncommitted", &[leader])).await;

        cluster.heal();
        let disk = cluster.machine(leader).disk.clone();
        disk.set_capacity_bytes(Some(0));
        cluster.sleep(10_000).await;
        assert!(!cluster.is_synced(leader));

        disk.set_capacity_bytes(None);
        disk.inject_at(".log", 0, klamm_log::disk::Fault::SetLen(std::io::ErrorKind::StorageFull));
        cluster.sleep(10_000).await;
        assert!(std::sync::Arc::ptr_eq(&process, &cluster.broker(leader)) && cluster.is_synced(leader));
    });
}

#[test]
fn a_broker_names_the_setting_that_opens_a_single_nodes_controller_port() {
    run(1, &["controller.quorum.voters=1@n1:9093"], async |cluster| {
        cluster.start(1);
        cluster.start_with(2, &["process.roles=broker", "listeners=PLAINTEXT://:9092"]);
        cluster.sleep(3_000).await;
        assert!(startup_progress(cluster, 2).contains("klamm.standalone=false"));

        cluster.kill(1);
        cluster.start_with(1, &["klamm.standalone=false"]);
        cluster.start_with_topic(&[1, 2]).await;
    });
}
