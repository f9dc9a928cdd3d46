//! Tests of SASL session expiry, re-authentication, delegation tokens and denied fetches in virtual time.

use klamm_cluster::acl::{ALLOW, LITERAL, Operation, ResourceType};
use klamm_protocol::messages::alter_user_scram_credentials::{
    AlterUserScramCredentialsRequest, ScramCredentialDeletion, ScramCredentialUpsertion,
};
use klamm_protocol::messages::api_versions::ApiVersionsRequest;
use klamm_protocol::messages::create_acls::{AclCreation, CreateAclsRequest};
use klamm_protocol::messages::create_delegation_token::CreateDelegationTokenRequest;
use klamm_protocol::messages::sasl_authenticate::SaslAuthenticateRequest;
use klamm_protocol::messages::sasl_handshake::SaslHandshakeRequest;
use klamm_security::jaas::PLAIN_MODULE;
use klamm_security::sasl::{ClientStep, Mechanism, SaslClient, SaslCredentials};
use klamm_security::scram::Hash;

use super::*;

impl Client {
    async fn sasl_handshake(&mut self, mechanism: &'static str) -> Result<(), ErrorCode> {
        ErrorCode::check(self.call(&SaslHandshakeRequest { mechanism: mechanism.into() }, 1).await.error_code)
    }

    /// Authenticates with SASL/PLAIN and returns the session lifetime in milliseconds.
    async fn authenticate_plain(&mut self, user: &str) -> Result<i64, ErrorCode> {
        self.sasl_handshake("PLAIN").await?;
        let response =
            self.call(&SaslAuthenticateRequest { auth_bytes: format!("\0{user}\0pw").into() }, 1).await;
        ErrorCode::check(response.error_code).map(|()| response.session_lifetime_ms)
    }

    async fn authenticate_scram(&mut self, user: &str, password: &str) {
        self.sasl_handshake("SCRAM-SHA-256").await.unwrap();
        let login = SaslCredentials {
            mechanism: Mechanism::Scram(Hash::Sha256),
            user: user.to_owned(),
            password: password.to_owned(),
        };
        let first = SaslClient::with_password(&login, 7);
        let challenge = self.call(&SaslAuthenticateRequest { auth_bytes: first.message().into() }, 1).await;
        let ClientStep::Continue(second) = first.step(&challenge.auth_bytes) else {
            panic!("the challenge is invalid")
        };
        assert_eq!(
            self.call(&SaslAuthenticateRequest { auth_bytes: second.message().into() }, 1).await.error_code,
            0
        );
    }

    async fn is_served(&mut self) -> bool {
        self.send(&MetadataRequest::default(), 9).await;
        self.receive().await.is_some()
    }
}

/// Runs `scenario` with the given session lifetime and a client that is authenticated as user `a`.
fn with_session_lifetime(ms: i64, scenario: impl AsyncFnOnce(&Broker, Client)) {
    let settings = format!(
        "listeners=SASL_PLAINTEXT://127.0.0.1:9092\nsasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256\n\
        listener.name.sasl_plaintext.plain.sasl.jaas.config={PLAIN_MODULE} required user_a=pw user_b=pw;\n\
        listener.name.sasl_plaintext.plain.connections.max.reauth.ms={ms}\n\
        delegation.token.secret.key=k\ndelegation.token.expiry.check.interval.ms=10000"
    );
    sim::run(1, |host| async move {
        let running = start_with(&host, &Vec::from_iter(settings.lines().map(str::to_owned))).await.unwrap();
        let mut client = Client::connect(&host, &running);
        assert_eq!(client.authenticate_plain("a").await, Ok(ms));
        scenario(running.broker(), client).await;
    });
}

async fn sleep_ms(broker: &Broker, ms: u64) {
    broker.host.sleep_until(broker.host.mono().plus_ms(ms)).await;
}

#[test]
fn an_expired_session_accepts_only_reauthentication() {
    with_session_lifetime(5_000, async |broker, mut client| {
        sleep_ms(broker, 6_000).await;
        assert_eq!(client.authenticate_plain("a").await, Ok(5_000));
        assert_eq!(client.authenticate_plain("a").await, Err(ErrorCode::IllegalSaslState));
        assert!(client.is_served().await);
        sleep_ms(broker, 5_000).await;
        assert!(!client.is_served().await);
    });
    with_session_lifetime(0, async |_, mut client| {
        assert_eq!(client.authenticate_plain("a").await, Err(ErrorCode::IllegalSaslState))
    });
}

#[test]
fn a_mismatched_or_incomplete_reauthentication_closes_the_connection() {
    for case in 0..4 {
        with_session_lifetime(5_000, async |broker, mut client| {
            match case {
                0 | 1 => assert_eq!(
                    client.authenticate_plain(["b", "nobody"][case]).await,
                    Err(ErrorCode::SaslAuthenticationFailed)
                ),
                2 => assert_eq!(
                    client.sasl_handshake("SCRAM-SHA-256").await,
                    Err(ErrorCode::UnsupportedSaslMechanism)
                ),
                _ => {
                    client.sasl_handshake("PLAIN").await.unwrap();
                    client.send(&MetadataRequest::default(), 9).await;
                }
            }
            assert!(client.receive().await.is_none() && broker.host.mono().0 < 60_000, "{case}");
        });
    }
}

#[test]
fn a_request_sent_before_the_session_expires_is_served_after_throttling() {
    with_session_lifetime(5_000, async |_, mut client| {
        client.call(&quotas::quota("user", "producer_byte_rate", 1e3), 1).await;
        assert!(client.call(&quotas::records(20_000), 9).await.throttle_time_ms > 9_000);
        assert!(client.is_served().await);
    });
}

#[test]
fn deleting_a_user_closes_its_connections_even_if_the_user_is_recreated() {
    sim::run(1, |host| async move {
        let settings = [
            "listeners=PLAINTEXT://127.0.0.1:9092,SASL_PLAINTEXT://127.0.0.1:9094",
            "sasl.enabled.mechanisms=SCRAM-SHA-256",
        ];
        let running = start_with(&host, &settings.map(str::to_owned)).await.unwrap();
        let mut admin = Client::connect(&host, &running);
        let set = |password: &str| {
            let salt = format!("salt of {password}");
            let upsertion = ScramCredentialUpsertion {
                name: "app".into(),
                mechanism: Hash::Sha256 as i8,
                iterations: 4096,
                salted_password: Hash::Sha256.salted_password(password, salt.as_bytes(), 4096).into(),
                salt: salt.into(),
            };
            AlterUserScramCredentialsRequest { upsertions: vec![upsertion], ..Default::default() }
        };
        let deletions = vec![ScramCredentialDeletion { name: "app".into(), mechanism: Hash::Sha256 as i8 }];
        admin.call(&set("first"), 0).await;

        let transport = host.connect_client(running.addresses()[1].1).unwrap();
        let mut app = Client { transport, inbox: BytesMut::new(), next_correlation_id: 1 };
        app.authenticate_scram("app", "first").await;
        admin.call(&set("second"), 0).await;
        assert!(app.is_served().await, "a password change should not close connections");
        admin.call(&AlterUserScramCredentialsRequest { deletions, ..Default::default() }, 0).await;
        admin.call(&set("third"), 0).await;
        assert!(!app.is_served().await);
    });
}

#[test]
fn expired_delegation_tokens_are_removed() {
    with_session_lifetime(0, async |broker, mut client| {
        for max_lifetime_ms in [1_000, -1] {
            assert_eq!(
                client
                    .call(&CreateDelegationTokenRequest { max_lifetime_ms, ..Default::default() }, 3)
                    .await
                    .error_code,
                0
            );
        }
        sleep_ms(broker, 12_000).await;
        assert_eq!(broker.image.load().tokens().len(), 1);
    });
}

#[test]
fn api_versions_after_the_handshake_gets_an_error_and_ends_the_connection() {
    let settings = ["listeners=SASL_PLAINTEXT://127.0.0.1:9092", "sasl.enabled.mechanisms=SCRAM-SHA-256"];
    sim::run(1, |host| async move {
        let running = start_with(&host, &settings.map(str::to_owned)).await.unwrap();
        let mut client = Client::connect(&host, &running);
        client.sasl_handshake("SCRAM-SHA-256").await.unwrap();

        let response = client.call(&ApiVersionsRequest::default(), 0).await;
        assert_eq!(ErrorCode::of(response.error_code), ErrorCode::IllegalSaslState);
        assert_eq!(client.receive().await, None);
    });
}

#[test]
fn a_client_has_no_fetch_session_while_one_of_its_partitions_is_denied() {
    let settings = format!(
        "listeners=SASL_PLAINTEXT://127.0.0.1:9092\nsasl.enabled.mechanisms=PLAIN\n\
        listener.name.sasl_plaintext.plain.sasl.jaas.config={PLAIN_MODULE} required user_root=pw user_a=pw;\n\
        authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\nsuper.users=User:root"
    );
    sim::run(1, |host| async move {
        let running = start_with(&host, &Vec::from_iter(settings.lines().map(str::to_owned))).await.unwrap();
        let mut root = Client::connect(&host, &running);
        root.authenticate_plain("root").await.unwrap();
        root.create_topic("open", 1).await;
        root.create_topic("closed", 1).await;
        let creations = vec![AclCreation {
            resource_type: ResourceType::Topic as i8,
            resource_name: "open".into(),
            resource_pattern_type: LITERAL,
            principal: "User:a".into(),
            host: "*".into(),
            operation: Operation::Read as i8,
            permission_type: ALLOW,
        }];
        assert_eq!(root.call(&CreateAclsRequest { creations }, 3).await.results[0].error_code, 0);

        let mut client = Client::connect(&host, &running);
        client.authenticate_plain("a").await.unwrap();
        let mut fetch = async |topic, session_id, session_epoch| {
            client
                .call(&FetchRequest { session_id, session_epoch, ..fetch_request(topic, 0, 0, 0) }, 11)
                .await
        };
        assert_eq!(fetch("closed", 0, 0).await.session_id, 0);
        let session_id = fetch("open", 0, 0).await.session_id;
        assert_eq!(running.broker().fetch_sessions.count(), 1);

        let response = fetch("closed", session_id, 1).await;
        let closed = response.responses.iter().find(|topic| topic.topic == "closed").unwrap();
        assert_eq!(closed.partitions[0].error_code, ErrorCode::TopicAuthorizationFailed.code());
        assert_eq!((response.session_id, running.broker().fetch_sessions.count()), (0, 0));
    });
}
