//! Tests of moving partitions between log directories during writes, and of power cuts during a move.

use std::path::Path;

use klamm_log::disk::Fault;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{Offset, PartitionIndex};
use klamm_protocol::messages::alter_replica_log_dirs::{
    AlterReplicaLogDir, AlterReplicaLogDirTopic, AlterReplicaLogDirsRequest,
};
use klamm_protocol::messages::describe_log_dirs::DescribeLogDirsRequest;
use klamm_protocol::messages::offset_for_leader_epoch::{OffsetForLeaderEpochRequest, OffsetForLeaderTopic};

use super::codes::BROKER_RESOURCE;
use super::retention::{alter, delete_records};
use super::*;

pub(super) async fn start_on(host: &SimHost) -> RunningBroker {
    let overrides =
        ["log.dirs=/a,/b", "log.segment.bytes=1048576", "log.segment.delete.delay.ms=0"].map(str::to_owned);
    start_with(host, &overrides).await.expect("starts")
}

pub(super) async fn request_move(client: &mut Client, partition: i32, path: &str) -> i16 {
    let topic = AlterReplicaLogDirTopic { name: "t".into(), partitions: vec![partition] };
    let dir = AlterReplicaLogDir { path: path.to_owned().into(), topics: vec![topic] };
    let response = client.call(&AlterReplicaLogDirsRequest { dirs: vec![dir] }, 2).await;
    response.results[0].partitions[0].error_code
}

pub(super) async fn produce(client: &mut Client, value: &str) -> bool {
    let response = client.call(&produce_request("t", 0, batch(&[value])), 9).await;
    response.responses[0].partition_responses[0].error_code == 0
}

/// Returns each directory that lists `t-0`, and whether it lists it as a future replica.
async fn replica_dirs(client: &mut Client) -> Vec<(String, bool)> {
    let described = client.call(&DescribeLogDirsRequest { topics: None, ..Default::default() }, 5).await;
    let mut dirs = Vec::new();
    for dir in &described.results {
        let listed = dir.topics.iter().flat_map(|topic| &topic.partitions);
        dirs.extend(listed.map(|partition| (dir.log_dir.to_string(), partition.is_future_key)));
    }
    dirs
}

pub(super) async fn all_values(client: &mut Client) -> Vec<String> {
    let mut all = Vec::new();
    loop {
        let offset = i64::try_from(all.len()).expect("fits in i64");
        let response = client.call(&fetch_request("t", 0, offset, 0), 11).await;
        assert_eq!(response.responses[0].partitions[0].error_code, 0);
        let fetched = values(&response);
        if fetched.is_empty() {
            return all;
        }
        all.extend(fetched);
    }
}

pub(super) async fn wait_ms(host: &SimHost, ms: u64) {
    host.sleep_until(MonoMs(host.mono().0 + ms)).await;
}

#[test]
fn a_new_empty_partition_can_be_moved_immediately_and_keeps_its_leader_epoch() {
    sim::run(1, |host| async move {
        let running = start_on(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        assert_eq!(request_move(&mut client, 0, "/b").await, 0);
        wait_ms(&host, 1_000).await;
        assert_eq!(replica_dirs(&mut client).await, [("/b".to_owned(), false)]);
        let topics = vec![OffsetForLeaderTopic { topic: "t".into(), partitions: vec![Default::default()] }];
        let response = client.call(&OffsetForLeaderEpochRequest { topics, ..Default::default() }, 4).await;
        let end = &response.topics[0].partitions[0];
        assert_eq!((end.leader_epoch, end.end_offset), (0, 0));
    });
}

#[test]
fn a_partition_moves_with_all_its_segments_while_it_is_written() {
    let disk = Arc::new(MemoryDisk::default());
    let shared_disk = disk.clone();
    sim::run_on(1, disk.clone(), |host| async move {
        let running = start_on(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        let big = "x".repeat(300_000);
        let mut expected = Vec::new();
        for _ in 0..40 {
            assert!(produce(&mut client, &big).await);
            expected.push(big.clone());
        }

        assert_eq!(request_move(&mut client, 0, "/b").await, 0);
        let mut number = 0;
        let mut was_seen_moving = false;
        while replica_dirs(&mut client).await != [("/b".to_owned(), false)] {
            number += 1;
            was_seen_moving |= replica_dirs(&mut client).await.contains(&("/b".to_owned(), true));
            let value = number.to_string();
            assert!(produce(&mut client, &value).await, "a producer should not notice the move");
            expected.push(value);
            wait_ms(&host, 1).await;
            assert!(number < 1_000, "the move should finish");
        }
        assert!(was_seen_moving && number > 1);

        assert!(produce(&mut client, "last").await);
        expected.push("last".to_owned());
        assert!(
            all_values(&mut client).await == expected,
            "every record should be present once and in order"
        );

        wait_ms(&host, 20).await;
        let remaining: Vec<_> = shared_disk.list_dir(Path::new("/a")).unwrap();
        assert!(remaining.iter().all(|entry| !entry.name.starts_with("t-0")), "{remaining:?}");
        let image = running.broker().image.load();
        let partition = &image.topic_by_name("t").unwrap().partitions[&PartitionIndex(0)];
        assert_eq!(partition.directories, [running.broker().dirs.online()[1]]);
        drop(client);
        assert!(running.stop().await);
        expected.len()
    });

    sim::run_on(2, disk, |host| async move {
        let running = start_on(&host).await;
        let mut client = Client::connect(&host, &running);
        assert_eq!(replica_dirs(&mut client).await, [("/b".to_owned(), false)]);
        assert_eq!(all_values(&mut client).await.last().map(String::as_str), Some("last"));
        assert!(produce(&mut client, "more").await);
    });
}

#[test]
fn invalid_moves_are_rejected_and_a_move_can_be_cancelled() {
    let ((), _) = sim::run(1, |host| async move {
        let running = start_on(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        assert_eq!(request_move(&mut client, 0, "/c").await, ErrorCode::LogDirNotFound.code());
        assert_eq!(request_move(&mut client, 7, "/b").await, ErrorCode::UnknownTopicOrPartition.code());
        assert_eq!(request_move(&mut client, 0, "/b").await, 0);
        assert_eq!(request_move(&mut client, 0, "/a").await, 0);
        wait_ms(&host, 100).await;
        assert_eq!(replica_dirs(&mut client).await, [("/a".to_owned(), false)]);
        assert!(produce(&mut client, "v").await);
    });
}

#[test]
fn a_stale_directory_at_the_destination_of_a_move_is_set_aside() {
    let disk = Arc::new(MemoryDisk::default());
    let shared_disk = disk.clone();
    sim::run_on(1, disk, |host| async move {
        let running = start_on(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        assert!(produce(&mut client, "a").await);
        shared_disk.create_dir_all(Path::new("/b/t-0")).unwrap();
        assert_eq!(request_move(&mut client, 0, "/b").await, 0);
        wait_ms(&host, 200).await;
        assert_eq!(replica_dirs(&mut client).await, [("/b".to_owned(), false)]);
        assert_eq!(all_values(&mut client).await, ["a"]);
    });
}

#[test]
fn a_move_that_fails_leaves_the_partition_where_it_was() {
    for calls in 0..12 {
        let disk = Arc::new(MemoryDisk::default());
        let faulty = disk.clone();
        sim::run_on(1, disk, |host| async move {
            let running = start_on(&host).await;
            let mut client = Client::connect(&host, &running);
            client.create_topic("t", 1).await;
            assert!(produce(&mut client, "a").await);
            wait_ms(&host, 2_000).await;
            faulty.inject_after(calls, Fault::Write(std::io::ErrorKind::StorageFull));
            assert_eq!(request_move(&mut client, 0, "/b").await, 0);
            wait_ms(&host, 200).await;
            faulty.clear_faults();
            assert_eq!(all_values(&mut client).await, ["a"], "{calls}");
            assert!(produce(&mut client, "b").await, "{calls}");
            assert_eq!(replica_dirs(&mut client).await.len(), 1);
        });
    }
}

/// Produces during a move, until the power is cut or the move is over. Returns the acknowledged values and
/// the number of disk operations since the move began.
async fn move_under_load(host: SimHost, disk: Arc<MemoryDisk>, cut_after: Option<u64>) -> (Vec<String>, u64) {
    let running = start_on(&host).await;
    let mut client = Client::connect(&host, &running);
    client.create_topic("t", 1).await;
    let mut acknowledged = Vec::new();
    for value in ["a", "b", "c"] {
        assert!(produce(&mut client, value).await);
        acknowledged.push(value.to_owned());
    }
    wait_ms(&host, 50).await;

    let steps_before = disk.steps_done();
    if let Some(steps) = cut_after {
        disk.cut_power_after(steps);
    }
    request_move(&mut client, 0, "/b").await;
    for number in 0..30 {
        let value = number.to_string();
        if produce(&mut client, &value).await {
            acknowledged.push(value);
        }
        if disk.is_off() {
            break;
        }
        wait_ms(&host, 2).await;
    }
    (acknowledged, disk.steps_done() - steps_before)
}

#[test]
#[ignore = "slow"]
fn a_power_cut_at_any_step_of_a_move_loses_no_acknowledged_records() {
    let disk = Arc::new(MemoryDisk::default());
    let shared_disk = disk.clone();
    let ((_, steps), _) = sim::run_on(1, disk, |host| move_under_load(host, shared_disk, None));
    assert!(steps > 30, "{steps}");

    for cut in 0..steps {
        let disk = Arc::new(MemoryDisk::default());
        let shared_disk = disk.clone();
        let ((acknowledged, _), _) =
            sim::run_on(1, disk.clone(), |host| move_under_load(host, shared_disk, Some(cut)));

        let recovered_disk = Arc::new(disk.after_power_cut(cut));
        sim::run_on(2, recovered_disk, |host| async move {
            let running = start_on(&host).await;
            let mut client = Client::connect(&host, &running);
            let all = all_values(&mut client).await;
            let is_present = |value: &String| all.contains(value);
            assert!(acknowledged.iter().all(is_present), "cut at {cut}: {acknowledged:?} in {all:?}");

            // The interrupted move restarts, unless it had finished or had not begun.
            wait_ms(&host, 200).await;
            assert!(produce(&mut client, "after").await, "cut at {cut}");
            assert_eq!(replica_dirs(&mut client).await.len(), 1, "cut at {cut}");
            assert_eq!(all_values(&mut client).await.len(), all.len() + 1, "cut at {cut}");
        });
    }
}

/// Whatever the destination fails to make durable, the copy in the source directory is authoritative for as
/// long as it exists.
#[test]
#[ignore = "slow"]
fn a_flush_failure_at_the_destination_of_a_move_loses_no_acknowledged_records() {
    let configs = ["log.dirs=/a,/b", "metadata.log.dir=/m"].map(str::to_owned);
    for (calls, is_power_cut) in (0..30).flat_map(|calls| [(calls, false), (calls, true)]) {
        let disk = Arc::new(MemoryDisk::default());
        let faulty = disk.clone();
        let (acknowledged, _) = sim::run_on(1, disk.clone(), |host| {
            let configs = configs.clone();
            async move {
                let running = start_with(&host, &configs).await.expect("starts");
                let mut client = Client::connect(&host, &running);
                client.create_topic("t", 1).await;
                let mut acknowledged = Vec::new();
                assert!(produce(&mut client, "a").await);
                acknowledged.push("a".to_owned());

                faulty.inject_at("/b", calls, Fault::Sync(std::io::ErrorKind::Other));
                assert_eq!(request_move(&mut client, 0, "/b").await, 0);
                for number in 0..40 {
                    wait_ms(&host, 5).await;
                    let value = number.to_string();
                    if produce(&mut client, &value).await {
                        acknowledged.push(value);
                    }
                }
                faulty.clear_faults();
                acknowledged
            }
        });

        let recovered_disk =
            if is_power_cut { Arc::new(disk.after_power_cut(u64::from(calls))) } else { disk };
        sim::run_on(2, recovered_disk, |host| async {
            let host = host;
            let running = start_with(&host, &configs).await.expect("starts");
            let mut client = Client::connect(&host, &running);
            let mut all = all_values(&mut client).await;
            // Records whose produce request failed may still be in the log.
            all.retain(|value| acknowledged.contains(value));
            assert_eq!(all, acknowledged, "after {calls}, {is_power_cut}");
        });
    }
}

#[test]
fn a_move_respects_its_throttle_and_continues_after_copied_records_are_deleted() {
    sim::run_on(1, Arc::default(), |host| async move {
        let running = start_on(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        let big = "x".repeat(300_000);
        for _ in 0..40 {
            assert!(produce(&mut client, &big).await);
        }

        let rate = "replica.alter.log.dirs.io.max.bytes.per.second";
        alter(&mut client, BROKER_RESOURCE, "1", rate, "1000000").await;
        let started_at = host.mono();
        assert_eq!(request_move(&mut client, 0, "/b").await, 0);
        wait_ms(&host, 5_000).await;
        let moving = [("/a".to_owned(), false), ("/b".to_owned(), true)];
        assert_eq!(
            replica_dirs(&mut client).await,
            moving,
            "moving 12 MB should take more than five seconds"
        );

        assert_eq!(delete_records(&mut client, 20).await.0, 0);
        while replica_dirs(&mut client).await != [("/b".to_owned(), false)] {
            assert!(host.mono().since_ms(started_at) < 60_000, "the move is stuck");
            wait_ms(&host, 500).await;
        }
    });
}

#[test]
fn a_target_that_fails_at_any_directory_sync_of_a_move_does_not_take_the_records_with_it() {
    let mut undone_count = 0;
    for flushes in 0..14 {
        let disk = Arc::new(MemoryDisk::new());
        let (is_served, _) = sim::run_on(1, disk.clone(), async |host| {
            let running = start_on(&host).await;
            let mut client = Client::connect(&host, &running);
            client.create_topic("t", 1).await;
            assert!(produce(&mut client, "a").await);

            disk.inject_at("/b", flushes, Fault::SyncDir(std::io::ErrorKind::Other));
            request_move(&mut client, 0, "/b").await;
            wait_ms(&host, 3_000).await;
            disk.clear_faults();
            let is_served = values(&client.call(&fetch_request("t", 0, 0, 0), 11).await) == ["a"];
            undone_count += usize::from(is_served && running.broker().dirs.online().len() == 1);
            is_served
        });

        let is_kept =
            disk.list_dir(Path::new("/a")).unwrap().iter().any(|entry| entry.name.starts_with("t-0"));
        assert!(is_served || is_kept, "the only good copy is gone after {flushes} flushes");
    }
    assert!(undone_count > 0);
}

#[test]
#[ignore = "slow"]
fn the_copy_of_a_failed_move_is_told_apart_from_that_of_the_next() {
    let configs = ["log.dirs=/a,/b,/c", "metadata.log.dir=/m"].map(str::to_owned);
    let move_until = |cut_after: Option<u64>| {
        let disk = Arc::new(MemoryDisk::default());
        let (steps, _) = sim::run_on(1, disk.clone(), async |host| {
            let running = start_with(&host, &configs).await.expect("starts");
            let mut client = Client::connect(&host, &running);
            client.create_topic("t", 1).await;
            assert!(produce(&mut client, "a").await);

            let leftover = Path::new("/b/t-0");
            let metadata = disk.read_file(Path::new("/a/t-0/partition.metadata"), 1_024).unwrap();
            disk.create_dir_all(leftover).unwrap();
            for (name, bytes) in
                [("partition.metadata", &*metadata), ("00000000000000000000.log", &[]), ("klamm-copy", &[])]
            {
                disk.write_file_atomically(&leftover.join(name), bytes).unwrap();
            }
            disk.sync_dir(Path::new("/b")).unwrap();

            let steps_before = disk.steps_done();
            cut_after.inspect(|steps| disk.cut_power_after(*steps));
            request_move(&mut client, 0, "/c").await;
            wait_ms(&host, 200).await;
            disk.steps_done() - steps_before
        });
        (disk, steps)
    };

    for cut in 0..move_until(None).1 {
        sim::run_on(2, Arc::new(move_until(Some(cut)).0.after_power_cut(cut)), async |host| {
            let running = start_with(&host, &configs).await.expect("starts");
            assert_eq!(all_values(&mut Client::connect(&host, &running)).await, ["a"], "cut at {cut}");
        });
    }
}

#[test]
fn a_failed_move_keeps_a_log_start_offset_that_is_not_checkpointed_yet() {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk.clone(), async |host| {
        let running = start_on(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        assert!(produce(&mut client, "a").await && produce(&mut client, "b").await);

        let partition =
            || running.broker().topics.load().by_name("t").unwrap().replica(PartitionIndex(0)).ok().unwrap();
        let original = partition();
        let now = host.wall();
        original.with_log(&host, move |log| drop(log.delete_records(Offset(1), now).unwrap())).await.unwrap();

        disk.inject_at("/b/log-start", 0, Fault::Create(std::io::ErrorKind::Other));
        request_move(&mut client, 0, "/b").await;
        wait_ms(&host, 200).await;
        assert!(original.is_closed() && partition().dir().path == Path::new("/a"));
        assert!(produce(&mut client, "c").await);
        assert_eq!(partition().view.limits().log_start, Offset(1));
    });
}

#[test]
fn a_log_start_offset_is_not_durable_in_a_directory_that_has_failed_meanwhile() {
    sim::run(1, async |host| {
        let running = start_on(&host).await;
        Client::connect(&host, &running).create_topic("t", 1).await;
        let broker = running.broker();
        let partitions =
            [broker.topics.load().by_name("t").unwrap().replica(PartitionIndex(0)).ok().unwrap()];
        assert_eq!(broker.dirs.checkpoint_log_starts(&partitions), [true]);

        partitions[0].dir().fail(&klamm_log::LogError::Poisoned { path: "/a".into(), reason: String::new() });
        assert_eq!(broker.dirs.checkpoint_log_starts(&partitions), [false]);
    });
}

#[test]
fn a_throttled_move_notices_a_new_rate() {
    sim::run(1, |host| async move {
        let running = start_on(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        for _ in 0..2 {
            assert!(produce(&mut client, &"x".repeat(900_000)).await);
        }

        let rate = "replica.alter.log.dirs.io.max.bytes.per.second";
        alter(&mut client, BROKER_RESOURCE, "1", rate, "1").await;
        assert_eq!(request_move(&mut client, 0, "/b").await, 0);
        wait_ms(&host, 3_000).await;
        assert_eq!(replica_dirs(&mut client).await.len(), 2);

        alter(&mut client, BROKER_RESOURCE, "1", rate, "100000000").await;
        wait_ms(&host, 2_000).await;
        assert_eq!(replica_dirs(&mut client).await, [("/b".to_owned(), false)]);
    });
}

#[test]
fn a_replica_is_created_in_the_directory_that_was_requested_for_it() {
    sim::run(1, |host| async move {
        let running = start_with(&host, &["log.dirs=/a,./b".to_owned()]).await.unwrap();
        let mut client = Client::connect(&host, &running);
        let absolute = std::path::absolute("b").unwrap();
        let error = request_move(&mut client, 0, absolute.to_str().unwrap()).await;
        assert_eq!(ErrorCode::of(error), ErrorCode::UnknownTopicOrPartition);

        client.create_topic("t", 1).await;
        assert_eq!(replica_dirs(&mut client).await, [("./b".to_owned(), false)]);
    });
}
