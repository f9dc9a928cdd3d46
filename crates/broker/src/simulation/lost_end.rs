//! Tests a single node that starts without its last records, or only seems to.

use std::path::Path;

use klamm_log::disk::Disk;

use super::moves::wait_ms;
use super::recreated_topics::delete_topic;
use super::share::message;
use super::transactional_client::{TransactionVersion, TransactionalClient, small_internal_topics};
use super::transactions::read_committed;
use super::*;

/// Enough for the node to create its journal.
const RECORD_COUNT: i64 = 45;
const JOURNAL: &str = "/data/klamm-commit-journal";

pub(super) async fn append(client: &mut Client) -> i64 {
    base_offset(&client.call(&produce_request("t", 0, batch(&["value"])), 9).await)
}

/// Returns the disk of a node that has written the records, and was then stopped or killed.
fn disk_with_records(is_clean: bool) -> Arc<MemoryDisk> {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk.clone(), |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        for offset in 0..RECORD_COUNT {
            assert_eq!(append(&mut client).await, offset);
            wait_ms(&host, 10).await;
        }
        assert!(!is_clean || running.stop().await);
    });
    disk
}

/// Starts a node, and returns the offset of its next record and the number of its reports.
fn next_offset_and_reports(disk: MemoryDisk) -> (i64, usize) {
    let run = |host: SimHost| async move {
        let running = start(&host).await;
        let offset = append(&mut Client::connect(&host, &running)).await;
        (offset, running.broker().dirs.losses().len())
    };
    sim::run_on(3, Arc::new(disk), run).0
}

fn remove_durably(disk: &MemoryDisk, path: &str) {
    let path = Path::new(path);
    disk.remove_dir_all(path).or_else(|_| disk.remove_file(path)).unwrap();
    disk.sync_dir(Path::new("/data")).unwrap();
}

#[test]
#[ignore = "slow"]
fn a_power_cut_while_a_lost_end_is_skipped_neither_hides_the_loss_nor_reuses_an_offset() {
    for damage in ["segment", "directory", "journal"] {
        let damaged = disk_with_records(damage != "journal");
        match damage {
            "segment" => {
                let segment = Path::new("/data/t-0/00000000000000000000.log");
                damaged.tamper(segment, |bytes| bytes.truncate(batch(&["value"]).len())).unwrap();
            }
            "directory" => remove_durably(&damaged, "/data/t-0"),
            _ => remove_durably(&damaged, JOURNAL),
        }

        for step in 0.. {
            let disk = Arc::new(damaged.fork());
            disk.cut_power_after(step);
            sim::run_on(2, disk.clone(), |host| async move { drop(try_start(&host).await) });
            let (offset, report_count) = next_offset_and_reports(disk.after_power_cut(step));
            assert!(offset >= RECORD_COUNT, "{damage}, step {step}: offset {offset}");
            assert_eq!(report_count, 1, "{damage}, step {step}");
            if !disk.is_off() {
                break;
            }
        }
    }
}

#[test]
fn a_damaged_round_is_reported_only_if_it_has_cost_records() {
    let killed = disk_with_records(false);
    let journal = klamm_log::read_journal(&*killed, Path::new("/data")).unwrap();
    let first_journaled = journal.logs.values().find_map(|batches| batches.start()).unwrap().0 as usize;

    let segment = Path::new("/data/t-0/00000000000000000000.log");
    let whole = disk_with_records(true).read_file(segment, u64::MAX).unwrap();

    // The segment has either everything before the damaged round, or that round's record too.
    for (record_count, is_lost) in [(first_journaled, true), (first_journaled + 1, false)] {
        let disk = killed.fork();
        disk.tamper(segment, |bytes| *bytes = whole[..record_count * batch(&["value"]).len()].to_vec())
            .unwrap();
        disk.tamper(Path::new(JOURNAL), |bytes| bytes[100] ^= 1).unwrap();

        let (offset, report_count) = next_offset_and_reports(disk);
        assert_eq!(offset.cmp(&RECORD_COUNT), is_lost.cmp(&false), "offset {offset}");
        assert_eq!(report_count, usize::from(is_lost));
    }
}

#[test]
fn a_log_that_opens_late_still_knows_of_the_lost_journal() {
    let disk = Arc::new(disk_with_records(false).fork());
    remove_durably(&disk, JOURNAL);
    for _ in 0..100 {
        let fault = klamm_log::disk::Fault::Read(std::io::ErrorKind::OutOfMemory);
        disk.inject_at("t-0/00000000000000000000.log", 0, fault);
    }
    sim::run_on(2, disk.clone(), |host| async move {
        let running = start(&host).await;
        assert!(running.broker().topics.load().by_name("t").unwrap().replica(PartitionIndex(0)).is_err());
    });

    disk.clear_faults();
    assert!(!disk.exists(&Path::new("/data").join(klamm_log::KAFKA_GUARD)).unwrap());
    let (offset, report_count) = next_offset_and_reports(disk.fork());
    assert!(offset > RECORD_COUNT && report_count == 1, "offset {offset}, {report_count} reports");
}

#[test]
fn a_topic_inherits_no_checkpoint_from_an_earlier_one_of_its_name() {
    let disk = disk_with_records(true);
    let points = Path::new("/data/recovery-point-offset-checkpoint");
    let earlier = disk.read_file(points, u64::MAX).unwrap();
    sim::run_on(2, disk.clone(), |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        delete_topic(&mut client, "t").await;
        client.create_topic("t", 1).await;
    });

    // The node has stopped before it applied either change, but after the old directory was gone.
    disk.tamper(points, |bytes| *bytes = earlier).unwrap();
    for entry in
        disk.list_dir(Path::new("/data")).unwrap().iter().filter(|entry| entry.name.starts_with("t-0"))
    {
        remove_durably(&disk, &format!("/data/{}", entry.name));
    }
    assert_eq!(next_offset_and_reports(disk.fork()), (0, 0));
}

#[test]
fn a_transaction_whose_records_are_gone_cannot_commit_and_others_can() {
    for level in [TransactionVersion::V1, TransactionVersion::V2] {
        let disk = Arc::new(MemoryDisk::default());
        let (producers, _) = sim::run_on(1, disk.clone(), |host| async move {
            let running = start_with(&host, &small_internal_topics()).await.unwrap();
            Client::connect(&host, &running).create_topic("t", 2).await;
            let mut producers = Vec::new();
            for (id, partitions) in [("cut", &[0, 1][..]), ("whole", &[1])] {
                let mut producer = TransactionalClient::begin(&host, &running, id, level).await;
                for partition in partitions {
                    assert_eq!(producer.write("t", *partition, &[id]).await, 0);
                }
                producers.push((id, producer.producer_id, producer.epoch));
            }
            assert!(running.stop().await);
            producers
        });
        remove_durably(&disk, "/data/t-0");

        sim::run_on(2, disk.clone(), |host| async move {
            // Each run's clock starts at the same time, and a transaction from the future would time out.
            wait_ms(&host, 5_000).await;
            let running = start_with(&host, &small_internal_topics()).await.unwrap();
            let mut client = Client::connect(&host, &running);
            for (id, producer_id, producer_epoch) in producers {
                let request = message!(end_txn::EndTxnRequest {
                    transactional_id = id.into(), producer_id = producer_id, producer_epoch = producer_epoch,
                    committed = true
                });
                let error = loop {
                    let version = if level == TransactionVersion::V2 { 5 } else { 4 };
                    match ErrorCode::of(client.call(&request, version).await.error_code) {
                        ErrorCode::CoordinatorLoadInProgress | ErrorCode::ConcurrentTransactions => {}
                        error => break error,
                    }
                };
                assert_eq!(error == ErrorCode::None, id == "whole", "{level:?}, {id}: {error:?}");
            }

            wait_ms(&host, 2_000).await;
            assert_eq!(read_committed(&mut client, "t", 1).await.0, ["whole"]);
            let mut later = TransactionalClient::begin(&host, &running, "cut", level).await;
            assert_eq!(later.write("t", 0, &["later"]).await, 0);
            later.end(true).await;
        });
        let names = disk.list_dir(Path::new("/data")).unwrap();
        assert!(!names.iter().any(|entry| entry.name.starts_with(".klamm-replica-")), "{names:?}");
    }
}

#[test]
fn the_directory_of_a_deleted_topic_does_not_hide_the_loss_of_its_successor() {
    let disk = disk_with_records(true);
    disk.create_dir_all(Path::new("/data/t-0.0123456789abcdef0123456789abcdef-delete")).unwrap();
    remove_durably(&disk, "/data/t-0");
    assert_eq!(next_offset_and_reports(disk.fork()), (RECORD_COUNT, 1));
}
