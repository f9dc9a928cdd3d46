//! Tests of freeing space on a completely full disk that also holds the metadata log. Operations that free
//! space must work immediately, and also after a shutdown or a kill.

use std::path::Path;

use klamm_log::disk::{Fault, OpenMode, write_all_at};
use klamm_protocol::messages::delete_topics::DeleteTopicsRequest;

use super::codes::TOPIC_RESOURCE;
use super::retention::{INFINITE_RETENTION, alter, create, delete_records, sleep_ms};
use super::*;

const DISK_BYTES: u64 = 16 << 20;
const VALUE_BYTES: usize = 400_000;
const HIGH_WATERMARK: i64 = -1;

/// What happens to the broker between filling the disk and freeing space.
#[derive(Clone, Copy, Debug)]
enum Interruption {
    Running,
    Stop,
    Kill,
    PowerCut,
}

/// How the test frees disk space.
#[derive(Clone, Copy, Debug)]
enum ReclaimMethod {
    DeleteTopics,
    DeleteRecords,
    Retention,
}

async fn start_and_connect(host: &SimHost) -> (RunningBroker, Client) {
    let frequent_retention =
        ["log.retention.check.interval.ms=1000".to_owned(), "log.initial.task.delay.ms=0".to_owned()];
    let running = start_with(host, &frequent_retention).await.expect("starts");
    let client = Client::connect(host, &running);
    (running, client)
}

fn free_bytes(disk: &MemoryDisk) -> u64 {
    disk.available_bytes(Path::new("/")).expect("reads the free space")
}

/// Uses up the remaining disk space, as another process might.
fn use_remaining_space(disk: &MemoryDisk) {
    let ballast = disk.open(Path::new("/ballast"), OpenMode::Create).expect("opens the ballast file");
    let rest = vec![1; usize::try_from(free_bytes(disk)).expect("fits in usize")];
    write_all_at(&*ballast, &rest, ballast.len().expect("reads the length")).expect("the ballast fits");
    assert_eq!(free_bytes(disk), 0);
}

async fn try_produce(client: &mut Client, topic: &str) -> bool {
    let value = "x".repeat(VALUE_BYTES);
    let response = client.call(&produce_request(topic, 0, batch(&[&value])), 9).await;
    response.responses[0].partition_responses[0].error_code == 0
}

async fn delete_data(client: &mut Client, method: ReclaimMethod) {
    match method {
        ReclaimMethod::DeleteTopics => {
            let request = DeleteTopicsRequest {
                topic_names: vec!["t".into()],
                timeout_ms: 1_000,
                ..Default::default()
            };
            assert_eq!(client.call(&request, 4).await.responses[0].error_code, 0);
        }
        ReclaimMethod::DeleteRecords => assert_eq!(delete_records(client, HIGH_WATERMARK).await.0, 0),
        ReclaimMethod::Retention => alter(client, TOPIC_RESOURCE, "t", "retention.ms", "1").await,
    }
}

async fn start_and_fill_disk(host: &SimHost, disk: &MemoryDisk) -> (RunningBroker, Client) {
    let (running, mut client) = start_and_connect(host).await;
    create(&mut client, &[INFINITE_RETENTION, ("file.delete.delay.ms", "0")]).await;
    client.create_topic("kept", 1).await;
    let mut count = 0;
    while try_produce(&mut client, "t").await {
        count += 1;
    }
    assert!(count > 10, "{count}");
    // Wait until the checkpoints include the topics.
    sleep_ms(host, 1_500).await;
    use_remaining_space(disk);
    assert!(!try_produce(&mut client, "kept").await);
    (running, client)
}

async fn reclaim_and_verify(host: &SimHost, disk: &MemoryDisk, client: &mut Client, method: ReclaimMethod) {
    delete_data(client, method).await;
    sleep_ms(host, 3_000).await;
    assert!(free_bytes(disk) > 4_000_000, "{}", free_bytes(disk));
    assert!(try_produce(client, "kept").await);
}

#[test]
#[ignore = "slow"]
fn every_reclaim_method_frees_a_completely_full_disk_after_any_interruption() {
    for interruption in
        [Interruption::Running, Interruption::Stop, Interruption::Kill, Interruption::PowerCut]
    {
        for method in [ReclaimMethod::DeleteTopics, ReclaimMethod::DeleteRecords, ReclaimMethod::Retention] {
            println!("{method:?} after {interruption:?}");
            let disk = Arc::new(MemoryDisk::default());
            disk.set_capacity_bytes(Some(DISK_BYTES));
            let full = disk.clone();
            sim::run_on(1, disk.clone(), |host| async move {
                let (running, mut client) = start_and_fill_disk(&host, &full).await;
                match interruption {
                    Interruption::Running => reclaim_and_verify(&host, &full, &mut client, method).await,
                    Interruption::Stop => {
                        drop(client);
                        assert!(running.stop().await, "stops cleanly");
                    }
                    Interruption::Kill | Interruption::PowerCut => {}
                }
            });

            let restart_disk = match interruption {
                Interruption::Running => continue,
                Interruption::Stop | Interruption::Kill => {
                    use_remaining_space(&disk);
                    disk
                }
                // Any part of the reserve file that the power cut loses becomes free space.
                Interruption::PowerCut => Arc::new(disk.after_power_cut(1)),
            };
            let full = restart_disk.clone();
            sim::run_on(2, restart_disk, |host| async move {
                let (running, mut client) = start_and_connect(&host).await;
                reclaim_and_verify(&host, &full, &mut client, method).await;
                drop(client);
                assert!(running.stop().await, "stops cleanly");
            });
        }
    }
}

/// Each startup and each shutdown uses some of the space that is reserved for them.
#[test]
#[ignore = "slow"]
fn a_broker_restarts_many_times_on_a_full_disk() {
    let disk = Arc::new(MemoryDisk::default());
    disk.set_capacity_bytes(Some(DISK_BYTES));
    let full = disk.clone();
    sim::run_on(1, disk.clone(), |host| async move { drop(start_and_fill_disk(&host, &full).await) });
    for seed in 0..20 {
        use_remaining_space(&disk);
        sim::run_on(seed, disk.clone(), |host| async move {
            let (running, mut client) = start_and_connect(&host).await;
            assert!(!try_produce(&mut client, "kept").await);
            drop(client);
            assert!(seed % 2 == 0 || running.stop().await, "stops cleanly");
        });
    }
    let full = disk.clone();
    sim::run_on(1, disk, |host| async move {
        let (_running, mut client) = start_and_connect(&host).await;
        reclaim_and_verify(&host, &full, &mut client, ReclaimMethod::DeleteTopics).await;
    });
}

/// The disk reports no capacity limit when the broker starts, so the broker reserves no space.
#[test]
fn without_a_reserve_each_metadata_change_fails_while_the_disk_is_full() {
    async fn try_create_topic(client: &mut Client, name: &str) -> i16 {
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
        let (running, mut client) = start_and_connect(&host).await;
        full.set_capacity_bytes(Some(0));
        for name in ["a", "b", "a"] {
            assert_eq!(try_create_topic(&mut client, name).await, ErrorCode::KafkaStorageError.code());
        }

        full.set_capacity_bytes(None);
        assert_eq!(running.broker().not_ready_reason(), None);
        assert_eq!(try_create_topic(&mut client, "a").await, 0);
    });

    sim::run_on(2, Arc::new(disk.after_power_cut(2)), |host| async move {
        let (_running, mut client) = start_and_connect(&host).await;
        assert_eq!(try_create_topic(&mut client, "a").await, ErrorCode::TopicAlreadyExists.code());
        assert_eq!(try_create_topic(&mut client, "b").await, 0);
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
