//! Tests that the disk cap moves tiered records to the store before it deletes those of another topic.

use super::*;
use crate::simulation::codes::{EARLIEST, EARLIEST_LOCAL};
use crate::simulation::disk_cap::{CAP, NO_MIN_RETENTION, add_ballast, value};

impl Node {
    /// Fills most of the space below the cap with the untiered topic `plain`.
    async fn fill_plain(&mut self, disk: &MemoryDisk) {
        add_ballast(disk, "/data");
        self.configure("local.retention.bytes", "-2").await;
        self.configure("internal.segment.bytes", "1000000").await;
        self.client.create_topic("plain", 1).await;
        self.write_large("plain", 22).await;
        self.sleep(11_000).await;
    }

    /// Returns how many of the records were rejected.
    async fn write_large(&mut self, topic: &'static str, count: i64) -> usize {
        let mut rejected_count = 0;
        for number in 0..count {
            let response = self.client.call(&produce_request(topic, 0, batch(&[&value(number)])), 9).await;
            rejected_count += usize::from(response.responses[0].partition_responses[0].error_code != 0);
        }
        rejected_count
    }

    async fn has_all_plain_records(&mut self) -> bool {
        self.client.call(&fetch_request("plain", 0, 0, 0), 11).await.responses[0].partitions[0].error_code
            == 0
    }
}

#[test]
#[ignore = "slow"]
fn a_burst_waits_for_the_store_even_with_a_copy_lag() {
    let disk = MemoryDisk::default();
    run_with(&disk, &[CAP, NO_MIN_RETENTION], async |node| {
        node.fill_plain(&disk).await;
        node.configure("remote.copy.lag.ms", "3600000").await;
        node.store.set_faults(0, 30);
        assert_eq!(node.write_large("t", 60).await, 0);
        assert!(node.has_all_plain_records().await);
        assert_eq!(node.offset(EARLIEST).await, 0);
    });
}

#[test]
#[ignore = "slow"]
fn a_cap_that_is_set_during_a_restart_waits_for_the_copies_to_be_confirmed() {
    let disk = MemoryDisk::default();
    run(&disk, async |node| {
        node.fill_plain(&disk).await;
        node.write_large("t", 14).await;
        node.sleep(3_000).await;
    });

    disk.rename("/remote".as_ref(), "/unmounted".as_ref()).unwrap();
    run_with(&disk, &[CAP, NO_MIN_RETENTION], async |node| {
        node.sleep(90_000).await;
        assert_eq!(node.offset(EARLIEST_LOCAL).await, 0);

        disk.rename("/unmounted".as_ref(), "/remote".as_ref()).unwrap();
        disk.remove_file(&std::path::Path::new("/remote").join(&node.store.keys().await[1])).unwrap();
        node.sleep(10_000).await;
        assert!(node.offset(EARLIEST_LOCAL).await > 0 && node.has_all_plain_records().await);
        assert!(values(&node.client.call(&fetch_request("t", 0, 0, 500), 11).await)[0] == value(0));
    });
}

#[test]
fn copied_segments_go_long_before_the_cap_so_that_an_outage_finds_space() {
    let disk = MemoryDisk::default();
    run_with(&disk, &[CAP], async |node| {
        node.fill_plain(&disk).await;
        node.write_large("t", 4).await;
        node.sleep(4_000).await;
        assert_eq!(node.offset(EARLIEST_LOCAL).await, 3);
    });
}

#[test]
#[ignore = "slow"]
fn an_open_transaction_stops_its_own_topic_instead_of_deleting_another() {
    let disk = MemoryDisk::default();
    run_with(
        &disk,
        &[CAP, NO_MIN_RETENTION, "transaction.abort.timed.out.transaction.cleanup.interval.ms=900000"],
        async |node| {
            node.fill_plain(&disk).await;
            let mut open =
                TransactionalClient::begin(&node.host, &node.running, "open", TransactionVersion::V2).await;
            assert_eq!(open.write("t", 0, &["x"]).await, 0);
            assert!(node.write_large("t", 20).await > 0);
            assert!(node.problems().contains("rejects producers"));
            node.sleep(70_000).await;
            assert!(node.has_all_plain_records().await);
        },
    );
}
