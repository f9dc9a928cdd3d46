//! Tests which records count as committed, and how requests are handled, while a leader has too few followers
//! or has been replaced.

use std::path::Path;

use klamm_log::disk::{Disk, DiskOperation};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{NodeId, PartitionIndex, TopicId, Uuid};
use klamm_protocol::messages::metadata::MetadataRequest;

use super::client::{TOPIC, create_topic_request, fetch_by_id_request, produce};
use super::{CONTROLLER, Cluster, host_name, run};
use crate::peers::connection::{Peer, with_timeout};
use crate::security::OutboundIdentity;
use crate::simulation::codes::TOPIC_RESOURCE;
use crate::simulation::share::{find_coordinator_request, message, set_config_request};
use crate::simulation::{batch, produce_request, values};

const SUCCESS: Option<ErrorCode> = Some(ErrorCode::None);
const TWO_DIRECTORIES: [&str; 2] = ["log.dirs=/a,/b", "metadata.log.dir=/metadata"];

impl Cluster {
    /// Starts two brokers and a dedicated controller. Node 1 leads the test topic, which has one committed
    /// record.
    async fn start_two_brokers(&mut self) -> Uuid {
        self.use_dedicated_controller();
        self.nodes.retain(|node| *node != 3);
        self.start(CONTROLLER);
        let topic = self.start_with_topic(&[1, 2]).await;
        assert_eq!(self.produce(1, topic, "committed").await, SUCCESS);
        topic
    }

    async fn produce_with_acks_1(&mut self, node: i32, topic_id: Uuid, value: &str) {
        let mut request = produce_request(TOPIC, 0, batch(&[value]));
        request.acks = 1;
        request.topic_data[0].topic_id = topic_id;
        assert_eq!(
            self.send_request(node, &request).await.unwrap().responses[0].partition_responses[0].error_code,
            0
        );
    }

    async fn wait_for_isr(&mut self, leader: i32, size: usize) {
        self.wait_until("the partition has the expected leader and ISR size", async |cluster| {
            cluster.describe_partition(leader).await.is_some_and(|(_, partition)| {
                partition.leader_id == leader && partition.isr_nodes.len() == size
            })
        })
        .await;
    }

    /// Stops the follower and leaves the leader with a record that cannot be committed.
    async fn leave_uncommitted_record(&mut self, topic: Uuid) {
        self.kill(2);
        self.wait_for_isr(1, 1).await;
        self.produce_with_acks_1(1, topic, "uncommitted").await;
    }

    async fn move_to_the_other_directory(&mut self) {
        let is_in_a = self.machine(1).disk.exists(Path::new("/a/t-0")).unwrap();
        let target = if is_in_a { "/b" } else { "/a" };
        let request = message!(alter_replica_log_dirs::AlterReplicaLogDirsRequest {
            dirs [path = target.into(), topics [name = TOPIC.into(), partitions = vec![0]]]
        });
        self.send_request(1, &request).await.unwrap();
        let moved = Path::new(target).join("t-0");
        self.wait_until("the log has moved", async |cluster| cluster.machine(1).disk.exists(&moved).unwrap())
            .await;
        self.sleep(1_000).await;
    }

    async fn restart(&mut self, node: i32) {
        self.terminate(node);
        self.wait_for_exit(node).await;
        self.start(node);
    }
}

#[test]
fn a_clean_restart_does_not_commit_the_uncommitted_end() {
    run(1, &[], async |cluster| {
        let topic = cluster.start_two_brokers().await;
        cluster.leave_uncommitted_record(topic).await;
        cluster.restart(1).await;
        cluster.wait_for_isr(1, 1).await;
        assert_eq!(
            values(&cluster.send_request(1, &fetch_by_id_request(topic, 0)).await.unwrap()),
            ["committed"]
        );
    });
}

#[test]
fn the_high_watermark_moves_with_the_log_to_another_directory() {
    run(1, &TWO_DIRECTORIES, async |cluster| {
        let topic = cluster.start_two_brokers().await;
        cluster.leave_uncommitted_record(topic).await;
        cluster.move_to_the_other_directory().await;
        assert_eq!(
            values(&cluster.send_request(1, &fetch_by_id_request(topic, 0)).await.unwrap()),
            ["committed"]
        );
    });
}

#[test]
fn followers_fetch_from_a_moved_log_at_once() {
    let settings = [TWO_DIRECTORIES[0], TWO_DIRECTORIES[1], "replica.fetch.wait.max.ms=9000"];
    run(1, &settings, async |cluster| {
        let topic = cluster.start_two_brokers().await;
        cluster.move_to_the_other_directory().await;

        let start = cluster.client.mono();
        assert_eq!(cluster.produce(1, topic, "moved").await, SUCCESS);
        assert!(cluster.client.mono() < start.plus_ms(1_000));
    });
}

#[test]
#[ignore = "slow"]
fn directory_move_is_reported_until_the_controller_has_recorded_it() {
    run(1, &TWO_DIRECTORIES, async |cluster| {
        let topic = cluster.start_two_brokers().await;
        let recorded_directory = |cluster: &mut Cluster| {
            let image = cluster.broker(1).image.load_full();
            image.partition(TopicId(topic), PartitionIndex(0)).unwrap().directory_of(NodeId(1))
        };
        cluster.sleep(5_000).await;
        let before = recorded_directory(cluster);
        cluster.kill(CONTROLLER);
        cluster.move_to_the_other_directory().await;
        cluster.sleep(120_000).await;
        cluster.start(CONTROLLER);
        cluster
            .wait_until("the metadata has the new directory", async |cluster| {
                recorded_directory(cluster) != before
            })
            .await;
    });
}

#[test]
fn log_moved_by_hand_out_of_a_removed_directory_can_still_be_the_leader() {
    run(1, &TWO_DIRECTORIES, async |cluster| {
        cluster.start_two_brokers().await;
        cluster.sleep(5_000).await;
        for node in [1, 2] {
            cluster.terminate(node);
            cluster.wait_for_exit(node).await;
            let machine = cluster.machine(node);
            let is_in_a = machine.disk.exists(Path::new("/a/t-0")).unwrap();
            let from = Path::new(if is_in_a { "/a" } else { "/b" });
            let to = Path::new(if is_in_a { "/b" } else { "/a" });
            machine.disk.rename(&from.join("t-0"), &to.join("t-0")).unwrap();
            machine.settings.push(format!("log.dirs={}", to.display()));
        }
        cluster.start_all();
        assert_eq!(cluster.consume(1, 1).await, ["committed"]);
    });
}

#[test]
fn list_offsets_returns_the_high_watermark_under_min_isr() {
    run(1, &[], async |cluster| {
        let topic = cluster.start_two_brokers().await;
        cluster.leave_uncommitted_record(topic).await;
        let request = message!(list_offsets::ListOffsetsRequest {
            replica_id = -1, topics [name = TOPIC.into(), partitions [timestamp = -1]]
        });
        assert_eq!(
            cluster.send_request(1, &request).await.expect("ListOffsets should get a response").topics[0]
                .partitions[0]
                .offset,
            1
        );
    });
}

#[test]
fn offset_commit_that_cannot_be_replicated_times_out_and_later_ones_are_rejected() {
    run(1, &["offsets.commit.timeout.ms=1000"], async |cluster| {
        let topic_id = cluster.start_two_brokers().await;
        cluster.send_request(1, &create_topic_request("__consumer_offsets", &[1, 2])).await.unwrap();
        cluster.send_request(1, &find_coordinator_request(0, "g")).await.unwrap();

        let request = message!(offset_commit::OffsetCommitRequest {
            group_id = "g".into(), topics [topic_id = topic_id, partitions []]
        });
        let commit = async |cluster: &mut Cluster| {
            Some(ErrorCode::of(cluster.send_request(1, &request).await?.topics[0].partitions[0].error_code))
        };
        cluster
            .wait_until("an offset commit succeeds", async |cluster| commit(cluster).await == SUCCESS)
            .await;

        cluster.set_suspended(2, true);
        assert_eq!(commit(cluster).await, Some(ErrorCode::CoordinatorNotAvailable));
        cluster.wait_for_isr(1, 1).await;
        assert_eq!(commit(cluster).await, Some(ErrorCode::CoordinatorNotAvailable));

        cluster.set_suspended(2, false);
        cluster
            .wait_until("an offset commit succeeds again", async |cluster| commit(cluster).await == SUCCESS)
            .await;
    });
}

#[test]
fn stable_offsets_come_only_from_a_coordinator_that_still_leads() {
    run(1, &[], async |cluster| {
        cluster.start_two_brokers().await;
        cluster.send_request(1, &create_topic_request("__consumer_offsets", &[1, 2])).await.unwrap();
        let request = message!(offset_fetch::OffsetFetchRequest { require_stable = true, groups [group_id = "g".into()] });
        let fetch_offsets = async |cluster: &mut Cluster| {
            Some(ErrorCode::of(cluster.send_request(1, &request).await?.groups[0].error_code))
        };
        cluster
            .wait_until("the coordinator has loaded", async |cluster| fetch_offsets(cluster).await == SUCCESS)
            .await;
        cluster.kill(CONTROLLER);
        cluster.sleep(20_000).await;
        assert_eq!(
            fetch_offsets(cluster).await,
            SUCCESS,
            "the follower should confirm that node 1 is still the leader"
        );
        cluster.disconnect(1, 2);
        assert_eq!(fetch_offsets(cluster).await, Some(ErrorCode::NotCoordinator));
    });
}

#[test]
fn a_coordinator_whose_disk_is_too_full_to_learn_of_its_successor_returns_no_stable_offsets() {
    run(1, &[], async |cluster| {
        let topic_id = cluster.start_two_brokers().await;
        cluster.send_request(1, &create_topic_request("__consumer_offsets", &[1, 2])).await.unwrap();
        cluster
            .send_request(
                1,
                &set_config_request(TOPIC_RESOURCE, "__consumer_offsets", "min.insync.replicas", "1"),
            )
            .await;
        cluster.sleep(1_000).await;
        cluster.machine(1).disk.set_capacity_bytes(Some(0));
        cluster.produce(1, topic_id, &"a".repeat(100_000)).await;
        cluster.sleep(10_000).await;
        let request = message!(offset_fetch::OffsetFetchRequest { require_stable = true, groups [group_id = "g".into()] });
        for (node, expected) in [(2, ErrorCode::None), (1, ErrorCode::NotCoordinator)] {
            assert_eq!(
                ErrorCode::of(cluster.send_request(node, &request).await.unwrap().groups[0].error_code),
                expected
            );
        }
    });
}

#[test]
fn isolated_transaction_coordinator_does_not_confirm_requests_from_memory() {
    run(1, &[], async |cluster| {
        cluster.start_two_brokers().await;
        cluster.send_request(1, &create_topic_request("__transaction_state", &[1, 2])).await.unwrap();
        cluster.sleep(1_000).await;

        let init = message!(init_producer_id::InitProducerIdRequest {
            transactional_id = Some("id".into()), transaction_timeout_ms = 60_000
        });
        let producer = cluster.send_request(1, &init).await.unwrap();
        let request = message!(add_partitions_to_txn::AddPartitionsToTxnRequest {
            transactions [
                transactional_id = "id".into(), producer_id = producer.producer_id,
                producer_epoch = producer.producer_epoch, topics [name = TOPIC.into(), partitions = vec![0]]
            ]
        });
        let add = async |cluster: &mut Cluster| {
            let mut response = cluster.send_request(1, &request).await.unwrap();
            let topic = response.results_by_transaction.remove(0).topic_results.remove(0);
            ErrorCode::of(topic.results_by_partition[0].partition_error_code)
        };
        assert_eq!(add(cluster).await, ErrorCode::None);

        cluster.disconnect(1, 2);
        cluster.disconnect(1, CONTROLLER);
        cluster.sleep(15_000).await;
        assert_eq!(add(cluster).await, ErrorCode::NotCoordinator);
    });
}

#[test]
fn pending_produce_completes_when_a_reassignment_removes_the_follower_it_waits_for() {
    run(1, &[], async |cluster| {
        let topic = cluster.start_two_brokers().await;
        cluster.set_suspended(2, true);
        let client = cluster.client.clone();
        let request = message!(alter_partition_reassignments::AlterPartitionReassignmentsRequest {
            topics [name = TOPIC.into(), partitions [replicas = Some(vec![1])]]
        });
        let (produced, _) = tokio::join!(produce(&client, 1, topic, "waiting"), async {
            cluster.sleep(200).await;
            cluster.send_request(1, &request).await
        });
        assert_eq!(produced.map(|response| response.error_code), Some(0));
    });
}

#[test]
fn replaced_leader_does_not_treat_its_end_as_committed() {
    run(1, &[], async |cluster| {
        let topic = cluster.start_two_brokers().await;
        cluster.leave_uncommitted_record(topic).await;
        let broker = cluster.broker(1);
        let partition =
            broker.topics.load().by_id(TopicId(topic)).unwrap().replica(PartitionIndex(0)).unwrap().clone();
        let (is_committed, ()) = tokio::join!(partition.committed(&broker.host), async {
            cluster.disconnect(1, CONTROLLER);
            cluster.start(2);
            cluster.wait_for_isr(2, 1).await;
            cluster.heal();
            cluster.wait_for_isr(2, 2).await;
        });
        assert!(!is_committed);
    });
}

#[test]
fn the_recovery_point_is_lowered_on_disk_before_a_log_is_truncated() {
    run(1, &[], async |cluster| {
        let topic = cluster.start_two_brokers().await;
        cluster.leave_uncommitted_record(topic).await;
        cluster.terminate(1);
        cluster.wait_for_exit(1).await;
        cluster.start(2);
        cluster.wait_for_isr(2, 1).await;
        cluster.produce_with_acks_1(2, topic, "successor").await;

        let disk = cluster.machine(1).disk.clone();
        let checkpoint = || {
            let file = Path::new("/data/recovery-point-offset-checkpoint");
            let text = String::from_utf8(disk.after_power_cut(0).read_file(file, 100).unwrap()).unwrap();
            text.lines().last().unwrap().to_owned()
        };
        assert_eq!(checkpoint(), "t 0 2");

        drop(disk.take_journal());
        cluster.start(1);
        let is_truncation = |operation: &DiskOperation| matches!(operation, DiskOperation::SetLen(path, _) if path.ends_with("t-0/00000000000000000000.log"));
        cluster
            .wait_until("the log is truncated", async |_| disk.take_journal().iter().any(is_truncation))
            .await;
        assert_eq!(checkpoint(), "t 0 1");
    });
}

#[test]
fn unclean_election_undoes_a_deletion_that_the_new_leader_never_saw() {
    run(1, &[], async |cluster| {
        let topic = cluster.start_two_brokers().await;
        cluster.send_request(1, &set_config_request(TOPIC_RESOURCE, TOPIC, "min.insync.replicas", "1")).await;

        cluster.kill(2);
        cluster.wait_for_isr(1, 1).await;
        for _ in 0..5 {
            assert_eq!(cluster.produce(1, topic, "old").await, SUCCESS);
        }
        let deletion = message!(delete_records::DeleteRecordsRequest {
            timeout_ms = 1_000, topics [name = TOPIC.into(), partitions [offset = 5]]
        });
        cluster.send_request(1, &deletion).await.unwrap();

        cluster.kill(1);
        cluster.start(2);
        cluster
            .wait_until("node 2 serves", async |cluster| cluster.describe_partition(2).await.is_some())
            .await;
        cluster
            .send_request(
                2,
                &message!(elect_leaders::ElectLeadersRequest { election_type = 1, topic_partitions = None }),
            )
            .await;
        cluster.wait_for_isr(2, 1).await;

        cluster.start(1);
        cluster.wait_for_isr(2, 2).await;
        for _ in 0..8 {
            assert_eq!(cluster.produce(2, topic, "new").await, SUCCESS);
        }

        cluster.restart(1).await;
        cluster.sleep(5_000).await;
        cluster.kill(2);
        cluster.wait_for_isr(1, 1).await;
        assert_eq!(
            values(&cluster.send_request(1, &fetch_by_id_request(topic, 1)).await.unwrap()),
            ["new"; 8]
        );
    });
}

#[test]
fn a_request_that_a_broker_has_abandoned_never_arrives() {
    run(1, &[], async |cluster| {
        cluster.start_with_topic(&[1]).await;
        let client = cluster.client.clone();
        let peer = Peer::connect(&client, &host_name(1), 9092, &OutboundIdentity::plain("peer".to_owned()))
            .await
            .unwrap();
        cluster.world.cut("client", &host_name(1));
        assert!(
            cluster
                .drive(with_timeout(&client, 1_000, peer.send(&create_topic_request("late", &[1]), 0)))
                .await
                .is_err()
        );
        cluster.world.heal("client", &host_name(1));
        cluster.sleep(5_000).await;
        let metadata =
            cluster.send_request(1, &MetadataRequest { topics: None, ..Default::default() }).await.unwrap();
        assert_eq!(metadata.topics.len(), 1);
    });
}
