//! Tests of freeing space on a completely full disk that also holds the metadata log. Operations that free
//! space must work immediately, and also after a shutdown or a kill.

use std::path::Path;

use klamm_log::disk::{Fault, OpenMode, write_all_at};
use klamm_protocol::messages::delete_topics::DeleteTopicsRequest;

use super::retention::{FOR_EVER, TOPIC, alter, create, delete_records, pass};
use super::*;

const DISK_BYTES: u64 = 16 << 20;
const VALUE_BYTES: usize = 400_000;
const HIGH_WATERMARK: i64 = -1;

/// What happens to the broker between filling the disk and freeing space.
#[derive(Clone, Copy, Debug)]
enum Before {
    Running,
    Stop,
    Kill,
    PowerCut,
}

/// How the test frees disk space.
#[derive(Clone, Copy, Debug)]
enum Way {
    DeleteTopics,
    DeleteRecords,
    Retention,
}

async fn start_here(host: &SimHost) -> (Running<SimHost>, Client) {
    let often = ["log.retention.check.interval.ms=1000".to_owned(), "log.initial.task.delay.ms=0".to_owned()];
    let running = start_with(host, &often).await.expect("starts");
    let client = Client::connect(host, &running);
    (running, client)
}

fn free_bytes(disk: &MemoryDisk) -> u64 {
    disk.available_bytes(Path::new("/")).expect("reads the free space")
}

/// Uses up the remaining disk space, as another process might.
fn take_the_rest(disk: &MemoryDisk) {
    let ballast = disk.open(Path::new("/ballast"), OpenMode::Create).expect("opens the ballast file");
    let rest = vec![1; usize::try_from(free_bytes(disk)).expect("fits in usize")];
    write_all_at(&*ballast, &rest, ballast.len().expect("reads the length")).expect("the ballast fits");
    assert_eq!(free_bytes(disk), 0);
}

async fn is_taken(client: &mut Client, topic: &str) -> bool {
    let value = "x".repeat(VALUE_BYTES);
    let response = client.call(&produce_request(topic, 0, batch(&[&value])), 9).await;
    response.responses[0].partition_responses[0].error_code == 0
}

async fn give_back(client: &mut Client, way: Way) {
    match way {
        Way::DeleteTopics => {
            let request = DeleteTopicsRequest {
                topic_names: vec!["t".into()],
                timeout_ms: 1_000,
                ..Default::default()
            };
            assert_eq!(client.call(&request, 4).await.responses[0].error_code, 0);
        }
        Way::DeleteRecords => assert_eq!(delete_records(client, HIGH_WATERMARK).await.0, 0),
        Way::Retention => alter(client, TOPIC, "t", "retention.ms", "1").await,
    }
}

async fn fill(host: &SimHost, disk: &MemoryDisk) -> (Running<SimHost>, Client) {
    let (running, mut client) = start_here(host).await;
    create(&mut client, &[FOR_EVER, ("file.delete.delay.ms", "0")]).await;
    client.create_topic("kept", 1).await;
    let mut count = 0;
    while is_taken(&mut client, "t").await {
        count += 1;
    }
    assert!(count > 10, "{count}");
    // Wait until the checkpoints include the topics.
    pass(host, 1_500).await;
    take_the_rest(disk);
    assert!(!is_taken(&mut client, "kept").await);
    (running, client)
}

async fn empty(host: &SimHost, disk: &MemoryDisk, client: &mut Client, way: Way) {
    give_back(client, way).await;
    pass(host, 3_000).await;
    assert!(free_bytes(disk) > 4_000_000, "{}", free_bytes(disk));
    assert!(is_taken(client, "kept").await);
}

#[test]
fn every_reclaim_method_frees_a_completely_full_disk_after_any_interruption() {
    for before in [Before::Running, Before::Stop, Before::Kill, Before::PowerCut] {
        for way in [Way::DeleteTopics, Way::DeleteRecords, Way::Retention] {
            println!("{way:?} after {before:?}");
            let disk = Arc::new(MemoryDisk::default());
            disk.set_capacity_bytes(Some(DISK_BYTES));
            let full = disk.clone();
            sim::run_on(1, disk.clone(), |host| async move {
                let (running, mut client) = fill(&host, &full).await;
                match before {
                    Before::Running => empty(&host, &full, &mut client, way).await,
                    Before::Stop => {
                        drop(client);
                        assert!(running.stop().await, "stops cleanly");
                    }
                    Before::Kill | Before::PowerCut => {}
                }
            });
            let left = match before {
                Before::Running => continue,
                Before::Stop | Before::Kill => {
                    take_the_rest(&disk);
                    disk
                }
                // Any part of the reserve file that the power cut loses becomes free space.
                Before::PowerCut => Arc::new(disk.after_power_cut(1)),
            };
            let full = left.clone();
            sim::run_on(2, left, |host| async move {
                let (running, mut client) = start_here(&host).await;
                empty(&host, &full, &mut client, way).await;
                drop(client);
                assert!(running.stop().await, "stops cleanly");
            });
        }
    }
}

/// Each startup and each shutdown uses some of the space that is reserved for them.
#[test]
fn a_broker_restarts_many_times_on_a_full_disk() {
    let disk = Arc::new(MemoryDisk::default());
    disk.set_capacity_bytes(Some(DISK_BYTES));
    let full = disk.clone();
    sim::run_on(1, disk.clone(), |host| async move { drop(fill(&host, &full).await) });
    for seed in 0..20 {
        take_the_rest(&disk);
        sim::run_on(seed, disk.clone(), |host| async move {
            let (running, mut client) = start_here(&host).await;
            assert!(!is_taken(&mut client, "kept").await);
            drop(client);
            assert!(seed % 2 == 0 || running.stop().await, "stops cleanly");
        });
    }
    let full = disk.clone();
    sim::run_on(1, disk, |host| async move {
        let (_running, mut client) = start_here(&host).await;
        empty(&host, &full, &mut client, Way::DeleteTopics).await;
    });
}

/// The disk reports no capacity limit when the broker starts, so the broker reserves no space.
#[test]
fn without_a_reserve_each_metadata_change_fails_while_the_disk_is_full() {
    async fn created(client: &mut Client, name: &str) -> i16 {
        let topic = CreatableTopic {
            name: name.to_owned().into(),
            num_partitions: 1,
            replication_factor: 1,
            ..Default::default()
        };
        let request = CreateTopicsRequest { topics: vec![topic], ..Default::default() };
        client.call(&request, 5).await.topics[0].error_code
    }
    let disk = Arc::new(MemoryDisk::default());
    let full = disk.clone();
    sim::run_on(1, disk.clone(), |host| async move {
        let (running, mut client) = start_here(&host).await;
        full.set_capacity_bytes(Some(0));
        for name in ["a", "b", "a"] {
            assert_eq!(created(&mut client, name).await, ErrorCode::KafkaStorageError.code());
        }
        full.set_capacity_bytes(None);
        assert_eq!(running.broker().not_ready_because(), None);
        assert_eq!(created(&mut client, "a").await, 0);
    });
    sim::run_on(2, Arc::new(disk.after_power_cut(2)), |host| async move {
        let (_running, mut client) = start_here(&host).await;
        assert_eq!(created(&mut client, "a").await, ErrorCode::TopicAlreadyExists.code());
        assert_eq!(created(&mut client, "b").await, 0);
    });
}

#[test]
fn a_shutdown_that_cannot_write_to_one_directory_still_marks_the_others_clean() {
    let mut unclean = 0;
    for calls in 0..8 {
        let disk = Arc::new(MemoryDisk::default());
        let full = disk.clone();
        let (is_clean, _) = sim::run_on(1, disk.clone(), |host| async move {
            let running = start_with(&host, &["log.dirs=/a,/b".to_owned()]).await.expect("starts");
            full.inject_after(calls, Fault::Create(std::io::ErrorKind::StorageFull));
            running.stop().await
        });
        let marked = ["/a", "/b"].map(|dir| {
            let marker = Path::new(dir).join(".kafka_cleanshutdown");
            usize::from(disk.exists(&marker).expect("checks the path"))
        });
        assert_eq!(marked.iter().sum::<usize>(), if is_clean { 2 } else { 1 }, "{calls}");
        unclean += usize::from(!is_clean);
    }
    assert!((2..8).contains(&unclean), "{unclean}");
}
