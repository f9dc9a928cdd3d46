//! Tests of quotas in virtual time, with clients that ignore throttle times.

use futures_util::future::join_all;
use klamm_protocol::messages::alter_client_quotas::{
    AlterClientQuotasRequest, OpData, RequestEntityData, RequestEntryData,
};

use super::*;
use crate::peers::brokers::BrokerClient;
use crate::security::OutboundIdentity;

/// Builds a request that sets a quota for the default entity of a type. A value of 0 removes the quota.
pub(super) fn quota(entity_type: &'static str, key: &'static str, value: f64) -> AlterClientQuotasRequest {
    let entity = vec![RequestEntityData { entity_type: entity_type.into(), entity_name: None }];
    let ops = vec![OpData { key: key.into(), value, remove: value == 0.0 }];
    AlterClientQuotasRequest { entries: vec![RequestEntryData { entity, ops }], validate_only: false }
}

/// Runs `scenario` under `quota`, with topic `t` and a connection idle timeout of 3 s.
fn with_quota(quota: AlterClientQuotasRequest, scenario: impl AsyncFnOnce(&SimHost, &dyn Fn() -> Client)) {
    sim::run(1, |host| async move {
        let running = start_with(
            &host,
            &[
                "connections.max.idle.ms=3000".to_owned(),
                "queued.max.request.bytes=4000000".to_owned(),
                "socket.request.max.bytes=2000000".to_owned(),
            ],
        )
        .await
        .unwrap();
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        assert_eq!(client.call(&quota, 1).await.entries[0].error_code, 0);
        scenario(&host, &|| Client::connect(&host, &running)).await;
    });
}

pub(super) fn records(bytes: usize) -> ProduceRequest {
    produce_request("t", 0, batch(&[&"x".repeat(bytes)]))
}

#[test]
fn a_throttled_response_is_sent_immediately_and_the_next_request_waits_without_idling_out() {
    with_quota(quota("user", "producer_byte_rate", 1e3), async |host, connect| {
        let mut client = connect();
        let started_at = host.mono();
        // Posing as a replica in a fetch does not exempt the connection's other requests from the quota.
        client.call(&FetchRequest { replica_id: 7, ..Default::default() }, 11).await;
        assert_eq!(client.call(&records(30_000), 9).await.throttle_time_ms / 1_000, 20);
        assert!(host.mono().since_ms(started_at) < 1_000);
        client.call(&quota("user", "producer_byte_rate", 0.0), 1).await;
        assert_eq!(host.mono().since_ms(started_at) / 1_000, 20);
        assert_eq!(client.call(&records(30_000), 9).await.throttle_time_ms, 0);
    });
}

#[test]
fn requests_that_a_throttled_producer_sent_before_disconnecting_are_written() {
    with_quota(quota("client-id", "producer_byte_rate", 100.0), async |host, connect| {
        let mut client = connect();
        for _ in 0..3 {
            client.send(&ProduceRequest { acks: 0, ..records(2_000) }, 9).await;
        }
        drop(client);
        for (pause_ms, count) in [(5_000, 1), (60_000, 3)] {
            host.sleep_until(host.mono().plus_ms(pause_ms)).await;
            assert_eq!(values(&connect().call(&fetch_request("t", 0, 0, 0), 11).await).len(), count);
        }
    });
}

#[test]
fn throttled_producers_do_not_exhaust_request_memory_and_resume_when_the_quota_changes() {
    with_quota(quota("user", "producer_byte_rate", 1.0), async |host, connect| {
        let started_at = host.mono();
        let mut clients = Vec::new();
        let frames = [900_000, 20_000]
            .map(|bytes| wire::encode_request(&records(bytes), 9, 1, None).unwrap())
            .concat();
        for _ in 0..12 {
            let mut client = connect();
            client.send_bytes(frames.clone().into()).await;
            assert!(client.receive().await.is_some());
            clients.push(client);
        }
        connect().call(&quota("user", "producer_byte_rate", 0.0), 1).await;
        for mut client in clients {
            assert!(client.receive().await.is_some());
        }
        assert!(host.mono().since_ms(started_at) < 10_000);
    });
}

#[test]
fn consumers_share_a_quota_evenly_even_if_one_batch_exceeds_all_windows() {
    with_quota(quota("user", "consumer_byte_rate", 1e3), async |host, connect| {
        for _ in 0..3 {
            connect().call(&records(20_000), 9).await;
        }
        let end = host.mono().plus_ms(1_200_000);
        let counts = join_all((0..3).map(async |_| {
            let mut client = connect();
            let mut count = 0;
            while host.mono() < end {
                count += values(&client.call(&fetch_request("t", 0, 0, 0), 11).await).len();
            }
            count
        }))
        .await;
        assert!(counts.iter().all(|count| (20..=23).contains(count)), "{counts:?}");
    });
}

#[test]
fn reconnecting_does_not_escape_a_fetch_quota() {
    with_quota(quota("user", "consumer_byte_rate", 1e3), async |host, connect| {
        connect().call(&records(20_000), 9).await;
        let fetch = FetchRequest { session_epoch: 0, ..fetch_request("t", 0, 0, 0) };
        let started_at = host.mono();
        assert_eq!(values(&connect().call(&fetch, 11).await).len(), 1);

        for _ in 0..100 {
            let throttled = connect().call(&fetch, 11).await;
            assert!(
                throttled.responses.is_empty() && throttled.session_id == 0 && throttled.throttle_time_ms > 0
            );
        }

        host.sleep_until(started_at.plus_ms(30_000)).await;
        let started_at = host.mono();
        let times = join_all((0..5).map(async |_| {
            let mut client = connect();
            while client.call(&fetch, 11).await.responses.is_empty() {}
            host.mono().since_ms(started_at) / 10_000
        }))
        .await;
        assert_eq!(
            times.iter().max(),
            Some(&9),
            "expected five batches of 20 seconds each, less 10 seconds of initial credit: {times:?}"
        );
    });
}

#[test]
fn refunds_do_not_cancel_an_earlier_debt() {
    with_quota(quota("user", "consumer_byte_rate", 1e3), async |host, connect| {
        connect().call(&records(200_000), 9).await;
        let fetch = fetch_request("t", 0, 0, 0);
        let mut clients = Vec::from_iter((0..40).map(|_| connect()));
        for client in &mut clients {
            client.call(&fetch, 11).await;
        }
        drop(clients);
        host.sleep_until(host.mono().plus_ms(2_000)).await;
        assert!(connect().call(&fetch, 11).await.responses.is_empty());
    });
}

#[test]
fn a_connection_that_closes_while_throttled_leaves_no_debt() {
    with_quota(quota("user", "consumer_byte_rate", 1e3), async |host, connect| {
        connect().call(&records(20_000), 9).await;
        let mut throttle_ms = 0;
        for _ in 0..5 {
            throttle_ms = connect().call(&fetch_request("t", 0, 0, 0), 11).await.throttle_time_ms;
            host.sleep_until(host.mono().plus_ms(100)).await;
        }
        assert!((25_000..31_000).contains(&throttle_ms), "{throttle_ms}");
    });
}

#[test]
fn throttled_dead_letters_do_not_delay_other_inter_broker_requests() {
    sim::run(1, |host| async move {
        let running = start_with(&host, &["listeners=PLAINTEXT://127.0.0.1:9092".to_owned()]).await.unwrap();
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        client.call(&quota("user", "producer_byte_rate", 1e3), 1).await;

        let broker = running.broker();
        let started_at = host.mono();
        let image = broker.image.load_full();
        let node = broker.config.node_id;
        let brokers = BrokerClient::new(
            host.to_host(),
            node,
            "PLAINTEXT".to_owned(),
            OutboundIdentity::plain(String::new()),
            60_000,
        );
        let dead_letters = ProduceRequest {
            topic_data: vec![TopicProduceData {
                topic_id: image.topic_by_name("t").unwrap().id.0,
                ..records(30_000).topic_data.remove(0)
            }],
            ..records(0)
        };

        assert!(brokers.produce(&image, node, &dead_letters).await.unwrap().throttle_time_ms > 10_000);
        brokers.send(&image, node, &ApiVersionsRequest::default(), 0).await.unwrap();
        assert!(host.mono().since_ms(started_at) < 1_000);
    });
}

#[test]
fn partition_creation_over_the_quota_is_rejected_and_old_versions_are_throttled_instead() {
    with_quota(quota("user", "controller_mutation_rate", 1.0), async |_, connect| {
        let create = async |names: &[&'static str], version| {
            let topics = names.iter().map(|name| CreatableTopic {
                name: (*name).into(),
                num_partitions: 26,
                replication_factor: 1,
                ..Default::default()
            });
            let response = connect()
                .call(&CreateTopicsRequest { topics: topics.collect(), ..Default::default() }, version)
                .await;
            (
                Vec::from_iter(response.topics.iter().map(|topic| ErrorCode::of(topic.error_code))),
                response.throttle_time_ms / 10_000,
            )
        };

        assert_eq!(create(&["no good"], 6).await, (vec![ErrorCode::InvalidTopicException], 0));
        assert_eq!(
            create(&["a", "b"], 6).await,
            (vec![ErrorCode::None, ErrorCode::ThrottlingQuotaExceeded], 1)
        );

        let metadata = MetadataRequest {
            topics: Some(vec![MetadataRequestTopic { name: Some("b".into()), ..Default::default() }]),
            ..Default::default()
        };
        connect().call(&metadata, 9).await;
        let refunded = CreatableTopic { name: "no good".into(), num_partitions: 9_000, ..Default::default() };
        connect().call(&CreateTopicsRequest { topics: vec![refunded], ..Default::default() }, 5).await;
        assert_eq!(create(&["b", "c"], 5).await, (vec![ErrorCode::None; 2], 6));
    });
}

#[test]
fn connections_from_an_ip_address_are_limited_to_its_creation_rate() {
    with_quota(quota("ip", "connection_creation_rate", 2.0), async |host, connect| {
        let end = host.mono().plus_ms(60_000);
        let mut served = 0;
        while host.mono() < end {
            let mut client = connect();
            client.send(&ApiVersionsRequest::default(), 0).await;
            served += usize::from(client.receive().await.is_some());
        }
        assert!((138..=141).contains(&served), "{served}");
    });
}
