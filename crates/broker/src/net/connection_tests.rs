//! Tests of a connection over the simulated network: waiting requests are woken, and every complete request
//! is handled.

use bytes::{Bytes, BytesMut};
use klamm_protocol::ids::PartitionIndex;
use klamm_protocol::messages::api_versions::ApiVersionsRequest;
use klamm_protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use klamm_protocol::messages::produce::{ProduceRequest, ProduceResponse};
use klamm_protocol::records::{BatchBuilder, Codec};
use klamm_protocol::time::MonoMs;
use klamm_protocol::wire::{self, Request};

use crate::node::running::RunningBroker;
use crate::request::slots::SLOTS_MAX;
use crate::simulation::{Client, batch, fetch_request, produce_request, start, start_with, values};
use klamm_host::sim::{self, SimHost};
use klamm_storage::partition::Partition;
use std::sync::Arc;

fn partition(running: &RunningBroker) -> Arc<Partition> {
    let topics = running.broker().topics.load();
    topics
        .by_name("t")
        .expect("the topic exists")
        .partition(PartitionIndex(0))
        .expect("the partition is open")
}

async fn sleep_ms(host: &SimHost, ms: u64) {
    host.sleep_until(MonoMs(host.mono().0 + ms)).await;
}

fn unacknowledged(topic: &str, records: Bytes) -> ProduceRequest {
    ProduceRequest { acks: 0, ..produce_request(topic, 0, records) }
}

fn frame<R: Request>(request: &R, version: i16) -> Bytes {
    wire::encode_request(request, version, 1, Some("sim")).expect("the request encodes")
}

async fn stored_values(host: &SimHost, running: &RunningBroker) -> Vec<String> {
    sleep_ms(host, 10).await;
    let mut client = Client::connect(host, running);
    values(&client.call(&fetch_request("t", 0, 0, 0), 11).await)
}

#[test]
fn a_request_after_a_queued_append_completes_without_further_input() {
    let ((), _) = sim::run(1, |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        let partition = partition(&running);
        let log = partition.take_free_log();
        let topic = MetadataRequestTopic { name: Some("t".into()), ..Default::default() };
        client.send(&produce_request("t", 0, batch(&["a"])), 9).await;
        client.send(&MetadataRequest { topics: Some(vec![topic]), ..Default::default() }, 9).await;
        sleep_ms(&host, 10).await;
        partition.give_log_back(&host, log);
        let responses = async {
            client.receive().await.expect("the produce response arrives");
            client.receive().await.expect("the metadata response arrives");
        };
        tokio::select! { biased;
            () = responses => {}
            () = sleep_ms(&host, 1_000) => panic!("the connection was not woken"),
        }
    });
}

#[test]
fn all_requests_complete_when_they_outnumber_the_slots() {
    let ((), _) = sim::run(1, |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;

        let partition = partition(&running);
        let log = partition.take_free_log();
        let count = SLOTS_MAX + 60;
        for _ in 0..count {
            client.send(&produce_request("t", 0, batch(&["a"])), 9).await;
        }
        sleep_ms(&host, 10).await;

        partition.give_log_back(&host, log);
        let responses = async {
            for _ in 0..count {
                client.receive().await.expect("the response arrives");
            }
        };
        tokio::select! { biased;
            () = responses => {}
            () = sleep_ms(&host, 1_000) => panic!("buffered frames were never handled"),
        }
    });
}

#[test]
fn an_acks_0_request_is_stored_if_the_client_disconnects_immediately() {
    let ((), _) = sim::run(1, |host| async move {
        let running = start(&host).await;
        Client::connect(&host, &running).create_topic("t", 1).await;
        let mut client = Client::connect(&host, &running);
        // The end of the stream directly follows a single write.
        client.send_bytes(frame(&unacknowledged("t", batch(&["a"])), 9)).await;
        drop(client);
        assert_eq!(stored_values(&host, &running).await, ["a"]);
        sleep_ms(&host, 10).await;
        assert_eq!(running.broker().connection_limits.count(), 0, "the connection closes when its peer does");
    });
}

#[test]
fn a_slow_appender_stops_reading_even_with_acks_0() {
    let ((), _) = sim::run(1, |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;

        let partition = partition(&running);
        let log = partition.take_free_log();
        let (done, mut is_done) = tokio::sync::oneshot::channel();
        let count = 200;
        host.spawn("producer", async move {
            let value = "x".repeat(100_000);
            for _ in 0..count {
                client.send(&unacknowledged("t", batch(&[&value])), 9).await;
            }
            let _ = done.send(client);
        });

        sleep_ms(&host, 1_000).await;
        assert!(
            is_done.try_recv().is_err(),
            "the broker buffered all 20 MB instead of applying backpressure"
        );

        partition.give_log_back(&host, log);
        sleep_ms(&host, 1_000).await;
        assert!(is_done.try_recv().is_ok());
        assert_eq!(partition.view.limits().end.offset.0, count);
    });
}

#[test]
fn many_small_requests_do_not_accumulate_in_memory() {
    let ((), _) = sim::run(1, |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        let small = frame(&unacknowledged("t", batch(&["a"])), 9);
        let many = Bytes::from(small.repeat(500));
        let mut peak_bytes = 0;
        for _ in 0..40 {
            client.send_bytes(many.clone()).await;
            peak_bytes = peak_bytes.max(running.broker().memory.used_bytes());
        }
        assert!(peak_bytes < many.len() * 10, "{peak_bytes} of {}", many.len() * 40);
        sleep_ms(&host, 1_000).await;
        assert_eq!(partition(&running).view.limits().end.offset.0, 20_000);
    });
}

#[test]
fn a_long_poll_ends_when_the_peer_disconnects() {
    let ((), _) = sim::run(1, |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        client.send(&fetch_request("t", 0, 0, 1_000_000), 11).await;
        sleep_ms(&host, 10).await;
        assert_eq!(running.broker().connection_limits.count(), 1);
        drop(client);
        sleep_ms(&host, 10).await;
        assert_eq!(running.broker().connection_limits.count(), 0);
    });
}

#[test]
fn requests_before_a_rejected_or_malformed_one_are_stored() {
    let ((), _) = sim::run(1, |host| async move {
        let running = start(&host).await;
        Client::connect(&host, &running).create_topic("t", 1).await;
        let rejected = frame(&unacknowledged("no such topic", batch(&["x"])), 9);
        for (value, bad) in [("a", rejected), ("b", Bytes::from_static(&[0, 0, 0, 1, 9]))] {
            let mut client = Client::connect(&host, &running);
            let mut bytes = BytesMut::from(&frame(&unacknowledged("t", batch(&[value])), 9)[..]);
            bytes.extend_from_slice(&bad);
            client.send_bytes(bytes.freeze()).await;
            assert_eq!(
                client.receive().await,
                None,
                "the broker reports the failure by closing the connection"
            );
        }
        assert_eq!(stored_values(&host, &running).await, ["a", "b"]);
    });
}

#[test]
fn a_request_at_the_idle_timeout_gets_a_response() {
    let ((), _) = sim::run(1, |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        let request = MetadataRequest { topics: Some(Vec::new()), ..Default::default() };
        let idle_ms_max = running.broker().config.idle_ms_max();
        for _ in 0..3 {
            client.send(&request, 9).await;
            client.receive().await.expect("the connection is still open");
            sleep_ms(&host, idle_ms_max).await;
        }
        client.send(&request, 9).await;
        client.receive().await.expect("the connection is still open");
        sleep_ms(&host, idle_ms_max + 1).await;
        assert!(client.receive().await.is_none(), "the idle connection is closed");
    });
}

#[test]
fn a_client_over_max_connections_waits_for_another_to_disconnect() {
    sim::run(1, |host| async move {
        let running = start_with(&host, &["max.connections=1".to_owned()]).await.expect("the broker starts");
        let mut first = Client::connect(&host, &running);
        first.create_topic("t", 1).await;
        let mut second = Client::connect(&host, &running);
        second.send(&ApiVersionsRequest::default(), 2).await;
        tokio::select! { biased;
            _ = second.receive() => panic!("the broker served a second connection"),
            () = sleep_ms(&host, 5_000) => {}
        }
        drop(first);
        assert!(second.receive().await.is_some());
    });
}

#[test]
fn the_connection_creation_rate_is_limited() {
    sim::run(1, |host| async move {
        let running = start_with(&host, &["max.connection.creation.rate=2".to_owned()])
            .await
            .expect("the broker starts");
        let started_at = host.mono();
        for _ in 0..10 {
            let mut client = Client::connect(&host, &running);
            client.call(&ApiVersionsRequest::default(), 2).await;
        }
        // The first second's quota of connections is accepted immediately.
        let took_ms = host.mono().since_ms(started_at);
        assert!((3_500..=4_500).contains(&took_ms), "{took_ms}");
    });
}

#[test]
fn inter_broker_and_rejected_connections_do_not_count_against_the_creation_rate() {
    let inter_broker = [
        "listeners=OWN://127.0.0.1:9092,PLAINTEXT://127.0.0.1:9094",
        "inter.broker.listener.name=OWN",
        "listener.security.protocol.map=OWN:PLAINTEXT,PLAINTEXT:PLAINTEXT",
    ];

    for settings in [&inter_broker[..], &["max.connections.per.ip=1"]] {
        sim::run(1, |host| async move {
            let settings = settings
                .iter()
                .chain(&["max.connection.creation.rate=2"])
                .map(|setting| (*setting).to_owned());
            let running = start_with(&host, &Vec::from_iter(settings)).await.expect("the broker starts");

            let started_at = host.mono();
            let mut clients = Vec::new();
            for _ in 0..10 {
                let client = clients.push_mut(Client::connect(&host, &running));
                client.send(&ApiVersionsRequest::default(), 2).await;
                client.receive().await;
            }
            assert!(host.mono().since_ms(started_at) < 500);
        });
    }
}

#[test]
fn an_unauthenticated_connection_is_closed_after_ten_seconds() {
    sim::run(1, |host| async move {
        let settings = [
            "listener.security.protocol.map=PLAINTEXT:SASL_PLAINTEXT",
            "sasl.enabled.mechanisms=SCRAM-SHA-256",
            "max.connections=1",
        ];
        let running = start_with(&host, &settings.map(str::to_owned)).await.expect("the broker starts");
        let started_at = host.mono();
        let _silent = Client::connect(&host, &running);
        Client::connect(&host, &running).call(&ApiVersionsRequest::default(), 2).await;
        assert_eq!(host.mono().since_ms(started_at) / 1_000, 10);
    });
}

#[test]
fn per_listener_connection_limits_are_enforced() {
    for limit in ["max.connections=1", "max.connection.creation.rate=1"] {
        sim::run(1, |host| async move {
            let settings =
                [format!("listener.name.plaintext.{limit}"), "connections.max.idle.ms=1000".to_owned()];
            let running = start_with(&host, &settings).await.expect("the broker starts");
            let started_at = host.mono();
            let mut clients = Vec::new();
            for _ in 0..5 {
                let mut client = Client::connect(&host, &running);
                client.call(&ApiVersionsRequest::default(), 2).await;
                clients.push(client);
            }
            let took_ms = host.mono().since_ms(started_at);
            assert!((3_000..=4_500).contains(&took_ms), "{limit}: {took_ms}");
        });
    }
}

/// The clients announce a large request, send part of it and stall. Unless they are disconnected, no other
/// client ever gets memory.
#[test]
fn clients_that_stall_in_a_large_request_lose_their_memory_to_others() {
    sim::run(1, |host| async move {
        let budget = ["socket.request.max.bytes=1000000", "queued.max.request.bytes=1000000"];
        let running = start_with(&host, &budget.map(str::to_owned)).await.expect("the broker starts");
        let mut stalled = Vec::new();
        for _ in 0..9 {
            let mut client = Client::connect(&host, &running);
            let mut part = 900_000_u32.to_be_bytes().to_vec();
            part.resize(100_000, 0);
            client.send_bytes(part.into()).await;
            stalled.push(client);
        }
        sleep_ms(&host, 10).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        let value = "x".repeat(200_000);
        let started_at = host.mono();
        let produced = client.call(&produce_request("t", 0, batch(&[&value])), 9).await;
        assert_eq!(produced.responses[0].partition_responses[0].error_code, 0);
        assert!(host.mono().since_ms(started_at) < 30_000, "{:?}", host.mono());
    });
}

/// Returns a batch of a few KiB that decompresses to far more than the connection's thread handles.
fn large_compressed_batch() -> Bytes {
    let mut builder = BatchBuilder::new().codec(Codec::Zstd);
    builder.push(sim::WALL_START_MS, None, Some(&vec![b'x'; 900_000]), &[]);
    builder.build()
}

#[test]
fn a_large_compressed_batch_is_offloaded_and_keeps_its_order() {
    let ((), trace) = sim::run(1, |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;

        for records in [batch(&["a"]), large_compressed_batch(), batch(&["c"]), large_compressed_batch()] {
            client.send(&produce_request("t", 0, records), 9).await;
        }
        for expected in 0..4 {
            let frame = client.receive().await.expect("the response arrives");
            let (_, body): (_, ProduceResponse) =
                wire::decode_response(frame, ProduceRequest::API_KEY, 9).expect("the response decodes");
            let partition = &body.responses[0].partition_responses[0];
            assert_eq!((partition.error_code, partition.base_offset), (0, expected));
        }

        // With acks=0, the peer disconnects before the batch has been decompressed.
        client.send(&unacknowledged("t", large_compressed_batch()), 9).await;
        drop(client);
        sleep_ms(&host, 100).await;
        assert_eq!(partition(&running).view.limits().end.offset.0, 5);
        assert!(running.stop().await, "the broker stops cleanly");
    });
    assert_eq!(trace.iter().filter(|event| event.contains("offload Cpu")).count(), 3, "{trace:?}");
}
