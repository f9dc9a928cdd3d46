//! Tests what the commands for cluster operations rely on: settings of single brokers, cordons, the removal of
//! controllers and unclean elections.

use klamm_cluster::image::ConfigResourceType::{self, Broker, Group};
use klamm_protocol::ids::NodeId;
use klamm_protocol::messages::remove_raft_voter::RemoveRaftVoterRequest;

use super::client::TOPIC;
use super::{Cluster, DYNAMIC_QUORUM, NODES, run};
use crate::simulation::share::message;

const CORDONED: &str = "cordoned.log.dirs";

impl Cluster {
    /// Sets a dynamic setting through the broker `via`, and returns whether it was accepted.
    async fn accepts(
        &mut self,
        via: i32,
        kind: ConfigResourceType,
        name: &str,
        key: &str,
        value: &str,
    ) -> bool {
        let request = message!(incremental_alter_configs::IncrementalAlterConfigsRequest {
            resources [
                resource_type = kind.code(), resource_name = name.to_owned().into(),
                configs [name = key.to_owned().into(), value = Some(value.to_owned().into())]
            ]
        });
        let response = self.send_request(via, &request).await.unwrap();
        self.sleep(100).await;
        response.responses[0].error_code == 0
    }

    async fn remove_from_quorum(&mut self, voter_id: i32) {
        let voter_directory_id = self.broker(voter_id).dirs.metadata_directory_id().0;
        let request = RemoveRaftVoterRequest { cluster_id: None, voter_id, voter_directory_id };
        assert_eq!(self.send_request(2, &request).await.unwrap().error_code, 0);
    }

    fn replica_count_in(&mut self, node: i32, path: &str, topic: &str) -> usize {
        let partitions = self.broker(node).topics.load().by_name(topic).unwrap().partitions.load_full();
        partitions.iter().flatten().filter(|partition| partition.dir().path.as_os_str() == path).count()
    }
}

#[test]
fn settings_are_checked_against_the_file_of_the_broker_and_not_of_the_controller() {
    run(1, &[], async |cluster| {
        cluster.use_dedicated_controller();
        let own = [
            "log.dirs=/a,/b",
            "log.cleaner.threads=4",
            "group.consumer.max.assignment.interval.ms=30000",
            "group.consumer.max.session.timeout.ms=90000",
        ];
        cluster.machine(1).settings.extend(own.map(str::to_owned));
        cluster.start_and_sync().await;

        for (kind, key, unfit, fit) in [
            (Broker, CORDONED, "/data", "/b"),
            (Broker, "log.cleaner.threads", "1", "8"),
            (Broker, "group.consumer.assignment.interval.ms", "40000", "20000"),
            (Group, "consumer.session.timeout.ms", "100000", "80000"),
        ] {
            assert!(!cluster.accepts(1, kind, "1", key, unfit).await, "{key}={unfit}");
            assert!(cluster.accepts(1, kind, "1", key, fit).await, "{key}={fit}");
        }
        assert!(cluster.accepts(1, Broker, "1", "leader.replication.throttled.rate", "5").await);
        assert!(!cluster.accepts(2, Broker, "1", CORDONED, "/data").await, "broker 2 cannot check the path");

        for (path, is_accepted) in [("/data", false), ("/a", true)] {
            let request = message!(alter_configs::AlterConfigsRequest {
                resources [
                    resource_type = Broker.code(), resource_name = "1".into(),
                    configs [name = CORDONED.into(), value = Some(path.into())]
                ]
            });
            assert_eq!(
                cluster.send_request(1, &request).await.unwrap().responses[0].error_code == 0,
                is_accepted
            );
        }
    });
}

#[test]
fn a_stopped_broker_can_be_cordoned() {
    run(2, &[], async |cluster| {
        cluster.use_dedicated_controller();
        cluster.start_and_sync().await;
        cluster.create_topic(TOPIC, &[&[1]]).await;
        cluster.kill(3);

        assert!(cluster.accepts(1, Broker, "3", CORDONED, "*").await);
        assert!(cluster.try_reassign(TOPIC, 0, &[1, 3]).await.unwrap().ends_with("are cordoned."));
        let request = message!(create_topics::CreateTopicsRequest {
            timeout_ms = 4_000, topics [name = "new".into(), num_partitions = 1, replication_factor = 3]
        });
        assert_ne!(cluster.send_request(1, &request).await.unwrap().topics[0].error_code, 0);
    });
}

#[test]
fn the_balancer_fills_a_new_directory_and_empties_a_cordoned_one() {
    let settings = ["log.dirs=/a,/b", "klamm.balance.enable=true", "klamm.balance.exclude.topics=kept"];
    run(3, &settings, async |cluster| {
        cluster.nodes = vec![1];
        cluster.start_and_sync().await;
        assert!(cluster.accepts(1, Broker, "1", CORDONED, "/b").await);
        let topic = cluster.create_topic(TOPIC, &[&[1][..]; 4]).await;
        cluster.create_topic("kept", &[&[1]]).await;
        cluster.fill(1, topic, 0, 3, 1).await;

        for (cordoned, moved_count) in [("", 2), ("/a", 4)] {
            assert!(cluster.accepts(1, Broker, "1", CORDONED, cordoned).await);
            cluster.sleep(65_000).await;
            assert_eq!(cluster.replica_count_in(1, "/b", TOPIC), moved_count);
        }
        assert_eq!(cluster.replica_count_in(1, "/a", "kept"), 1);
        assert_eq!(cluster.consume(1, 3).await.len(), 3);
    });
}

#[test]
fn a_decommissioned_node_does_not_become_a_voter_but_its_successor_does() {
    run(4, &[DYNAMIC_QUORUM], async |cluster| {
        cluster.start_and_sync().await;
        let directory = cluster.broker(3).dirs.metadata_directory_id().0.to_string();
        assert!(cluster.accepts(1, Broker, "3", "klamm.decommissioned.directory.id", &directory).await);
        cluster.remove_from_quorum(3).await;

        cluster.kill(3);
        cluster.start(3);
        cluster.sleep(20_000).await;
        assert!(cluster.has_voters(&[1, 2]).await);

        cluster.lose_disk(3);
        cluster.start(3);
        cluster.wait_until("the new node is a voter", async |cluster| cluster.has_voters(&NODES).await).await;
    });
}

#[test]
fn a_broker_outlives_the_controllers_in_its_list_unless_the_list_is_new() {
    run(5, &[DYNAMIC_QUORUM], async |cluster| {
        let own = [
            "process.roles=broker",
            "listeners=PLAINTEXT://:9092",
            "controller.quorum.bootstrap.servers=n1:9093",
        ];
        cluster.machine(4).settings.extend(own.map(str::to_owned));
        cluster.nodes.push(4);
        cluster.start_and_sync().await;
        cluster.remove_from_quorum(1).await;
        cluster.kill(1);

        cluster.sleep(20_000).await;
        assert!(cluster.broker(2).image.load().is_active(NodeId(4)));

        cluster.kill(4);
        cluster.start_with(4, &["controller.quorum.bootstrap.servers=n1:9094"]);
        cluster.sleep(20_000).await;
        assert!(!cluster.is_synced(4), "a restored backup must not find the original cluster");

        cluster.kill(4);
        cluster.start(4);
        cluster.wait_until("the broker has started", async |cluster| cluster.is_synced(4)).await;
    });
}

#[test]
fn an_unclean_election_chooses_the_longest_log() {
    run(6, &[], async |cluster| {
        cluster.use_dedicated_controller();
        cluster.start_and_sync().await;
        let topic = cluster.create_topic(TOPIC, &[&NODES]).await;
        cluster.set_config(Some(TOPIC), "min.insync.replicas", Some("1")).await;
        for stopped in [2, 3, 1] {
            cluster.fill(1, topic, 0, 2, 1).await;
            cluster.terminate(stopped);
            cluster.wait_for_exit(stopped).await;
        }
        cluster.start(2);
        cluster.start(3);
        cluster.sleep(15_000).await;
        assert!(!cluster.partition_states(2, TOPIC)[0].has_leader());

        let request =
            message!(elect_leaders::ElectLeadersRequest { election_type = 1, topic_partitions = None });
        cluster.send_request(2, &request).await.unwrap();
        assert_eq!(cluster.consume(2, 1).await.len(), 4);
    });
}
