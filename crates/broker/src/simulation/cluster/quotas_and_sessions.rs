//! Tests quotas and SASL session expiry in a cluster of several nodes.

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::create_delegation_token::CreateDelegationTokenRequest;
use klamm_security::jaas::PLAIN_MODULE;

use super::client::create_topic_request;
use super::{Cluster, NODES, STATIC_QUORUM, run};
use crate::simulation::quotas::quota;

/// Long enough for the sessions between the nodes to expire several times.
const SEVERAL_SESSIONS_MS: u64 = 20_000;

/// Runs a cluster whose nodes must authenticate to the controllers again every three seconds.
fn run_with_short_sessions(test: impl AsyncFnOnce(&mut Cluster)) {
    let jaas = format!(
        "listener.name.controller.plain.sasl.jaas.config={PLAIN_MODULE} required username=n password=p user_n=p;"
    );
    let settings = [
        STATIC_QUORUM,
        &jaas,
        "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:SASL_PLAINTEXT",
        "sasl.enabled.mechanisms=PLAIN",
        "sasl.mechanism.controller.protocol=PLAIN",
        "klamm.sasl.plain.allow.cleartext=true",
        "connections.max.reauth.ms=3000",
    ];
    run(1, &settings, test);
}

async fn set_user_quota(cluster: &mut Cluster, key: &'static str, rate: f64) {
    let response = cluster.send_request(2, &quota("user", key, rate)).await.unwrap();
    assert_eq!(response.entries[0].error_code, 0);
}

#[test]
fn nodes_reach_the_controller_after_their_sessions_have_expired() {
    run_with_short_sessions(async |cluster| {
        cluster.start_with_topic(&NODES).await;
        cluster.sleep(SEVERAL_SESSIONS_MS).await;

        for (node, topic) in NODES.into_iter().zip(["a", "b", "c"]) {
            let created = cluster.send_request(node, &create_topic_request(topic, &NODES)).await.unwrap();
            assert_eq!(created.topics[0].error_code, 0);
        }
    });
}

#[test]
fn replicas_are_exempt_from_the_consumer_quota() {
    run_with_short_sessions(async |cluster| {
        let topic_id = cluster.start_with_topic(&NODES).await;
        set_user_quota(cluster, "consumer_byte_rate", 1.0).await;
        cluster.sleep(SEVERAL_SESSIONS_MS).await;

        let start = cluster.client.mono();
        for _ in 0..3 {
            assert_eq!(cluster.produce(1, topic_id, "x").await, Some(ErrorCode::None));
        }
        assert!(cluster.client.mono().since_ms(start) < 5_000);
    });
}

#[test]
fn all_brokers_share_one_mutation_quota() {
    run_with_short_sessions(async |cluster| {
        cluster.start_with_topic(&NODES).await;
        // This allows one partition in 1,000 seconds.
        set_user_quota(cluster, "controller_mutation_rate", 0.001).await;
        cluster.sleep(SEVERAL_SESSIONS_MS).await;

        assert_eq!(
            cluster.send_request(1, &create_topic_request("a", &[1])).await.unwrap().topics[0].error_code,
            0
        );

        let throttled = cluster.send_request(3, &create_topic_request("b", &[1])).await.unwrap();
        assert_eq!(ErrorCode::of(throttled.topics[0].error_code), ErrorCode::ThrottlingQuotaExceeded);
        assert!((900_000..1_000_000).contains(&throttled.throttle_time_ms), "{throttled:?}");
    });
}

#[test]
fn a_broker_does_not_forward_the_token_request_of_an_unauthenticated_client() {
    run_with_short_sessions(async |cluster| {
        cluster.start_with_topic(&NODES).await;

        // No controller is available, so the rejection must come from the broker itself.
        [2, 3].into_iter().for_each(|node| cluster.kill(node));
        cluster.sleep(10_000).await;

        let token = cluster.send_request(1, &CreateDelegationTokenRequest::default()).await.unwrap();
        assert_eq!(token.error_code, ErrorCode::DelegationTokenRequestNotAllowed.code());
    });
}
