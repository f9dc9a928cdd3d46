//! Tests what the partitions of one node share: the commit journal, the checkpoints and the replica fetchers.

use std::io::ErrorKind;
use std::path::Path;

use klamm_log::disk::{DiskOperation, Fault};
use klamm_protocol::ids::{Offset, PartitionIndex, TopicId, Uuid};
use klamm_protocol::messages::create_topics::{CreatableReplicaAssignment, CreatableTopicConfig};
use klamm_protocol::messages::produce::{PartitionProduceData, ProduceRequest};
use klamm_storage::log_dirs::Truncation;

use super::client::{create_topic_request, send_request};
use super::{CONTROLLER, Cluster, run};
use crate::simulation::codes::{BROKER_RESOURCE, TOPIC_RESOURCE};
use crate::simulation::share::{message, set_config_request};
use crate::simulation::{batch, produce_request};

const PARTITIONS: i32 = 24;

/// Returns a request with one record for each partition of a topic from [`Cluster::create_wide_topic`].
fn produce_to_all(topic_id: Uuid) -> ProduceRequest {
    let mut request = produce_request("", 0, batch(&["a"]));
    let topic = &mut request.topic_data[0];
    let first = topic.partition_data[0].clone();
    topic.topic_id = topic_id;
    topic.partition_data =
        (0..PARTITIONS).map(|index| PartitionProduceData { index, ..first.clone() }).collect();
    request.timeout_ms = 4_000;
    request
}

impl Cluster {
    /// Starts two brokers and a dedicated controller.
    async fn start_pair(&mut self) {
        self.use_dedicated_controller();
        self.nodes.retain(|node| *node != 3);
        self.start(CONTROLLER);
        self.start_with_topic(&[1, 2]).await;
    }

    /// Creates a topic whose partitions are all led by node 1 and followed by node 2.
    async fn create_wide_topic(&mut self, name: &'static str) -> Uuid {
        let mut request = create_topic_request(name, &[1, 2]);
        let assignment =
            |partition_index| CreatableReplicaAssignment { partition_index, broker_ids: vec![1, 2] };
        request.topics[0].assignments = (0..PARTITIONS).map(assignment).collect();
        request.topics[0].configs =
            vec![CreatableTopicConfig { name: "klamm.durability".into(), value: Some("flushed".into()) }];

        let created = self.send_request(1, &request).await.unwrap().topics.remove(0);
        assert_eq!(created.error_code, 0);
        self.sleep(1_000).await;
        created.topic_id
    }

    /// Starts two brokers, and makes them create their journals by writing one record to each partition of a topic.
    async fn start_pair_with_journals(&mut self) -> Uuid {
        self.start_pair().await;
        let topic = self.create_wide_topic("wide").await;
        self.produce_successfully(&produce_to_all(topic)).await;
        self.sleep(2_000).await;
        topic
    }

    /// Returns the time that the request took.
    async fn produce_successfully(&mut self, request: &ProduceRequest) -> u64 {
        let started = self.client.mono();
        let response = self.send_request(1, request).await.unwrap();
        assert!(
            response.responses[0].partition_responses.iter().all(|partition| partition.error_code == 0),
            "{response:?}"
        );
        self.client.mono().since_ms(started)
    }

    /// Returns the log end offsets on `node`, or nothing if it is not serving.
    fn end_offsets(&mut self, node: i32, topic_id: Uuid) -> Vec<i64> {
        let Some(broker) = self.machine(node).status.broker.borrow().upgrade() else { return Vec::new() };
        let partitions = broker.topics.load().by_id(TopicId(topic_id)).unwrap().partitions.load_full();
        partitions.iter().flatten().map(|partition| partition.view.limits().end.offset.0).collect()
    }

    fn count_operations(&mut self, node: i32, is_counted: impl Fn(&DiskOperation) -> bool) -> usize {
        self.machine(node).disk.take_journal().iter().filter(|operation| is_counted(operation)).count()
    }
}

#[test]
fn replicas_commit_many_partitions_with_a_few_flushes_and_keep_them_in_a_power_cut() {
    run(1, &[], async |cluster| {
        let topic = cluster.start_pair_with_journals().await;

        for node in [1, 2] {
            cluster.count_operations(node, |_| true);
        }
        cluster.produce_successfully(&produce_to_all(topic)).await;
        for node in [1, 2] {
            let flushes_segments = |operation: &DiskOperation| match operation {
                DiskOperation::Sync(path) => path.extension().is_some_and(|extension| extension == "log"),
                other => *other == DiskOperation::SyncAll,
            };
            assert_eq!(cluster.count_operations(node, flushes_segments), 0);
            cluster.cut_power(node);
        }

        // Alone, the follower cannot copy what it lacks.
        cluster.start(2);
        cluster.wait_until("node 2 serves", async |cluster| !cluster.end_offsets(2, topic).is_empty()).await;
        assert_eq!(cluster.end_offsets(2, topic), [2; PARTITIONS as usize]);
    });
}

#[test]
fn the_journal_does_not_bring_truncated_records_back() {
    run(1, &[], async |cluster| {
        let topic = cluster.start_pair_with_journals().await;
        cluster.produce_successfully(&produce_to_all(topic)).await;

        cluster.set_suspended(1, true);
        let broker = cluster.broker(2);
        let topics = broker.topics.load_full();
        let partition = topics.by_id(TopicId(topic)).unwrap().replica(PartitionIndex(0)).unwrap();
        assert!(partition.view.limits().flushed.offset < Offset(2), "the record is only in the journal");
        let truncate = broker.dirs.truncate(
            &broker.host,
            &partition,
            partition.leader_epoch(),
            Truncation::To(Offset(1)),
        );
        cluster.drive(truncate).await.unwrap();
        cluster.cut_power(2);
        cluster.kill(1);

        cluster.start(2);
        cluster.wait_until("node 2 serves", async |cluster| !cluster.end_offsets(2, topic).is_empty()).await;
        assert_eq!(cluster.end_offsets(2, topic)[..3], [1, 2, 2]);
    });
}

/// The other logs may be truncated while that journal is still there.
#[test]
fn a_journal_that_is_kept_for_an_unopened_log_has_no_other_copies() {
    run(1, &[], async |cluster| {
        let topic = cluster.start_pair_with_journals().await;
        cluster.produce_successfully(&produce_to_all(topic)).await;
        cluster.kill(1);
        cluster.cut_power(2);

        let disk = cluster.machine(2).disk.clone();
        // The broker keeps trying to open the log.
        for _ in 0..100 {
            disk.inject_at("wide-5/00000000000000000000.log", 0, Fault::Read(ErrorKind::OutOfMemory));
        }
        cluster.start(2);
        cluster.wait_until("node 2 serves", async |cluster| !cluster.end_offsets(2, topic).is_empty()).await;
        assert_eq!(cluster.end_offsets(2, topic).len(), PARTITIONS as usize - 1);
        let copies = klamm_log::read_journal(&*disk, Path::new("/data")).unwrap();
        assert_eq!(Vec::from_iter(copies.logs.into_keys()), [(TopicId(topic), PartitionIndex(5))]);

        disk.clear_faults();
        let has_restored_all =
            async |cluster: &mut Cluster| cluster.end_offsets(2, topic) == [2; PARTITIONS as usize];
        cluster.wait_until("the last log has opened", has_restored_all).await;
    });
}

#[test]
fn a_former_leader_truncates_all_its_partitions_with_one_write_of_the_checkpoints() {
    run(1, &["broker.session.timeout.ms=60000"], async |cluster| {
        cluster.start_pair().await;
        let topic = cluster.create_wide_topic("wide").await;
        cluster.produce_successfully(&produce_to_all(topic)).await;

        // The follower's last fetch still gets a response, so only the second of these records is uncommitted.
        cluster.set_suspended(2, true);
        for _ in 0..2 {
            cluster.produce_successfully(&ProduceRequest { acks: 1, ..produce_to_all(topic) }).await;
            cluster.sleep(1_500).await;
        }
        cluster.kill(1);
        cluster.set_suspended(2, false);
        cluster.sleep(5_000).await;
        let kept = cluster.end_offsets(2, topic);
        assert!(kept.iter().all(|end| *end < 3), "{kept:?}");

        cluster.count_operations(1, |_| true);
        cluster.start(1);
        cluster
            .wait_until("node 1 has truncated", async |cluster| cluster.end_offsets(1, topic) == kept)
            .await;
        let replaces_recovery_points = |operation: &DiskOperation| matches!(operation, DiskOperation::Rename(_, to) if to.ends_with("recovery-point-offset-checkpoint"));
        let write_count = cluster.count_operations(1, replaces_recovery_points);
        assert!((1..=3).contains(&write_count), "{write_count} writes");
    });
}

#[test]
fn deleting_a_topic_takes_one_flush_of_its_log_directory() {
    run(1, &["metadata.log.dir=/metadata"], async |cluster| {
        cluster.start_pair().await;
        let topic = cluster.create_wide_topic("wide").await;
        cluster.sleep(2_000).await;
        cluster.count_operations(2, |_| true);

        let request = message!(delete_topics::DeleteTopicsRequest { topics [topic_id = topic, name = None] });
        cluster.send_request(1, &request).await.unwrap();
        cluster.sleep(2_000).await;

        let operations = cluster.machine(2).disk.take_journal();
        let is_mark = |operation: &DiskOperation| matches!(operation, DiskOperation::Rename(_, to) if to.to_string_lossy().ends_with("-delete"));
        let first = operations.iter().position(is_mark).unwrap();
        let (marks, rest) = operations[first..].split_at(PARTITIONS as usize);
        assert!(marks.iter().all(is_mark), "{marks:?}");
        assert_eq!(rest[0], DiskOperation::SyncDir(Path::new("/data").to_owned()));
    });
}

#[test]
fn a_page_cache_topic_does_not_wait_for_the_flushes_of_another() {
    run(1, &[], async |cluster| {
        cluster.start_pair().await;
        let flushed = cluster.create_wide_topic("durable").await;
        let cached = cluster.create_wide_topic("cached").await;
        let change = set_config_request(TOPIC_RESOURCE, "cached", "klamm.durability", "page_cache");
        cluster.send_request(1, &change).await.unwrap();
        cluster.sleep(2_000).await;
        cluster.produce_successfully(&produce_to_all(cached)).await;

        cluster.machine(2).disk.set_slow("durable-0/000", 2_000);
        let mut slow_request = produce_to_all(flushed);
        slow_request.topic_data[0].partition_data.truncate(1);
        let client = cluster.client.clone();
        let slow_produce = async { send_request(&client, 1, &slow_request).await };
        let quick_produce = async {
            cluster.sleep(200).await;
            cluster.produce_successfully(&produce_to_all(cached)).await
        };
        tokio::select! { biased;
            _ = slow_produce => panic!("the flushed topic should still be waiting"),
            elapsed_ms = quick_produce => assert!(elapsed_ms < 200, "{elapsed_ms} ms"),
        }
    });
}

#[test]
fn the_number_of_fetchers_changes_without_delaying_producers() {
    run(1, &["num.replica.fetchers=3"], async |cluster| {
        cluster.start_pair().await;
        let topic = cluster.create_wide_topic("wide").await;
        let fetcher_count = |cluster: &mut Cluster| cluster.broker(1).connection_limits.count();

        for count in ["3", "1", "4", "2"] {
            cluster
                .send_request(1, &set_config_request(BROKER_RESOURCE, "", "num.replica.fetchers", count))
                .await
                .unwrap();
            for _ in 0..20 {
                let elapsed_ms = cluster.produce_successfully(&produce_to_all(topic)).await;
                assert!(elapsed_ms < 200, "{elapsed_ms} ms with {count} fetchers");
                cluster.sleep(70).await;
            }
            assert_eq!(fetcher_count(cluster).to_string(), count);
        }
    });
}
