//! Tests how long a cluster waits for a node that does not return after a crash, and that it loses nothing by waiting no longer.

use std::ops::Range;

use super::client::{TOPIC, create_topic_request};
use super::{CONTROLLER, Cluster, DYNAMIC_QUORUM, NODES, STATIC_QUORUM, run};

/// A topic with a replica on every node.
const WIDE_TOPIC: &str = "wide";
/// The default of `klamm.recovery.wait.ms`, and the time for elections and heartbeats.
const LONG_WAIT_MS: Range<u64> = 30_000..36_000;
/// The same for `broker.session.timeout.ms`.
const SHORT_WAIT_MS: Range<u64> = 9_000..15_000;

impl Cluster {
    /// Starts all nodes, and creates the test topic on `replicas` and the wide one.
    async fn start_with_both_topics(&mut self, replicas: &[i32]) -> klamm_protocol::ids::Uuid {
        self.start_and_sync().await;
        let topic = self.start_with_topic(replicas).await;
        self.send_request(1, &create_topic_request(WIDE_TOPIC, &NODES)).await;
        self.write(replicas[0], topic, "a", Some("a")).await;
        self.sleep(2_000).await;
        topic
    }

    fn restart_all_but(&mut self, absent: i32) {
        self.nodes.clone().into_iter().for_each(|node| self.cut_power(node));
        self.nodes.clone().into_iter().filter(|node| *node != absent).for_each(|node| self.start(node));
    }

    /// Waits until node 1 serves and knows a running leader of the topic. Returns the time that this took.
    async fn wait_for_running_leader(&mut self, topic: &str) -> u64 {
        self.wait_until("the topic has a leader", async |cluster| {
            cluster.machine(1).status.is_serving() && {
                let leader = cluster.partition_states(1, topic)[0].leader.0;
                leader > 0 && cluster.machine(leader).status.is_serving()
            }
        })
        .await
    }
}

#[test]
fn the_brokers_do_not_repeat_the_wait_of_the_voters() {
    for (quorum, replicas) in [(STATIC_QUORUM, [1, 3]), (DYNAMIC_QUORUM, [3, 1])] {
        run(1, &[quorum], async |cluster| {
            cluster.start_with_both_topics(&replicas).await;
            cluster.restart_all_but(3);
            let waited_ms = cluster.wait_for_running_leader(WIDE_TOPIC).await
                + cluster.wait_for_running_leader(TOPIC).await;
            assert!(LONG_WAIT_MS.contains(&waited_ms), "{waited_ms}");
            assert_eq!(cluster.consume(1, 1).await, ["a"]);
        });
    }
}

#[test]
fn a_node_that_had_stopped_cleanly_gets_the_short_wait() {
    // Node 3 leads a partition when it stops, or none.
    for replicas in [[3, 1, 2], [1, 2, 3]] {
        run(1, &[STATIC_QUORUM], async |cluster| {
            cluster.start_with_both_topics(&replicas).await;
            cluster.stop_and_wait(3).await;
            cluster.restart_all_but(3);
            let waited_ms = cluster.wait_for_running_leader(TOPIC).await;
            assert!(SHORT_WAIT_MS.contains(&waited_ms), "{waited_ms}");

            cluster.start_and_sync().await;
            cluster.restart_all_but(3);
            let waited_ms = cluster.wait_for_running_leader(TOPIC).await;
            assert!(LONG_WAIT_MS.contains(&waited_ms), "it has started since: {waited_ms}");
        });
    }
}

#[test]
fn one_partition_waits_for_a_second_replica_while_its_broker_serves_the_others() {
    for restarts_controller in [false, true] {
        run(1, &[], async |cluster| {
            cluster.use_dedicated_controller();
            let topic = cluster.start_with_both_topics(&[1, 3]).await;
            let earlier = cluster.machine(1).disk.fork();
            cluster.write(1, topic, "b", Some("b")).await;
            cluster.cut_power(1);
            cluster.machine(1).disk = earlier.into();
            cluster.restart_all_but(3);

            let waited_ms = cluster.wait_for_running_leader(WIDE_TOPIC).await;
            assert!(SHORT_WAIT_MS.contains(&waited_ms), "{waited_ms}");
            if restarts_controller {
                cluster.kill(CONTROLLER);
                cluster.start(CONTROLLER);
            }
            cluster.sleep(12_000).await;
            assert!(!cluster.partition_states(1, TOPIC)[0].has_leader());

            cluster.start_and_sync().await;
            assert_eq!(cluster.consume(1, 2).await, ["a", "b"]);
        });
    }
}

#[test]
fn the_next_controller_ends_a_deferred_election() {
    run(1, &[], async |cluster| {
        cluster.use_dedicated_controller();
        cluster.start_with_both_topics(&[1, 3]).await;
        cluster.restart_all_but(3);
        cluster.wait_for_running_leader(WIDE_TOPIC).await;

        cluster.kill(CONTROLLER);
        cluster.start(CONTROLLER);
        let waited_ms = cluster.wait_for_running_leader(TOPIC).await;
        assert!(LONG_WAIT_MS.contains(&waited_ms), "{waited_ms}");
    });
}
