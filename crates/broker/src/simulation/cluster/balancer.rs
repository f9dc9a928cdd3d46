//! Tests the automatic balancer in single situations. [`super::histories`] runs it under random faults.

use klamm_cluster::image::PartitionImage;
use klamm_protocol::ids::{NodeId, Uuid};

use super::client::TOPIC;
use super::{Cluster, STATIC_QUORUM, run};

const SETTINGS: [&str; 3] =
    [STATIC_QUORUM, "klamm.balance.replace.after.ms=20000", "klamm.balance.enable=true"];
/// Six replicas and three leaders on each of the first two nodes.
const ON_TWO: [&[i32]; 6] = [&[1, 2], &[2, 1], &[1, 2], &[2, 1], &[1, 2], &[2, 1]];
const ON_THREE: [&[i32]; 6] = [&[1, 2], &[2, 3], &[3, 1], &[1, 3], &[2, 1], &[3, 2]];

impl Cluster {
    /// Configures the fourth machine as a broker without a controller.
    fn add_fourth_broker(&mut self) {
        self.nodes.push(4);
        self.machine(4)
            .settings
            .extend(["process.roles=broker", "listeners=PLAINTEXT://:9092"].map(str::to_owned));
    }

    async fn start_with_data(&mut self, partitions: &[&[i32]], batch_count: usize) -> Uuid {
        self.start_and_sync().await;
        let topic = self.create_topic(TOPIC, partitions).await;
        for (index, replicas) in (0..).zip(partitions) {
            self.fill(replicas[0], topic, index, batch_count, 10_000).await;
        }
        topic
    }

    fn count_by_node(&mut self, nodes: impl Fn(&PartitionImage) -> Vec<NodeId>) -> [usize; 4] {
        let all: Vec<NodeId> = self.partition_states(1, TOPIC).iter().flat_map(nodes).collect();
        [1, 2, 3, 4].map(|node| all.iter().filter(|id| id.0 == node).count())
    }

    fn replica_counts(&mut self) -> [usize; 4] {
        self.count_by_node(|partition| partition.replicas.clone())
    }

    async fn wait_for_counts(&mut self, expected: [usize; 4]) -> u64 {
        self.wait_until("the replicas have moved", async |cluster| cluster.replica_counts() == expected).await
    }
}

#[test]
#[ignore = "slow"]
fn a_new_broker_gets_its_share_of_replicas_and_leaders_after_two_minutes() {
    for is_dedicated in [false, true] {
        run(1, &[STATIC_QUORUM, "auto.leader.rebalance.enable=false"], async |cluster| {
            if is_dedicated {
                cluster.use_dedicated_controller();
            }
            cluster.start_with_data(&ON_TWO, 1).await;
            cluster.set_config(None, "klamm.balance.enable", Some("true")).await;
            assert!((120_000..130_000).contains(&cluster.wait_for_counts([4, 4, 4, 0]).await));
            cluster.sleep(10_000).await;
            assert_eq!(cluster.count_by_node(|partition| vec![partition.leader]), [2, 2, 2, 0]);
            let at_rest = cluster.partition_states(1, TOPIC);
            cluster.sleep(70_000).await;
            assert_eq!(cluster.partition_states(1, TOPIC), at_rest);
        });
    }
}

#[test]
#[ignore = "slow"]
fn nothing_moves_by_default_or_in_an_excluded_topic() {
    for setting in ["klamm.balance.enable=false", "klamm.balance.exclude.topics=other, [a-t]"] {
        run(2, &[&SETTINGS[..], &[setting]].concat(), async |cluster| {
            cluster.start_with_data(&ON_TWO, 1).await;
            cluster.sleep(60_000).await;
            assert_eq!(cluster.replica_counts(), [6, 6, 0, 0], "{setting}");
            let error =
                cluster.try_set_config(1, None, "klamm.balance.exclude.topics", Some("t*")).await.unwrap();
            assert!(error.contains("write .* instead of *"), "{error}");
            let error = cluster.try_set_config(1, None, "klamm.disk.keep.topic", Some("t")).await.unwrap();
            assert!(error.contains("did you mean klamm.disk.keep.topics?"), "{error}");
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_broker_loses_its_replicas_only_if_it_stays_down_and_regains_them_when_it_returns() {
    run(3, &SETTINGS, async |cluster| {
        cluster.start_with_data(&ON_THREE, 1).await;
        cluster.sleep(30_000).await;
        cluster.kill(3);
        cluster.sleep(15_000).await;
        cluster.start_and_sync().await;
        cluster.kill(3);
        assert!((20_000..28_000).contains(&cluster.wait_for_counts([6, 6, 0, 0]).await));
        assert_eq!(cluster.count_by_node(|partition| partition.isr.clone()), [6, 6, 0, 0]);
        cluster.start(3);
        assert!(cluster.wait_for_counts([4, 4, 4, 0]).await > 20_000);
    });
}

#[test]
#[ignore = "slow"]
fn the_balancer_pauses_while_more_than_a_third_of_the_brokers_are_down() {
    run(4, &SETTINGS, async |cluster| {
        cluster.add_fourth_broker();
        cluster.start_with_data(&[&[1, 3], &[2, 4], &[3, 2], &[4, 1]], 1).await;
        cluster.sleep(30_000).await;
        cluster.kill(3);
        cluster.kill(4);
        cluster.sleep(70_000).await;
        assert_eq!(cluster.replica_counts(), [2, 2, 2, 2]);
        cluster.start(3);
        cluster.wait_until("node 4 is empty", async |cluster| cluster.replica_counts()[3] == 0).await;
    });
}

#[test]
fn added_replicas_keep_to_the_rate_and_get_a_new_target_if_theirs_dies() {
    run(5, &[&SETTINGS[..], &["klamm.balance.rate=20000"]].concat(), async |cluster| {
        cluster.add_fourth_broker();
        cluster.start_with_data(&[&[1, 2]], 100).await;
        cluster.reassign(TOPIC, 0, &[1, 4]).await;
        cluster.sleep(20_000).await;
        let copied = cluster.replica_bytes(4, TOPIC, 0);
        assert!((360_000..440_000).contains(&copied), "{copied}");
        cluster.kill(4);
        cluster
            .wait_until("the partition is complete without node 4", async |cluster| {
                let state = cluster.partition_states(1, TOPIC).remove(0);
                state.isr.len() == 2 && state.replicas.len() == 2
            })
            .await;
    });
}
