//! Tests of the response memory budget, and of requests that would multiply the broker's memory use.

use klamm_protocol::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use klamm_protocol::messages::describe_log_dirs::{DescribableLogDirTopic, DescribeLogDirsRequest};
use klamm_protocol::records::Codec;

use super::codes::{BROKER_RESOURCE, TOPIC_RESOURCE};
use super::*;
use crate::request::limits::fair::Holding;

/// This allows about 2,000 items in one request, and twice as many across all connections.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Runs `scenario` against a broker with a small response budget and a topic `t` with two partitions.
fn with_small_budget(scenario: impl AsyncFnOnce(&Broker, &dyn Fn() -> Client)) {
    sim::run(1, |host| async move {
        let running =
            start_with(&host, &[format!("klamm.response.max.bytes={RESPONSE_BYTES_MAX}")]).await.unwrap();
        Client::connect(&host, &running).create_topic("t", 2).await;
        scenario(running.broker(), &|| Client::connect(&host, &running)).await;
    });
}

/// Reserves all response memory under the same owner as the test clients. The holding becomes stale after two
/// seconds.
fn take_all_memory(broker: &Broker) -> Holding {
    let mut holding = broker.response_memory.holding("127.0.0.1".into());
    assert!(holding.try_grow(2 * RESPONSE_BYTES_MAX, broker.host.mono(), false));
    holding
}

/// Builds a fetch that lists one empty partition `count` times.
fn long_poll(count: usize, max_wait_ms: i32) -> FetchRequest {
    let mut request = fetch_request("t", 0, 0, max_wait_ms);
    request.topics[0].partitions = vec![request.topics[0].partitions[0].clone(); count];
    request
}

#[test]
fn a_large_request_waits_for_memory_and_small_ones_do_not() {
    with_small_budget(async |broker, connect| {
        let all = take_all_memory(broker);
        let started = broker.host.mono();
        connect().call(&long_poll(100, 0), 11).await;
        assert!(broker.host.mono().since_ms(started) < 500);
        let mut client = connect();
        client.send(&long_poll(1_800, 0), 11).await;
        tokio::select! {
            _ = client.receive() => panic!("the request was served although no memory was available"),
            () = broker.host.sleep_until(started.plus_ms(1_000)) => drop(all),
        }
        assert!(client.receive().await.is_some());
        assert!(broker.host.mono().since_ms(started) < 1_500);
        assert_eq!(broker.response_memory.used(), 0);
    });
}

#[test]
fn a_waiting_fetch_releases_the_memory_reserved_for_its_request() {
    with_small_budget(async |broker, connect| {
        let mut client = connect();
        client.send(&long_poll(1_800, i32::MAX), 11).await;
        broker.host.sleep_until(broker.host.mono().plus_ms(100)).await;
        assert_eq!(broker.response_memory.used(), 0);
    });
}

#[test]
fn pipelined_large_produce_requests_release_their_memory() {
    with_small_budget(async |broker, connect| {
        let mut client = connect();
        let mut request = produce_request("t", 0, batch(&["a"]));
        request.topic_data[0].partition_data = vec![request.topic_data[0].partition_data[0].clone(); 1_000];
        let started = broker.host.mono();
        for acks in [-1, 0, 0, 0, 0, 0, -1, -1, -1, -1] {
            client.send(&ProduceRequest { acks, ..request.clone() }, 9).await;
        }
        for _ in 0..5 {
            assert!(client.receive().await.is_some());
        }
        assert!(broker.host.mono().since_ms(started) < 2_000);
        assert_eq!(broker.response_memory.used(), 0);
    });
}

#[test]
fn many_stalled_requests_do_not_delay_another_address() {
    sim::run_world(1, |world| async move {
        let host = world.start("broker", Arc::default());
        let other = world.start("other", Arc::default());
        let settings = [
            "socket.request.max.bytes=1000000",
            "queued.max.request.bytes=1000000",
            "listeners=PLAINTEXT://broker:9092",
        ];
        let running = start_with(&host, &settings.map(str::to_owned)).await.unwrap();

        let mut stalled = Vec::new();
        for _ in 0..40 {
            let mut part = 900_000_u32.to_be_bytes().to_vec();
            part.resize(60_000, 0);
            let mut client = Client::connect(&host, &running);
            client.send_bytes(part.into()).await;
            stalled.push(client);
        }

        let transport = other.connect("broker", 9092).await.unwrap();
        let mut client = Client { transport, inbox: BytesMut::new(), next_correlation_id: 1 };
        client.create_topic("t", 1).await;
        let started = host.mono();
        assert_eq!(base_offset(&client.call(&quotas::records(300_000), 9).await), 0);
        assert!(host.mono().since_ms(started) < 400, "{}", host.mono().since_ms(started));
    });
}

#[test]
fn a_repeated_topic_is_described_once() {
    with_small_budget(async |broker, connect| {
        let topic_id = broker.image.load().topic_by_name("t").unwrap().id.0;
        let alias = |index: i32| MetadataRequestTopic { topic_id, name: Some(index.to_string().into()) };
        let request = MetadataRequest { topics: Some((0..100).map(alias).collect()), ..Default::default() };
        assert_eq!(connect().call(&request, 12).await.topics.len(), 1);

        let topic = DescribableLogDirTopic { topic: "t".into(), partitions: vec![1, 0] };
        let described = connect()
            .call(&DescribeLogDirsRequest { topics: Some(vec![topic; 100]), ..Default::default() }, 4)
            .await;
        let topics = &described.results[0].topics;
        assert_eq!((topics.len(), topics[0].partitions.len()), (1, 2));
    });
}

#[test]
fn describe_configs_rejects_resources_beyond_the_budget_except_existing_topics() {
    with_small_budget(async |_, connect| {
        let resource = |resource_type, name: &'static str| DescribeConfigsResource {
            resource_type,
            resource_name: name.into(),
            configuration_keys: None,
        };
        let with_key = |key: u32, resource| DescribeConfigsResource {
            configuration_keys: Some(vec![key.to_string().into()]),
            ..resource
        };
        let mut resources = Vec::from_iter((0..100).map(|key| with_key(key, resource(BROKER_RESOURCE, "1"))));
        resources.extend(vec![resource(TOPIC_RESOURCE, "t"); 100]);
        resources.push(with_key(0, resource(TOPIC_RESOURCE, "t")));

        let results =
            connect().call(&DescribeConfigsRequest { resources, ..Default::default() }, 4).await.results;
        assert_eq!(results.len(), 102, "a repeated resource is described once");
        let errors = [0, 99, 100, 101].map(|index| ErrorCode::of(results[index].error_code));
        assert_eq!(
            errors,
            [ErrorCode::None, ErrorCode::InvalidRequest, ErrorCode::None, ErrorCode::InvalidRequest]
        );
    });
}

#[test]
fn recompression_waits_for_memory_and_a_request_grows_by_no_more_than_the_limit() {
    with_small_budget(async |broker, connect| {
        let configs = vec![AlterableConfig {
            name: "compression.type".into(),
            config_operation: 0,
            value: Some("uncompressed".into()),
        }];
        let resources =
            vec![AlterConfigsResource { resource_type: TOPIC_RESOURCE, resource_name: "t".into(), configs }];
        connect().call(&IncrementalAlterConfigsRequest { resources, validate_only: false }, 1).await;
        let mut builder = BatchBuilder::new().codec(Codec::Zstd);
        builder.push(sim::WALL_START_MS, None, Some(&vec![b'x'; 300_000]), &[]);
        let batch = produce_request("t", 0, builder.build());
        let with_batches = |count| {
            let mut request = batch.clone();
            request.topic_data[0].partition_data = vec![batch.topic_data[0].partition_data[0].clone(); count];
            request
        };
        let mut client = connect();
        client.send(&with_batches(5), 9).await;
        assert!(client.receive().await.is_none());

        let _all = take_all_memory(broker);
        let started = broker.host.mono();
        let response = connect().call(&with_batches(4), 9).await;
        let offsets = response.responses[0].partition_responses.iter().map(|partition| partition.base_offset);
        assert_eq!(Vec::from_iter(offsets), [0, 1, 2, 3]);
        assert!(broker.host.mono().since_ms(started) >= 2_000);
        assert_eq!(broker.response_memory.used(), 0);
    });
}

#[test]
fn waiting_incremental_fetches_are_charged_for_their_sessions_and_respond_when_evicted() {
    with_small_budget(async |broker, connect| {
        connect().create_topic("wide", 3_000).await;
        let half = |session_id, session_epoch: i32| {
            let mut request = FetchRequest { session_id, session_epoch, ..fetch_request("wide", 0, 0, 0) };
            let first = request.topics[0].partitions[0].clone();
            let indexes = (0..1_500).map(|index| 1_500 * session_epoch + index);
            request.topics[0].partitions =
                indexes.map(|partition| FetchPartition { partition, ..first.clone() }).collect();
            request
        };
        let session_id = connect().call(&half(0, 0), 11).await.session_id;
        connect().call(&half(session_id, 1), 11).await;

        let mut waiting = Vec::new();
        for session_epoch in 2..8 {
            let mut client = connect();
            client
                .send(
                    &FetchRequest {
                        topics: Vec::new(),
                        max_wait_ms: i32::MAX,
                        ..half(session_id, session_epoch)
                    },
                    11,
                )
                .await;
            broker.host.sleep_until(broker.host.mono().plus_ms(50)).await;
            waiting.push(client);
        }

        assert_eq!(broker.response_memory.used(), 5 * 3_000 * 128);
        assert!(
            waiting[5].receive().await.is_some(),
            "a fetch that gets no memory should respond immediately"
        );

        connect().call(&long_poll(1_800, 0), 11).await;
        assert!(waiting[0].receive().await.is_some(), "an evicted fetch should respond");
    });
}

#[test]
fn an_overlong_topic_name_opens_no_fetch_session() {
    with_small_budget(async |_, connect| {
        for (name_bytes, has_session) in [(249, true), (250, false)] {
            let request =
                FetchRequest { session_epoch: 0, ..fetch_request(&"x".repeat(name_bytes), 0, 0, 0) };
            assert_eq!(connect().call(&request, 11).await.session_id != 0, has_session);
        }
    });
}
