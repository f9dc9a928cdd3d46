//! Tests of SIGTERM while a node of a cluster starts.

use std::path::Path;

use klamm_cluster::epoch_skips::SkippedEpochs;
use klamm_log::disk::Disk;
use klamm_protocol::ids::LeaderEpoch;

use super::client::TOPIC;
use super::{Cluster, DYNAMIC_QUORUM, NODES, Phase, run};

impl Cluster {
    /// Starts a node, and sends it SIGTERM after `delay_ms`. Returns whether it was still starting.
    async fn terminate_after(&mut self, node: i32, delay_ms: u64) -> bool {
        self.start(node);
        self.sleep(delay_ms).await;
        let was_starting = self.machine(node).status.phase.get() == Phase::Starting;
        self.terminate(node);
        assert_eq!(self.wait_for_exit(node).await, "stopped cleanly: true", "after {delay_ms} ms");
        was_starting
    }

    fn has_clean_marker(&mut self, node: i32) -> bool {
        self.machine(node).disk.exists(Path::new("/data/.kafka_cleanshutdown")).unwrap()
    }
}

#[test]
fn a_stop_at_any_moment_of_a_start_is_clean() {
    for has_dedicated_controller in [false, true] {
        run(1, if has_dedicated_controller { &[] } else { &[DYNAMIC_QUORUM] }, async |cluster| {
            if has_dedicated_controller {
                cluster.use_dedicated_controller();
            }
            cluster.start_and_sync().await;
            let topic = cluster.start_with_topic(&NODES).await;
            cluster.write(1, topic, "key", Some("value")).await;
            cluster.stop_and_wait(3).await;

            let mut delay_ms = 0;
            let mut was_starting = true;
            while was_starting {
                was_starting = cluster.terminate_after(3, delay_ms).await;
                assert!(cluster.has_clean_marker(3), "after {delay_ms} ms");
                delay_ms += 2 + delay_ms / 50;
            }

            cluster.start_and_sync().await;
            for node in NODES {
                assert!(cluster.broker(node).conditions().is_empty());
            }
        });
    }
}

#[test]
fn a_stop_does_not_wait_for_absent_controllers() {
    run(1, &[DYNAMIC_QUORUM], async |cluster| {
        cluster.start_and_sync().await;
        for node in NODES {
            cluster.stop_and_wait(node).await;
        }

        let started_at = cluster.client.mono();
        assert!(cluster.terminate_after(1, 1_000).await);
        assert!(cluster.client.mono().since_ms(started_at) < 1_200);
        assert!(cluster.has_clean_marker(1));
    });
}

#[test]
fn a_stop_before_the_logs_are_compared_does_not_hide_a_crash() {
    // The broker is unfenced after the short wait, while its partition still waits.
    for (delay_ms, is_fenced) in [(8_000, true), (20_000, false)] {
        run(1, &[], async |cluster| {
            cluster.use_dedicated_controller();
            cluster.start_and_sync().await;
            cluster.start_with_topic(&NODES).await;
            cluster.nodes.clone().into_iter().for_each(|node| cluster.cut_power(node));

            cluster.start(4);
            assert_eq!(cluster.terminate_after(1, delay_ms).await, is_fenced);
            assert_eq!(cluster.has_clean_marker(1), !is_fenced);

            cluster.start(1);
            cluster.sleep(45_000).await;
            let state = cluster.partition_states(1, TOPIC).remove(0);
            assert_eq!(state.leader.0, 1);
            assert!(SkippedEpochs::between(LeaderEpoch(0), state.leader_epoch).for_election);
        });
    }
}
