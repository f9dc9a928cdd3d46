//! Tests standby and warm-up tasks, global stores, and what instances report about themselves and each other.

use std::sync::{Arc, Mutex};

use klamm_client::admin::NewPartitions;
use klamm_client::{Bootstrap, Record as ClientRecord, TransactionalProducer};
use klamm_streams::*;
use klamm_testing::Cluster;

use crate::support::*;

const QUICK: &str = "heartbeat.interval.ms=500 session.timeout.ms=6000 processing.guarantee=exactly_once_v2";

async fn count_of(instance: &Instance, status: TaskStatus) -> usize {
    instance.task_metrics().await.unwrap().iter().filter(|task| task.status == status).count()
}

/// Records the size of each restore of an active task when it begins.
fn with_restores(application: Application) -> (Application, Arc<Mutex<Vec<u64>>>) {
    let totals = Arc::<Mutex<Vec<u64>>>::default();
    let recorded = totals.clone();
    let listener = move |progress: &RestoreProgress<'_>| {
        recorded.lock().unwrap().extend((progress.restored == 0).then_some(progress.total))
    };
    (application.on_restore(listener), totals)
}

#[test]
#[ignore = "slow"]
fn a_new_instance_gets_a_task_only_after_it_has_warmed_up() {
    simulate(6, async |cluster| {
        let application = || {
            Application::new(&cluster, counting())
                .with(QUICK)
                .with("acceptable.recovery.lag=20 max.warmup.replicas=1")
        };
        send_keys(&cluster, 0..1_200).await;
        let first = application();
        let first = first.start().await;
        await_count(&first, "k1199", 1).await;

        let (second, restores) = with_restores(application());
        let second = second.start().await;
        let mut has_warmed_up = false;
        for _ in 0..600 {
            let warm_up_count = count_of(&second, TaskStatus::WarmingUp).await;
            assert!(warm_up_count <= 1);
            has_warmed_up |= warm_up_count == 1;
            sleep(ms(100)).await;
        }
        assert!(has_warmed_up);
        for instance in [&first, &second] {
            assert_eq!(
                (count_of(instance, TaskStatus::Running).await, instance.task_metrics().await.unwrap().len()),
                (3, 3)
            );
        }
        assert_eq!(*restores.lock().unwrap(), [0_u64; 0]);
    });
}

#[test]
#[ignore = "slow"]
fn a_standby_answers_stale_queries_and_takes_over_without_a_restore() {
    for (protocol, optimization) in
        [("classic", "none"), ("classic", "all"), ("streams", "none"), ("streams", "all")]
    {
        let cluster = Cluster::builder().set("group.streams.num.standby.replicas", 1);
        cluster.simulate(1, async |cluster| {
            create_topics(&cluster, &[("in", 4)]).await;
            let builder = StreamsBuilder::new();
            builder.table::<String, String>("in").stored("rows");
            let topology =
                builder.build_with(&Properties::new().set("topology.optimization", optimization)).unwrap();
            let application = |port: u16| {
                let properties = format!(
                    "group.protocol={protocol} num.standby.replicas=1 application.server=host:{port}"
                );
                with_restores(Application::new(&cluster, topology.clone()).with(QUICK).with(&properties))
            };

            let applications = [application(1), application(2)];
            let first = applications[0].0.start().await;
            let second = applications[1].0.start().await;
            sleep(ms(30_000)).await;
            send_keys(&cluster, 0..40).await;
            sleep(ms(15_000)).await;

            let rows = first.key_value_store::<String, String>("rows").unwrap();
            let key = (0..40)
                .map(|number| format!("k{number}"))
                .find(|key| rows.locate(key).unwrap().active.unwrap().port == 2)
                .unwrap();
            assert_eq!(rows.locate(&key).unwrap().standbys, [Endpoint { host: "host".to_owned(), port: 1 }]);
            assert!(rows.get(&key).await.unwrap_err().to_string().ends_with("which is on host:2"));
            assert_eq!(rows.clone().including_stale().range(.., 100).await.unwrap().len(), 40);

            drop(second);
            until("the takeover", async || count_of(&first, TaskStatus::Running).await == 4).await;
            assert_eq!(rows.range(.., 100).await.unwrap().len(), 40);
            assert_eq!(*applications[0].1.lock().unwrap(), [0_u64; 0], "{protocol} {optimization}");
            assert!(
                rows.locations()
                    .iter()
                    .all(|location| location.active.as_ref().is_some_and(|endpoint| endpoint.port == 1))
            );
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_global_table_is_read_before_any_record_and_keeps_its_state() {
    simulate(2, async |cluster| {
        let topology = topology(|b| {
            let names = b.global_table::<String, String>("names").stored("names");
            b.stream::<String, String>("in")
                .left_join_global(&names, |key, _| Some(key.clone()), |_, name| name.cloned())
                .to("out");
        });
        let application =
            Application::new(&cluster, topology).with(QUICK).with("num.stream.threads=2 max.poll.records=10");
        let (application, restores) = with_restores(application);
        assert!(
            matches!(application.try_start().await.err(), Some(Error::MissingTopics(topics)) if topics == ["names"])
        );

        create_topics(&cluster, &[("names", 1)]).await;
        let send_names = async |numbers: std::ops::Range<u32>| {
            send(&cluster, "names", numbers.map(|number| (format!("k{number}"), "name"))).await
        };
        send_keys(&cluster, 0..500).await;
        send_names(0..500).await;
        let instance = application.start().await;
        until("the output", async || read(&cluster, "out").await.len() == 500).await;
        assert!(read(&cluster, "out").await.iter().all(|record| record.get().value() == Some(b"name")));
        instance.close().await.unwrap();

        send_names(500..503).await;
        let instance = application.start().await;
        instance.running().await.unwrap();
        assert_eq!(*restores.lock().unwrap(), [500, 3]);
        let grown = NewPartitions { topic: "names".to_owned(), count: 3, replicas: Vec::new() };
        cluster.admin().create_partitions([grown]).await.unwrap().all().unwrap();
        send_names(503..520).await;
        let names = instance.key_value_store::<String, String>("names").unwrap();
        until("the new partitions", async || names.range(.., 1_000).await.unwrap().len() == 520).await;
        instance.close().await.unwrap();

        cluster.admin().delete_topics(["names"]).await.unwrap().all().unwrap();
        create_topics(&cluster, &[("names", 3)]).await;
        let instance = application.start().await;
        instance.running().await.unwrap();
        assert_eq!(
            instance.key_value_store::<String, String>("names").unwrap().get("k1").await.unwrap(),
            None
        );
    });
}

#[test]
fn a_global_table_ignores_an_open_transaction_and_reports_a_recreated_topic() {
    simulate(1, async |cluster| {
        let mut producer = TransactionalProducer::connect(&cluster, "writer").await.unwrap();
        let transaction = producer.begin().await.unwrap();
        send_keys(&cluster, 0..3).await;
        transaction.enqueue(ClientRecord::to("in").key("open").value("x")).await.unwrap().await.unwrap();
        let topology = topology(|b| _ = b.global_table::<String, String>("in").stored("rows"));
        let application = Application::new(&cluster, topology);
        let instance = application.start().await;
        timeout(ms(5_000), instance.running()).await.unwrap().unwrap();
        let rows = instance.key_value_store::<String, String>("rows").unwrap();
        assert_eq!(rows.range(.., 10).await.unwrap().len(), 3);
        transaction.abort().await.unwrap();

        cluster.admin().delete_topics(["in"]).await.unwrap().all().unwrap();
        create_topics(&cluster, &[("in", 1)]).await;
        let error = instance.stopped().await.unwrap_err().to_string();
        assert!(error.contains("was deleted and created again; restart the instance"), "{error}");
    });
}

#[test]
fn tasks_and_stores_have_metrics_and_a_restore_reports_its_progress() {
    simulate(1, async |cluster| {
        let application = Application::new(&cluster, counting()).with(QUICK);
        send_keys(&cluster, 0..30).await;
        let instance = application.start().await;
        await_count(&instance, "k29", 1).await;
        let [task] = &instance.task_metrics().await.unwrap()[..] else { panic!("there is one task") };
        assert_eq!((task.status, task.processed_total, task.lag), (TaskStatus::Running, 30, Some(0)));
        let store = &task.stores[0];
        assert_eq!(
            (&*store.name, store.read_total, store.write_total, store.changelog_offset),
            ("counts", 30, 30, 30)
        );
        instance.close().await.unwrap();

        let reports = Arc::<Mutex<Vec<(u64, u64)>>>::default();
        let recorded = reports.clone();
        let other = Application::new(&cluster, counting()).with("max.poll.records=10");
        let other = other
            .on_restore(move |progress| recorded.lock().unwrap().push((progress.restored, progress.total)));
        other.start().await.running().await.unwrap();
        assert_eq!(*reports.lock().unwrap(), [0, 10, 20, 30, 31].map(|restored| (restored, 31)));
    });
}

/// The workers read the store on their threads while another thread writes, flushes and compacts it.
#[tokio::test]
#[ignore = "slow"]
async fn workers_on_their_own_threads_share_a_global_store_and_make_calls() {
    let cluster = Cluster::start().await;
    create_topics(&cluster, &[("in", 2), ("names", 2), ("out", 1)]).await;
    let topology = topology(|b| {
        let names = b.global_table::<String, String>("names");
        let joined = b.stream::<String, String>("in").join_global(
            &names,
            |key, _| Some(key.clone()),
            |_, name| name.clone(),
        );
        let call = async |name| {
            sleep(ms(1)).await;
            Ok(name)
        };
        joined.map_values_async(Calls::at_most(16), call).to("out");
    });

    let application =
        Application::new(&cluster, topology).with("num.stream.threads=2 klamm.memory.bytes=33554432");
    let send_names = async || {
        send(&cluster, "names", (0..500).map(|number| (format!("k{number}"), "x".repeat(6_000)))).await
    };

    send_names().await;
    let streams = application.builder(Bootstrap::from(&cluster)).start().await.unwrap();
    streams.running().await.unwrap();
    tokio::join!(send_names(), send_keys(&cluster, 0..500));
    until("the output", async || read(&cluster, "out").await.len() == 500).await;
    streams.close().await.unwrap();
}
