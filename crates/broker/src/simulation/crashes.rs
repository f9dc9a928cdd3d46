//! Tests the state that a kill at an inconvenient moment leaves on disk, and how the next start recovers from
//! it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use klamm_log::directory::partition_metadata;
use klamm_log::disk::{Disk, Fault, MemoryDisk};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{PartitionIndex, TopicId, Uuid};
use klamm_protocol::messages::delete_records::{
    DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic,
};
use klamm_protocol::messages::delete_topics::DeleteTopicsRequest;
use klamm_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use klamm_protocol::time::MonoMs;

use super::codes::EARLIEST;
use crate::node::boot::StartError;
use crate::node::running::RunningBroker;
use crate::simulation::{Client, batch, fetch_request, produce_request, start, try_start, values};
use klamm_host::sim::{self, SimHost};
use klamm_storage::log_dirs::LogDirsError;

const OTHER_TOPIC_ID: TopicId = TopicId(Uuid(0x0123_4567_89ab_cdef_0123_4567_89ab_cdef));
const CLEAN_SHUTDOWN_FILE: &str = "/data/.kafka_cleanshutdown";

async fn delete_records(client: &mut Client, offset: i64) {
    let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset, ..Default::default() }];
    let topics = vec![DeleteRecordsTopic { name: "t".into(), partitions, ..Default::default() }];
    let response = client.call(&DeleteRecordsRequest { topics, ..Default::default() }, 1).await;
    assert_eq!(response.topics[0].partitions[0].error_code, 0);
}

async fn delete_topic(client: &mut Client) {
    let request = DeleteTopicsRequest { topic_names: vec!["t".into()], ..Default::default() };
    assert_eq!(client.call(&request, 5).await.responses[0].error_code, 0);
}

async fn produce(client: &mut Client, value: &str) -> i16 {
    let response = client.call(&produce_request("t", 0, batch(&[value])), 9).await;
    response.responses[0].partition_responses[0].error_code
}

async fn log_start_offset(client: &mut Client) -> i64 {
    let partitions = vec![ListOffsetsPartition { timestamp: EARLIEST, ..Default::default() }];
    let topics = vec![ListOffsetsTopic { name: "t".into(), partitions, ..Default::default() }];
    let request = ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };
    client.call(&request, 4).await.topics[0].partitions[0].offset
}

async fn start_and_connect(host: &SimHost) -> (RunningBroker, Client) {
    let running = start(host).await;
    let client = Client::connect(host, &running);
    (running, client)
}

fn data_dir_entries(disk: &MemoryDisk) -> Vec<String> {
    disk.list_dir(Path::new("/data")).unwrap().into_iter().map(|entry| entry.name).collect()
}

#[test]
fn recreated_topic_does_not_inherit_the_old_log_start_offset() {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk.clone(), |host| async move {
        let (_running, mut client) = start_and_connect(&host).await;
        client.create_topic("t", 1).await;
        for value in ["a", "b", "c"] {
            assert_eq!(produce(&mut client, value).await, 0);
        }
        delete_records(&mut client, 3).await;
        delete_topic(&mut client).await;
        client.create_topic("t", 1).await;
        assert_eq!(produce(&mut client, "x").await, 0);
        // The broker is killed here, without a clean stop.
    });
    sim::run_on(2, disk, |host| async move {
        let (_running, mut client) = start_and_connect(&host).await;
        assert_eq!(values(&client.call(&fetch_request("t", 0, 0, 0), 11).await), ["x"]);
    });
}

#[test]
fn directory_left_by_an_interrupted_deletion_is_set_aside_and_the_name_can_be_reused() {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk.clone(), |host| async move {
        let (running, mut client) = start_and_connect(&host).await;
        client.create_topic("other", 1).await;
        drop(client);
        assert!(running.stop().await);
    });

    // The topic has been removed from the metadata, but its directory has not been renamed yet.
    let create_stray_dir = |disk: &MemoryDisk| {
        disk.create_dir_all(Path::new("/data/t-0")).unwrap();
        partition_metadata::write(disk, Path::new("/data/t-0"), OTHER_TOPIC_ID).unwrap();
    };
    create_stray_dir(&disk);

    let shared_disk = disk.clone();
    sim::run_on(2, disk.clone(), |host| async move {
        let (running, mut client) = start_and_connect(&host).await;
        assert!(!shared_disk.exists(Path::new("/data/t-0")).unwrap());
        assert!(
            data_dir_entries(&shared_disk)
                .iter()
                .any(|name| name.starts_with("t-0.") && name.ends_with("-stray"))
        );

        client.create_topic("t", 1).await;
        assert_eq!(produce(&mut client, "x").await, 0);
        delete_topic(&mut client).await;

        // Repeat this while the broker is running, as if removing the directory had failed.
        shared_disk
            .remove_dir_all(&PathBuf::from("/data").join(
                data_dir_entries(&shared_disk).into_iter().find(|name| name.ends_with("-stray")).unwrap(),
            ))
            .unwrap();
        create_stray_dir(&shared_disk);
        client.create_topic("t", 1).await;
        assert_eq!(produce(&mut client, "y").await, 0);
        drop(client);
        assert!(running.stop().await);
    });
}

#[test]
fn log_that_cannot_be_opened_keeps_its_start_offset_and_prevents_a_clean_shutdown() {
    let disk = Arc::new(MemoryDisk::default());
    let metadata = Path::new("/data/t-0/partition.metadata");
    sim::run_on(1, disk.clone(), |host| async move {
        let (running, mut client) = start_and_connect(&host).await;
        client.create_topic("t", 1).await;
        for value in ["a", "b", "c"] {
            assert_eq!(produce(&mut client, value).await, 0);
        }
        delete_records(&mut client, 2).await;
        drop(client);
        assert!(running.stop().await);
    });
    assert!(disk.exists(Path::new(CLEAN_SHUTDOWN_FILE)).unwrap());

    let original = disk.read_file(metadata, 999).unwrap();
    // Make the file unreadable. If it only had invalid contents, the broker would rewrite it.
    disk.remove_file(metadata).unwrap();
    disk.create_dir_all(metadata).unwrap();
    sim::run_on(2, disk.clone(), |host| async move {
        let (running, mut client) = start_and_connect(&host).await;
        assert_eq!(produce(&mut client, "x").await, ErrorCode::KafkaStorageError.code());
        drop(client);
        assert!(!running.stop().await);
    });
    assert!(!disk.exists(Path::new(CLEAN_SHUTDOWN_FILE)).unwrap());

    disk.remove_dir_all(metadata).unwrap();
    disk.write_file_atomically(metadata, &original).unwrap();
    sim::run_on(3, disk.clone(), |host| async move {
        let (running, mut client) = start_and_connect(&host).await;
        assert_eq!(log_start_offset(&mut client).await, 2);
        assert_eq!(produce(&mut client, "d").await, 0);
        drop(client);
        assert!(running.stop().await);
    });
    assert!(disk.exists(Path::new(CLEAN_SHUTDOWN_FILE)).unwrap());
}

#[test]
fn failed_flush_prevents_a_clean_shutdown() {
    let disk = Arc::new(MemoryDisk::default());
    let faulty = disk.clone();
    sim::run_on(1, disk.clone(), |host| async move {
        let (running, mut client) = start_and_connect(&host).await;
        client.create_topic("t", 1).await;
        assert_eq!(produce(&mut client, "a").await, 0);
        faulty.inject(Fault::Sync(std::io::ErrorKind::Other));
        assert_eq!(produce(&mut client, "b").await, ErrorCode::KafkaStorageError.code());
        // The directory is offline, so the flush is not retried even though it would succeed.
        assert_eq!(produce(&mut client, "c").await, ErrorCode::KafkaStorageError.code());
        drop(client);
        assert!(!running.stop().await);
    });
    assert!(!disk.exists(Path::new(CLEAN_SHUTDOWN_FILE)).unwrap());
}

#[test]
fn panic_while_holding_the_log_closes_the_partition_and_requests_do_not_hang() {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk.clone(), |host| async move {
        let (running, mut client) = start_and_connect(&host).await;
        client.create_topic("t", 1).await;
        let partition = {
            let topics = running.broker().topics.load();
            topics.by_name("t").unwrap().partition(PartitionIndex(0)).unwrap()
        };
        let task_partition = partition.clone();
        let task_host = host.clone();
        host.spawn("panics", async move {
            task_partition.with_log(&task_host, |_| panic!("intentional panic for this test")).await;
        });
        host.sleep_until(MonoMs(host.mono().0 + 10)).await;
        assert_eq!(produce(&mut client, "a").await, ErrorCode::NotLeaderOrFollower.code());
        assert_delete_records_fails(&mut client).await;
        drop(client);
        assert!(!running.stop().await);
    });
    assert!(!disk.exists(Path::new(CLEAN_SHUTDOWN_FILE)).unwrap());
}

async fn assert_delete_records_fails(client: &mut Client) {
    let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset: 0, ..Default::default() }];
    let topics = vec![DeleteRecordsTopic { name: "t".into(), partitions, ..Default::default() }];
    let response = client.call(&DeleteRecordsRequest { topics, ..Default::default() }, 1).await;
    assert_ne!(
        response.topics[0].partitions[0].error_code, 0,
        "DeleteRecords should fail on a closed partition"
    );
}

#[test]
fn a_topic_that_is_offline_can_be_deleted_with_its_files() {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk.clone(), |host| async move {
        let (_running, mut client) = start_and_connect(&host).await;
        client.create_topic("t", 1).await;
    });

    // The broker repairs this file when it opens the log, so the repair has to fail too. This kind of error leaves
    // the log directory online.
    disk.write_file_atomically(Path::new("/data/t-0/partition.metadata"), b"nonsense").unwrap();
    disk.inject_at("/data/t-0/", 0, Fault::Create(std::io::ErrorKind::OutOfMemory));

    sim::run_on(2, disk.clone(), |host| async move {
        let (_running, mut client) = start_and_connect(&host).await;
        assert_eq!(
            produce(&mut client, "x").await,
            ErrorCode::KafkaStorageError.code(),
            "the topic should be offline"
        );

        delete_topic(&mut client).await;
        assert!(
            !data_dir_entries(&disk).contains(&"t-0".to_owned()),
            "the directory should be renamed immediately"
        );

        let has_files = || data_dir_entries(&disk).iter().any(|name| name.starts_with("t-0"));
        host.sleep_until(MonoMs(host.mono().0 + 59_000)).await;
        assert!(has_files(), "the files should remain for a while, in case the wrong topic was deleted");
        host.sleep_until(MonoMs(host.mono().0 + 2_000)).await;
        assert!(!has_files(), "the files should be deleted after log.segment.delete.delay.ms");
        client.create_topic("t", 1).await;
        assert_eq!(produce(&mut client, "x").await, 0);
    });
}

#[test]
fn broker_does_not_start_a_new_cluster_over_partitions_without_metadata() {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk.clone(), |host| async move {
        let (_running, mut client) = start_and_connect(&host).await;
        client.create_topic("t", 1).await;
    });
    disk.rename(Path::new("/data/__cluster_metadata-0"), Path::new("/elsewhere")).unwrap();
    sim::run_on(2, disk.clone(), |host| async move {
        let error = try_start(&host).await.err();
        assert!(matches!(error, Some(StartError::LogDirs(LogDirsError::NoMetadata { .. }))), "{error:?}");
    });
    assert!(
        data_dir_entries(&disk).contains(&"t-0".to_owned()),
        "the partition directory should be untouched"
    );
}

#[test]
fn start_succeeds_after_the_first_start_was_killed() {
    let disk = Arc::new(MemoryDisk::default());
    disk.create_dir_all(Path::new("/data")).unwrap();
    disk.write_file_atomically(Path::new("/data/meta.properties"), b"half").unwrap();
    disk.rename(Path::new("/data/meta.properties"), Path::new("/data/meta.properties.tmp")).unwrap();
    sim::run_on(1, disk, |host| async move {
        start(&host).await;
    });
}
