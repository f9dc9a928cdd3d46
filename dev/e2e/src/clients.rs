//! librdkafka clients, configured for the tests.

use klamm_util::sync::Poison;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::{ClientContext, DefaultClientContext};
use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::message::{BorrowedMessage, Message, OwnedMessage};
use rdkafka::producer::{BaseProducer, BaseRecord, DeliveryResult, Producer, ProducerContext};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use std::future::Future;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The timeout for one client operation.
pub const TIMEOUT: Duration = Duration::from_secs(20);

/// The delivery result of one record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// The record was acknowledged at this partition and offset.
    Acknowledged(i32, i64),
    /// The record failed with this client error message.
    Failed(String),
}

/// Collects a producer's delivery results, each with the number that the record was sent with.
#[derive(Clone, Default)]
pub struct Deliveries(Arc<Mutex<Vec<(usize, Delivery)>>>);

impl Deliveries {
    /// Returns the results collected so far, in order of arrival.
    ///
    /// # Panics
    /// Panics if the lock is poisoned.
    pub fn snapshot(&self) -> Vec<(usize, Delivery)> {
        self.0.lock().unpoisoned().clone()
    }

    /// Removes and returns the results collected since the last call.
    ///
    /// # Panics
    /// Panics if the lock is poisoned.
    pub fn take(&self) -> Vec<(usize, Delivery)> {
        std::mem::take(&mut self.0.lock().unpoisoned())
    }

    /// Returns the number of results collected so far.
    ///
    /// # Panics
    /// Panics if the lock is poisoned.
    pub fn count(&self) -> usize {
        self.0.lock().unpoisoned().len()
    }
}

impl ClientContext for Deliveries {
    // Some tests drop connections on purpose, so do not print each error to standard error.
    fn error(&self, _error: rdkafka::error::KafkaError, _reason: &str) {}
    fn log(&self, _level: rdkafka::config::RDKafkaLogLevel, _fac: &str, _message: &str) {}
}

impl ProducerContext for Deliveries {
    type DeliveryOpaque = Box<usize>;

    fn delivery(&self, result: &DeliveryResult<'_>, number: Box<usize>) {
        let delivery = match result {
            Ok(message) => Delivery::Acknowledged(message.partition(), message.offset()),
            Err((error, _)) => Delivery::Failed(error.to_string()),
        };
        self.0.lock().unpoisoned().push((*number, delivery));
    }
}

/// Returns a minimal client configuration: the bootstrap address and a short reconnect backoff.
pub fn config(bootstrap: &str) -> ClientConfig {
    let mut config = ClientConfig::new();
    config
        .set("bootstrap.servers", bootstrap)
        .set("reconnect.backoff.ms", "20")
        .set("reconnect.backoff.max.ms", "200");
    config
}

/// Creates an idempotent producer with `acks=all`.
///
/// # Panics
/// Panics if librdkafka rejects the settings.
pub fn producer(bootstrap: &str, settings: &[(&str, &str)]) -> BaseProducer<Deliveries> {
    let mut config = config(bootstrap);
    config.set("enable.idempotence", "true").set("acks", "all").set("linger.ms", "1");
    for (key, value) in settings {
        config.set(*key, *value);
    }
    config.create_with_context(Deliveries::default()).expect("create a producer")
}

/// Queues one record. While the queue is full, it polls for delivery results.
///
/// # Panics
/// Panics if the producer rejects the record for any other reason.
pub fn send(producer: &BaseProducer<Deliveries>, record: BaseRecord<'_, [u8], [u8], Box<usize>>) {
    let mut record = record;
    loop {
        match producer.send(record) {
            Ok(()) => return,
            Err((error, unsent))
                if error.rdkafka_error_code() == Some(rdkafka::types::RDKafkaErrorCode::QueueFull) =>
            {
                record = unsent;
                producer.poll(Duration::from_millis(10));
            }
            Err((error, _)) => panic!("send: {error}"),
        }
    }
}

/// Sends all queued records and waits for their delivery results.
///
/// # Panics
/// Panics if the results do not arrive in time.
pub fn flush(producer: &BaseProducer<Deliveries>) {
    producer.flush(TIMEOUT).expect("flush");
}

/// Creates a consumer for manually assigned partitions. It joins no group and commits no offsets.
///
/// # Panics
/// Panics if librdkafka rejects the settings.
pub fn consumer(bootstrap: &str, settings: &[(&str, &str)]) -> BaseConsumer {
    let mut config = config(bootstrap);
    // librdkafka requires a group ID even for manual assignment. The consumer sends no requests to a
    // coordinator.
    config
        .set("group.id", "assigned-only")
        .set("enable.auto.commit", "false")
        .set("enable.auto.offset.store", "false")
        .set("enable.partition.eof", "true")
        .set("auto.offset.reset", "error")
        .set("fetch.wait.max.ms", "50")
        .set("check.crcs", "true");
    for (key, value) in settings {
        config.set(*key, *value);
    }
    config.create().expect("create a consumer")
}

/// Assigns one partition to the consumer, starting at `offset`.
///
/// # Panics
/// Panics if the client rejects the assignment.
pub fn assign(consumer: &BaseConsumer, topic: &str, partition: i32, offset: Offset) {
    let mut list = TopicPartitionList::new();
    list.add_partition_offset(topic, partition, offset).expect("a partition");
    consumer.assign(&list).expect("assign");
}

/// Reads the assigned partition to its end.
///
/// # Panics
/// Panics on a consumer error, or if the end is not reached in time.
pub fn read_to_end(consumer: &BaseConsumer, mut each: impl FnMut(&BorrowedMessage<'_>)) {
    let deadline = Instant::now() + 3 * TIMEOUT;
    while Instant::now() < deadline {
        match consumer.poll(Duration::from_millis(500)) {
            Some(Ok(message)) => each(&message),
            Some(Err(rdkafka::error::KafkaError::PartitionEOF(_))) => return,
            Some(Err(error)) if is_transient(&error) => {}
            Some(Err(error)) => panic!("consume: {error}"),
            None => {}
        }
    }
    panic!("timed out before reaching the end of the partition");
}

/// Reads all records of one partition from `offset` to its end.
///
/// # Panics
/// Panics under the same conditions as [`read_to_end`].
pub fn read_partition(bootstrap: &str, topic: &str, partition: i32, offset: Offset) -> Vec<OwnedMessage> {
    let consumer = consumer(bootstrap, &[]);
    assign(&consumer, topic, partition, offset);
    let mut records = Vec::new();
    read_to_end(&consumer, |message| records.push(message.detach()));
    records
}

/// Creates an admin client.
///
/// # Panics
/// Panics if librdkafka rejects the settings.
pub fn admin(bootstrap: &str) -> AdminClient<DefaultClientContext> {
    config(bootstrap).create().expect("create an admin client")
}

/// Runs one of the admin client's futures to completion.
///
/// # Panics
/// Panics if a runtime cannot be created.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(future)
}

/// Creates a topic.
///
/// # Panics
/// Panics if the broker rejects the request.
pub fn create_topic(bootstrap: &str, topic: &str, partitions: i32, settings: &[(&str, &str)]) {
    create(bootstrap, NewTopic::new(topic, partitions, TopicReplication::Fixed(-1)), settings);
}

/// Creates a topic with the given replica assignment. The first replica of each partition is its preferred
/// leader.
///
/// # Panics
/// Panics if the broker rejects the request.
pub fn create_topic_on(bootstrap: &str, topic: &str, replicas: &[&[i32]], settings: &[(&str, &str)]) {
    let partitions = i32::try_from(replicas.len()).expect("the partition count fits in an i32");
    create(bootstrap, NewTopic::new(topic, partitions, TopicReplication::Variable(replicas)), settings);
}

fn create<'a>(bootstrap: &str, mut topic: NewTopic<'a>, settings: &[(&'a str, &'a str)]) {
    for (key, value) in settings {
        topic = topic.set(key, value);
    }
    let options = AdminOptions::new().operation_timeout(Some(TIMEOUT)).request_timeout(Some(TIMEOUT));
    let results = block_on(admin(bootstrap).create_topics([&topic], &options)).expect("create topics");
    assert_eq!(results, [Ok(topic.name.to_owned())]);
}

/// Returns the ISR size of each partition, or an empty list if the metadata request fails.
pub fn isr_sizes(bootstrap: &str, topic: &str) -> Vec<usize> {
    let Ok(metadata) = consumer(bootstrap, &[]).fetch_metadata(Some(topic), Duration::from_secs(5)) else {
        return Vec::new();
    };
    let partitions = metadata.topics().first().map(|topic| topic.partitions());
    partitions.into_iter().flatten().map(|partition| partition.isr().len()).collect()
}

/// Returns a topic name that no other test uses, so that tests can share a broker.
pub fn unique_topic(stem: &str) -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    format!("{stem}-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed))
}

fn is_transient(error: &rdkafka::error::KafkaError) -> bool {
    use rdkafka::types::RDKafkaErrorCode::{AllBrokersDown, BrokerTransportFailure, OperationTimedOut};
    error
        .rdkafka_error_code()
        .is_some_and(|code| matches!(code, AllBrokersDown | BrokerTransportFailure | OperationTimedOut))
}
