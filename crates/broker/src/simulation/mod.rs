//! Runs the whole broker on one thread, with simulated time, network and disk.
//!
//! The same seed always produces the same trace, so every failure found here is reproducible.

mod administration;
mod authentication;
mod budgets;
mod case_collisions;
mod chains;
mod cluster;
mod codes;
mod cold_reads;
mod commit_journal;
mod compaction;
mod conditions;
mod configs;
mod corruption;
mod crashes;
mod damaged_coordinators;
mod damaged_files;
mod directories;
mod disk_cap;
mod durability;
mod exactly_once;
mod failed_flushes;
mod faulty_store;
mod full_disk;
mod group_versions;
mod groups;
mod histories;
mod lost_end;
mod markers;
mod metrics;
mod moves;
mod quotas;
mod reclaiming_space;
mod recreated_topics;
mod rejected_batches;
mod replica_records;
mod retention;
mod share;
mod shutdown;
mod stored_limits;
mod tiered;
mod transaction_versions;
mod transactional_client;
mod transactions;
mod unusual_requests;
mod versions;

use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use klamm_log::disk::{Disk, MemoryDisk};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{PartitionIndex, ProducerEpoch, ProducerId};
use klamm_protocol::messages::api_versions::ApiVersionsRequest;
use klamm_protocol::messages::create_topics::{CreatableTopic, CreateTopicsRequest};
use klamm_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopic};
use klamm_protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use klamm_protocol::messages::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse};
use klamm_protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use klamm_protocol::messages::produce::{
    PartitionProduceData, ProduceRequest, ProduceResponse, TopicProduceData,
};
use klamm_protocol::records::{BATCH_HEADER_BYTES, BatchBuilder, RecordIter, ScannedEntry, scan_batches};
use klamm_protocol::time::MonoMs;
use klamm_protocol::wire::{self, Records, Request};

use crate::broker::Broker;
use crate::config::{self, Sources};
use crate::node::boot::StartError;
use crate::node::running::RunningBroker;
use crate::simulation::codes::BROKER_RESOURCE;
use klamm_host::sim::{self, SimHost};
use klamm_host::{Interest, OutPart, OutQueue, Socket, Transport};

/// A client of a simulated broker.
pub(crate) struct Client {
    transport: Socket,
    inbox: BytesMut,
    next_correlation_id: i32,
}

impl Client {
    pub(crate) fn connect(host: &SimHost, running: &RunningBroker) -> Self {
        let transport =
            host.connect_client(running.addresses()[0].1).expect("the broker should be listening");
        Self { transport, inbox: BytesMut::new(), next_correlation_id: 1 }
    }

    pub(crate) async fn send_bytes(&mut self, bytes: Bytes) {
        let mut queue = OutQueue::default();
        queue.push(OutPart::Bytes(bytes));
        while !queue.is_empty() {
            if self
                .transport
                .try_send(&mut queue, usize::MAX)
                .expect("the client should be connected")
                .is_full
            {
                self.transport
                    .ready(Interest { read: false, write: true })
                    .await
                    .expect("the client should be connected");
            }
        }
    }

    pub(crate) async fn send<R: Request>(&mut self, request: &R, version: i16) -> i32 {
        let correlation_id = self.next_correlation_id;
        self.next_correlation_id += 1;
        let frame = wire::encode_request(request, version, correlation_id, Some("sim"))
            .expect("the request should encode");
        self.send_bytes(frame).await;
        correlation_id
    }

    /// Returns the next frame, or `None` if the broker has closed the connection.
    pub(crate) async fn receive(&mut self) -> Option<Bytes> {
        loop {
            if let Some(length) = self.inbox.first_chunk::<4>().map(|head| u32::from_be_bytes(*head) as usize)
                && self.inbox.len() >= 4 + length
            {
                self.inbox.advance(4);
                return Some(self.inbox.split_to(length).freeze());
            }
            self.inbox.reserve(64 * 1024);
            match self.transport.try_read(&mut self.inbox) {
                Ok(0) => return None,
                Ok(_) => {}
                Err(_) => self
                    .transport
                    .ready(Interest { read: true, write: false })
                    .await
                    .expect("the client should be connected"),
            }
        }
    }

    pub(crate) async fn call<R: Request>(&mut self, request: &R, version: i16) -> R::Response {
        let correlation_id = self.send(request, version).await;
        let frame = self.receive().await.expect("the broker should respond");
        let (response_correlation_id, body) =
            wire::decode_response(frame, R::API_KEY, version).expect("the response should decode");
        assert_eq!(response_correlation_id, correlation_id);
        body
    }

    pub(crate) async fn create_topic(&mut self, name: &str, partition_count: i32) {
        let topic = CreatableTopic {
            name: name.to_owned().into(),
            num_partitions: partition_count,
            replication_factor: 1,
            ..Default::default()
        };
        let response = self.call(&CreateTopicsRequest { topics: vec![topic], ..Default::default() }, 5).await;
        assert_eq!(response.topics[0].error_code, 0, "{:?}", response.topics[0].error_message);
    }

    pub(crate) async fn create_topic_if_missing(&mut self, name: &str, partition_count: i32) {
        let topic = MetadataRequestTopic { name: Some(name.to_owned().into()), ..Default::default() };
        let request = MetadataRequest {
            topics: Some(vec![topic]),
            allow_auto_topic_creation: false,
            ..Default::default()
        };
        if self.call(&request, 9).await.topics[0].error_code != 0 {
            self.create_topic(name, partition_count).await;
        }
    }
}

pub(crate) fn produce_request(topic: &str, partition: i32, records: Bytes) -> ProduceRequest {
    let partition_data = vec![PartitionProduceData {
        index: partition,
        records: Some(Records::Inline(records)),
        ..Default::default()
    }];
    ProduceRequest {
        acks: -1,
        timeout_ms: 1_000,
        topic_data: vec![TopicProduceData {
            name: topic.to_owned().into(),
            partition_data,
            ..Default::default()
        }],
        ..Default::default()
    }
}

pub(crate) fn batch(values: &[&str]) -> Bytes {
    let mut builder = BatchBuilder::new();
    for value in values {
        builder.push(sim::WALL_START_MS, None, Some(value.as_bytes()), &[]);
    }
    builder.build()
}

pub(crate) fn fetch_request(topic: &str, partition: i32, offset: i64, max_wait_ms: i32) -> FetchRequest {
    FetchRequest {
        max_wait_ms,
        min_bytes: 1,
        max_bytes: 1 << 20,
        topics: vec![FetchTopic {
            topic: topic.to_owned().into(),
            partitions: vec![FetchPartition {
                partition,
                fetch_offset: offset,
                partition_max_bytes: 1 << 20,
                ..Default::default()
            }],
            ..Default::default()
        }],
        ..Default::default()
    }
}

pub(crate) fn values(response: &FetchResponse) -> Vec<String> {
    let records = response.responses.first().and_then(|topic| topic.partitions[0].records.as_ref());
    let Some(Records::Inline(bytes)) = records else {
        return Vec::new();
    };
    let mut values = Vec::new();
    for scanned in scan_batches(bytes) {
        let Ok(ScannedEntry::Batch(batch)) = scanned else {
            panic!("expected a complete batch with magic 2")
        };
        for record in RecordIter::new(&batch.header, &batch.bytes[BATCH_HEADER_BYTES..]) {
            let record = record.expect("the record should be valid");
            values.push(
                String::from_utf8(record.value.expect("the record should have a value").to_vec())
                    .expect("the value should be UTF-8"),
            );
        }
    }
    values
}

pub(crate) async fn start(host: &SimHost) -> RunningBroker {
    try_start(host).await.expect("the broker should start")
}

pub(crate) async fn try_start(host: &SimHost) -> Result<RunningBroker, StartError> {
    start_with(host, &[]).await
}

/// Starts a broker with `overrides` added to the properties that every simulation uses.
pub(crate) async fn start_with(host: &SimHost, overrides: &[String]) -> Result<RunningBroker, StartError> {
    let mut set = vec!["klamm.http.listener=".to_owned(), "log.dirs=/data".to_owned()];
    set.extend_from_slice(overrides);
    let sources = Sources { set, ..Default::default() };
    let loaded = config::load(&sources, None).expect("the configuration should be valid");
    Broker::start(host.to_host(), loaded.config).await
}

/// Prints the nodes' logs if `--seeds` has chosen exactly one seed.
fn print_logs_of_a_single_seed() {
    if klamm_long_runs::chosen_seeds().is_some_and(|seeds| seeds.end - seeds.start == 1) {
        // Another test in this process may have installed the subscriber already.
        let _ = tracing_subscriber::fmt().without_time().with_ansi(false).with_test_writer().try_init();
    }
}

async fn scenario(host: SimHost) -> Vec<String> {
    let running = start(&host).await;
    let mut producer = Client::connect(&host, &running);
    producer.create_topic("t", 2).await;

    let mut consumer = Client::connect(&host, &running);
    // This fetch waits, because the partition is empty.
    consumer.send(&fetch_request("t", 0, 0, 10_000), 11).await;
    host.sleep_until(MonoMs(host.mono().0 + 50)).await;
    let response = producer.call(&produce_request("t", 0, batch(&["a", "b"])), 9).await;
    assert_eq!(base_offset(&response), 0);
    let frame = consumer.receive().await.expect("the produce should wake the fetch");
    let (_, fetched) = wire::decode_response::<FetchResponse>(frame, FetchRequest::API_KEY, 11)
        .expect("the response should decode");
    let mut seen = values(&fetched);

    // Pipeline two appends and a fetch. The responses must arrive in order.
    producer.send(&produce_request("t", 0, batch(&["c"])), 9).await;
    producer.send(&produce_request("t", 0, batch(&["d"])), 9).await;
    producer.send(&fetch_request("t", 0, 2, 0), 11).await;
    for expected in [2, 3] {
        let frame = producer.receive().await.expect("the broker should respond");
        let (_, body) =
            wire::decode_response(frame, ProduceRequest::API_KEY, 9).expect("the response should decode");
        assert_eq!(base_offset(&body), expected);
    }
    let frame = producer.receive().await.expect("the broker should respond");
    let (_, fetched) = wire::decode_response::<FetchResponse>(frame, FetchRequest::API_KEY, 11)
        .expect("the response should decode");
    seen.extend(values(&fetched));

    drop((producer, consumer));
    assert!(running.stop().await, "the broker should stop cleanly");
    seen
}

fn base_offset(response: &ProduceResponse) -> i64 {
    let partition = &response.responses[0].partition_responses[0];
    assert_eq!(partition.error_code, 0, "{:?}", partition.error_message);
    partition.base_offset
}

#[test]
fn the_seed_determines_the_trace() {
    let (seen, trace) = sim::run(7, scenario);
    assert_eq!(seen, ["a", "b", "c", "d"]);
    let (again, trace_again) = sim::run(7, scenario);
    assert_eq!(seen, again);
    assert_eq!(trace, trace_again);
    let (_, other) = sim::run(8, scenario);
    assert_ne!(trace, other, "a different seed should give different delays");
}

#[test]
fn acknowledged_records_survive_a_shutdown_and_a_kill() {
    let disk = Arc::new(MemoryDisk::default());
    let first = |host: SimHost| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        client.call(&produce_request("t", 0, batch(&["a"])), 9).await;
        let id = new_producer_id(&mut client).await.producer_id;
        drop(client);
        assert!(running.stop().await);
        id
    };
    let (first_id, _) = sim::run_on(1, disk.clone(), first);

    let second = |host: SimHost| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        client.call(&produce_request("t", 0, batch(&["b"])), 9).await;
        new_producer_id(&mut client).await.producer_id
        // Dropping the broker here simulates a kill, because nothing is closed.
    };
    let (second_id, _) = sim::run_on(2, disk.clone(), second);
    assert!(second_id > first_id, "a producer id must never be reused");

    let third = |host: SimHost| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        let fetched = client.call(&fetch_request("t", 0, 0, 0), 11).await;
        (values(&fetched), leader_epoch(&mut client).await)
    };
    let ((seen, epoch), _) = sim::run_on(3, disk, third);
    assert_eq!(seen, ["a", "b"]);
    assert!(epoch >= 2, "every startup should raise the leader epoch, but it is {epoch} after two restarts");
}

#[test]
fn a_waiting_fetch_completes_when_the_broker_stops() {
    let ((), _) = sim::run(1, |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        client.send(&fetch_request("t", 0, 0, 60_000), 11).await;
        host.sleep_until(host.mono().plus_ms(50)).await;
        let started = host.mono();
        assert!(running.stop().await);
        assert!(host.mono().since_ms(started) < 1_000, "the shutdown should not wait for the fetch");
        assert!(client.receive().await.is_some(), "the fetch should get an empty response");
    });
}

async fn new_producer_id(client: &mut Client) -> InitProducerIdResponse {
    let request = InitProducerIdRequest { transactional_id: None, ..Default::default() };
    let response = client.call(&request, 1).await;
    assert_eq!(response.error_code, 0);
    response
}

async fn leader_epoch(client: &mut Client) -> i32 {
    let topic = MetadataRequestTopic { name: Some("t".into()), ..Default::default() };
    let request = MetadataRequest { topics: Some(vec![topic]), ..Default::default() };
    client.call(&request, 9).await.topics[0].partitions[0].leader_epoch
}

/// As with Kafka, clients have to retry the Metadata request, and a record whose timeout is shorter than that
/// retry must expire.
#[test]
fn an_auto_created_topic_appears_in_the_second_metadata_response() {
    let ((), _) = sim::run(1, |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        let topic = || MetadataRequestTopic { name: Some("t".into()), ..Default::default() };
        let request = || MetadataRequest { topics: Some(vec![topic()]), ..Default::default() };
        let mut seen = Vec::new();
        for _ in 0..2 {
            let response = client.call(&request(), 9).await;
            seen.push((response.topics[0].error_code, response.topics[0].partitions.len()));
        }
        assert_eq!(seen, [(ErrorCode::UnknownTopicOrPartition.code(), 0), (0, 1)]);
    });
}

#[test]
fn the_recovery_point_is_checkpointed_within_a_minute() {
    let disk = Arc::new(MemoryDisk::default());
    let ((), _) = sim::run_on(1, disk.clone(), |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        client.call(&produce_request("t", 0, batch(&["a", "b", "c"])), 9).await;
        host.sleep_until(MonoMs(host.mono().0 + 61_000)).await;
    });
    let file = disk
        .read_file("/data/recovery-point-offset-checkpoint".as_ref(), 1_000)
        .expect("the checkpoint should exist");
    let text = String::from_utf8_lossy(&file);
    assert!(text.starts_with("0\n2\nklamm:id:t:") && text.ends_with(" 00 0\nt 0 3\n"), "{text}");
}

#[test]
fn a_snapshot_bounds_the_metadata_replayed_at_startup() {
    let disk = Arc::new(MemoryDisk::default());
    let bounded = ["metadata.log.max.record.bytes.between.snapshots=4000".to_owned()];
    let names = || (0..60).map(|number| format!("topic-{number}"));
    let ((), _) = sim::run_on(1, disk.clone(), |host| async move {
        let running = start_with(&host, &bounded).await.expect("the broker should start");
        let mut client = Client::connect(&host, &running);
        for name in names() {
            client.create_topic(&name, 1).await;
        }
    });

    let entries =
        disk.list_dir("/data/__cluster_metadata-0".as_ref()).expect("the metadata directory should exist");
    let snapshots: Vec<_> = entries.iter().filter(|entry| entry.name.ends_with(".checkpoint")).collect();
    assert_eq!(snapshots.len(), 2, "expected the newest snapshot and one fallback: {snapshots:?}");

    let (seen, _) = sim::run_on(2, disk, |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        let all = client.call(&MetadataRequest { topics: None, ..Default::default() }, 9).await;
        all.topics
            .iter()
            .map(|topic| topic.name.as_deref().unwrap_or_default().to_owned())
            .collect::<Vec<_>>()
    });
    let mut expected: Vec<_> = names().collect();
    expected.sort();
    assert_eq!(seen, expected);
}

#[test]
fn max_connections_can_be_changed_dynamically() {
    let ((), _) = sim::run(1, |host| async move {
        let running = start(&host).await;
        let mut first = Client::connect(&host, &running);
        let limit = AlterConfigsResource {
            resource_type: BROKER_RESOURCE,
            resource_name: "1".into(),
            configs: vec![AlterableConfig {
                name: "max.connections".into(),
                value: Some("1".into()),
                ..Default::default()
            }],
            ..Default::default()
        };
        let request = IncrementalAlterConfigsRequest { resources: vec![limit], ..Default::default() };
        let response = first.call(&request, 1).await;
        assert_eq!(response.responses[0].error_code, 0, "{:?}", response.responses[0].error_message);

        let mut second = Client::connect(&host, &running);
        let api_versions = ApiVersionsRequest::default();
        second.send(&api_versions, 2).await;
        let later = host.mono().plus_ms(3_000);
        tokio::select! { biased;
            _ = second.receive() => panic!("a connection beyond the limit was served"),
            () = host.sleep_until(later) => {}
        }

        let mut request = request;
        request.resources[0].configs[0].value = Some("2".into());
        first.call(&request, 1).await;
        assert!(second.receive().await.is_some(), "the raised limit should admit the connection");
    });
}

#[test]
fn a_fetch_waits_even_if_one_of_its_topics_is_unknown() {
    let ((), _) = sim::run(1, |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        let mut request = fetch_request("t", 0, 0, 500);
        request.topics.extend(fetch_request("gone", 0, 0, 500).topics);
        let started = host.mono();
        let both = client.call(&request, 11).await;
        assert!(
            host.mono().since_ms(started) >= 500,
            "an immediate response would make the client fetch in a tight loop"
        );
        assert_eq!(both.responses[1].partitions[0].error_code, ErrorCode::UnknownTopicOrPartition.code());
        let started = host.mono();
        let alone = client.call(&fetch_request("gone", 0, 0, 500), 11).await;
        assert!(host.mono().since_ms(started) < 500, "a fetch of only unknown topics should not wait");
        assert_eq!(alone.responses[0].partitions[0].error_code, ErrorCode::UnknownTopicOrPartition.code());
    });
}

#[test]
fn an_idempotent_retry_is_stored_once() {
    let ((), _) = sim::run(1, |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        let id = new_producer_id(&mut client).await;
        let numbered = |sequence| {
            let mut builder = BatchBuilder::new().producer(
                ProducerId(id.producer_id),
                ProducerEpoch(id.producer_epoch),
                sequence,
            );
            builder.push(1, None, Some(b"x"), &[]);
            produce_request("t", 0, builder.build())
        };

        assert_eq!(base_offset(&client.call(&numbered(0), 9).await), 0);
        assert_eq!(
            base_offset(&client.call(&numbered(0), 9).await),
            0,
            "a duplicate should get the original offset"
        );
        assert_eq!(base_offset(&client.call(&numbered(1), 9).await), 1);

        let gap = client.call(&numbered(5), 9).await;
        let error = ErrorCode::of(gap.responses[0].partition_responses[0].error_code);
        assert_eq!(error, ErrorCode::OutOfOrderSequenceNumber);
    });
}

#[test]
fn a_broken_frame_closes_only_its_own_connection() {
    let ((), _) = sim::run(1, |host| async move {
        let running = start(&host).await;
        let mut good = Client::connect(&host, &running);
        good.create_topic("t", 1).await;
        let frames: [&[u8]; 5] = [
            &[0xff, 0xff, 0xff, 0xff],
            &[0x7f, 0xff, 0xff, 0xff, 0],
            &[0, 0, 0, 3, 1, 2, 3],
            &[0, 0, 0, 10, 0x7f, 0, 0, 0, 0, 0, 0, 1, 0xff, 0xff],
            b"GET / HTTP/1.1\r\n\r\n",
        ];
        for frame in frames {
            let mut bad = Client::connect(&host, &running);
            bad.send_bytes(Bytes::copy_from_slice(frame)).await;
            assert_eq!(bad.receive().await, None, "{frame:?}");
        }
        assert_eq!(base_offset(&good.call(&produce_request("t", 0, batch(&["a"])), 9).await), 0);
    });
}
