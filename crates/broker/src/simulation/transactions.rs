//! Tests of transactions through the whole broker, and of what `read_committed` consumers see, including
//! after failures.

use klamm_protocol::ids::Uuid;
use klamm_protocol::messages::txn_offset_commit::TxnOffsetCommitRequest;

use super::codes::READ_COMMITTED;
use super::groups::{commit, committed, find_coordinator, offset_request, prepare};
use super::share::message;
use super::transactional_client::{TransactionVersion, TransactionalClient, small_internal_topics};
use super::*;

const INVALID_PRODUCER_EPOCH: i16 = 47;
const INVALID_TXN_STATE: i16 = 48;
const INVALID_PRODUCER_ID_MAPPING: i16 = 49;
const TRANSACTIONAL_ID_AUTHORIZATION_FAILED: i16 = 53;
const UNSTABLE_OFFSET_COMMIT: i16 = 88;
const TRANSACTION_ABORTABLE: i16 = 120;

/// Returns the values that a `read_committed` consumer receives, and the last stable offset.
pub(super) async fn read_committed(client: &mut Client, topic: &str, partition: i32) -> (Vec<String>, i64) {
    let request = FetchRequest { isolation_level: READ_COMMITTED, ..fetch_request(topic, partition, 0, 0) };
    committed_values(&client.call(&request, 11).await)
}

/// Returns the values in a response that are not aborted, and the last stable offset.
pub(super) fn committed_values(response: &FetchResponse) -> (Vec<String>, i64) {
    let fetched = &response.responses[0].partitions[0];
    assert_eq!(fetched.error_code, 0);
    let mut aborted: Vec<(i64, i64)> = fetched
        .aborted_transactions
        .iter()
        .flatten()
        .map(|transaction| (transaction.first_offset, transaction.producer_id))
        .collect();
    aborted.sort_unstable();

    let mut aborted_producers: Vec<i64> = Vec::new();
    let mut values = Vec::new();
    let Some(Records::Inline(bytes)) = &fetched.records else {
        return (values, fetched.last_stable_offset);
    };
    for scanned in scan_batches(bytes) {
        let Ok(ScannedEntry::Batch(batch)) = scanned else {
            panic!("expected a complete batch with magic 2")
        };
        let header = &batch.header;
        let id = batch.header.producer_id.0;
        while aborted.first().is_some_and(|(first, _)| *first <= header.last_offset().0) {
            aborted_producers.push(aborted.remove(0).1);
        }

        if header.attributes.is_control() {
            aborted_producers.retain(|other| *other != id);
        } else if !(header.attributes.is_transactional() && aborted_producers.contains(&id)) {
            for record in RecordIter::new(header, &batch.bytes[BATCH_HEADER_BYTES..]) {
                let value = record.expect("a valid record").value.expect("a value");
                values.push(String::from_utf8(value.to_vec()).expect("text"));
            }
        }
    }
    (values, fetched.last_stable_offset)
}

async fn start_without_verification(host: &SimHost) -> RunningBroker {
    let mut configs = small_internal_topics();
    configs.push("transaction.partition.verification.enable=false".to_owned());
    start_with(host, &configs).await.expect("starts")
}

/// Waits until the last stable offset is exactly `stable`, and returns the committed values.
async fn read_up_to(host: &SimHost, client: &mut Client, partition: i32, stable: i64) -> Vec<String> {
    let (values, last_stable_offset) = read_beyond(host, client, partition, stable).await;
    assert_eq!(last_stable_offset, stable);
    values
}

/// Waits until the last stable offset is at least `stable`, and returns the committed values and that offset.
async fn read_beyond(host: &SimHost, client: &mut Client, partition: i32, stable: i64) -> (Vec<String>, i64) {
    for _ in 0..1_000 {
        let (values, last_stable_offset) = read_committed(client, "t", partition).await;
        if last_stable_offset >= stable {
            return (values, last_stable_offset);
        }
        host.sleep_until(host.mono().plus_ms(10)).await;
    }
    panic!("the last stable offset is stuck");
}

#[test]
fn committed_transactions_are_fully_visible_and_aborted_ones_are_invisible() {
    for level in [TransactionVersion::V1, TransactionVersion::V2] {
        sim::run(1, move |host| async move {
            let running = start_with(&host, &small_internal_topics()).await.expect("starts");
            let mut reader = Client::connect(&host, &running);
            reader.create_topic("t", 2).await;
            let mut producer = TransactionalClient::begin(&host, &running, "x", level).await;

            assert_eq!(producer.write("t", 0, &["a", "b"]).await, 0);
            assert_eq!(producer.write("t", 1, &["c"]).await, 0);
            assert_eq!(producer.write("t", 0, &["d"]).await, 0);
            assert_eq!(
                read_committed(&mut reader, "t", 0).await,
                (Vec::new(), 0),
                "the transaction is still open"
            );

            producer.end(true).await;
            assert_eq!(read_up_to(&host, &mut reader, 0, 4).await, ["a", "b", "d"]);
            assert_eq!(read_up_to(&host, &mut reader, 1, 2).await, ["c"]);

            assert_eq!(producer.write("t", 0, &["e"]).await, 0);
            producer.end(false).await;
            assert_eq!(producer.write("t", 0, &["f"]).await, 0);
            producer.end(true).await;
            assert_eq!(read_up_to(&host, &mut reader, 0, 8).await, ["a", "b", "d", "f"]);
        });
    }
}

/// The first batch waits for the coordinator, and the other batches wait for the first.
#[test]
fn pipelined_batches_keep_their_order_while_the_first_waits_for_the_coordinator() {
    sim::run(1, |host| async move {
        let running = start_with(&host, &small_internal_topics()).await.expect("starts");
        let mut reader = Client::connect(&host, &running);
        reader.create_topic("t", 1).await;
        let mut producer = TransactionalClient::begin(&host, &running, "x", TransactionVersion::V2).await;
        for round in 0..3 {
            for value in ["a", "b", "c", "d", "e"] {
                let request = producer.request("t", 0, &[value]);
                producer.client.send(&request, 12).await;
            }
            for index in 0..5 {
                let frame = producer.client.receive().await.expect("receives a response");
                let (_, body) = wire::decode_response(frame, ProduceRequest::API_KEY, 12).expect("decodes");
                assert_eq!(base_offset(&body), round * 6 + index);
            }
            producer.end(true).await;
            let values = read_up_to(&host, &mut reader, 0, (round + 1) * 6).await;
            assert_eq!(values.len() as i64, (round + 1) * 5);
        }
    });
}

#[test]
fn batches_outside_a_transaction_are_rejected_with_the_error_of_their_version() {
    sim::run(1, |host| async move {
        let running = start_with(&host, &small_internal_topics()).await.expect("starts");
        let mut producer = TransactionalClient::begin(&host, &running, "x", TransactionVersion::V1).await;
        producer.client.create_topic("t", 1).await;
        let request = producer.request("t", 0, &["a"]);
        let error = |response: ProduceResponse| response.responses[0].partition_responses[0].error_code;
        for (version, expected) in
            [(3, INVALID_TXN_STATE), (10, INVALID_TXN_STATE), (11, TRANSACTION_ABORTABLE)]
        {
            assert_eq!(error(producer.client.call(&request, version).await), expected, "version {version}");
        }
        let without_id = ProduceRequest { transactional_id: None, ..request.clone() };
        assert_eq!(error(producer.client.call(&without_id, 9).await), TRANSACTIONAL_ID_AUTHORIZATION_FAILED);
        let other = ProduceRequest { transactional_id: Some("y".into()), ..request.clone() };
        assert_eq!(error(producer.client.call(&other, 12).await), INVALID_PRODUCER_ID_MAPPING);
        // A new instance of the producer starts and fences this one.
        TransactionalClient::begin(&host, &running, "x", TransactionVersion::V1).await;
        assert_eq!(error(producer.client.call(&request, 12).await), INVALID_PRODUCER_EPOCH);
        let (values, stable) = read_committed(&mut producer.client, "t", 0).await;
        assert_eq!((values, stable), (Vec::new(), 0), "no batch should be in the log");
    });
}

#[test]
fn without_verification_an_old_clients_batch_is_appended_unchecked() {
    sim::run(1, |host| async move {
        let running = start_without_verification(&host).await;
        let mut producer = TransactionalClient::begin(&host, &running, "x", TransactionVersion::V1).await;
        producer.client.create_topic("t", 1).await;
        let request = producer.request("t", 0, &["a"]);
        assert_eq!(base_offset(&producer.client.call(&request, 9).await), 0);
    });
}

#[test]
fn offsets_with_an_invalid_producer_id_are_rejected_even_without_verification() {
    sim::run(1, |host| async move {
        let running = start_without_verification(&host).await;
        let mut producer = TransactionalClient::begin(&host, &running, "x", TransactionVersion::V1).await;
        prepare(&host, &mut producer.client).await;
        producer.producer_id = -1;
        producer.epoch = -1;
        for version in 0..=5 {
            let request = producer.offset_request("g", "t", 5);
            let response = producer.client.call(&request, version).await;
            assert_eq!(response.topics[0].partitions[0].error_code, INVALID_PRODUCER_ID_MAPPING, "{version}");
        }
        assert_eq!(stable_offset(&mut producer.client, "g").await, (0, -1), "no offset should be pending");
    });
}

#[test]
fn txn_offset_commit_by_topic_id_reports_unknown_topics_partitions_and_groups() {
    sim::run(1, |host| async move {
        let running = start(&host).await;
        let mut producer = TransactionalClient::begin(&host, &running, "x", TransactionVersion::V2).await;
        prepare(&host, &mut producer.client).await;
        assert_eq!(producer.send_offset("g", "t", 4).await, 0);

        let topic = MetadataRequestTopic { name: Some("t".into()), ..Default::default() };
        let request = MetadataRequest { topics: Some(vec![topic]), ..Default::default() };
        let known_id = producer.client.call(&request, 12).await.topics[0].topic_id;
        let mut request = producer.offset_request("g", "t", 5);
        let mut request_with = |topic_id, partition_index, generation_id| {
            request.generation_id = generation_id;
            request.topics[0].name = Default::default();
            request.topics[0].topic_id = topic_id;
            request.topics[0].partitions[0].partition_index = partition_index;
            request.clone()
        };

        for (request, error) in [
            (request_with(known_id, 0, -1), ErrorCode::None),
            (request_with(known_id, 7, -1), ErrorCode::UnknownTopicOrPartition),
            (request_with(Uuid(77), 0, -1), ErrorCode::UnknownTopicId),
            (request_with(Uuid::ZERO, 0, -1), ErrorCode::UnknownTopicId),
            // A generation implies group membership, which is impossible if the group does not exist.
            (
                TxnOffsetCommitRequest { group_id: "absent".into(), ..request_with(known_id, 0, 3) },
                ErrorCode::GroupIdNotFound,
            ),
        ] {
            let response = producer.client.call(&request, 6).await;
            assert_eq!(response.topics[0].partitions[0].error_code, error.code(), "{request:?}");
            assert_eq!(response.topics[0].topic_id, request.topics[0].topic_id);
        }
    });
}

#[test]
fn a_batch_that_waits_for_its_coordinator_stays_within_the_memory_budget() {
    sim::run(1, |host| async move {
        let running = start_with(&host, &small_internal_topics()).await.expect("starts");
        let mut producer = TransactionalClient::begin(&host, &running, "x", TransactionVersion::V2).await;
        producer.client.create_topic("t", 1).await;
        let value = "x".repeat(300_000);
        let request = producer.request("t", 0, &[&value]);

        let topics = running.broker().topics.load();
        let state_topic = topics.by_name("__transaction_state").expect("created");
        let held_logs: Vec<_> = (0..2)
            .map(|index| state_topic.partition(PartitionIndex(index)).expect("open"))
            .map(|partition| (partition.take_free_log(), partition))
            .collect();

        let version = producer.produce_version();
        producer.client.send(&request, version).await;
        host.sleep_until(host.mono().plus_ms(50)).await;
        let claimed = running.broker().memory.used_bytes();
        assert!(claimed >= value.len(), "{claimed} bytes are claimed");

        held_logs.into_iter().for_each(|(log, partition)| partition.give_log_back(&host, log));
        producer.client.receive().await.expect("receives a response");
        host.sleep_until(host.mono().plus_ms(50)).await;
        assert_eq!(running.broker().memory.used_bytes(), 0);
        assert_eq!(read_up_to(&host, &mut producer.client, 0, 0).await, Vec::<String>::new());
    });
}

async fn stable_offset(client: &mut Client, group: &str) -> (i16, i64) {
    let request = offset_request(group, true);
    let response = client.call(&request, 8).await;
    let partition = &response.groups[0].topics[0].partitions[0];
    (partition.error_code, partition.committed_offset)
}

#[test]
fn transactional_offsets_take_effect_when_the_transaction_commits() {
    for level in [TransactionVersion::V1, TransactionVersion::V2] {
        sim::run(1, move |host| async move {
            let running = start_with(&host, &small_internal_topics()).await.expect("starts");
            let mut reader = Client::connect(&host, &running);
            prepare(&host, &mut reader).await;
            let mut producer = TransactionalClient::begin(&host, &running, "x", level).await;

            // The group was never added to the transaction.
            let stray = producer.offset_request("g", "t", 3);
            for (version, expected) in [(0, INVALID_TXN_STATE), (4, TRANSACTION_ABORTABLE)] {
                let response = producer.client.call(&stray, version).await;
                assert_eq!(response.topics[0].partitions[0].error_code, expected, "version {version}");
            }

            for (is_commit, offset, expected_offset) in [(true, 5, 5), (false, 6, 5), (true, 7, 7)] {
                assert_eq!(producer.send_offset("g", "t", offset).await, 0);
                assert_eq!(stable_offset(&mut reader, "g").await.0, UNSTABLE_OFFSET_COMMIT);
                let stale_request = producer.offset_request("g", "t", 99);
                producer.end(is_commit).await;
                while stable_offset(&mut reader, "g").await.0 == UNSTABLE_OFFSET_COMMIT {
                    host.sleep_until(host.mono().plus_ms(5)).await;
                }
                assert_eq!(stable_offset(&mut reader, "g").await, (0, expected_offset));

                // A late request must not cause the group's coordinator to be unloaded.
                let late = producer.client.call(&stale_request, 3).await.topics[0].partitions[0].error_code;
                assert!([INVALID_TXN_STATE, INVALID_PRODUCER_EPOCH].contains(&late), "{late}");
                assert_eq!(stable_offset(&mut reader, "g").await, (0, expected_offset));
            }

            assert_eq!(commit(&mut reader, "g", 9).await, 0);
            assert_eq!(stable_offset(&mut reader, "g").await, (0, 9));
        });
    }
}

#[test]
fn committed_transactions_survive_a_power_cut_and_uncommitted_ones_stay_invisible() {
    for level in [TransactionVersion::V1, TransactionVersion::V2] {
        let disk = Arc::new(MemoryDisk::default());
        sim::run_on(1, disk.clone(), move |host| async move {
            let running = start_with(&host, &small_internal_topics()).await.expect("starts");
            let mut reader = Client::connect(&host, &running);
            reader.create_topic("t", 2).await;
            assert_eq!(find_coordinator(&mut reader, "g").await, (0, 1));

            let mut producer = TransactionalClient::begin(&host, &running, "x", level).await;
            assert_eq!(producer.write("t", 0, &["a"]).await, 0);
            producer.end(false).await;
            assert_eq!(producer.write("t", 0, &["b"]).await, 0);
            assert_eq!(producer.write("t", 1, &["c"]).await, 0);
            assert_eq!(producer.send_offset("g", "t", 5).await, 0);
            let mut other = TransactionalClient::begin(&host, &running, "y", level).await;
            assert_eq!(other.write("t", 1, &["never"]).await, 0);
            // When this returns, the commit is decided, but the markers may not be written yet.
            producer.end(true).await;
        });

        for seed in 0..10 {
            sim::run_on(2, Arc::new(disk.after_power_cut(seed)), move |host| async move {
                let running = start_with(&host, &small_internal_topics()).await.expect("starts");
                let mut reader = Client::connect(&host, &running);
                // The coordinator cannot know whether the marker was written before the power cut, so it
                // writes the marker again.
                assert_eq!(read_beyond(&host, &mut reader, 0, 4).await.0, ["b"]);

                // The group's marker may still be pending. Only an OffsetFetch with `require_stable` takes
                // that into account.
                while committed(&host, &mut reader, "g").await == Ok(-1) {
                    assert_ne!(stable_offset(&mut reader, "g").await, (0, -1), "seed {seed}");
                    host.sleep_until(host.mono().plus_ms(5)).await;
                }
                assert_eq!(stable_offset(&mut reader, "g").await, (0, 5));

                // A new instance of the producer ends the transaction that the old one left open.
                let mut other = TransactionalClient::begin(&host, &running, "y", level).await;
                assert_eq!(other.write("t", 1, &["d"]).await, 0);
                other.end(true).await;
                let mut values = Vec::new();
                while values.len() < 2 {
                    host.sleep_until(host.mono().plus_ms(10)).await;
                    (values, _) = read_committed(&mut reader, "t", 1).await;
                }
                assert_eq!(values, ["c", "d"], "seed {seed}");
            });
        }
    }
}

#[test]
fn add_offsets_to_txn_creates_the_offsets_topic_on_a_new_broker() {
    let ((), _) = sim::run(1, |host| async move {
        let running = start_with(&host, &small_internal_topics()).await.expect("starts");
        let mut producer = TransactionalClient::begin(&host, &running, "id", TransactionVersion::V1).await;
        let request = message!(add_offsets_to_txn::AddOffsetsToTxnRequest {
            transactional_id = "id".into(), producer_id = producer.producer_id, producer_epoch = producer.epoch,
            group_id = "g".into()
        });
        assert_eq!(producer.client.call(&request, 3).await.error_code, 0);
    });
}
