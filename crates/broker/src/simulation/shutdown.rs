//! Tests that a shutdown is clean at any moment, and does not wait for work that it has cancelled.

use std::path::Path;

use futures_util::FutureExt as _;
use klamm_protocol::ids::PartitionIndex;

use super::moves::{all_values, produce, request_move, start_on, wait_ms};
use super::*;

/// Stops the broker, and checks that nothing touches its directories afterwards.
async fn stop_and_check(host: &SimHost, running: RunningBroker, disk: &MemoryDisk, moment: u64) {
    let dirs = running.broker().dirs.clone();
    let started_at = host.mono();
    assert!(running.stop().await, "moment {moment}");
    assert!(host.mono().since_ms(started_at) < 3_000, "moment {moment}");

    drop(disk.take_journal());
    wait_ms(host, 15_000).await;
    assert_eq!(dirs.offline(), [], "moment {moment}");
    assert_eq!(disk.take_journal(), [], "moment {moment}");
    for dir in dirs.states() {
        assert!(disk.exists(&dir.path.join(".kafka_cleanshutdown")).unwrap(), "moment {moment}");
    }
}

#[test]
fn a_stop_while_the_journal_is_being_created_is_clean() {
    for moment in 0..20 {
        let disk = Arc::new(MemoryDisk::default());
        sim::run_interleaved(moment, disk.clone(), |host| async move {
            let running = start(&host).await;
            let mut clients = Vec::from_iter((0..4).map(|_| Client::connect(&host, &running)));
            clients[0].create_topic("t", 4).await;
            disk.set_slow("journal", 200);

            // A round with several partitions requests the journal.
            let has_begun = || {
                let entries = disk.list_dir(Path::new("/data")).unwrap();
                entries.iter().any(|entry| entry.name.contains("journal"))
            };
            while !has_begun() {
                let produces = clients.iter_mut().zip(0..).map(async |(client, partition)| {
                    client.call(&produce_request("t", partition, batch(&["value"])), 9).await
                });
                futures_util::future::join_all(produces).await;
            }
            drop(clients);
            wait_ms(&host, moment * 10).await;
            stop_and_check(&host, running, &disk, moment).await;
        });
    }
}

#[test]
fn a_stop_at_any_moment_of_a_move_is_clean() {
    for moment in 0..60 {
        let disk = Arc::new(MemoryDisk::default());
        let first_disk = disk.clone();
        sim::run_interleaved(moment, disk.clone(), |host| async move {
            let running = start_on(&host).await;
            let mut client = Client::connect(&host, &running);
            client.create_topic("t", 1).await;
            assert!(produce(&mut client, "value").await);
            first_disk.set_slow("t-0", 5);

            assert_eq!(request_move(&mut client, 0, "/b").await, 0);
            drop(client);
            wait_ms(&host, moment * 3).await;
            stop_and_check(&host, running, &first_disk, moment).await;
        });

        disk.set_slow("t-0", 0);
        sim::run_on(moment, disk, |host| async move {
            let running = start_on(&host).await;
            wait_ms(&host, 1_000).await;
            assert_eq!(all_values(&mut Client::connect(&host, &running)).await, ["value"], "moment {moment}");
            assert!(running.broker().conditions().is_empty(), "moment {moment}");
        });
    }
}

/// A shutdown cancels a follower's fetcher in this way while the fetcher truncates its log.
#[test]
fn a_broker_stops_after_a_blocking_job_on_a_log_was_cancelled() {
    sim::run(1, |host| async move {
        let running = start(&host).await;
        Client::connect(&host, &running).create_topic("t", 1).await;
        let partition =
            running.broker().topics.load().by_name("t").unwrap().partition(PartitionIndex(0)).unwrap();
        assert_eq!(partition.with_log_blocking(&host, |_| ()).now_or_never(), None);
        tokio::select! { biased;
            is_clean = running.stop() => assert!(is_clean),
            () = host.sleep_until(host.mono().plus_ms(60_000)) => panic!("the broker did not stop"),
        }
    });
}
