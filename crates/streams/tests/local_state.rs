//! Tests which local state survives changes, damage and outages, and that queries can read it meanwhile.

use std::collections::BTreeMap;
use std::sync::{Arc, Barrier};

use klamm_client::admin::{ConfigKind, ConfigResource};
use klamm_client::{NewTopic, Position, Producer, Record, TopicPartition, partition_of};
use klamm_streams::{QueryError, State, Stored, TimeWindows, Topology};
use klamm_testing::Cluster;

use crate::support::*;

const DAY_MS: u64 = 86_400_000;

/// Counts the input in each of the stores `names`. `local` has no changelog, and `windows` has the grace period.
fn counting_in(names: &[&str], grace_ms: u64) -> Topology {
    topology(|b| {
        let input = b.stream::<String, String>("in");
        for &name in names {
            let grouped = input.group_by_key();
            match name {
                "local" => _ = grouped.count().stored(Stored::named(name).without_changelog()),
                "windows" => {
                    let windowed = grouped.windowed_by(TimeWindows::of(ms(60_000)).grace(ms(grace_ms)));
                    windowed.emit_on_close().count().stored(name).to_stream().to("out");
                }
                _ => _ = grouped.count().stored(name),
            }
        }
    })
}

async fn start_and_settle(application: &Application) -> Instance {
    let instance = application.start().await;
    instance.running().await.unwrap();
    sleep(ms(2_000)).await;
    instance
}

async fn rows(instance: &Instance, store: &str) -> Vec<(String, i64)> {
    instance.key_value_store::<String, i64>(store).unwrap().range(.., usize::MAX).await.unwrap()
}

fn restores_and_wipes(instance: &Instance) -> (u64, u64) {
    (instance.metric("restore-total"), instance.metric("state-wipe-total"))
}

/// Deletes all records of a topic's first partition, as its retention would.
async fn empty(cluster: &Cluster, topic: &str) {
    let ends = cluster.admin().offsets([TopicPartition::new(topic, 0)], Position::End).await;
    let ends: BTreeMap<_, _> = ends.unwrap().all().unwrap();
    cluster.admin().delete_records(ends).await.unwrap().all().unwrap();
}

/// Flips a bit in the middle of each file of the tasks whose names end with `suffix`. Opening them does not notice it.
fn damage(application: &Application, suffix: &str) {
    let list = |path| std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path());
    let tasks = list(application.directory.path().join("app/0"));
    for task in tasks.filter(|task| task.to_str().unwrap().ends_with(suffix)) {
        for table in list(task.join("tree/tables")) {
            let mut bytes = std::fs::read(&table).unwrap();
            let middle = bytes.len() / 2;
            bytes[middle] ^= u8::from(middle > 5_000);
            std::fs::write(table, bytes).unwrap();
        }
    }
}

#[test]
fn a_change_to_one_store_leaves_the_others_alone() {
    simulate(1, async |cluster| {
        send_keys(&cluster, 0..10).await;
        let mut application = Application::new(&cluster, counting()).with(EXACTLY_ONCE);
        let releases: [(&[&str], u64, (u64, u64)); 6] = [
            (&["counts", "local", "windows"], 0, (0, 0)),
            (&["added", "counts", "local", "windows"], 0, (0, 0)),
            (&["windows", "local", "counts", "added"], 0, (0, 0)),
            (&["windows", "local", "counts"], 5_000, (10, 1)),
            (&["local", "counts"], 0, (0, 0)),
            (&["local", "added", "counts"], 0, (0, 0)),
        ];

        for (names, grace_ms, expected) in releases {
            application.topology = counting_in(names, grace_ms);
            let instance = start_and_settle(&application).await;
            for name in names.iter().filter(|name| **name != "windows") {
                let expected = if *name == "added" { 0 } else { 10 };
                assert_eq!(rows(&instance, name).await.len(), expected, "{name} of {names:?}");
            }
            assert_eq!(restores_and_wipes(&instance), expected, "{names:?}");
            instance.close().await.unwrap();
        }
    });
}

#[test]
fn a_changelog_that_no_longer_fits_costs_only_its_store() {
    simulate(2, async |cluster| {
        send_keys(&cluster, 0..20).await;
        let application = Application::new(&cluster, counting_in(&["lost", "counts", "local"], 0))
            .with(EXACTLY_ONCE)
            .with("topic.cleanup.policy=compact,delete");
        start_and_settle(&application).await.close().await.unwrap();

        let missed = Record::to("app-lost-changelog").partition(0).key("missed").value(1_i64);
        Producer::connect(&cluster).await.unwrap().send(missed).await.unwrap();
        empty(&cluster, "app-lost-changelog").await;
        send_keys(&cluster, 0..20).await;
        let instance = start_and_settle(&application).await;
        assert_eq!(restores_and_wipes(&instance), (0, 1));
        let lost = rows(&instance, "lost").await;
        assert!(lost.is_sorted(), "the order does not depend on which task has replaced its store");
        assert!(lost.iter().all(|(key, count)| *count == 1 + i64::from(partition_of(key.as_bytes(), 2))));
        instance.close().await.unwrap();

        cluster.admin().delete_topics(["app-lost-changelog"]).await.unwrap().all().unwrap();
        let instance = start_and_settle(&application).await;
        assert_eq!(restores_and_wipes(&instance), (0, 2));
        assert_eq!(rows(&instance, "lost").await, []);
        assert_eq!(rows(&instance, "local").await.iter().map(|(_, count)| count).sum::<i64>(), 40);
    });
}

#[test]
fn an_open_window_survives_a_restart_after_retention_has_emptied_its_changelog() {
    simulate(1, async |cluster| {
        let application = Application::new(&cluster, counting_in(&["windows"], 0)).with(EXACTLY_ONCE);
        send(&cluster, "in", [("k", "x"); 50]).await;
        start_and_settle(&application).await.close().await.unwrap();
        empty(&cluster, "app-windows-changelog").await;

        sleep(ms(60_000)).await;
        send(&cluster, "in", [("k", "x")]).await;
        let _instance = start_and_settle(&application).await;
        let output = read(&cluster, "out").await;
        assert_eq!(Vec::from_iter(output.iter().map(|record| record.decode::<i64>().unwrap())), [50]);
    });
}

#[test]
fn a_changed_window_size_stops_even_an_instance_without_local_state() {
    simulate(1, async |cluster| {
        for size_ms in [60_000, 60_000, 30_000, 60_000] {
            let counting = topology(|b| {
                let grouped = b.stream::<String, String>("in").group_by_key();
                _ = grouped.windowed_by(TimeWindows::of(ms(size_ms))).count().stored("windows");
            });
            send(&cluster, "in", [("k", "x")]).await;
            let application = Application::new(&cluster, counting);
            if size_ms == 60_000 {
                start_and_settle(&application).await.close().await.unwrap();
            } else {
                let error = application.start().await.stopped().await.unwrap_err().to_string();
                assert!(
                    error.contains("windows: its windows have changed from 60000 ms to 30000 ms"),
                    "{error}"
                );
            }
        }
    });
}

#[test]
fn a_changelog_that_would_lose_rows_stops_the_instance() {
    simulate(1, async |cluster| {
        let changelog =
            NewTopic::new("app-counts-changelog").partitions(1).config("cleanup.policy", "delete");
        cluster
            .admin()
            .create_topics([NewTopic::new("one").partitions(1), changelog])
            .await
            .unwrap()
            .all()
            .unwrap();
        let counting =
            topology(|b| _ = b.stream::<String, String>("one").group_by_key().count().stored("counts"));
        let error = Application::new(&cluster, counting).start().await.stopped().await.unwrap_err();
        assert!(error.to_string().contains("set cleanup.policy=compact"), "{error}");
    });
}

#[test]
fn the_retention_of_a_changelog_grows_with_its_store_and_never_shrinks() {
    simulate(1, async |cluster| {
        for (grace_days, expected_days) in [(0, 1), (7, 8), (2, 8)] {
            let application = Application::new(&cluster, counting_in(&["windows"], grace_days * DAY_MS));
            start_and_settle(&application).await.close().await.unwrap();
            let topic = ConfigResource::new(ConfigKind::Topic, "app-windows-changelog");
            let configs = cluster.admin().describe_config_keys(vec![topic], &["retention.ms"]).await;
            let expected = (expected_days * DAY_MS + 60_000).to_string();
            assert_eq!(configs.unwrap().one().unwrap()["retention.ms"].value, Some(expected));
        }
    });
}

#[test]
#[ignore = "slow"]
fn stale_queries_are_answered_throughout_an_outage() {
    for properties in
        ["commit.interval.ms=100", EXACTLY_ONCE, "commit.interval.ms=100 group.protocol=streams"]
    {
        simulate(2, async |cluster| {
            let application = Application::new(&cluster, counting())
                .with("num.stream.threads=3 task.timeout.ms=30000")
                .with(properties);
            send_keys(&cluster, 0..10).await;
            let instance = application.start().await;
            sleep(ms(30_000)).await;
            let counts = instance.key_value_store::<String, i64>("counts").unwrap();
            let stale = counts.clone().including_stale();

            cluster.kill(1);
            for _ in 0..100 {
                sleep(ms(1_900)).await;
                assert_eq!(timeout(ms(100), stale.get("k0")).await.unwrap().unwrap(), Some(1));
                assert_eq!(timeout(ms(100), stale.range(.., 99)).await.unwrap().unwrap().len(), 10);
            }
            assert!(matches!(counts.get("k0").await, Err(QueryError::Restoring(_))));

            cluster.restart(1).await;
            send_keys(&cluster, 0..10).await;
            until("the counts", async || counts.get("k0").await.is_ok_and(|count| count == Some(2))).await;
            assert_eq!(restores_and_wipes(&instance), (0, 0));
        });
    }
}

#[test]
fn a_damaged_global_store_is_replaced_while_the_tasks_wait() {
    simulate(2, async |cluster| {
        create_topics(&cluster, &[("names", 1), ("other", 1)]).await;
        let topology = topology(|b| {
            b.global_table::<String, String>("other").stored(Stored::named("other").in_memory());
            let names = b.global_table::<String, String>("names").stored("names");
            let input = b.stream::<String, String>("in");
            input.join_global(&names, |key, _| Some(key.clone()), |_, name| name.clone()).to("out");
        });
        let application =
            Application::new(&cluster, topology).with(EXACTLY_ONCE).with("num.stream.threads=2");
        send(&cluster, "names", (0..300).map(|number| (format!("k{number}"), "x".repeat(100)))).await;
        start_and_settle(&application).await.close().await.unwrap();

        damage(&application, "_-1");
        let instance = start_and_settle(&application).await;
        sleep(ms(10_000)).await;
        assert_eq!(instance.metric("state-wipe-total"), 0);
        // The worker that has the other partition never reads the damaged block.
        let keys = (0..300).map(|number| format!("k{number}"));
        let keys = Vec::from_iter(keys.filter(|key| partition_of(key.as_bytes(), 2) == 0));
        send(&cluster, "in", keys.iter().map(|key| (key, "x"))).await;
        sleep(ms(10_000)).await;
        assert_eq!((instance.state(), instance.metric("state-wipe-total")), (State::Running, 1));
        assert_eq!(read(&cluster, "out").await.len(), keys.len());
        assert!(instance.metric("failed-commit-total") <= 2);
    });
}

#[test]
fn damage_that_only_a_query_finds_is_repaired() {
    let global = topology(|b| _ = b.global_table::<String, String>("in").stored("rows"));
    let partitioned = topology(|b| _ = b.table::<String, String>("in").stored("rows"));
    for (topology, task) in [(global, "_-1"), (partitioned, "_0")] {
        simulate(1, async |cluster| {
            let application = Application::new(&cluster, topology);
            send(&cluster, "in", (0..300).map(|number| (format!("k{number}"), "x".repeat(100)))).await;
            start_and_settle(&application).await.close().await.unwrap();

            damage(&application, task);
            let instance = start_and_settle(&application).await;
            let rows = instance.key_value_store::<String, String>("rows").unwrap();
            assert!(matches!(rows.range(.., 999).await, Err(QueryError::Failed(_))));
            sleep(ms(5_000)).await;
            assert_eq!(rows.range(.., 999).await.unwrap().len(), 300);
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_long_restore_keeps_the_last_update_of_each_key_and_survives_a_crash() {
    simulate(1, async |cluster| {
        let changelog = NewTopic::new("app-rows-changelog").partitions(1).config("cleanup.policy", "compact");
        cluster.admin().create_topics([changelog]).await.unwrap().all().unwrap();
        let row = |number: u32| (format!("k{}", number % 5_000), format!("{number:0500}"));
        send(&cluster, "app-rows-changelog", (0..12_000).map(row)).await;
        let expected = Vec::from_iter(BTreeMap::from_iter((0..12_000).map(row)));
        let topology = topology(|b| _ = b.table::<String, String>("in").stored("rows"));
        let application = Application::new(&cluster, topology).with("klamm.memory.bytes=16777216");

        for restored_count in [12_000, 0] {
            let instance = start_and_settle(&application).await;
            let rows = instance.key_value_store::<String, String>("rows").unwrap();
            assert!(rows.range(.., usize::MAX).await.unwrap() == expected);
            assert_eq!(restores_and_wipes(&instance), (restored_count, 0));
            drop(instance);
            sleep(ms(10)).await;
        }
    });
}

/// Needs real threads, because a closure cannot block in a simulation.
#[tokio::test]
async fn a_blocked_worker_does_not_delay_the_keys_of_another() {
    let cluster = Cluster::start().await;
    create_topics(&cluster, &[("in", 2)]).await;
    let barrier = Arc::new(Barrier::new(2));
    let in_closure = barrier.clone();
    let topology = topology(|b| {
        let input = b.stream::<String, String>("in").peek(move |key, _| {
            if key == "block" {
                in_closure.wait();
                in_closure.wait();
            }
        });
        input.group_by_key().count().stored("counts");
    });

    let application =
        Application::new(&cluster, topology).with("num.stream.threads=2 heartbeat.interval.ms=100");
    let streams = application.builder((&cluster).into()).start().await.unwrap();
    let counts = streams.key_value_store::<String, i64>("counts").unwrap();
    until("a task on each worker", async || {
        let tasks = streams.task_metrics().await.unwrap();
        streams.state() == State::Running && matches!(&tasks[..], [one, other] if one.worker != other.worker)
    })
    .await;

    // A key is also found if its producer has used another partitioner.
    let misplaced = Record::to("in").key("odd").value("x").partition(1 - partition_of(b"odd", 2));
    Producer::connect(&cluster).await.unwrap().send(misplaced).await.unwrap();
    send_keys(&cluster, 0..10).await;
    until("the counts", async || counts.range(.., 99).await.is_ok_and(|rows| rows.len() == 11)).await;
    assert_eq!(counts.get("odd").await.unwrap(), Some(1));

    send(&cluster, "in", [("block", "x")]).await;
    let entered = barrier.clone();
    tokio::task::spawn_blocking(move || entered.wait()).await.unwrap();
    let mut keys = (0..10).map(|number| format!("k{number}"));
    let key = keys.find(|key| partition_of(key.as_bytes(), 2) != partition_of(b"block", 2)).unwrap();
    let count = timeout(ms(20_000), counts.get(key)).await;
    barrier.wait();
    assert_eq!(count.unwrap().unwrap(), Some(1));
    streams.close().await.unwrap();
}
