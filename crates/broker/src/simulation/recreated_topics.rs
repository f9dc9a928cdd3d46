//! Tests of topics that are deleted and recreated under the same name while an operation on the old topic is
//! still in progress. That operation must neither affect the new topic nor take a directory offline.

use std::path::Path;

use klamm_log::disk::OpenMode;
use klamm_protocol::messages::delete_records::{
    DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic,
};
use klamm_protocol::messages::delete_topics::DeleteTopicsRequest;

use super::moves::{all_values, produce, request_move, start_on, wait_ms};
use super::*;

pub(super) async fn delete_topic(client: &mut Client, name: &str) {
    let topic_names = vec![name.to_owned().into()];
    let request = DeleteTopicsRequest { topic_names, timeout_ms: 1_000, ..Default::default() };
    assert_eq!(client.call(&request, 5).await.responses[0].error_code, 0);
}

fn delete_records(partitions: &[(&str, i64)]) -> DeleteRecordsRequest {
    let topic = |(name, offset): &(&str, i64)| DeleteRecordsTopic {
        name: (*name).to_owned().into(),
        partitions: vec![DeleteRecordsPartition {
            partition_index: 0,
            offset: *offset,
            ..Default::default()
        }],
        ..Default::default()
    };
    DeleteRecordsRequest {
        topics: partitions.iter().map(topic).collect(),
        timeout_ms: 10_000,
        ..Default::default()
    }
}

/// Returns the paths of all directories of `t-0`, including those with a suffix such as `-future` or
/// `-stray`.
fn partition_dirs(disk: &MemoryDisk) -> Vec<String> {
    let mut paths = Vec::new();
    for dir in ["/a", "/b"] {
        let entries = disk.list_dir(Path::new(dir)).expect("the directory exists");
        let matching = entries.into_iter().filter(|entry| entry.name.starts_with("t-0"));
        paths.extend(matching.map(|entry| format!("{dir}/{}", entry.name)));
    }
    paths
}

#[test]
#[ignore = "slow"]
fn deleting_a_topic_during_a_move_removes_it_and_does_not_affect_its_successor() {
    for seed in 0..60 {
        let disk = Arc::new(MemoryDisk::default());
        let shared_disk = disk.clone();
        sim::run_interleaved(seed, disk.clone(), |host| async move {
            let running = start_on(&host).await;
            let mut client = Client::connect(&host, &running);
            client.create_topic("t", 1).await;
            assert!(produce(&mut client, "old").await);

            assert_eq!(request_move(&mut client, 0, "/b").await, 0);
            wait_ms(&host, seed).await;
            delete_topic(&mut client, "t").await;
            if seed % 2 == 0 {
                wait_ms(&host, 200).await;
                assert!(
                    partition_dirs(&shared_disk).is_empty(),
                    "{seed}: {:?}",
                    partition_dirs(&shared_disk)
                );
            }

            client.create_topic("t", 1).await;
            assert!(produce(&mut client, "new").await, "{seed}");
            wait_ms(&host, 200).await;
            assert_eq!(running.broker().dirs.online().len(), 2, "{seed}");
            assert_eq!(partition_dirs(&shared_disk).len(), 1, "{seed}: {:?}", partition_dirs(&shared_disk));
        });

        sim::run_on(seed, disk, |host| async move {
            let running = start_on(&host).await;
            let mut client = Client::connect(&host, &running);
            assert_eq!(all_values(&mut client).await, ["new"], "{seed}");
        });
    }
}

#[test]
fn a_slow_checkpoint_does_not_apply_the_old_log_start_offset_to_a_recreated_topic() {
    let disk = Arc::new(MemoryDisk::default());
    let slow = disk.clone();
    sim::run_interleaved(1, disk.clone(), |host| async move {
        let running = start_on(&host).await;
        let mut client = Client::connect(&host, &running);
        // The two topics are placed in different directories.
        client.create_topic("other", 1).await;
        client.create_topic("t", 1).await;
        for _ in 0..10 {
            assert!(produce(&mut client, "old").await);
            client.call(&produce_request("other", 0, batch(&["old"])), 9).await;
        }

        slow.set_slow("/a/log-start", 500);
        let mut deleting = Client::connect(&host, &running);
        deleting.send(&delete_records(&[("other", 5), ("t", 8)]), 1).await;
        wait_ms(&host, 200).await;

        delete_topic(&mut client, "t").await;
        client.create_topic("t", 1).await;
        assert_eq!(partition_dirs(&slow).first().map(String::as_str), Some("/b/t-0"));
        assert!(produce(&mut client, "new").await);
        deleting.receive().await.expect("receives a response");
    });

    sim::run_on(2, disk, |host| async move {
        let running = start_on(&host).await;
        let mut client = Client::connect(&host, &running);
        assert_eq!(all_values(&mut client).await, ["new"]);
    });
}

#[test]
fn a_returning_disk_with_the_old_topic_does_not_affect_the_recreated_topic() {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk.clone(), |host| async move {
        let running = start_on(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("other", 1).await;
        client.create_topic("t", 1).await;
        assert!(produce(&mut client, "old").await);
    });
    assert_eq!(partition_dirs(&disk), ["/b/t-0"]);

    // Replace the directory with a regular file, so that it cannot be read.
    disk.rename(Path::new("/b"), Path::new("/away")).unwrap();
    disk.open(Path::new("/b"), OpenMode::Create).unwrap();
    sim::run_on(2, disk.clone(), |host| async move {
        let running = start_on(&host).await;
        let mut client = Client::connect(&host, &running);
        delete_topic(&mut client, "t").await;
        client.create_topic("t", 1).await;
        assert!(produce(&mut client, "new").await);
    });

    disk.remove_file(Path::new("/b")).unwrap();
    disk.rename(Path::new("/away"), Path::new("/b")).unwrap();
    sim::run_on(3, disk.clone(), |host| async move {
        let running = start_on(&host).await;
        let mut client = Client::connect(&host, &running);
        assert_eq!(all_values(&mut client).await, ["new"]);
    });
    let dirs = partition_dirs(&disk);
    assert!(dirs[0] == "/a/t-0" && dirs[1].ends_with("-stray") && dirs.len() == 2, "{dirs:?}");
}

/// The checkpoint files cannot be rewritten on a full disk, so a restart between the deletion and the
/// recreation finds the old topic's entries.
#[test]
fn deleting_a_topic_frees_a_full_disk_and_stale_checkpoint_entries_are_ignored() {
    for has_restart in [false, true] {
        let disk = Arc::new(MemoryDisk::default());
        let full = disk.clone();
        let configs = ["log.dirs=/a", "metadata.log.dir=/m"].map(str::to_owned);
        let fill_and_delete = |host: SimHost| {
            let configs = configs.clone();
            async move {
                let running = start_with(&host, &configs).await.expect("starts");
                let mut client = Client::connect(&host, &running);
                client.create_topic("t", 1).await;
                for _ in 0..10 {
                    assert!(produce(&mut client, "old").await);
                }
                let response = client.call(&delete_records(&[("t", 8)]), 1).await;
                assert_eq!(response.topics[0].partitions[0].error_code, 0);
                wait_ms(&host, 61_000).await;

                let before = full.dir_used_bytes(Path::new("/a"));
                full.set_dir_capacity_bytes(Path::new("/a"), Some(0));
                delete_topic(&mut client, "t").await;
                wait_ms(&host, 100).await;
                let after = full.dir_used_bytes(Path::new("/a"));
                assert!(after < before / 2, "{after} of {before} bytes are still in use");

                full.set_dir_capacity_bytes(Path::new("/a"), None);
                if !has_restart {
                    client.create_topic("t", 1).await;
                    assert!(produce(&mut client, "new").await);
                }
            }
        };
        sim::run_on(1, disk.clone(), fill_and_delete);
        let lines = disk.read_file(Path::new("/a/log-start-offset-checkpoint"), 1_000).unwrap();
        assert_eq!(String::from_utf8_lossy(&lines).contains("t 0 8"), has_restart);

        sim::run_on(2, disk, |host| async move {
            let running = start_with(&host, &configs).await.expect("starts");
            let mut client = Client::connect(&host, &running);
            if has_restart {
                client.create_topic("t", 1).await;
                assert!(produce(&mut client, "new").await);
            }
            assert_eq!(all_values(&mut client).await, ["new"]);
        });
    }
}

#[test]
fn a_directory_whose_sync_fails_during_a_deletion_goes_offline() {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk.clone(), async |host| {
        let configs = ["log.dirs=/a,/b", "metadata.log.dir=/m"].map(str::to_owned);
        let running = start_with(&host, &configs).await.expect("starts");
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 2).await;
        host.sleep_until(host.mono().plus_ms(100)).await;

        disk.inject_at("/a", 0, klamm_log::disk::Fault::SyncDir(std::io::ErrorKind::Other));
        delete_topic(&mut client, "t").await;
        host.sleep_until(host.mono().plus_ms(100)).await;
        assert_eq!(running.broker().dirs.online().len(), 1);
    });
}
