//! Tests of the registry on a real broker: its topic, other registries, and the port's access checks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::Request;
use futures_util::future::join_all;
use klamm_client::admin::{ConfigChange, ConfigKind, ConfigResource};
use klamm_client::wire::Connection;
use klamm_client::{NewTopic, Properties};
use klamm_http::{Authenticator, Port, PortSettings};
use klamm_protocol::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol};
use klamm_protocol::messages::leave_group::LeaveGroupRequest;
use klamm_registry::{Registry, RegistrySettings};
use klamm_testing::Cluster;
use serde_json::{Value, json};
use tower_service::Service as _;

use crate::routes::Line;

// The values of `error_code` in a response.
const NO_ERROR: u64 = 0;
const BAD_REQUEST: u64 = 400;
const FORBIDDEN: u64 = 40301;
const INVALID_SCHEMA: u64 = 42201;
const TOO_LARGE: u64 = 42209;

const FIRST: &str = r#"POST /subjects/s/versions {"schema":<A>} => {"id":1}"#;

pub fn registry(cluster: &Cluster) -> Registry {
    let mut settings = RegistrySettings::from_properties(&BTreeMap::new()).unwrap();
    settings.has_authorizer = false;
    Registry::new(
        settings,
        cluster.into(),
        Authenticator::from_properties(&Properties::new().set("bootstrap.servers", cluster.address()))
            .unwrap(),
    )
}

pub async fn run_transcript(router: &Router, script: &str) {
    for line in Line::all(script) {
        line.check(&send(router, line.method, line.target, &[], json!(line.body).to_string()).await);
    }
}

pub async fn eventually(mut condition: impl AsyncFnMut() -> bool) {
    let started_at = Instant::now();
    while !condition().await {
        assert!(
            started_at.elapsed() < Duration::from_secs(60),
            "the condition was not met within 60 seconds"
        );
    }
}

async fn send(router: &Router, method: &str, target: &str, headers: &[(&str, &str)], body: String) -> Value {
    let request =
        headers.iter().fold(Request::builder().method(method).uri(target), |request, &(name, value)| {
            request.header(name, value)
        });
    let (head, body) =
        router.clone().call(request.body(Body::from(body)).unwrap()).await.unwrap().into_parts();
    let response: Value = serde_json::from_slice(&to_bytes(body, usize::MAX).await.unwrap()).unwrap();
    assert_eq!(head.headers["content-type"], "application/vnd.schemaregistry.v1+json");
    assert!(response["error_code"].as_u64().unwrap_or(200).to_string().starts_with(head.status.as_str()));
    response
}

#[tokio::test]
#[ignore = "slow"]
async fn the_first_change_creates_the_topic_and_all_registries_see_changes_immediately() {
    let cluster = Cluster::start().await;
    let routers = [(); 3].map(|()| registry(&cluster).router());
    run_transcript(&routers[0], "GET /subjects => []\nPOST /subjects/s/versions {} => !42201").await;
    assert!(cluster.admin().list_topics().await.unwrap().is_empty());
    let register = async |number: usize| {
        let body = json!({ "schema": format!(r#"{{"type":"fixed","name":"F","size":{number}}}"#) });
        let id = send(&routers[number % 3], "POST", "/subjects/s/versions?force", &[], body.to_string())
            .await["id"]
            .to_string();
        run_transcript(&routers[(number + 1) % 3], &format!("GET /schemas/ids/{id} => {body}")).await;
        id
    };
    assert_eq!(BTreeSet::from_iter(join_all((1..=30).map(register)).await).len(), 30);
    assert_eq!(Vec::from_iter(cluster.admin().list_topics().await.unwrap().into_keys()), ["_schemas"]);

    run_transcript(&routers[0], r#"POST /subjects/:.c:t/versions {"schema":<A>} => {"id":1}"#).await;
    run_transcript(&routers[1], r#"GET /schemas/ids/1?subject=t => {"schema":<A>}"#).await;

    cluster.admin().delete_topics(["_schemas"]).await.unwrap().one().unwrap();
    // A running registry does not assign the IDs of the deleted topic again.
    let next = r#"POST /subjects/s/versions {"schema":<A>} => {"id":31}"#;
    run_transcript(&routers[0], next).await;
    run_transcript(&routers[1], "GET /subjects/s/versions => [1]").await;
    cluster.kill(1);
    run_transcript(&routers[1], &format!("{next}\nGET /schemas/ids/31?subject=other => {{\"schema\":<A>}}"))
        .await;
}

#[tokio::test]
async fn a_topic_that_would_lose_schemas_is_not_used_until_it_is_fixed() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let registry = registry(&cluster);

    admin.create_topics([NewTopic::new("_schemas").partitions(2)]).await.unwrap().one().unwrap();
    assert!(
        registry.load().await.is_err_and(
            |error| !error.is_transient && error.to_string().contains("klamm topic delete _schemas")
        )
    );

    admin.delete_topics(["_schemas"]).await.unwrap().one().unwrap();
    admin.create_topics([NewTopic::new("_schemas")]).await.unwrap().one().unwrap();
    let rejected = "PUT /config {\"compatibility\":\"FULL\"} => !50001 klamm config set topic _schemas cleanup.policy=compact";
    run_transcript(&registry.router(), rejected).await;

    for (policy, script) in [("compact", FIRST), ("compact,delete", rejected)] {
        let change = [("cleanup.policy".to_owned(), ConfigChange::Set(policy.to_owned()))];
        admin
            .alter_configs([(ConfigResource::new(ConfigKind::Topic, "_schemas"), change.into())].into())
            .await
            .unwrap()
            .one()
            .unwrap();
        run_transcript(&registry.router(), script).await;
    }
}

#[tokio::test]
async fn the_registry_is_read_only_while_another_implementation_is_running() {
    let cluster = Cluster::start().await;
    let router = registry(&cluster).router();
    let other = Connection::open(&cluster).await.unwrap();
    run_transcript(&router, FIRST).await;
    cluster.admin().group_offsets(["schema-registry"]).await.unwrap().one().unwrap();

    for (protocol_type, outcome) in [("sr", "!42205 is read-only"), ("consumer", r#"{"id":2}"#)] {
        let join = JoinGroupRequest {
            group_id: "schema-registry".into(),
            session_timeout_ms: 60_000,
            rebalance_timeout_ms: 60_000,
            protocol_type: protocol_type.into(),
            protocols: vec![JoinGroupRequestProtocol { name: "v0".into(), ..Default::default() }],
            ..Default::default()
        };
        let member_id = other.call(&join, 3).await.unwrap().member_id;
        run_transcript(
            &router,
            &format!("{FIRST}\nPOST /subjects/s/versions {{\"schema\":<B>}} => {outcome}"),
        )
        .await;
        other
            .call(&LeaveGroupRequest { group_id: join.group_id, member_id, ..Default::default() }, 2)
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn a_port_rejects_anonymous_remote_callers_and_cross_site_requests() {
    let cluster = Cluster::start().await;
    let registry = registry(&cluster);
    let localhost = ("host", "localhost");

    for (address, anonymous, headers, codes) in [
        ("127.0.0.1:1", "none", &[localhost][..], [NO_ERROR, NO_ERROR]),
        ("127.0.0.1:1", "none", &[("host", "rebound.example")], [FORBIDDEN, FORBIDDEN]),
        ("127.0.0.1:1", "none", &[localhost, ("origin", "http://site.example")], [FORBIDDEN, FORBIDDEN]),
        ("0.0.0.0:1", "none", &[localhost], [FORBIDDEN, FORBIDDEN]),
        ("0.0.0.0:1", "read", &[localhost], [NO_ERROR, FORBIDDEN]),
        ("0.0.0.0:1", "full", &[localhost], [NO_ERROR, NO_ERROR]),
    ] {
        let settings = PortSettings::from_properties(
            &[("klamm.console.anonymous".to_owned(), anonymous.to_owned())].into(),
        )
        .unwrap();
        let router = registry.router_at(Port { address: address.parse().unwrap(), settings });
        for (method, code) in ["GET", "PUT"].into_iter().zip(codes) {
            let response =
                send(&router, method, "/config", headers, r#"{"compatibility":"FULL"}"#.to_owned()).await;
            assert_eq!(
                response["error_code"].as_u64().unwrap_or(NO_ERROR),
                code,
                "{address} {anonymous} {headers:?}"
            );
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn malformed_input_gets_an_error_response() {
    let cluster = Cluster::start().await;
    let router = registry(&cluster).router();
    let body_for =
        |schema_type, schema: String| json!({ "schemaType": schema_type, "schema": schema }).to_string();
    let branches = |key: &str| {
        json!({ "oneOf": Value::from_iter((0..40_000).map(|number| json!({ key: number }))) }).to_string()
    };

    for (body, code) in [
        (String::new(), BAD_REQUEST),
        ("[]".to_owned(), BAD_REQUEST),
        ("{\"a\":".repeat(100_000), BAD_REQUEST),
        (body_for("AVRO", " ".repeat(2 << 20)), TOO_LARGE),
        (body_for("JSON", format!(r#"{{"title":"{}"}}"#, "x".repeat((1 << 20) - 60))), TOO_LARGE),
        (body_for("AVRO", "[".repeat(500_000)), INVALID_SCHEMA),
        (body_for("JSON", "{\"not\":".repeat(100_000)), INVALID_SCHEMA),
        (body_for("PROTOBUF", "message M {".repeat(50_000)), INVALID_SCHEMA),
        (body_for("JSON", r#"{"$ref":"http://127.0.0.1:0/schema"}"#.to_owned()), INVALID_SCHEMA),
        (body_for("JSON", branches("minimum")), NO_ERROR),
        (body_for("JSON", branches("maximum")), INVALID_SCHEMA),
    ] {
        let response = send(&router, "POST", "/subjects/s/versions", &[], body.clone()).await;
        assert_eq!(
            response["error_code"].as_u64().unwrap_or(NO_ERROR),
            code,
            "{body:.60}: {:.200}",
            response.to_string()
        );
    }
}
