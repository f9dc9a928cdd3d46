//! Tests that delete, empty, truncate or overwrite each metadata file of a log directory and of a partition.
//! On startup the broker must rebuild the file or do without it, and must keep every acknowledged record.

use std::path::{Path, PathBuf};

use klamm_log::disk::OpenMode;
use klamm_protocol::messages::delete_records::{
    DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic,
};

use super::*;

type Damage = fn(&mut Vec<u8>);

const FILES: [&str; 8] = [
    "recovery-point-offset-checkpoint",
    "log-start-offset-checkpoint",
    "replication-offset-checkpoint",
    "cleaner-offset-checkpoint",
    ".kafka_cleanshutdown",
    "t-0/leader-epoch-checkpoint",
    "t-0/partition.metadata",
    // The newest producer snapshot.
    "t-0/00000000000000000009.snapshot",
];
const DAMAGES: [(&str, Damage); 5] = [
    ("empty", Vec::clear),
    ("truncated", |bytes| bytes.truncate(bytes.len() / 2)),
    ("overwritten", |bytes| bytes.fill(0xa5)),
    ("zeros", |bytes| bytes.fill(0)),
    ("another file", |bytes| *bytes = b"no such thing\n".repeat(400)),
];
const LOG_START: i64 = 4;

fn path(file: &str) -> PathBuf {
    Path::new("/data").join(file)
}

/// Returns a disk with nine records in two leader epochs. The first four records have been deleted.
fn populated_disk(is_killed: bool) -> Arc<MemoryDisk> {
    let disk = Arc::new(MemoryDisk::default());
    for run in 0..2 {
        sim::run_on(run, disk.clone(), |host| async move {
            let running = start(&host).await;
            let mut client = Client::connect(&host, &running);

            let mut numbers = 6..9;
            if run == 0 {
                client.create_topic("t", 1).await;
                numbers = 0..6;
            }
            for number in numbers {
                let value = number.to_string();
                base_offset(&client.call(&produce_request("t", 0, batch(&[&value])), 9).await);
            }

            if run == 1 {
                let partition = DeleteRecordsPartition { offset: LOG_START, ..Default::default() };
                let topic = DeleteRecordsTopic {
                    name: "t".into(),
                    partitions: vec![partition],
                    ..Default::default()
                };
                let request = DeleteRecordsRequest { topics: vec![topic], ..Default::default() };
                assert_eq!(client.call(&request, 1).await.topics[0].partitions[0].error_code, 0);
                // Wait long enough for the periodic checkpoints to be written.
                host.sleep_until(host.mono().plus_ms(70_000)).await;
            }

            drop(client);
            assert!(run == 1 && is_killed || running.stop().await);
        });
    }
    disk
}

/// Starts a broker, produces `extra_value`, and returns all values from `LOG_START` onwards.
fn produce_and_read(disk: Arc<MemoryDisk>, context: &str, extra_value: &str) -> Vec<String> {
    let (fetched_values, _) = sim::run_on(7, disk, |host| async move {
        let running = try_start(&host).await.unwrap_or_else(|error| panic!("{context}: {error}"));
        let mut client = Client::connect(&host, &running);
        let produced = client.call(&produce_request("t", 0, batch(&[extra_value])), 9).await;
        assert_eq!(produced.responses[0].partition_responses[0].error_code, 0, "{context}");
        let fetched = client.call(&fetch_request("t", 0, LOG_START, 0), 11).await;
        drop(client);
        assert!(running.stop().await, "{context}");
        values(&fetched)
    });
    fetched_values
}

#[test]
#[ignore = "slow"]
fn acknowledged_records_survive_damage_to_any_metadata_file() {
    let mut case_count = 0;
    for is_killed in [false, true] {
        let original = populated_disk(is_killed);
        for file in FILES.iter().filter(|file| original.exists(&path(file)).expect("checks the path")) {
            for (damage_name, damage) in DAMAGES
                .map(|(damage_name, damage)| (damage_name, Some(damage)))
                .into_iter()
                .chain([("lost", None)])
            {
                let context = format!("{file} {damage_name}, killed: {is_killed}");
                let disk = Arc::new(original.fork());
                match damage {
                    Some(damage) => disk.tamper(&path(file), damage).expect("the file exists"),
                    None => disk.remove_file(&path(file)).expect("the file exists"),
                }
                case_count += 1;

                let seen = produce_and_read(disk.clone(), &context, "once");
                assert_eq!(seen, ["4", "5", "6", "7", "8", "once"], "{context}");
                let seen = produce_and_read(disk, &context, "twice");
                assert_eq!(seen, ["4", "5", "6", "7", "8", "once", "twice"], "{context}");
            }
        }
    }

    // The producer snapshot and the clean shutdown file exist only after a clean shutdown.
    assert!(case_count >= 6 * FILES.len(), "{case_count}");
}

/// If no log start offset ever moves, nothing else would rewrite the checkpoint, and every startup would
/// report the damage again.
#[test]
fn an_unreadable_log_start_offset_checkpoint_is_rewritten() {
    let file = path("log-start-offset-checkpoint");
    let disk = Arc::new(MemoryDisk::default());
    for run in 0..3 {
        sim::run_on(run, disk.clone(), |host| async move {
            let running = start(&host).await;
            let mut client = Client::connect(&host, &running);
            if run == 0 {
                client.create_topic("t", 1).await;
            }
            base_offset(&client.call(&produce_request("t", 0, batch(&["a"])), 9).await);
            drop(client);
            assert!(running.stop().await);
        });
        if run > 0 {
            let written = disk.read_file(&file, 1_000).expect("the checkpoint is written at shutdown");
            assert!(written.starts_with(b"0\n"), "run {run}: {written:?}");
        }
        disk.open(&file, OpenMode::Create).expect("opens");
        disk.tamper(&file, |bytes| *bytes = vec![0xa5; 4]).expect("the file exists");
    }
}
