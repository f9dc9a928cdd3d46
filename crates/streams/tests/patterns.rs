//! Sources that select their topics by a pattern.

use klamm_client::{Producer, Record};
use klamm_streams::testing::TestDriver;
use klamm_streams::{Error, Source, Stored, Stream, StreamsBuilder, TimeWindows, Topology, TopologyError};
use klamm_testing::Cluster;

use crate::support::*;

const QUICK: &str = "metadata.max.age.ms=2000 commit.interval.ms=100";

fn matching<'b>(builder: &'b StreamsBuilder, pattern: &str) -> Stream<'b, String, String> {
    builder.stream(Source::pattern(pattern))
}

fn count_keys(pattern: &str) -> Topology {
    topology(|b| {
        _ = matching(b, pattern).group_by_key().count().stored(Stored::named("counts").without_cache())
    })
}

fn count_values(pattern: &str) -> Topology {
    topology(|b| _ = matching(b, pattern).group_by(|_, value| value.clone()).count().stored("counts"))
}

/// Sends one record with the value `x` for each of the keys `k0` to `k9`.
async fn send_ten(cluster: &Cluster, topic: &str) {
    send(cluster, topic, (0..10).map(|number| (format!("k{number}"), "x"))).await;
}

async fn create_with_ten(cluster: &Cluster, topic: &str, partition_count: i32) {
    create_topics(cluster, &[(topic, partition_count)]).await;
    send_ten(cluster, topic).await;
}

async fn delete(cluster: &Cluster, topic: &str) {
    cluster.admin().delete_topics([topic]).await.unwrap().all().unwrap();
}

#[test]
fn the_description_is_that_of_java() {
    let description = topology(|b| _ = matching(b, r"in-\d+").to("out")).describe();
    assert!(
        description.contains("    Source: KSTREAM-SOURCE-0000000000 (topics: in-\\d+)\n"),
        "{description}"
    );
}

#[test]
fn mistakes_with_patterns_are_rejected() {
    let assert_rejected = |expected: &str, add: fn(&StreamsBuilder)| {
        let builder = StreamsBuilder::new();
        _ = matching(&builder, "t-.*");
        add(&builder);
        let error = builder.build().unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    };
    assert_rejected("pattern is invalid", |b| _ = matching(b, "a)(b").group_by_key().count());
    assert_rejected("read twice", |b| _ = matching(b, "t-.*"));
    assert_rejected("t-1 is read twice", |b| _ = b.stream::<String, String>("t-1"));
    assert_rejected("t-1 is read twice", |b| _ = b.global_table::<String, String>("t-1"));
    assert_rejected("exactly one topic", |b| _ = b.table::<String, String>(Source::pattern("u")));

    let error = TestDriver::builder(&count_keys("t")).set("group.protocol", "streams").build().unwrap_err();
    assert!(error.to_string().contains("do not support Source::pattern"), "{error}");
}

#[test]
fn the_driver_reads_matching_topics_from_their_first_record_on() {
    let topology = topology(|b| {
        b.stream::<String, String>("in").to("t-written");
        matching(b, "t-.*|app-.*").group_by(|_, value| value.clone()).count().stored("counts");
        _ = matching(b, ".*-both");
    });
    for builder in
        [TestDriver::builder(&topology).partitions(3), TestDriver::builder(&topology).single_task()]
    {
        let mut driver = builder.build().unwrap();
        for topic in ["t-1", "t-2", "in", "t-1"] {
            (0..3).for_each(|partition| driver.input(topic).partition(partition).send("k", "x").unwrap());
            driver.crash().unwrap();
        }
        assert_eq!(driver.rows::<String, i64>("counts").unwrap(), [("x".to_owned(), 12)]);

        for (topic, expected) in [("not-1", "does not read"), ("t-both", "read twice")] {
            assert!(driver.input(topic).send("k", "x").unwrap_err().to_string().contains(expected));
        }
    }
}

#[test]
fn internal_topics_dead_letters_and_late_records_never_match() {
    simulate(2, async |cluster| {
        for topic in ["dead", "late", "app-former-changelog", "app-input"] {
            create_with_ten(&cluster, topic, 1).await;
        }
        let application = Application::new(&cluster, count_values(".*"))
            .with(QUICK)
            .with(EXACTLY_ONCE)
            .with("errors.dead.letter.queue.topic.name=dead klamm.late.records.topic=late");
        let instance = application.start().await;
        sleep(ms(15_000)).await;
        await_count(&instance, "x", 10).await;
        assert_eq!(instance.metric("process-total"), 20);
    });
}

#[test]
fn topics_of_any_width_come_and_go_before_a_repartition_topic() {
    simulate(1, async |cluster| {
        let application = Application::new(&cluster, count_values("t-.*"))
            .with(QUICK)
            .with("num.stream.threads=2 auto.offset.reset=latest");
        let instance = application.start().await;
        instance.running().await.unwrap();
        instance.key_value_store::<String, i64>("counts").unwrap().get("x").await.unwrap_err();

        for (topic, partition_count, total) in [("t-1", 2, 10), ("t-2", 5, 20), ("t-3", 1, 30)] {
            create_with_ten(&cluster, topic, partition_count).await;
            await_count(&instance, "x", total).await;
            sleep(ms(10_000)).await;
        }
        for topic in ["t-1", "t-2", "t-3"] {
            delete(&cluster, topic).await;
        }
        until("the tasks to end", async || instance.task_metrics().await.unwrap().len() == 2).await;

        create_with_ten(&cluster, "t-1", 3).await;
        await_count(&instance, "x", 40).await;
        instance.close().await.unwrap();
    });
}

#[test]
#[ignore = "slow"]
fn other_topics_are_neither_stalled_nor_counted_twice_while_one_comes_and_goes() {
    for guarantee in ["", EXACTLY_ONCE] {
        simulate(2, async |cluster| {
            let application = Application::new(&cluster, count_keys("in|t-.*"))
                .with(QUICK)
                .with(guarantee)
                .with("num.stream.threads=2");
            let instance = application.start().await;
            instance.running().await.unwrap();
            for round in 0..60 {
                match round {
                    5 => create_with_ten(&cluster, "t-1", 2).await,
                    35 => delete(&cluster, "t-1").await,
                    _ => {}
                }
                send_ten(&cluster, "in").await;
                sleep(ms(400)).await;
            }

            sleep(ms(5_000)).await;
            let counts = instance.key_value_store::<String, i64>("counts").unwrap();
            for number in 0..10 {
                assert_eq!(counts.get(&format!("k{number}")).await.unwrap(), Some(61), "{guarantee}");
            }
            instance.close().await.unwrap();
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_topic_that_is_created_again_is_read_from_its_beginning() {
    for (guarantee, gap_ms) in
        [("", 0), ("", 1_200), (EXACTLY_ONCE, 0), (EXACTLY_ONCE, 600), (EXACTLY_ONCE, 1_200)]
    {
        simulate(1, async |cluster| {
            create_with_ten(&cluster, "t-1", 1).await;
            let application = Application::new(&cluster, count_keys("in|t-.*")).with(QUICK).with(guarantee);
            let instance = application.start().await;
            await_count(&instance, "k0", 1).await;

            tokio::join!(delete(&cluster, "t-1"), send_ten(&cluster, "in"));
            sleep(ms(gap_ms)).await;
            create_with_ten(&cluster, "t-1", 1).await;
            await_count(&instance, "k0", 3).await;
        });
    }
}

#[test]
fn state_outlasts_its_topics_and_a_restart_finds_their_successors() {
    simulate(1, async |cluster| {
        create_with_ten(&cluster, "t-1", 2).await;
        let application = Application::new(&cluster, count_keys("t-.*")).with(QUICK);
        await_count(&application.start().await, "k0", 1).await;

        // The static member would get its previous assignment, although the topic is another one.
        delete(&cluster, "t-1").await;
        create_with_ten(&cluster, "t-2", 2).await;
        let instance = application.start().await;
        await_count(&instance, "k0", 2).await;

        delete(&cluster, "t-2").await;
        until("the tasks to end", async || instance.task_metrics().await.unwrap().is_empty()).await;
        create_with_ten(&cluster, "t-3", 2).await;
        await_count(&instance, "k0", 3).await;
    });
}

#[test]
fn a_topic_that_does_not_fit_stops_the_instance() {
    simulate(2, async |cluster| {
        let error_after = async |topology, topic| {
            let application = Application::new(&cluster, topology).with(QUICK);
            let instance = application.start().await;
            instance.running().await.unwrap();
            create_topics(&cluster, &[(topic, 1)]).await;
            timeout(ms(30_000), instance.stopped()).await.unwrap().unwrap_err()
        };

        let error = error_after(count_keys("in|narrow"), "narrow").await;
        assert!(matches!(error, Error::PatternPartitions { .. }), "{error}");

        let overlapping = topology(|b| _ = [matching(b, "a-.*"), matching(b, ".*-b")]);
        let error = error_after(overlapping, "a-b").await;
        assert!(matches!(error, Error::Topology(TopologyError::TopicReadTwice(_))), "{error}");

        let joined = topology(|b| _ = matching(b, "t-.*").join(&b.table::<String, String>("in"), |_, _| ()));
        let error = error_after(joined, "t-1").await;
        assert!(matches!(error, Error::NotCopartitioned(_)), "{error}");
    });
}

#[test]
fn regrouped_windows_wait_for_all_partitions_of_a_wider_topic() {
    simulate(1, async |cluster| {
        let topology = topology(|b| {
            let grouped = matching(b, "in|t-.*").group_by(|_, value| value.clone());
            grouped.windowed_by(TimeWindows::of(ms(1_000))).emit_on_close().count().to_stream().to("out");
        });
        let application = Application::new(&cluster, topology).with(QUICK);
        let instance = application.start().await;
        instance.running().await.unwrap();

        let producer = Producer::connect(&cluster).await.unwrap();
        let start_ms = cluster.runtime().wall().0;
        for (topic, seconds) in [("t-1", 0..20), ("t-2", 20..40)] {
            instance.freeze(ms(2_000));
            create_topics(&cluster, &[(topic, 3)]).await;
            for second in seconds.clone() {
                for partition in 0..3 {
                    let record = Record::to(topic).partition(partition).key("k").value("x");
                    producer.enqueue(record.timestamp(start_ms + 1_000 * second)).await.unwrap();
                }
            }
            sleep(ms(15_000)).await;

            let output = read(&cluster, "out").await;
            let counts = Vec::from_iter(output.iter().map(|record| record.decode::<i64>().unwrap()));
            assert_eq!(counts, vec![3; seconds.end as usize - 1]);
            delete(&cluster, topic).await;
        }
    });
}
