//! Tests how a controller quorum is bootstrapped, extended and repaired, and which nodes are refused.

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use klamm_protocol::messages::remove_raft_voter::RemoveRaftVoterRequest;
use klamm_protocol::messages::update_features::{FeatureUpdateKey, UpdateFeaturesRequest};

use super::client::{TOPIC, creation};
use super::{Cluster, DYNAMIC, NODES, STATIC, run};

fn waits_for(cluster: &mut Cluster, node: i32) -> String {
    cluster.machine(node).process.as_ref().expect("the node should be running").progress.text()
}

#[test]
fn first_listed_controller_bootstraps_once_and_not_again_after_losing_its_disk() {
    run(1, &[DYNAMIC], async |cluster| {
        cluster.start(1);
        cluster.pass(100_000).await;
        assert_eq!(
            waits_for(cluster, 1),
            "waiting for n2:9093,n3:9093: a new cluster starts once all its controllers are up, with the same list \
             in the same order"
        );
        let topic = cluster.begin(&NODES).await;
        assert!(cluster.has_voters(&NODES).await);
        assert_eq!(cluster.send(1, topic, "kept").await, Some(ErrorCode::None));
        cluster.lose_disk(1);
        cluster.kill(2);
        cluster.start(1);
        cluster.pass(100_000).await;
        assert!(waits_for(cluster, 1).starts_with("no controller leads"));
        cluster.calm().await;
        cluster.kill(3);
        assert_eq!(cluster.read(1, 1).await, ["kept"]);
    });
}

#[test]
fn single_node_grows_to_three_and_can_then_be_lost() {
    run(2, &[], async |cluster| {
        let topic = cluster.begin(&[1]).await;
        assert_eq!(cluster.send(1, topic, "early").await, Some(ErrorCode::None));
        cluster.terminate(1);
        assert_eq!(cluster.last_words(1).await, "stopped cleanly: true");
        cluster.settings.push(DYNAMIC.to_owned());
        cluster.start_all();
        cluster.until("all three nodes are voters", async |cluster| cluster.has_voters(&NODES).await).await;
        cluster.pass(1_000).await;
        let partitions = vec![ReassignablePartition { partition_index: 0, replicas: Some(NODES.to_vec()) }];
        let topics = vec![ReassignableTopic { name: TOPIC.into(), partitions }];
        cluster.ask(2, &AlterPartitionReassignmentsRequest { topics, ..Default::default() }).await;
        cluster.calm().await;
        cluster.lose_disk(1);
        assert_eq!(cluster.read(2, 1).await, ["early"]);
    });
}

#[test]
fn static_quorum_is_upgraded_and_its_leader_replaced() {
    run(3, &[STATIC], async |cluster| {
        cluster.begin(&NODES).await;
        let upgrade =
            FeatureUpdateKey { feature: "kraft.version".into(), max_version_level: 1, ..Default::default() };
        let answer = cluster
            .ask(1, &UpdateFeaturesRequest { feature_updates: vec![upgrade], ..Default::default() })
            .await;
        assert_eq!(answer.expect("UpdateFeatures should get a response").error_code, 0);
        cluster.settings = vec![format!("{DYNAMIC},n4:9093")];
        cluster.start(4);
        cluster
            .until("all four nodes are voters", async |cluster| cluster.has_voters(&[1, 2, 3, 4]).await)
            .await;
        let quorum = cluster.quorum(1).await.expect("the quorum should be described");
        let voter_id = quorum.leader_id;
        let voter_directory_id = quorum.current_voters[voter_id as usize - 1].replica_directory_id;
        let answer =
            cluster.ask(1, &RemoveRaftVoterRequest { cluster_id: None, voter_id, voter_directory_id }).await;
        assert_eq!(answer.expect("RemoveRaftVoter should get a response").error_code, 0);
        let left: Vec<i32> = (1..=4).filter(|node| *node != voter_id).collect();
        cluster.kill(left[0]);
        cluster.start(left[0]);
        cluster.pass(20_000).await;
        assert!(cluster.has_voters(&left).await);
        let created = cluster
            .ask(voter_id, &creation("later", &left))
            .await
            .expect("the removed voter's broker should keep serving");
        assert_eq!(created.topics[0].error_code, 0);
    });
}

#[test]
fn node_that_would_endanger_the_quorum_does_not_start() {
    for layout in [STATIC, DYNAMIC] {
        run(4, &[layout], async |cluster| {
            cluster.begin(&NODES).await;
            let epoch = cluster.quorum(1).await.expect("the quorum should be described").leader_epoch;
            let mut refused = async |more: &[&str], expected: &str| {
                cluster.start_with(4, more);
                let said = cluster.last_words(4).await;
                assert!(said.contains(expected), "{said}");
            };
            refused(
                &["node.id=2"],
                "a controller with node.id=2 is alive in cluster kLaMmPeErKaFkA0000000A, at n2:9093",
            )
            .await;
            let brokers =
                ["controller.quorum.voters=", "controller.quorum.bootstrap.servers=n1:9092,n2:9092"];
            refused(&brokers, "n2:9092 is a listener of a broker").await;
            if layout == STATIC {
                let expected =
                    "n1:9093 has the voters {1, 2, 3}, and controller.quorum.voters names {1, 4} here";
                refused(&["controller.quorum.voters=1@n1:9093,4@n4:9093"], expected).await;
            }
            assert_eq!(cluster.quorum(1).await.expect("the quorum should be described").leader_epoch, epoch);
        });
    }
}

#[test]
fn static_voter_rejects_a_changed_voter_set() {
    run(5, &[STATIC], async |cluster| {
        cluster.begin(&NODES).await;
        cluster.kill(3);
        cluster.start_with(3, &["controller.quorum.voters=3@n3:9093,4@n4:9093"]);
        assert!(cluster.last_words(3).await.starts_with("/data has the voters {1, 2, 3}"));
    });
}

#[test]
fn request_is_retried_on_the_next_controller_when_one_is_paused() {
    run(6, &[STATIC], async |cluster| {
        cluster.begin(&NODES).await;
        let leader = cluster.quorum(1).await.expect("the quorum should be described").leader_id;
        cluster.set_suspended(leader, true);
        let other = 1 + leader % 3;
        let created = cluster
            .ask(other, &creation("later", &[other]))
            .await
            .expect("the response should arrive before the client times out");
        assert_eq!(created.topics[0].error_code, 0);
    });
}

#[test]
fn quorum_leader_with_a_full_disk_gives_up_leadership() {
    run(7, &[STATIC], async |cluster| {
        cluster.begin(&NODES).await;
        let leader = cluster.quorum(1).await.expect("the quorum should be described").leader_id;
        let disk = cluster.machine(leader).disk.clone();
        disk.set_capacity_bytes(Some(disk.used_bytes()));
        let other = 1 + leader % 3;
        let created = cluster
            .ask(other, &creation("later", &[other]))
            .await
            .expect("CreateTopics should get a response");
        assert_eq!(created.topics[0].error_code, 0);
        cluster.calm().await;
    });
}
