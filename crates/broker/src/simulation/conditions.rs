//! Tests that a single node reports each state in which it refuses writes, and each cause only once.

use std::path::Path;

use klamm_log::disk::Fault;
use klamm_protocol::messages::create_topics::CreatableTopic;

use super::codes::BROKER_RESOURCE;
use super::disk_cap::{CAP, RECORDS_TO_FILL, add_ballast, value};
use super::groups::find_coordinator;
use super::moves::produce;
use super::retention::{alter, sleep_ms};
use super::*;

/// Returns the problems that `klamm cluster health` would get, after checking that the metrics count them.
pub(super) fn problems(running: &RunningBroker) -> Vec<String> {
    let metrics = running.broker().render_metrics();
    let conditions =
        running.broker().conditions().into_iter().filter(|condition| condition.kind.is_problem());
    let describe = conditions.map(|condition| {
        assert!(!metrics.contains(&format!("klamm_conditions{{kind=\"{}\"}} 0", condition.kind.name())));
        format!("{}: {}", condition.kind.name(), condition.message)
    });
    describe.collect()
}

#[track_caller]
fn assert_problem(running: &RunningBroker, start: &str) {
    let found = problems(running);
    assert!(matches!(&found[..], [only] if only.starts_with(start)), "{found:?}");
}

async fn start_with_topic(
    host: &SimHost,
    settings: &[&str],
    partition_count: i32,
) -> (RunningBroker, Client) {
    let settings = Vec::from_iter(settings.iter().map(|setting| (*setting).to_owned()));
    let running = start_with(host, &settings).await.expect("the broker should start");
    let mut client = Client::connect(host, &running);
    client.create_topic("t", partition_count).await;
    (running, client)
}

#[test]
fn a_full_disk_is_a_problem_even_before_a_write_fails() {
    let disk = Arc::new(MemoryDisk::default());
    disk.set_capacity_bytes(Some(1 << 30));
    sim::run_on(1, disk.clone(), |host| async move {
        let (running, mut client) = start_with_topic(&host, &[], 3).await;
        let expected = "full_disk: /data is on a full disk, and rejects producers of 3 partitions of t;";
        disk.set_capacity_bytes(Some(disk.used_bytes()));
        assert_problem(&running, expected);

        disk.set_capacity_bytes(Some(disk.used_bytes() + 100_000));
        assert_eq!(problems(&running), [""; 0]);
        assert!(!produce(&mut client, &value(0)).await);
        sleep_ms(&host, 1_000).await;
        assert_problem(&running, expected);

        disk.set_capacity_bytes(Some(1 << 30));
        sleep_ms(&host, 1_000).await;
        assert_eq!(problems(&running), [""; 0]);
    });
}

#[test]
fn a_cap_is_a_problem_only_while_it_rejects_producers() {
    sim::run(1, |host| async move {
        let (running, mut client) = start_with_topic(&host, &[CAP, "klamm.disk.keep.topics=t"], 1).await;
        add_ballast(&*host.disk(), "/data");
        sleep_ms(&host, 1_100).await;
        for number in 0..RECORDS_TO_FILL {
            produce(&mut client, &value(number)).await;
        }
        sleep_ms(&host, 1_100).await;
        assert!(!produce(&mut client, "x").await);
        assert_problem(&running, "full_disk: /data is at its cap, and rejects producers of t-0;");

        alter(&mut client, BROKER_RESOURCE, "1", "klamm.disk.max.bytes", "134217728").await;
        sleep_ms(&host, 1_100).await;
        assert!(produce(&mut client, "x").await);
        assert_eq!(problems(&running), [""; 0]);
    });
}

#[test]
fn writes_that_lack_a_descriptor_are_a_problem() {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk.clone(), |host| async move {
        let (running, mut client) = start_with_topic(&host, &["log.segment.bytes=1048576"], 1).await;
        let large = "x".repeat(600_000);
        assert!(produce(&mut client, &large).await);
        disk.deny_descriptors(true);
        assert!(!produce(&mut client, &large).await);
        assert_problem(&running, "limit_reached: writes fail");

        disk.deny_descriptors(false);
        sleep_ms(&host, 12_000).await;
        assert_eq!(problems(&running), [""; 0]);
    });
}

#[test]
fn the_configured_limit_on_connections_is_a_problem_once_it_is_reached() {
    sim::run(1, |host| async move {
        let (running, _client) = start_with_topic(&host, &["max.connections=1"], 1).await;
        assert_problem(&running, "limit_reached: 1 of at most 1 connections");
    });
}

#[test]
fn the_limit_of_one_listener_is_a_problem_too() {
    sim::run(1, |host| async move {
        let (running, _client) =
            start_with_topic(&host, &["listener.name.plaintext.max.connections=1"], 1).await;
        assert_problem(&running, "limit_reached: 1 of at most 1 connections");
    });
}

#[test]
fn a_failed_metadata_log_is_a_problem() {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk.clone(), |host| async move {
        let (running, mut client) = start_with_topic(&host, &["metadata.log.dir=/meta"], 1).await;
        disk.inject_at("/meta/", 0, Fault::Write(std::io::ErrorKind::Other));
        let topic = CreatableTopic {
            name: "u".into(),
            num_partitions: 1,
            replication_factor: 1,
            ..Default::default()
        };
        client.send(&CreateTopicsRequest { topics: vec![topic], ..Default::default() }, 5).await;
        sleep_ms(&host, 1_000).await;
        assert_problem(&running, "failed_metadata");
    });
}

#[test]
fn an_internal_topic_that_cannot_be_created_is_a_problem_once_a_client_needs_it() {
    sim::run(1, |host| async move {
        let (running, mut client) = start_with_topic(&host, &["offsets.topic.replication.factor=3"], 1).await;
        assert_eq!(problems(&running), [""; 0]);
        assert_ne!(find_coordinator(&mut client, "g").await.0, 0);
        assert_problem(&running, "unavailable_coordinator: clients need __consumer_offsets");
        sleep_ms(&host, 61_000).await;
        assert_eq!(problems(&running), [""; 0], "the client has gone");
    });
}

/// Returns a disk on which each of the 30 partitions of `t` has a record.
fn disk_with_many_partitions() -> Arc<MemoryDisk> {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk.clone(), |host| async move {
        let (running, mut client) = start_with_topic(&host, &[], 30).await;
        for index in 0..30 {
            base_offset(&client.call(&produce_request("t", index, batch(&["value"])), 9).await);
        }
        drop(client);
        assert!(running.stop().await);
    });
    disk
}

#[test]
fn the_losses_of_many_partitions_are_one_problem_with_one_step() {
    let disk = disk_with_many_partitions();
    (0..30).for_each(|index| disk.remove_dir_all(Path::new(&format!("/data/t-{index}"))).unwrap());
    sim::run_on(2, disk.clone(), |host| async move {
        let running = start(&host).await;
        assert_problem(
            &running,
            "lost_records: 30 partitions of t have lost records; `rm /data/klamm-lost-records-*`",
        );

        for entry in disk.list_dir(Path::new("/data")).unwrap() {
            if entry.name.starts_with("klamm-lost-records-") {
                disk.remove_file(&Path::new("/data").join(entry.name)).unwrap();
            }
        }
        sleep_ms(&host, 1_000).await;
        assert_eq!(problems(&running), [""; 0]);
    });
}

#[test]
fn many_damaged_replicas_are_one_problem() {
    let disk = disk_with_many_partitions();
    sim::run_on(2, disk.clone(), |host| async move {
        let running = start(&host).await;
        for partition in
            running.broker().topics.load().by_name("t").unwrap().partitions.load().iter().flatten()
        {
            partition.report_outdated();
        }
        assert_problem(&running, "corrupt_replica: 30 partitions of t are damaged");
    });
}
