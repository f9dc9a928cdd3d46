//! Tests that a shutdown does not wait for work that it has cancelled.

use futures_util::FutureExt as _;
use klamm_protocol::ids::PartitionIndex;

use super::*;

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
