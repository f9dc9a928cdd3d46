//! Tests of the registry client, against the real registry and against mock servers.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use klamm_client::Properties;
use klamm_registry::RegistryClient;
use klamm_schema::SchemaId;
use klamm_testing::Cluster;

use crate::served::{registry, run_transcript};

#[tokio::test]
async fn a_record_is_decoded_with_references_from_its_schemas_context() {
    let cluster = Cluster::start().await;
    let router = registry(&cluster).router();
    let script = r#"
        POST /subjects/:.c:a%2Fb/versions {"schema":<A>} => {"id":1}
        POST /subjects/:.c:t-key/versions {"schema":<USER>,"references":[{"name":"R","subject":"a/b","version":1}]} => {"id":2}
    "#;
    run_transcript(&router, script).await;
    let client = RegistryClient::in_process(router);
    assert_eq!(client.schema_for_writing(":.c:t-key", None).await.unwrap().0, SchemaId::Id(2));
    assert_eq!(client.schema_for_writing("none", None).await.err().unwrap().code(), Some(40401));
    let guid =
        client.call("GET", "/schemas/ids/2", None).await.unwrap()["guid"].as_str().unwrap().replace('-', "");
    let header = SchemaId::Guid(u128::from_str_radix(&guid, 16).unwrap().to_be_bytes()).prefix();
    for (header, data) in [(None, &[0, 0, 0, 0, 2, 14][..]), (Some(&header[..]), &[14])] {
        assert_eq!(client.decode("t", true, header, data).await.unwrap().unwrap().json, r#"{"r":{"a":7}}"#);
    }
    assert!(client.decode("t", true, None, b"plain text").await.is_none());
}

#[tokio::test]
async fn records_that_only_appear_to_have_a_schema_id_cause_few_requests() {
    for (status, count_max) in [(StatusCode::NOT_FOUND, 64), (StatusCode::BAD_GATEWAY, 2)] {
        let count = Arc::new(AtomicUsize::new(0));
        let counting = count.clone();
        let client = RegistryClient::in_process(
            Router::new()
                .fallback(async move || (status, counting.fetch_add(1, Ordering::Relaxed).to_string())),
        );
        for id in 0..10_000 {
            assert!(client.decode("t", false, None, &SchemaId::Id(id).prefix()).await.unwrap().is_err());
        }
        assert!(count.load(Ordering::Relaxed) <= count_max, "{count:?}");
    }
}

#[tokio::test]
async fn the_client_fails_over_to_the_next_url_and_sends_each_url_its_own_credentials() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let echo = async |request: Request| {
        let status =
            if request.uri().path().starts_with("/down") { StatusCode::BAD_GATEWAY } else { StatusCode::OK };
        (
            status,
            format!("{} {:?}", request.uri(), Vec::from_iter(request.headers().get_all("authorization"))),
        )
    };
    tokio::spawn(axum::serve(listener, Router::new().fallback(echo)).into_future());
    let token = Properties::new().set("schema.registry.bearer.auth.token", "T");
    let at = |urls: String| RegistryClient::from_url(&urls, &token).unwrap();
    for (client, expected) in [
        (at(format!("http://a:b@{address}/down, http://{address}/up/")), r#"/up/x ["Bearer T"]"#),
        (at(format!("http://a:%40@{address}")), r#"/x ["Basic YTpA"]"#),
        (at(format!("http://a:b@{address}")).as_caller(None, Default::default()), "/x []"),
    ] {
        assert_eq!(client.call("GET", "/x", None).await.unwrap(), expected);
    }
}
