//! Tests of tiered storage on a single node. The store is a directory on the node's own disk, so power cuts reach it.

mod cap;
mod failures;
mod operator_mistakes;

use super::chains::has_chain;
use super::codes::{
    BROKER_RESOURCE, EARLIEST, EARLIEST_LOCAL, EARLIEST_PENDING_UPLOAD, LATEST_TIERED, MAX_TIMESTAMP,
    READ_COMMITTED, TOPIC_RESOURCE,
};
use super::faulty_store::{FaultyStore, URL};
use super::share::{contents, message, set_config_request};
use super::transactional_client::{TransactionVersion, TransactionalClient, small_internal_topics};
use super::transactions::committed_values;
use super::*;
use klamm_config::StoreClient;

/// What [`contents`] shows for a control record.
pub(super) const MARKER_VALUE: &str = "\0\0\0\0\0\0";
pub(super) const BROKER_SETTINGS: [&str; 5] = [
    URL,
    "remote.log.manager.task.interval.ms=500",
    "remote.log.manager.task.retry.backoff.max.ms=1000",
    "rlmm.config.remote.log.metadata.topic.num.partitions=2",
    "log.segment.delete.delay.ms=100",
];
pub(super) const TOPIC_SETTINGS: [(&str, &str); 3] =
    [("internal.segment.bytes", "300"), ("local.retention.bytes", "1"), ("remote.storage.enable", "true")];
/// After this long, an unfinished copy counts as abandoned.
pub(super) const TWO_HOURS_MS: i64 = 7_200_000;

struct Node {
    host: SimHost,
    store: Arc<FaultyStore>,
    running: RunningBroker,
    client: Client,
}

fn run<T>(disk: &MemoryDisk, scenario: impl AsyncFnOnce(&mut Node) -> T) -> T {
    run_with(disk, &[], scenario)
}

fn run_with<T>(disk: &MemoryDisk, settings: &[&str], scenario: impl AsyncFnOnce(&mut Node) -> T) -> T {
    thread_local! {
        /// Each process of a test needs its own random IDs.
        static SEED: std::cell::Cell<u64> = const { std::cell::Cell::new(1) };
    }

    let simulation = async |host: SimHost| {
        let mut set = small_internal_topics();
        set.extend(
            BROKER_SETTINGS
                .into_iter()
                .chain(["log.dirs=/data"])
                .chain(settings.iter().copied())
                .map(str::to_owned),
        );
        let mut config = config::load(&Sources { set, ..Default::default() }, None).unwrap().config;
        let store = FaultyStore::new(&host);
        config.remote.as_mut().unwrap().client = Some(StoreClient(store.clone()));

        let running = Box::pin(Broker::start(host.to_host(), config)).await.unwrap();
        let mut node = Node { client: Client::connect(&host, &running), host, store, running };
        node.client.create_topic_if_missing("t", 2).await;
        if node.running.broker().image.load().first_tiered_topic().is_none() {
            for (key, value) in TOPIC_SETTINGS {
                node.configure(key, value).await;
            }
        }
        Box::pin(scenario(&mut node)).await
    };
    sim::run_on(SEED.replace(SEED.get() + 1), Arc::new(disk.clone()), simulation).0
}

impl Node {
    /// Lets virtual time pass.
    async fn sleep(&self, ms: u64) {
        self.host.sleep_until(self.host.mono().plus_ms(ms)).await;
    }

    async fn configure(&mut self, key: &'static str, value: &'static str) {
        let response = self.client.call(&set_config_request(TOPIC_RESOURCE, "t", key, value), 1).await;
        assert_eq!(response.responses[0].error_code, 0, "{response:?}");
    }

    /// Produces one batch for each offset, four of which fill a segment. The timestamps ascend, except that the record
    /// at offset 9 has the largest.
    async fn produce(&mut self, offsets: std::ops::Range<i64>) {
        for offset in offsets {
            let mut builder = BatchBuilder::new();
            let timestamp = sim::WALL_START_MS + if offset == 9 { 999 } else { offset % 1_000 };
            builder.push(timestamp, None, Some(offset.to_string().as_bytes()), &[]);
            assert_eq!(
                base_offset(&self.client.call(&produce_request("t", 0, builder.build()), 9).await),
                offset
            );
        }
    }

    async fn offset(&mut self, timestamp: i64) -> i64 {
        let request = message!(list_offsets::ListOffsetsRequest { replica_id = -1, topics [name = "t".into(), partitions [timestamp = timestamp]] });
        let found = self.client.call(&request, 11).await.topics.remove(0).partitions.remove(0);
        assert_eq!(found.error_code, 0);
        found.offset
    }

    /// Reads and checks the records from `offset` on. Returns where they end or jump, and with which error.
    async fn read(&mut self, mut offset: i64) -> (i64, ErrorCode) {
        loop {
            let data = self
                .client
                .call(&fetch_request("t", 0, offset, 0), 11)
                .await
                .responses
                .remove(0)
                .partitions
                .remove(0);
            let records = contents(&data.records);
            if records.is_empty() {
                return (offset, ErrorCode::of(data.error_code));
            }
            for record in records {
                if record.1 == [MARKER_VALUE] {
                    return (offset, ErrorCode::None);
                }
                assert_eq!(record, (offset, vec![offset.to_string()]));
                offset += 1;
            }
        }
    }

    /// Checks that the log has the archive's 12 records, reports the others as lost, and uses none of their offsets again.
    async fn assert_continues_after_archive(&mut self) {
        let next = 1_000_000_014;
        self.produce(next..next + 1).await;
        assert_eq!(self.read(0).await, (12, ErrorCode::None));
        assert_eq!(self.read(next).await, (next + 1, ErrorCode::None));
        assert!(self.problems().contains("klamm-lost-records-"), "{}", self.problems());
    }

    /// Returns what the health check reports.
    fn problems(&self) -> String {
        self.running
            .broker()
            .conditions()
            .into_iter()
            .filter(|condition| condition.kind.is_problem())
            .map(|condition| condition.message)
            .collect()
    }

    async fn delete_topic(&mut self) {
        let request = message!(delete_topics::DeleteTopicsRequest { timeout_ms = 4_000, topics [name = Some("t".into())] });
        assert_eq!(self.client.call(&request, 6).await.responses[0].error_code, 0);
    }

    fn metric(&self, name: &str) -> u64 {
        let prefix = format!("klamm_remote_{name}{{topic=\"t\"}} ");
        self.running
            .broker()
            .render_metrics()
            .lines()
            .find_map(|line| line.strip_prefix(&prefix)?.parse().ok())
            .unwrap()
    }
}

/// Returns a disk on which offsets 0 to 11 are only in remote storage, and 12 and 13 only in the local log.
fn tiered_disk() -> MemoryDisk {
    let disk = MemoryDisk::default();
    run(&disk, async |node| {
        assert_eq!([node.offset(LATEST_TIERED).await, node.offset(EARLIEST_PENDING_UPLOAD).await], [-1, 0]);
        node.produce(0..14).await;
        node.sleep(3_000).await;
    });
    disk
}

#[test]
fn clients_see_one_log_even_after_the_loss_of_the_epoch_file() {
    for is_file_lost in [false, true] {
        let disk = tiered_disk();
        if is_file_lost {
            disk.remove_file("/data/t-0/leader-epoch-checkpoint".as_ref()).unwrap();
        }
        run(&disk, async |node| {
            node.sleep(2_000).await;
            for from in 0..14 {
                assert_eq!(node.read(from).await, (14, ErrorCode::None));
            }

            let at = |ms| sim::WALL_START_MS + ms;
            for (query, offset) in [
                (EARLIEST, 0),
                (MAX_TIMESTAMP, 9),
                (EARLIEST_LOCAL, 12),
                (LATEST_TIERED, 11),
                (EARLIEST_PENDING_UPLOAD, 12),
                (0, 0),
                (at(6), 6),
                (at(13), 9),
                (at(1_000), -1),
            ] {
                assert_eq!(node.offset(query).await, offset, "{query}");
            }

            assert_eq!(
                ["size_bytes", "local_bytes", "copy_lag_bytes"].map(|name| node.metric(name)),
                [830, 140, 0]
            );
        });
    }
}

#[test]
fn a_segment_that_is_rolled_with_a_chain_is_archived_whole() {
    run(&MemoryDisk::default(), async |node| {
        node.configure("internal.segment.bytes", "100000").await;
        node.produce(0..60).await;
        node.configure("internal.segment.bytes", "300").await;
        assert!(has_chain(node.running.broker()));

        node.produce(60..61).await;
        node.sleep(3_000).await;
        assert_eq!(node.offset(EARLIEST_LOCAL).await, 60);
        assert_eq!(node.read(0).await, (61, ErrorCode::None));
    });
}

#[test]
fn deleted_records_do_not_count_for_the_largest_timestamp() {
    run(&MemoryDisk::default(), async |node| {
        for timestamps in [[1, 9, 5], [2, 7, 3], [4, 1, 1], [2, 2, 2]] {
            let mut builder = BatchBuilder::new();
            for timestamp in timestamps {
                builder.push(sim::WALL_START_MS + timestamp, None, Some(b"x"), &[]);
            }
            node.client.call(&produce_request("t", 0, builder.build()), 9).await;
        }
        node.sleep(3_000).await;
        assert_eq!(node.offset(EARLIEST_LOCAL).await, 9);
        for (log_start, largest) in [(1, 1), (2, 4), (4, 4), (5, 6), (7, 9), (10, 10), (12, -1)] {
            assert_eq!(super::retention::delete_records(&mut node.client, log_start).await.0, 0);
            assert_eq!(node.offset(MAX_TIMESTAMP).await, largest, "from {log_start}");
        }
    });
}

#[test]
fn aborted_records_stay_hidden_wherever_their_marker_is() {
    run(&MemoryDisk::default(), async |node| {
        let mut long =
            TransactionalClient::begin(&node.host, &node.running, "long", TransactionVersion::V2).await;
        let mut short =
            TransactionalClient::begin(&node.host, &node.running, "short", TransactionVersion::V2).await;
        for _ in 0..2 {
            assert_eq!(long.write("t", 0, &["aborted"]).await, 0);
            for value in ["committed", "aborted", "aborted", "committed"] {
                assert_eq!(short.write("t", 0, &[value]).await, 0);
                short.end(value == "committed").await;
            }
            node.sleep(100).await;
            long.end(false).await;
        }

        node.sleep(3_000).await;
        assert!(node.offset(EARLIEST_LOCAL).await > 15);

        for bytes_max in [1, 9_999] {
            let mut seen = Vec::new();
            let mut offset = 0;
            while offset < 20 {
                let request = FetchRequest {
                    isolation_level: READ_COMMITTED,
                    max_bytes: bytes_max,
                    ..fetch_request("t", 0, offset, 0)
                };
                let response = node.client.call(&request, 11).await;
                seen.extend(committed_values(&response).0);
                offset = contents(&response.responses[0].partitions[0].records).last().unwrap().0 + 1;
            }
            assert_eq!(seen, ["committed"; 4]);
        }
    });
}

#[test]
fn retention_by_time_moves_an_idle_log_to_the_store_and_then_deletes_it() {
    run(&tiered_disk(), async |node| {
        node.configure("local.retention.ms", "1000").await;
        node.configure("retention.ms", "20000").await;
        node.sleep(5_000).await;
        assert_eq!([node.offset(EARLIEST).await, node.offset(EARLIEST_LOCAL).await], [0, 14]);
        assert_eq!(node.read(0).await, (14, ErrorCode::None));
        node.sleep(20_000).await;
        assert_eq!(node.read(13).await, (13, ErrorCode::OffsetOutOfRange));
        assert_eq!(node.store.keys().await, [""; 0]);
    });
}

#[test]
fn disabling_deletes_the_remote_records_and_enabling_starts_again() {
    run(&tiered_disk(), async |node| {
        node.configure("remote.log.delete.on.disable", "true").await;
        node.configure("remote.storage.enable", "false").await;
        node.produce(14..18).await;
        node.sleep(3_000).await;
        assert_eq!(node.store.keys().await, [""; 0]);
        node.configure("remote.storage.enable", "true").await;
        node.sleep(3_000).await;
        assert_eq!([node.offset(EARLIEST).await, node.offset(EARLIEST_LOCAL).await], [12, 16]);
        assert_eq!(node.read(12).await, (18, ErrorCode::None));
    });
}

#[test]
fn a_leader_far_below_its_cap_copies_the_large_active_segments_that_a_follower_may_need_to_evict() {
    run(&MemoryDisk::default(), async |node| {
        node.configure("internal.segment.bytes", "1000000").await;
        node.configure("local.retention.bytes", "-2").await;
        let growth = message!(create_partitions::CreatePartitionsRequest { topics [name = "t".into(), count = 32, assignments = None] });
        node.client.call(&growth, 3).await;
        for (key, value) in [("klamm.disk.max.bytes", "67108864"), ("klamm.disk.min.retention.ms", "1000")] {
            node.client.call(&set_config_request(BROKER_RESOURCE, "1", key, value), 1).await;
        }
        for (partition, size_bytes) in [(0, 600_000), (1, 400_000)] {
            node.client.call(&produce_request("t", partition, batch(&[&"x".repeat(size_bytes)])), 9).await;
        }
        node.sleep(5_000).await;
        assert_eq!(node.offset(LATEST_TIERED).await, 0);
        assert_eq!(node.store.keys().await.len(), 3);
    });
}

#[test]
fn a_timestamp_in_the_future_does_not_keep_a_segment_local() {
    run(&MemoryDisk::default(), async |node| {
        node.host.set_wall_ahead_ms(-600_000);
        node.configure("local.retention.ms", "1000").await;
        node.produce(0..2).await;
        node.sleep(5_000).await;
        assert_eq!(node.offset(EARLIEST_LOCAL).await, 2);
    });
}

#[test]
fn the_first_partition_of_a_small_fetch_gets_its_remote_batch() {
    run(&tiered_disk(), async |node| {
        node.sleep(1_000).await;
        node.client.call(&produce_request("t", 1, batch(&["local"])), 9).await;
        node.read(0).await;
        let mut both = FetchRequest { max_bytes: 1, ..fetch_request("t", 0, 0, 0) };
        both.topics.extend(fetch_request("t", 1, 0, 0).topics);
        assert_eq!(values(&node.client.call(&both, 11).await), ["0"]);
    });
}

#[test]
fn a_client_cannot_create_the_metadata_topic_with_the_default_retention() {
    sim::run(1, async |host| {
        let name = "__remote_log_metadata";
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        client.call(&message!(metadata::MetadataRequest { allow_auto_topic_creation = true, topics = Some(vec![MetadataRequestTopic { name: Some(name.into()), ..Default::default() }]) }), 9).await;
        assert!(running.broker().topics.load().by_name(name).is_none());
        client.create_topic(name, 1).await;
        assert_eq!(running.broker().topics.load().by_name(name).unwrap().config.load().retention_ms, -1);
    });
}

#[test]
fn a_longest_delay_overrides_the_segment_size_and_the_copy_lag() {
    run(&MemoryDisk::default(), async |node| {
        for (key, value) in [
            ("local.retention.bytes", "-2"),
            ("remote.copy.lag.ms", "3600000"),
            ("klamm.remote.copy.max.delay.ms", "5000"),
        ] {
            node.configure(key, value).await;
        }
        node.produce(0..2).await;
        for last_copied in [-1, 1] {
            node.sleep(3_500).await;
            assert_eq!(node.offset(LATEST_TIERED).await, last_copied);
        }
    });
}

#[test]
fn a_remote_partition_advances_beside_a_local_one_although_the_cache_turns_over() {
    run(&tiered_disk(), async |node| {
        node.store.set_faults(0, 700);
        node.client.call(&produce_request("t", 1, batch(&["local"])), 9).await;
        let mut both = fetch_request("t", 0, 1, 500);
        both.topics.extend(fetch_request("t", 1, 0, 500).topics);
        for expected in [&[][..], &["1", "2", "3"]] {
            assert_eq!(values(&node.client.call(&both, 11).await), expected);
            node.sleep(60_000).await;
            *node.running.broker().remote_storage.as_ref().unwrap().cache.lock().unwrap() =
                crate::broker::remote_storage::cache::Cache::new(1 << 20);
        }
    });
}
