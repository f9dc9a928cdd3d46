//! Tests the default limits in `docs/reference/limits.md`, with sizes well above the usual and just past each
//! limit.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use klamm_e2e::node::Node;
use klamm_e2e::raw::{self, Reply, send_request};
use klamm_e2e::{clients, skip, wait};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::*;
use klamm_protocol::records::BatchBuilder;
use klamm_protocol::wire::Records;
use rdkafka::producer::{BaseRecord, Producer as _};
use rustix::process::Resource;

use crate::authorization::request;

/// Returns the socket address in a URL.
pub fn address_of(url: &str) -> SocketAddr {
    url.split('/').nth(2).and_then(|address| address.parse().ok()).expect("an address")
}

/// Sends an HTTP request and returns the entire response. `head` must not end with a line break.
pub fn http(address: SocketAddr, head: &str, body: &str) -> String {
    let mut stream = raw::connect(address);
    let request = format!(
        "{head}\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    raw::write(&mut stream, request.as_bytes());
    let mut response = Vec::new();
    // A server that has not read the entire request resets the connection after it responds.
    let _ = stream.read_to_end(&mut response);
    String::from_utf8_lossy(&response).into_owned()
}

pub fn status(response: &str) -> &str {
    response.split(' ').nth(1).unwrap_or_default()
}

fn produce(stream: &mut TcpStream, batches: Vec<bytes::Bytes>) -> Vec<produce::PartitionProduceResponse> {
    let mut request = request! { produce::ProduceRequest { acks = -1, timeout_ms = 30_000, topic_data [name = "t".into()] }};
    let data = |records| produce::PartitionProduceData {
        index: 0,
        records: Some(Records::Inline(records)),
        ..Default::default()
    };
    request.topic_data[0].partition_data = batches.into_iter().map(data).collect();
    send_request(stream, &request, 9).expect("a response").responses.remove(0).partition_responses
}

#[test]
fn request_batch_and_fetch_sizes_are_limited() {
    let broker = Node::start();
    clients::create_topic(&broker.bootstrap(), "t", 1, &[]);
    let mut stream = raw::connect(broker.address());
    let batch = |value_bytes| {
        let mut builder = BatchBuilder::new();
        builder.push(0, None, Some(&vec![0; value_bytes]), &[]);
        builder.build()
    };
    let largest = 1_048_588 - (batch(1_000_000).len() - 1_000_000);
    assert!(produce(&mut stream, vec![batch(largest); 60]).iter().all(|partition| partition.error_code == 0));
    assert_eq!(
        produce(&mut stream, vec![batch(largest + 1)])[0].error_code,
        ErrorCode::MessageTooLarge.code()
    );
    assert_eq!(raw::exchange(broker.address(), &104_857_601_u32.to_be_bytes()), Reply::Closed);

    let fetch = request! { fetch::FetchRequest { topics [topic = "t".into(), partitions [partition_max_bytes = i32::MAX]] }};
    let fetched =
        send_request(&mut stream, &fetch, 11).expect("a response").responses.remove(0).partitions.remove(0);
    assert!((50 << 20..=57_671_680).contains(&fetched.records.expect("records").len_bytes()));
}

#[test]
#[ignore = "slow"]
fn the_number_of_items_in_a_request_is_limited() {
    let broker = Node::start();
    let gets_response = |name: String, count| {
        let mut request =
            request! { describe_producers::DescribeProducersRequest { topics [name = name.into()] }};
        request.topics[0].partition_indexes = (0..count).collect();
        send_request(&mut raw::connect(broker.address()), &request, 0).is_some()
    };
    assert!(gets_response("t".to_owned(), 261_000) && !gets_response("t".to_owned(), 262_144));
    assert!(gets_response("t".repeat(249), 175_000) && !gets_response("t".repeat(32_000), 4_200));
    broker.line_with(&["DescribeProducers", "klamm.response.max.bytes"]);
}

#[test]
fn record_errors_and_error_message_lengths_are_limited() {
    let broker = Node::start();
    clients::create_topic(&broker.bootstrap(), "t", 1, &[("cleanup.policy", "compact")]);
    let mut stream = raw::connect(broker.address());
    let mut without_keys = BatchBuilder::new();
    (0..300).for_each(|_| without_keys.push(0, None, None, &[]));
    let rejected = produce(&mut stream, vec![without_keys.build(); 3]);
    assert_eq!(Vec::from_iter(rejected.iter().map(|partition| partition.record_errors.len())), [300, 200, 0]);
    assert!(rejected.iter().all(|partition| partition.error_code == ErrorCode::InvalidRecord.code()));

    for (name_bytes, is_complete) in [(4_000, true), (32_767, false)] {
        let name = "?".repeat(name_bytes);
        let describe = request! { describe_configs::DescribeConfigsRequest { resources [resource_type = 2, resource_name = name.clone().into()] }};
        let message = send_request(&mut stream, &describe, 4)
            .expect("a response")
            .results
            .remove(0)
            .error_message
            .unwrap();
        assert!(message.len() <= 4_096 && message.contains(&name) == is_complete);
    }
}

#[test]
fn new_partition_counts_and_commit_metadata_are_limited() {
    let broker = Node::start();
    clients::create_topic(&broker.bootstrap(), "t", 1, &[]);
    let mut stream = raw::connect(broker.address());

    for (count, expected) in [(9_999, ErrorCode::None), (10_001, ErrorCode::PolicyViolation)] {
        let create = request! { create_topics::CreateTopicsRequest {
            validate_only = true, topics [name = "new".into(), num_partitions = count, replication_factor = 1]
        }};
        assert_eq!(
            ErrorCode::of(send_request(&mut stream, &create, 7).expect("a response").topics[0].error_code),
            expected
        );
    }

    send_request(&mut stream, &request! { find_coordinator::FindCoordinatorRequest { key = "g".into() }}, 3);
    for (metadata_bytes, expected) in [(4_096, ErrorCode::None), (4_097, ErrorCode::OffsetMetadataTooLarge)] {
        let commit = request! { offset_commit::OffsetCommitRequest {
            group_id = "g".into(), topics [name = "t".into(), partitions [committed_metadata = Some("m".repeat(metadata_bytes).into())]]
        }};
        let error = klamm_e2e::wait::until("the coordinator", || {
            let error =
                ErrorCode::of(send_request(&mut stream, &commit, 8)?.topics[0].partitions[0].error_code);
            (![ErrorCode::CoordinatorLoadInProgress, ErrorCode::NotCoordinator].contains(&error))
                .then_some(error)
        });
        assert_eq!(error, expected);
    }
}

#[test]
fn idle_connections_do_not_block_health_probes() {
    let broker = Node::start();
    let address = address_of(&broker.console());
    let is_served = |stream: &mut TcpStream| {
        let _ = stream.write_all(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n");
        stream.read(&mut [0; 1_000]).is_ok_and(|count| count > 0)
    };
    klamm_broker::host::process::raise_open_files_limit().expect("raise the limit on open files");
    let mut idle = Vec::new();
    for _ in 0..1_024 {
        let mut stream = raw::connect(address);
        assert!(is_served(&mut stream));
        idle.push(stream);
    }
    assert!(is_served(&mut idle[0]));
    assert_eq!(status(&broker.http_get("/livez")), "200");
    assert_eq!([0, 1, 2].map(|index| is_served(&mut idle[index])), [true, false, true]);
}

#[test]
fn http_head_body_and_subject_sizes_are_limited() {
    let broker = Node::start();
    let console = address_of(&broker.console());
    let registry = address_of(&broker.registry());
    for (address, path, head_bytes_max) in [(console, "/livez", 96 << 10), (registry, "/subjects", 32 << 10)]
    {
        let with_token =
            |bytes| http(address, &format!("GET {path} HTTP/1.1\r\nX-Token: {}", "t".repeat(bytes)), "");
        assert_eq!(status(&with_token(head_bytes_max - 200)), "200");
        assert_eq!(status(&with_token(2 * head_bytes_max)), "431");
    }
    let register = |subject: &str, body_bytes: usize| {
        let body = r#"{"schema":"\"int\""}"#;
        let head = format!("POST /subjects/{subject}/versions HTTP/1.1");
        http(registry, &head, &(body.to_owned() + &" ".repeat(body_bytes - body.len())))
    };
    assert_eq!(status(&register(&"s".repeat(4_095), 1 << 20)), "200");
    assert!(register("s", (1 << 20) + 1).contains("42209"));
    assert!(register(&"s".repeat(4_097), 100).contains("42208"));
    let form = |bytes| http(console, "POST /c/local/topics HTTP/1.1", &"a".repeat(bytes));
    assert!(form(2 << 20).contains("this form has expired"));
    assert_eq!(status(&form((2 << 20) + 1)), "413");
}

#[test]
#[ignore = "slow"]
fn idle_files_are_closed_early_when_descriptors_are_scarce() {
    const PARTITIONS: i32 = 150;
    if !skip::require_linux("to limit and measure another process") {
        return;
    }
    let broker = Node::start();
    let pid = broker.process_id().expect("the broker is a child process");
    super::set_limit(pid, Resource::Nofile, 250);
    clients::create_topic(&broker.bootstrap(), "wide", PARTITIONS, &[]);
    let producer = clients::producer(&broker.bootstrap(), &[]);
    for partition in 0..PARTITIONS {
        let record: BaseRecord<'_, [u8], [u8], _> = BaseRecord::with_opaque_to("wide", Box::new(0));
        clients::send(&producer, record.partition(partition).payload(b"x"));
    }
    clients::flush(&producer);
    assert_eq!(producer.context().count(), PARTITIONS as usize);
    let open_count = || std::fs::read_dir(format!("/proc/{pid}/fd")).expect("the broker is running").count();
    // With enough descriptors, a file stays open for at least 30 seconds.
    let deadline = Instant::now() + Duration::from_secs(20);
    let closed = wait::until_by(deadline, || (open_count() < PARTITIONS as usize).then_some(()));
    assert!(closed.is_some(), "{} descriptors are open", open_count());
}
