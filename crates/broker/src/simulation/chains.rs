//! Tests that a kill loses no acknowledged record, although it loses the chains of segments.

use std::path::Path;

use klamm_log::disk::{Disk, Fault};

use super::moves::{all_values, start_on};
use super::*;

const SEGMENT: &str = "t-0/00000000000000000000.log";

/// Produces until the directory has a journal, and then once more with `last_acks`. Returns the acknowledged values.
async fn produce_many(host: &SimHost, running: &RunningBroker, last_acks: i16) -> Vec<String> {
    let mut client = Client::connect(host, running);
    client.create_topic("t", 1).await;
    let values = Vec::from_iter((0..=60).map(|number| number.to_string()));
    for value in &values {
        host.sleep_until(host.mono().plus_ms(10)).await;
        let acks = if value == "60" { last_acks } else { -1 };
        let request = ProduceRequest { acks, ..produce_request("t", 0, batch(&[value])) };
        assert_eq!(client.call(&request, 9).await.responses[0].partition_responses[0].error_code, 0);
    }
    values
}

fn is_last_value_in_file(disk: &MemoryDisk, dir: &str) -> bool {
    disk.read_file(&Path::new(dir).join(SEGMENT), u64::MAX).unwrap().ends_with(b"60\0")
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
