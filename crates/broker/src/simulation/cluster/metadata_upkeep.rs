//! Tests the upkeep of the metadata: snapshots, retention, no-op records and registrations.

use std::path::Path;

use klamm_cluster::features::{METADATA_VERSION, MetadataVersion};
use klamm_cluster::metadata_log::checkpoint::{Checkpoint, CheckpointId};
use klamm_log::disk::Disk;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, NodeId, Uuid};
use klamm_protocol::messages::metadata_records::FeatureLevelRecord;
use klamm_protocol::time::WallMs;

use super::{Cluster, DYNAMIC_QUORUM, NODES, STATIC_QUORUM, run};
use crate::simulation::share::{message, share_version};

const DIR: &str = "/data/__cluster_metadata-0";
const NO_SNAPSHOTS_BY_SIZE: &str = "metadata.log.max.record.bytes.between.snapshots=100000000";

impl Cluster {
    /// Returns the end offsets of node 1's snapshots, and the total size of its metadata segments.
    fn metadata_files(&mut self) -> (Vec<i64>, u64) {
        let disk = &self.machine(1).disk;
        let names: Vec<String> =
            disk.list_dir(DIR.as_ref()).unwrap().into_iter().map(|entry| entry.name).collect();
        let mut snapshots: Vec<i64> =
            names.iter().filter_map(|name| Some(CheckpointId::parse(name)?.end_offset.0)).collect();
        snapshots.retain(|end| *end > 0);
        snapshots.sort_unstable();
        let segments = names.iter().filter(|name| name.ends_with(".log"));
        (snapshots, segments.map(|name| disk.metadata(&Path::new(DIR).join(name)).unwrap().len_bytes).sum())
    }

    fn metadata_end(&mut self) -> i64 {
        self.broker(1).image.load().next_offset().0
    }

    async fn write_metadata(&mut self, count: usize) {
        for number in 0..count {
            self.set_config(None, "max.connections", Some(&(1_000 + number).to_string())).await;
        }
    }

    async fn set_metadata_version(&mut self, level: i16) {
        let request = message!(update_features::UpdateFeaturesRequest {
            timeout_ms = 4_000, feature_updates [feature = METADATA_VERSION.into(), max_version_level = level]
        });
        let response = self.send_request(1, &request).await.unwrap();
        assert_eq!(response.error_code, 0, "{:?}", response.error_message);
        self.sleep(5_000).await;
    }

    /// Writes the `bootstrap.checkpoint` that Kafka's storage tool leaves for the first leader.
    fn format_with_metadata_version(&mut self, feature_level: i16) {
        let records = vec![FeatureLevelRecord { name: METADATA_VERSION.into(), feature_level }.into()];
        let checkpoint = Checkpoint { records, ..Checkpoint::default() };
        let bytes =
            checkpoint.encode(LeaderEpoch(0), WallMs(0), MetadataVersion(feature_level)).unwrap().concat();
        for node in NODES {
            let disk = &self.machine(node).disk;
            disk.create_dir_all("/data".as_ref()).unwrap();
            disk.write_file_atomically("/data/bootstrap.checkpoint".as_ref(), &bytes).unwrap();
            let directory = Uuid(1_000 + node as u128);
            let meta = format!(
                "version=1\ncluster.id=kLaMmPeErKaFkA0000000A\nnode.id={node}\ndirectory.id={directory}\n"
            );
            disk.write_file_atomically("/data/meta.properties".as_ref(), meta.as_bytes()).unwrap();
        }
    }

    async fn unregister_controller(&mut self, controller_id: i32) -> ErrorCode {
        let request =
            message!(unregister_controller::UnregisterControllerRequest { controller_id = controller_id });
        ErrorCode::of(self.send_request(1, &request).await.unwrap().error_code)
    }
}

#[test]
#[ignore = "slow"]
fn the_log_keeps_two_snapshots_and_only_the_records_that_follow_them() {
    run(1, &[], async |cluster| {
        cluster.nodes = vec![1];
        cluster.start_and_sync().await;
        cluster.write_metadata(400).await;
        let (snapshots, log_bytes) = cluster.metadata_files();
        assert_eq!(snapshots.len(), 2);
        assert!((4_000..9_000).contains(&log_bytes), "{log_bytes}");
    });
}

#[test]
fn retention_leaves_only_the_newest_snapshot_from_which_the_node_restarts() {
    run(1, &["metadata.max.retention.bytes=1"], async |cluster| {
        cluster.nodes = vec![1];
        cluster.start_and_sync().await;
        cluster.write_metadata(100).await;
        let (snapshots, log_bytes) = cluster.metadata_files();
        assert!(snapshots.len() == 1 && log_bytes < 4_000, "{snapshots:?}, {log_bytes}");
        cluster.cut_power(1);
        cluster.start_and_sync().await;
        assert_eq!(cluster.broker(1).config_layers.load().integer("max.connections"), Some(1_099));
    });
}

#[test]
fn a_follower_that_missed_deleted_metadata_catches_up_from_the_snapshot() {
    run(2, &[STATIC_QUORUM, "metadata.max.retention.bytes=1"], async |cluster| {
        cluster.start_and_sync().await;
        cluster.terminate(3);
        cluster.sleep(5_000).await;
        cluster.write_metadata(100).await;
        cluster.start_and_sync().await;
        assert_eq!(cluster.broker(3).config_layers.load().integer("max.connections"), Some(1_099));
    });
}

#[test]
fn new_records_get_a_snapshot_after_the_interval_and_an_idle_log_gets_none() {
    run(1, &[NO_SNAPSHOTS_BY_SIZE, "metadata.log.max.snapshot.interval.ms=20000"], async |cluster| {
        cluster.nodes = vec![1];
        cluster.start_and_sync().await;
        assert_eq!(cluster.metadata_files().0, [0; 0]);
        cluster.sleep(100_000).await;
        assert_eq!(cluster.metadata_files().0, [cluster.metadata_end()]);
    });
}

#[test]
fn an_idle_cluster_writes_no_op_records_only_if_the_interval_is_set() {
    for (setting, expected) in [(NO_SNAPSHOTS_BY_SIZE, 0..1), ("metadata.max.idle.interval.ms=1000", 18..21)]
    {
        run(1, &[STATIC_QUORUM, setting], async |cluster| {
            cluster.start_and_sync().await;
            cluster.sleep(5_000).await;
            let before = cluster.metadata_end();
            cluster.sleep(20_000).await;
            let written = cluster.metadata_end() - before;
            assert!(expected.contains(&written), "{setting}: {written}");
        });
    }
}

#[test]
fn an_unregistered_controller_blocks_upgrades_while_it_is_a_voter() {
    run(1, &[DYNAMIC_QUORUM], async |cluster| {
        cluster.start_and_sync().await;
        assert!(cluster.has_voters(&NODES).await);
        assert_eq!(cluster.unregister_controller(9).await, ErrorCode::UnsupportedVersion);
        cluster.set_metadata_version(33).await;
        assert_eq!(cluster.unregister_controller(9).await, ErrorCode::ControllerIdNotRegistered);
        let active = cluster.describe_quorum(1).await.unwrap().leader_id;
        assert_eq!(cluster.unregister_controller(active).await, ErrorCode::InvalidRequest);

        cluster.terminate(3);
        cluster.sleep(10_000).await;
        assert_eq!(cluster.unregister_controller(3).await, ErrorCode::None);
        let refusal = cluster.send_request(1, &share_version(2)).await.unwrap();
        assert_eq!(ErrorCode::of(refusal.error_code), ErrorCode::InvalidUpdateVersion);

        let voter = cluster.describe_quorum(1).await.unwrap().current_voters.remove(2);
        let request = message!(remove_raft_voter::RemoveRaftVoterRequest {
            cluster_id = None, voter_id = 3, voter_directory_id = voter.replica_directory_id
        });
        assert_eq!(cluster.send_request(1, &request).await.unwrap().error_code, 0);
        cluster.sleep(100).await;
        assert_eq!(cluster.send_request(1, &share_version(2)).await.unwrap().error_code, 0);
        let image = cluster.broker(1).image.load_full();
        assert_eq!(image.controllers().keys().copied().collect::<Vec<_>>(), [NodeId(1), NodeId(2)]);
    });
}

#[test]
fn a_broker_registers_its_directories_when_the_metadata_version_gains_them() {
    run(1, &[STATIC_QUORUM], async |cluster| {
        cluster.format_with_metadata_version(14);
        cluster.start_and_sync().await;
        let before = cluster.broker(1).image.load_full();
        assert!(before.brokers().values().all(|broker| broker.directories.is_empty()));
        cluster.set_metadata_version(17).await;
        let after = cluster.broker(1).image.load_full();
        for (before, after) in before.brokers().values().zip(after.brokers().values()) {
            assert_eq!((after.epoch, after.is_fenced, after.directories.len()), (before.epoch, false, 1));
        }
    });
}
