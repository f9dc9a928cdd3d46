//! A steady workload for a cluster whose nodes stop and start, with checks that no record is lost, duplicated
//! or at the wrong offset.

use crate::{clients, wait};
use klamm_util::sync::Poison;
use rdkafka::Offset;
use rdkafka::consumer::Consumer;
use rdkafka::message::Message;
use rdkafka::producer::{BaseRecord, Producer};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The topic, which has three partitions with three replicas each.
pub const TOPIC: &str = "shared";
const TIMEOUT: Duration = Duration::from_secs(60);
/// High enough that records are in flight during every change, and low enough for two cores.
const RECORDS_PER_MS: u128 = 1;
/// The minimum number of records for a meaningful workload.
const RECORDS_MIN: usize = 2_000;

/// Maps each record's number to the partition and offset at which it was acknowledged.
pub type Acknowledged = BTreeMap<usize, (i32, i64)>;

/// Creates the topic. The first replica of each partition is its preferred leader.
///
/// # Panics
/// Panics if the topic cannot be created.
pub fn create_topic(bootstrap: &str, replicas: [&[i32]; 3]) {
    clients::create_topic_on(bootstrap, TOPIC, &replicas, &[("min.insync.replicas", "2")]);
}

/// Sets a stop flag when dropped, so that the clients also stop if the test fails.
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Sends numbered records until `stop` is set, and returns where each was acknowledged.
///
/// # Panics
/// Panics if a record is not acknowledged.
pub fn produce(bootstrap: &str, stop: &AtomicBool) -> Acknowledged {
    let producer = clients::producer(bootstrap, &[("message.timeout.ms", "120000")]);
    let started = Instant::now();
    let mut sent = 0;
    while sent < RECORDS_MIN || !stop.load(Ordering::Relaxed) {
        if sent as u128 > started.elapsed().as_millis() * RECORDS_PER_MS {
            producer.poll(Duration::from_millis(5));
            continue;
        }

        let value = sent.to_string();
        let record: BaseRecord<'_, [u8], [u8], Box<usize>> =
            BaseRecord::with_opaque_to(TOPIC, Box::new(sent)).payload(value.as_bytes());
        clients::send(&producer, record);
        sent += 1;
    }

    clients::flush(&producer);
    let deliveries = producer.context().take();
    assert_eq!(deliveries.len(), sent);
    let acked = deliveries.into_iter().map(|(number, delivery)| match delivery {
        clients::Delivery::Acknowledged(partition, offset) => (number, (partition, offset)),
        other => panic!("record {number}: {other:?}"),
    });
    acked.collect()
}

/// Runs `work` while a producer writes to the topic and a group of two members consumes it. Afterwards,
/// checks that the log holds exactly the acknowledged records and that the group has received all of them.
///
/// # Panics
/// Panics if a check fails.
pub fn during<T>(bootstrap: &str, work: impl FnOnce() -> T) -> T {
    create_topic(bootstrap, [&[1, 2, 3], &[2, 3, 1], &[3, 1, 2]]);
    let stop_producer = AtomicBool::new(false);
    let stop_members = AtomicBool::new(false);
    let received = Mutex::new(BTreeSet::new());
    std::thread::scope(|scope| {
        let _stopping_members = StopOnDrop(&stop_members);
        for _ in 0..2 {
            scope.spawn(|| consume_in_group(bootstrap, &received, &stop_members));
        }
        let producing = scope.spawn(|| produce(bootstrap, &stop_producer));
        let stopping_producer = StopOnDrop(&stop_producer);
        let result = work();
        drop(stopping_producer);
        let acked = producing.join().expect("the producer");
        check(bootstrap, &acked);
        let expected: BTreeSet<_> = acked.into_iter().collect();
        let has_all = || (*received.lock().unpoisoned() == expected).then_some(());
        assert!(wait::until_by(Instant::now() + TIMEOUT, has_all).is_some(), "the group missed records");
        eprintln!("{} records were acknowledged, kept and consumed", expected.len());
        result
    })
}

/// Adds each record's number, partition and offset to `received`.
fn consume_in_group(bootstrap: &str, received: &Mutex<BTreeSet<(usize, (i32, i64))>>, stop: &AtomicBool) {
    let settings = [
        ("group.id", "readers"),
        ("enable.auto.commit", "true"),
        ("enable.auto.offset.store", "true"),
        ("auto.commit.interval.ms", "200"),
        ("auto.offset.reset", "earliest"),
        ("session.timeout.ms", "6000"),
        ("heartbeat.interval.ms", "1000"),
    ];
    let consumer = clients::consumer(bootstrap, &settings);
    consumer.subscribe(&[TOPIC]).expect("subscribe");
    while !stop.load(Ordering::Relaxed) {
        if let Some(Ok(message)) = consumer.poll(Duration::from_millis(50)) {
            let record = (number_of(&message), (message.partition(), message.offset()));
            received.lock().unpoisoned().insert(record);
        }
    }
}

fn number_of(message: &impl Message) -> usize {
    std::str::from_utf8(message.payload().expect("a value")).expect("digits").parse().expect("a number")
}

/// Waits until every replica is in sync.
///
/// # Panics
/// Panics on timeout. The message includes `step`, which describes the preceding action.
pub fn wait_for_all_in_sync(bootstrap: &str, step: &str) {
    let all = wait::until_by(Instant::now() + TIMEOUT, || {
        (clients::isr_sizes(bootstrap, TOPIC) == [3, 3, 3]).then_some(())
    });
    assert!(all.is_some(), "{step}: the ISR sizes are {:?}", clients::isr_sizes(bootstrap, TOPIC));
}

/// Returns the contents of a partition's segments.
///
/// # Panics
/// Panics if the segments cannot be read.
pub fn log_bytes(data: &Path, partition: i32) -> Vec<u8> {
    let folder = data.join(format!("{TOPIC}-{partition}"));
    let mut segments: Vec<_> = std::fs::read_dir(&folder)
        .expect("a partition's directory")
        .map(|entry| entry.expect("an entry").path())
        .filter(|path| path.extension().is_some_and(|suffix| suffix == "log"))
        .collect();
    segments.sort();
    segments.iter().flat_map(|segment| std::fs::read(segment).expect("a segment")).collect()
}

/// Reads the entire topic and compares it with the acknowledgements.
///
/// # Panics
/// Panics if a record is lost, duplicated, or not at its acknowledged offset.
pub fn check(bootstrap: &str, acked: &Acknowledged) {
    let mut read = Acknowledged::new();
    for partition in 0..3 {
        for message in clients::read_partition(bootstrap, TOPIC, partition, Offset::Beginning) {
            let number = number_of(&message);
            let earlier = read.insert(number, (partition, message.offset()));
            assert_eq!(earlier, None, "record {number} is duplicated");
        }
    }
    assert_eq!(&read, acked);
}
