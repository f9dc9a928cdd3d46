//! Tests a cluster in which one node has a bad disk, damaged files, a wrong clock or stale data.

use klamm_log::disk::Disk;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Uuid;
use klamm_protocol::records::BatchBuilder;

use super::client::{TOPIC, fetch_by_id_request};
use super::damage::MONTH_MS;
use super::{Cluster, NODES, STATIC_QUORUM, run};
use crate::broker::conditions::ConditionKind;
use crate::simulation::share::message;
use crate::simulation::{batch, produce_request};

const SUCCESS: Option<ErrorCode> = Some(ErrorCode::None);
const NIGHT_MS: u64 = 8 * 3_600_000;
const VALUES: [&str; 3] = ["a", "b", "c"];
const SETTINGS: [&str; 4] = [
    STATIC_QUORUM,
    "log.initial.task.delay.ms=1000",
    "log.retention.check.interval.ms=1000",
    "log.cleaner.backoff.ms=1000",
];

/// Runs `scenario` on three nodes with a few records. Node 1 is the leader.
fn with_records(scenario: impl AsyncFnOnce(&mut Cluster, Uuid)) {
    run(1, &SETTINGS, async |cluster| {
        let topic = cluster.start_with_topic(&NODES).await;
        for value in VALUES {
            cluster.write(1, topic, value, Some(value)).await;
        }
        cluster.sleep(1_000).await;
        scenario(cluster, topic).await;
    });
}

impl Cluster {
    pub(super) async fn write(&mut self, node: i32, topic: Uuid, key: &str, value: Option<&str>) {
        let mut builder = BatchBuilder::new();
        builder.push(self.client.wall().0, Some(key.as_bytes()), value.map(str::as_bytes), &[]);
        let mut request = produce_request(TOPIC, 0, builder.build());
        request.topic_data[0].topic_id = topic;
        assert_eq!(
            self.send_request(node, &request).await.unwrap().responses[0].partition_responses[0].error_code,
            0
        );
    }

    pub(super) async fn delete_below(&mut self, offset: i64) {
        let request = message!(delete_records::DeleteRecordsRequest {
            timeout_ms = 4_000, topics [name = TOPIC.into(), partitions [offset = offset]]
        });
        assert_eq!(self.send_request(1, &request).await.unwrap().topics[0].partitions[0].error_code, 0);
    }

    pub(super) async fn stop_and_wait(&mut self, node: i32) {
        self.terminate(node);
        self.wait_for_exit(node).await;
    }

    pub(super) async fn wait_for_replicas_to_hold(&mut self, nodes: &[i32], expected: &[u8]) {
        for node in nodes {
            self.wait_until("the replica has the records", async |cluster| {
                cluster.read_replica(*node, TOPIC, 0).await.is_ok_and(|batches| batches == expected)
            })
            .await;
        }
    }
}

#[test]
#[ignore = "slow"]
fn writes_resume_within_a_minute_whichever_disk_hangs() {
    for node in NODES {
        with_records(async |cluster, topic| {
            cluster.machine(node).disk.set_slow("/", 70_000);
            assert_ne!(cluster.produce(1, topic, "late").await, SUCCESS);
            let resumed = cluster.wait_until("a write succeeds", async |cluster| {
                cluster.sleep(1_000).await;
                let leader = cluster.leader(1 + node % 3).await;
                cluster.produce(leader, topic, "d").await == SUCCESS
            });
            let resumed_ms = resumed.await;
            assert!(resumed_ms < 55_000, "node {node}: {resumed_ms} ms");
            assert!(cluster.reports(node, ConditionKind::StalledDisk) && !cluster.is_synced(node));

            for software in ["klamm-client", "librdkafka"] {
                let request = message!(api_versions::ApiVersionsRequest { client_software_name = software.into(), client_software_version = "1".into() });
                for other in NODES {
                    let is_stalled = cluster.send_request(other, &request).await.unwrap().is_stalled;
                    assert_eq!(is_stalled, other == node && software == "klamm-client");
                }
            }

            cluster.settle().await;
            assert_eq!(cluster.consume(node, 3).await[..3], VALUES);
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_slow_disk_changes_neither_the_leader_nor_the_isr() {
    with_records(async |cluster, topic| {
        let before = cluster.partition_states(2, TOPIC);
        cluster.machine(1).disk.set_slow("/", 1_500);
        for _ in 0..60 {
            cluster.produce(1, topic, "d").await;
        }
        assert_eq!(cluster.partition_states(2, TOPIC), before);
    });
}

#[test]
fn a_flipped_bit_in_any_field_is_repaired_without_a_consumer_noticing() {
    let batch_bytes = batch(&["a"]).len() + 1;
    with_records(async |cluster, _| {
        let intact = cluster.read_replica(1, TOPIC, 0).await.unwrap();
        // The base offset, the length, the leader epoch, the magic byte, the checksum and the record.
        for position in [0, 1, 2]
            .into_iter()
            .flat_map(|batch| [2, 7, 8, 11, 15, 16, 18, 66].map(|byte| batch * batch_bytes + byte))
        {
            let leader = cluster.leader(1).await;
            let segment = cluster.segments(leader, TOPIC, 0).remove(0);
            cluster.flip_bit(leader, &segment, position * 8 + 1);

            assert_eq!(cluster.consume(leader, 3).await, VALUES, "byte {position}");
            cluster.wait_for_replicas_to_hold(&NODES, &intact).await;
            cluster.settle().await;
        }
    });
}

#[test]
fn records_that_no_replica_has_are_reported_and_the_others_are_served() {
    with_records(async |cluster, topic| {
        for node in NODES {
            let segment = cluster.segments(node, TOPIC, 0).remove(0);
            cluster.flip_bit(node, &segment, 66 * 8);
        }
        let before = cluster.partition_states(2, TOPIC);
        for (offset, expected) in
            [(0, ErrorCode::KafkaStorageError), (0, ErrorCode::CorruptMessage), (1, ErrorCode::None)]
        {
            let response = cluster.send_request(1, &fetch_by_id_request(topic, offset)).await.unwrap();
            assert_eq!(ErrorCode::of(response.responses[0].partitions[0].error_code), expected);
            cluster.sleep(10_000).await;
        }

        assert!(cluster.reports(1, ConditionKind::CorruptReplica));
        assert_eq!(cluster.produce(1, topic, "d").await, SUCCESS);
        assert_eq!(cluster.partition_states(2, TOPIC), before);
    });
}

#[test]
fn a_log_that_is_unreadable_shortened_or_missing_is_copied_again() {
    for damage in ["unreadable", "shortened", "missing"] {
        with_records(async |cluster, _| {
            let intact = cluster.read_replica(1, TOPIC, 0).await.unwrap();
            cluster.stop_and_wait(1).await;
            let segment = cluster.segments(1, TOPIC, 0).remove(0);
            let disk = &cluster.machine(1).disk;
            match damage {
                "unreadable" => {
                    disk.tamper(&segment.with_file_name("partition.metadata"), |bytes| bytes.fill(b'x'))
                }
                "shortened" => disk.tamper(&segment, |bytes| bytes.truncate(100)),
                _ => disk.remove_dir_all(segment.parent().unwrap()),
            }
            .unwrap();

            cluster.settle().await;
            cluster.wait_for_replicas_to_hold(&NODES, &intact).await;
        });
    }
}

/// Runs `scenario` after two replicas with one segment per record have stopped. Node 1 was the last leader.
fn with_stopped_pair(scenario: impl AsyncFnOnce(&mut Cluster, Vec<u8>)) {
    run(1, &["broker.session.timeout.ms=3000", "broker.heartbeat.interval.ms=500"], async |cluster| {
        cluster.use_dedicated_controller();
        cluster.start_all();
        let topic = cluster.start_with_topic(&[1, 2]).await;
        cluster.set_config(Some(TOPIC), "segment.ms", Some("1")).await;
        for value in VALUES {
            cluster.write(1, topic, value, Some(value)).await;
            cluster.sleep(100).await;
        }
        let intact = cluster.read_replica(1, TOPIC, 0).await.unwrap();
        cluster.stop_and_wait(2).await;
        cluster.stop_and_wait(1).await;
        scenario(cluster, intact).await;
    });
}

#[test]
fn a_log_with_a_changed_topic_id_empties_no_other_even_if_its_node_crashes_before_saying_so() {
    with_stopped_pair(async |cluster, intact| {
        let file = cluster.segments(1, TOPIC, 0)[0].with_file_name("partition.metadata");
        cluster.machine(1).disk.tamper(&file, |bytes| bytes[25..28].fill(b'A')).unwrap();
        cluster.start(1);
        while cluster.segments(1, TOPIC, 0).len() != 1 {
            cluster.sleep(1).await;
        }
        cluster.kill(1);

        cluster.start(1);
        cluster.sleep(15_000).await;
        cluster.start(2);
        cluster.wait_for_replicas_to_hold(&[1, 2], &intact).await;
    });
}

#[test]
fn no_replica_is_elected_cleanly_if_all_have_lost_records() {
    with_stopped_pair(async |cluster, _| {
        for (node, kept_count) in [(1, 2), (2, 1)] {
            for segment in cluster.segments(node, TOPIC, 0).split_off(kept_count) {
                cluster.machine(node).disk.remove_file(&segment).unwrap();
            }
            cluster.start(node);
            cluster.sleep(5_000).await;
        }
        assert_eq!(cluster.leader(3).await, -1);
    });
}

#[test]
fn a_damaged_log_is_not_replaced_by_one_that_lacks_a_segment() {
    with_stopped_pair(async |cluster, _| {
        let segments = cluster.segments(1, TOPIC, 0);
        cluster.machine(2).disk.remove_file(&segments[1]).unwrap();
        // Kafka and earlier releases have no list, and cannot notice the loss.
        cluster.machine(2).disk.remove_file(&segments[1].with_file_name("klamm-segments.deleted")).unwrap();
        cluster.start_and_sync().await;
        let before = cluster.partition_states(3, TOPIC);

        cluster.flip_bit(1, &segments[1], 66 * 8);
        assert_eq!(cluster.read_replica(1, TOPIC, 0).await, Err(ErrorCode::CorruptMessage));
        cluster.sleep(20_000).await;
        assert!(cluster.reports(1, ConditionKind::CorruptReplica));
        assert_eq!(cluster.partition_states(3, TOPIC), before);
    });
}

#[test]
fn a_clock_that_is_a_month_ahead_deletes_nothing() {
    with_records(async |cluster, _| {
        let intact = cluster.read_replica(1, TOPIC, 0).await.unwrap();
        for node in NODES {
            cluster.set_clock(node, MONTH_MS);
            cluster.sleep(5_000).await;
            cluster.kill(node);
            cluster.settle().await;
            cluster.sleep(5_000).await;
            assert_eq!(
                NODES.map(|other| cluster.reports(other, ConditionKind::WrongClock)),
                NODES.map(|other| other == node)
            );
            cluster.set_clock(node, 0);
            cluster.sleep(5_000).await;
        }
        cluster.wait_for_replicas_to_hold(&NODES, &intact).await;

        NODES.into_iter().for_each(|node| cluster.set_clock(node, MONTH_MS));
        cluster.wait_for_replicas_to_hold(&NODES, &[]).await;
    });
}

#[test]
fn a_cluster_keeps_the_right_time_after_its_machine_has_slept() {
    run(1, &[], async |cluster| {
        // With four clocks, the median still depends on a reading from before the sleep after the first heartbeat.
        cluster.use_dedicated_controller();
        cluster.start_all();
        cluster.start_with_topic(&NODES).await;
        cluster.sleep(5_000).await;
        cluster.client.wake_after_ms(NIGHT_MS);
        for node in cluster.nodes.clone() {
            cluster.machine(node).process.as_ref().unwrap().host.wake_after_ms(NIGHT_MS);
        }

        for _ in 0..50 {
            for node in NODES {
                assert_eq!(cluster.broker(node).host.clocks(), cluster.client.wall().into(), "node {node}");
            }
            cluster.sleep(100).await;
        }
    });
}

#[test]
fn right_timestamps_are_accepted_just_after_all_clocks_have_jumped() {
    with_records(async |cluster, topic| {
        cluster.sleep(5_000).await;
        cluster.client.set_wall_ahead_ms(NIGHT_MS as i64);
        NODES.into_iter().for_each(|node| cluster.set_clock(node, NIGHT_MS as i64));

        cluster.write(1, topic, "d", Some("d")).await;
        assert_eq!(cluster.consume(1, 4).await, ["a", "b", "c", "d"]);
    });
}

#[test]
#[ignore = "slow"]
fn a_single_node_accepts_a_jump_of_its_clock_once_it_has_lasted() {
    run(1, &["log.retention.hours=4"], async |cluster| {
        cluster.nodes = vec![1];
        let topic = cluster.start_with_topic(&[1]).await;
        cluster.write(1, topic, "a", Some("a")).await;
        cluster.set_clock(1, NIGHT_MS as i64);

        for (minutes, is_accepted) in [(59, false), (8, true)] {
            cluster.sleep(minutes * 60_000).await;
            assert_eq!(cluster.reports(1, ConditionKind::WrongClock), !is_accepted);
            let fetched = cluster.send_request(1, &fetch_by_id_request(topic, 1)).await.unwrap();
            assert_eq!(fetched.responses[0].partitions[0].log_start_offset, i64::from(is_accepted));
        }
    });
}

#[test]
#[ignore = "slow"]
fn a_single_node_that_starts_long_after_its_last_run_delays_expiry() {
    for remedy in ["wait", "delete the file", "correct the clock"] {
        run(1, &[], async |cluster| {
            cluster.nodes = vec![1];
            let topic = cluster.start_with_topic(&[1]).await;
            cluster.write(1, topic, "a", Some("a")).await;
            cluster.sleep(10_000).await;
            let has_expired = async |cluster: &mut Cluster| {
                let fetched = cluster.send_request(1, &fetch_by_id_request(topic, 1)).await.unwrap();
                fetched.responses[0].partitions[0].log_start_offset == 1
            };

            for _ in 0..2 {
                cluster.stop_and_wait(1).await;
                cluster.set_clock(1, MONTH_MS);
                cluster.start(1);
                cluster.sleep(35 * 60_000).await;
                assert!(cluster.reports(1, ConditionKind::WrongClock));
                assert!(!has_expired(cluster).await);
            }

            match remedy {
                "wait" => cluster.sleep(26 * 60_000).await,
                "delete the file" => {
                    let broker = cluster.broker(1);
                    broker
                        .host
                        .disk()
                        .remove_file(&broker.config.metadata_log_dir.join(".klamm-clock"))
                        .unwrap();
                }
                _ => cluster.set_clock(1, 0),
            }
            cluster.sleep(7 * 60_000).await;
            assert!(!cluster.reports(1, ConditionKind::WrongClock), "{remedy}");
            assert_eq!(has_expired(cluster).await, remedy != "correct the clock", "{remedy}");
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_tombstone_waits_for_an_absent_replica_and_is_removed_afterwards() {
    with_records(async |cluster, topic| {
        for (name, value) in [
            ("cleanup.policy", "compact"),
            ("delete.retention.ms", "1000"),
            ("min.cleanable.dirty.ratio", "0"),
            ("segment.ms", "1000"),
        ] {
            cluster.set_config(Some(TOPIC), name, Some(value)).await;
        }
        let has_key = async |cluster: &mut Cluster, node| {
            cluster.write(1, topic, "other", Some("x")).await;
            cluster.sleep(2_000).await;
            cluster.read_replica(node, TOPIC, 0).await.unwrap().windows(7).any(|key| key == b"deleted")
        };
        cluster.write(1, topic, "deleted", Some("x")).await;
        cluster.stop_and_wait(3).await;
        cluster.write(1, topic, "deleted", None).await;
        for _ in 0..25 {
            assert!(has_key(cluster, 1).await);
        }
        assert!(cluster.reports(1, ConditionKind::CompactionHeldBack));

        cluster.settle().await;
        for node in NODES {
            cluster.wait_until("the key is gone", async |cluster| !has_key(cluster, node).await).await;
        }
    });
}

#[test]
fn deleted_records_stay_deleted_after_every_node_loses_power() {
    with_records(async |cluster, _| {
        cluster.delete_below(2).await;
        let kept = cluster.read_replica(1, TOPIC, 0).await.unwrap();
        NODES.into_iter().for_each(|node| cluster.cut_power(node));

        [2, 3].into_iter().for_each(|node| cluster.start(node));
        cluster.wait_for_replicas_to_hold(&[2, 3], &kept).await;
    });
}

#[test]
fn an_empty_replica_adopts_the_lower_start_offset_of_an_unclean_leader() {
    run(1, &["unclean.leader.election.enable=true"], async |cluster| {
        cluster.use_dedicated_controller();
        cluster.start_all();
        let topic = cluster.start_with_topic(&[1, 2]).await;
        cluster.set_config(Some(TOPIC), "min.insync.replicas", Some("1")).await;
        cluster.stop_and_wait(2).await;
        for value in VALUES {
            cluster.write(1, topic, value, Some(value)).await;
        }
        cluster.delete_below(3).await;
        cluster.reassign(TOPIC, 0, &[1, 2, 3]).await;
        cluster.sleep(5_000).await;
        cluster.stop_and_wait(3).await;
        cluster.stop_and_wait(1).await;

        cluster.start(2);
        cluster.wait_until("node 2 leads", async |cluster| cluster.leader(2).await == 2).await;
        for value in VALUES {
            cluster.write(2, topic, value, Some(value)).await;
        }
        let written = cluster.read_replica(2, TOPIC, 0).await.unwrap();
        cluster.start(3);
        cluster.wait_for_replicas_to_hold(&[3], &written).await;
    });
}

#[test]
fn a_new_replica_copies_a_log_whose_first_record_is_at_five_billion() {
    run(1, &SETTINGS, async |cluster| {
        cluster.start_all();
        let topic = cluster.start_with_topic(&[1]).await;
        cluster.set_config(Some(TOPIC), "cleanup.policy", Some("compact")).await;
        cluster.kill(1);
        cluster.add_offset_gap(1, TOPIC);
        cluster.start_and_sync().await;
        cluster.write(1, topic, "a", Some("a")).await;

        let written = cluster.read_replica(1, TOPIC, 0).await.unwrap();
        assert_eq!(written[..8], 5_000_000_000_i64.to_be_bytes());
        cluster.reassign(TOPIC, 0, &NODES).await;
        cluster.wait_for_replicas_to_hold(&NODES, &written).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_batch_above_64_mib_is_replicated() {
    with_records(async |cluster, topic| {
        cluster.set_config(Some(TOPIC), "max.message.bytes", Some("100000000")).await;
        cluster.write(1, topic, "large", Some(&"x".repeat(70_000_000))).await;
        assert!(cluster.replica_bytes(3, TOPIC, 0) > 70_000_000);
    });
}

#[test]
fn leaked_connections_are_closed_and_do_not_keep_a_follower_out() {
    with_records(async |cluster, topic| {
        cluster.machine(1).process.as_ref().unwrap().host.set_descriptors_max(256);
        let client = cluster.client.clone();
        let mut leaked = Vec::new();
        cluster.stop_and_wait(2).await;
        for _ in 0..300 {
            leaked.push(cluster.drive(client.connect("n1", 9092)).await);
        }

        cluster.settle().await;
        cluster.sleep(20_000).await;
        assert!(cluster.broker(1).connection_limits.count() < 200);
        assert!(cluster.reports(1, ConditionKind::LimitReached));
        assert_eq!(cluster.produce(1, topic, "d").await, SUCCESS);
    });
}

#[test]
fn a_panic_in_a_vital_task_ends_the_process() {
    with_records(async |cluster, _| {
        cluster.broker(1).host.spawn_isolated("connection", async { panic!("a bad request") });
        cluster.sleep(1_000).await;
        cluster.broker(1).host.spawn("fetcher", async { panic!("a broken invariant") });
        assert!(cluster.wait_for_exit(1).await.contains("fetcher"));
    });
}

#[test]
fn a_setting_that_a_stored_value_overrides_is_reported() {
    with_records(async |cluster, _| {
        cluster.set_config(None, "min.insync.replicas", Some("2")).await;
        cluster.kill(1);
        cluster.start_with(1, &["min.insync.replicas=3"]);
        cluster.start_and_sync().await;
        assert_eq!(
            NODES.map(|node| cluster.reports(node, ConditionKind::Misconfigured)),
            [true, false, false]
        );
    });
}

#[test]
fn a_broker_that_is_configured_for_zookeeper_keeps_reporting_it() {
    for settings in [&[][..], &["zookeeper.connect=zk:2181"]] {
        run(1, settings, async |cluster| {
            cluster.start_with_topic(&[1]).await;
            assert_eq!(cluster.reports(1, ConditionKind::Misconfigured), !settings.is_empty());
        });
    }
}
