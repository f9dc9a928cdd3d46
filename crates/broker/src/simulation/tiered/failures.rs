//! Tests of tiered storage with power cuts, outages, full disks and lost files.

use std::path::PathBuf;

use klamm_protocol::ids::PartitionIndex;
use klamm_tiering::{PartitionCatalog, PartitionId};

use super::*;
use crate::simulation::codes::{BROKER_RESOURCE, EARLIEST, EARLIEST_LOCAL, READ_COMMITTED};

#[test]
#[ignore = "slow"]
fn a_power_cut_at_any_step_loses_no_record_and_leaks_no_object() {
    let prepared = MemoryDisk::default();
    run(&prepared, async |node| {
        node.produce(0..6).await;
        node.sleep(3_000).await;
    });

    for steps in 0.. {
        let disk = prepared.fork();
        run(&disk, async |node| {
            node.configure("retention.bytes", "600").await;
            node.produce(6..14).await;
            disk.cut_power_after(steps);
            node.sleep(3_000).await;
        });

        run(&disk.after_power_cut(steps), async |node| {
            node.host.start_with_wall_ahead_ms(TWO_HOURS_MS);
            node.sleep(3_000).await;
            assert_eq!(
                [node.offset(EARLIEST).await, node.offset(EARLIEST_LOCAL).await],
                [4, 12],
                "step {steps}"
            );
            assert_eq!(node.read(4).await, (14, ErrorCode::None), "step {steps}");
            assert_eq!(node.store.keys().await.len(), 6, "step {steps}");
        });

        if !disk.is_off() {
            assert!(steps > 50, "the copies have ended before the power cuts began");
            break;
        }
    }
}

#[test]
fn an_outage_costs_only_disk_space_and_does_not_delay_other_partitions() {
    run(&tiered_disk(), async |node| {
        node.sleep(1_000).await;
        node.store.set_faults(100, 5_000);
        node.produce(14..22).await;
        node.client.call(&produce_request("t", 1, batch(&["local"])), 9).await;
        node.sleep(60_000).await;
        assert_eq!(node.metric("copy_lag_bytes"), 560);
        assert!(node.problems().contains("injected failure"));
        assert_eq!(node.read(12).await, (22, ErrorCode::None));
        let mut both = fetch_request("t", 1, 0, 500);
        both.topics.extend(fetch_request("t", 0, 0, 500).topics);
        let started = node.host.mono();
        assert_eq!(values(&node.client.call(&both, 11).await), ["local"]);
        assert!(node.host.mono().since_ms(started) < 50);

        node.store.set_faults(0, 100);
        node.sleep(10_000).await;
        assert_eq!(node.offset(EARLIEST_LOCAL).await, 20);
        assert_eq!(node.read(0).await, (22, ErrorCode::None));
        assert_eq!(node.store.keys().await.len(), 15);
        assert_eq!(node.problems(), "");
    });
}

#[test]
#[ignore = "slow"]
fn a_damaged_object_never_makes_a_consumer_skip_a_record() {
    let disk = tiered_disk();
    run(&disk, async |node| {
        node.sleep(1_000).await;
        for key in &node.store.keys().await[4..6] {
            let path = PathBuf::from("/remote").join(key);
            let original = disk.read_file(&path, 9_999).unwrap();
            let mut variants = vec![None, Some(Vec::new()), Some(original[..original.len() - 1].to_vec())];
            // Nothing protects a batch's leader epoch, and the manifest has fields that only people read.
            for position in
                (0..original.len()).filter(|at| key.ends_with(".log") && !(12..16).contains(&(at % 69)))
            {
                for mask in [1, 2] {
                    variants.push_mut(Some(original.clone())).as_mut().unwrap()[position] ^= mask;
                }
            }

            for variant in variants {
                match &variant {
                    Some(bytes) => disk.write_file_atomically(&path, bytes).unwrap(),
                    None => disk.remove_file(&path).unwrap(),
                }
                node.sleep(2_100).await;
                node.read(6).await;
                assert_eq!(node.read(0).await.1, ErrorCode::CorruptMessage, "{key}: {variant:?}");
            }
            disk.write_file_atomically(&path, &original).unwrap();
        }

        node.sleep(2_100).await;
        assert_eq!(node.read(0).await, (14, ErrorCode::None));
    });
}

#[test]
fn a_changed_transaction_index_is_copied_again_or_fails_its_readers() {
    let disk = MemoryDisk::default();
    // This changes the producer ID in the last entry of the first segment's index, which stays well-formed.
    let damage = |key: &str| {
        let path = PathBuf::from("/remote").join(key);
        let mut indexes = disk.read_file(&path, 9_999).unwrap();
        *indexes.iter_mut().nth_back(24).unwrap() ^= 1;
        disk.write_file_atomically(&path, &indexes).unwrap();
    };
    let request = FetchRequest { isolation_level: READ_COMMITTED, ..fetch_request("t", 0, 0, 0) };

    run(&disk, async |node| {
        node.configure("local.retention.bytes", "-2").await;
        let mut client =
            TransactionalClient::begin(&node.host, &node.running, "x", TransactionVersion::V2).await;
        assert_eq!(client.write("t", 0, &["aborted"]).await, 0);
        client.end(false).await;
        node.sleep(1_000).await;
        node.produce(2..6).await;
        node.sleep(3_000).await;

        let first_copy = node.store.keys().await;
        damage(&first_copy[0]);
        node.configure("local.retention.bytes", "1").await;
        node.sleep(10_000).await;
        assert_eq!(node.offset(EARLIEST_LOCAL).await, 4);
        assert_eq!(committed_values(&node.client.call(&request, 11).await).0, ["2", "3"]);
        damage(node.store.keys().await.iter().find(|key| !first_copy.contains(key)).unwrap());
    });

    disk.remove_dir_all("/data/t-0".as_ref()).unwrap();
    run(&disk, async |node| {
        node.sleep(10_000).await;
        let code = node.client.call(&request, 11).await.responses[0].partitions[0].error_code;
        assert_eq!(ErrorCode::of(code), ErrorCode::CorruptMessage);
        assert_eq!(node.read(2).await, (4, ErrorCode::None));

        // `klamm remote restore` finds the damage in the same way.
        let broker = node.running.broker();
        let topic_id = broker.image.load().topic_by_name("t").unwrap().id;
        let id = PartitionId { topic: "t".into(), topic_id, index: PartitionIndex(0) };
        let archive = &broker.remote_storage.as_ref().unwrap().archive;
        let mut survey = archive.survey(&id, Default::default(), true).await.unwrap();
        let tip = survey.tip().await.unwrap().unwrap();
        let history = survey.history(&tip, &PartitionCatalog::empty(id)).await.unwrap();
        assert_eq!([history.log_start.0, history.log_end.0], [0, 4]);
        assert_eq!(survey.damaged.len(), 2);
    });
}

#[test]
fn a_copy_that_is_lost_while_its_segment_is_local_is_made_again() {
    let disk = MemoryDisk::default();
    run(&disk, async |node| {
        node.configure("local.retention.bytes", "-2").await;
        node.produce(0..14).await;
        node.sleep(3_000).await;
        for key in node.store.keys().await.iter().filter(|key| key.ends_with(".log")) {
            disk.remove_file(&PathBuf::from("/remote").join(key)).unwrap();
        }
        node.configure("local.retention.bytes", "1").await;
        node.sleep(10_000).await;
        assert_eq!(node.offset(EARLIEST_LOCAL).await, 12);
    });
    run(&disk, async |node| {
        node.sleep(1_000).await;
        assert_eq!(node.read(0).await, (14, ErrorCode::None));
    });
}

#[test]
fn one_read_gets_past_many_copies_that_were_replaced() {
    let disk = MemoryDisk::default();
    run(&disk, async |node| {
        node.configure("local.retention.bytes", "-2").await;
        let mut long =
            TransactionalClient::begin(&node.host, &node.running, "long", TransactionVersion::V2).await;
        assert_eq!(long.write("t", 0, &["committed"]).await, 0);

        // A reader of the first record needs the transaction index of every segment that has an abort.
        let mut short =
            TransactionalClient::begin(&node.host, &node.running, "short", TransactionVersion::V2).await;
        for _ in 0..25 {
            assert_eq!(short.write("t", 0, &["aborted"]).await, 0);
            short.end(false).await;
        }
        long.end(true).await;
        node.sleep(3_000).await;

        for key in node.store.keys().await {
            disk.remove_file(&PathBuf::from("/remote").join(key)).unwrap();
        }
        node.configure("local.retention.bytes", "1").await;
        node.sleep(30_000).await;
        assert!(node.offset(EARLIEST_LOCAL).await > 45);
    });

    run(&disk, async |node| {
        node.sleep(1_000).await;
        let request =
            FetchRequest { isolation_level: READ_COMMITTED, max_bytes: 1, ..fetch_request("t", 0, 0, 0) };
        assert_eq!(committed_values(&node.client.call(&request, 11).await).0, ["committed"]);
    });
}

#[test]
fn a_log_that_has_lost_its_start_offset_takes_it_from_the_store() {
    let disk = tiered_disk();
    run(&disk, async |node| {
        assert_eq!(retention::delete_records(&mut node.client, 6).await.0, 0);
        node.produce(14..22).await;
        node.sleep(3_000).await;
    });
    // Opening the log removes the epochs below its start offset from their file.
    run(&disk, async |_| {});
    disk.remove_file("/data/log-start-offset-checkpoint".as_ref()).unwrap();
    run(&disk, async |node| {
        node.sleep(3_000).await;
        assert_eq!(node.offset(EARLIEST).await, 6);
        assert_eq!(node.read(6).await, (22, ErrorCode::None));
    });
}

#[test]
fn neither_a_lost_log_nor_an_operator_destroys_the_archive() {
    let disk = tiered_disk();
    disk.remove_dir_all("/data/t-0".as_ref()).unwrap();
    run(&disk, async |node| {
        let name = "__remote_log_metadata";
        let deletion = message!(delete_topics::DeleteTopicsRequest { topics [name = Some(name.into())] });
        assert_eq!(
            node.client.call(&deletion, 6).await.responses[0].error_code,
            ErrorCode::InvalidRequest.code()
        );
        let growth = message!(create_partitions::CreatePartitionsRequest { topics [name = name.into(), count = 9, assignments = None] });
        assert_eq!(
            node.client.call(&growth, 3).await.results[0].error_code,
            ErrorCode::InvalidPartitions.code()
        );
        node.sleep(10_000).await;
        assert_eq!(node.store.keys().await.len(), 9);
        node.assert_continues_after_archive().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_disk_that_has_filled_up_in_an_outage_is_freed_afterwards() {
    for is_capped in [true, false] {
        let disk = MemoryDisk::default();
        // A disk of unlimited size gets no reserve.
        disk.set_dir_capacity_bytes("/data".as_ref(), Some(1 << 30));
        run(&disk, async |node| {
            node.configure("internal.segment.bytes", "1000000").await;
            node.store.set_faults(100, 0);
            if is_capped {
                node.configure("local.retention.bytes", "-2").await;
                let cap = set_config_request(BROKER_RESOURCE, "1", "klamm.disk.max.bytes", "67108864");
                assert_eq!(node.client.call(&cap, 1).await.responses[0].error_code, 0);
            }
            node.sleep(2_000).await;

            let request = produce_request("t", 0, batch(&[&"x".repeat(900_000)]));
            let is_accepted = async |node: &mut Node| {
                node.client.call(&request, 9).await.responses[0].partition_responses[0].error_code == 0
            };
            for count in 0.. {
                assert!(count < 200, "the disk does not fill up");
                if count == 5 && !is_capped {
                    disk.set_dir_capacity_bytes(
                        "/data".as_ref(),
                        Some(disk.dir_used_bytes("/data".as_ref())),
                    );
                }
                if !is_accepted(node).await {
                    break;
                }
            }

            node.store.set_faults(0, 0);
            node.sleep(20_000).await;
            assert!(is_accepted(node).await, "capped: {is_capped}");
            assert_eq!(node.offset(EARLIEST).await, 0);
        });
    }
}

#[test]
#[ignore = "slow"]
fn copying_resumes_after_a_new_copy_was_lost() {
    let disk = MemoryDisk::default();
    run(&disk, async |node| {
        node.sleep(2_000).await;
        node.store.set_faults(0, 200);
        node.produce(0..14).await;
        while node.store.keys().await.len() < 2 {
            node.sleep(50).await;
        }
        disk.remove_file(&PathBuf::from("/remote").join(&node.store.keys().await[1])).unwrap();
        node.sleep(20_000).await;
        assert_eq!(node.offset(EARLIEST_LOCAL).await, 0);
        node.sleep(620_000).await;
        // The broker has closed the idle connection.
        node.client = Client::connect(&node.host, &node.running);
        assert_eq!(node.offset(EARLIEST_LOCAL).await, 12);
    });
}

#[test]
fn nothing_is_copied_while_the_directory_is_not_mounted() {
    let disk = tiered_disk();
    disk.rename("/remote".as_ref(), "/unmounted".as_ref()).unwrap();
    run(&disk, async |node| {
        node.produce(14..22).await;
        node.sleep(5_000).await;
        assert!(node.problems().contains("lacks this cluster's claim"));
        assert_eq!(node.read(0).await, (0, ErrorCode::KafkaStorageError));
        assert!(!disk.exists("/remote".as_ref()).unwrap());
        disk.rename("/unmounted".as_ref(), "/remote".as_ref()).unwrap();
        node.sleep(5_000).await;
        assert_eq!(node.offset(EARLIEST_LOCAL).await, 20);
        assert_eq!(node.read(0).await, (22, ErrorCode::None));
    });
}

#[test]
#[ignore = "slow"]
fn the_disk_cap_does_not_rely_on_a_copy_that_was_lost_long_before() {
    let disk = MemoryDisk::default();
    run(&disk, async |node| {
        node.configure("local.retention.bytes", "-2").await;
        node.produce(0..14).await;
        node.sleep(3_000).await;
        disk.remove_file(&PathBuf::from("/remote").join(&node.store.keys().await[1])).unwrap();
        node.configure("internal.segment.bytes", "1000000").await;
        node.client
            .call(&set_config_request(BROKER_RESOURCE, "1", "klamm.disk.max.bytes", "67108864"), 1)
            .await;
        let request = produce_request("t", 1, batch(&[&"x".repeat(900_000)]));
        for _ in 0..80 {
            node.client.call(&request, 9).await;
            node.sleep(1_000).await;
        }
        assert_eq!(node.offset(EARLIEST_LOCAL).await, 12);
        assert_eq!(node.read(0).await, (14, ErrorCode::None));
    });
}

#[test]
fn a_leader_that_is_held_by_a_slow_store_is_a_problem() {
    run(&MemoryDisk::default(), async |node| {
        node.produce(0..20).await;
        node.sleep(5_000).await;
        node.store.set_faults(0, 9_000);
        let topics = node.running.broker().topics.load_full();
        let partition = topics.by_name("t").unwrap().replica(PartitionIndex(0)).unwrap();
        partition.tiered.raise_doubt(klamm_storage::partition::tiered::Doubt::StoreTakenOver);
        node.sleep(11_000).await;
        assert!(partition.is_held() && node.problems().contains("t-0 is unavailable"), "{}", node.problems());

        node.store.set_faults(0, 0);
        node.sleep(60_000).await;
        assert_eq!(node.problems(), "");
    });
}
