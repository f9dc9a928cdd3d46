//! Tests that readers see the chains of segments, and that a kill loses no acknowledged record although it loses them.

use std::path::Path;

use klamm_log::disk::{Disk, DiskOperation, Fault};
use klamm_storage::partition::Partition;

use super::codes::TOPIC_RESOURCE;
use super::moves::{all_values, request_move, start_on, wait_ms};
use super::recreated_topics::delete_topic;
use super::retention::alter;
use super::*;

const SEGMENT: &str = "t-0/00000000000000000000.log";

/// Produces until the directory has a journal, and then once more with `last_acks`. Returns the acknowledged values.
/// The key of each is its last digit.
async fn produce_many(host: &SimHost, running: &RunningBroker, last_acks: i16) -> Vec<String> {
    let mut client = Client::connect(host, running);
    client.create_topic("t", 1).await;
    let values = Vec::from_iter((0..=60).map(|number| number.to_string()));
    for value in &values {
        host.sleep_until(host.mono().plus_ms(10)).await;
        let acks = if value == "60" { last_acks } else { -1 };
        let mut builder = BatchBuilder::new();
        builder.push(
            sim::WALL_START_MS,
            Some(&value.as_bytes()[value.len() - 1..]),
            Some(value.as_bytes()),
            &[],
        );
        let request = ProduceRequest { acks, ..produce_request("t", 0, builder.build()) };
        assert_eq!(client.call(&request, 9).await.responses[0].partition_responses[0].error_code, 0);
    }
    values
}

fn is_last_value_in_file(disk: &MemoryDisk, dir: &str) -> bool {
    disk.read_file(&Path::new(dir).join(SEGMENT), u64::MAX).unwrap().ends_with(b"60\0")
}

/// Returns the broker's replica of `t-0`.
pub(super) fn replica(broker: &Broker) -> Arc<Partition> {
    broker.topics.load().by_name("t").unwrap().replica(PartitionIndex(0)).unwrap()
}

/// Returns whether the file of the active segment of `t-0` lacks the last batch.
pub(super) fn has_chain(broker: &Broker) -> bool {
    let active = replica(broker).view.load().1.active().clone();
    broker.host.disk().metadata(active.file().path()).unwrap().len_bytes < u64::from(active.size_bytes())
}

#[test]
fn one_fetch_returns_the_records_of_the_file_and_of_the_chain() {
    sim::run(1, |host| async move {
        let running = start(&host).await;
        let acknowledged = produce_many(&host, &running, -1).await;
        assert!(has_chain(running.broker()));

        let mut client = Client::connect(&host, &running);
        for offset in [0, 20, 60] {
            let response = client.call(&fetch_request("t", 0, offset, 0), 11).await;
            assert_eq!(values(&response), acknowledged[offset as usize..]);
        }
        assert!(has_chain(running.broker()));
    });
}

#[test]
fn compaction_keeps_the_latest_values_from_a_chain() {
    sim::run(1, |host| async move {
        let settings = ["log.cleanup.policy=compact", "log.cleaner.backoff.ms=50"].map(str::to_owned);
        let running = start_with(&host, &settings).await.unwrap();
        let acknowledged = produce_many(&host, &running, -1).await;
        assert!(has_chain(running.broker()));

        // This makes the cleaner roll the segment.
        let mut client = Client::connect(&host, &running);
        alter(&mut client, TOPIC_RESOURCE, "t", "max.compaction.lag.ms", "1").await;
        while replica(running.broker()).view.load().1.len() == 1 {
            assert!(has_chain(running.broker()), "the roll should come before the checkpoint");
            wait_ms(&host, 1).await;
        }

        wait_ms(&host, 200).await;
        assert_eq!(values(&client.call(&fetch_request("t", 0, 0, 0), 11).await), acknowledged[51..]);
    });
}

#[test]
fn a_move_to_another_directory_copies_the_chain() {
    let disk = Arc::new(MemoryDisk::default());
    let run_disk = disk.clone();
    let (acknowledged, _) = sim::run_on(1, disk.clone(), |host| async move {
        let running = start_on(&host).await;
        let acknowledged = produce_many(&host, &running, -1).await;
        assert!(has_chain(running.broker()));

        drop(run_disk.take_journal());
        let to = if run_disk.exists(Path::new("/a/t-0")).unwrap() { "/b" } else { "/a" };
        let mut client = Client::connect(&host, &running);
        assert_eq!(request_move(&mut client, 0, to).await, 0);
        wait_ms(&host, 200).await;
        assert!(is_last_value_in_file(&run_disk, to));
        assert_eq!(all_values(&mut client).await, acknowledged);

        let first_write = run_disk.take_journal().into_iter().find_map(|operation| match operation {
            DiskOperation::Write { path, len_bytes, .. }
                if path.to_string_lossy().contains("/t-0") && path.extension() == Some("log".as_ref()) =>
            {
                Some((path.starts_with(to), len_bytes))
            }
            _ => None,
        });
        let size_bytes = replica(running.broker()).view.size_bytes();
        assert_eq!(first_write, Some((true, size_bytes)), "the copy should be complete before the source");
        acknowledged
    });

    sim::run_on(2, disk, |host| async move {
        let running = start_on(&host).await;
        assert_eq!(all_values(&mut Client::connect(&host, &running)).await, acknowledged);
    });
}

#[test]
fn a_change_to_page_cache_durability_shows_no_record_that_a_kill_would_lose() {
    let disk = Arc::new(MemoryDisk::default());
    let (moments, _) = sim::run_on(1, disk.clone(), |host| async move {
        let running = start(&host).await;
        produce_many(&host, &running, -1).await;

        // While the journal flushes the first record, the second one is only in the chain.
        disk.set_slow(klamm_log::JOURNAL, 2_000);
        let mut producer = Client::connect(&host, &running);
        for value in ["journaled", "chained"] {
            producer.send(&produce_request("t", 0, batch(&[value])), 9).await;
            wait_ms(&host, 20).await;
        }
        assert!(has_chain(running.broker()));
        assert_eq!(replica(running.broker()).view.limits().end.offset.0, 63);

        // A fork is the disk that a kill would leave.
        let mut client = Client::connect(&host, &running);
        let mut moments = vec![(all_values(&mut client).await, disk.fork())];
        alter(&mut client, TOPIC_RESOURCE, "t", "klamm.durability", "page_cache").await;
        for pause_ms in [0, 50, 1_000, 10_000] {
            wait_ms(&host, pause_ms).await;
            moments.push((all_values(&mut client).await, disk.fork()));
        }
        moments
    });
    assert_eq!(moments.last().unwrap().0.len(), 63, "every record should become visible");

    for (moment, (seen, disk)) in moments.into_iter().enumerate() {
        let (survivors, _) = sim::run_on(2, Arc::new(disk), |host| async move {
            let running = start(&host).await;
            all_values(&mut Client::connect(&host, &running)).await
        });
        assert!(moment > 0 || survivors.len() < 63, "a kill before the change should lose the chain");
        assert!(
            survivors.starts_with(&seen),
            "at moment {moment}, a consumer saw {:?}, but a kill leaves only {:?}",
            seen.last(),
            survivors.last()
        );
    }
}

#[test]
fn a_kill_loses_nothing_that_was_acknowledged_with_any_durability() {
    for (durability, acks, has_chain) in
        [("flushed", -1, true), ("flushed", 1, false), ("page_cache", -1, false)]
    {
        let disk = Arc::new(MemoryDisk::default());
        let (acknowledged, _) = sim::run_on(1, disk.clone(), |host| async move {
            let running = start_with(&host, &[format!("klamm.durability={durability}")]).await.unwrap();
            produce_many(&host, &running, acks).await
        });
        assert_eq!(is_last_value_in_file(&disk, "/data"), !has_chain, "{durability} with acks={acks}");

        sim::run_on(2, disk, |host| async move {
            let running = start(&host).await;
            assert_eq!(all_values(&mut Client::connect(&host, &running)).await, acknowledged);
        });
    }
}

#[test]
fn a_capped_directory_has_no_chains() {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk.clone(), |host| async move {
        let running = start_with(&host, &["klamm.disk.max.bytes=1073741824".to_owned()]).await.unwrap();
        produce_many(&host, &running, -1).await
    });
    assert!(is_last_value_in_file(&disk, "/data"));
}

#[test]
fn a_partition_that_was_moved_by_hand_after_a_kill_gets_its_chain_back() {
    let disk = Arc::new(MemoryDisk::default());
    let (acknowledged, _) = sim::run_on(1, disk.clone(), |host| async move {
        let running = start_on(&host).await;
        produce_many(&host, &running, -1).await
    });
    let (from, to) = if disk.exists(Path::new("/a/t-0")).unwrap() { ("/a", "/b") } else { ("/b", "/a") };
    assert!(!is_last_value_in_file(&disk, from));
    disk.rename(&Path::new(from).join("t-0"), &Path::new(to).join("t-0")).unwrap();

    sim::run_on(2, disk, |host| async move {
        let running = start_on(&host).await;
        assert_eq!(all_values(&mut Client::connect(&host, &running)).await, acknowledged);
    });
}

#[test]
fn the_journal_keeps_a_chain_that_the_disk_rejects() {
    let disk = Arc::new(MemoryDisk::default());
    let run_disk = disk.clone();
    let (acknowledged, _) = sim::run_on(1, disk.clone(), |host| async move {
        let running = start(&host).await;
        let acknowledged = produce_many(&host, &running, -1).await;
        run_disk.inject_at(SEGMENT, 0, Fault::Write(std::io::ErrorKind::Other));
        host.sleep_until(host.mono().plus_ms(5_000)).await;
        assert!(running.broker().dirs.states().all(|dir| dir.is_offline()));
        acknowledged
    });
    assert!(!is_last_value_in_file(&disk, "/data"));

    sim::run_on(2, disk, |host| async move {
        let running = start(&host).await;
        assert_eq!(all_values(&mut Client::connect(&host, &running)).await, acknowledged);
    });
}

#[test]
fn a_disk_that_fills_up_at_once_takes_the_acknowledged_records_and_stays_online() {
    for is_killed in [false, true] {
        let disk = Arc::new(MemoryDisk::default());
        let run_disk = disk.clone();
        let (acknowledged, _) = sim::run_on(1, disk.clone(), |host| async move {
            let running = start(&host).await;
            let acknowledged = produce_many(&host, &running, -1).await;
            assert!(!is_last_value_in_file(&run_disk, "/data"));
            run_disk.set_capacity_bytes(Some(1 << 40));
            run_disk
                .set_capacity_bytes(Some((1 << 40) - run_disk.available_bytes(Path::new("/data")).unwrap()));
            if !is_killed {
                host.sleep_until(host.mono().plus_ms(2_000)).await;
                assert!(is_last_value_in_file(&run_disk, "/data"));
                assert!(!running.broker().dirs.states().any(|dir| dir.is_offline()));
            }
            acknowledged
        });

        sim::run_on(2, disk, |host| async move {
            let running = start(&host).await;
            assert_eq!(all_values(&mut Client::connect(&host, &running)).await, acknowledged);
        });
    }
}

#[test]
fn chains_wait_for_space_if_another_program_takes_their_reserve_too() {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk.clone(), |host| async move {
        let running = start(&host).await;
        let acknowledged = produce_many(&host, &running, -1).await;
        let mut client = Client::connect(&host, &running);
        let dir = running.broker().dirs.states().next().unwrap().clone();

        disk.set_capacity_bytes(Some(1));
        host.sleep_until(host.mono().plus_ms(5_000)).await;
        assert!(!is_last_value_in_file(&disk, "/data") && dir.is_full() && !dir.is_offline());
        assert_eq!(all_values(&mut client).await, acknowledged);

        let request = produce_request("t", 0, batch(&["later"]));
        let refused = client.call(&request, 9).await.responses[0].partition_responses[0].error_code;
        assert_eq!(refused, ErrorCode::KafkaStorageError.code());

        disk.set_capacity_bytes(None);
        host.sleep_until(host.mono().plus_ms(5_000)).await;
        assert!(is_last_value_in_file(&disk, "/data") && !dir.is_full());
        assert_eq!(client.call(&request, 9).await.responses[0].partition_responses[0].error_code, 0);
    });
}

#[test]
fn compaction_a_move_and_a_deletion_leave_a_directory_online_while_its_chains_wait_for_space() {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk.clone(), |host| async move {
        let settings = [
            "log.dirs=/a,/b",
            "metadata.log.dir=/metadata",
            "log.cleanup.policy=compact",
            "log.cleaner.backoff.ms=50",
        ];
        let running = start_with(&host, &settings.map(str::to_owned)).await.unwrap();
        let acknowledged = produce_many(&host, &running, -1).await;
        let mut client = Client::connect(&host, &running);
        let dir = replica(running.broker()).dir().clone();
        disk.set_dir_capacity_bytes(&dir.path, Some(1));

        // This makes the cleaner roll the segment.
        alter(&mut client, TOPIC_RESOURCE, "t", "max.compaction.lag.ms", "1").await;
        wait_ms(&host, 5_000).await;
        assert!(has_chain(running.broker()) && !dir.is_offline());

        let other = if dir.path == Path::new("/a") { "/b" } else { "/a" };
        assert_eq!(request_move(&mut client, 0, other).await, 0);
        wait_ms(&host, 5_000).await;
        assert!(has_chain(running.broker()) && !dir.is_offline());
        assert_eq!(all_values(&mut client).await, acknowledged);

        delete_topic(&mut client, "t").await;
        wait_ms(&host, 5_000).await;
        assert!(!dir.is_offline());
        assert_eq!(dir.chains().unwrap().used_bytes(), 0);
    });
}

#[test]
fn an_idle_node_has_no_memory_for_chains() {
    sim::run(1, |host| async move {
        let running = start(&host).await;
        produce_many(&host, &running, -1).await;
        let chains = running.broker().dirs.states().next().unwrap().chains().unwrap().clone();
        assert!(chains.memory_bytes() > 0);
        host.sleep_until(host.mono().plus_ms(4_000)).await;
        assert_eq!(chains.memory_bytes(), 0);
    });
}

#[test]
fn a_journal_of_a_later_version_stops_the_start() {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk.clone(), |host| async move {
        let running = start(&host).await;
        produce_many(&host, &running, -1).await
    });
    disk.tamper(&Path::new("/data").join(klamm_log::JOURNAL), |bytes| *bytes = b"KCJ3".repeat(64)).unwrap();

    sim::run_on(2, disk, |host| async move {
        let error = try_start(&host).await.err().expect("the start should fail");
        assert!(error.to_string().contains("has a later format"), "{error}");
    });
}
