//! Tests migrating from Apache Kafka to Klamm and back on the same files. Whichever broker starts must find
//! all the data and continue from it.
//!
//! Kafka itself runs here, on the loopback interface. The directories that Klamm refuses, and that a refusal
//! changes nothing, are covered by tests next to the implementation.

use klamm_e2e::clients::{self, TIMEOUT};
use klamm_e2e::java::{KAFKA_VERSION, PREVIOUS_KAFKA_VERSION, Tools};
use klamm_e2e::node::{self, ConfigFile, Product, QuorumKind};
use klamm_e2e::raw::{self, ByteWriter, Reply};
use klamm_e2e::{skip, wait};
use rdkafka::consumer::{CommitMode, Consumer};
use rdkafka::message::Message;
use rdkafka::producer::{BaseRecord, Producer};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const TOPIC: &str = "events";
/// A rebalance that waits for a previous member takes a session timeout.
const GROUP_TIMEOUT: Duration = Duration::from_secs(90);
const DUMP_LOG: &str = "org.apache.kafka.tools.DumpLogSegments";
const READ_UNCOMMITTED: i8 = 0;
const READ_COMMITTED: i8 = 1;

/// Produces `count` values, `<prefix>0` and onwards, to partition 0 and checks that all are acknowledged.
fn produce(bootstrap: &str, prefix: &str, count: usize) {
    let producer = clients::producer(bootstrap, &[]);
    send(&producer, prefix, count);
    assert_eq!(producer.context().count(), count);
}

fn send(producer: &rdkafka::producer::BaseProducer<clients::Deliveries>, prefix: &str, count: usize) {
    for number in 0..count {
        let value = format!("{prefix}{number}");
        let record = BaseRecord::with_opaque_to(TOPIC, Box::new(number)).partition(0).key(prefix.as_bytes());
        clients::send(producer, record.payload(value.as_bytes()));
    }
    clients::flush(producer);
    let deliveries = producer.context().snapshot();
    assert!(deliveries.iter().all(|(_, delivery)| matches!(delivery, clients::Delivery::Acknowledged(..))));
}

/// How a test transaction ends.
enum Ending {
    Commit,
    Abort,
    Open,
}

fn transaction(bootstrap: &str, id: &str, prefix: &str, count: usize, end: &Ending) {
    // The long timeout keeps an open transaction open, however long the brokers take to start.
    let settings = [("transactional.id", id), ("transaction.timeout.ms", "900000")];
    let producer = clients::producer(bootstrap, &settings);
    producer.init_transactions(TIMEOUT).expect("init transactions");
    producer.begin_transaction().expect("begin");
    send(&producer, prefix, count);
    match end {
        Ending::Commit => producer.commit_transaction(TIMEOUT).expect("commit"),
        Ending::Abort => producer.abort_transaction(TIMEOUT).expect("abort"),
        Ending::Open => {}
    }
}

/// Reads the values of partition 0 at the given isolation level.
fn values(bootstrap: &str, isolation: &str) -> Vec<String> {
    let consumer = clients::consumer(bootstrap, &[("isolation.level", isolation)]);
    clients::assign(&consumer, TOPIC, 0, Offset::Beginning);
    let mut values = Vec::new();
    clients::read_to_end(&consumer, |message| {
        values.push(String::from_utf8_lossy(message.payload().unwrap_or_default()).into_owned());
    });
    values
}

/// Writes to many partitions at once until Klamm creates a commit journal, and then the guard beside it.
fn produce_until_journal_exists(bootstrap: &str, guard: &Path) {
    clients::create_topic(bootstrap, "many", 16, &[]);
    let producer = clients::producer(bootstrap, &[]);
    wait::until("a commit journal", || {
        for partition in 0..16 {
            let record = BaseRecord::with_opaque_to("many", Box::new(0)).partition(partition);
            clients::send(&producer, record.key(&b"key"[..]).payload(&b"value"[..]));
        }
        clients::flush(&producer);
        guard.exists().then_some(())
    });
}

fn numbered(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}{number}")).collect()
}

fn offsets_of(partition: i32, offset: Offset) -> TopicPartitionList {
    let mut list = TopicPartitionList::new();
    list.add_partition_offset(TOPIC, partition, offset).expect("a partition");
    list
}

fn committed(bootstrap: &str) -> Offset {
    let consumer = clients::consumer(bootstrap, &[("group.id", "moved")]);
    let found =
        consumer.committed_offsets(offsets_of(0, Offset::Invalid), TIMEOUT).expect("committed offsets");
    found.elements()[0].offset()
}

/// Joins the group, reads `count` records from its committed offset, and commits.
fn read_in_group(bootstrap: &str, count: usize) -> Vec<String> {
    let settings =
        [("group.id", "readers"), ("auto.offset.reset", "earliest"), ("enable.auto.commit", "false")];
    let consumer = clients::consumer(bootstrap, &settings);
    consumer.subscribe(&[TOPIC]).expect("subscribe");
    let deadline = Instant::now() + GROUP_TIMEOUT;
    let mut values = Vec::new();
    let mut next = 0;
    while values.len() < count {
        assert!(Instant::now() < deadline, "the group read only {} of {count} records", values.len());
        if let Some(Ok(message)) = consumer.poll(Duration::from_millis(100)) {
            next = message.offset() + 1;
            values.push(String::from_utf8_lossy(message.payload().unwrap_or_default()).into_owned());
        }
    }
    consumer.commit(&offsets_of(0, Offset::Offset(next)), CommitMode::Sync).expect("commit");
    values
}

/// Returns a broker's raw responses to a set of Fetch and ListOffsets requests, without the fields that a
/// restart changes.
fn fetch_responses(bootstrap: &str) -> BTreeMap<String, Vec<u8>> {
    let send_raw = |api_key, version, body: &ByteWriter| {
        let address = bootstrap.parse().expect("an address");
        match raw::exchange(address, &raw::request(api_key, version, 7, &body.0)) {
            Reply::Frame(frame) => frame,
            other => panic!("{other:?}"),
        }
    };

    let mut responses = BTreeMap::new();
    for isolation in [READ_UNCOMMITTED, READ_COMMITTED] {
        for offset in [0, 50, 103, 108, 112, 116, 120] {
            let mut body = ByteWriter::default();
            body.i32(-1).i32(0).i32(0).i32(1 << 20).i8(isolation).i32(0).i32(-1); // no fetch session
            body.i32(1).string(TOPIC).i32(1).i32(0).i32(-1).i64(offset).i64(-1).i32(1 << 20);
            body.i32(0).string(""); // no forgotten topics, no rack
            responses.insert(format!("Fetch isolation {isolation} offset {offset}"), send_raw(1, 11, &body));
        }

        // -1 requests the latest offset and -2 the earliest. 1 is a timestamp before all records.
        for timestamp in [-1, -2, 1] {
            let mut body = ByteWriter::default();
            body.i32(-1).i8(isolation).i32(1).string(TOPIC).i32(1).i32(0).i32(-1).i64(timestamp);
            let mut response = send_raw(2, 5, &body);
            if timestamp == -1 {
                // Drop the leader epoch, which increases with each start.
                response.truncate(response.len() - 4);
            }
            responses.insert(format!("ListOffsets isolation {isolation} timestamp {timestamp}"), response);
        }
    }
    responses
}

fn assert_same_responses(kafka: &BTreeMap<String, Vec<u8>>, klamm: &BTreeMap<String, Vec<u8>>) {
    // The responses must differ between isolation levels, or the comparison would not test transactions.
    assert_ne!(kafka["Fetch isolation 0 offset 103"], kafka["Fetch isolation 1 offset 103"]);
    for (request, response) in kafka {
        assert_eq!(
            response, &klamm[request],
            "{request}: Kafka's response is on the left, Klamm's on the right"
        );
    }
}

fn files(folder: &Path, is_wanted: &dyn Fn(&str) -> bool) -> Vec<PathBuf> {
    let mut found: Vec<PathBuf> = std::fs::read_dir(folder)
        .unwrap_or_else(|error| panic!("{}: {error}", folder.display()))
        .map(|entry| entry.expect("an entry").path())
        .flat_map(|path| if path.is_dir() { files(&path, is_wanted) } else { vec![path] })
        .filter(|path| is_wanted(&path.to_string_lossy()))
        .collect();
    found.sort();
    found
}

/// Returns the contents of the internal topics' segment files.
fn internal_topic_logs(data: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let is_wanted = |path: &str| {
        path.ends_with(".log")
            && (path.contains("__consumer_offsets") || path.contains("__transaction_state"))
    };
    let found = files(data, &is_wanted);
    assert!(found.len() >= 2, "{found:?}");
    found.into_iter().map(|path| (path.clone(), std::fs::read(path).expect("read"))).collect()
}

/// Asserts that the bytes that Kafka wrote to the internal topics are unchanged. Groups may have appended
/// more.
fn assert_only_appended(before: &BTreeMap<PathBuf, Vec<u8>>, after: &BTreeMap<PathBuf, Vec<u8>>) {
    for (path, bytes) in before {
        assert!(after[path].starts_with(bytes), "{} was changed", path.display());
    }
}

/// Asserts that Kafka's dump tool finds no errors in the files that a clean shutdown left.
fn assert_dump_has_no_errors(tools: &Tools, folder: &Path) {
    let wanted = |path: &str| {
        [".log", ".index", ".timeindex", ".txnindex", ".snapshot"].iter().any(|suffix| path.ends_with(suffix))
    };
    let list: Vec<String> =
        files(folder, &wanted).iter().map(|path| path.to_string_lossy().into_owned()).collect();
    assert!(list.len() > 10, "{list:?}");
    let arguments = ["--deep-iteration", "--files", &list.join(",")];
    let dumped = tools.run(DUMP_LOG, &arguments, b"").success();
    for problem in ["isvalid: false", "ismatch", "out of order", "onsecutive", "Exception", "could not"] {
        let line = dumped.lines().find(|line| line.contains(problem));
        assert!(line.is_none(), "{line:?}");
    }
    assert!(dumped.contains("isvalid: true"), "{dumped}");
}

#[test]
#[ignore = "interop: needs Java"]
fn a_kafka_directory_migrates_to_klamm_and_back() {
    migrate_from_kafka_and_back("a_kafka_directory_migrates_to_klamm_and_back", KAFKA_VERSION);
}

#[test]
#[ignore = "interop: needs Java"]
fn a_kafka_4_3_directory_migrates_to_klamm_and_back() {
    migrate_from_kafka_and_back("a_kafka_4_3_directory_migrates_to_klamm_and_back", PREVIOUS_KAFKA_VERSION);
}

/// With a static quorum: runs Kafka and stops it, runs Klamm, runs Kafka again and kills it, and runs Klamm
/// again.
fn migrate_from_kafka_and_back(name: &str, version: &str) {
    let Some(tools) = Tools::require_version(name, version) else { return };
    if node::external_address().is_some() {
        return skip::report(name, "cannot access the directory of an external broker");
    }
    let folder = node::temp_dir();
    let data = folder.path().join("data");
    let config = ConfigFile::new(folder.path(), &[]);
    let bootstrap = config.bootstrap();
    config.format(&tools);

    let kafka = config.start(Product::Kafka(&tools));
    clients::create_topic(&bootstrap, TOPIC, 2, &[("retention.ms", "777000000")]);
    produce(&bootstrap, "plain", 100); // 0..100
    transaction(&bootstrap, "a", "committed", 5, &Ending::Commit); // 100..105, marker 105
    transaction(&bootstrap, "b", "aborted", 5, &Ending::Abort); // 106..111, marker 111
    produce(&bootstrap, "more", 3); // 112..115
    transaction(&bootstrap, "c", "open", 4, &Ending::Open); // 115..119
    produce(&bootstrap, "behind", 3); // 119..122
    let consumer = clients::consumer(&bootstrap, &[("group.id", "moved")]);
    consumer.commit(&offsets_of(0, Offset::Offset(42)), CommitMode::Sync).expect("commit");
    drop(consumer);
    assert_eq!(read_in_group(&bootstrap, 10), numbered("plain", 10));
    let stable = [numbered("plain", 100), numbered("committed", 5), numbered("more", 3)].concat();
    assert_eq!(values(&bootstrap, "read_committed"), stable);
    let kafka_responses = fetch_responses(&bootstrap);
    kafka.stop();
    let before = internal_topic_logs(&data);

    let klamm = config.start(Product::Klamm);
    assert_same_responses(&kafka_responses, &fetch_responses(&bootstrap));
    assert_eq!(values(&bootstrap, "read_committed"), stable);

    // Groups resume from their committed offsets, and Kafka later sees the offsets that they commit on Klamm.
    assert_eq!(committed(&bootstrap), Offset::Offset(42));
    assert_eq!(read_in_group(&bootstrap, 10), numbered("plain", 20)[10..]);
    let consumer = clients::consumer(&bootstrap, &[("group.id", "moved")]);
    consumer.commit(&offsets_of(0, Offset::Offset(43)), CommitMode::Sync).expect("commit");
    drop(consumer);
    produce(&bootstrap, "klamm", 50); // 122..172
    // The producer returns. Its open transaction is aborted, and the records after it become visible.
    transaction(&bootstrap, "c", "here", 2, &Ending::Commit);
    let stable = [stable, numbered("behind", 3), numbered("klamm", 50), numbered("here", 2)].concat();
    assert_eq!(values(&bootstrap, "read_committed"), stable);

    transaction(&bootstrap, "d", "left", 4, &Ending::Open);
    produce(&bootstrap, "last", 3);
    let all = values(&bootstrap, "read_uncommitted");
    let since =
        [numbered("behind", 3), numbered("klamm", 50), numbered("here", 2), numbered("left", 4)].concat();
    assert_eq!(all[all.len() - 62..], [since, numbered("last", 3)].concat());

    klamm.stop();
    assert_only_appended(&before, &internal_topic_logs(&data));
    assert_dump_has_no_errors(&tools, &data);

    let kafka = config.start(Product::Kafka(&tools));
    assert_eq!(values(&bootstrap, "read_uncommitted"), all);
    assert_eq!(committed(&bootstrap), Offset::Offset(43));
    assert_eq!(read_in_group(&bootstrap, 10), numbered("plain", 30)[20..]);
    // The producer that left a transaction open on Klamm also returns.
    assert_eq!(values(&bootstrap, "read_committed"), stable);
    transaction(&bootstrap, "d", "again", 2, &Ending::Commit);
    transaction(&bootstrap, "c", "too", 2, &Ending::Commit);
    let stable = [stable, numbered("last", 3), numbered("again", 2), numbered("too", 2)].concat();
    assert_eq!(values(&bootstrap, "read_committed"), stable);
    let kafka_responses = fetch_responses(&bootstrap);
    let before = internal_topic_logs(&data);
    kafka.kill_9();

    let klamm = config.start(Product::Klamm);
    assert_same_responses(&kafka_responses, &fetch_responses(&bootstrap));
    assert_eq!(values(&bootstrap, "read_committed"), stable);
    assert_eq!(committed(&bootstrap), Offset::Offset(43));
    assert_eq!(read_in_group(&bootstrap, 10), numbered("plain", 40)[30..]);
    transaction(&bootstrap, "d", "end", 2, &Ending::Commit);
    assert_eq!(values(&bootstrap, "read_committed"), [stable, numbered("end", 2)].concat());
    klamm.stop();
    assert_only_appended(&before, &internal_topic_logs(&data));
    assert_dump_has_no_errors(&tools, &data);
}

#[test]
#[ignore = "interop: needs Java"]
fn kafka_continues_a_formatted_directory_that_klamm_used_first() {
    start_with_klamm_and_alternate(
        "kafka_continues_a_formatted_directory_that_klamm_used_first",
        KAFKA_VERSION,
    );
}

#[test]
#[ignore = "interop: needs Java"]
fn kafka_4_3_continues_a_formatted_directory_that_klamm_used_first() {
    start_with_klamm_and_alternate(
        "kafka_4_3_continues_a_formatted_directory_that_klamm_used_first",
        PREVIOUS_KAFKA_VERSION,
    );
}

/// With a `format --standalone` quorum, several directories and a non-default node ID: Kafka formats the
/// directories without starting. Then Klamm runs and is killed, so that Kafka refuses the directories until Klamm
/// has stopped cleanly. Kafka runs and is killed, Klamm runs again, and Kafka runs again.
fn start_with_klamm_and_alternate(name: &str, version: &str) {
    let Some(tools) = Tools::require_version(name, version) else { return };
    if node::external_address().is_some() {
        return skip::report(name, "cannot access the directory of an external broker");
    }
    let folder = node::temp_dir();
    let path_of = |name: &str| folder.path().join(name).to_str().expect("UTF-8").to_owned();
    let dirs = format!("{},{}", path_of("one"), path_of("two"));
    let settings = [("log.dirs", dirs.as_str()), ("metadata.log.dir", &path_of("metadata"))];
    let config = ConfigFile::with_quorum(folder.path(), QuorumKind::Standalone, 7, &settings);
    let bootstrap = config.bootstrap();
    config.format(&tools);
    let properties =
        |name: &str| std::fs::read(folder.path().join(name).join("meta.properties")).expect("read");
    let formatted = ["one", "two", "metadata"].map(properties);

    let klamm = config.start(Product::Klamm);
    clients::create_topic(&bootstrap, TOPIC, 4, &[]);
    produce(&bootstrap, "first", 100);
    produce_until_journal_exists(
        &bootstrap,
        &folder.path().join("one").join("start-and-stop-klamm-before-kafka"),
    );
    klamm.kill_9();

    let refused = tools.run("kafka.Kafka", &[&path_of("server.properties")], b"");
    assert!(!refused.status.success());
    assert!(format!("{refused:?}").contains("start-and-stop-klamm-before-kafka"), "{refused:?}");
    config.start(Product::Klamm).stop();

    let kafka = config.start(Product::Kafka(&tools));
    produce(&bootstrap, "kafka", 100);
    kafka.kill_9();

    let klamm = config.start(Product::Klamm);
    let expected = [numbered("first", 100), numbered("kafka", 100)].concat();
    assert_eq!(values(&bootstrap, "read_committed"), expected);
    produce(&bootstrap, "second", 50);
    klamm.stop();
    assert_dump_has_no_errors(&tools, folder.path());
    assert_eq!(["one", "two", "metadata"].map(properties), formatted, "meta.properties should be unchanged");

    let kafka = config.start(Product::Kafka(&tools));
    assert_eq!(values(&bootstrap, "read_committed"), [expected, numbered("second", 50)].concat());
    produce(&bootstrap, "third", 10);
    kafka.stop();
}
