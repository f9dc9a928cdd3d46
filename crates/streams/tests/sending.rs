//! Tests records that a broker refuses, instances that wake from a pause, and commits that take long.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use klamm_client::admin::{ConfigChange, ConfigKind, ConfigResource};
use klamm_client::{NewTopic, OwnedRecord, Producer, Record};
use klamm_streams::{Calls, Decision, Error, QueryError, Stage, State, StreamsBuilder, TimeWindows};
use klamm_testing::Cluster;

use crate::support::*;

const HOUR_MS: i64 = 3_600_000;
const GUARANTEES: [&str; 2] = ["commit.interval.ms=100", EXACTLY_ONCE];
const PROTOCOLS: [&str; 2] = ["group.protocol=classic", "group.protocol=streams"];
const SKIPPING: &str = "production.exception.handler=continue errors.dead.letter.queue.topic.name=dead";

/// Simulates a broker whose input topic accepts any time, and whose output topic is compacted. Only the input topic
/// accepts large records.
fn simulate_limits(test: impl AsyncFnOnce(Cluster)) {
    log_if_requested();
    Cluster::builder().simulate(1, async |cluster| {
        let topics = [
            NewTopic::new("in").config("message.timestamp.after.max.ms", i64::MAX).config("retention.ms", -1),
            NewTopic::new("out").config("max.message.bytes", 2_000).config("cleanup.policy", "compact"),
            NewTopic::new("dead").config("max.message.bytes", 2_000),
        ];
        cluster.admin().create_topics(topics.map(|topic| topic.partitions(1))).await.unwrap().all().unwrap();
        test(cluster).await;
    });
}

/// Sends records whose times are relative to the present. An empty key stands for null.
async fn send_at(
    cluster: &Cluster,
    records: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>, i64)>,
) {
    let producer = Producer::connect(cluster).await.unwrap();
    let now_ms = cluster.runtime().wall().0;
    for (key, value, ahead_ms) in records {
        let key = Some(key.as_ref()).filter(|key| !key.is_empty());
        producer
            .enqueue(Record::to("in").key(key).value(value.as_ref()).timestamp(now_ms + ahead_ms))
            .await
            .unwrap();
    }
    producer.flush().await.unwrap();
}

fn text(bytes: Option<&[u8]>) -> String {
    String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned()
}

fn header(letter: &OwnedRecord, suffix: &str) -> String {
    let name = format!("__streams.errors.{suffix}");
    text(letter.get().headers().find(|header| header.0 == name.as_bytes()).and_then(|header| header.1))
}

async fn dead_offsets(cluster: &Cluster) -> Vec<String> {
    read(cluster, "dead").await.iter().map(|letter| header(letter, "offset")).collect()
}

async fn last_count(cluster: &Cluster, topic: &str) -> Option<i64> {
    read(cluster, topic).await.last().map(|record| record.decode::<i64>().unwrap())
}

/// Returns text that is too large for the output topic, even if it is compressed.
fn large() -> String {
    (1..500_u64).map(|number| number.wrapping_pow(41).to_string()).collect()
}

/// Returns good records, mixed with those that have a future time, no key, or too many bytes.
fn mixed(number: usize) -> (String, String, i64) {
    match number % 50 {
        0 | 20 | 21 => ("future".to_owned(), number.to_string(), 2 * HOUR_MS),
        22 => (String::new(), number.to_string(), 0),
        49 => ("large".to_owned(), large(), 0),
        _ => (format!("k{number}"), number.to_string(), 0),
    }
}

fn copy(b: &StreamsBuilder) {
    b.stream::<Option<String>, String>("in").to("out");
}

/// Checks the output and the dead letters for the first `count` mixed records, and returns the refused offsets.
async fn check_mixed(cluster: &Cluster, count: usize) -> Vec<usize> {
    let (good, bad): (Vec<usize>, Vec<usize>) =
        (0..count).partition(|number| mixed(*number).0.starts_with('k'));
    let written = read(cluster, "out").await;
    assert_eq!(
        Vec::from_iter(written.iter().map(|record| text(record.get().value()).parse::<usize>().unwrap())),
        good
    );

    let mut offsets = Vec::new();
    for letter in read(cluster, "dead").await {
        let offset: usize = header(&letter, "offset").parse().unwrap();
        let (key, value, _) = mixed(offset);
        assert_eq!(text(letter.get().key()), key);
        assert_eq!(text(letter.get().value()), if key == "large" { "" } else { &value });
        assert_eq!(header(&letter, "output.topic"), "out");
        offsets.push(offset);
    }
    offsets.sort_unstable();
    assert_eq!(offsets, bad);
    bad
}

#[test]
#[ignore = "slow"]
fn a_refused_record_is_identified_and_the_others_keep_their_order() {
    for guarantee in GUARANTEES {
        for variant in ["batch.size=300", "compression.type=lz4 group.protocol=streams"] {
            simulate_limits(async |cluster| {
                send_at(&cluster, (0..200).map(mixed)).await;
                let seen = Arc::new(Mutex::new(Vec::new()));
                let offsets = seen.clone();
                let application =
                    Application::new(&cluster, topology(copy)).with(guarantee).with(variant).with(SKIPPING);
                let connector = application.builder((&cluster).into()).on_failure(move |failure| {
                    assert!(
                        failure.stage == Stage::Production
                            && failure.node.is_some()
                            && failure.task.is_some()
                    );
                    assert_eq!(&failure.refused.unwrap().record, failure.source.unwrap());
                    offsets.lock().unwrap().push(failure.origin.unwrap().offset as usize);
                    Decision::Continue
                });
                let streams = connector.start().await.unwrap();
                sleep(ms(15_000)).await;

                let refused = check_mixed(&cluster, 200).await;
                assert_eq!(*seen.lock().unwrap(), refused);
                assert_eq!(streams.metrics()["failed-commit-total"], 0);
            });
        }
    }
}

#[test]
#[ignore = "slow"]
fn refusals_stay_exactly_once_when_connections_break() {
    simulate_limits(async |cluster| {
        let application = Application::new(&cluster, topology(copy))
            .with(EXACTLY_ONCE)
            .with(SKIPPING)
            .with("batch.size=300");
        let instance = application.start().await;
        instance.running().await.unwrap();
        cluster.set_delay(ms(5));
        for round in 0..20 {
            send_at(&cluster, (round * 50..round * 50 + 50).map(mixed)).await;
            sleep(ms(round as u64 * 7)).await;
            cluster.cut_connections();
            sleep(ms(3_000)).await;
        }
        sleep(ms(10_000)).await;
        check_mixed(&cluster, 1_000).await;
    });
}

#[test]
fn a_time_that_an_internal_topic_refuses_is_not_counted_and_closes_no_window() {
    let shapes: [fn(&StreamsBuilder); 3] = [
        |b| _ = b.stream::<String, String>("in").group_by_key().count().to_stream().to("out"),
        |b| {
            let regrouped = b.stream::<String, String>("in").group_by(|_, value| value.clone());
            regrouped.windowed_by(TimeWindows::of(ms(60_000))).count().to_stream().to("out");
        },
        |b| {
            let grouped = b.stream::<String, String>("in").group_by_key();
            grouped.windowed_by(TimeWindows::of(ms(60_000))).count().to_stream().to("out");
        },
    ];

    for (guarantee, protocol) in GUARANTEES.into_iter().zip(PROTOCOLS) {
        for shape in shapes {
            simulate_limits(async |cluster| {
                send_at(&cluster, [0, 0, 2 * HOUR_MS, 0].map(|ahead_ms| ("k", "x", ahead_ms))).await;
                let application = Application::new(&cluster, topology(shape))
                    .with(guarantee)
                    .with(protocol)
                    .with(SKIPPING)
                    .with("klamm.repartition.time=strict");
                let instance = application.start().await;
                sleep(ms(15_000)).await;

                assert_eq!(last_count(&cluster, "out").await, Some(3));
                assert_eq!(dead_offsets(&cluster).await, ["2"]);
                assert_eq!(instance.metric("failed-commit-total"), 0);
            });
        }
    }
}

#[test]
fn a_row_that_is_too_large_for_its_changelog_is_not_stored() {
    // With compression, only the broker's refusal shows that the row is too large.
    for (compression, failure_count) in [("compression.type=none", 0), ("compression.type=lz4", 1)] {
        simulate_limits(async |cluster| {
            send(&cluster, "in", ["k", &large(), "k"].map(|key| (key, "x"))).await;
            let application = Application::new(&cluster, counting()).with(EXACTLY_ONCE).with(SKIPPING);
            let application = application.with("topic.max.message.bytes=2000").with(compression);
            let instance = application.start().await;
            sleep(ms(10_000)).await;

            assert_eq!(last_count(&cluster, "out").await, Some(2));
            assert_eq!(dead_offsets(&cluster).await, ["1"]);
            assert_eq!(instance.metric("failed-commit-total"), failure_count);
        });
    }
}

#[test]
fn a_changelog_setting_can_change_while_the_instance_runs() {
    simulate_limits(async |cluster| {
        let application = Application::new(&cluster, counting()).with(EXACTLY_ONCE).with(SKIPPING);
        let _instance = application.start().await;
        for (limit_ms, pause_ms, count) in [(HOUR_MS / 4, 1_000, 1), (HOUR_MS, 65_000, 3)] {
            let change =
                ("message.timestamp.after.max.ms".to_owned(), ConfigChange::Set(limit_ms.to_string()));
            let changes = [(ConfigResource::new(ConfigKind::Topic, "app-counts-changelog"), [change].into())];
            cluster.admin().alter_configs(changes.into()).await.unwrap().all().unwrap();
            sleep(ms(pause_ms)).await;

            send_at(&cluster, [("k", "x", HOUR_MS / 2), ("k", "x", 0)]).await;
            sleep(ms(5_000)).await;
            assert_eq!(last_count(&cluster, "out").await, Some(count));
            assert_eq!(dead_offsets(&cluster).await, ["0"]);
        }
    });
}

#[test]
fn a_dead_letter_has_the_time_of_its_writing() {
    simulate_limits(async |cluster| {
        let started_ms = cluster.runtime().wall().0;
        send_at(&cluster, [-200 * HOUR_MS, 2 * HOUR_MS].map(|ahead_ms| ("k", "no number", ahead_ms))).await;
        let application =
            Application::new(&cluster, topology(|b| _ = b.stream::<String, i64>("in").to("out")));
        let application = application.with(SKIPPING).with("deserialization.exception.handler=continue");
        let _instance = application.start().await;
        sleep(ms(5_000)).await;

        let letters = read(&cluster, "dead").await;
        assert_eq!(letters.len(), 2);
        for (letter, input) in letters.iter().zip(read(&cluster, "in").await) {
            assert!((started_ms..started_ms + 10_000).contains(&letter.get().timestamp()));
            assert_eq!(header(letter, "timestamp"), input.get().timestamp().to_string());
        }
    });
}

#[test]
#[ignore = "slow"]
fn an_instance_that_wakes_after_its_session_writes_nothing() {
    // A slow call keeps the worker in its commit, so that it does not poll its consumer when it wakes.
    let call = async |value: String| {
        sleep(ms(if value == "slow" { 10_000 } else { 0 })).await;
        Ok(value)
    };
    let busy = topology(|b| {
        let calls = Calls::at_most(100).ignoring_keys().timeout(ms(200_000));
        let called = b.stream::<String, String>("in").map_values_async(calls, call);
        called.group_by_key().count().stored("counts").to_stream().to("out");
    });

    // The outdated counts wait in the record cache, or in the producer's buffer.
    let places = ["linger.ms=0", "statestore.cache.max.bytes=0 linger.ms=20000"];
    // A streams group has a session timeout of its own, which is 45 seconds.
    let groups = ["session.timeout.ms=45000", "group.protocol=streams session.timeout.ms=300000"];
    for (place, group) in places.into_iter().flat_map(|place| groups.map(|group| (place, group))) {
        simulate(1, async |cluster| {
            let first = Application::new(&cluster, busy.clone())
                .with(group)
                .with(place)
                .with("commit.interval.ms=5000");
            let zombie = first.start().await;
            until("the first commit", async || zombie.metric("commit-total") > 0).await;
            send(&cluster, "in", [("k", "x"); 9].into_iter().chain([("k", "slow")])).await;
            sleep(ms(7_000)).await;
            assert_eq!(zombie.metric("process-total"), 10);
            zombie.freeze(ms(80_000));

            let second = Application::new(&cluster, busy.clone()).with(group).with("commit.interval.ms=100");
            let _owner = second.start().await;
            send(&cluster, "in", [("k", "x"); 90]).await;
            sleep(ms(90_000)).await;
            for topic in ["out", "app-counts-changelog"] {
                assert_eq!(last_count(&cluster, topic).await, Some(100), "{topic}, {place}, {group}");
            }
        });
    }
}

#[test]
fn an_instance_that_is_paused_while_it_joins_writes_nothing() {
    simulate(1, async |cluster| {
        let applications = [(); 3].map(|()| {
            Application::new(&cluster, counting()).with("statestore.cache.max.bytes=0 linger.ms=5000")
        });
        let zombie = applications[0].start().await;
        zombie.running().await.unwrap();
        let slow = applications[1].start().await;
        sleep(ms(10_000)).await;
        slow.freeze(ms(20_000));
        let _newcomer = applications[2].start().await;
        sleep(ms(5_000)).await;

        send(&cluster, "in", [("k", "x"); 10]).await;
        until("the records", async || zombie.metric("process-total") == 10).await;
        assert_eq!(zombie.state(), State::Rebalancing);
        zombie.freeze(ms(100_000));
        send(&cluster, "in", [("k", "x"); 90]).await;
        sleep(ms(120_000)).await;
        assert_eq!(read(&cluster, "out").await.len(), 100);
    });
}

/// Returns the owner of the only task and a newcomer. Their rebalance has waited for a dead member for 40 seconds.
async fn start_long_rebalance(cluster: &Cluster, properties: &str) -> ([Application; 3], [Instance; 2]) {
    let applications = [properties, "session.timeout.ms=90000", properties]
        .map(|properties| Application::new(cluster, counting()).with(properties));
    let owner = applications[0].start().await;
    send(cluster, "in", [("k", "x")]).await;
    await_count(&owner, "k", 1).await;

    let dead = applications[1].start().await;
    sleep(ms(10_000)).await;
    drop(dead);

    let newcomer = applications[2].start().await;
    sleep(ms(40_000)).await;
    assert_eq!(owner.state(), State::Rebalancing);
    (applications, [owner, newcomer])
}

#[test]
fn a_joining_instance_keeps_its_tasks_only_while_the_coordinator_responds() {
    simulate(1, async |cluster| {
        let (_applications, instances) = start_long_rebalance(&cluster, "session.timeout.ms=10000").await;
        let counts = instances[0].key_value_store::<String, i64>("counts").unwrap();
        assert_eq!(counts.get("k").await.unwrap(), Some(1));

        cluster.set_suspended(1, true);
        sleep(ms(10_100)).await;
        let count = counts.get("k").await;
        assert!(matches!(count, Err(QueryError::Restoring { .. })), "{count:?}");
    });
}

#[test]
#[ignore = "slow"]
fn a_joining_instance_moves_on_from_a_silent_coordinator() {
    log_if_requested();
    // The shorter session ends before a heartbeat times out, so the next join goes to the same broker.
    for session in ["session.timeout.ms=10000", "session.timeout.ms=45000"] {
        Cluster::builder().brokers(3).simulate(1, async |cluster| {
            create_topics(&cluster, &[("in", 1), ("out", 1)]).await;
            let (_applications, instances) = start_long_rebalance(&cluster, session).await;
            let coordinator = cluster.admin().group_coordinator("app").await.unwrap();

            cluster.set_suspended(coordinator.id, true);
            // The successor waits for the dead member again. The lost join would time out only after 300 seconds.
            timeout(ms(150_000), instances[0].running()).await.unwrap().unwrap();
        });
    }
}

/// Closes a window of 200 keys, whose calls take 50 seconds and return `result_bytes` each. Returns the number of calls.
fn call_after_window(properties: &str, result_bytes: usize) -> usize {
    let call_count = Arc::new(AtomicUsize::new(0));
    simulate(1, async |cluster| {
        let counter = call_count.clone();
        let call = move |_: Option<i64>| {
            counter.fetch_add(1, Relaxed);
            async move {
                sleep(ms(2_000)).await;
                Ok("x".repeat(result_bytes))
            }
        };
        let topology = topology(|b| {
            let windowed =
                b.stream::<String, String>("in").group_by_key().windowed_by(TimeWindows::of(ms(1_000)));
            windowed.emit_on_close().count().to_stream().map_values_async(Calls::at_most(8), call).to("out");
        });

        send_at(&cluster, (0..=200).map(|number| (number.to_string(), "x", number / 200 * 5_000))).await;
        let application =
            Application::new(&cluster, topology).with(properties).with("max.poll.interval.ms=20000");
        let _instance = application.start().await;
        sleep(ms(130_000)).await;
        assert_eq!(read(&cluster, "out").await.len(), 200);
    });
    call_count.load(Relaxed)
}

#[test]
fn calls_may_outlast_a_transaction_and_the_poll_interval() {
    for guarantee in GUARANTEES {
        assert_eq!(call_after_window(guarantee, 1), 200);
    }
}

#[test]
#[ignore = "slow"]
fn results_that_exceed_the_memory_get_out_at_the_second_attempt() {
    let call_count = call_after_window(&format!("{EXACTLY_ONCE} klamm.memory.bytes=16777216"), 50_000);
    assert!((201..=400).contains(&call_count), "{call_count}");
}

#[test]
fn the_records_before_one_that_stops_the_instance_count_once() {
    // The first cannot be decoded, and the second fails in a closure.
    for bad in [("", "1", 0), ("k", "x", 0)] {
        simulate(1, async |cluster| {
            let topology = topology(|b| {
                let numbers =
                    b.stream::<String, String>("in").try_map_values(|value| Ok(value.parse::<i64>()?));
                numbers.group_by_key().count().to_stream().to("out");
            });
            let application =
                Application::new(&cluster, topology).with("statestore.cache.max.bytes=0 batch.size=100");
            send_at(&cluster, [("k", "1", 0); 30].into_iter().chain([bad, ("k", "1", 0)])).await;

            for _ in 0..2 {
                let error =
                    timeout(ms(60_000), application.start().await.stopped()).await.unwrap().unwrap_err();
                assert!(
                    matches!(&error, Error::Record { origin: Some(origin), .. } if origin.offset == 30),
                    "{error}"
                );
                assert_eq!(last_count(&cluster, "out").await, Some(30));
            }
        });
    }
}

#[test]
fn a_dynamic_sink_creates_its_own_topics_but_no_changelog() {
    simulate_limits(async |cluster| {
        let topology = topology(|b| {
            let counts = b.stream::<String, String>("in").group_by_key().count().stored("counts");
            counts.to_stream().to_dynamic(|record, _| record.key.clone());
        });
        let application = Application::new(&cluster, topology).with("commit.interval.ms=100");
        let instance = application.start().await;
        send_keys(&cluster, 0..1).await;
        sleep(ms(10_000)).await;
        assert_eq!(last_count(&cluster, "k0").await, Some(1));

        cluster.admin().delete_topics(["app-counts-changelog"]).await.unwrap().all().unwrap();
        send_keys(&cluster, 0..1).await;
        let error = timeout(ms(100_000), instance.stopped()).await.unwrap().unwrap_err();
        assert!(matches!(error, Error::InternalTopicDeleted(_)), "{error}");
        assert!(!cluster.admin().list_topics().await.unwrap().contains_key("app-counts-changelog"));
    });
}

#[test]
fn a_refused_row_does_not_exclude_larger_rows_that_compress_better() {
    simulate(1, async |cluster| {
        let topology = topology(|b| _ = b.table::<String, String>("in").stored("rows"));
        let application = Application::new(&cluster, topology)
            .with(EXACTLY_ONCE)
            .with("production.exception.handler=continue topic.max.message.bytes=2000 compression.type=lz4");
        let instance = application.start().await;
        for row in [("large", large()), ("fits", "x".repeat(20_000)), ("half", large()[..5_000].to_owned())] {
            send(&cluster, "in", [row]).await;
            sleep(ms(5_000)).await;
        }

        let rows = read(&cluster, "app-rows-changelog").await;
        assert_eq!(Vec::from_iter(rows.iter().map(|row| text(row.get().key()))), ["fits"]);
        assert_eq!(instance.metric("failed-commit-total"), 1);
    });
}
