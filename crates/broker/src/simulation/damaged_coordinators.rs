//! Tests corruption in the coordinators' partitions.
//!
//! A single flipped bit causes no data loss, and neither does damage to a record that a later one has
//! superseded. If state is really lost, the operator must decide to load the partition without it.

use std::ops::Range;
use std::path::{Path, PathBuf};

use klamm_protocol::messages::sync_group::SyncGroupRequest;

use super::codes::BROKER_RESOURCE;
use super::conditions::problems;
use super::groups::{commit, offset_request, prepare};
use super::transactional_client::{TransactionVersion, TransactionalClient};
use super::transactions::read_committed;
use super::*;

const LOADING: i16 = 14;
/// Longer than loading a partition takes, and longer than the backoff after a failed load.
const LOAD_MS: u64 = 2_000;
const SKIP_CORRUPT: &str = "klamm.coordinator.load.skip.corrupt";

fn one_partition_each() -> Vec<String> {
    ["offsets.topic.num.partitions=1", "transaction.state.log.num.partitions=1"].map(str::to_owned).into()
}

fn first_segment_of(topic: &str) -> PathBuf {
    Path::new("/data").join(format!("{topic}-0/00000000000000000000.log"))
}

/// Returns the byte range of each batch in the log.
fn batches(disk: &MemoryDisk, log: &Path) -> Vec<Range<usize>> {
    let mut ranges = Vec::new();
    disk.tamper(log, |bytes| {
        ranges = scan_batches(bytes)
            .map_while(|entry| match entry {
                Ok(ScannedEntry::Batch(batch)) => Some(batch.range),
                _ => None,
            })
            .collect();
    })
    .expect("the log should exist");
    ranges
}

/// Returns a disk with three offset commits in separate batches: 5 for group `g`, 3 for `other`, and 7 for
/// `g`.
fn disk_with_offsets() -> Arc<MemoryDisk> {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk.clone(), |host| async move {
        let running = start_with(&host, &one_partition_each()).await.expect("the broker should start");
        let mut client = Client::connect(&host, &running);
        prepare(&host, &mut client).await;
        for (group, offset) in [("g", 5), ("other", 3), ("g", 7)] {
            assert_eq!(commit(&mut client, group, offset).await, 0);
        }
        drop(client);
        assert!(running.stop().await);
    });
    disk
}

/// Starts a broker and gives its coordinators time to load.
async fn start_and_load(host: &SimHost, configs: &[String]) -> (RunningBroker, Client) {
    let running = start_with(host, configs).await.expect("the broker should start");
    host.sleep_until(host.mono().plus_ms(LOAD_MS)).await;
    let client = Client::connect(host, &running);
    (running, client)
}

/// Returns the group's committed offset, or the error code.
async fn committed_offset(client: &mut Client, group: &str) -> Result<i64, i16> {
    let response = client.call(&offset_request(group, false), 8).await.groups.remove(0);
    if response.error_code == 0 {
        Ok(response.topics[0].partitions[0].committed_offset)
    } else {
        Err(response.error_code)
    }
}

/// Overwrites the first occurrence of `pattern` in a batch's records.
fn corrupt(disk: &MemoryDisk, log: &Path, batch: &Range<usize>, pattern: &[u8]) {
    disk.tamper(log, |bytes| {
        let records = batch.start + BATCH_HEADER_BYTES;
        let relative_position =
            bytes[records..batch.end].windows(pattern.len()).position(|window| window == pattern);
        let start_position = records + relative_position.expect("the pattern should be in the batch");
        bytes[start_position..start_position + pattern.len()].fill(0xa5);
    })
    .expect("the log should exist");
}

#[test]
fn flipped_bit_loses_no_committed_offset() {
    let disk = disk_with_offsets();
    let log = first_segment_of("__consumer_offsets");
    let batches = batches(&disk, &log);
    assert_eq!(batches.len(), 3);
    // Flip bits in the latest commit of each group. A step of 61 reaches every bit position within a byte.
    for bit in (batches[1].start * 8..batches[2].end * 8).step_by(61) {
        let disk = Arc::new(disk.fork());
        disk.tamper(&log, |bytes| bytes[bit / 8] ^= 1 << (bit % 8)).expect("the log should exist");
        let (offsets, _) = sim::run_on(2, disk, |host| async move {
            let (_running, mut client) = start_and_load(&host, &one_partition_each()).await;
            let g_offset = committed_offset(&mut client, "g").await;
            let other_offset = committed_offset(&mut client, "other").await;
            (g_offset, other_offset)
        });
        assert_eq!(offsets, (Ok(7), Ok(3)), "bit {bit}");
    }
}

/// Covers KAFKA-21468: Java's consumer throws from `poll` if SyncGroup returns `COORDINATOR_LOAD_IN_PROGRESS`.
#[test]
fn a_loading_coordinator_makes_a_syncing_member_rejoin() {
    let disk = disk_with_offsets();
    let log = first_segment_of("__consumer_offsets");
    corrupt(&disk, &log, &batches(&disk, &log)[1], b"why");

    sim::run_on(2, disk, |host| async move {
        let (_running, mut client) = start_and_load(&host, &one_partition_each()).await;
        assert_eq!(committed_offset(&mut client, "g").await, Err(LOADING));

        let request = SyncGroupRequest { group_id: "g".into(), member_id: "m".into(), ..Default::default() };
        assert_eq!(client.call(&request, 4).await.error_code, ErrorCode::RebalanceInProgress.code());
    });
}

#[test]
fn corruption_blocks_loading_only_if_not_superseded_and_the_operator_can_skip_it() {
    let disk = disk_with_offsets();
    let log = first_segment_of("__consumer_offsets");
    let batches = batches(&disk, &log);

    corrupt(&disk, &log, &batches[0], b"why");
    let superseded = Arc::new(disk.fork());
    sim::run_on(2, superseded, |host| async move {
        let (_running, mut client) = start_and_load(&host, &one_partition_each()).await;
        assert_eq!(committed_offset(&mut client, "g").await, Ok(7));
    });

    corrupt(&disk, &log, &batches[1], b"why");
    sim::run_on(2, disk, |host| async move {
        let (running, mut client) = start_and_load(&host, &one_partition_each()).await;
        assert_eq!(committed_offset(&mut client, "g").await, Err(LOADING));
        let is_reported = || problems(&running).concat().contains("__consumer_offsets-0 cannot be loaded");
        assert!(is_reported());

        let skip_corrupt = AlterConfigsResource {
            resource_type: BROKER_RESOURCE,
            configs: vec![AlterableConfig {
                name: SKIP_CORRUPT.into(),
                value: Some("__consumer_offsets-0".into()),
                ..Default::default()
            }],
            ..Default::default()
        };
        let request = IncrementalAlterConfigsRequest { resources: vec![skip_corrupt], ..Default::default() };
        assert_eq!(client.call(&request, 1).await.responses[0].error_code, 0);

        host.sleep_until(host.mono().plus_ms(LOAD_MS)).await;
        assert_eq!(committed_offset(&mut client, "g").await, Ok(7));
        assert_eq!(committed_offset(&mut client, "other").await, Ok(-1), "the corrupt commit should be lost");
        assert_eq!(commit(&mut client, "other", 4).await, 0);
        assert!(!is_reported());
    });
}

/// The corrupt record is the latest one for its transactional ID, and marks the transaction as complete. A
/// coordinator that fell back to the previous record would end the next transaction or assign an epoch twice.
#[test]
fn skipping_a_corrupt_record_forgets_its_transactional_id() {
    let disk = Arc::new(MemoryDisk::default());
    let log = first_segment_of("__transaction_state");
    let (ids, _) = sim::run_on(1, disk.clone(), |host| async move {
        let running = start_with(&host, &one_partition_each()).await.expect("the broker should start");
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;

        let mut ids = Vec::new();
        for id in ["kept", "lost"] {
            let mut producer = TransactionalClient::begin(&host, &running, id, TransactionVersion::V2).await;
            assert_eq!(producer.write("t", 0, &[id]).await, 0);
            producer.end(true).await;
            ids.push(producer.producer_id);
        }
        host.sleep_until(host.mono().plus_ms(1_000)).await;
        drop(client);
        assert!(running.stop().await);
        ids
    });

    let last = batches(&disk, &log).pop().expect("the log should have batches");
    corrupt(&disk, &log, &last, &ids[1].to_be_bytes());
    sim::run_on(2, disk, |host| async move {
        let mut configs = one_partition_each();
        configs.push(format!("{SKIP_CORRUPT}=__transaction_state-0"));
        let (_running, mut client) = start_and_load(&host, &configs).await;
        let mut init = async |id: &'static str| {
            let request = InitProducerIdRequest {
                transactional_id: Some(id.into()),
                transaction_timeout_ms: 60_000,
                ..Default::default()
            };
            let response = client.call(&request, 5).await;
            (response.error_code, response.producer_id)
        };

        assert_eq!(init("kept").await, (0, ids[0]));
        let (error, producer_id) = init("lost").await;
        assert!(
            error == 0 && !ids.contains(&producer_id),
            "expected a new producer id, but got error {error} and producer id {producer_id}"
        );
        assert_eq!(read_committed(&mut client, "t", 0).await.0, ["kept", "lost"]);
    });
}
