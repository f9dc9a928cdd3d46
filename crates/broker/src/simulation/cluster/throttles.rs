//! Tests that replication throttles hold their rate and never delay producers.

use klamm_protocol::error_code::ErrorCode;

use super::client::TOPIC;
use super::{Cluster, STATIC_QUORUM, run};
use crate::simulation::share::message;

const RATE: u64 = 100_000;

impl Cluster {
    async fn throttle(&mut self, side: &str, replicas: &str, rate: u64) {
        self.set_config(None, &format!("{side}.replication.throttled.rate"), Some(&rate.to_string())).await;
        self.set_config(Some(TOPIC), &format!("{side}.replication.throttled.replicas"), Some(replicas)).await;
    }

    async fn wait_for_moves(&mut self) -> u64 {
        self.sleep(100).await;
        self.wait_until("the reassignments are complete", async |cluster| {
            cluster.partition_states(1, TOPIC).iter().all(|partition| partition.adding_replicas.is_empty())
        })
        .await
    }

    /// Returns the bytes per second that each of these replicas receives over the next 20 seconds.
    async fn measure<const N: usize>(&mut self, replicas: [(i32, i32); N]) -> [u64; N] {
        let before = replicas.map(|(node, index)| self.replica_bytes(node, TOPIC, index));
        self.sleep(20_000).await;
        let after = replicas.map(|(node, index)| self.replica_bytes(node, TOPIC, index));
        std::array::from_fn(|at| (after[at] - before[at]) / 20)
    }
}

fn is_near(rate: u64, expected: u64) -> bool {
    rate.abs_diff(expected) <= expected / 10
}

#[test]
#[ignore = "slow"]
fn either_side_holds_a_move_to_its_rate_whatever_the_batch_size() {
    for sides in [&["leader"][..], &["follower"], &["leader", "follower"]] {
        // A response holds 10,000 bytes, which is less than two of the first batches and one of the second.
        for batch_bytes in [5_500, 60_000] {
            run(1, &[STATIC_QUORUM], async |cluster| {
                cluster.start_and_sync().await;
                let topic = cluster.create_topic(TOPIC, &[&[1]]).await;
                cluster.fill(1, topic, 0, 2_500_000 / batch_bytes, batch_bytes).await;
                for side in sides {
                    cluster.throttle(side, "0:1,0:2", RATE).await;
                }
                cluster.reassign(TOPIC, 0, &[1, 2]).await;
                let [rate] = cluster.measure([(2, 0)]).await;
                assert!(is_near(rate, RATE), "{sides:?}, batches of {batch_bytes}: {rate}");
                assert!(cluster.wait_for_moves().await < 8_000);
            });
        }
    }
}

#[test]
#[ignore = "slow"]
fn partitions_and_followers_share_a_brokers_rate_evenly() {
    // The leader's budget is shared by two followers, and the follower's by two leaders.
    for (side, sources, targets) in
        [("leader", [1, 1, 1, 1], [2, 2, 3, 3]), ("follower", [1, 1, 2, 2], [3, 3, 3, 3])]
    {
        run(2, &[STATIC_QUORUM], async |cluster| {
            cluster.start_and_sync().await;
            let topic = cluster.create_topic(TOPIC, &sources.each_ref().map(std::slice::from_ref)).await;
            cluster.throttle(side, "*", RATE).await;
            for (index, source) in (0..).zip(sources) {
                cluster.fill(source, topic, index, 100, 9_000).await;
            }
            for (index, (source, target)) in (0..).zip(sources.into_iter().zip(targets)) {
                cluster.reassign(TOPIC, index, &[source, target]).await;
            }
            cluster.sleep(1_000).await;
            let rates = cluster.measure([0, 1, 2, 3].map(|index| (targets[index as usize], index))).await;
            assert!(is_near(rates.iter().sum(), RATE), "{side}: {rates:?}");
            assert!(rates.iter().all(|rate| *rate > RATE / 8), "{side}: {rates:?}");
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_throttle_applies_only_to_listed_replicas_and_ends_when_it_is_removed() {
    for side in ["leader", "follower"] {
        run(3, &[STATIC_QUORUM], async |cluster| {
            cluster.start_and_sync().await;
            let topic = cluster.create_topic(TOPIC, &[&[1], &[1]]).await;
            cluster.throttle(side, "0:1,0:2,1:3", 0).await;
            for index in [0, 1] {
                cluster.fill(1, topic, index, 20, 50_000).await;
                cluster.reassign(TOPIC, index, &[1, 2]).await;
            }
            cluster.sleep(3_000).await;
            assert!(cluster.replica_bytes(2, TOPIC, 0) < 60_000, "{side}");
            assert_eq!(cluster.partition_states(1, TOPIC)[1].isr.len(), 2, "{side}");
            cluster.set_config(None, &format!("{side}.replication.throttled.rate"), None).await;
            assert!(cluster.wait_for_moves().await < 2_000, "{side}");
        });
    }
}

#[test]
#[ignore = "slow"]
fn in_sync_traffic_uses_the_budget_but_is_never_delayed() {
    for side in ["leader", "follower"] {
        run(4, &[STATIC_QUORUM], async |cluster| {
            cluster.start_and_sync().await;
            let topic = cluster.create_topic(TOPIC, &[&[1, 2], &[1, 3]]).await;
            cluster.fill(1, topic, 1, 20, 50_000).await;
            cluster.throttle(side, "*", RATE).await;
            let start = cluster.client.mono();
            cluster.fill(1, topic, 0, 40, 50_000).await;
            assert!(cluster.client.mono().since_ms(start) < 3_000, "{side}");
            cluster.reassign(TOPIC, 1, &[1, 2]).await;
            cluster.sleep(9_000).await;
            assert_eq!(cluster.replica_bytes(2, TOPIC, 1), 0, "{side}");
            assert!((10_000..13_000).contains(&cluster.wait_for_moves().await), "{side}");
        });
    }
}

/// The follower's other partition is idle, so its in-sync fetcher is always in the middle of a long wait.
#[test]
#[ignore = "slow"]
fn producers_do_not_wait_for_a_replica_that_catches_up_and_joins() {
    for seed in klamm_long_runs::seeds(0..6) {
        run(seed, &[STATIC_QUORUM], async |cluster| {
            cluster.start_and_sync().await;
            cluster.create_topic("idle", &[&[1, 3]]).await;
            let topic = cluster.create_topic(TOPIC, &[&[1, 2]]).await;
            cluster.fill(1, topic, 0, 50 + seed as usize % 6, 4_000).await;
            cluster.throttle("leader", "*", RATE).await;
            cluster.throttle("follower", "*", RATE).await;
            cluster.reassign(TOPIC, 0, &[1, 2, 3]).await;
            let start = cluster.client.mono();
            let mut slowest_ms = 0;
            while cluster.client.mono().since_ms(start) < 6_000 {
                let sent_at = cluster.client.mono();
                assert_eq!(cluster.produce(1, topic, "a").await, Some(ErrorCode::None));
                slowest_ms = slowest_ms.max(cluster.client.mono().since_ms(sent_at));
                cluster.sleep(10).await;
            }
            assert_eq!(cluster.partition_states(1, TOPIC)[0].isr.len(), 3);
            assert!(slowest_ms < 100, "seed {seed}: {slowest_ms} ms");
        });
    }
}

/// An empty replica joins the ISR with its first fetch, while it still belongs to the fetcher for catching up.
#[test]
#[ignore = "slow"]
fn producers_do_not_wait_while_a_replica_in_the_isr_changes_fetchers() {
    for delay_ms in [0, 150, 300, 450] {
        run(8, &[STATIC_QUORUM], async |cluster| {
            cluster.start_and_sync().await;
            cluster.create_topic("idle", &[&[1, 3]]).await;
            let topic = cluster.create_topic(TOPIC, &[&[1, 2]]).await;
            cluster.sleep(1_000 + delay_ms).await;
            cluster.reassign(TOPIC, 0, &[1, 2, 3]).await;
            let has_joined =
                async |cluster: &mut Cluster| cluster.partition_states(1, TOPIC)[0].isr.len() == 3;
            cluster.wait_until("the replica joins the ISR", has_joined).await;
            for _ in 0..20 {
                let sent_at = cluster.client.mono();
                assert_eq!(cluster.produce(1, topic, "a").await, Some(ErrorCode::None));
                let latency_ms = cluster.client.mono().since_ms(sent_at);
                assert!(latency_ms < 100, "after a delay of {delay_ms} ms: {latency_ms} ms");
                cluster.sleep(40).await;
            }
        });
    }
}

#[test]
fn a_reassignment_cannot_name_a_cordoned_broker() {
    run(5, &[STATIC_QUORUM], async |cluster| {
        cluster.machine(3).settings.push("cordoned.log.dirs=*".to_owned());
        cluster.start_and_sync().await;
        cluster.create_topic(TOPIC, &[&[1]]).await;
        let error = cluster.try_reassign(TOPIC, 0, &[1, 3]).await.unwrap();
        assert!(error.ends_with("broker 3, but all its log directories are cordoned."), "{error}");
    });
}

#[test]
fn a_partition_with_one_replica_accepts_writes_while_it_is_copied() {
    run(6, &[STATIC_QUORUM, "min.insync.replicas=2"], async |cluster| {
        cluster.start_and_sync().await;
        let topic = cluster.create_topic(TOPIC, &[&[1]]).await;
        cluster.fill(1, topic, 0, 20, 50_000).await;
        cluster.throttle("follower", "*", RATE).await;
        cluster.reassign(TOPIC, 0, &[1, 2, 3]).await;
        cluster.sleep(3_000).await;
        assert_eq!(cluster.partition_states(1, TOPIC)[0].isr.len(), 1);
        assert_eq!(cluster.produce(1, topic, "a").await, Some(ErrorCode::None));
    });
}

#[test]
fn cancelling_a_move_whose_target_was_changed_restores_the_original_replicas() {
    run(7, &[STATIC_QUORUM], async |cluster| {
        cluster.start_and_sync().await;
        let topic = cluster.create_topic(TOPIC, &[&[1]]).await;
        cluster.fill(1, topic, 0, 5, 50_000).await;
        cluster.throttle("follower", "*", 0).await;
        cluster.reassign(TOPIC, 0, &[2]).await;
        cluster.reassign(TOPIC, 0, &[3]).await;
        let cancel = message!(alter_partition_reassignments::AlterPartitionReassignmentsRequest {
            timeout_ms = 4_000, topics [name = TOPIC.into(), partitions [replicas = None]]
        });
        cluster.send_request(1, &cancel).await.unwrap();
        cluster.sleep(100).await;
        assert_eq!(cluster.partition_states(1, TOPIC)[0].replicas, [klamm_protocol::ids::NodeId(1)]);
    });
}

/// The burst arrives while the leader holds back the fetch that completes the earlier records. From then on the leader
/// waits for the follower, which is far below the high watermark.
#[test]
fn a_burst_at_the_end_of_a_throttled_move_does_not_stall_producers() {
    run(8, &[STATIC_QUORUM], async |cluster| {
        cluster.start_and_sync().await;
        let topic = cluster.create_topic(TOPIC, &[&[1]]).await;
        cluster.fill(1, topic, 0, 2, 95_000).await;
        cluster.throttle("leader", "*", RATE / 2).await;
        cluster.throttle("follower", "*", RATE).await;
        cluster.reassign(TOPIC, 0, &[1, 2]).await;
        cluster
            .wait_until("one batch is copied", async |cluster| cluster.replica_bytes(2, TOPIC, 0) > 0)
            .await;
        cluster.sleep(1_300).await;
        cluster.fill(1, topic, 0, 20, 95_000).await;
        for _ in 0..80 {
            assert_eq!(cluster.produce(1, topic, "a").await, Some(ErrorCode::None));
            cluster.sleep(100).await;
        }
    });
}
