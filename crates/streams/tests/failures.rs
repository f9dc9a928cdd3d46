//! Tests particular sequences of crashes, outages and changes to topics.

use klamm_client::admin::NewPartitions;
use klamm_client::{Producer, Record, partition_of};
use klamm_streams::{Error, State, Stored, TimeWindows, Windowed};
use klamm_testing::Cluster;

use crate::support::*;

#[test]
fn at_least_once_does_not_expire_the_windows_that_it_processes_again() {
    simulate(1, async |cluster| {
        let topology = topology(|b| {
            let windowed =
                b.stream::<String, String>("in").group_by_key().windowed_by(TimeWindows::of(ms(10_000)));
            windowed.emit_on_close().count().stored(Stored::named("w").without_cache()).to_stream().to("out");
        });
        let application = Application::new(&cluster, topology);
        let instance = application.start().await;
        sleep(ms(2_000)).await;
        let start = cluster.runtime().wall().0 / 10_000 * 10_000;
        let producer = Producer::connect(&cluster).await.unwrap();
        for after_ms in [1, 2, 3, 10_001, 10_002, 10_003, 50_000] {
            producer.send(Record::to("in").key("k").value("x").timestamp(start + after_ms)).await.unwrap();
        }
        sleep(ms(2_000)).await;
        drop(instance);
        sleep(ms(10)).await;

        let _instance = application.start().await;
        until("the repeated results", async || read(&cluster, "out").await.len() == 4).await;
        let counts =
            Vec::from_iter(read(&cluster, "out").await.iter().map(|record| record.decode::<i64>().unwrap()));
        assert_eq!(counts, [3, 3, 6, 6]);
    });
}

#[test]
fn a_repartition_topic_hashes_whole_keys_and_refuses_partitioners_that_ignore_them() {
    simulate(5, async |cluster| {
        let topology = topology(|b| {
            let grouped = b
                .stream::<String, String>("in")
                .group_by(|key, _| Windowed::<String>::new("all", key.len() as i64));
            grouped.count().stored("c");
        });
        for property in ["partitioner.class=roundrobin", "producer.partitioner.ignore.keys=true"] {
            let error =
                Application::new(&cluster, topology.clone()).with(property).try_start().await.err().unwrap();
            assert!(error.to_string().contains("must be partitioned by key"), "{error}");
        }
        send(&cluster, "in", (1..20).map(|size| ("k".repeat(size), "x"))).await;
        let application = Application::new(&cluster, topology).with(EXACTLY_ONCE);
        let _instance = application.start().await;
        until("the counts", async || read(&cluster, "app-c-changelog").await.len() == 19).await;
        for record in read(&cluster, "app-c-changelog").await {
            assert_eq!(record.get().partition(), partition_of(record.get().key().unwrap(), 5));
        }
    });
}

#[test]
fn a_changelog_that_is_deleted_stops_the_instance() {
    for is_recreated in [false, true] {
        // This broker creates topics automatically.
        Cluster::builder().simulate(1, async |cluster| {
            create_topics(&cluster, &[("in", 1)]).await;
            let application = Application::new(&cluster, counting()).with(EXACTLY_ONCE);
            let instance = application.start().await;
            send_keys(&cluster, 0..1).await;
            await_count(&instance, "k0", 1).await;
            cluster.admin().delete_topics(["app-counts-changelog"]).await.unwrap().all().unwrap();
            let _second = if is_recreated { Some(application.start().await) } else { None };
            send_keys(&cluster, 0..u32::from(!is_recreated)).await;
            let error = timeout(ms(600_000), instance.stopped()).await.unwrap().unwrap_err();
            assert!(
                matches!(&error, Error::InternalTopicDeleted(topic) if topic == "app-counts-changelog"),
                "{error}"
            );
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_task_that_loses_one_of_its_partitions_goes_on_with_the_others() {
    simulate(2, async |cluster| {
        create_topics(&cluster, &[("other", 2)]).await;
        let topology = topology(|b| _ = b.stream::<String, String>(["in", "other"]).to("out"));
        let application =
            Application::new(&cluster, topology).with(EXACTLY_ONCE).with("metadata.max.age.ms=1000");
        let instance = application.start().await;
        for round in 0..40 {
            if round == 10 {
                cluster.admin().delete_topics(["other"]).await.unwrap().all().unwrap();
                create_topics(&cluster, &[("other", 1)]).await;
            }
            send_keys(&cluster, round * 10..round * 10 + 10).await;
            sleep(ms(200)).await;
        }
        sleep(ms(100_000)).await;
        assert_eq!((instance.state(), read(&cluster, "out").await.len()), (State::Running, 400));
    });
}

#[test]
fn failures_that_are_far_apart_do_not_add_up_to_a_timeout() {
    simulate(1, async |cluster| {
        let application = Application::new(&cluster, counting())
            .with(EXACTLY_ONCE)
            .with("session.timeout.ms=6000 task.timeout.ms=10000");
        let instance = application.start().await;
        for _ in 0..2 {
            sleep(ms(30_000)).await;
            instance.freeze(ms(8_000));
        }
        sleep(ms(30_000)).await;
        assert_eq!((instance.state(), instance.metric("failed-commit-total")), (State::Running, 2));
    });
}

#[test]
fn a_static_member_that_restarts_reads_the_partitions_that_were_added_meanwhile() {
    simulate(2, async |cluster| {
        let copying = topology(|b| _ = b.stream::<String, String>("in").to("out"));
        let application = Application::new(&cluster, copying).with("group.instance.id=one");
        let instance = application.start().await;
        instance.running().await.unwrap();
        instance.close().await.unwrap();
        let grown = NewPartitions { topic: "in".to_owned(), count: 4, replicas: Vec::new() };
        cluster.admin().create_partitions([grown]).await.unwrap().all().unwrap();
        send_keys(&cluster, 0..100).await;
        let _instance = application.start().await;
        sleep(ms(10_000)).await;
        assert_eq!(read(&cluster, "out").await.len(), 100);
    });
}

#[test]
fn an_instance_that_closes_during_its_first_join_leaves_the_group() {
    simulate(2, async |cluster| {
        let application = Application::new(&cluster, counting()).with("heartbeat.interval.ms=10000");
        let first = application.start().await;
        first.running().await.unwrap();
        let second = application.start().await;
        sleep(ms(1_000)).await;
        second.close().await.unwrap();
        sleep(ms(12_000)).await;
        let group = cluster.admin().describe_groups(["app"]).await.unwrap().one().unwrap();
        assert_eq!((group.members.len(), first.state()), (1, State::Running));
    });
}

#[test]
fn queries_are_answered_while_a_commit_waits_for_the_broker() {
    simulate(1, async |cluster| {
        let application = Application::new(&cluster, counting()).with("commit.interval.ms=5000");
        let instance = application.start().await;
        sleep(ms(1_000)).await;
        send_keys(&cluster, 0..1).await;
        await_count(&instance, "k0", 1).await;
        cluster.kill(1);
        sleep(ms(10_000)).await;
        let counts = instance.key_value_store::<String, i64>("counts").unwrap();
        assert_eq!(timeout(ms(100), counts.get("k0")).await.unwrap().unwrap(), Some(1));
    });
}

#[test]
fn records_for_a_missing_topic_are_skipped_without_a_wait_for_each() {
    simulate(1, async |cluster| {
        let routing =
            topology(|b| _ = b.stream::<String, String>("in").to_dynamic(|record, _| record.value.clone()));
        send(&cluster, "in", (0..200).map(|number| ("k", ["missing", "out"][number % 2]))).await;
        let application = Application::new(&cluster, routing)
            .with(EXACTLY_ONCE)
            .with("production.exception.handler=continue");
        let instance = application.start().await;
        sleep(ms(8_000)).await;
        assert_eq!((read(&cluster, "out").await.len(), instance.metric("dropped-records-total")), (100, 100));
    });
}

/// Needs real time, because a closure takes none in a simulation.
#[tokio::test]
#[ignore = "slow"]
async fn a_worker_with_slow_records_keeps_polling() {
    let cluster = Cluster::start().await;
    create_topics(&cluster, &[("in", 1)]).await;
    send_keys(&cluster, 0..150).await;
    let slow = topology(|b| _ = b.stream::<String, String>("in").foreach(|_, _| std::thread::sleep(ms(30))));
    let application = Application::new(&cluster, slow).with("max.poll.interval.ms=3000");
    let streams = application.builder((&cluster).into()).start().await.unwrap();
    until("the records", async || streams.metrics()["process-total"] >= 150).await;
    sleep(ms(200)).await;
    assert_eq!((streams.metrics()["process-total"], streams.metrics()["failed-commit-total"]), (150, 0));
    streams.close().await.unwrap();
}
