//! Tests of the cap on disk use on a single node: what is evicted, what never is, and what survives a power cut.
//!
//! The smallest cap is 64 MiB. To write less than that, the tests fill most of it with a file of their own.

use std::path::Path;

use klamm_log::disk::OpenMode;
use klamm_protocol::messages::delete_topics::DeleteTopicsRequest;
use klamm_protocol::messages::describe_log_dirs::DescribeLogDirsRequest;

use super::codes::{BROKER_RESOURCE, TOPIC_RESOURCE};
use super::groups::{commit, find_coordinator};
use super::metrics::sample;
use super::retention::{alter, sleep_ms};
use super::transactional_client::{TransactionVersion, TransactionalClient, small_internal_topics};
use super::*;

pub(super) const CAP_BYTES: u64 = 64 << 20;
pub(super) const CAP: &str = "klamm.disk.max.bytes=67108864";
pub(super) const NO_MIN_RETENTION: &str = "klamm.disk.min.retention.ms=0";
/// This leaves 8 MiB for records. Only a simulated disk with a capacity has a reserve file, which counts too.
const BALLAST_BYTES: u64 = 56 << 20;
const VALUE_BYTES: usize = 256 << 10;
/// The number of records that exceed the space below the cap.
pub(super) const RECORDS_TO_FILL: i64 = 34;
const STORAGE_ERROR: i16 = 56;

pub(super) fn add_ballast(disk: &dyn Disk, dir: &str) {
    let file = disk.open(&Path::new(dir).join("ballast"), OpenMode::Create).expect("the directory exists");
    let reserve_bytes =
        disk.metadata(&Path::new(dir).join("klamm-reserve")).map_or(0, |metadata| metadata.len_bytes);
    file.set_len(BALLAST_BYTES - reserve_bytes).expect("the disk has space");
    file.sync_all().expect("the disk works");
}

/// Returns a large value that starts with its number.
pub(super) fn value(number: i64) -> String {
    format!("{number:08}") + &"x".repeat(VALUE_BYTES)
}

struct Node {
    host: SimHost,
    running: RunningBroker,
    client: Client,
}

impl Node {
    async fn start(host: SimHost, settings: &[&str]) -> Self {
        let mut overrides = small_internal_topics();
        overrides.extend(settings.iter().map(|setting| (*setting).to_owned()));
        let running = start_with(&host, &overrides).await.expect("the broker should start");
        Self { client: Client::connect(&host, &running), host, running }
    }

    /// Starts a node with the topic `t` and 8 MiB below its cap.
    async fn start_nearly_full(host: SimHost, settings: &[&str]) -> Self {
        let mut node = Self::start(host, &[&[CAP], settings].concat()).await;
        add_ballast(&*node.host.disk(), "/data");
        node.client.create_topic("t", 1).await;
        sleep_ms(&node.host, 1_100).await;
        node
    }

    async fn produce(&mut self, topic: &str, partition: i32, number: i64) -> i16 {
        let mut builder = BatchBuilder::new();
        let key = number.to_string();
        builder.push(self.host.wall().0, Some(key.as_bytes()), Some(value(number).as_bytes()), &[]);
        let response = self.client.call(&produce_request(topic, partition, builder.build()), 9).await;
        response.responses[0].partition_responses[0].error_code
    }

    async fn produce_all(&mut self, topic: &str, count: i64) {
        for number in 0..count {
            assert_eq!(self.produce(topic, 0, number).await, 0, "record {number} of {topic}");
        }
    }

    async fn produce_until_rejected(&mut self, topic: &str) {
        for number in 0..2 * RECORDS_TO_FILL {
            match self.produce(topic, 0, number).await {
                0 => sleep_ms(&self.host, 100).await,
                error => return assert_eq!(error, STORAGE_ERROR),
            }
        }
        panic!("{topic} should have been rejected");
    }

    /// Returns the log start offset and the log end offset of the topic's first partition.
    fn offsets(&self, topic: &str) -> (i64, i64) {
        let topics = self.running.broker().topics.load();
        let partition = topics.by_name(topic).unwrap().replica(PartitionIndex(0)).unwrap();
        let limits = partition.view.limits();
        (limits.log_start.0, limits.end.offset.0)
    }

    /// Checks that the topic holds the record with each number from its start offset to its end offset.
    async fn assert_readable(&mut self, topic: &str) {
        let (mut offset, end) = self.offsets(topic);
        while offset < end {
            let mut request = fetch_request(topic, 0, offset, 0);
            request.topics[0].partitions[0].partition_max_bytes = 1;
            let fetched = values(&self.client.call(&request, 11).await);
            assert!(fetched == [value(offset)], "offset {offset} of {topic}");
            offset += 1;
        }
    }

    fn metric(&self, series: &str) -> Option<u64> {
        sample(self.running.broker(), series)
    }
}

#[test]
#[ignore = "slow"]
fn a_runaway_producer_loses_only_its_own_records_and_stays_within_the_cap() {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk.clone(), async |host| {
        let mut node = Node::start_nearly_full(host, &[NO_MIN_RETENTION]).await;
        node.client.create_topic("quiet", 1).await;
        node.produce_all("quiet", 6).await;
        for number in 0..3 * RECORDS_TO_FILL {
            assert_eq!(node.produce("t", 0, number).await, 0);
            assert!(disk.used_bytes() <= CAP_BYTES / 100 * 105, "{} bytes", disk.used_bytes());
        }
        sleep_ms(&node.host, 2_000).await;
        assert!((CAP_BYTES / 100 * 92..=CAP_BYTES).contains(&disk.used_bytes()), "{}", disk.used_bytes());
        assert_eq!(node.offsets("quiet"), (0, 6));
        node.assert_readable("t").await;

        let evicted_bytes = node.metric(r#"topic_evicted_bytes_total{topic="t"}"#).unwrap();
        assert_eq!(evicted_bytes / VALUE_BYTES as u64, node.offsets("t").0 as u64);
        assert_eq!(node.metric(r#"topic_evicted_bytes_total{topic="quiet"}"#), Some(0));
        let dir = node
            .client
            .call(&DescribeLogDirsRequest { topics: None, ..Default::default() }, 5)
            .await
            .results
            .remove(0);
        assert_eq!(dir.total_bytes as u64, CAP_BYTES);
        assert!((dir.usable_bytes as u64).abs_diff(CAP_BYTES - disk.used_bytes()) < 64 << 10, "{dir:?}");
    });
}

#[test]
#[ignore = "slow"]
fn records_are_evicted_even_if_all_of_them_are_in_active_segments() {
    sim::run(1, async |host| {
        let mut node = Node::start_nearly_full(host, &["klamm.disk.min.retention.ms=60000"]).await;
        node.client.create_topic("wide", 12).await;
        // Each partition gets a record every 48 seconds, so no active segment ever becomes a minute old.
        for number in 0..60 {
            assert_eq!(node.produce("wide", number % 12, number.into()).await, 0, "record {number}");
            sleep_ms(&node.host, 4_000).await;
        }
        assert!(node.offsets("wide").0 > 0);
    });
}

#[test]
#[ignore = "slow"]
fn protected_topics_lose_nothing_and_only_producers_are_rejected() {
    sim::run(1, async |host| {
        let mut node =
            Node::start_nearly_full(host, &[NO_MIN_RETENTION, "klamm.disk.keep.topics=a,t.*"]).await;
        assert_eq!(find_coordinator(&mut node.client, "g").await, (0, 1));
        for (topic, name, value) in
            [("compacted", "cleanup.policy", "compact,delete"), ("forever", "retention.ms", "-1")]
        {
            node.client.create_topic(topic, 1).await;
            alter(&mut node.client, TOPIC_RESOURCE, topic, name, value).await;
            node.produce_all(topic, 10).await;
        }
        node.produce_until_rejected("t").await;
        sleep_ms(&node.host, 5_000).await;
        assert_eq!(node.produce("forever", 0, 10).await, STORAGE_ERROR);
        assert_eq!(commit(&mut node.client, "g", 5).await, 0);
        for topic in ["t", "compacted", "forever"] {
            assert_eq!(node.offsets(topic).0, 0, "{topic}");
            node.assert_readable(topic).await;
        }
        assert_eq!(node.metric(r#"log_directory_cap_rejected_batches_total{directory="/data"}"#), Some(2));

        alter(&mut node.client, BROKER_RESOURCE, "", "klamm.disk.keep.topics", "a").await;
        sleep_ms(&node.host, 2_000).await;
        assert_eq!(node.produce("forever", 0, 10).await, 0);
        assert!(node.offsets("t").0 > 0);
        assert_eq!((node.offsets("compacted").0, node.offsets("forever").0), (0, 0));
    });
}

#[test]
#[ignore = "slow"]
fn a_burst_is_rejected_until_its_records_are_old_enough_and_older_topics_are_spared() {
    sim::run(1, async |host| {
        let mut node = Node::start_nearly_full(host, &[]).await;
        node.client.create_topic("quiet", 1).await;
        node.produce_all("quiet", 6).await;
        sleep_ms(&node.host, 700_000).await;
        node.client = Client::connect(&node.host, &node.running);
        node.produce_until_rejected("t").await;
        sleep_ms(&node.host, 590_000).await;
        assert_eq!((node.produce("t", 0, 0).await, node.offsets("t").0), (STORAGE_ERROR, 0));
        sleep_ms(&node.host, 15_000).await;
        assert_eq!(node.produce("t", 0, 0).await, 0);
        assert!(node.offsets("t").0 > 0);
        assert_eq!(node.offsets("quiet"), (0, 6));
    });
}

#[test]
#[ignore = "slow"]
fn an_open_transaction_keeps_its_records_and_can_still_be_committed() {
    sim::run(1, async |host| {
        let mut node = Node::start_nearly_full(host, &[NO_MIN_RETENTION]).await;
        node.produce_all("t", 6).await;
        let mut producer =
            TransactionalClient::begin(&node.host, &node.running, "x", TransactionVersion::V1).await;
        assert_eq!(producer.add("t", 0).await, 0);
        assert_eq!(producer.write("t", 0, &["open"]).await, 0);
        node.produce_until_rejected("t").await;
        sleep_ms(&node.host, 3_000).await;
        assert_eq!(node.offsets("t").0, 4, "only the segment before the transaction may go");
        producer.end(true).await;
        sleep_ms(&node.host, 3_000).await;
        assert_eq!(node.produce("t", 0, 0).await, 0);
        assert!(node.offsets("t").0 > 6);
    });
}

#[test]
#[ignore = "slow"]
fn expired_records_and_deleted_topics_are_removed_before_anything_is_evicted() {
    for is_deleted in [true, false] {
        sim::run(1, async |host| {
            let mut node = Node::start_nearly_full(host, &[NO_MIN_RETENTION]).await;
            node.client.create_topic("old", 1).await;
            node.produce_all("old", 14).await;
            if is_deleted {
                let request = DeleteTopicsRequest { topic_names: vec!["old".into()], ..Default::default() };
                assert_eq!(node.client.call(&request, 5).await.responses[0].error_code, 0);
            } else {
                alter(&mut node.client, TOPIC_RESOURCE, "old", "retention.ms", "1").await;
            }
            node.produce_all("t", 28).await;
            sleep_ms(&node.host, 3_000).await;
            assert_eq!(node.offsets("t"), (0, 28), "deleted: {is_deleted}");
            assert!(node.metric(r#"log_directory_cap_used_bytes{directory="/data"}"#).unwrap() <= CAP_BYTES);
        });
    }
}

#[test]
#[ignore = "slow"]
fn the_cap_is_off_by_default_and_can_be_set_and_removed_at_run_time() {
    let disk = Arc::new(MemoryDisk::default());
    disk.set_capacity_bytes(Some(CAP_BYTES * 10));
    sim::run_on(1, disk, async |host| {
        let mut node = Node::start(host, &[NO_MIN_RETENTION]).await;
        add_ballast(&*node.host.disk(), "/data");
        node.client.create_topic("t", 1).await;
        node.produce_all("t", RECORDS_TO_FILL).await;

        let config = AlterableConfig {
            name: "klamm.disk.max.bytes".into(),
            value: Some("1000".into()),
            ..Default::default()
        };
        let resource = AlterConfigsResource {
            resource_type: BROKER_RESOURCE,
            resource_name: "".into(),
            configs: vec![config],
        };
        let request = IncrementalAlterConfigsRequest { resources: vec![resource], ..Default::default() };
        assert_eq!(
            node.client.call(&request, 1).await.responses[0].error_message.as_deref(),
            Some(
                "Invalid value 1000 for configuration klamm.disk.max.bytes: use at least 67108864 (64 MiB), or -1 \
                 for no cap"
            )
        );
        sleep_ms(&node.host, 3_000).await;
        assert_eq!(node.offsets("t").0, 0);

        alter(&mut node.client, BROKER_RESOURCE, "", "klamm.disk.max.percent", "10").await;
        sleep_ms(&node.host, 2_000).await;
        assert_eq!(node.offsets("t").0, RECORDS_TO_FILL, "the only segment should be evicted");
        alter(&mut node.client, BROKER_RESOURCE, "1", "klamm.disk.max.percent", "-1").await;
        sleep_ms(&node.host, 2_000).await;
        node.produce_all("t", RECORDS_TO_FILL).await;
        sleep_ms(&node.host, 2_000).await;
        assert_eq!(node.offsets("t").0, RECORDS_TO_FILL);
    });
}

#[test]
fn a_partition_is_not_moved_to_a_directory_where_it_would_cause_an_eviction() {
    sim::run(1, async |host| {
        let mut node = Node::start(host, &[CAP, "log.dirs=/a,/b"]).await;
        add_ballast(&*node.host.disk(), "/b");
        node.client.create_topic("t", 1).await;
        node.produce_all("t", 10).await;
        sleep_ms(&node.host, 11_000).await;
        assert_eq!(moves::request_move(&mut node.client, 0, "/b").await, 0);
        sleep_ms(&node.host, 3_000).await;
        assert!(node.host.disk().exists(Path::new("/a/t-0")).unwrap());

        node.host.disk().remove_file(Path::new("/b/ballast")).unwrap();
        sleep_ms(&node.host, 11_000).await;
        assert_eq!(moves::request_move(&mut node.client, 0, "/b").await, 0);
        sleep_ms(&node.host, 3_000).await;
        assert!(node.host.disk().exists(Path::new("/b/t-0")).unwrap());
    });
}

#[test]
#[ignore = "slow"]
fn a_power_cut_during_an_eviction_loses_nothing_but_the_oldest_records() {
    const RECORD_COUNT: i64 = 20;
    let settings = [CAP, NO_MIN_RETENTION, "klamm.disk.keep.topics=t,kept"];
    let filled = Arc::new(MemoryDisk::default());
    sim::run_on(1, filled.clone(), async |host| {
        let mut node = Node::start(host, &settings).await;
        for (topic, count) in [("t", RECORD_COUNT), ("kept", 1)] {
            node.client.create_topic(topic, 1).await;
            node.produce_all(topic, count).await;
        }
        assert!(node.running.stop().await);
    });

    let ballast = filled.open(Path::new("/data/ballast"), OpenMode::Create).unwrap();
    ballast.set_len(BALLAST_BYTES + (3 << 20)).unwrap();
    ballast.sync_all().unwrap();

    // Returns the disk, its number of steps, and the log start offset that the node reached.
    let evict = |cut_after: Option<u64>| {
        let disk = Arc::new(filled.fork());
        let ((steps, log_start), _) = sim::run_on(2, disk.clone(), async |host| {
            let mut node = Node::start(host, &settings).await;
            alter(&mut node.client, BROKER_RESOURCE, "", "klamm.disk.keep.topics", "kept").await;
            let steps_before = disk.steps_done();
            if let Some(steps) = cut_after {
                disk.cut_power_after(steps);
            }
            sleep_ms(&node.host, 1_500).await;
            let log_start = if disk.is_off() { 0 } else { node.offsets("t").0 };
            (disk.steps_done() - steps_before, log_start)
        });
        (disk, steps, log_start)
    };

    let (_, steps, evicted_to) = evict(None);
    assert!(steps > 20 && (1..RECORD_COUNT).contains(&evicted_to), "{steps} steps to offset {evicted_to}");

    let mut starts = std::collections::BTreeSet::new();
    // The first steps checkpoint the log start offset and rename the first segment. The others repeat themselves.
    for cut in (0..steps).filter(|cut| *cut < 16 || cut % 4 == 0) {
        let recovered = Arc::new(evict(Some(cut)).0.after_power_cut(cut));
        sim::run_on(3, recovered, async |host| {
            let mut node = Node::start(host, &[]).await;
            let (start, end) = node.offsets("t");
            assert!(start <= evicted_to && end == RECORD_COUNT, "cut {cut}: {start}..{end}");
            assert_eq!(node.offsets("kept"), (0, 1));
            node.assert_readable("t").await;
            assert_eq!(node.produce("t", 0, end).await, 0);
            starts.insert(start);
        });
    }
    assert!(starts.contains(&0) && starts.contains(&evicted_to), "{starts:?}");
}
