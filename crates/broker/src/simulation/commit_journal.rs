//! Tests concurrent commits to several partitions, which go through the log directory's commit journal.

use std::path::Path;

use futures_util::future::join_all;
use klamm_log::disk::DiskOperation;

use super::*;

const PARTITIONS: i32 = 5;
const ROUNDS: usize = 16;

/// For each partition, the values that the broker acknowledged as durable.
type Acknowledged = Vec<Vec<String>>;

/// Produces to all partitions concurrently for several rounds, or until the power is cut. Pauses between some
/// rounds let the segments be flushed.
async fn produce_concurrently(
    host: &SimHost,
    running: &RunningBroker,
    disk: &MemoryDisk,
    power_cut_after: Option<u64>,
) -> (Acknowledged, u64) {
    let mut clients: Vec<_> = (0..PARTITIONS).map(|_| Client::connect(host, running)).collect();
    clients[0].create_topic("t", PARTITIONS).await;

    let mut acknowledged = vec![Vec::new(); PARTITIONS as usize];
    let mut first_step = 0;
    for round in 0..ROUNDS {
        if round == 2 {
            // The journal exists after the first two rounds.
            first_step = disk.steps_done();
            if let Some(steps) = power_cut_after {
                disk.cut_power_after(steps);
            }
        }

        let value = round.to_string();
        let produces = clients.iter_mut().zip(0..).map(|(client, partition)| {
            let request = produce_request("t", partition, batch(&[&value]));
            async move { client.call(&request, 9).await.responses[0].partition_responses[0].error_code == 0 }
        });
        for (partition_values, is_durable) in acknowledged.iter_mut().zip(join_all(produces).await) {
            if is_durable {
                partition_values.push(value.clone());
            }
        }

        if disk.is_off() {
            break;
        }
        if round % 5 == 1 {
            host.sleep_until(host.mono().plus_ms(1_100)).await;
        }
    }
    (acknowledged, disk.steps_done() - first_step)
}

async fn start_and_produce(
    host: SimHost,
    disk: Arc<MemoryDisk>,
    power_cut_after: Option<u64>,
) -> (Acknowledged, u64) {
    let running = start(&host).await;
    produce_concurrently(&host, &running, &disk, power_cut_after).await
}

#[test]
fn the_journal_of_an_idle_node_is_all_zeros_within_a_minute() {
    let disk = Arc::new(MemoryDisk::default());
    let read_disk = disk.clone();
    let is_blank = move || {
        let bytes =
            klamm_log::disk::Disk::read_file(&*read_disk, Path::new("/data/klamm-commit-journal"), u64::MAX);
        // Each half ends with a page that names its generation.
        let bytes = bytes.unwrap();
        bytes.chunks(bytes.len() / 2).flat_map(|half| &half[..half.len() - 4_096]).all(|byte| *byte == 0)
    };
    sim::run_on(1, disk.clone(), |host| async move {
        let running = start(&host).await;
        produce_concurrently(&host, &running, &disk, None).await;
        host.sleep_until(host.mono().plus_ms(5_000)).await;
        assert!(!is_blank(), "the rounds should have left bytes behind");

        host.sleep_until(host.mono().plus_ms(50_000)).await;
        assert!(is_blank());
    });
}

#[test]
#[ignore = "slow"]
fn power_cut_at_any_step_loses_no_record_that_was_only_in_the_journal() {
    let disk = Arc::new(MemoryDisk::default());
    let run_disk = disk.clone();
    let ((_, steps), _) = sim::run_on(1, disk.clone(), |host| start_and_produce(host, run_disk, None));
    let is_journal_write = |operation: &DiskOperation| {
        matches!(operation, DiskOperation::Write { path, len_bytes: ..5_000, .. }
            if path == Path::new("/data/klamm-commit-journal"))
    };
    let journal_writes = disk.take_journal().iter().filter(|operation| is_journal_write(operation)).count();
    assert!(journal_writes >= ROUNDS / 2, "only {journal_writes} rounds were written to the journal");

    for cut_step in 0..steps {
        let disk = Arc::new(MemoryDisk::default());
        let run_disk = disk.clone();
        let ((acknowledged, _), _) =
            sim::run_on(1, disk.clone(), |host| start_and_produce(host, run_disk, Some(cut_step)));

        let surviving_disk = Arc::new(disk.after_power_cut(cut_step));
        sim::run_on(2, surviving_disk, |host| async move {
            let running = start(&host).await;
            let mut client = Client::connect(&host, &running);
            for (partition, acknowledged) in (0..).zip(acknowledged) {
                let fetched = values(&client.call(&fetch_request("t", partition, 0, 0), 11).await);
                assert!(
                    fetched.starts_with(&acknowledged),
                    "power cut at step {cut_step}: {acknowledged:?} was acknowledged, but the log has {fetched:?}"
                );
            }
        });
    }
}

#[test]
fn journal_is_removed_by_a_clean_stop_or_by_the_next_start_after_a_kill() {
    let has_journal = |disk: &MemoryDisk| {
        let [has_file, has_guard] = [klamm_log::JOURNAL, klamm_log::KAFKA_GUARD]
            .map(|name| disk.exists(&Path::new("/data").join(name)).expect("the disk should be powered on"));
        assert_eq!(has_file, has_guard, "Kafka should refuse exactly the directories with a journal");
        has_file
    };
    for is_clean in [true, false] {
        let disk = Arc::new(MemoryDisk::default());
        let run_disk = disk.clone();
        sim::run_on(1, disk.clone(), |host| async move {
            let running = start(&host).await;
            produce_concurrently(&host, &running, &run_disk, None).await;
            assert!(has_journal(&run_disk));
            if is_clean {
                assert!(running.stop().await);
            }
        });
        assert_eq!(has_journal(&disk), !is_clean);
        sim::run_on(2, disk.clone(), |host| async move { drop(start(&host).await) });
        assert!(!has_journal(&disk));
    }
}

#[test]
fn one_flush_covers_the_whole_window_of_a_producer() {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk.clone(), |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        disk.set_slow("/data", 40);

        // The last window is not full.
        let count = 203;
        for number in 0..count + 5 {
            if number >= 5 {
                client.receive().await.expect("every request gets a response");
            }
            if number < count {
                host.sleep_until(host.mono().plus_ms(2)).await;
                client.send(&produce_request("t", 0, batch(&["a"])), 9).await;
            }
        }

        let flush_count: u64 = running.broker().dirs.states().map(|dir| dir.commit_stats()[0]).sum();
        assert!(flush_count <= 45, "{count} requests took {flush_count} flushes");
        assert_eq!(values(&client.call(&fetch_request("t", 0, 0, 0), 11).await).len(), count);
    });
}
