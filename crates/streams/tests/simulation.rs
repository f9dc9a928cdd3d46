//! Runs three instances through kills, freezes, restarts and broker failures in virtual time.
//!
//! `cargo xtask test --seeds 1000` runs more seeds, and `RUST_LOG=klamm_streams=info` shows what the
//! instances do.

use std::collections::BTreeMap;

use klamm_client::{OwnedRecord, Producer, Record};
use klamm_long_runs::seeds;
use klamm_streams::{Calls, State, StreamsBuilder, Suppressed, TaskStatus, TimeWindows, Topology};
use klamm_testing::Cluster;

use crate::support::*;

const KEY_COUNT: i64 = 7;
const GROUP_COUNT: i64 = 5;
/// Three subtopologies, each with three partitions.
const TASK_COUNT: usize = 9;
const WINDOW_MS: i64 = 1_000;
/// The difference between the timestamps of consecutive input records.
const STEP_MS: i64 = 10;
pub const PROPERTIES: &str = "session.timeout.ms=6000 heartbeat.interval.ms=500 transaction.timeout.ms=4000 \
                          max.poll.interval.ms=20000 request.timeout.ms=5000 state.cleanup.delay.ms=30000 \
                          acceptable.recovery.lag=4";

/// Returns a cluster and the properties of its applications. The seed selects the protocol and the standbys.
pub fn group_for(seed: u64) -> (klamm_testing::Builder, String) {
    let standby_count = (seed / 4 + 1) % 2;
    let protocol = if seed % 4 < 2 { "classic" } else { "streams" };
    let cluster = Cluster::builder()
        .set("group.streams.num.standby.replicas", standby_count)
        .set("group.streams.min.session.timeout.ms", 6_000)
        .set("group.streams.session.timeout.ms", 6_000)
        .set("group.streams.min.heartbeat.interval.ms", 500)
        .set("group.streams.heartbeat.interval.ms", 500);
    (cluster, format!("group.protocol={protocol} num.standby.replicas={standby_count}"))
}

/// Returns a topology in which a lost or repeated record shows in several ways. The input values are 0, 1, 2 and so on.
fn topology() -> Topology {
    let builder = StreamsBuilder::new();
    let input = builder.stream::<i64, i64>("in");
    let call = async |number: i64| {
        sleep(ms(number as u64 % 7)).await;
        Ok(number)
    };
    input.map_values_async(Calls::at_most(8).timeout(ms(3_000)).ignoring_keys(), call).to("copies");
    let sums =
        input.group_by(|_, number| number % GROUP_COUNT).reduce(|sum, number| sum + number).stored("sums");
    sums.group_by(|_, sum| (0_i64, *sum))
        .reduce(|total, sum| total + sum, |total, sum| total - sum)
        .stored("total");
    let windows =
        input.group_by_key().windowed_by(TimeWindows::of(ms(WINDOW_MS as u64))).count().stored("windows");
    windows.suppress(Suppressed::until_window_closes()).named("closed").to_stream().to("windows");
    builder.build().unwrap()
}

/// Writes the input. Its timestamps begin at the current time, because the broker deletes old windows by them.
struct Input {
    producer: Producer,
    first_timestamp: i64,
    count: i64,
}

impl Input {
    async fn new(cluster: &Cluster) -> Self {
        create_topics(cluster, &[("in", 3), ("copies", 2), ("windows", 2)]).await;
        let producer =
            Producer::builder(cluster).set("delivery.timeout.ms", 3_600_000).connect().await.unwrap();
        producer.partition_count("in").await.unwrap();
        Self { producer, first_timestamp: cluster.runtime().wall().0 / WINDOW_MS * WINDOW_MS, count: 0 }
    }

    async fn send(&mut self, count: i64) {
        for number in self.count..self.count + count {
            let record = Record::to("in").key(number % KEY_COUNT).value(number);
            self.producer.enqueue(record.timestamp(self.first_timestamp + number * STEP_MS)).await.unwrap();
        }
        self.count += count;
    }
}

fn numbers(record: &OwnedRecord) -> (i64, i64) {
    (record.get().decode_key().unwrap(), record.decode().unwrap())
}

async fn table(cluster: &Cluster, changelog: &str) -> BTreeMap<i64, i64> {
    read(cluster, changelog).await.iter().map(numbers).collect()
}

/// Waits until the instances have processed everything, and checks that each record took effect exactly once.
async fn check_exactly_once(cluster: &Cluster, input: &Input, instances: &[Instance]) {
    input.producer.flush().await.unwrap();
    let total = (0..input.count).sum::<i64>();
    until("the total", async || table(cluster, "app-total-changelog").await.get(&0) >= Some(&total)).await;
    // Anything that is processed twice has time to show.
    sleep(ms(10_000)).await;

    let mut copies: Vec<i64> = read(cluster, "copies").await.iter().map(|record| numbers(record).1).collect();
    copies.sort_unstable();
    assert_eq!(copies, Vec::from_iter(0..input.count));
    let sum_of = |group| (0..input.count).filter(|number| number % GROUP_COUNT == group).sum();
    let sums = BTreeMap::from_iter((0..GROUP_COUNT).map(|group| (group, sum_of(group))));
    assert_eq!(table(cluster, "app-sums-changelog").await, sums);
    assert_eq!(table(cluster, "app-total-changelog").await, [(0, total)].into());
    check_stores_equal_changelogs(cluster, instances).await;

    // The last records are not at the start of a window, so every partition has closed all earlier windows.
    let open_start = (input.count - KEY_COUNT) * STEP_MS / WINDOW_MS * WINDOW_MS;
    assert_eq!(open_start, (input.count - 1) * STEP_MS / WINDOW_MS * WINDOW_MS);
    let mut expected = BTreeMap::new();
    for number in (0..input.count).filter(|number| number * STEP_MS < open_start) {
        let start = input.first_timestamp + number * STEP_MS / WINDOW_MS * WINDOW_MS;
        *expected
            .entry([(number % KEY_COUNT).to_be_bytes(), start.to_be_bytes()].concat())
            .or_insert(0_i64) += 1;
    }
    let emitted = read(cluster, "windows").await;
    let mut emitted = Vec::from_iter(
        emitted.iter().map(|record| (record.get().key().unwrap().to_vec(), record.decode().unwrap())),
    );
    emitted.sort();
    assert_eq!(emitted, Vec::from_iter(expected));
}

/// Waits until every task is running, and none is about to move to an instance that is joining or has warmed it up.
async fn await_final_assignment(instances: &[Instance]) {
    until("the final assignment", async || {
        let mut statuses = Vec::new();
        for instance in instances {
            statuses.extend(instance.task_metrics().await.unwrap().iter().map(|task| task.status));
        }
        statuses.retain(|status| *status != TaskStatus::Standby);
        statuses == [TaskStatus::Running; TASK_COUNT]
            && instances.iter().all(|instance| instance.state() == State::Running)
    })
    .await;
}

async fn check_stores_equal_changelogs(cluster: &Cluster, instances: &[Instance]) {
    // The instances are read one after another, so a task that moved meanwhile would be missed or read twice.
    await_final_assignment(instances).await;

    for store in ["sums", "total"] {
        let mut rows = Vec::new();
        for instance in instances {
            instance.running().await.unwrap();
            rows.extend(
                instance.key_value_store::<i64, i64>(store).unwrap().range(.., usize::MAX).await.unwrap(),
            );
        }
        rows.sort_unstable();
        assert_eq!(rows, Vec::from_iter(table(cluster, &format!("app-{store}-changelog")).await), "{store}");
        for instance in instances {
            let copies = instance.key_value_store::<i64, i64>(store).unwrap().including_stale();
            let copies = copies.range(.., usize::MAX).await.unwrap();
            assert!(copies.iter().all(|row| rows.contains(row)), "a standby of {store} has {copies:?}");
        }
    }
}

/// Starts an instance, and tries again while the cluster is unavailable, as a service manager would.
pub async fn start(application: &Application) -> Instance {
    for _ in 0..100 {
        // The previous process releases its directory when its tasks have ended.
        sleep(ms(100)).await;
        match application.try_start().await {
            Ok(instance) => return instance,
            Err(error) => println!("failed to start: {error}"),
        }
    }
    panic!("the instance did not start");
}

/// Runs three instances through `fault_count` random faults, and returns the input and the running instances.
async fn run_with_faults(
    cluster: &Cluster,
    applications: &[Application],
    broker_count: u64,
) -> (Input, Vec<Instance>) {
    const FAULT_COUNT: usize = 12;
    let runtime = cluster.runtime();
    let below = |limit: u64| (runtime.random() % u128::from(limit)) as u64;

    let mut input = Input::new(cluster).await;
    let mut instances = Vec::new();
    for application in applications {
        instances.push(start(application).await);
    }

    let mut thawed_at = runtime.mono();
    for _ in 0..FAULT_COUNT {
        input.send(25).await;
        sleep(ms(below(2_500))).await;
        input.send(25).await;

        let victim = below(3) as usize;
        let fault = below(10);
        println!("fault {fault} of instance {victim} at {} ms", runtime.mono().0);
        match fault {
            0..=4 => {
                let instance = instances.remove(victim);
                assert_eq!(instance.metric("state-wipe-total"), 0);
                if fault == 0 {
                    // A close may fail to commit, which only means that the work is repeated.
                    _ = instance.close().await;
                } else {
                    instance.kill_after_operations(1 + below(40), ms(3_000)).await;
                }
                sleep(ms(if fault < 3 { below(10_000) } else { 0 })).await;
                instances.insert(victim, start(&applications[victim]).await);
            }
            5 | 6 => {
                sleep(ms(below(150))).await;
                let freeze_ms = below(12_000);
                instances[victim].freeze(ms(freeze_ms));
                thawed_at = thawed_at.max(runtime.mono().plus_ms(freeze_ms));
            }
            7 => cluster.cut_connections(),
            _ => {
                sleep(ms(below(150))).await;
                let broker = 1 + below(broker_count) as i32;
                cluster.cut_power(broker);
                sleep(ms(below(8_000))).await;
                cluster.restart(broker).await;
            }
        }
    }

    input.send(50).await;

    // A freeze can outlast the timeout of a call. That is the only error for which an instance may stop.
    runtime.sleep_until(thawed_at.plus_ms(1_000)).await;
    for (index, application) in applications.iter().enumerate() {
        if let Err(error) = instances[index].running().await {
            assert!(format!("{error:?}").contains("Calls::timeout"), "{error:?}");
            instances.remove(index);
            instances.insert(index, start(application).await);
        }
    }
    (input, instances)
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn each_input_counts_once_whatever_fails() {
    log_if_requested();
    for seed in seeds(0..5) {
        let (cluster, group) = group_for(seed);
        let broker_count = if seed % 3 == 2 { 3 } else { 1 };
        let cluster = cluster.brokers(broker_count as i32);
        cluster.set("transaction.abort.timed.out.transaction.cleanup.interval.ms", 500).simulate(
            seed,
            async |cluster| {
                let workers = format!(
                    "processing.guarantee=exactly_once_v2 num.stream.threads={} {group}",
                    1 + seed % 2
                );
                let applications =
                    [(); 3].map(|()| Application::new(&cluster, topology()).with(PROPERTIES).with(&workers));
                let (input, instances) = run_with_faults(&cluster, &applications, broker_count).await;
                check_exactly_once(&cluster, &input, &instances).await;
            },
        );
    }
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn at_least_once_loses_nothing_whatever_fails() {
    log_if_requested();
    for seed in seeds(0..2) {
        let (cluster, group) = group_for(2 * seed);
        cluster.simulate(seed, async |cluster| {
            let application = || {
                Application::new(&cluster, topology())
                    .with(PROPERTIES)
                    .with("commit.interval.ms=500")
                    .with(&group)
            };
            let applications = [(); 3].map(|()| application());
            let (input, instances) = run_with_faults(&cluster, &applications, 1).await;

            until("every record", async || {
                BTreeMap::from_iter(
                    read(&cluster, "copies").await.iter().map(|record| (numbers(record).1, ())),
                )
                .len()
                    == input.count as usize
            })
            .await;
            let total = (0..input.count).sum::<i64>();
            until("the sums", async || {
                table(&cluster, "app-sums-changelog").await.values().sum::<i64>() >= total
            })
            .await;
            for instance in instances {
                instance.running().await.unwrap();
            }
        });
    }
}

/// Kills one instance after each number of network operations that it takes to process and commit some records.
#[test]
#[ignore = "slow"]
fn a_kill_at_every_step_of_a_commit_loses_and_repeats_nothing() {
    /// More than the reads and writes of the three transactions that the records pass through.
    const OPERATIONS_MAX: u64 = 70;
    log_if_requested();
    Cluster::builder().simulate(1, async |cluster| {
        let application = Application::new(&cluster, topology())
            .with(PROPERTIES)
            .with("processing.guarantee=exactly_once_v2");
        let mut input = Input::new(&cluster).await;
        for operation_count in 1..=OPERATIONS_MAX {
            let instance = start(&application).await;
            instance.running().await.unwrap();
            sleep(ms(1_000)).await;
            assert_eq!(instance.metric("state-wipe-total"), 0);
            input.send(5).await;
            input.producer.flush().await.unwrap();
            instance.kill_after_operations(operation_count, ms(1_000)).await;
        }
        check_exactly_once(&cluster, &input, &[start(&application).await]).await;
    });
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let run = || {
        Cluster::builder().simulate(7, async |cluster| {
            let application =
                Application::new(&cluster, topology()).with("processing.guarantee=exactly_once_v2");
            let mut input = Input::new(&cluster).await;
            let instances = [start(&application).await, start(&application).await];
            input.send(150).await;
            check_exactly_once(&cluster, &input, &instances).await;
        })
    };
    assert!(run() == run());
}
