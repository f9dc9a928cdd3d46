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
//! Each seed determines one run. `--seeds` chooses the seeds, and a single seed also prints the broker's log.

mod ledger;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};

use klamm_log::disk::Fault;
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
use klamm_util::random::Rng;
use klamm_util::sync::Poison;

use self::ledger::Ledger;
use super::codes::EARLIEST;
use super::*;

const SEEDS: u64 = 3;
const INCARNATIONS: u64 = 5;
const TOPIC_NAMES: [&str; 2] = ["x", "y"];
/// The metadata log is in a separate directory, because the broker exits if that directory fails.
const DIRS: [&str; 3] = ["/a", "/b", "/c"];
const PRODUCERS: usize = 3;
const OPERATORS: usize = 4;
const UPTIME_MS_MIN: u64 = 50;
const UPTIME_MS_MAX: u64 = 1_500;
/// Once the faults have stopped, every partition must accept writes within this time.
const RECOVERY_TIMEOUT_MS: u64 = 20_000;
const NONE: i16 = 0;

/// The state shared by the tasks of one broker incarnation, from its startup to its shutdown or crash.
#[derive(Clone)]
struct Incarnation {
    host: SimHost,
    disk: Arc<MemoryDisk>,
    broker: Arc<RunningBroker>,
    run_state: Arc<RunState>,
    tasks: Arc<Tasks>,
}

/// The state of a simulation run that is kept across broker restarts.
struct RunState {
    seed: u64,
    rng: Mutex<Rng>,
    ledger: Mutex<Ledger>,
}

#[derive(Default)]
struct Tasks {
    should_stop: AtomicBool,
    /// Whether a sync failure was injected. The affected directory stays offline until the next startup.
    has_failed_dir: AtomicBool,
    running: AtomicUsize,
}

impl RunState {
    fn random_below(&self, bound: u64) -> u64 {
        self.rng.lock().unpoisoned().below(bound)
    }

    fn pick<'a, T>(&self, items: &'a [T]) -> Option<&'a T> {
        (!items.is_empty()).then(|| &items[self.random_below(items.len() as u64) as usize])
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unpoisoned()
    }

    /// Returns a random partition of a topic that may exist.
    fn any_partition(&self) -> Option<(String, Uuid, usize)> {
        let all = self.ledger().partitions();
        self.pick(&all).cloned()
    }
}

impl Incarnation {
    async fn sleep_ms(&self, ms: u64) {
        self.host.sleep_until(self.host.mono().plus_ms(ms)).await;
    }

    fn connect(&self) -> Client {
        Client::connect(&self.host, &self.broker)
    }

    fn spawn<F: Future<Output = ()> + Send + 'static>(
        &self,
        name: &'static str,
        step: impl Fn(Incarnation) -> F + Send + 'static,
    ) {
        let incarnation = self.clone();
        incarnation.tasks.running.fetch_add(1, Ordering::Relaxed);
        self.host.spawn(name, async move {
            while !incarnation.tasks.should_stop.load(Ordering::Relaxed) {
                step(incarnation.clone()).await;
            }
            incarnation.tasks.running.fetch_sub(1, Ordering::Relaxed);
        });
    }

    async fn stop_tasks(&self) {
        self.tasks.should_stop.store(true, Ordering::Relaxed);
        while self.tasks.running.load(Ordering::Relaxed) > 0 {
            self.sleep_ms(10).await;
        }
    }
}

/// Makes one attempt to produce the partition's unacknowledged record, or a new record if there is none.
/// Returns the error code, or `None` if another attempt is in progress or the topic is gone.
async fn produce(incarnation: &Incarnation, client: &mut Client, id: Uuid, partition: usize) -> Option<i16> {
    if std::mem::replace(&mut incarnation.run_state.ledger().partition_mut(id, partition)?.is_busy, true) {
        return None;
    }
    let result = produce_exclusively(incarnation, client, id, partition).await;
    incarnation.run_state.ledger().partition_mut(id, partition)?.is_busy = false;
    result
}

async fn produce_exclusively(
    incarnation: &Incarnation,
    client: &mut Client,
    id: Uuid,
    partition: usize,
) -> Option<i16> {
    let existing_producer = incarnation.run_state.ledger().partition_mut(id, partition)?.producer;
    let (producer, epoch) = match existing_producer {
        Some(producer) => producer,
        None => {
            let request = InitProducerIdRequest { transactional_id: None, ..Default::default() };
            let initialized = client.call(&request, 1).await;
            if initialized.error_code != NONE {
                return Some(initialized.error_code);
            }
            let producer = (initialized.producer_id, initialized.producer_epoch);
            *incarnation.run_state.ledger().partition_mut(id, partition)?.producer.get_or_insert(producer)
        }
    };

    let (value, sequence) = {
        let mut ledger = incarnation.run_state.ledger();
        let new_value = ledger.new_value();
        let records = ledger.partition_mut(id, partition)?;
        (records.pending.get_or_insert(new_value).clone(), records.next_sequence)
    };
    let mut builder = BatchBuilder::new().producer(ProducerId(producer), ProducerEpoch(epoch), sequence);
    builder.push(incarnation.host.wall().0, None, Some(value.as_bytes()), &[]);
    let mut request = produce_request("", i32::try_from(partition).expect("fits in i32"), builder.build());
    request.topic_data[0].topic_id = id;

    let response = client.call(&request, 13).await;
    let response = &response.responses[0].partition_responses[0];
    if response.error_code == NONE
        && let Some(records) = incarnation.run_state.ledger().partition_mut(id, partition)
    {
        records.acknowledge(response.base_offset);
    }
    Some(response.error_code)
}

async fn create(incarnation: &Incarnation, client: &mut Client, name: &str) {
    let config = |name: &str, value: &str| CreatableTopicConfig {
        name: name.to_owned().into(),
        value: Some(value.to_owned().into()),
        ..Default::default()
    };
    let partition_count = 1 + incarnation.run_state.random_below(3) as i32;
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
    let response = client.call(&request, 7).await;
    let created = &response.topics[0];
    if created.error_code == NONE {
        incarnation.run_state.ledger().add_topic(name, created.topic_id, partition_count as usize);
    }
}

async fn delete(incarnation: &Incarnation, client: &mut Client, name: &str, id: Uuid) {
    if let Some(topic) = incarnation.run_state.ledger().topics.get_mut(name) {
        topic.may_be_deleted = true;
    }
    let topics = vec![DeleteTopicState { topic_id: id, name: None }];
    let request = DeleteTopicsRequest { topics, timeout_ms: 1_000, ..Default::default() };
    let response = client.call(&request, 6).await.responses[0].error_code;
    let mut ledger = incarnation.run_state.ledger();
    if response == NONE && ledger.topics.get(name).is_some_and(|topic| topic.id == id) {
        ledger.topics.remove(name);
    }
}

/// Deletes a random prefix of every partition with a single DeleteRecords request.
async fn delete_random_records(incarnation: &Incarnation, client: &mut Client) {
    let mut requested = Vec::new();
    let mut topics: Vec<DeleteRecordsTopic> = Vec::new();
    {
        let mut ledger = incarnation.run_state.ledger();
        for (name, partition, end) in ledger.end_offsets() {
            let deletion = (name, partition, incarnation.run_state.random_below(end as u64 + 1) as i64);
            if topics.last().is_none_or(|topic| *topic.name != *deletion.0) {
                topics.push(DeleteRecordsTopic { name: deletion.0.clone().into(), ..Default::default() });
            }
            topics.last_mut().expect("a topic was pushed above").partitions.push(DeleteRecordsPartition {
                partition_index: i32::try_from(partition).expect("fits in i32"),
                offset: deletion.2,
                ..Default::default()
            });
            let id = ledger.begin_deletion(deletion.clone()).expect("the partition exists");
            requested.push((deletion, id));
        }
    }

    let request = DeleteRecordsRequest { topics, timeout_ms: 1_000, ..Default::default() };
    // Often slow down the write of the log start offset checkpoint, so that the topics can change while the
    // request is in progress.
    if incarnation.run_state.random_below(2) == 0 {
        incarnation.disk.set_slow("log-start", 1 + incarnation.run_state.random_below(100));
    }
    let response = client.call(&request, 2).await;
    incarnation.disk.set_slow("log-start", 0);

    let mut results =
        response.topics.iter().flat_map(|topic| topic.partitions.iter().map(|result| (&topic.name, result)));
    for (deletion, id) in &requested {
        let (name, partition) = results.next().expect("the response lists every partition");
        assert_eq!(
            (&**name, partition.partition_index as usize),
            (&*deletion.0, deletion.1),
            "the response should be in request order"
        );
        incarnation.run_state.ledger().finish_deletion(deletion, *id, partition.error_code == NONE);
    }
}

/// Performs one random admin operation: creates or deletes a topic, moves a partition, or deletes records.
async fn run_admin_operation(incarnation: Incarnation) {
    incarnation.sleep_ms(incarnation.run_state.random_below(100)).await;
    let mut client = incarnation.connect();
    let name = *incarnation.run_state.pick(&TOPIC_NAMES).expect("not empty");
    if !incarnation.run_state.ledger().topics.contains_key(name) {
        return create(&incarnation, &mut client, name).await;
    }

    let Some((name, id, partition)) = incarnation.run_state.any_partition() else { return };
    match incarnation.run_state.random_below(9) {
        0..2 => {
            delete(&incarnation, &mut client, &name, id).await;
            if incarnation.run_state.random_below(4) > 0
                && !incarnation.run_state.ledger().topics.contains_key(&name)
            {
                create(&incarnation, &mut client, &name).await;
            }
        }
        2..6 => {
            let dir = *incarnation.run_state.pick(&DIRS).expect("not empty");
            if incarnation.run_state.random_below(10) == 0 {
                inject_sync_failure(&incarnation, dir, 5);
            }
            let partitions = vec![i32::try_from(partition).expect("fits in i32")];
            let topics = vec![AlterReplicaLogDirTopic { name: name.into(), partitions }];
            let dirs = vec![AlterReplicaLogDir { path: dir.to_owned().into(), topics }];
            client.call(&AlterReplicaLogDirsRequest { dirs }, 2).await;
        }
        _ => delete_random_records(&incarnation, &mut client).await,
    }
}

/// Makes one of the next syncs in `dir` fail, which takes the directory offline until the next startup. This
/// happens at most once for each incarnation, because the broker exits when no directory is left.
fn inject_sync_failure(incarnation: &Incarnation, dir: &str, syncs_max: u64) {
    if incarnation.tasks.has_failed_dir.swap(true, Ordering::Relaxed) {
        return;
    }
    tracing::info!(at = %incarnation.host.mono().0, dir, "injecting a sync failure");
    let kind = std::io::ErrorKind::Other;
    let fault =
        if incarnation.run_state.random_below(3) == 0 { Fault::Sync(kind) } else { Fault::SyncDir(kind) };
    incarnation.disk.inject_at(dir, incarnation.run_state.random_below(syncs_max) as u32, fault);
}

/// Injects one random, temporary fault into a disk or the process.
async fn inject_random_fault(incarnation: Incarnation) {
    const SLOW_PATH_PATTERNS: [&str; 9] =
        ["/a", "/b", "/c", "-future", "log-start", "recovery-point", "partition.metadata", ".log", "/m"];
    incarnation.sleep_ms(incarnation.run_state.random_below(300)).await;
    let lasts_ms = 1 + incarnation.run_state.random_below(300);
    let log_fault = |what: &str, of: &str| tracing::info!(at = %incarnation.host.mono().0, what, of, lasts_ms, "injecting a fault");

    match incarnation.run_state.random_below(8) {
        0 => inject_sync_failure(&incarnation, incarnation.run_state.pick(&DIRS).expect("not empty"), 20),
        1..5 => {
            let pattern = incarnation.run_state.pick(&SLOW_PATH_PATTERNS).expect("not empty");
            log_fault("slow", pattern);
            incarnation.disk.set_slow(pattern, 1 + incarnation.run_state.random_below(150));
            incarnation.sleep_ms(lasts_ms).await;
            incarnation.disk.set_slow(pattern, 0);
        }
        5..7 => {
            let dir = incarnation.run_state.pick(&DIRS).expect("not empty");
            log_fault("full", dir);
            let dir = Path::new(dir);
            let free_bytes = incarnation.run_state.random_below(500);
            incarnation
                .disk
                .set_dir_capacity_bytes(dir, Some(incarnation.disk.dir_used_bytes(dir) + free_bytes));
            incarnation.sleep_ms(lasts_ms).await;
            incarnation.disk.set_dir_capacity_bytes(dir, None);
        }
        _ => {
            log_fault("no descriptors", "the process");
            incarnation.disk.deny_descriptors(true);
            incarnation.sleep_ms(lasts_ms).await;
            incarnation.disk.deny_descriptors(false);
        }
    }
}

/// Checks that every acknowledged record is present and that every partition accepts a new record.
async fn verify_all_partitions(incarnation: &Incarnation) {
    let mut client = incarnation.connect();
    let seed = incarnation.run_state.seed;
    reconcile_topics(incarnation, &mut client).await;
    let online = incarnation.broker.broker().dirs.online().len();
    assert_eq!(online, DIRS.len(), "seed {seed}: a healthy directory is offline");

    let partitions = incarnation.run_state.ledger().partitions();
    for (name, id, partition) in partitions {
        let deadline = incarnation.host.mono().plus_ms(RECOVERY_TIMEOUT_MS);
        loop {
            let error = produce(incarnation, &mut client, id, partition).await;
            if error == Some(NONE) {
                break;
            }
            assert!(
                incarnation.host.mono() < deadline,
                "seed {seed}: {name}-{partition} does not accept writes: {error:?}"
            );
            incarnation.sleep_ms(100).await;
        }

        let (log_start, fetched) = read(&mut client, id, &name, partition).await;
        let violation = incarnation
            .run_state
            .ledger()
            .partition_mut(id, partition)
            .and_then(|records| records.find_violation(log_start, &fetched));
        assert_eq!(violation, None, "seed {seed}: {name}-{partition}");
    }
}

/// Updates the ledger from the broker's metadata for topics whose creation or deletion got no response.
async fn reconcile_topics(incarnation: &Incarnation, client: &mut Client) {
    let metadata = client.call(&MetadataRequest { topics: None, ..Default::default() }, 12).await;
    let mut ledger = incarnation.run_state.ledger();
    let existing_ids: BTreeSet<Uuid> = metadata.topics.iter().map(|topic| topic.topic_id).collect();
    ledger.topics.retain(|name, topic| {
        assert!(
            topic.may_be_deleted || existing_ids.contains(&topic.id),
            "seed {}: topic {name} has disappeared",
            incarnation.run_state.seed
        );
        topic.may_be_deleted = false;
        existing_ids.contains(&topic.id)
    });
    for topic in &metadata.topics {
        let name = topic.name.as_deref().unwrap_or_default();
        if ledger.topics.get(name).is_none_or(|known| known.id != topic.topic_id) {
            ledger.add_topic(name, topic.topic_id, topic.partitions.len());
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
    let mut fetched = Vec::new();
    loop {
        let mut request = fetch_request("", index, next, 0);
        request.topics[0].topic_id = id;
        let response = client.call(&request, 13).await;
        let partition = &response.responses[0].partitions[0];
        assert_eq!(partition.error_code, NONE, "{name}-{index} from {next}");
        let Some(Records::Inline(bytes)) = &partition.records else { return (log_start, fetched) };

        let before = fetched.len();
        for scanned in scan_batches(bytes) {
            let Ok(ScannedEntry::Batch(batch)) = scanned else {
                panic!("expected a complete batch with magic 2")
            };
            for record in RecordIter::new(&batch.header, &batch.bytes[BATCH_HEADER_BYTES..]) {
                let record = record.expect("a valid record");
                let value = String::from_utf8(record.value.expect("a value").to_vec()).expect("text");
                if record.offset.0 >= next {
                    fetched.push((record.offset.0, value));
                }
            }
        }

        if fetched.len() == before {
            return (log_start, fetched);
        }
        next = fetched.last().expect("not empty").0 + 1;
    }
}

enum Termination {
    Killed,
    Stopped,
}

async fn run_incarnation(host: SimHost, disk: Arc<MemoryDisk>, run_state: Arc<RunState>) -> Termination {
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
        broker.unwrap_or_else(|error| panic!("seed {}: the broker failed to start: {error}", run_state.seed));
    let incarnation = Incarnation { host, disk, broker: Arc::new(broker), run_state, tasks: Arc::default() };

    incarnation.run_state.ledger().restart();
    verify_all_partitions(&incarnation).await;

    for _ in 0..PRODUCERS {
        incarnation.spawn("producer", |incarnation| async move {
            incarnation.sleep_ms(incarnation.run_state.random_below(20)).await;
            if let Some((_, id, partition)) = incarnation.run_state.any_partition() {
                let mut client = incarnation.connect();
                produce(&incarnation, &mut client, id, partition).await;
            }
        });
    }
    for _ in 0..OPERATORS {
        incarnation.spawn("operator", run_admin_operation);
    }
    incarnation.spawn("storm", inject_random_fault);
    tracing::info!(at = %incarnation.host.mono().0, "verified all acknowledged records");

    incarnation
        .sleep_ms(UPTIME_MS_MIN + incarnation.run_state.random_below(UPTIME_MS_MAX - UPTIME_MS_MIN))
        .await;
    if incarnation.run_state.random_below(3) > 0 {
        return Termination::Killed;
    }

    incarnation.stop_tasks().await;
    if incarnation.tasks.has_failed_dir.load(Ordering::Relaxed) {
        return Termination::Killed;
    }

    verify_all_partitions(&incarnation).await;
    let Incarnation { broker, .. } = incarnation;
    let Ok(broker) = Arc::try_unwrap(broker) else { panic!("all tasks should have stopped") };
    broker.stop().await;
    Termination::Stopped
}

fn run_simulation(seed: u64) {
    let rng = Mutex::new(Rng::new(seed));
    let run_state = Arc::new(RunState { seed, rng, ledger: Mutex::default() });
    let mut disk = Arc::new(MemoryDisk::default());
    for number in 0..INCARNATIONS {
        let broker_disk = disk.clone();
        let shared_state = run_state.clone();
        let incarnation = |host| run_incarnation(host, broker_disk, shared_state);
        let (termination, _) = sim::run_interleaved(seed * INCARNATIONS + number, disk.clone(), incarnation);
        // A file system that has lost directory entries accepts no more writes until it is remounted.
        if matches!(termination, Termination::Killed)
            && (run_state.random_below(2) == 0 || disk.has_failed_dir_sync())
        {
            disk = Arc::new(disk.after_power_cut(run_state.random_below(u64::MAX)));
        }
        DIRS.iter().for_each(|dir| disk.set_dir_capacity_bytes(Path::new(dir), None));
        disk.clear_faults();
    }
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn acknowledged_records_are_stored_exactly_once_and_partitions_stay_writable_under_random_faults() {
    print_logs_of_a_single_seed();
    klamm_long_runs::seeds(0..SEEDS).for_each(run_simulation);
}
