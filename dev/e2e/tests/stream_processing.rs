//! Runs the word count example of `klamm-streams` as a process, and kills it. librdkafka writes its input and checks
//! its output.

mod moving;
mod reset;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use klamm_e2e::java::Tools;
use klamm_e2e::node::{Node, Product};
use klamm_e2e::process::Lines;
use klamm_e2e::small_disk::SmallDisk;
use klamm_e2e::{clients, node, wait};
use rdkafka::message::Message;
use rdkafka::producer::BaseRecord;
use rdkafka::topic_partition_list::Offset;
use rustix::process::{Pid, Signal, kill_process};

const WORDCOUNT: &str = env!("CARGO_BIN_EXE_wordcount");
const TIMEOUT: Duration = Duration::from_secs(120);
const PARTITION_COUNT: i32 = 3;
const SETTINGS: [(&str, &str); 4] = [
    ("group.initial.rebalance.delay.ms", "0"),
    ("offsets.topic.num.partitions", "1"),
    ("transaction.state.log.num.partitions", "1"),
    ("transaction.abort.timed.out.transaction.cleanup.interval.ms", "500"),
];
const STREAMS_GROUP_SETTINGS: [(&str, &str); 3] = [
    ("group.streams.initial.rebalance.delay.ms", "0"),
    ("group.streams.min.heartbeat.interval.ms", "300"),
    ("group.streams.heartbeat.interval.ms", "300"),
];

#[test]
#[ignore = "slow"]
fn words_count_once_across_kills_on_klamm() {
    count_across_kills(Product::Klamm);
}

#[test]
#[ignore = "interop: needs Java"]
fn words_count_once_across_kills_on_kafka() {
    let Some(tools) = Tools::require("words_count_once_across_kills_on_kafka") else { return };
    count_across_kills(Product::Kafka(&tools));
}

fn count_across_kills(product: Product<'_>) {
    // A restarting Kafka 4.4 may end a transaction without writing its markers; see `docs/reference/known-problems.md`.
    let may_kill_broker = matches!(product, Product::Klamm);
    let folder = node::temp_dir();
    let mut server = Node::start_in(product, folder.path(), None, &SETTINGS);
    let mut text = Text::new(server.bootstrap());
    let state = folder.path().join("state");
    let start = |text: &Text| Wordcount::start(Command::new(WORDCOUNT), &text.bootstrap, &state);

    let mut instance = start(&text);
    text.write(500);
    text.await_counts(&[&instance]);
    assert!(instance.stop().success());

    // Each kill comes a little later after the input, so that they hit different steps of a commit.
    for delay_ms in [0, 15, 40, 70, 110, 160] {
        let instance = start(&text);
        instance.await_running();
        text.write(200);
        std::thread::sleep(Duration::from_millis(delay_ms));
        assert!(!instance.log().contains("discarding"), "{}", instance.log());
    }

    let mut first = start(&text);
    first.await_running();
    let second = start(&text);
    // An instance that loses its broker before it has started exits with an error.
    second.until("an assignment", || second.log().contains("tasks assigned").then_some(()));
    text.write(200);
    if may_kill_broker {
        server.kill_and_restart();
    }
    text.write(200);
    text.await_counts(&[&second, &first]);
    assert!(first.stop().success(), "{}", first.log());
    text.write(200);
    text.await_counts(&[&second, &first]);
}

#[test]
#[ignore = "interop: needs unshare and nsenter"]
fn a_full_disk_stops_the_instance_and_keeps_its_last_checkpoint() {
    let Some(disk) = SmallDisk::mount("a_full_disk_stops_the_instance_and_keeps_its_last_checkpoint", 8)
    else {
        return;
    };
    let folder = node::temp_dir();
    let server = Node::start_in(Product::Klamm, folder.path(), None, &SETTINGS);
    let mut text = Text::new(server.bootstrap());
    let start = |text: &Text| Wordcount::start(disk.command(WORDCOUNT), &text.bootstrap, disk.path());
    let mut instance = start(&text);
    text.write(2_000);
    text.await_counts(&[&instance]);
    assert!(instance.stop().success());

    let mut instance = start(&text);
    instance.await_running();
    disk.fill();
    text.write(10);
    text.await_counts(&[&instance]);
    assert!(!instance.stop().success());
    assert!(instance.log().contains("(state.dir): No space left on device"), "{}", instance.log());

    disk.free();
    let instance = start(&text);
    text.write(10);
    text.await_counts(&[&instance]);
    let log = instance.log();
    let restored = log
        .split("restoring from ")
        .skip(1)
        .map(|rest| rest.split(' ').next().unwrap().parse::<u32>().unwrap());
    assert!((1..200).contains(&restored.sum::<u32>()) && !log.contains("discarding"), "{log}");
}

/// The input, and the counts that it must lead to.
struct Text {
    bootstrap: String,
    line_count: usize,
    counts: BTreeMap<String, u64>,
}

impl Text {
    fn new(bootstrap: String) -> Self {
        for topic in ["lines", "word-counts"] {
            clients::create_topic(&bootstrap, topic, PARTITION_COUNT, &[]);
        }
        Self { bootstrap, line_count: 0, counts: BTreeMap::new() }
    }

    fn write(&mut self, line_count: usize) {
        let producer = clients::producer(&self.bootstrap, &[("enable.idempotence", "true")]);
        for number in self.line_count..self.line_count + line_count {
            let words = ["the".to_owned(), format!("w{}", number % 997), format!("v{}", number % 13)];
            let record = BaseRecord::with_opaque_to("lines", Box::new(number))
                .partition(number as i32 % PARTITION_COUNT);
            clients::send(&producer, record.payload(words.join(", ").as_bytes()));
            words.into_iter().for_each(|word| *self.counts.entry(word).or_default() += 1);
        }
        clients::flush(&producer);
        self.line_count += line_count;
    }

    /// Waits until the counts have reached their total, and asserts that each is right and has only ever grown.
    fn await_counts(&self, instances: &[&Wordcount]) {
        let counts = instances[0].until("the counts", || {
            let mut counts = BTreeMap::<String, u64>::new();
            for partition in 0..PARTITION_COUNT {
                let settings = [("isolation.level", "read_committed"), ("fetch.wait.max.ms", "10")];
                let consumer = clients::consumer(&self.bootstrap, &settings);
                clients::assign(&consumer, "word-counts", partition, Offset::Beginning);
                clients::read_to_end(&consumer, |message| {
                    let (word, count) =
                        message.payload_view::<str>().unwrap().unwrap().split_once(' ').unwrap();
                    let count = count.parse().unwrap();
                    assert!(
                        counts.insert(word.to_owned(), count) < Some(count),
                        "{word} {count} was repeated"
                    );
                });
            }
            (counts.values().sum::<u64>() >= self.counts.values().sum()).then_some(counts)
        });

        let wrong =
            Vec::from_iter(counts.iter().filter(|(word, count)| self.counts.get(*word) != Some(count)));
        let logs = Vec::from_iter(instances.iter().map(|instance| instance.log()));
        assert!(counts == self.counts, "these counts are wrong: {wrong:?}\n{}", logs.join("\n"));
    }
}

/// A process of the example. Dropping it kills the process.
struct Wordcount {
    child: Child,
    output: [Lines; 2],
}

impl Wordcount {
    fn start(command: Command, bootstrap: &str, state: &Path) -> Self {
        Self::start_with(command, bootstrap, state, "heartbeat.interval.ms=300")
    }

    fn start_with(mut command: Command, bootstrap: &str, state: &Path, property: &str) -> Self {
        command.arg(bootstrap).arg(format!("state.dir={}", state.display())).arg(property);
        let mut child =
            command.env("NO_COLOR", "1").stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let output = [Lines::read(child.stdout.take().unwrap()), Lines::read(child.stderr.take().unwrap())];
        Self { child, output }
    }

    fn log(&self) -> String {
        self.output.iter().map(Lines::text).collect()
    }

    fn until<T>(&self, what: &str, condition: impl FnMut() -> Option<T>) -> T {
        wait::until_by(Instant::now() + TIMEOUT, condition)
            .unwrap_or_else(|| panic!("timed out waiting for {what}:\n{}", self.log()))
    }

    fn await_running(&self) {
        let task_count = 2 * PARTITION_COUNT as usize;
        self.until("all tasks", || {
            (self.log().matches("the task is running").count() >= task_count).then_some(())
        });
    }

    fn stop(&mut self) -> ExitStatus {
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
        let status = self.child.wait().unwrap();
        for lines in &self.output {
            lines.wait_for(Instant::now() + TIMEOUT, |_| None::<()>);
        }
        status
    }
}

impl Drop for Wordcount {
    fn drop(&mut self) {
        _ = self.child.kill();
        _ = self.child.wait();
    }
}
