//! Tests how many replicas a new topic gets, and on which brokers.

use klamm_cluster::image::PartitionImage;
use klamm_protocol::ids::NodeId;
use klamm_protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic};

use super::client::create_topic_request;
use super::{CONTROLLER, Cluster, NODES, run};

impl Cluster {
    /// Has `node` auto-create a topic, and returns its partitions as soon as it knows them.
    async fn auto_create(&mut self, node: i32, name: &'static str) -> Vec<PartitionImage> {
        let topics = Some(vec![MetadataRequestTopic { name: Some(name.into()), ..Default::default() }]);
        self.send_request(
            node,
            &MetadataRequest { topics, allow_auto_topic_creation: true, ..Default::default() },
        )
        .await
        .unwrap();
        self.wait_until("the topic exists", async |cluster| {
            cluster.broker(node).image.load().topic_by_name(name).is_some()
        })
        .await;
        self.partition_states(node, name)
    }
}

#[test]
fn each_default_comes_from_the_broker_if_it_sets_one_and_otherwise_from_the_controller() {
    run(1, &[], async |cluster| {
        cluster.use_dedicated_controller();
        for (node, setting) in [
            (1, "default.replication.factor=3"),
            (2, "num.partitions=1"),
            (CONTROLLER, "default.replication.factor=2"),
            (CONTROLLER, "num.partitions=4"),
        ] {
            cluster.machine(node).settings.push(setting.to_owned());
        }
        cluster.start(CONTROLLER);
        cluster.start_with_topic(&NODES).await;

        for (node, name, expected) in [(1, "a", (4, 3)), (2, "b", (1, 2)), (3, "c", (4, 2))] {
            let partitions = cluster.auto_create(node, name).await;
            assert_eq!((partitions.len(), partitions[0].replicas.len()), expected, "broker {node}");
        }
    });
}

#[test]
#[ignore = "slow"]
fn new_partitions_avoid_a_broker_for_as_long_as_its_disk_hangs() {
    run(1, &["num.partitions=3", "default.replication.factor=2"], async |cluster| {
        cluster.use_dedicated_controller();
        cluster.machine(2).settings.push("default.replication.factor=3".to_owned());
        cluster.start(CONTROLLER);
        let topic = cluster.start_with_topic(&NODES).await;
        let stalled = NodeId(3);
        cluster.machine(3).disk.set_slow("/", 70_000);
        cluster.produce(1, topic, "late").await;
        cluster.sleep(40_000).await;

        assert!(cluster.broker(1).image.load().is_active(stalled));
        assert!(cluster.auto_create(1, "a").await.iter().all(|state| !state.replicas.contains(&stalled)));
        for state in cluster.auto_create(2, "b").await {
            assert_eq!((state.replicas[2], state.isr.len(), state.partition_epoch), (stalled, 2, 0));
        }

        cluster.heal();
        cluster.wait_until("the broker has recovered", async |cluster| cluster.is_synced(3)).await;
        cluster.sleep(3_000).await;
        assert!(cluster.auto_create(1, "c").await.iter().any(|state| state.leader == stalled));
    });
}

#[test]
fn a_broker_knows_a_topic_once_it_has_confirmed_it_and_confirms_it_even_if_it_lags() {
    run(1, &[], async |cluster| {
        cluster.use_dedicated_controller();
        cluster.start(CONTROLLER);
        cluster.start_with_topic(&[1]).await;

        for (name, flush_ms, is_known) in [("prompt", 50, true), ("late", 4_000, false)] {
            cluster.machine(1).disk.set_slow("/data", flush_ms);
            let response = cluster.send_request(1, &create_topic_request(name, &[1])).await.unwrap();
            assert_eq!(response.topics[0].error_code, 0);
            assert_eq!(cluster.broker(1).image.load().topic_by_name(name).is_some(), is_known, "{name}");
        }
    });
}
