//! Tests that no configuration and no loss of disks creates two clusters with the same ID, and that a lost
//! quorum can be rebuilt.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use klamm_log::disk::{Disk, MemoryDisk};
use klamm_protocol::error_code::ErrorCode;

use super::client::create_topic_request;
use super::{Cluster, DYNAMIC_QUORUM, NODES, Phase, STATIC_QUORUM, host_name, run};
use crate::node::boot::{QuorumRecovery, RecoveryError};

/// Returns the contents of the segments and snapshots of the metadata log and of the test topic.
fn log_files(disk: &MemoryDisk) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = ["/data/__cluster_metadata-0", "/data/t-0"]
        .map(Path::new)
        .into_iter()
        .flat_map(|dir| disk.list_dir(dir).unwrap().into_iter().map(move |entry| dir.join(entry.name)));
    let logs = paths.filter(|path| {
        path.extension().is_some_and(|extension| extension == "log" || extension == "checkpoint")
    });
    logs.map(|path| (path.clone(), disk.read_file(&path, u64::MAX).unwrap())).collect()
}

impl Cluster {
    async fn start_with_one_record(&mut self) {
        let topic = self.start_with_topic(&NODES).await;
        assert_eq!(self.produce(1, topic, "kept").await, Some(ErrorCode::None));
    }

    async fn stop_all(&mut self) {
        for node in NODES {
            self.terminate(node);
            self.wait_for_exit(node).await;
        }
    }

    async fn recover_quorum(&mut self, node: i32) -> Result<(), RecoveryError> {
        let config = self.config(node, &[]);
        let disk = self.machine(node).disk.clone();
        let host = self.world.start(&host_name(node), disk);
        let result =
            self.drive(QuorumRecovery::plan_on(&host, &config, None)).await.and_then(QuorumRecovery::apply);
        host.kill();
        result
    }
}

#[test]
fn a_node_whose_only_bootstrap_server_is_another_node_does_not_start() {
    run(1, &["controller.quorum.bootstrap.servers=n1:9093"], async |cluster| {
        cluster.start_with_topic(&[1]).await;
        cluster.start(2);
        let expected = "names only n1:9093, which does not uniquely identify this node";
        assert!(cluster.wait_for_exit(2).await.contains(expected));
    });
}

#[test]
fn cluster_starts_when_host_names_resolve_late() {
    run(1, &["controller.quorum.bootstrap.servers=c1:9093,c2:9093,c3:9093"], async |cluster| {
        cluster.start_all();
        cluster.sleep(5_000).await;
        NODES.into_iter().for_each(|node| cluster.world.add_name(&format!("c{node}"), &host_name(node)));
        cluster.start_with_one_record().await;
    });
}

#[test]
#[ignore = "slow"]
fn two_empty_disks_do_not_bootstrap_a_new_cluster() {
    for layout in [STATIC_QUORUM, DYNAMIC_QUORUM] {
        run(1, &[layout], async |cluster| {
            cluster.start_with_one_record().await;
            cluster.stop_all().await;
            let before = log_files(&cluster.machine(3).disk);
            for node in [1, 2] {
                cluster.lose_disk(node);
                cluster.start(node);
            }
            cluster.sleep(30_000).await;
            cluster.start(3);
            cluster.sleep(30_000).await;
            assert!(NODES.iter().all(|node| cluster.machine(*node).status.phase.get() != Phase::Serving));
            assert!(log_files(&cluster.machine(3).disk) == before, "the only remaining copy was modified");
        });
    }
}

#[test]
#[ignore = "slow"]
fn disk_from_an_earlier_cluster_with_the_same_id_is_rejected_and_not_modified() {
    for (seed, layout) in (0..6).zip([STATIC_QUORUM, STATIC_QUORUM, DYNAMIC_QUORUM].into_iter().cycle()) {
        run(seed, &[layout], async |cluster| {
            cluster.start_with_one_record().await;
            // Raise the epoch above the new cluster's, so that the old disk could win its elections.
            for _ in 0..3 {
                cluster.stop_all().await;
                cluster.settle().await;
            }
            cluster.stop_all().await;

            let old_disks = NODES.map(|node| (node, std::mem::take(&mut cluster.machine(node).disk)));
            NODES.into_iter().for_each(|node| cluster.lose_disk(node));
            cluster.start_with_topic(&NODES).await;

            // If the node is the active controller, its old disk arrives during an election.
            let is_controller = seed % 2 == 0;
            let controller = cluster.describe_quorum(1).await.expect("the quorum has a leader").leader_id;
            let (node, old_disk) =
                old_disks.into_iter().find(|(node, _)| (*node == controller) == is_controller).unwrap();
            let before = log_files(&old_disk);
            cluster.kill(node);
            cluster.machine(node).disk = old_disk.clone();
            cluster.start(node);

            let exit_reason = cluster.wait_for_exit(node).await;
            assert!(exit_reason.contains("The cluster was recreated with the same id"), "{exit_reason}");
            assert!(log_files(&old_disk) == before, "the old cluster's files were modified");

            let others: Vec<_> = NODES.into_iter().filter(|other| *other != node).collect();
            let request = create_topic_request("later", &others);
            let created = cluster.send_request(others[0], &request).await.unwrap();
            assert_eq!(created.topics[0].error_code, 0, "the new cluster should be unaffected");
        });
    }
}

#[test]
fn disks_restored_on_other_machines_serve_again() {
    run(1, &[DYNAMIC_QUORUM], async |cluster| {
        cluster.start_with_one_record().await;
        cluster.stop_all().await;
        let disks = NODES.map(|node| cluster.machine(node).disk.clone());
        for (node, disk) in NODES.into_iter().zip(disks) {
            let machine = cluster.machine(1 + node % 3);
            machine.disk = disk;
            machine.settings = vec![format!("node.id={node}")];
        }
        cluster.settle().await;
        cluster
            .wait_until("all nodes are synced", async |cluster| {
                NODES.into_iter().all(|node| cluster.is_synced(node))
            })
            .await;
        let (topic, partition) = cluster.describe_partition(1).await.unwrap();
        assert_eq!(cluster.produce(1 + partition.leader_id % 3, topic, "more").await, Some(ErrorCode::None));
    });
}

#[test]
#[ignore = "slow"]
fn the_quorum_is_rebuilt_from_any_one_survivor() {
    for (layout, survivor) in [(DYNAMIC_QUORUM, 1), (DYNAMIC_QUORUM, 3), (STATIC_QUORUM, 2)] {
        run(1, &[layout], async |cluster| {
            cluster.start_with_one_record().await;
            NODES.into_iter().for_each(|node| cluster.cut_power(node));
            NODES.into_iter().filter(|node| *node != survivor).for_each(|node| cluster.lose_disk(node));
            cluster.settings = vec![DYNAMIC_QUORUM.to_owned()];
            cluster.recover_quorum(survivor).await.unwrap();
            cluster.start(survivor);
            cluster.settle().await;
            cluster.lose_disk(survivor);
            assert_eq!(cluster.consume(1 + survivor % 3, 1).await, ["kept"]);
        });
    }
}

#[test]
fn quorum_recovery_is_rejected_while_the_quorum_has_a_leader() {
    run(1, &[DYNAMIC_QUORUM], async |cluster| {
        cluster.start_with_one_record().await;
        cluster.kill(3);
        cluster.sleep(5_000).await;
        assert!(matches!(cluster.recover_quorum(3).await, Err(RecoveryError::QuorumIsAlive { .. })));
    });
}

#[test]
fn node_with_newer_metadata_than_the_recovered_quorum_joins_only_after_recovery_from_its_copy() {
    run(1, &[DYNAMIC_QUORUM], async |cluster| {
        cluster.start_with_one_record().await;
        cluster.kill(3);
        cluster.sleep(5_000).await;
        assert_eq!(
            cluster.send_request(1, &create_topic_request("newer", &[2])).await.unwrap().topics[0].error_code,
            0
        );
        cluster.sleep(1_000).await;

        cluster.kill(2);
        cluster.lose_disk(1);
        cluster.recover_quorum(3).await.unwrap();
        cluster.start(3);
        cluster.sleep(5_000).await;

        let before = log_files(&cluster.machine(2).disk);
        cluster.start(2);
        let exit_reason = cluster.wait_for_exit(2).await;
        assert!(exit_reason.contains("was rebuilt from a copy that ended at offset"), "{exit_reason}");
        assert!(log_files(&cluster.machine(2).disk) == before, "the newer copy was modified");

        cluster.lose_disk(3);
        cluster.recover_quorum(2).await.unwrap();
        cluster.settle().await;
        assert_eq!(cluster.consume(1, 1).await, ["kept"]);
    });
}

#[test]
fn nodes_that_kept_their_disks_follow_a_rebuilt_quorum() {
    run(1, &[DYNAMIC_QUORUM], async |cluster| {
        cluster.start_with_one_record().await;
        cluster.sleep(1_000).await;
        NODES.into_iter().for_each(|node| cluster.kill(node));
        cluster.recover_quorum(2).await.unwrap();
        cluster.start(2);
        cluster.sleep(5_000).await;
        for _ in 0..2 {
            cluster.settle().await;
            assert_eq!(cluster.consume(1, 1).await, ["kept"]);
            NODES.into_iter().for_each(|node| cluster.cut_power(node));
        }
    });
}

#[test]
fn recovered_controller_does_not_start_while_its_old_quorum_is_running() {
    run(1, &[DYNAMIC_QUORUM], async |cluster| {
        cluster.start_with_one_record().await;
        cluster.stop_all().await;
        cluster.recover_quorum(3).await.unwrap();
        cluster.start(1);
        cluster.start(2);
        cluster.sleep(20_000).await;
        cluster.start(3);
        assert!(cluster.wait_for_exit(3).await.contains("or was rebuilt"));
        assert_eq!(
            cluster.send_request(1, &create_topic_request("later", &[1, 2])).await.unwrap().topics[0]
                .error_code,
            0
        );
    });
}
