//! Tests the chains of replicated segments, and what a full commit journal may hold up.

use std::path::Path;

use klamm_log::disk::Disk;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Uuid;
use klamm_protocol::messages::metadata::MetadataRequest;
use klamm_protocol::wire::Request;

use super::client::{TOPIC, fetch_by_id_request, produce};
use super::{Cluster, NODES, STATIC_QUORUM, run};
use crate::simulation::chains::{has_chain, replica};
use crate::simulation::codes::TOPIC_RESOURCE;
use crate::simulation::moves::wait_ms;
use crate::simulation::share::{find_coordinator_request, message, set_config_request};
use crate::simulation::values;

const SUCCESS: Option<ErrorCode> = Some(ErrorCode::None);
/// The duration of a flush that hangs. It is below `klamm.disk.stall.timeout.ms`, so the node stays in its ISRs.
const HANG_MS: u64 = 20_000;
const PROMPT_MS_MAX: u64 = 100;

impl Cluster {
    fn has_chain(&mut self, node: i32) -> bool {
        has_chain(&self.broker(node))
    }

    /// Produces until all `replicas`, of which the first leads, use chains. Returns the values after a checkpoint, so that
    /// the next chains last for about a second.
    async fn start_chains(&mut self, replicas: &[i32], topic: Uuid) -> Vec<String> {
        let mut acknowledged = Vec::new();
        while !replicas.iter().all(|node| self.has_chain(*node)) {
            assert!(acknowledged.len() < 200, "every replica should get a chain");
            let value = acknowledged.len().to_string();
            assert_eq!(self.produce(replicas[0], topic, &value).await, SUCCESS);
            acknowledged.push(value);
        }
        self.wait_until("the chains are written", async |cluster| {
            !replicas.iter().any(|node| cluster.has_chain(*node))
        })
        .await;
        acknowledged
    }

    async fn call_promptly<R: Request>(&mut self, node: i32, request: &R) -> R::Response {
        let start = self.client.mono();
        let response = self.send_request(node, request).await;
        let elapsed_ms = self.client.mono().since_ms(start);
        assert!(elapsed_ms <= PROMPT_MS_MAX, "{:?} took {elapsed_ms} ms", R::API_KEY);
        response.expect("the node should respond")
    }
}

#[test]
fn followers_copy_the_leaders_chain_and_verify_reads_the_chain_of_each_replica() {
    run(1, &[STATIC_QUORUM], async |cluster| {
        let topic = cluster.start_with_topic(&NODES).await;
        let mut acknowledged = cluster.start_chains(&NODES, topic).await;
        for value in ["a", "b", "c"] {
            assert_eq!(cluster.produce(1, topic, value).await, SUCCESS);
            assert!(NODES.into_iter().all(|node| cluster.has_chain(node)));
            acknowledged.push(value.to_owned());
        }

        // `klamm cluster verify` fetches as Kafka's debugging consumer, for which the broker checks every batch.
        let mut request = fetch_by_id_request(topic, 0);
        request.replica_state.replica_id = -2;
        for node in NODES {
            assert_eq!(values(&cluster.send_request(node, &request).await.unwrap()), acknowledged, "{node}");
            assert!(cluster.has_chain(node));
        }
    });
}

#[test]
fn a_change_to_page_cache_durability_shows_no_record_that_only_the_leaders_chain_has() {
    run(1, &[STATIC_QUORUM], async |cluster| {
        let topic = cluster.start_with_topic(&NODES).await;
        let count = cluster.start_chains(&NODES, topic).await.len();
        let disk = cluster.machine(1).disk.clone();
        let survives_kill = || {
            ["t-0/00000000000000000000.log", klamm_log::JOURNAL].iter().any(|name| {
                let bytes = disk.read_file(&Path::new("/data").join(name), u64::MAX).unwrap();
                bytes.windows(7).any(|window| window == b"chained")
            })
        };

        // While the journal flushes the first record, the second one is only in the chain.
        disk.set_slow(klamm_log::JOURNAL, 2_000);
        let client = cluster.client.clone();
        for value in ["journaled", "chained"] {
            let unacknowledged = async {
                tokio::select! { biased;
                    response = produce(&client, 1, topic, value) => panic!("the producer should wait: {response:?}"),
                    () = wait_ms(&client, 50) => {}
                }
            };
            cluster.drive(unacknowledged).await;
        }
        assert_eq!(replica(&cluster.broker(1)).view.limits().end.offset.0, count as i64 + 2);
        assert!(!survives_kill());

        let change = set_config_request(TOPIC_RESOURCE, TOPIC, "klamm.durability", "page_cache");
        assert_eq!(cluster.send_request(1, &change).await.unwrap().responses[0].error_code, 0);
        assert_eq!(cluster.consume(1, count + 2).await[count..], ["journaled", "chained"]);
        assert!(
            survives_kill(),
            "a consumer saw a record that a kill of the leader would remove from its log"
        );
    });
}

/// Floods the test topic, which the group coordinator leads, while the checkpoint of its last replica hangs.
async fn assert_flood_delays_only_its_topic(cluster: &mut Cluster, nodes: &[i32]) {
    nodes.iter().for_each(|node| cluster.start(*node));
    let mut coordinator = -1;
    cluster
        .wait_until("all brokers are in the metadata", async |cluster| {
            let response = cluster.send_request(1, &MetadataRequest::default()).await;
            response.is_some_and(|response| response.brokers.len() == nodes.len())
        })
        .await;
    cluster
        .wait_until("groups have a coordinator", async |cluster| {
            let response = cluster.send_request(1, &find_coordinator_request(0, "g")).await;
            coordinator = response.map_or(-1, |response| response.coordinators[0].node_id);
            coordinator > 0
        })
        .await;
    let mut replicas = nodes.to_vec();
    replicas.rotate_left(coordinator as usize - 1);
    let topic = cluster.start_with_topic(&replicas).await;
    cluster.start_chains(&replicas, topic).await;

    // A half of a simulated journal has 32 KiB.
    let slow_node = *replicas.last().unwrap();
    cluster.machine(slow_node).disk.set_slow("/t-0/", HANG_MS);
    let mut count = 0;
    while cluster.produce(coordinator, topic, &"x".repeat(1_000)).await == SUCCESS {
        count += 1;
        assert!(count < 64, "the flood should fill the journal");
    }
    assert!(count > 16, "the flood should wait only for a full journal, but waits after {count} records");
    let is_flood_waiting = |cluster: &mut Cluster| {
        let limits = replica(&cluster.broker(slow_node)).view.limits();
        limits.durable.offset < limits.end.offset && cluster.has_chain(slow_node)
    };
    assert!(is_flood_waiting(cluster));

    // These records need more than the part of the journal that is left to coordinators.
    for number in 0..20 {
        let commit = message!(offset_commit::OffsetCommitRequest {
            group_id = "g".into(), topics [topic_id = topic, partitions [committed_offset = number]]
        });
        assert_eq!(cluster.call_promptly(coordinator, &commit).await.topics[0].partitions[0].error_code, 0);

        // The first heartbeat of a member waits for its records.
        let heartbeat = message!(consumer_group_heartbeat::ConsumerGroupHeartbeatRequest {
            group_id = format!("g{number}").into(), member_id = "m".into(), rebalance_timeout_ms = 10_000,
            subscribed_topic_names = Some(vec![TOPIC.into()]), topic_partitions = Some(Vec::new())
        });
        assert_eq!(cluster.call_promptly(coordinator, &heartbeat).await.error_code, 0);

        let all_topics = MetadataRequest { topics: None, ..Default::default() };
        let topics = cluster.call_promptly(slow_node, &all_topics).await.topics;
        let isr_sizes = Vec::from_iter(topics.iter().map(|topic| topic.partitions[0].isr_nodes.len()));
        assert_eq!(isr_sizes, [nodes.len(); 2]);
    }
    assert!(is_flood_waiting(cluster));

    cluster.machine(slow_node).disk.clear_faults();
    cluster.sleep(HANG_MS).await;
    assert_eq!(cluster.produce(coordinator, topic, "last").await, SUCCESS);
}

#[test]
fn a_flood_that_waits_for_a_checkpoint_delays_no_commit_heartbeat_or_metadata() {
    let settings = ["controller.quorum.voters=1@n1:9093", "offsets.topic.replication.factor=1"];
    run(1, &settings, async |cluster| assert_flood_delays_only_its_topic(cluster, &[1]).await);
}

#[test]
fn a_flood_that_waits_for_a_followers_checkpoint_delays_no_commit_heartbeat_or_metadata() {
    run(1, &[STATIC_QUORUM], async |cluster| assert_flood_delays_only_its_topic(cluster, &NODES).await);
}
