//! Randomized simulation runs of a broker with several log directories. Whatever happens to topics, disks and
//! the process between any two steps, every record acknowledged for a topic that still exists must be stored
//! exactly once at its offset, and the partition must accept further records.
//!
//! Producers are idempotent and retry requests that got no response, even across restarts. Concurrently,
//! topics are deleted and recreated under the same names, partitions are moved, and records are deleted.
//! Disks become slow or full, and the process runs out of file descriptors, is killed, or loses power. Each
//! incarnation of the broker begins with a check of all partitions against the [`ledger`], and ends with
//! another unless it is killed. Corruption and groups are deliberately not covered, because they have
//! separate simulations.
//!
//! Each seed determines one run. `KLAMM_HISTORIES=N` runs N seeds, and `KLAMM_HISTORY=SEED` runs a single
//! one.

mod ledger;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};

use klamm_log::disk::{Draw, Fault};
use klamm_protocol::ids::Uuid;
use klamm_protocol::messages::alter_replica_log_dirs::{
    AlterReplicaLogDir, AlterReplicaLogDirTopic, AlterReplicaLogDirsRequest,
};
use klamm_protocol::messages::create_topics::CreatableTopicConfig;
use klamm_protocol::messages::delete_records::{
    DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic,
};
use klamm_protocol::messages::delete_topics::{DeleteTopicState, DeleteTopicsRequest};
use klamm_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};

use self::ledger::Ledger;
use super::*;

const SEEDS: u64 = 6;
const LIVES: u64 = 5;
const NAMES: [&str; 2] = ["x", "y"];
/// The metadata log is in a separate directory, because the broker exits if that directory fails.
const DIRS: [&str; 3] = ["/a", "/b", "/c"];
const PRODUCERS: usize = 3;
const OPERATORS: usize = 4;
const LIFE_MS_MIN: u64 = 50;
const LIFE_MS_MAX: u64 = 1_500;
/// Once the faults have stopped, every partition must accept writes within this time.
const PATIENCE_MS: u64 = 20_000;
const EARLIEST: i64 = -2;
const NONE: i16 = 0;

/// The state shared by the tasks of one broker incarnation, from its startup to its shutdown or crash.
#[derive(Clone)]
struct Life {
    host: SimHost,
    disk: Arc<MemoryDisk>,
    broker: Arc<Running<SimHost>>,
    history: Arc<History>,
    tasks: Arc<Tasks>,
}

/// The state of a simulation run that is kept across broker restarts.
struct History {
    seed: u64,
    draw: Mutex<Draw>,
    ledger: Mutex<Ledger>,
}

#[derive(Default)]
struct Tasks {
    shall_end: AtomicBool,
    /// Whether a sync failure was injected. The affected directory stays offline until the next startup.
    has_broken: AtomicBool,
    running: AtomicUsize,
}

impl History {
    fn draw(&self, below: u64) -> u64 {
        self.draw.lock().expect("the lock is not poisoned").below(below)
    }

    fn pick<'a, T>(&self, of: &'a [T]) -> Option<&'a T> {
        (!of.is_empty()).then(|| &of[self.draw(of.len() as u64) as usize])
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().expect("the lock is not poisoned")
    }

    /// Returns a random partition of a topic that may exist.
    fn any_partition(&self) -> Option<(String, Uuid, usize)> {
        let all = self.ledger().partitions();
        self.pick(&all).cloned()
    }
}

impl Life {
    async fn pass(&self, ms: u64) {
        self.host.sleep_until(self.host.mono().plus_ms(ms)).await;
    }

    fn connect(&self) -> Client {
        Client::connect(&self.host, &self.broker)
    }

    fn spawn<F: Future<Output = ()> + Send + 'static>(
        &self,
        name: &'static str,
        step: impl Fn(Life) -> F + Send + 'static,
    ) {
        let life = self.clone();
        life.tasks.running.fetch_add(1, Ordering::Relaxed);
        self.host.spawn(name, async move {
            while !life.tasks.shall_end.load(Ordering::Relaxed) {
                step(life.clone()).await;
            }
            life.tasks.running.fetch_sub(1, Ordering::Relaxed);
        });
    }

    async fn end_tasks(&self) {
        self.tasks.shall_end.store(true, Ordering::Relaxed);
        while self.tasks.running.load(Ordering::Relaxed) > 0 {
            self.pass(10).await;
        }
    }
}

/// Makes one attempt to produce the partition's unacknowledged record, or a new record if there is none.
/// Returns the error code, or `None` if another attempt is in progress or the topic is gone.
async fn produce(life: &Life, client: &mut Client, id: Uuid, partition: usize) -> Option<i16> {
    if std::mem::replace(&mut life.history.ledger().of(id, partition)?.is_busy, true) {
        return None;
    }
    let result = produce_alone(life, client, id, partition).await;
    life.history.ledger().of(id, partition)?.is_busy = false;
    result
}

async fn produce_alone(life: &Life, client: &mut Client, id: Uuid, partition: usize) -> Option<i16> {
    let known = life.history.ledger().of(id, partition)?.producer;
    let (producer, epoch) = match known {
        Some(producer) => producer,
        None => {
            let request = InitProducerIdRequest { transactional_id: None, ..Default::default() };
            let new = client.call(&request, 1).await;
            if new.error_code != NONE {
                return Some(new.error_code);
            }
            let producer = (new.producer_id, new.producer_epoch);
            *life.history.ledger().of(id, partition)?.producer.get_or_insert(producer)
        }
    };
    let (value, sequence) = {
        let mut ledger = life.history.ledger();
        let new = ledger.new_value();
        let records = ledger.of(id, partition)?;
        (records.pending.get_or_insert(new).clone(), records.next_sequence)
    };
    let mut builder = BatchBuilder::new().producer(ProducerId(producer), ProducerEpoch(epoch), sequence);
    builder.push(life.host.wall().0, None, Some(value.as_bytes()), &[]);
    let mut request = produce_request("", i32::try_from(partition).expect("fits in i32"), builder.build());
    request.topic_data[0].topic_id = id;
    let answer = client.call(&request, 13).await;
    let answer = &answer.responses[0].partition_responses[0];
    if answer.error_code == NONE
        && let Some(records) = life.history.ledger().of(id, partition)
    {
        records.acknowledge(answer.base_offset);
    }
    Some(answer.error_code)
}

async fn create(life: &Life, client: &mut Client, name: &str) {
    let config = |name: &str, value: &str| CreatableTopicConfig {
        name: name.to_owned().into(),
        value: Some(value.to_owned().into()),
        ..Default::default()
    };
    let partition_count = 1 + life.history.draw(3) as i32;
    let topic = CreatableTopic {
        name: name.to_owned().into(),
        num_partitions: partition_count,
        replication_factor: 1,
        configs: vec![
            config("internal.segment.bytes", "400"),
            config("retention.ms", "-1"),
            config("file.delete.delay.ms", "50"),
        ],
        ..Default::default()
    };
    let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 1_000, ..Default::default() };
    let answer = client.call(&request, 7).await;
    let created = &answer.topics[0];
    if created.error_code == NONE {
        life.history.ledger().created(name, created.topic_id, partition_count as usize);
    }
}

async fn delete(life: &Life, client: &mut Client, name: &str, id: Uuid) {
    if let Some(topic) = life.history.ledger().topics.get_mut(name) {
        topic.is_doubtful = true;
    }
    let topics = vec![DeleteTopicState { topic_id: id, name: None }];
    let request = DeleteTopicsRequest { topics, timeout_ms: 1_000, ..Default::default() };
    let answer = client.call(&request, 6).await.responses[0].error_code;
    let mut ledger = life.history.ledger();
    if answer == NONE && ledger.topics.get(name).is_some_and(|topic| topic.id == id) {
        ledger.topics.remove(name);
    }
}

/// Deletes a random prefix of every partition with a single DeleteRecords request.
async fn cut(life: &Life, client: &mut Client) {
    let mut asked = Vec::new();
    let mut topics: Vec<DeleteRecordsTopic> = Vec::new();
    {
        let mut ledger = life.history.ledger();
        for (name, partition, end) in ledger.ends() {
            let cut = (name, partition, life.history.draw(end as u64 + 1) as i64);
            if topics.last().is_none_or(|topic| *topic.name != *cut.0) {
                topics.push(DeleteRecordsTopic { name: cut.0.clone().into(), ..Default::default() });
            }
            topics.last_mut().expect("a topic was pushed above").partitions.push(DeleteRecordsPartition {
                partition_index: i32::try_from(partition).expect("fits in i32"),
                offset: cut.2,
                ..Default::default()
            });
            let id = ledger.begin_cut(cut.clone()).expect("the partition exists");
            asked.push((cut, id));
        }
    }
    let request = DeleteRecordsRequest { topics, timeout_ms: 1_000, ..Default::default() };
    // Often slow down the write of the log start offset checkpoint, so that the topics can change while the
    // request is in progress.
    if life.history.draw(2) == 0 {
        life.disk.set_slow("log-start", 1 + life.history.draw(100));
    }
    let answer = client.call(&request, 2).await;
    life.disk.set_slow("log-start", 0);
    let mut answers =
        answer.topics.iter().flat_map(|topic| topic.partitions.iter().map(|of| (&topic.name, of)));
    for (cut, id) in &asked {
        let (name, partition) = answers.next().expect("the response lists every partition");
        assert_eq!(
            (&**name, partition.partition_index as usize),
            (&*cut.0, cut.1),
            "the response should be in request order"
        );
        life.history.ledger().end_cut(cut, *id, partition.error_code == NONE);
    }
}

/// Performs one random admin operation: creates or deletes a topic, moves a partition, or deletes records.
async fn operate(life: Life) {
    life.pass(life.history.draw(100)).await;
    let mut client = life.connect();
    let name = *life.history.pick(&NAMES).expect("not empty");
    if !life.history.ledger().topics.contains_key(name) {
        return create(&life, &mut client, name).await;
    }
    let Some((name, id, partition)) = life.history.any_partition() else { return };
    match life.history.draw(9) {
        0..2 => {
            delete(&life, &mut client, &name, id).await;
            if life.history.draw(4) > 0 && !life.history.ledger().topics.contains_key(&name) {
                create(&life, &mut client, &name).await;
            }
        }
        2..6 => {
            let dir = *life.history.pick(&DIRS).expect("not empty");
            if life.history.draw(10) == 0 {
                break_one(&life, dir, 5);
            }
            let partitions = vec![i32::try_from(partition).expect("fits in i32")];
            let topics = vec![AlterReplicaLogDirTopic { name: name.into(), partitions }];
            let dirs = vec![AlterReplicaLogDir { path: dir.to_owned().into(), topics }];
            client.call(&AlterReplicaLogDirsRequest { dirs }, 2).await;
        }
        _ => cut(&life, &mut client).await,
    }
}

/// Makes one of the next syncs in `dir` fail, which takes the directory offline until the next startup. This
/// happens at most once for each incarnation, because the broker exits when no directory is left.
fn break_one(life: &Life, dir: &str, syncs_max: u64) {
    if life.tasks.has_broken.swap(true, Ordering::Relaxed) {
        return;
    }
    tracing::info!(at = %life.host.mono().0, dir, "injecting a sync failure");
    let kind = std::io::ErrorKind::Other;
    let fault = if life.history.draw(3) == 0 { Fault::Sync(kind) } else { Fault::SyncDir(kind) };
    life.disk.inject_at(dir, life.history.draw(syncs_max) as u32, fault);
}

/// Injects one random, temporary fault into a disk or the process.
async fn storm(life: Life) {
    const SLOW: [&str; 9] =
        ["/a", "/b", "/c", "-future", "log-start", "recovery-point", "partition.metadata", ".log", "/m"];
    life.pass(life.history.draw(300)).await;
    let lasts_ms = 1 + life.history.draw(300);
    let tell = |what: &str, of: &str| tracing::info!(at = %life.host.mono().0, what, of, lasts_ms, "injecting a fault");
    match life.history.draw(8) {
        0 => break_one(&life, life.history.pick(&DIRS).expect("not empty"), 20),
        1..5 => {
            let part = life.history.pick(&SLOW).expect("not empty");
            tell("slow", part);
            life.disk.set_slow(part, 1 + life.history.draw(150));
            life.pass(lasts_ms).await;
            life.disk.set_slow(part, 0);
        }
        5..7 => {
            let dir = life.history.pick(&DIRS).expect("not empty");
            tell("full", dir);
            let dir = Path::new(dir);
            let room_bytes = life.history.draw(500);
            life.disk.set_capacity_bytes_of(dir, Some(life.disk.used_bytes_of(dir) + room_bytes));
            life.pass(lasts_ms).await;
            life.disk.set_capacity_bytes_of(dir, None);
        }
        _ => {
            tell("no descriptors", "the process");
            life.disk.deny_descriptors(true);
            life.pass(lasts_ms).await;
            life.disk.deny_descriptors(false);
        }
    }
}

/// Checks that every acknowledged record is present and that every partition accepts a new record.
async fn look_at_all(life: &Life) {
    let mut client = life.connect();
    let seed = life.history.seed;
    learn_of_unanswered(life, &mut client).await;
    let online = life.broker.broker().dirs.online().len();
    assert_eq!(online, DIRS.len(), "seed {seed}: a healthy directory is offline");
    let partitions = life.history.ledger().partitions();
    for (name, id, partition) in partitions {
        let until = life.host.mono().plus_ms(PATIENCE_MS);
        loop {
            let error = produce(life, &mut client, id, partition).await;
            if error == Some(NONE) {
                break;
            }
            assert!(
                life.host.mono() < until,
                "seed {seed}: {name}-{partition} does not accept writes: {error:?}"
            );
            life.pass(100).await;
        }
        let (log_start, found) = read(&mut client, id, &name, partition).await;
        let fault =
            life.history.ledger().of(id, partition).and_then(|records| records.fault(log_start, &found));
        assert_eq!(fault, None, "seed {seed}: {name}-{partition}");
    }
}

/// Updates the ledger from the broker's metadata for topics whose creation or deletion got no response.
async fn learn_of_unanswered(life: &Life, client: &mut Client) {
    let all = client.call(&MetadataRequest { topics: None, ..Default::default() }, 12).await;
    let mut ledger = life.history.ledger();
    let there: BTreeSet<Uuid> = all.topics.iter().map(|topic| topic.topic_id).collect();
    ledger.topics.retain(|name, topic| {
        assert!(
            topic.is_doubtful || there.contains(&topic.id),
            "seed {}: topic {name} has disappeared",
            life.history.seed
        );
        topic.is_doubtful = false;
        there.contains(&topic.id)
    });
    for topic in &all.topics {
        let name = topic.name.as_deref().unwrap_or_default();
        if ledger.topics.get(name).is_none_or(|known| known.id != topic.topic_id) {
            ledger.created(name, topic.topic_id, topic.partitions.len());
        }
    }
}

async fn read(client: &mut Client, id: Uuid, name: &str, partition: usize) -> (i64, Vec<(i64, String)>) {
    let index = i32::try_from(partition).expect("fits in i32");
    let partitions =
        vec![ListOffsetsPartition { partition_index: index, timestamp: EARLIEST, ..Default::default() }];
    let topics = vec![ListOffsetsTopic { name: name.to_owned().into(), partitions, ..Default::default() }];
    let request = ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };
    let log_start = client.call(&request, 4).await.topics[0].partitions[0].offset;
    let mut next = log_start;
    let mut found = Vec::new();
    loop {
        let mut request = fetch_request("", index, next, 0);
        request.topics[0].topic_id = id;
        let response = client.call(&request, 13).await;
        let partition = &response.responses[0].partitions[0];
        assert_eq!(partition.error_code, NONE, "{name}-{index} from {next}");
        let Some(Records::Inline(bytes)) = &partition.records else { return (log_start, found) };
        let before = found.len();
        for scanned in scan_batches(bytes) {
            let Ok(Scanned::Batch(batch)) = scanned else { panic!("expected a complete batch with magic 2") };
            for record in RecordIter::new(&batch.header, &batch.bytes[BATCH_HEADER_BYTES..]) {
                let record = record.expect("a valid record");
                let value = String::from_utf8(record.value.expect("a value").to_vec()).expect("text");
                if record.offset.0 >= next {
                    found.push((record.offset.0, value));
                }
            }
        }
        if found.len() == before {
            return (log_start, found);
        }
        next = found.last().expect("not empty").0 + 1;
    }
}

enum End {
    Killed,
    Stopped,
}

async fn live(host: SimHost, disk: Arc<MemoryDisk>, history: Arc<History>) -> End {
    let configs = [
        format!("log.dirs={}", DIRS.join(",")),
        "metadata.log.dir=/m".to_owned(),
        "auto.create.topics.enable=false".to_owned(),
        "log.flush.offset.checkpoint.interval.ms=100".to_owned(),
        "log.retention.check.interval.ms=200".to_owned(),
        "log.initial.task.delay.ms=0".to_owned(),
    ];
    let broker = start_with(&host, &configs).await;
    let broker =
        broker.unwrap_or_else(|error| panic!("seed {}: the broker failed to start: {error}", history.seed));
    let life = Life { host, disk, broker: Arc::new(broker), history, tasks: Arc::default() };
    life.history.ledger().restart();
    look_at_all(&life).await;
    for _ in 0..PRODUCERS {
        life.spawn("producer", |life| async move {
            life.pass(life.history.draw(20)).await;
            if let Some((_, id, partition)) = life.history.any_partition() {
                let mut client = life.connect();
                produce(&life, &mut client, id, partition).await;
            }
        });
    }
    for _ in 0..OPERATORS {
        life.spawn("operator", operate);
    }
    life.spawn("storm", storm);
    tracing::info!(at = %life.host.mono().0, "verified all acknowledged records");
    life.pass(LIFE_MS_MIN + life.history.draw(LIFE_MS_MAX - LIFE_MS_MIN)).await;
    if life.history.draw(3) > 0 {
        return End::Killed;
    }
    life.end_tasks().await;
    if life.tasks.has_broken.load(Ordering::Relaxed) {
        return End::Killed;
    }
    look_at_all(&life).await;
    let Life { broker, .. } = life;
    let Ok(broker) = Arc::try_unwrap(broker) else { panic!("all tasks should have stopped") };
    broker.stop().await;
    End::Stopped
}

fn run_history(seed: u64) {
    let draw = Mutex::new(Draw::new(seed));
    let history = Arc::new(History { seed, draw, ledger: Mutex::default() });
    let mut disk = Arc::new(MemoryDisk::default());
    for number in 0..LIVES {
        let broker_disk = disk.clone();
        let shared_state = history.clone();
        let life = |host| live(host, broker_disk, shared_state);
        let (end, _) = sim::run_interleaved(seed * LIVES + number, disk.clone(), life);
        // A file system that has lost directory entries accepts no more writes until it is remounted.
        if matches!(end, End::Killed) && (history.draw(2) == 0 || disk.has_lost_names()) {
            disk = Arc::new(disk.after_power_cut(history.draw(u64::MAX)));
        }
        DIRS.iter().for_each(|dir| disk.set_capacity_bytes_of(Path::new(dir), None));
        disk.clear_faults();
    }
}

#[test]
fn acknowledged_records_are_stored_exactly_once_and_partitions_stay_writable_under_random_faults() {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    match number("KLAMM_HISTORY") {
        Some(seed) => {
            tracing_subscriber::fmt().without_time().with_ansi(false).init();
            run_history(seed);
        }
        None => (0..number("KLAMM_HISTORIES").unwrap_or(SEEDS)).for_each(run_history),
    }
}
