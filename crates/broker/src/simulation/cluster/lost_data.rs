//! Tests that what one replica loses stays in the others, and that a loss is reported if it cannot be prevented.

use std::io::ErrorKind;
use std::path::Path;

use klamm_log::disk::{Disk, Fault};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Uuid;
use klamm_protocol::records::{BATCH_HEADER_BYTES, RecordIter, ScannedEntry, scan_batches};

use super::client::{TOPIC, create_topic_request, fetch_by_id_request};
use super::{Cluster, NODES, STATIC_QUORUM, run};
use crate::broker::conditions::ConditionKind;
use crate::simulation::share::message;

const VALUES: [&str; 5] = ["a", "b", "c", "d", "e"];

/// Runs `scenario` on a topic with one segment for each value. Node 1 is the leader.
fn with_segments(replicas: &[i32], settings: &[&str], scenario: impl AsyncFnOnce(&mut Cluster, Uuid)) {
    run(1, settings, async |cluster| {
        cluster.use_dedicated_controller();
        cluster.start_all();
        let topic = cluster.start_with_topic(replicas).await;
        cluster.set_config(Some(TOPIC), "segment.ms", Some("1")).await;
        cluster.write_all(topic, &VALUES).await;
        scenario(cluster, topic).await;
    });
}

/// Returns the offset after `batches`, and the values in those that are not markers.
fn data_values(batches: &[u8]) -> (usize, Vec<String>) {
    let (mut next, mut values) = (0, Vec::new());
    for scanned in scan_batches(batches) {
        let Ok(ScannedEntry::Batch(batch)) = scanned else { panic!("expected a complete batch") };
        next = batch.header.next_offset().0 as usize;
        let records = RecordIter::new(&batch.header, &batch.bytes[BATCH_HEADER_BYTES..]).flatten();
        let data =
            records.filter_map(|record| record.value).filter(|_| !batch.header.attributes.is_control());
        values.extend(data.map(|value| String::from_utf8_lossy(value).into_owned()));
    }
    assert!(next > 0, "there should be a batch");
    (next, values)
}

impl Cluster {
    async fn stored_values(&mut self, node: i32) -> Vec<String> {
        data_values(&self.read_replica(node, TOPIC, 0).await.unwrap()).1
    }

    async fn write_all(&mut self, topic: Uuid, values: &[&str]) {
        for value in values {
            self.write(1, topic, value, Some(value)).await;
            self.sleep(10).await;
        }
        self.sleep(2_000).await;
    }

    fn kill_all(&mut self) {
        self.nodes.clone().into_iter().for_each(|node| self.kill(node));
    }

    /// Commits more records, kills all nodes, and has node 1 forget those records. Returns the batches of the whole log.
    async fn crash_and_forget(&mut self, topic: Uuid) -> Vec<u8> {
        let earlier = self.machine(1).disk.fork();
        self.write_all(topic, &["f", "g", "h"]).await;
        let whole = self.read_replica(1, TOPIC, 0).await.unwrap();
        self.kill_all();
        self.machine(1).disk = earlier.into();
        whole
    }

    fn delete_segments(&mut self, node: i32, positions: std::ops::Range<usize>) {
        for segment in &self.segments(node, TOPIC, 0)[positions] {
            self.machine(node).disk.remove_file(segment).unwrap();
        }
    }

    async fn fetch_error(&mut self, node: i32, topic: Uuid, offset: usize) -> ErrorCode {
        let response = self.send_request(node, &fetch_by_id_request(topic, offset)).await.unwrap();
        ErrorCode::of(response.responses[0].partitions[0].error_code)
    }
}

#[test]
#[ignore = "slow"]
fn the_most_complete_log_leads_after_all_nodes_have_crashed() {
    for (durability, order, pause_ms) in [
        ("klamm.durability=flushed", [4, 1, 2, 3], 20_000),
        ("klamm.durability=page_cache", [4, 3, 2, 1], 2_000),
    ] {
        with_segments(&NODES, &[durability], async |cluster, topic| {
            let whole = cluster.crash_and_forget(topic).await;
            for node in order {
                cluster.start(node);
                cluster.sleep(pause_ms).await;
            }
            cluster.wait_for_replicas_to_hold(&NODES, &whole).await;
        });
    }
}

#[test]
fn a_last_in_sync_replica_that_has_lost_its_end_gives_way_to_a_running_one() {
    with_segments(&[1, 2], &[], async |cluster, _| {
        cluster.set_config(Some(TOPIC), "min.insync.replicas", Some("1")).await;
        let whole = cluster.read_replica(1, TOPIC, 0).await.unwrap();
        cluster.stop_and_wait(2).await;
        cluster.stop_and_wait(1).await;
        cluster.delete_segments(1, 3..5);

        cluster.start(2);
        cluster.sleep(5_000).await;
        cluster.start_and_sync().await;
        cluster.wait_for_replicas_to_hold(&[1, 2], &whole).await;
    });
}

#[test]
fn a_replica_that_returns_too_late_keeps_and_reports_its_committed_records() {
    with_segments(&[1, 2], &[], async |cluster, topic| {
        let whole = cluster.crash_and_forget(topic).await;
        [4, 1].into_iter().for_each(|node| cluster.start(node));
        let waited_ms = cluster
            .wait_until("node 1 leads", async |cluster| {
                cluster.describe_partition(1).await.is_some_and(|(_, partition)| partition.leader_id == 1)
            })
            .await;
        assert!((30_000..35_000).contains(&waited_ms), "{waited_ms}");

        for _ in 0..2 {
            cluster.kill(2);
            cluster.start_and_sync().await;
            assert!(cluster.reports(2, ConditionKind::LostRecords));
        }

        let [dir] = &cluster.loss_reports(2)[..] else { panic!("one directory should have the records") };
        let mut kept = cluster.read_replica(2, TOPIC, 0).await.unwrap();
        let disk = cluster.machine(2).disk.clone();
        kept.extend(
            (5..8).flat_map(|base| disk.read_file(&dir.join(format!("{base:020}.log")), u64::MAX).unwrap()),
        );
        assert_eq!(kept, whole);

        disk.remove_dir_all(dir).unwrap();
        cluster.sleep(1_000).await;
        assert!(!cluster.reports(2, ConditionKind::LostRecords));
    });
}

#[test]
fn unconfirmed_records_that_a_lone_leader_lacks_raise_one_warning_that_expires() {
    with_segments(&[1, 2], &[], async |cluster, topic| {
        [4, 2].into_iter().for_each(|node| cluster.kill(node));
        assert_ne!(cluster.produce(1, topic, "unconfirmed").await, Some(ErrorCode::None));
        cluster.kill(1);
        [4, 2].into_iter().for_each(|node| cluster.start(node));
        cluster.sleep(40_000).await;

        for _ in 0..2 {
            cluster.kill(1);
            cluster.start_and_sync().await;
            let kinds = Vec::from_iter(cluster.broker(1).conditions().iter().map(|condition| condition.kind));
            assert_eq!(kinds, [ConditionKind::UnconfirmedRecords]);
        }
        let (dir, expires_at) = cluster.broker(1).dirs.unconfirmed().pop_first().unwrap();
        let disk = cluster.machine(1).disk.clone();
        let kept = disk.read_file(&dir.join(format!("{:020}.log", VALUES.len())), u64::MAX).unwrap();
        assert_eq!(data_values(&kept).1, ["unconfirmed"]);

        let remaining_ms = expires_at.0 - cluster.client.wall().0;
        assert!(remaining_ms > 6 * 24 * 3_600_000);
        cluster.kill_all();
        cluster.machines.iter_mut().for_each(|machine| machine.wall_ahead_ms = remaining_ms);
        cluster.start_and_sync().await;
        cluster.sleep(5_000).await;
        assert!(!cluster.reports(1, ConditionKind::UnconfirmedRecords));
        assert!(!disk.exists(&dir).unwrap());
    });
}

#[test]
fn metadata_that_one_voter_forgets_and_one_never_had_survives() {
    run(1, &[STATIC_QUORUM], async |cluster| {
        cluster.start_with_topic(&NODES).await;
        cluster.kill(3);
        let earlier = cluster.machine(1).disk.fork();
        cluster.sleep(5_000).await;
        assert_eq!(
            cluster.send_request(2, &create_topic_request("late", &[2])).await.unwrap().topics[0].error_code,
            0
        );

        cluster.kill_all();
        cluster.machine(1).disk = earlier.into();
        [1, 3].into_iter().for_each(|node| cluster.start(node));
        cluster.sleep(6_000).await;
        cluster.settle().await;
        assert!(cluster.broker(1).image.load().topic_by_name("late").is_some());
    });
}

#[test]
#[ignore = "slow"]
fn a_lost_head_or_middle_is_copied_again_and_no_consumer_skips_it() {
    for (damage, policy) in [("head", "delete"), ("middle", "compact"), ("emptied", "delete")] {
        with_segments(&NODES, &[], async |cluster, _| {
            cluster.set_config(Some(TOPIC), "cleanup.policy", Some(policy)).await;
            let whole = cluster.read_replica(1, TOPIC, 0).await.unwrap();
            cluster.kill_all();
            let second = cluster.segments(1, TOPIC, 0).remove(1);
            match damage {
                "head" => cluster.delete_segments(1, 0..3),
                "middle" => cluster.delete_segments(1, 1..3),
                _ => cluster.machine(1).disk.tamper(&second, Vec::clear).unwrap(),
            }

            cluster.start_all();
            assert_eq!(cluster.consume(1, 5).await, VALUES, "{damage}");
            cluster.wait_for_replicas_to_hold(&NODES, &whole).await;
        });
    }
}

#[test]
fn a_lost_head_waits_for_the_last_replica_and_costs_only_what_none_has() {
    with_segments(&NODES, &[], async |cluster, topic| {
        cluster.kill_all();
        NODES.into_iter().for_each(|node| cluster.delete_segments(node, 0..5 - node as usize));

        [4, 1, 2].into_iter().for_each(|node| cluster.start(node));
        cluster.sleep(20_000).await;
        assert!(cluster.reports(1, ConditionKind::CorruptReplica));
        assert_eq!(cluster.fetch_error(1, topic, 0).await, ErrorCode::KafkaStorageError);

        cluster.start(3);
        cluster.sleep(20_000).await;
        for node in NODES {
            assert_eq!(cluster.stored_values(node).await, VALUES[2..]);
        }
        assert!(NODES.iter().any(|node| cluster.reports(*node, ConditionKind::LostRecords)));
    });
}

#[test]
#[ignore = "slow"]
fn a_segment_that_no_replica_has_is_skipped_and_reported_until_an_operator_acts() {
    for (replicas, lost) in [(&[1][..], 0), (&[1], 2), (&[1, 2], 2)] {
        with_segments(replicas, &[], async |cluster, topic| {
            cluster.kill_all();
            replicas.iter().for_each(|node| cluster.delete_segments(*node, lost..lost + 1));
            for _ in 0..2 {
                cluster.kill_all();
                cluster.start_all();
                cluster.sleep(15_000).await;
                assert!(cluster.reports(1, ConditionKind::LostRecords));
            }
            assert_eq!(cluster.fetch_error(1, topic, lost).await, ErrorCode::None);
            assert_eq!(cluster.stored_values(1).await, [&VALUES[..lost], &VALUES[lost + 1..]].concat());

            let [report] = &cluster.loss_reports(1)[..] else { panic!("one file should report the loss") };
            cluster.machine(1).disk.remove_file(report).unwrap();
            cluster.sleep(6_000).await;
            assert!(!cluster.reports(1, ConditionKind::LostRecords));
        });
    }
}

#[test]
#[ignore = "slow"]
fn an_only_replica_uses_no_offset_again_after_a_loss() {
    for damage in ["end", "directory", "disk"] {
        with_segments(&[1], &[], async |cluster, topic| {
            cluster.stop_and_wait(1).await;
            match damage {
                "end" => cluster.delete_segments(1, 3..5),
                "directory" => cluster.machine(1).disk.remove_dir_all(Path::new("/data/t-0")).unwrap(),
                _ => cluster.lose_disk(1),
            }
            cluster.start(1);
            cluster.sleep(60_000).await;
            assert!(cluster.reports(1, ConditionKind::LostRecords), "{damage}");

            // A group that has read four records gets the new one next.
            cluster.write(1, topic, "new", Some("new")).await;
            let mut position = 4;
            let first = loop {
                let response = cluster.send_request(1, &fetch_by_id_request(topic, position)).await.unwrap();
                let partition = &response.responses[0].partitions[0];
                assert_eq!(partition.error_code, 0, "{damage}");
                let (next, values) = data_values(partition.records.as_ref().unwrap().as_inline().unwrap());
                position = next;
                if let Some(first) = values.into_iter().next() {
                    break first;
                }
            };
            assert_eq!(first, "new", "{damage}");
        });
    }
}

#[test]
fn a_last_in_sync_replica_that_has_lost_its_end_reports_that_and_uses_no_offset_again() {
    with_segments(&[1, 2], &[], async |cluster, topic| {
        cluster.set_config(Some(TOPIC), "min.insync.replicas", Some("1")).await;
        cluster.stop_and_wait(2).await;
        cluster.write_all(topic, &["f", "g"]).await;
        cluster.stop_and_wait(1).await;
        cluster.delete_segments(1, 5..7);

        cluster.start_and_sync().await;
        cluster.write(1, topic, "new", Some("new")).await;
        assert_eq!(data_values(&cluster.read_replica(1, TOPIC, 0).await.unwrap()).0, 8);
        assert!(cluster.reports(1, ConditionKind::LostRecords));
    });
}

#[test]
fn a_shortened_replica_reports_what_its_successor_lacks_until_the_topic_is_deleted() {
    with_segments(&[1, 2], &[], async |cluster, topic| {
        cluster.set_config(Some(TOPIC), "min.insync.replicas", Some("1")).await;
        cluster.stop_and_wait(2).await;
        cluster.write_all(topic, &["f"]).await;
        cluster.stop_and_wait(1).await;
        cluster.delete_segments(1, 3..6);

        cluster.start_and_sync().await;
        cluster.sleep(1_000).await;
        assert_eq!(cluster.stored_values(1).await, VALUES);
        assert!(cluster.reports(1, ConditionKind::LostRecords));

        cluster.stop_and_wait(1).await;
        let request =
            message!(delete_topics::DeleteTopicsRequest { timeout_ms = 1_000, topics [topic_id = topic] });
        cluster.send_request(2, &request).await;
        cluster.start(1);
        cluster.sleep(3_000).await;
        assert!(!cluster.reports(1, ConditionKind::LostRecords));
    });
}

#[test]
fn an_unregistered_broker_returns_to_the_leaders_log_and_keeps_what_was_given_up() {
    with_segments(&[1, 2], &[], async |cluster, _| {
        cluster.stop_and_wait(2).await;
        cluster.delete_segments(1, 2..3);
        cluster
            .send_request(1, &message!(unregister_broker::UnregisterBrokerRequest { broker_id = 2 }))
            .await;
        cluster
            .wait_until("the hole is given up", async |cluster| {
                cluster.reports(1, ConditionKind::LostRecords)
            })
            .await;

        cluster.start_and_sync().await;
        cluster.sleep(2_000).await;
        assert_eq!(cluster.stored_values(2).await, ["a", "b", "d", "e"]);
        assert!(cluster.reports(2, ConditionKind::LostRecords));
    });
}

#[test]
fn a_directory_that_cannot_be_listed_or_written_costs_no_log() {
    for is_deleted in [false, true] {
        with_segments(&NODES, &[], async |cluster, topic| {
            let whole = cluster.read_replica(1, TOPIC, 0).await.unwrap();
            let state = cluster.partition_states(1, TOPIC);
            let disk = cluster.machine(1).disk.clone();
            if is_deleted {
                cluster.delete_segments(1, 4..5);
                cluster.delete_segments(1, 1..2);
                disk.set_dir_capacity_bytes(Path::new("/data/t-0"), Some(0));
            } else {
                disk.deny_descriptors(true);
                let topics = cluster.broker(1).topics.load_full();
                let partitions = topics.by_id(klamm_protocol::ids::TopicId(topic)).unwrap().partitions.load();
                partitions.iter().flatten().for_each(|partition| partition.report_vanished());
            }
            cluster.sleep(8_000).await;
            assert_eq!(cluster.reports(1, ConditionKind::CorruptReplica), is_deleted);

            disk.deny_descriptors(false);
            disk.set_dir_capacity_bytes(Path::new("/data/t-0"), None);
            cluster.sleep(12_000).await;
            cluster.wait_for_replicas_to_hold(&NODES, &whole).await;
            assert_eq!(cluster.partition_states(1, TOPIC), state);
        });
    }
}

#[test]
fn a_replica_from_before_a_removed_tombstone_revives_no_key() {
    with_segments(&NODES, &["log.cleaner.backoff.ms=500"], async |cluster, topic| {
        for (key, value) in [
            ("cleanup.policy", "compact"),
            ("delete.retention.ms", "1000"),
            ("min.cleanable.dirty.ratio", "0"),
        ] {
            cluster.set_config(Some(TOPIC), key, Some(value)).await;
        }
        cluster.sleep(2_000).await;
        let snapshot = cluster.machine(3).disk.fork();
        cluster.write(1, topic, "b", None).await;
        for _ in 0..5 {
            cluster.write_all(topic, &["z"]).await;
        }

        cluster.kill(3);
        cluster.machine(3).disk = snapshot.into();
        cluster.start_and_sync().await;
        cluster.sleep(10_000).await;
        assert_eq!(cluster.stored_values(3).await[..4], ["a", "c", "d", "e"]);
    });
}

#[test]
fn a_wrong_digit_in_a_log_start_offset_deletes_nothing() {
    with_segments(&NODES, &["log.segment.delete.delay.ms=0"], async |cluster, _| {
        cluster.delete_below(1).await;
        cluster.sleep(2_000).await;
        let kept = cluster.read_replica(1, TOPIC, 0).await.unwrap();
        cluster.kill_all();

        let change =
            |bytes: &mut Vec<u8>| *bytes = String::from_utf8_lossy(bytes).replace("t 0 1", "t 0 4").into();
        cluster.machine(1).disk.tamper(Path::new("/data/log-start-offset-checkpoint"), change).unwrap();
        cluster.start_and_sync().await;
        cluster.wait_for_replicas_to_hold(&NODES, &kept).await;
    });
}

#[test]
fn a_truncation_that_runs_out_of_a_resource_is_repeated_and_the_directory_stays_online() {
    with_segments(&NODES, &[], async |cluster, topic| {
        [2, 3, 4].into_iter().for_each(|node| cluster.disconnect(1, node));
        cluster.produce(1, topic, "diverged").await;
        cluster.sleep(15_000).await;
        cluster.write(2, topic, "f", Some("f")).await;
        let whole = cluster.read_replica(2, TOPIC, 0).await.unwrap();

        cluster.heal();
        let segment = cluster.segments(1, TOPIC, 0).pop().unwrap();
        cluster.machine(1).disk.inject_at(
            &segment.to_string_lossy(),
            0,
            Fault::SetLen(ErrorKind::OutOfMemory),
        );
        cluster.wait_for_replicas_to_hold(&NODES, &whole).await;
        assert_eq!(cluster.broker(1).dirs.offline(), []);
    });
}
