//! Tests that the order in which tasks write to a repartition topic makes no record late.
//!
//! The model is the test driver, which processes the same input in the order of its timestamps.

use std::collections::BTreeMap;

use klamm_client::{Producer, Record as ClientRecord};
use klamm_long_runs::seeds;
use klamm_streams::testing::TestDriver;
use klamm_streams::*;
use klamm_testing::Cluster;

use crate::simulation::{PROPERTIES, group_for, start};
use crate::support::*;

const MINUTE: i64 = 60_000;
const OUTPUTS: [&str; 8] =
    ["closed", "suppressed", "sliding", "sessions", "rolled-up", "pairs", "priced", "by-hand"];

/// A record of the topic `in`: its partition, its time after the start, and its value.
type Event = (i32, i64, i64);

fn minutes() -> TimeWindows {
    TimeWindows::of(ms(60_000)).grace(ms(10_000))
}

/// Counts the records of each minute, and emits the counts by stream time.
struct ByHand(KeyValueStore<i64, i64>);

impl Processor<i64, i64> for ByHand {
    type Key = i64;
    type Value = i64;

    fn init(&mut self, context: &mut Context<'_, '_, i64, i64>) -> Result<(), BoxError> {
        context.schedule_by_watermark(ms(60_000));
        Ok(())
    }

    fn process(
        &mut self,
        record: Record<i64, i64>,
        context: &mut Context<'_, '_, i64, i64>,
    ) -> Result<(), BoxError> {
        let mut counts = context.key_value_store(&self.0)?;
        let minute = record.timestamp / MINUTE;
        let count = counts.get(&minute)?.unwrap_or(0);
        counts.put(&minute, &(count + 1))
    }

    fn punctuate(
        &mut self,
        _: Schedule,
        time: i64,
        context: &mut Context<'_, '_, i64, i64>,
    ) -> Result<(), BoxError> {
        let due: Result<Vec<_>, _> = context.key_value_store(&self.0)?.range(..time / MINUTE)?.collect();
        for (minute, count) in due? {
            context.key_value_store(&self.0)?.delete(&minute)?;
            context.forward(Record::new(minute, count, time));
        }
        Ok(())
    }
}

/// Returns a topology that has every operator that depends on time after a repartition topic.
fn everything() -> Topology {
    topology(|b| {
        let input = b.stream::<i64, i64>("in");
        let regrouped = input.select_key(|_, value| value % 5).repartition();
        let grouped = regrouped.group_by_key();

        let closed = grouped.windowed_by(minutes()).emit_on_close().count().to_stream();
        closed.to("closed");
        let bounded = Suppressed::until_window_closes().max_records(15);
        grouped.windowed_by(minutes()).count().suppress(bounded).to_stream().to("suppressed");
        grouped.windowed_by(SlidingWindows::of(ms(30_000))).emit_on_close().count().to_stream().to("sliding");
        grouped
            .windowed_by_sessions(SessionWindows::with_gap(ms(20_000)))
            .emit_on_close()
            .count()
            .to_stream()
            .to("sessions");

        let five_minutes = TimeWindows::of(ms(300_000)).grace(ms(900_000));
        let rolled_up = closed
            .map_values(Option::unwrap)
            .group_by(|_, _| 0_i64)
            .windowed_by(five_minutes)
            .emit_on_close();
        rolled_up.reduce(|sum, count| sum + count).to_stream().to("rolled-up");

        let evens = input.filter(|_, value| value % 2 == 0).select_key(|_, value| value % 5).repartition();
        let odds = regrouped.filter(|_, value| value % 2 == 1);
        let pair = |odd: &i64, even: Option<&i64>| odd * 1_000_000 + even.unwrap_or(&1);
        odds.left_join_stream(&evens, JoinWindows::within(ms(20_000)), pair).to("pairs");
        let prices = evens.to_table().stored(Stored::named("prices").versioned(ms(3_600_000)));
        odds.left_join_with_grace(&prices, ms(5_000), pair).to("priced");

        let store = b.key_value_store::<i64, i64>("by-hand");
        let handle = store.clone();
        regrouped.process(move || ByHand(handle.clone()), &[&store]).to("by-hand");
    })
}

/// Returns the start of a minute two hours ago.
fn first_timestamp(cluster: &Cluster) -> i64 {
    (cluster.runtime().wall().0 / MINUTE - 120) * MINUTE
}

async fn send_events(cluster: &Cluster, first_timestamp: i64, events: &[Event]) {
    let producer = Producer::builder(cluster).set("batch.size", 300).connect().await.unwrap();
    for (partition, time, value) in events {
        let record = ClientRecord::to("in").partition(*partition).key(0_i64).value(*value);
        producer.enqueue(record.timestamp(first_timestamp + time)).await.unwrap();
    }
    producer.flush().await.unwrap();
}

async fn results(cluster: &Cluster, topic: &str) -> Vec<(Vec<u8>, i64)> {
    let records = read(cluster, topic).await;
    let mut rows = Vec::from_iter(
        records.iter().map(|record| (record.get().key().unwrap().to_vec(), record.decode().unwrap())),
    );
    rows.sort();
    rows
}

async fn counts(cluster: &Cluster) -> Vec<i64> {
    results(cluster, "out").await.into_iter().map(|(_, count)| count).collect()
}

fn live_results(first_timestamp: i64, events: &[Event]) -> BTreeMap<&'static str, Vec<(Vec<u8>, i64)>> {
    let mut driver = TestDriver::builder(&everything()).partitions(4).build().unwrap();
    for (partition, time, value) in events {
        driver
            .input("in")
            .partition(*partition as u32)
            .at(first_timestamp + time)
            .send(0_i64, *value)
            .unwrap();
    }
    assert_eq!(driver.dropped_records(), 0);

    BTreeMap::from(OUTPUTS.map(|topic| {
        let mut rows = driver.output::<Vec<u8>, i64>(topic).unwrap();
        rows.sort();
        assert!(!rows.is_empty(), "{topic}");
        (topic, rows)
    }))
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn catching_up_through_kills_gives_the_same_results_as_running_live() {
    log_if_requested();
    for seed in seeds(0..2) {
        let (cluster, group) = group_for(2 * seed);
        cluster.set("transaction.abort.timed.out.transaction.cleanup.interval.ms", 500).simulate(
            seed,
            async |cluster| {
                let runtime = cluster.runtime();
                let below = |limit: u64| (runtime.random() % u128::from(limit)) as u64;
                create_topics(&cluster, &[("in", 4)]).await;
                create_topics(&cluster, &OUTPUTS.map(|topic| (topic, 1))).await;

                // Partition 0 has most records, partition 2 ends early, and partition 3 is empty.
                let event = |number: i64| {
                    let partition = [0, 0, 0, 1, 2][below(if number < 100 { 5 } else { 4 }) as usize];
                    (partition, number * 9_000 + below(9_000) as i64, below(1_000) as i64)
                };
                let events = Vec::from_iter((0..250).map(event));
                let first_timestamp = first_timestamp(&cluster);
                send_events(&cluster, first_timestamp, &events).await;

                let applications = [(); 2].map(|()| {
                    let application = Application::new(&cluster, everything()).with(PROPERTIES).with(&group);
                    application
                        .with(EXACTLY_ONCE)
                        .with("max.partition.fetch.bytes=300 fetch.min.bytes=100000")
                });
                let mut instances = vec![start(&applications[0]).await, start(&applications[1]).await];
                for _ in 0..3 {
                    let victim = below(2) as usize;
                    instances[victim].running().await.unwrap();
                    instances[1 - victim].freeze(ms(below(3_000)));
                    instances.remove(victim).kill_after_operations(1 + below(200), ms(3_000)).await;
                    instances.insert(victim, start(&applications[victim]).await);
                }

                for (topic, expected) in live_results(first_timestamp, &events) {
                    until(topic, async || results(&cluster, topic).await.len() >= expected.len()).await;
                    assert_eq!(results(&cluster, topic).await, expected, "{topic}");
                }
            },
        );
    }
}

/// Counts all records by minute. Each takes as many milliseconds as its value says.
fn slow_counts() -> Topology {
    topology(|b| {
        let call = async |delay_ms: i64| {
            sleep(ms(delay_ms as u64)).await;
            Ok(delay_ms)
        };
        let input = b.stream::<i64, i64>("in").map_values_async(Calls::at_most(1), call);
        input.group_by(|_, _| 0_i64).windowed_by(minutes()).emit_on_close().count().to_stream().to("out");
    })
}

#[test]
#[ignore = "slow"]
fn windows_close_during_a_backlog_as_its_slowest_partition_passes_them() {
    for properties in ["", EXACTLY_ONCE, "klamm.repartition.time=immediate"] {
        simulate(3, async |cluster| {
            let events =
                Vec::from_iter((0..=61).flat_map(|step| [(0, step * 20_000, 0), (1, step * 20_000, 400)]));
            send_events(&cluster, first_timestamp(&cluster), &events).await;
            let application = Application::new(&cluster, slow_counts()).with(properties);
            let instance = application.start().await;
            instance.running().await.unwrap();

            sleep(ms(12_000)).await;
            if properties.contains("immediate") {
                return assert!(instance.metric("late-records-total") > 10);
            }
            let closed_count = counts(&cluster).await.len();
            assert!((1..=10).contains(&closed_count), "{closed_count}");

            sleep(ms(18_000)).await;
            assert_eq!(counts(&cluster).await, [6; 20]);
            assert_eq!(instance.metric("late-records-total"), 0);
        });
    }
}

#[test]
fn a_busy_partition_whose_time_stands_still_holds_no_window_open() {
    simulate(2, async |cluster| {
        let application = Application::new(&cluster, slow_counts()).with("commit.interval.ms=500");
        let instance = application.start().await;
        instance.running().await.unwrap();

        let first_timestamp = first_timestamp(&cluster);
        send_events(&cluster, first_timestamp, &[(1, 0, 900), (0, MINUTE, 0), (0, 5 * MINUTE, 0)]).await;
        // These records arrive faster than they are processed, so their partition always has lag.
        for _ in 0..25 {
            send_events(&cluster, first_timestamp, &[(1, 0, 300)]).await;
            sleep(ms(200)).await;
        }
        assert_eq!(counts(&cluster).await.len(), 2);
    });
}

#[test]
fn a_record_that_is_late_in_its_own_partition_is_dropped_if_that_can_be_known() {
    let strict = "klamm.repartition.time=strict";
    for (partition_count, properties, expected) in [(1, "", 2), (2, "", 3), (2, strict, 2)] {
        simulate(partition_count, async |cluster| {
            let events = [0, 65_000, 1, 70_000, 2].map(|time| (0, time, 0));
            send_events(&cluster, first_timestamp(&cluster), &events).await;
            let application = Application::new(&cluster, slow_counts()).with(properties);
            let instance = application.start().await;

            until("the window", async || !counts(&cluster).await.is_empty()).await;
            assert_eq!(counts(&cluster).await, [expected]);
            assert_eq!(instance.metric("late-records-total"), 3 - expected as u64);
        });
    }
}

#[test]
fn the_header_of_strict_time_reaches_no_output() {
    let topology = topology(|b| {
        let regrouped = b.stream::<i64, i64>("in").repartition().named("again");
        regrouped.group_by_key().windowed_by(minutes()).count().to_stream().to("out");
    });
    let mut driver = TestDriver::builder(&topology).set("klamm.repartition.time", "strict").build().unwrap();
    for time in [5, 4, 6] {
        driver.input("in").at(time).send(0_i64, 0_i64).unwrap();
    }

    let mut have_headers = |topic| {
        Vec::from_iter(
            driver.records::<(), ()>(topic).unwrap().iter().map(|record| !record.headers.is_empty()),
        )
    };
    assert_eq!(have_headers("app-again-repartition"), [false, true, false]);
    assert_eq!(have_headers("out"), [false; 3]);
}

#[test]
fn a_versioned_table_keeps_its_history_for_a_stream_that_is_behind() {
    let topology = topology(|b| {
        let input = b.stream::<i64, i64>("in");
        let prices = input.to_table().stored(Stored::named("prices").versioned(ms(60_000)));
        input.repartition().join(&prices, |value, price| value - price).to("out");
    });
    simulate(1, async |cluster| {
        send_events(
            &cluster,
            first_timestamp(&cluster),
            &Vec::from_iter((0..30).map(|step| (0, step * MINUTE, step))),
        )
        .await;
        let application = Application::new(&cluster, topology).with(EXACTLY_ONCE);
        let instance = application.start().await;
        instance.running().await.unwrap();
        sleep(ms(5_000)).await;
        assert_eq!(counts(&cluster).await, [0; 30]);

        send_events(&cluster, first_timestamp(&cluster), &[(0, 0, 0)]).await;
        until("the history to have expired", async || instance.metric("late-records-total") == 1).await;
    });
}

#[test]
fn a_buffer_whose_open_windows_exceed_its_limit_stops_the_instance() {
    let topology = topology(|b| {
        let counts = b.stream::<i64, i64>("in").group_by(|_, value| *value).windowed_by(minutes()).count();
        counts.suppress(Suppressed::until_window_closes().max_records(3)).to_stream().to("out");
    });
    simulate(2, async |cluster| {
        send_events(&cluster, first_timestamp(&cluster), &Vec::from_iter((0..20).map(|key| (0, 0, key))))
            .await;
        let application = Application::new(&cluster, topology).with(EXACTLY_ONCE);
        let stopped = timeout(ms(30_000), application.start().await.stopped()).await.unwrap();
        assert!(matches!(stopped, Err(Error::BufferFull { .. })), "{stopped:?}");
    });
}

#[test]
fn the_commits_that_time_waits_for_leave_the_later_record_cache_alone() {
    let topology = topology(|b| {
        b.stream::<i64, i64>("in")
            .group_by(|_, _| 0_i64)
            .windowed_by(minutes())
            .count()
            .to_stream()
            .to("out");
    });
    simulate(2, async |cluster| {
        let application = Application::new(&cluster, topology);
        let instance = application.start().await;
        instance.running().await.unwrap();
        let first_timestamp = first_timestamp(&cluster);
        for second in 0..10 {
            sleep(ms(1_000)).await;
            send_events(&cluster, first_timestamp, &[(0, second * 1_000, 0)]).await;
        }

        sleep(ms(30_000)).await;
        assert_eq!(counts(&cluster).await, [10]);
    });
}

/// Runs a topology over half an hour of input, which it fetches slowly, and returns the sum of its last results.
async fn sum_after_backlog(cluster: &Cluster, topology: Topology, extra: &[Event]) -> i64 {
    let mut events = Vec::from_iter((0..90).map(|step| (i32::from(step % 6 == 0), step * 20_000, 0)));
    // Each extra record comes at the start of one minute.
    for (minute, event) in extra.iter().enumerate() {
        events.insert(4 * minute, *event);
    }
    send_events(cluster, first_timestamp(cluster), &events).await;
    let application = Application::new(cluster, topology).with(EXACTLY_ONCE);
    let application = application.with("max.partition.fetch.bytes=300 fetch.min.bytes=100000");
    let _instance = application.start().await;
    sleep(ms(40_000)).await;

    let records = read(cluster, "out").await;
    let rows =
        records.iter().map(|record| (record.get().key().unwrap().to_vec(), record.decode::<i64>().unwrap()));
    BTreeMap::from_iter(rows).values().sum()
}

#[test]
#[ignore = "slow"]
fn windows_are_kept_for_every_stream_and_join_that_uses_their_store() {
    let cogroup = topology(|b| {
        let input = b.stream::<i64, i64>("in");
        let add = |_: &i64, _: &i64, count: i64| count + 1;
        let direct = input.filter(|_, value| *value == 1).group_by_key();
        let both = direct.cogroup(add).cogroup(&input.group_by(|_, _| 0_i64), add);
        both.aggregate_windows(minutes(), || 0).to_stream().to("out");
    });
    let join = topology(|b| {
        let input = b.stream::<i64, i64>("in");
        let direct = input.filter(|_, value| *value == 1).group_by_key().windowed_by(minutes()).count();
        let regrouped = input.group_by(|_, _| 0_i64).windowed_by(minutes()).count();
        direct.join(&regrouped, |one, other| one + other).to_stream().to("out");
    });

    let partition = klamm_client::partition_of(&0_i64.to_be_bytes(), 2);
    let direct = Vec::from_iter((0..30).map(|minute| (partition, minute * MINUTE, 1)));
    for topology in [cogroup, join] {
        simulate(2, async |cluster| assert_eq!(sum_after_backlog(&cluster, topology, &direct).await, 150));
    }
}

#[test]
fn a_join_of_windowed_tables_finds_the_rows_that_have_expired_since_the_last_commit() {
    let topology = topology(|b| {
        let windows = b.stream::<i64, i64>("in").group_by_key().windowed_by(minutes());
        windows.count().join(&windows.count(), |one, other| one + other).to_stream().to("out");
    });
    let mut driver = TestDriver::builder(&topology).commit_manually().build().unwrap();
    for minute in 0..10 {
        driver.input("in").at(minute * MINUTE).send(0_i64, 0_i64).unwrap();
    }
    driver.commit().unwrap();
    assert_eq!(driver.values::<i64>("out").unwrap(), [2; 10]);
}

#[test]
fn time_waits_after_a_topic_that_the_application_writes_itself() {
    let topology = topology(|b| {
        b.stream::<i64, i64>("in").to("between");
        b.stream::<i64, i64>("between").group_by_key().windowed_by(minutes()).count().to_stream().to("out");
    });
    simulate(2, async |cluster| {
        create_topics(&cluster, &[("between", 1)]).await;
        assert_eq!(sum_after_backlog(&cluster, topology, &[]).await, 90);
    });
}

#[test]
fn a_timestamp_in_the_future_closes_no_window_that_it_does_not_reach() {
    let topology = topology(|b| {
        let valid = b.stream::<i64, i64>("in").repartition().filter(|_, value| *value == 0);
        valid.group_by_key().windowed_by(minutes()).count().to_stream().to("out");
    });
    simulate(2, async |cluster| {
        assert_eq!(sum_after_backlog(&cluster, topology, &[(0, 100 * MINUTE, 1)]).await, 90)
    });
}
