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
async fn commit_together(
    host: &SimHost,
    running: &Running<SimHost>,
    disk: &MemoryDisk,
    cut_after: Option<u64>,
) -> (Acknowledged, u64) {
    let mut clients: Vec<_> = (0..PARTITIONS).map(|_| Client::connect(host, running)).collect();
    clients[0].create_topic("t", PARTITIONS).await;
    let mut acknowledged = vec![Vec::new(); PARTITIONS as usize];
    let mut began = 0;
    for round in 0..ROUNDS {
        if round == 2 {
            // The journal exists after the first two rounds.
            began = disk.steps_done();
            if let Some(steps) = cut_after {
                disk.cut_power_after(steps);
            }
        }
        let value = round.to_string();
        let asked = clients.iter_mut().zip(0..).map(|(client, partition)| {
            let request = produce_request("t", partition, batch(&[&value]));
            async move { client.call(&request, 9).await.responses[0].partition_responses[0].error_code == 0 }
        });
        for (of_partition, is_durable) in acknowledged.iter_mut().zip(join_all(asked).await) {
            if is_durable {
                of_partition.push(value.clone());
            }
        }
        if disk.is_off() {
            break;
        }
        if round % 5 == 1 {
            host.sleep_until(host.mono().plus_ms(1_100)).await;
        }
    }
    (acknowledged, disk.steps_done() - began)
}

async fn started(host: SimHost, disk: Arc<MemoryDisk>, cut_after: Option<u64>) -> (Acknowledged, u64) {
    let running = start(&host).await;
    commit_together(&host, &running, &disk, cut_after).await
}

#[test]
fn power_cut_at_any_step_loses_no_record_that_was_only_in_the_journal() {
    let disk = Arc::new(MemoryDisk::default());
    let of_run = disk.clone();
    let ((_, steps), _) = sim::run_on(1, disk.clone(), |host| started(host, of_run, None));
    let is_copy = |operation: &DiskOperation| {
        matches!(operation, DiskOperation::Write { path, len_bytes: ..5_000, .. }
            if path == Path::new("/data/klamm-commit-journal"))
    };
    let copies = disk.take_journal().iter().filter(|operation| is_copy(operation)).count();
    assert!(copies >= ROUNDS / 2, "only {copies} rounds were written to the journal");
    for cut in 0..steps {
        let disk = Arc::new(MemoryDisk::default());
        let of_run = disk.clone();
        let ((acknowledged, _), _) = sim::run_on(1, disk.clone(), |host| started(host, of_run, Some(cut)));
        let found = Arc::new(disk.after_power_cut(cut));
        sim::run_on(2, found, |host| async move {
            let running = start(&host).await;
            let mut client = Client::connect(&host, &running);
            for (partition, acknowledged) in (0..).zip(acknowledged) {
                let found = values(&client.call(&fetch_request("t", partition, 0, 0), 11).await);
                assert!(
                    found.starts_with(&acknowledged),
                    "power cut at step {cut}: {acknowledged:?} was acknowledged, but the log has {found:?}"
                );
            }
        });
    }
}

#[test]
fn journal_is_removed_by_a_clean_stop_or_by_the_next_start_after_a_kill() {
    let journal = Path::new("/data/klamm-commit-journal");
    for is_clean in [true, false] {
        let disk = Arc::new(MemoryDisk::default());
        let of_run = disk.clone();
        sim::run_on(1, disk.clone(), |host| async move {
            let running = start(&host).await;
            commit_together(&host, &running, &of_run, None).await;
            assert!(of_run.exists(journal).expect("the disk should be powered on"));
            if is_clean {
                assert!(running.stop().await);
            }
        });
        assert_eq!(disk.exists(journal).expect("the disk should be powered on"), !is_clean);
        sim::run_on(2, disk.clone(), |host| async move { drop(start(&host).await) });
        assert!(!disk.exists(journal).expect("the disk should be powered on"));
    }
}
