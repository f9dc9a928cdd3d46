//! Tests of which records survive a power cut under `klamm.durability` and the flush settings.

use klamm_log::disk::Fault;
use klamm_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};

use super::codes::LATEST;
use super::*;

const KAFKA_STORAGE_ERROR: i16 = 56;

async fn start_and_connect(host: &SimHost, properties: &[&str]) -> (RunningBroker, Client) {
    let properties: Vec<_> = properties.iter().map(|property| (*property).to_owned()).collect();
    let running = start_with(host, &properties).await.expect("starts");
    let client = Client::connect(host, &running);
    (running, client)
}

async fn produce(client: &mut Client, acks: i16, value: &str) -> i16 {
    let request = ProduceRequest { acks, ..produce_request("t", 0, batch(&[value])) };
    client.call(&request, 9).await.responses[0].partition_responses[0].error_code
}

async fn latest_offset(client: &mut Client) -> i64 {
    let partitions = vec![ListOffsetsPartition { timestamp: LATEST, ..Default::default() }];
    let topics = vec![ListOffsetsTopic { name: "t".into(), partitions, ..Default::default() }];
    let request = ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };
    client.call(&request, 4).await.topics[0].partitions[0].offset
}

/// Returns the values in the topic after `scenario` and a power cut that loses unflushed data.
fn surviving_values<F: Future<Output = ()>>(scenario: impl FnOnce(SimHost) -> F) -> Vec<String> {
    let disk = Arc::new(MemoryDisk::default());
    let ((), _) = sim::run_on(1, disk.clone(), scenario);
    // A power cut may keep some unflushed data, so only the shortest result of ten power cuts counts as
    // durable.
    let survivors = (0..10).map(|seed| {
        let after = Arc::new(disk.after_power_cut(seed));
        let read = |host: SimHost| async move {
            let (_running, mut client) = start_and_connect(&host, &[]).await;
            values(&client.call(&fetch_request("t", 0, 0, 0), 11).await)
        };
        sim::run_on(2, after, read).0
    });
    survivors.min_by_key(Vec::len).expect("ten results")
}

#[test]
fn records_acknowledged_with_acks_all_survive_a_power_cut() {
    let survivors = surviving_values(|host| async move {
        let (_running, mut client) = start_and_connect(&host, &[]).await;
        client.create_topic("t", 1).await;
        for value in ["a", "b", "c"] {
            assert_eq!(produce(&mut client, -1, value).await, 0);
        }
    });
    assert_eq!(survivors, ["a", "b", "c"]);
}

#[test]
fn page_cache_durability_can_lose_the_last_second() {
    let survivors = surviving_values(|host| async move {
        let (_running, mut client) = start_and_connect(&host, &["klamm.durability=page_cache"]).await;
        client.create_topic("t", 1).await;
        assert_eq!(produce(&mut client, -1, "a").await, 0);
        host.sleep_until(host.mono().plus_ms(1_100)).await;
        assert_eq!(produce(&mut client, -1, "b").await, 0);
    });
    assert_eq!(survivors, ["a"]);
}

#[test]
fn flush_messages_delays_the_response_and_flush_ms_bounds_the_unflushed_time() {
    let by_count = surviving_values(|host| async move {
        let properties = ["klamm.durability=page_cache", "log.flush.interval.messages=2"];
        let (_running, mut client) = start_and_connect(&host, &properties).await;
        client.create_topic("t", 1).await;
        for value in ["a", "b", "c"] {
            assert_eq!(produce(&mut client, 1, value).await, 0);
        }
    });
    assert_eq!(by_count, ["a", "b"]);
    let by_time = surviving_values(|host| async move {
        let properties = ["klamm.durability=page_cache", "log.flush.interval.ms=100"];
        let (_running, mut client) = start_and_connect(&host, &properties).await;
        client.create_topic("t", 1).await;
        assert_eq!(produce(&mut client, 1, "a").await, 0);
        host.sleep_until(host.mono().plus_ms(120)).await;
        assert_eq!(produce(&mut client, 1, "b").await, 0);
    });
    assert_eq!(by_time, ["a"]);
}

#[test]
fn list_offsets_covers_acknowledged_records_and_fetch_hides_unflushed_ones() {
    sim::run(1, |host| async move {
        let (running, mut client) = start_and_connect(&host, &[]).await;
        client.create_topic("t", 1).await;
        assert_eq!(produce(&mut client, 1, "a").await, 0);
        // The record is not flushed yet. It stays invisible until a ListOffsets request for the latest offset
        // waits for the flush.
        let mut other = Client::connect(&host, &running);
        assert!(values(&other.call(&fetch_request("t", 0, 0, 0), 11).await).is_empty());
        assert_eq!(latest_offset(&mut client).await, 1);
        assert_eq!(values(&other.call(&fetch_request("t", 0, 0, 0), 11).await), ["a"]);
    });
}

#[test]
fn a_background_flush_wakes_a_waiting_fetch() {
    sim::run(1, |host| async move {
        let (running, mut client) = start_and_connect(&host, &[]).await;
        client.create_topic("t", 1).await;
        let mut consumer = Client::connect(&host, &running);
        consumer.send(&fetch_request("t", 0, 0, 10_000), 11).await;
        host.sleep_until(host.mono().plus_ms(50)).await;
        let started_at = host.mono();
        assert_eq!(produce(&mut client, 1, "a").await, 0);
        consumer.receive().await.expect("receives a response");
        assert!(
            host.mono().since_ms(started_at) < 100,
            "the fetch should complete within milliseconds, not at its timeout"
        );
    });
}

#[test]
fn a_failed_flush_returns_a_storage_error_to_every_waiting_producer() {
    let disk = Arc::new(MemoryDisk::default());
    let faulty = disk.clone();
    sim::run_on(1, disk, |host| async move {
        let (running, mut client) = start_and_connect(&host, &[]).await;
        client.create_topic("t", 1).await;
        assert_eq!(produce(&mut client, -1, "a").await, 0);
        faulty.inject(Fault::Sync(std::io::ErrorKind::Other));
        let mut other = Client::connect(&host, &running);
        other.send(&produce_request("t", 0, batch(&["b"])), 9).await;
        assert_eq!(produce(&mut client, -1, "c").await, KAFKA_STORAGE_ERROR);
        let frame = other.receive().await.expect("receives a response");
        let (_, body): (_, ProduceResponse) =
            wire::decode_response(frame, ProduceRequest::API_KEY, 9).expect("decodes");
        assert_eq!(body.responses[0].partition_responses[0].error_code, KAFKA_STORAGE_ERROR);
    });
}
