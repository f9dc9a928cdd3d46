//! Tests quotas and SASL session expiry in a cluster of several nodes.

use klamm_host::Host;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::create_delegation_token::CreateDelegationTokenRequest;
use klamm_security::jaas::PLAIN_MODULE;

use super::client::create_topic_request;
use super::{STATIC_QUORUM, run};
use crate::simulation::quotas::quota;

#[test]
fn replicas_are_exempt_from_quotas_mutation_quota_is_cluster_wide_and_nodes_reauthenticate() {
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
    run(1, &settings, async |cluster| {
        let topic_id = cluster.start_with_topic(&[1, 2, 3]).await;
        for (key, rate) in [("consumer_byte_rate", 1.0), ("controller_mutation_rate", 0.001)] {
            assert_eq!(
                cluster.send_request(2, &quota("user", key, rate)).await.unwrap().entries[0].error_code,
                0
            );
        }
        cluster.sleep(20_000).await;
        let start = cluster.client.mono();
        for _ in 0..3 {
            assert_eq!(cluster.produce(1, topic_id, "x").await, Some(ErrorCode::None));
        }
        assert!(cluster.client.mono().since_ms(start) < 5_000);
        assert_eq!(
            cluster.send_request(1, &create_topic_request("a", &[1])).await.unwrap().topics[0].error_code,
            0
        );
        let throttled = cluster.send_request(3, &create_topic_request("b", &[1])).await.unwrap();
        assert_eq!(
            (ErrorCode::of(throttled.topics[0].error_code), throttled.throttle_time_ms / 100_000),
            (ErrorCode::ThrottlingQuotaExceeded, 9)
        );
        // No controller is available, so the rejection must come from the broker itself.
        [2, 3].into_iter().for_each(|node| cluster.kill(node));
        cluster.sleep(10_000).await;
        let token = cluster.send_request(1, &CreateDelegationTokenRequest::default()).await.unwrap();
        assert_eq!(token.error_code, ErrorCode::DelegationTokenRequestNotAllowed.code());
    });
}
