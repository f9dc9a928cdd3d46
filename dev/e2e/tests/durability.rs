//! The durability test: produces a real file line by line while the broker is killed with `kill -9`. Every
//! acknowledged line must be in the log exactly once, in order, byte for byte.
//!
//! Each round produces the entire file to a new topic with an idempotent producer and `acks=all`. It kills
//! the broker at a random point determined by the seed, and restarts it on the same directory.
//!
//! - In even rounds, the producer survives and retries, and the broker is killed again right after the last
//!   acknowledgement. The topic must then equal the file.
//! - In odd rounds, the producer dies with the broker. The topic must then be a prefix of the file that
//!   includes every acknowledged line.
//!
//! The value of `klamm.durability` alternates every two rounds.
//!
//! Each seed of `--seeds` is one round. The default is four.

use klamm_e2e::clients::{self, Deliveries, Delivery};
use klamm_e2e::node::{self, Node, Options};
use klamm_e2e::{binary, skip, wait};
use klamm_util::random::Rng;
use rdkafka::Message;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use rdkafka::topic_partition_list::Offset;
use std::fmt::Write;
use std::path::Path;
use std::time::{Duration, Instant};

const LINES: usize = 100_000;
const ROUND_TIMEOUT: Duration = Duration::from_secs(120);

#[test]
#[ignore = "slow"]
fn acknowledged_records_survive_kill_9() {
    if node::external_address().is_some() {
        return skip::report("acknowledged_records_survive_kill_9", "cannot kill an external broker");
    }

    let folder = node::temp_dir();
    let file = folder.path().join("lines.txt");
    std::fs::write(&file, real_text()).expect("write the file");
    let text = std::fs::read(&file).expect("read the file");
    let lines: Vec<&[u8]> = text.split(|&byte| byte == b'\n').take(LINES).collect();
    assert_eq!(lines.len(), LINES);

    let options = Options::new(&folder.path().join("data")).port(node::reserve_port());
    let mut line_counts = Vec::new();
    let mut broker = options.start();
    for round in klamm_long_runs::seeds(0..4) {
        let kill_after =
            usize::try_from(Rng::new(round).below(LINES as u64)).expect("below the number of lines");
        let producer_dies = round % 2 == 1;
        let topic = format!("round-{round}");
        eprintln!("round {round}: kill after {kill_after} acknowledged, producer dies: {producer_dies}");
        let durability = if round % 4 < 2 { "flushed" } else { "page_cache" };
        clients::create_topic(&broker.bootstrap(), &topic, 1, &[("klamm.durability", durability)]);
        let acknowledged;
        (broker, acknowledged) = if producer_dies {
            round_with_dying_producer(broker, &options, &topic, &lines, kill_after)
        } else {
            round_with_surviving_producer(broker, &options, &topic, &lines, kill_after)
        };
        let count = verify(&broker, &topic, &lines, &acknowledged);
        assert!(producer_dies || count == LINES, "{count} of {LINES} lines in {topic}");
        line_counts.push((topic, count));
    }

    // Neither the later crashes nor a clean shutdown may lose records from earlier rounds.
    broker.stop();
    let broker = options.start();
    for (topic, count) in line_counts {
        assert_eq!(verify(&broker, &topic, &lines, &[]), count);
    }
}

/// Runs a round in which the producer outlives the broker. Returns the broker, restarted after the second
/// kill, and the acknowledgements.
fn round_with_surviving_producer(
    broker: Node,
    options: &Options,
    topic: &str,
    lines: &[&[u8]],
    kill_after: usize,
) -> (Node, Vec<(usize, i64)>) {
    let producer = producer(&broker);
    let deliveries: Deliveries = Deliveries::clone(producer.context());
    // Send as fast as the queue allows while the broker is killed and restarted.
    let (broker, _) = std::thread::scope(|scope| {
        let killer = scope.spawn(|| {
            wait_for_count(&deliveries, kill_after);
            broker.kill_9();
            options.start()
        });
        let sender = scope.spawn(|| {
            send_lines(&producer, topic, lines, || false);
            poll_until(&producer, || deliveries.count() == lines.len());
        });
        (killer.join().expect("restart"), sender.join().expect("send"))
    });

    broker.kill_9();
    let acknowledged = acknowledged(&deliveries);
    assert_eq!(
        acknowledged.len(),
        lines.len(),
        "some records were not acknowledged: {:?}",
        first_failure(&deliveries)
    );
    (options.start(), acknowledged)
}

/// Runs a round in which the broker and the producer die at the same time.
fn round_with_dying_producer(
    broker: Node,
    options: &Options,
    topic: &str,
    lines: &[&[u8]],
    kill_after: usize,
) -> (Node, Vec<(usize, i64)>) {
    let producer = producer(&broker);
    let deliveries: Deliveries = Deliveries::clone(producer.context());
    std::thread::scope(|scope| {
        let killer = scope.spawn(|| {
            wait_for_count(&deliveries, kill_after);
            broker.kill_9();
        });
        let is_dead = || killer.is_finished();
        send_lines(&producer, topic, lines, is_dead);
        poll_until(&producer, is_dead);
    });
    producer.purge(rdkafka::producer::PurgeConfig::default().queue().inflight());
    producer.poll(Duration::ZERO);
    let acknowledged = acknowledged(&deliveries);
    drop(producer);
    assert!(acknowledged.len() >= kill_after);
    (options.start(), acknowledged)
}

/// Compares the topic with the file and returns the number of lines in the topic.
fn verify(broker: &Node, topic: &str, lines: &[&[u8]], acknowledged: &[(usize, i64)]) -> usize {
    let consumer = clients::consumer(&broker.bootstrap(), &[]);
    clients::assign(&consumer, topic, 0, Offset::Beginning);
    let mut count = 0;
    clients::read_to_end(&consumer, |message| {
        assert!(count < lines.len(), "{topic}: there are more records than lines, so some are duplicates");
        assert_eq!(message.offset(), i64::try_from(count).unwrap(), "{topic}: offsets are not consecutive");
        let actual = message.payload().unwrap_or_default();
        let expected = lines[count];
        assert!(actual == expected, "{topic} at {count}: {:?} is not {:?}", show(actual), show(expected));
        count += 1;
    });

    // Line n is at offset n, so an acknowledgement is correct if its offset is the line number and is below
    // the log end.
    for &(line, offset) in acknowledged {
        assert_eq!(
            offset,
            i64::try_from(line).unwrap(),
            "{topic}: line {line} was acknowledged at the wrong offset"
        );
        assert!(line < count, "{topic}: acknowledged line {line} is lost; the topic has {count} records");
    }
    count
}

fn producer(broker: &Node) -> BaseProducer<Deliveries> {
    // With small batches, the kill can fall before, inside or between any of many batches.
    let settings = [("batch.num.messages", "300"), ("queue.buffering.max.messages", "20000")];
    clients::producer(&broker.bootstrap(), &settings)
}

fn send_lines(producer: &BaseProducer<Deliveries>, topic: &str, lines: &[&[u8]], stop: impl Fn() -> bool) {
    for (number, line) in lines.iter().enumerate() {
        let mut record = BaseRecord::with_opaque_to(topic, Box::new(number)).partition(0).payload(*line);
        while let Err((error, unsent)) = producer.send::<[u8], [u8]>(record) {
            use rdkafka::types::RDKafkaErrorCode::QueueFull;
            assert_eq!(error.rdkafka_error_code(), Some(QueueFull), "line {number}: {error}");
            if stop() {
                return;
            }
            record = unsent;
            producer.poll(Duration::from_millis(5));
        }
        if number % 256 == 0 {
            producer.poll(Duration::ZERO);
        }
    }
}

fn poll_until(producer: &BaseProducer<Deliveries>, done: impl Fn() -> bool) {
    let deadline = Instant::now() + ROUND_TIMEOUT;
    while !done() {
        assert!(Instant::now() < deadline, "not done within {ROUND_TIMEOUT:?}");
        producer.poll(Duration::from_millis(5));
    }
}

fn wait_for_count(deliveries: &Deliveries, count: usize) {
    let deadline = Instant::now() + ROUND_TIMEOUT;
    wait::until_by(deadline, || (deliveries.count() >= count).then_some(()))
        .expect("enough acknowledgements");
}

/// Returns the line number and offset of every acknowledged record.
fn acknowledged(deliveries: &Deliveries) -> Vec<(usize, i64)> {
    let results = deliveries.snapshot();
    let pairs = results.iter().filter_map(|(line, delivery)| match delivery {
        Delivery::Acknowledged(0, offset) => Some((*line, *offset)),
        _ => None,
    });
    pairs.collect()
}

fn first_failure(deliveries: &Deliveries) -> Option<(usize, Delivery)> {
    deliveries.snapshot().into_iter().find(|(_, delivery)| matches!(delivery, Delivery::Failed(_)))
}

/// Returns numbered lines, repeated from files that every checkout has. They include empty lines, long lines
/// and non-Latin scripts.
fn real_text() -> String {
    let mut sources = String::new();
    for file in [
        "Cargo.lock",
        "LICENSE",
        "CONTRIBUTING.md",
        "docs/get-started/quick-start.md",
        "dev/e2e/tests/durability.rs",
    ] {
        sources.push_str(&std::fs::read_to_string(binary::workspace_root().join(file)).expect(file));
    }
    sources.push_str("\nΣὲ γνωρίζω ἀπὸ τὴν κόψη · 東京都 · ☃\n");
    sources.push_str(&"a long line ".repeat(400));

    let mut text = String::new();
    for (number, line) in sources.lines().cycle().take(LINES).enumerate() {
        // Leave some lines unnumbered, so that identical values, including empty ones, appear at many
        // offsets.
        if number % 10 == 9 {
            text.push_str(line);
        } else {
            write!(text, "{number:>7} {line}").expect("writing to a String cannot fail");
        }
        text.push('\n');
    }
    text
}

fn show(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(80)]).into_owned()
}

#[test]
fn the_input_file_is_deterministic() {
    assert_eq!(real_text(), real_text());
    assert_eq!(real_text().lines().count(), LINES);
    assert!(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/durability.rs").exists());
}
