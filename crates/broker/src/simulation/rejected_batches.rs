//! Tests an idempotent producer that has further batches in flight behind a rejected one.

use std::io::ErrorKind;
use std::sync::Arc;

use klamm_log::disk::{Fault, MemoryDisk};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{ProducerEpoch, ProducerId};

use super::*;

const REJECTED: ErrorCode = ErrorCode::UnknownTopicOrPartition;
const OVERTAKING: ErrorCode = ErrorCode::NotLeaderOrFollower;

async fn produce(client: &mut Client, producer: i64, sequence: i32) -> ErrorCode {
    let mut builder = BatchBuilder::new().producer(ProducerId(producer), ProducerEpoch(0), sequence);
    builder.push(sim::WALL_START_MS, None, Some(format!("{producer}.{sequence}").as_bytes()), &[]);
    let response = client.call(&produce_request("t", 0, builder.build()), 12).await;
    ErrorCode::of(response.responses[0].partition_responses[0].error_code)
}

#[test]
fn later_batches_do_not_overtake_a_rejected_first_batch() {
    sim::run(1, |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        for producer in [1, 2] {
            assert_eq!(produce(&mut client, producer, 0).await, REJECTED);
        }
        client.create_topic("t", 1).await;
        for sequence in 1..=4 {
            assert_eq!(produce(&mut client, 1, sequence).await, OVERTAKING);
        }
        for sequence in 0..2 {
            assert_eq!(produce(&mut client, 1, sequence).await, ErrorCode::None);
        }

        // This producer repeats its first batch on another connection, as it would with another leader.
        assert_eq!(produce(&mut Client::connect(&host, &running), 2, 0).await, ErrorCode::None);
        assert_eq!(produce(&mut client, 2, 1).await, ErrorCode::None);
        let response = client.call(&fetch_request("t", 0, 0, 0), 12).await;
        assert_eq!(values(&response), ["1.0", "1.1", "2.0", "2.1"]);
    });
}

#[test]
fn no_batch_overtakes_a_failed_append_whatever_its_sequence_number() {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(2, disk.clone(), |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;

        // Producer 1 is unknown to the log only the first time.
        for (producer, first, second) in [(1, 7, 8), (1, 9, 10), (2, i32::MAX, 0)] {
            disk.inject_at("t-0/00000000000000000000.log", 0, Fault::Write(ErrorKind::OutOfMemory));
            assert_eq!(produce(&mut client, producer, first).await, ErrorCode::KafkaStorageError);
            assert_eq!(produce(&mut client, producer, second).await, OVERTAKING);
            for sequence in [first, second] {
                assert_eq!(produce(&mut client, producer, sequence).await, ErrorCode::None);
            }
        }
        assert_eq!(produce(&mut client, 1, 20).await, ErrorCode::OutOfOrderSequenceNumber);
    });
}

#[test]
fn a_batch_that_is_never_retried_is_forgotten() {
    sim::run(3, |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        assert_eq!(produce(&mut client, 1, 5).await, REJECTED);
        client.create_topic("t", 1).await;
        for expected in [OVERTAKING, OVERTAKING, ErrorCode::None] {
            assert_eq!(produce(&mut client, 1, 6).await, expected);
            host.sleep_until(host.mono().plus_ms(65_000)).await;
        }
    });
}
