//! Tests an idempotent producer whose first batch arrives just before its partition is ready.

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{ProducerEpoch, ProducerId};

use super::*;

const REJECTED: ErrorCode = ErrorCode::UnknownTopicOrPartition;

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
            assert_eq!(produce(&mut client, 1, sequence).await, REJECTED);
        }
        for sequence in 0..2 {
            assert_eq!(produce(&mut client, 1, sequence).await, ErrorCode::None);
        }

        // This producer repeats its first batch on another connection, as it would with another leader.
        assert_eq!(produce(&mut Client::connect(&host, &running), 2, 0).await, ErrorCode::None);
        for expected in [REJECTED, ErrorCode::None] {
            assert_eq!(produce(&mut client, 2, 1).await, expected);
        }
        let response = client.call(&fetch_request("t", 0, 0, 0), 12).await;
        assert_eq!(values(&response), ["1.0", "1.1", "2.0", "2.1"]);
    });
}

#[test]
fn a_transactional_batch_does_not_overtake_either() {
    sim::run(2, |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        for sequence in 0..2 {
            let mut builder =
                BatchBuilder::new().producer(ProducerId(1), ProducerEpoch(0), sequence).transactional();
            builder.push(sim::WALL_START_MS, None, None, &[]);
            let request = ProduceRequest {
                transactional_id: Some("a".into()),
                ..produce_request("t", 0, builder.build())
            };
            assert_eq!(
                client.call(&request, 7).await.responses[0].partition_responses[0].error_code,
                REJECTED.code()
            );
            client.create_topic_if_missing("t", 1).await;
        }
    });
}
