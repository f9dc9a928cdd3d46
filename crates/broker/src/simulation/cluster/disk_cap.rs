//! Tests the cap on disk use in a cluster, where each replica evicts on its own, and the cluster's metrics.

use klamm_log::disk::Disk;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{PartitionIndex, Uuid};
use klamm_protocol::messages::fetch::FetchRequest;

use super::client::{TOPIC, fetch_by_id_request};
use super::{Cluster, NODES, STATIC_QUORUM, run};
use crate::simulation::disk_cap::{CAP, CAP_BYTES, NO_MIN_RETENTION, RECORDS_TO_FILL, add_ballast, value};
use crate::simulation::metrics::sample;
use crate::simulation::values;

/// Returns the log start offset and the log end offset of a node's replica.
fn offsets(cluster: &mut Cluster, node: i32) -> (i64, i64) {
    let topics = cluster.broker(node).topics.load_full();
    let limits = topics.by_name(TOPIC).unwrap().replica(PartitionIndex(0)).unwrap().view.limits();
    (limits.log_start.0, limits.end.offset.0)
}

async fn produce(cluster: &mut Cluster, node: i32, topic: Uuid, numbers: std::ops::Range<i64>) {
    for number in numbers {
        assert_eq!(
            cluster.produce(node, topic, &value(number)).await,
            Some(ErrorCode::None),
            "record {number}"
        );
        for node in NODES {
            let used_bytes = cluster.machine(node).disk.used_bytes();
            assert!(used_bytes <= CAP_BYTES / 100 * 105, "node {node} uses {used_bytes} bytes");
        }
    }
}

#[test]
#[ignore = "slow"]
fn followers_evict_on_their_own_stay_in_sync_and_can_take_over() {
    run(1, &[STATIC_QUORUM, CAP, NO_MIN_RETENTION], async |cluster| {
        let topic = cluster.start_with_topic(&NODES).await;
        for node in [2, 3] {
            add_ballast(&*cluster.machine(node).disk, "/data");
        }
        cluster.sleep(11_000).await;
        let count = RECORDS_TO_FILL + 10;
        produce(cluster, 1, topic, 0..count).await;
        assert_eq!(offsets(cluster, 1), (0, count), "the leader is far below its cap");
        assert!(offsets(cluster, 2).0 > 0 && offsets(cluster, 3).0 > 0);
        assert_eq!(cluster.describe_partition(1).await.unwrap().1.isr_nodes.len(), 3);

        cluster.cut_power(1);
        cluster.sleep(15_000).await;
        let leader = cluster.describe_partition(2).await.unwrap().1.leader_id;
        produce(cluster, leader, topic, count..2 * count).await;
        assert!(offsets(cluster, leader).0 > count, "the old leader's whole log should have been evicted");
        cluster.settle().await;

        let leader = cluster.describe_partition(2).await.unwrap().1.leader_id;
        for node in NODES {
            assert_eq!(offsets(cluster, node).1, 2 * count);
        }
        for offset in offsets(cluster, leader).0..2 * count {
            let request = fetch_by_id_request(topic, offset as usize);
            let request = FetchRequest { max_bytes: 1, ..request };
            let fetched = values(&cluster.send_request(leader, &request).await.unwrap());
            assert!(fetched == [value(offset)], "offset {offset}");
        }
    });
}

#[test]
#[ignore = "slow"]
fn a_replica_that_is_being_added_pauses_instead_of_causing_an_eviction() {
    run(2, &[STATIC_QUORUM, CAP, NO_MIN_RETENTION], async |cluster| {
        cluster.start_all();
        let topic = cluster.start_with_topic(&[1]).await;
        add_ballast(&*cluster.machine(2).disk, "/data");
        produce(cluster, 1, topic, 0..RECORDS_TO_FILL).await;
        cluster.sleep(11_000).await;
        cluster.reassign(TOPIC, 0, &[1, 2]).await;
        cluster.sleep(10_000).await;
        let (start, end) = offsets(cluster, 2);
        assert!(start == 0 && (1..RECORDS_TO_FILL).contains(&end), "{start}..{end}");
        let leader = cluster.broker(1);
        assert_eq!(sample(&leader, "reassigning_partitions"), Some(1));
        assert_eq!(sample(&leader, "under_replicated_partitions"), Some(0));
        assert_eq!(sample(&leader, r#"follower_lag_records{follower="2"}"#), None);

        cluster.machine(2).disk.remove_file("/data/ballast".as_ref()).unwrap();
        cluster.sleep(15_000).await;
        assert_eq!(offsets(cluster, 2), (0, RECORDS_TO_FILL));
        assert_eq!(sample(&leader, "reassigning_partitions"), Some(0));
    });
}

#[test]
fn the_metrics_show_a_follower_that_falls_behind_and_is_then_fenced() {
    run(3, &[STATIC_QUORUM], async |cluster| {
        let topic = cluster.start_with_topic(&NODES).await;
        let leader = cluster.broker(1);
        let metrics =
            |series: &[&str]| Vec::from_iter(series.iter().map(|name| sample(&leader, name).expect(name)));
        let load = [
            r#"broker_leaders{broker="1"}"#,
            r#"broker_leaders{broker="2"}"#,
            r#"broker_replicas{broker="2"}"#,
        ];
        assert_eq!(metrics(&load), [1, 0, 1]);

        cluster.set_suspended(3, true);
        for _ in 0..2 {
            assert_eq!(cluster.produce(1, topic, "a").await, Some(ErrorCode::RequestTimedOut));
        }
        let lags = [r#"follower_lag_records{follower="2"}"#, r#"follower_lag_records{follower="3"}"#];
        assert_eq!(metrics(&lags), [0, 2]);
        let health = ["fenced_brokers", r#"broker_fenced{broker="3"}"#, "under_replicated_partitions"];
        assert_eq!(metrics(&health), [0, 0, 0]);
        cluster.sleep(30_000).await;
        assert_eq!(metrics(&health), [1, 1, 1]);
        assert_eq!(metrics(&["quorum_has_leader"]), [1]);
        cluster.kill(2);
        cluster.sleep(30_000).await;
        assert_eq!(metrics(&["quorum_has_leader"]), [0]);

        drop(leader);
        cluster.settle().await;
        assert_eq!(sample(&cluster.broker(2), r#"topic_produced_records_total{topic="t"}"#), Some(0));
        assert_eq!(sample(&cluster.broker(1), r#"topic_fetched_records_total{topic="t"}"#), Some(0));
    });
}

#[test]
fn records_that_a_replica_copies_keep_their_age() {
    run(4, &[STATIC_QUORUM], async |cluster| {
        let topic = cluster.start_with_topic(&NODES).await;
        cluster.kill(3);
        cluster.sleep(60_000).await;
        // The records' timestamps are those of the start of the simulation.
        cluster.fill(1, topic, 0, 3, 1_000).await;
        cluster.settle().await;
        let written_ms = [2, 3].map(|node| {
            let topics = cluster.broker(node).topics.load_full();
            let partition = topics.by_name(TOPIC).unwrap().replica(PartitionIndex(0)).unwrap();
            partition.view.load().1.active().file().written_at().unwrap().0 - klamm_host::sim::WALL_START_MS
        });
        assert!(written_ms[0] > 60_000 && written_ms[1] == 0, "{written_ms:?}");
    });
}
