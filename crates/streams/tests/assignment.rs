//! Restarts, adds and removes instances while restores are slow and the changelogs keep growing.
//!
//! The seed selects the group protocol, the guarantee and the number of workers.
//! `cargo xtask test --seeds 100` runs more seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use klamm_client::{Producer, Record};
use klamm_long_runs::seeds;
use klamm_streams::{State, TaskId, TaskStatus, Topology};
use klamm_testing::Cluster;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::support::*;

const TASK_COUNT: usize = 6;
/// The records in each changelog before a scenario begins. Restoring them takes about 15 seconds.
const FIRST_COUNT: u64 = 400;
/// The records that each changelog gains in a second. One commit therefore exceeds the acceptable lag.
const COUNT_PER_SECOND: u64 = 5;
const ACCEPTABLE_LAG: u64 = 4;
/// Each fetch of a changelog takes half a second, and returns one small batch.
const PROPERTIES: &str = "session.timeout.ms=6000 heartbeat.interval.ms=1500 transaction.timeout.ms=4000 \
                          commit.interval.ms=2000 producer.batch.size=512 \
                          restore.consumer.max.partition.fetch.bytes=512 restore.consumer.fetch.min.bytes=1000000";

struct Scenario {
    cluster: Cluster,
    properties: String,
    /// The size of the largest restore that an active task has begun.
    begun_max: Arc<AtomicU64>,
    /// The same for those that have finished.
    finished_max: Arc<AtomicU64>,
    stop_input: oneshot::Sender<()>,
    input: JoinHandle<u64>,
}

impl Scenario {
    fn run(seed: u64, standby_count: usize, test: impl AsyncFnOnce(Self)) {
        log_if_requested();
        let protocol = ["classic", "streams"][seed as usize % 2];
        let guarantee = ["exactly_once_v2", "at_least_once"][seed as usize / 2 % 2];
        let worker_count = 1 + seed / 4 % 2;
        let properties = format!(
            "{PROPERTIES} group.protocol={protocol} processing.guarantee={guarantee} num.stream.threads={worker_count} \
             num.standby.replicas={standby_count} acceptable.recovery.lag={ACCEPTABLE_LAG}"
        );
        let cluster = Cluster::builder()
            .set("group.initial.rebalance.delay.ms", 1_000)
            .set("transaction.abort.timed.out.transaction.cleanup.interval.ms", 500)
            .set("group.streams.num.standby.replicas", standby_count)
            .set("group.streams.acceptable.recovery.lag", ACCEPTABLE_LAG)
            .set("group.streams.min.session.timeout.ms", 6_000)
            .set("group.streams.session.timeout.ms", 6_000)
            .set("group.streams.min.heartbeat.interval.ms", 1_500)
            .set("group.streams.heartbeat.interval.ms", 1_500);

        cluster.simulate(seed, async |cluster| {
            create_topics(&cluster, &[("in", TASK_COUNT as i32), ("out", 1)]).await;
            let (stop_input, stopped) = oneshot::channel();
            let input = tokio::spawn(write_input(Producer::connect(&cluster).await.unwrap(), stopped));
            test(Self {
                cluster,
                properties,
                begun_max: Arc::default(),
                finished_max: Arc::default(),
                stop_input,
                input,
            })
            .await;
        });
    }

    fn applications<const COUNT: usize>(&self) -> [Application; COUNT] {
        std::array::from_fn(|_| {
            let begun_max = self.begun_max.clone();
            let finished_max = self.finished_max.clone();
            let counting =
                topology(|b| _ = b.stream::<String, String>("in").group_by_key().count().stored("counts"));
            Application::new(&self.cluster, counting).with(&self.properties).on_restore(move |progress| {
                let max = if progress.restored == progress.total { &finished_max } else { &begun_max };
                max.fetch_max(progress.total, Relaxed);
            })
        })
    }

    fn random_below(&self, limit: u64) -> u64 {
        (self.cluster.runtime().random() % u128::from(limit)) as u64
    }

    async fn start_all(&self, applications: &[Application]) -> Vec<Instance> {
        let mut instances = Vec::new();
        for application in applications {
            instances.push(application.start().await);
        }
        await_balance(&instances).await;
        // The first records are committed, and the coordinator of a streams group learns their offsets.
        sleep(ms(8_000 + self.random_below(2_000))).await;
        instances
    }

    /// Checks that the group becomes balanced and stays still, and that every record was counted.
    async fn finish(self, instances: &[Instance]) {
        await_balance(instances).await;
        sleep(ms(4_000)).await;
        let settled = placement(instances).await;
        for _ in 0..32 {
            sleep(ms(250)).await;
            assert_eq!(placement(instances).await, settled);
            assert!(instances.iter().all(|instance| instance.state() == State::Running));
        }
        assert!(self.finished_max.load(Relaxed) < FIRST_COUNT, "a task has waited for a full restore");

        self.stop_input.send(()).unwrap();
        let count = self.input.await.unwrap() as usize;
        sleep(ms(3_000)).await;
        let mut rows = Vec::new();
        for instance in instances {
            rows.extend(
                instance
                    .key_value_store::<String, i64>("counts")
                    .unwrap()
                    .range(.., usize::MAX)
                    .await
                    .unwrap(),
            );
        }
        assert_eq!(rows.len(), count * TASK_COUNT);
        assert!(!self.properties.contains(EXACTLY_ONCE) || rows.iter().all(|(_, count)| *count == 1));
    }
}

/// Writes new keys to every partition until it is stopped, and returns how many each has.
async fn write_input(producer: Producer, mut stopped: oneshot::Receiver<()>) -> u64 {
    let mut numbers = 0..FIRST_COUNT;
    loop {
        for number in numbers.clone() {
            for partition in 0..TASK_COUNT as i32 {
                let key = format!("{partition}-{number}");
                producer.enqueue(Record::to("in").partition(partition).key(&*key).value("x")).await.unwrap();
            }
        }
        if timeout(ms(1_000), &mut stopped).await.is_ok() {
            producer.flush().await.unwrap();
            return numbers.end;
        }
        numbers = numbers.end..numbers.end + COUNT_PER_SECOND;
    }
}

async fn placement(instances: &[Instance]) -> Vec<BTreeMap<TaskId, TaskStatus>> {
    let mut all = Vec::new();
    for instance in instances {
        all.push(instance.task_metrics().await.unwrap().iter().map(|task| (task.id, task.status)).collect());
    }
    all
}

async fn counts(instances: &[Instance], wanted: TaskStatus) -> Vec<usize> {
    let all = placement(instances).await;
    all.iter().map(|tasks| tasks.values().filter(|status| **status == wanted).count()).collect()
}

/// Waits until all tasks are running, every instance has some, and the workers' counts differ by at most one.
async fn await_balance(instances: &[Instance]) {
    until("an even load", async || {
        let mut loads = BTreeMap::<_, usize>::new();
        for (index, instance) in instances.iter().enumerate() {
            loads.insert((index, 1), 0);
            for task in instance.task_metrics().await.unwrap() {
                *loads.entry((index, task.worker)).or_default() +=
                    usize::from(task.status == TaskStatus::Running);
            }
        }
        let least = *loads.values().min().unwrap();
        least > 0
            && loads.values().sum::<usize>() == TASK_COUNT
            && loads.values().all(|load| *load <= least + 1)
            && counts(instances, TaskStatus::WarmingUp).await.iter().all(|count| *count == 0)
    })
    .await;
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn a_restarted_instance_gets_its_tasks_back_from_one_that_is_restoring_them() {
    for seed in seeds(0..4) {
        Scenario::run(seed, 0, async |scenario| {
            let applications = scenario.applications::<2>();
            let mut instances = scenario.start_all(&applications).await;
            let before = placement(&instances).await;

            let victim = scenario.random_below(2) as usize;
            instances.remove(victim).close().await.unwrap();
            until("a full restore", async || scenario.begun_max.load(Relaxed) >= FIRST_COUNT).await;
            sleep(ms(scenario.random_below(1_000))).await;
            instances.insert(victim, applications[victim].start().await);

            scenario.finish(&instances).await;
            assert_eq!(placement(&instances).await, before);
        });
    }
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn scaling_out_finishes_while_the_changelogs_grow() {
    for seed in seeds(0..4) {
        Scenario::run(seed, 0, async |scenario| {
            let applications = scenario.applications::<2>();
            let mut instances = scenario.start_all(&applications[..1]).await;

            instances.push(applications[1].start().await);
            timeout(ms(90_000), await_balance(&instances)).await.expect("two rounds of warm-ups are enough");
            assert!(scenario.begun_max.load(Relaxed) < FIRST_COUNT, "a task has moved without its state");
            scenario.finish(&instances).await;
        });
    }
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn the_standbys_take_over_and_the_load_evens_out_afterwards() {
    for seed in seeds(0..4) {
        Scenario::run(seed, 1, async |scenario| {
            let applications = scenario.applications::<3>();
            let mut instances = scenario.start_all(&applications[..2]).await;
            instances.push(applications[2].start().await);
            await_balance(&instances).await;
            sleep(ms(20_000)).await;
            assert_eq!(counts(&instances, TaskStatus::Standby).await, [2, 2, 2]);

            let victim = instances.remove(scenario.random_below(3) as usize);
            if scenario.random_below(2) == 0 {
                victim.close().await.unwrap()
            } else {
                drop(victim)
            }
            await_balance(&instances).await;
            assert!(scenario.begun_max.load(Relaxed) < FIRST_COUNT, "a standby was passed by");
            scenario.finish(&instances).await;
        });
    }
}

#[test]
fn transactions_go_on_while_a_rebalance_waits_for_a_dead_member() {
    for seed in seeds(0..1) {
        // These seeds select a classic group and exactly-once.
        Scenario::run(4 * seed, 1, async |mut scenario| {
            scenario.properties.push_str(" session.timeout.ms=30000");
            let applications = scenario.applications::<3>();
            let mut instances = scenario.start_all(&applications[..2]).await;

            instances[1] = applications[2].start().await;
            sleep(ms(9_000)).await;
            for _ in 0..4 {
                let commit_count = instances[0].metric("commit-total");
                sleep(ms(4_000)).await;
                assert_eq!(instances[0].state(), State::Rebalancing);
                assert!(instances[0].metric("commit-total") > commit_count);
            }
            scenario.finish(&instances).await;
        });
    }
}

/// New input arrives during every commit, so the worker's consumer always has records for it.
#[test]
#[ignore = "slow"]
fn a_worker_that_is_never_idle_joins_a_rebalance() {
    log_if_requested();
    Cluster::builder().simulate(0, async |cluster| {
        create_topics(&cluster, &[("in", 1), ("out", 1)]).await;
        let properties = format!("{EXACTLY_ONCE} commit.interval.ms=0");
        let applications = [(); 2].map(|()| Application::new(&cluster, counting()).with(&properties));
        let _busy = applications[0].start().await;

        let producer = Producer::connect(&cluster).await.unwrap();
        cluster.set_delay(ms(100));
        tokio::spawn(async move {
            while producer.enqueue(Record::to("in").key("a").value("x")).await.is_ok() {
                sleep(ms(50)).await;
            }
        });
        sleep(ms(15_000)).await;

        let newcomer = applications[1].start().await;
        sleep(ms(15_000)).await;
        assert_eq!(newcomer.state(), State::Running);
    });
}

/// The survivor's transactions are open when the rebalance ends, and it must give up tasks.
#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn a_long_rebalance_neither_repeats_nor_loses_output() {
    for seed in seeds(0..2) {
        log_if_requested();
        Cluster::builder().simulate(seed, async |cluster| {
            create_topics(&cluster, &[("in", TASK_COUNT as i32), ("out", 1)]).await;
            let (stop_input, stopped) = oneshot::channel();
            let input = tokio::spawn(write_input(Producer::connect(&cluster).await.unwrap(), stopped));
            let interval_ms = [2_000, 100][seed as usize % 2];
            let properties =
                format!("{EXACTLY_ONCE} session.timeout.ms=20000 commit.interval.ms={interval_ms}");
            let applications = [(); 4].map(|()| Application::new(&cluster, counting()).with(&properties));
            let mut instances = vec![applications[0].start().await, applications[1].start().await];
            await_balance(&instances).await;

            instances[1] = applications[2].start().await;
            instances.push(applications[3].start().await);
            sleep(ms(10_000 + (cluster.runtime().random() % 10_000) as u64)).await;
            // The longer pause makes the survivor miss a generation.
            instances[0].freeze(ms([0, 45_000, 8_000][seed as usize % 3]));
            sleep(ms(50_000)).await;
            await_balance(&instances).await;

            stop_input.send(()).unwrap();
            let count = input.await.unwrap() as usize;
            sleep(ms(20_000)).await;
            let output = read(&cluster, "out").await;
            let keys = BTreeSet::from_iter(output.iter().map(|record| record.get().key()));
            assert_eq!([output.len(), keys.len()], [count * TASK_COUNT; 2]);
        });
    }
}

fn with_added_store() -> Topology {
    topology(|b| {
        let input = b.stream::<String, String>("in");
        input.group_by_key().count().stored("counts");
        input.to_table().stored("latest");
    })
}

#[test]
#[ignore = "slow"]
fn a_task_returns_to_the_previous_release_only_if_no_newer_instance_is_left() {
    simulate(TASK_COUNT as i32, async |cluster| {
        let applications = [counting(), with_added_store(), with_added_store()]
            .map(|topology| Application::new(&cluster, topology).with("num.standby.replicas=1"));
        let mut instances = Vec::new();
        for application in &applications {
            instances.push(application.start().await);
            send_keys(&cluster, 0..50).await;
            await_balance(&instances).await;
        }

        for expected in [&[2, 4][..], &[6]] {
            drop(instances.pop());
            sleep(ms(60_000)).await;
            assert_eq!(counts(&instances, TaskStatus::Running).await, expected);
        }
    });
}

#[test]
#[ignore = "slow"]
fn a_release_that_adds_a_store_shares_the_tasks_with_the_previous_one() {
    Scenario::run(0, 0, async |scenario| {
        let mut applications = scenario.applications::<3>();
        let mut instances = scenario.start_all(&applications).await;
        for (index, application) in applications.iter_mut().enumerate().rev() {
            instances.remove(index).close().await.unwrap();
            application.topology = with_added_store();
            instances.insert(index, application.start().await);
            await_balance(&instances).await;
        }
        scenario.finish(&instances).await;
    });
}

#[test]
fn an_instance_that_cannot_share_the_tasks_does_not_report_that_it_is_running() {
    simulate(2, async |cluster| {
        let old = Application::new(&cluster, counting());
        let old = old.start().await;
        old.running().await.unwrap();
        let new =
            Application::new(&cluster, topology(|b| _ = b.table::<String, String>("out").stored("rows")));
        let new = new.start().await;
        sleep(ms(20_000)).await;
        assert_eq!([old.state(), new.state()], [State::Running, State::Rebalancing]);

        old.close().await.unwrap();
        timeout(ms(10_000), new.running()).await.unwrap().unwrap();
    });
}
