//! Tests with several log directories: how partitions are placed, what goes offline when a directory fails,
//! and how the other directories keep working.

use std::io;
use std::path::Path;

use klamm_log::disk::Fault;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::describe_log_dirs::{DescribeLogDirsRequest, DescribeLogDirsResponse};

use super::codes::BROKER_RESOURCE;
use super::*;
use klamm_storage::log_dirs::LogDirsError;

const DIRS: &str = "log.dirs=/a,/b";
const STORAGE_ERROR: i16 = 56;

async fn start_on(host: &SimHost, overrides: &[&str]) -> RunningBroker {
    try_start_on(host, overrides).await.expect("starts")
}

async fn try_start_on(host: &SimHost, overrides: &[&str]) -> Result<RunningBroker, StartError> {
    let overrides: Vec<String> =
        [DIRS].iter().chain(overrides).map(|&property| property.to_owned()).collect();
    start_with(host, &overrides).await
}

async fn produce(client: &mut Client, partition: i32) -> i16 {
    let response = client.call(&produce_request("t", partition, batch(&["v"])), 9).await;
    response.responses[0].partition_responses[0].error_code
}

async fn describe(client: &mut Client) -> DescribeLogDirsResponse {
    client.call(&DescribeLogDirsRequest { topics: None, ..Default::default() }, 5).await
}

/// Returns each log directory with the partitions that it holds, or with its error code.
async fn partitions_by_dir(client: &mut Client) -> Vec<(String, Result<Vec<i32>, i16>)> {
    let summarize = |result: &klamm_protocol::messages::describe_log_dirs::DescribeLogDirsResult| {
        let listed = result.topics.iter().flat_map(|topic| &topic.partitions);
        let indexes = listed.map(|partition| partition.partition_index).collect();
        (
            result.log_dir.to_string(),
            if result.error_code == 0 { Ok(indexes) } else { Err(result.error_code) },
        )
    };
    describe(client).await.results.iter().map(summarize).collect()
}

async fn leaders(client: &mut Client) -> Vec<(i32, Vec<i32>)> {
    let topics = Some(vec![MetadataRequestTopic { name: Some("t".into()), ..Default::default() }]);
    let response = client.call(&MetadataRequest { topics, ..Default::default() }, 9).await;
    let mut leaders: Vec<_> = response.topics[0].partitions.iter().collect();
    leaders.sort_by_key(|partition| partition.partition_index);
    leaders.iter().map(|partition| (partition.leader_id, partition.offline_replicas.clone())).collect()
}

async fn wait_ms(host: &SimHost, ms: u64) {
    host.sleep_until(MonoMs(host.mono().0 + ms)).await;
}

async fn cordon(client: &mut Client, dirs: &str) -> i16 {
    let config = AlterableConfig {
        name: "cordoned.log.dirs".into(),
        value: Some(dirs.to_owned().into()),
        ..Default::default()
    };
    let resource = AlterConfigsResource {
        resource_type: BROKER_RESOURCE,
        resource_name: "1".into(),
        configs: vec![config],
    };
    let request = IncrementalAlterConfigsRequest { resources: vec![resource], ..Default::default() };
    client.call(&request, 1).await.responses[0].error_code
}

#[test]
fn partitions_are_spread_and_only_a_failed_directory_goes_offline_until_a_restart() {
    let disk = Arc::new(MemoryDisk::default());
    let faulty = disk.clone();
    sim::run_on(1, disk.clone(), |host| async move {
        let running = start_on(&host, &[]).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 4).await;
        let both_online = vec![("/a".to_owned(), Ok(vec![0, 2])), ("/b".to_owned(), Ok(vec![1, 3]))];
        assert_eq!(partitions_by_dir(&mut client).await, both_online);
        for partition in 0..4 {
            assert_eq!(produce(&mut client, partition).await, 0);
        }

        faulty.inject(Fault::Write(io::ErrorKind::ReadOnlyFilesystem));
        assert_eq!(produce(&mut client, 1).await, STORAGE_ERROR);
        // The other partition in that directory goes offline too, although none of its own writes failed.
        assert_eq!(produce(&mut client, 3).await, STORAGE_ERROR);
        let fetched = client.call(&fetch_request("t", 3, 0, 0), 11).await;
        assert_eq!(fetched.responses[0].partitions[0].error_code, STORAGE_ERROR);
        assert_eq!((produce(&mut client, 0).await, produce(&mut client, 2).await), (0, 0));

        wait_ms(&host, 20).await;
        let one_offline = vec![("/a".to_owned(), Ok(vec![0, 2])), ("/b".to_owned(), Err(STORAGE_ERROR))];
        assert_eq!(partitions_by_dir(&mut client).await, one_offline);
        let partition_leaders = leaders(&mut client).await;
        assert_eq!(partition_leaders.iter().map(|(leader, _)| *leader).collect::<Vec<_>>(), [1, -1, 1, -1]);
        assert_eq!(partition_leaders[1].1, [1], "the replica is offline");

        client.create_topic("later", 2).await;
        assert_eq!(running.broker().topics.load().by_name("later").unwrap().partitions.load().len(), 2);
        drop(client);
        assert!(!running.stop().await, "one directory should not shut down cleanly");
    });
    assert!(
        disk.exists(Path::new("/a/.kafka_cleanshutdown")).unwrap(),
        "the healthy directory should shut down cleanly"
    );
    assert!(!disk.exists(Path::new("/b/.kafka_cleanshutdown")).unwrap());

    sim::run_on(2, disk, |host| async move {
        let running = start_on(&host, &[]).await;
        let mut client = Client::connect(&host, &running);
        for partition in 0..4 {
            assert_eq!(produce(&mut client, partition).await, 0, "all partitions should be online again");
        }
        assert!(leaders(&mut client).await.iter().all(|(leader, _)| *leader == 1));
    });
}

#[test]
fn failure_of_the_metadata_log_directory_stops_the_broker() {
    let disk = Arc::new(MemoryDisk::default());
    let faulty = disk.clone();
    sim::run_on(1, disk, |host| async move {
        let running = start_on(&host, &[]).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 2).await;
        faulty.inject(Fault::Write(io::ErrorKind::Other));
        assert_eq!(produce(&mut client, 0).await, STORAGE_ERROR);
        let reason = running.fatal_error().await;
        assert_eq!(
            reason,
            "the log directory /a, which holds the metadata log, has failed; check the disk, then restart the node"
        );
    });
}

#[test]
fn a_directory_that_cannot_be_read_at_start_is_offline_and_hides_its_partitions() {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk.clone(), |host| async move {
        let running = start_on(&host, &[]).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 2).await;
        assert_eq!((produce(&mut client, 0).await, produce(&mut client, 1).await), (0, 0));
        wait_ms(&host, 20).await;
        drop(client);
        assert!(running.stop().await);
    });

    // Replace the directory with a regular file, so that it cannot be read.
    disk.rename(Path::new("/b"), Path::new("/away")).unwrap();
    disk.open(Path::new("/b"), klamm_log::disk::OpenMode::Create).unwrap();
    sim::run_on(2, disk.clone(), |host| async move {
        let running = start_on(&host, &[]).await;
        let mut client = Client::connect(&host, &running);
        assert_eq!((produce(&mut client, 0).await, produce(&mut client, 1).await), (0, STORAGE_ERROR));
        let expected = vec![("/a".to_owned(), Ok(vec![0])), ("/b".to_owned(), Err(STORAGE_ERROR))];
        assert_eq!(partitions_by_dir(&mut client).await, expected);
        assert_eq!(leaders(&mut client).await[1].0, -1);
        client.create_topic("new", 3).await;
        drop(client);
        assert!(running.stop().await);
    });

    disk.remove_file(Path::new("/b")).unwrap();
    disk.rename(Path::new("/away"), Path::new("/b")).unwrap();
    sim::run_on(3, disk, |host| async move {
        let running = start_on(&host, &[]).await;
        let mut client = Client::connect(&host, &running);
        let fetched = client.call(&fetch_request("t", 1, 0, 0), 11).await;
        assert_eq!(values(&fetched), ["v"]);
        assert_eq!(produce(&mut client, 1).await, 0);
    });
}

#[test]
fn the_directory_with_the_metadata_log_must_be_readable_at_start() {
    let disk = Arc::new(MemoryDisk::default());
    disk.open(Path::new("/a"), klamm_log::disk::OpenMode::Create).unwrap();
    sim::run_on(1, disk, |host| async move {
        let error = try_start_on(&host, &[]).await.err().expect("startup should fail").to_string();
        assert!(error.contains("/a"), "{error}");
    });
}

#[test]
fn one_partition_in_two_directories_is_refused() {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk.clone(), |host| async move {
        let running = start_on(&host, &[]).await;
        Client::connect(&host, &running).create_topic("t", 1).await;
    });
    // A partition creation that fails immediately leaves an empty directory like this one.
    disk.create_dir_all(Path::new("/b/t-0")).unwrap();
    sim::run_on(2, disk.clone(), |host| async move {
        let running = start_on(&host, &[]).await;
        assert_eq!(produce(&mut Client::connect(&host, &running), 0).await, 0);
    });
    assert!(!disk.exists(Path::new("/b/t-0")).unwrap(), "the empty directory should be moved aside");
    disk.create_dir_all(Path::new("/b/t-0")).unwrap();
    let metadata = disk.read_file(Path::new("/a/t-0/partition.metadata"), 99).unwrap();
    disk.write_file_atomically(Path::new("/b/t-0/partition.metadata"), &metadata).unwrap();
    disk.write_file_atomically(Path::new("/b/t-0/00000000000000000000.log"), b"").unwrap();
    sim::run_on(3, disk, |host| async move {
        let error = try_start_on(&host, &[]).await.err();
        assert!(matches!(error, Some(StartError::LogDirs(LogDirsError::Duplicate { .. }))), "{error:?}");
    });
}

#[test]
fn the_controller_records_the_directory_of_each_partition() {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk, |host| async move {
        let running = start_on(&host, &[]).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 2).await;
        wait_ms(&host, 20).await;
        let image = running.broker().image.load();
        let topic = image.topic_by_name("t").expect("created");
        let assigned: Vec<_> = topic.partitions.values().map(|partition| partition.directories[0]).collect();
        assert_eq!(assigned, running.broker().dirs.online());
    });
}

#[test]
fn a_cordoned_directory_gets_no_new_partitions_and_is_reported_as_cordoned() {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk.clone(), |host| async move {
        let running = start_on(&host, &[]).await;
        let mut client = Client::connect(&host, &running);
        assert_eq!(cordon(&mut client, "/nowhere").await, ErrorCode::InvalidRequest.code());

        assert_eq!(cordon(&mut client, "/a").await, 0);
        wait_ms(&host, 20).await;
        client.create_topic("t", 3).await;
        let expected = vec![("/a".to_owned(), Ok(vec![])), ("/b".to_owned(), Ok(vec![0, 1, 2]))];
        assert_eq!(partitions_by_dir(&mut client).await, expected);
        let flags: Vec<bool> =
            describe(&mut client).await.results.iter().map(|dir| dir.is_cordoned).collect();
        assert_eq!(flags, [true, false]);

        assert_eq!(cordon(&mut client, "*").await, 0);
        wait_ms(&host, 20).await;
        let topic = CreatableTopic {
            name: "none".into(),
            num_partitions: 1,
            replication_factor: 1,
            ..Default::default()
        };
        let request = CreateTopicsRequest { topics: vec![topic], ..Default::default() };
        let response = client.call(&request, 5).await;
        assert_eq!(response.topics[0].error_code, ErrorCode::InvalidReplicationFactor.code());
        drop(client);
        assert!(running.stop().await);
    });

    sim::run_on(2, disk, |host| async move {
        let running = start_on(&host, &[]).await;
        let image = running.broker().image.load();
        let cordoned = image.brokers().values().next().and_then(|broker| broker.cordoned_directories.clone());
        assert_eq!(
            cordoned,
            Some(running.broker().dirs.online()),
            "the broker should register its cordoned directories"
        );
    });
}

#[test]
fn partition_creation_is_retried_after_running_out_of_space_or_file_descriptors() {
    for is_full in [true, false] {
        let disk = Arc::new(MemoryDisk::default());
        let faulty = disk.clone();
        sim::run_on(1, disk.clone(), |host| async move {
            let running = start_on(&host, &[]).await;
            let mut client = Client::connect(&host, &running);

            if is_full {
                // The next file to be created belongs to the topic.
                faulty.inject(Fault::Create(io::ErrorKind::StorageFull));
            } else {
                faulty.deny_descriptors(true);
            }
            client.create_topic("t", 1).await;
            assert_eq!(produce(&mut client, 0).await, STORAGE_ERROR);

            faulty.clear_faults();
            wait_ms(&host, 5_100).await;
            assert_eq!(produce(&mut client, 0).await, 0, "the creation should have been retried");
            drop(client);
            assert!(
                !running.stop().await,
                "the shutdown should be unclean, so that the next startup checks all logs"
            );
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_full_disk_rejects_appends_serves_reads_and_recovers() {
    for slack_bytes in 0..90 {
        let disk = Arc::new(MemoryDisk::default());
        let full = disk.clone();
        sim::run_on(1, disk.clone(), |host| async move {
            let running = start_on(&host, &[]).await;
            let mut client = Client::connect(&host, &running);
            client.create_topic("t", 1).await;
            assert_eq!(produce(&mut client, 0).await, 0);
            wait_ms(&host, 20).await;

            full.set_capacity_bytes(Some(1 << 40));
            let used_bytes = (1 << 40) - full.available_bytes(Path::new("/a")).unwrap();
            full.set_capacity_bytes(Some(used_bytes + slack_bytes));
            let mut written = 1;
            while produce(&mut client, 0).await == 0 {
                written += 1;
            }

            assert_eq!(produce(&mut client, 0).await, STORAGE_ERROR);
            let fetched = client.call(&fetch_request("t", 0, 0, 0), 11).await;
            assert_eq!(values(&fetched).len(), written, "reads should keep working");

            full.set_capacity_bytes(None);
            assert_eq!(produce(&mut client, 0).await, 0, "writes should resume without a restart");
            let fetched = client.call(&fetch_request("t", 0, 0, 0), 11).await;
            assert_eq!(values(&fetched).len(), written + 1);
            drop(client);
            assert!(running.stop().await);
        });
    }
}

/// This many partitions are closed together, with a single sync of their file system.
#[test]
fn many_partitions_survive_a_clean_shutdown_followed_by_a_power_cut() {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk.clone(), |host| async move {
        let in_page_cache = ["klamm.durability=page_cache".to_owned()];
        let running = start_with(&host, &in_page_cache).await.expect("starts");
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 60).await;
        for partition in 0..60 {
            // With `acks=1` the record is written, but only the shutdown flushes it.
            let request = ProduceRequest { acks: 1, ..produce_request("t", partition, batch(&["v"])) };
            assert_eq!(base_offset(&client.call(&request, 9).await), 0);
        }
        assert!(running.stop().await, "stops cleanly");
    });

    for seed in 0..20 {
        let after_power_cut = Arc::new(disk.after_power_cut(seed));
        assert!(
            after_power_cut.exists(std::path::Path::new("/data/.kafka_cleanshutdown")).unwrap(),
            "{seed}"
        );
        sim::run_on(seed, after_power_cut, |host| async move {
            let running = start(&host).await;
            let mut client = Client::connect(&host, &running);
            for partition in 0..60 {
                assert_eq!(values(&client.call(&fetch_request("t", partition, 0, 0), 11).await), ["v"]);
            }
        });
    }
}

#[test]
fn cluster_id_from_the_environment_applies_only_to_an_empty_directory() {
    const FIRST: &str = "5L6g3nShT-eMCtK--X86sw";
    let disk = Arc::new(MemoryDisk::default());
    for cluster_id in [FIRST, "kLaMmPeErKaFkA0000000A", "not an id"] {
        sim::run_on(1, disk.clone(), move |host| async move {
            let sources = Sources {
                environment: vec![("CLUSTER_ID".to_owned(), cluster_id.to_owned())],
                set: vec!["klamm.http.listener=".to_owned(), "log.dirs=/data".to_owned()],
                ..Default::default()
            };
            let loaded = config::load(&sources, None).expect("a valid configuration");
            assert_eq!(
                loaded.warnings.len(),
                usize::from(cluster_id == "not an id"),
                "{:?}",
                loaded.warnings
            );
            let running = Broker::start(host.to_host(), loaded.config).await.expect("starts");
            assert_eq!(running.cluster_id(), FIRST);
            assert!(running.stop().await);
        });
    }
}
