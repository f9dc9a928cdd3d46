//! Tests single instances against a broker: what stops a start, local state, queries and the order of inputs.

use std::collections::BTreeMap;

use klamm_client::admin::NewPartitions;
use klamm_client::{Consumer, Position, Producer, TopicPartition, TransactionalProducer, partition_of};
use klamm_streams::*;
use klamm_testing::Cluster;

use crate::support::*;

fn joining() -> Topology {
    topology(|b| {
        let table = b.table::<String, String>("table");
        b.stream::<String, String>("in").left_join(&table, |_, row| row.cloned()).to("out");
    })
}

/// Counts `k0` to `k9` once, and closes the instance.
async fn run_once(
    cluster: &Cluster,
    application: &Application,
    expected: i64,
) -> BTreeMap<&'static str, u64> {
    send_keys(cluster, 0..10).await;
    let instance = application.start().await;
    await_count(&instance, "k9", expected).await;
    let metrics = instance.metrics();
    instance.close().await.unwrap();
    metrics
}

#[test]
fn missing_and_unequal_topics_are_named_before_anything_is_created() {
    simulate(2, async |cluster| {
        let error_of = async |topology| Application::new(&cluster, topology).try_start().await.err().unwrap();
        assert!(matches!(error_of(joining()).await, Error::MissingTopics(topics) if topics == ["table"]));
        create_topics(&cluster, &[("table", 3)]).await;
        let error = error_of(joining()).await.to_string();
        assert!(error.contains("the same number of partitions, but in has 2 and table has 3"), "{error}");
        let error = error_of(topology(|b| _ = b.stream::<String, String>("in").to("nowhere"))).await;
        assert!(matches!(error, Error::MissingTopics(topics) if topics == ["nowhere"]));
        assert_eq!(cluster.admin().list_topics().await.unwrap().len(), 3);

        create_topics(&cluster, &[("app-counts-changelog", 5)]).await;
        assert!(matches!(
            error_of(counting()).await,
            Error::InternalTopicPartitions { expected: 2, found: 5, .. }
        ));
    });
}

#[test]
fn members_of_another_kind_are_waited_for_and_then_reported() {
    simulate(1, async |cluster| {
        let mut other = Consumer::builder(&cluster).group("app").subscribe(["in"]).connect().await.unwrap();
        other.next().await.unwrap();
        let application = Application::new(&cluster, counting());
        let error = application.start().await.stopped().await.unwrap_err();
        assert!(matches!(error, Error::ForeignMembers(group) if group == "app"));

        let instance = application.start().await;
        sleep(ms(20_000)).await;
        other.close().await.unwrap();
        instance.running().await.unwrap();
    });
}

#[test]
fn a_restart_restores_only_what_its_local_state_lacks() {
    simulate(2, async |cluster| {
        let application = Application::new(&cluster, counting()).with(EXACTLY_ONCE);
        run_once(&cluster, &application, 1).await;
        assert_eq!(run_once(&cluster, &application, 2).await["restore-total"], 0);

        send_keys(&cluster, 0..3).await;
        await_count(&application.start().await, "k2", 3).await;
        sleep(ms(10)).await;
        let restarted_at = tokio::time::Instant::now();
        let instance = application.start().await;
        instance.running().await.unwrap();
        assert!(restarted_at.elapsed() < ms(1_000), "a static member does not wait for its old session");
        await_count(&instance, "k2", 3).await;
        assert_eq!((instance.metric("restore-total"), instance.metric("state-wipe-total")), (3, 0));
    });
}

#[test]
fn damaged_local_state_is_replaced() {
    let damages: [fn(&std::path::Path); 3] = [
        |table| std::fs::write(table, b"garbage").unwrap(),
        |table| std::fs::remove_file(table).unwrap(),
        |table| {
            let mut bytes = std::fs::read(table).unwrap();
            bytes[60] ^= 1;
            std::fs::write(table, bytes).unwrap();
        },
    ];

    for damage in damages {
        simulate(1, async |cluster| {
            let application = Application::new(&cluster, counting()).with(EXACTLY_ONCE);
            run_once(&cluster, &application, 1).await;
            for table in
                std::fs::read_dir(application.directory.path().join("app/0/0_0/tree/tables")).unwrap()
            {
                damage(&table.unwrap().path());
            }

            let metrics = run_once(&cluster, &application, 2).await;
            assert_eq!((metrics["restore-total"], metrics["state-wipe-total"]), (10, 1));
        });
    }
}

#[test]
fn local_state_of_a_recreated_changelog_is_discarded() {
    simulate(1, async |cluster| {
        let application = Application::new(&cluster, counting()).with(EXACTLY_ONCE);
        run_once(&cluster, &application, 1).await;
        cluster.admin().delete_topics(["app-counts-changelog"]).await.unwrap().all().unwrap();
        // Another instance takes the new changelog past the offset of the old state.
        let other = Application::new(&cluster, counting()).with(EXACTLY_ONCE);
        run_once(&cluster, &other, 1).await;
        run_once(&cluster, &other, 2).await;
        assert_eq!(run_once(&cluster, &application, 3).await["state-wipe-total"], 1);
    });
}

#[test]
fn old_local_state_is_discarded_only_if_it_may_have_missed_tombstones() {
    simulate(1, async |cluster| {
        let application = || {
            Application::new(&cluster, counting()).with(EXACTLY_ONCE).with("topic.delete.retention.ms=60000")
        };
        let (first, second) = (application(), application());
        run_once(&cluster, &first, 1).await;
        sleep(ms(120_000)).await;
        assert_eq!(run_once(&cluster, &first, 2).await["state-wipe-total"], 0);
        run_once(&cluster, &second, 3).await;
        assert_eq!(run_once(&cluster, &first, 4).await["state-wipe-total"], 0);
        run_once(&cluster, &second, 5).await;
        sleep(ms(120_000)).await;
        assert_eq!(run_once(&cluster, &first, 6).await["state-wipe-total"], 1);
    });
}

#[test]
fn an_unreadable_changelog_record_is_reported_with_its_offset() {
    simulate(1, async |cluster| {
        let windows = TimeWindows::of(ms(1_000));
        let topology = topology(|b| {
            _ = b.stream::<String, String>("in").group_by_key().windowed_by(windows).count().stored("w")
        });
        create_topics(&cluster, &[("app-w-changelog", 1)]).await;
        send(&cluster, "app-w-changelog", [("short", "x")]).await;
        let error = Application::new(&cluster, topology).start().await.stopped().await.unwrap_err();
        assert_eq!(
            error.to_string(),
            "cannot restore from app-w-changelog-0 at offset 0: the key is too short for a window store"
        );
    });
}

#[test]
fn a_restore_waits_for_another_producers_open_transaction() {
    simulate(1, async |cluster| {
        let application = Application::new(&cluster, counting()).with(EXACTLY_ONCE);
        let changelog =
            klamm_client::NewTopic::new("app-counts-changelog").config("cleanup.policy", "compact");
        cluster.admin().create_topics([changelog.partitions(1)]).await.unwrap().all().unwrap();
        let mut zombie = TransactionalProducer::connect(&cluster, "zombie").await.unwrap();
        let transaction = zombie.begin().await.unwrap();
        let row = |count: i64| klamm_client::Record::to("app-counts-changelog").key("k0").value(count);
        transaction.enqueue(row(99)).await.unwrap().await.unwrap();
        Producer::connect(&cluster).await.unwrap().send(row(5)).await.unwrap();
        send_keys(&cluster, 0..1).await;

        let instance = application.start().await;
        sleep(ms(5_000)).await;
        assert_eq!(instance.state(), State::Restoring);
        let counts = instance.key_value_store::<String, i64>("counts").unwrap();
        assert!(matches!(counts.get("k0").await, Err(QueryError::Restoring(_))));
        transaction.abort().await.unwrap();
        await_count(&instance, "k0", 6).await;
    });
}

#[test]
#[ignore = "slow"]
fn instances_share_the_tasks_and_queries_tell_where_a_key_is() {
    simulate(4, async |cluster| {
        let application = Application::new(&cluster, counting())
            .with("heartbeat.interval.ms=500 state.cleanup.delay.ms=1000");
        send_keys(&cluster, 0..40).await;
        let first = application.start().await;
        await_count(&first, "k39", 1).await;
        let second = application.start().await;
        sleep(ms(5_000)).await;

        let stores =
            [&first, &second].map(|instance| instance.key_value_store::<String, i64>("counts").unwrap());
        let mut row_count = 0;
        for (store, other) in [(&stores[0], &stores[1]), (&stores[1], &stores[0])] {
            let rows = store.range(.., usize::MAX).await.unwrap();
            assert!(rows.is_sorted() && rows.len() > 3 && rows.iter().all(|(_, count)| *count == 1));
            assert_eq!(store.range(rows[1].0.clone().., 2).await.unwrap(), rows[1..3]);
            let expected = partition_of(rows[0].0.as_bytes(), 4);
            assert!(
                matches!(other.get(&rows[0].0).await, Err(QueryError::Elsewhere { partition, .. }) if partition == expected)
            );
            row_count += rows.len();
        }
        assert_eq!(row_count, 40);
        assert!(matches!(first.window_store::<String, i64>("counts"), Err(QueryError::UnknownStore { .. })));

        sleep(ms(180_000)).await;
        let entries = std::fs::read_dir(application.directory.path().join("app/0")).unwrap();
        assert_eq!(entries.filter(|entry| entry.as_ref().unwrap().path().is_dir()).count(), 2);
        second.close().await.unwrap();
        assert!(matches!(stores[1].get("k0").await, Err(QueryError::Stopped)));
    });
}

#[test]
fn window_queries_can_be_limited_to_committed_state() {
    simulate(2, async |cluster| {
        let windows = TimeWindows::of(ms(1_000)).grace(ms(60_000));
        let topology = topology(|b| {
            _ = b.stream::<String, String>("in").group_by_key().windowed_by(windows).count().stored("w")
        });
        let application = Application::new(&cluster, topology)
            .with("default.interactive.query.isolation.level=read_committed");
        let instance = application.start().await;
        sleep(ms(5_000)).await;

        let start = cluster.runtime().wall().0 / 1_000 * 1_000;
        let producer = Producer::connect(&cluster).await.unwrap();
        for (key, after_ms) in [("b", 0), ("a", 40_000), ("a", 10), ("a", 20)] {
            producer
                .send(klamm_client::Record::to("in").key(key).value("x").timestamp(start + after_ms))
                .await
                .unwrap();
        }
        sleep(ms(2_000)).await;

        let store = instance.window_store::<String, i64>("w").unwrap();
        assert_eq!((instance.metric("process-total"), store.get("a", start).await.unwrap()), (4, None));

        sleep(ms(30_000)).await;
        assert_eq!(store.fetch("a", 0..=i64::MAX).await.unwrap(), [(start, 2), (start + 40_000, 1)]);
        let first_windows = [(Windowed::new("a", start), 2), (Windowed::new("b", start), 1)];
        assert_eq!(store.fetch_all(i64::MIN..=i64::MAX, 2).await.unwrap(), first_windows);
    });
}

#[test]
fn a_join_follows_timestamps_however_its_inputs_are_fetched() {
    simulate(1, async |cluster| {
        create_topics(&cluster, &[("table", 1)]).await;
        let mut producer = TransactionalProducer::connect(&cluster, "writer").await.unwrap();
        for (topic, offset_ms) in [("in", 1), ("table", 0)] {
            for chunk in 0..10 {
                let transaction = producer.begin().await.unwrap();
                for number in chunk * 300..(chunk + 1) * 300 {
                    let record = klamm_client::Record::to(topic).key("k").value(number.to_string());
                    transaction
                        .enqueue(record.timestamp(
                            cluster.runtime().wall().0 / 3_600_000 * 3_600_000 + 2 * number + offset_ms,
                        ))
                        .await
                        .unwrap();
                }
                transaction.commit().await.unwrap();
            }
        }

        let application = Application::new(&cluster, joining()).with(EXACTLY_ONCE);
        let application = application
            .with("buffered.records.per.partition=50 max.poll.records=40 max.partition.fetch.bytes=1000");
        let _instance = application.start().await;
        until("the output", async || read(&cluster, "out").await.len() == 3_000).await;

        let joined: Vec<String> =
            read(&cluster, "out").await.iter().map(|record| record.decode().unwrap()).collect();
        assert_eq!(joined, Vec::from_iter((0..3_000).map(|number| number.to_string())));

        // The committed offsets are past the last transaction markers, so the group shows no lag.
        sleep(ms(1_000)).await;
        let committed = cluster.admin().group_offsets(["app"]).await.unwrap().one().unwrap();
        assert_eq!(Vec::from_iter(committed.values().map(|commit| commit.offset)), [3_010, 3_010]);
    });
}

#[test]
fn repartition_topics_are_purged_and_windowed_keys_are_partitioned_without_their_windows() {
    simulate(2, async |cluster| {
        create_topics(&cluster, &[("wide", 7)]).await;
        let topology = topology(|b| {
            let grouped = b.stream::<String, String>("in").group_by(|key, _| key.clone()).named("r");
            grouped.windowed_by(TimeWindows::of(ms(1_000))).count().to_stream().to("wide");
        });

        send_keys(&cluster, 0..20).await;
        let application = Application::new(&cluster, topology).with(EXACTLY_ONCE);
        let _instance = application.start().await;
        sleep(ms(40_000)).await;

        let output = read(&cluster, "wide").await;
        assert_eq!(output.len(), 20);
        for record in output.iter().map(|record| record.get()) {
            assert_eq!(
                record.partition(),
                partition_of(&record.key().unwrap()[..record.key().unwrap().len() - 8], 7)
            );
        }

        let offsets = async |position| {
            let partitions = (0..2).map(|partition| TopicPartition::new("app-r-repartition", partition));
            cluster.admin().offsets(partitions, position).await.unwrap().all().unwrap()
        };
        assert_eq!(offsets(Position::Beginning).await, offsets(Position::End).await);
    });
}

#[test]
fn a_changed_topology_and_new_partitions_are_picked_up() {
    simulate(1, async |cluster| {
        create_topics(&cluster, &[("other", 1)]).await;
        let mut application =
            Application::new(&cluster, counting()).with("commit.interval.ms=100 metadata.max.age.ms=2000");
        send_keys(&cluster, 0..1).await;
        await_count(&application.start().await, "k0", 1).await;

        // After the kill, the coordinator still has this member's assignment for the old topology.
        sleep(ms(10)).await;
        application.topology =
            topology(|b| _ = b.stream::<String, String>("other").to_table().stored("rows"));
        let instance = application.start().await;
        send(&cluster, "other", [("key", "value")]).await;
        let rows = instance.key_value_store::<String, String>("rows").unwrap();
        until("the row", async || rows.get("key").await.is_ok_and(|row| row.is_some())).await;
        instance.close().await.unwrap();

        application.topology =
            topology(|b| _ = b.stream::<String, String>(Source::topic("in").from_latest()).to("out"));
        let instance = application.start().await;
        instance.running().await.unwrap();
        let grown = NewPartitions { topic: "in".to_owned(), count: 3, replicas: Vec::new() };
        cluster.admin().create_partitions([grown]).await.unwrap().all().unwrap();
        sleep(ms(10_000)).await;
        send_keys(&cluster, 0..30).await;
        until("the copies", async || read(&cluster, "out").await.len() == 1 + 30).await;
    });
}

#[test]
fn a_record_that_the_broker_refuses_goes_to_the_handler_or_stops_the_instance() {
    simulate(1, async |cluster| {
        let small = klamm_client::NewTopic::new("small").config("max.message.bytes", 500);
        cluster.admin().create_topics([small]).await.unwrap().all().unwrap();
        let copying = topology(|b| _ = b.stream::<String, String>("in").to("small"));
        send(&cluster, "in", [("a", "x".repeat(1_000)), ("b", "x".to_owned())]).await;
        for properties in [EXACTLY_ONCE, "commit.interval.ms=100"] {
            let application = Application::new(&cluster, copying.clone()).with(properties);
            let error = application.start().await.stopped().await.unwrap_err().to_string();
            assert!(error.contains("small-0") && error.contains("MESSAGE_TOO_LARGE"), "{error}");
        }
        let skipping = "production.exception.handler=continue errors.dead.letter.queue.topic.name=out commit.interval.ms=100";
        let application = Application::new(&cluster, copying).with(skipping);
        let instance = application.start().await;
        until("the dead letter", async || read(&cluster, "out").await.len() == 1).await;
        assert_eq!(instance.metric("dropped-records-total"), 1);
        instance.close().await.unwrap();
    });
}

/// Uses real threads, and so much output for one input record that the worker must wait for its producer in between.
#[tokio::test]
#[ignore = "slow"]
async fn workers_on_their_own_threads_stay_within_a_small_budget() {
    const KEY_COUNT: usize = 30_000;
    let cluster = Cluster::start().await;
    create_topics(&cluster, &[("in", 2), ("out", 1)]).await;
    let topology = topology(|b| {
        let keys = b
            .stream::<String, String>("in")
            .flat_map(|_, _| (0..KEY_COUNT).map(|key| (format!("{key:0100}"), 1_i32)));
        keys.group_by_key().count().stored("counts");
    });
    let application = Application::new(&cluster, topology)
        .with(EXACTLY_ONCE)
        .with("num.stream.threads=2 klamm.memory.bytes=33554432");
    let application = application.with("transaction.timeout.ms=120000");
    send_keys(&cluster, 0..2).await;
    let streams = application.builder((&cluster).into()).start().await.unwrap();
    until("the records", async || streams.metrics()["process-total"] >= 2 + 2 * KEY_COUNT as u64).await;
    streams.close().await.unwrap();

    let streams = application.builder((&cluster).into()).start().await.unwrap();
    let counts = streams.key_value_store::<String, i64>("counts").unwrap();
    until("the stores", async || {
        counts.range(.., usize::MAX).await.is_ok_and(|rows| rows.len() == KEY_COUNT)
    })
    .await;
    assert!(counts.range(.., usize::MAX).await.unwrap().iter().all(|(_, count)| *count == 2));
    assert_eq!(streams.metrics()["restore-total"], 0);
}
