//! Tests that an archive survives restore drills, typos, lost disks and deletions by mistake.

use std::path::Path;

use klamm_protocol::topics::{REMOTE_LOG_METADATA_TOPIC, RESTORE_FROM_SETTING};

use super::*;
use crate::simulation::codes::{EARLIEST, EARLIEST_LOCAL, LATEST, READ_COMMITTED, TOPIC_RESOURCE};

const BACKUP: [&str; 1] = ["log.dirs=/backup"];

fn copy_dir(disk: &MemoryDisk, from: &Path, to: &Path) {
    disk.create_dir_all(to).unwrap();
    for entry in disk.list_dir(from).unwrap() {
        if entry.is_dir {
            copy_dir(disk, &from.join(&entry.name), &to.join(&entry.name));
        } else {
            disk.write_file_atomically(
                &to.join(&entry.name),
                &disk.read_file(&from.join(&entry.name), 1 << 30).unwrap(),
            )
            .unwrap();
        }
    }
}

/// Returns a disk with a backup of 14 records. The original has since archived up to offset 20, and deleted those below `start`.
fn disk_with_backup(start: i64) -> MemoryDisk {
    let disk = tiered_disk();
    copy_dir(&disk, "/data".as_ref(), "/backup".as_ref());
    run(&disk, async |node| {
        node.produce(14..22).await;
        assert_eq!(retention::delete_records(&mut node.client, start).await.0, 0);
        node.sleep(3_000).await;
    });
    disk
}

/// Leaves what Kafka or an earlier release would have written.
fn remove_claim(disk: &MemoryDisk, data: &str) {
    disk.remove_dir_all("/remote/klamm".as_ref()).unwrap();
    disk.remove_file(&Path::new(data).join(".klamm-store-proof")).unwrap();
}

#[test]
fn a_drill_reads_the_later_records_and_changes_nothing_in_the_store() {
    for has_claim in [true, false] {
        let disk = disk_with_backup(0);
        if !has_claim {
            remove_claim(&disk, "/backup");
        }
        run_with(&disk, &BACKUP, async |node| {
            let keys = node.store.keys().await;
            node.produce(20..30).await;
            assert_eq!(node.read(0).await, (30, ErrorCode::None));
            assert!(node.problems().contains("klamm remote take-over"));

            node.configure("retention.bytes", "1").await;
            node.sleep(5_000).await;
            node.delete_topic().await;
            node.sleep(5_000).await;
            assert_eq!(node.store.keys().await, keys);
        });
    }
}

#[test]
fn a_restored_backup_continues_the_archive_after_a_take_over_and_the_original_only_reads() {
    let disk = disk_with_backup(6);
    run_with(&disk, &BACKUP, async |node| {
        assert_eq!(node.offset(EARLIEST).await, 6);
        node.produce(20..30).await;
        node.store.hand_over_to(node.running.broker()).await;
        node.sleep(5_000).await;
        assert_eq!(node.problems(), "");
        assert_eq!(node.offset(EARLIEST_LOCAL).await, 28);
        assert_eq!(node.read(6).await, (30, ErrorCode::None));
    });
    run(&disk, async |node| {
        assert!(node.problems().contains("only reads"));
        assert_eq!(node.offset(LATEST).await, 22, "it has records that the store lacks");
    });
}

#[test]
fn a_backup_keeps_the_local_records_that_the_original_has_deleted() {
    run_with(&disk_with_backup(17), &BACKUP, async |node| {
        node.sleep(3_000).await;
        assert_eq!(node.offset(EARLIEST).await, 12);
        assert_eq!(node.read(12).await, (14, ErrorCode::None));
    });
}

#[test]
fn a_store_without_a_claim_is_adopted_only_if_it_has_the_segments() {
    let disk = tiered_disk();
    remove_claim(&disk, "/data");
    disk.rename("/remote".as_ref(), "/elsewhere".as_ref()).unwrap();
    run(&disk, async |node| {
        node.produce(14..22).await;
        node.sleep(5_000).await;
        assert_eq!(node.offset(EARLIEST_LOCAL).await, 12);

        disk.rename("/elsewhere".as_ref(), "/remote".as_ref()).unwrap();
        node.sleep(5_000).await;
        assert_eq!((node.offset(EARLIEST_LOCAL).await, node.problems()), (20, String::new()));
    });
}

#[test]
#[ignore = "slow"]
fn a_lost_log_and_lost_metadata_come_back_from_the_store_after_a_power_cut_at_any_step() {
    let prepared = tiered_disk();
    for index in 0..2 {
        prepared.remove_dir_all(format!("/data/{REMOTE_LOG_METADATA_TOPIC}-{index}").as_ref()).unwrap();
    }
    run(&prepared.fork(), async |node| {
        node.sleep(2_000).await;
        assert_eq!(node.read(0).await, (14, ErrorCode::None));
    });

    // The log stays held while the store is away, also across a restart.
    prepared.remove_dir_all("/data/t-0".as_ref()).unwrap();
    prepared.rename("/remote".as_ref(), "/unmounted".as_ref()).unwrap();
    run(&prepared, async |_| {});

    for steps in (0..).step_by(3) {
        let disk = prepared.fork();
        run(&disk, async |node| {
            node.sleep(3_000).await;
            assert_eq!(node.read(0).await, (0, ErrorCode::NotLeaderOrFollower));
            disk.rename("/unmounted".as_ref(), "/remote".as_ref()).unwrap();
            disk.sync_dir("/".as_ref()).unwrap();
            disk.cut_power_after(steps);
            node.sleep(2_100).await;
        });

        println!("step {steps}");
        run(&disk.after_power_cut(steps), async |node| node.assert_continues_after_archive().await);
        if !disk.is_off() {
            break;
        }
    }
}

#[test]
fn the_metadata_topic_loses_only_the_records_of_deleted_segments() {
    let disk = tiered_disk();
    let starts = |node: &Node| {
        let topic = node.running.broker().topics.load().by_name(REMOTE_LOG_METADATA_TOPIC).cloned().unwrap();
        topic
            .partitions
            .load()
            .iter()
            .flatten()
            .map(|partition| partition.view.limits().log_start.0)
            .sum::<i64>()
    };

    run(&disk, async |node| {
        for (key, value) in [("retention.ms", "1"), ("retention.bytes", "1"), ("cleanup.policy", "compact")] {
            let request = set_config_request(TOPIC_RESOURCE, REMOTE_LOG_METADATA_TOPIC, key, value);
            assert_eq!(
                node.client.call(&request, 1).await.responses[0].error_code,
                ErrorCode::InvalidConfig.code()
            );
        }

        for index in 0..2 {
            let request = message!(delete_records::DeleteRecordsRequest { topics [name = REMOTE_LOG_METADATA_TOPIC.into(), partitions [partition_index = index, offset = -1]] });
            node.client.call(&request, 2).await;
        }

        node.configure("retention.ms", "-1").await;
        retention::delete_records(&mut node.client, 8).await;
        node.sleep(3_000).await;
        assert_eq!(starts(node), 0);

        node.host.start_with_wall_ahead_ms(100 * TWO_HOURS_MS);
        node.sleep(3_000).await;
        assert_eq!(starts(node), 4);
    });
    run(&disk, async |node| assert_eq!(node.read(8).await, (14, ErrorCode::None)));
}

#[test]
fn the_objects_of_a_deleted_topic_wait_for_the_delay_and_then_go_quickly() {
    let disk = MemoryDisk::default();
    run_with(&disk, &["log.segment.delete.delay.ms=20000"], async |node| {
        node.produce(0..401).await;
        node.sleep(5_000).await;
        node.store.set_faults(0, 30);
        node.delete_topic().await;
        for (ms, object_count) in [(19_000, 300), (4_000, 0)] {
            node.sleep(ms).await;
            assert_eq!(node.store.keys().await.len(), object_count);
        }

        node.sleep(25_000).await;
        assert_eq!(klamm_objects::ObjectStore::list(&*node.store, "klamm/topics/").await.unwrap(), []);
    });
}

#[test]
fn a_new_cluster_aborts_cut_transactions_reuses_producer_ids_and_deletes_no_borrowed_object() {
    let disk = MemoryDisk::default();
    let keys = run(&disk, async |node| {
        let mut producer =
            TransactionalClient::begin(&node.host, &node.running, "p", TransactionVersion::V2).await;
        for values in [&["a"][..], &["cut"; 3]] {
            for value in values {
                assert_eq!(producer.write("t", 0, &[value]).await, 0);
            }
            producer.end(true).await;
        }
        node.sleep(3_000).await;
        assert_eq!(node.offset(EARLIEST_LOCAL).await, 4);
        node.store.keys().await
    });

    run_with(&disk, &["log.dirs=/new"], async |node| {
        node.delete_topic().await;
        let settings =
            [("remote.storage.enable", "true"), (RESTORE_FROM_SETTING, keys[0].split('/').next().unwrap())];
        node.running.broker().create_topic(crate::broker::own_writes::new_topic("t", &settings)).await;
        assert_eq!(node.read(0).await, (0, ErrorCode::NotLeaderOrFollower));
        node.sleep(4_000).await;

        let mut producer =
            TransactionalClient::begin(&node.host, &node.running, "p", TransactionVersion::V2).await;
        assert_eq!(producer.write("t", 0, &["b"]).await, 0);
        producer.end(true).await;
        node.sleep(100).await;
        for (offset, expected) in [(0, "a"), (4, "b")] {
            let request =
                FetchRequest { isolation_level: READ_COMMITTED, ..fetch_request("t", 0, offset, 0) };
            assert_eq!(committed_values(&node.client.call(&request, 11).await).0, [expected]);
        }

        node.delete_topic().await;
        node.sleep(5_000).await;
        assert_eq!(node.store.keys().await, keys);
    });
}

#[test]
fn a_snapshot_that_starts_during_an_outage_does_not_continue_with_its_originals_records() {
    let disk = disk_with_backup(0);
    disk.rename("/remote".as_ref(), "/unmounted".as_ref()).unwrap();
    run_with(&disk, &BACKUP, async |node| {
        node.produce(14..17).await;
        disk.rename("/unmounted".as_ref(), "/remote".as_ref()).unwrap();
        node.store.hand_over_to(node.running.broker()).await;
        node.sleep(5_000).await;
    });

    disk.remove_dir_all("/backup/t-0".as_ref()).unwrap();
    run_with(&disk, &BACKUP, async |node| assert_eq!(node.read(0).await, (16, ErrorCode::None)));
}
