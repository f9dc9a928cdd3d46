//! Starting and closing an instance, its changes of state, and its metrics for Prometheus.

use std::collections::BTreeSet;
use std::sync::{Arc, Barrier, Mutex};

use klamm_streams::testing::TestDriver;
use klamm_streams::{
    BoxError, Context, Error, Processor, QueryError, Record, State, StateChange, Streams, Topology,
};
use klamm_testing::Cluster;
use tokio::time::Instant;

use crate::support::*;

#[test]
fn a_start_waits_for_the_cluster_for_a_limited_time() {
    simulate(1, async |cluster| {
        cluster.kill(1);
        for (properties, wait_s) in
            [("", 60), ("klamm.connect.wait.ms=5000", 5), ("klamm.connect.wait.ms=0", 0)]
        {
            let started = Instant::now();
            let error =
                Application::new(&cluster, counting()).with(properties).try_start().await.err().unwrap();
            assert_eq!(started.elapsed().as_secs(), wait_s);
            assert_eq!(error.to_string().contains("klamm.connect.wait.ms"), wait_s > 0, "{error}");
        }

        let application = Application::new(&cluster, counting());
        let restart = async {
            sleep(ms(20_000)).await;
            cluster.restart(1).await;
        };
        let (instance, ()) = tokio::join!(application.start(), restart);
        send_keys(&cluster, 0..1).await;
        await_count(&instance, "k0", 1).await;
    });
}

#[test]
fn a_shared_instance_is_queried_and_closed_from_other_tasks() {
    simulate(1, async |cluster| {
        let application = Application::new(&cluster, counting());
        let streams = Arc::new(application.builder((&cluster).into()).start().await.unwrap());
        send_keys(&cluster, 0..1).await;
        let query = || {
            let streams = streams.clone();
            tokio::spawn(async move {
                streams.task_metrics().await?;
                streams.key_value_store::<String, i64>("counts")?.get("k0").await
            })
        };
        until("the count", async || matches!(query().await.unwrap(), Ok(Some(1)))).await;

        let shared = streams.clone();
        let other = tokio::spawn(async move { shared.shutdown_on(std::future::pending::<()>()).await });
        streams.shutdown().await.unwrap();
        other.await.unwrap().unwrap();
        assert!(matches!(query().await.unwrap(), Err(QueryError::Stopped)));

        // The state directory is free, although the handle still exists.
        let successor = application.start().await;
        await_count(&successor, "k0", 1).await;
        assert_eq!((successor.metric("restore-total"), successor.metric("process-total")), (0, 0));
    });
}

#[test]
fn the_listener_sees_every_state_in_order_and_the_error_at_the_end() {
    simulate(2, async |cluster| {
        let numbers = topology(|b| _ = b.stream::<String, i64>("in").group_by_key().count());
        let application = Application::new(&cluster, numbers).with("num.stream.threads=2");
        let changes = Arc::<Mutex<Vec<StateChange>>>::default();
        let seen = changes.clone();
        let connector = application.builder((&cluster).into()).on_state_change(move |change| {
            seen.lock().unwrap().push(change.clone());
            // A panic of the listener stops nothing. This one bypasses the simulation's panic hook.
            if change.current == State::Restoring {
                std::panic::resume_unwind(Box::new("a bug"));
            }
        });
        let streams = connector.start().await.unwrap();
        sleep(ms(15_000)).await;
        send_keys(&cluster, 0..1).await;
        streams.stopped().await.unwrap_err();

        let changes = changes.lock().unwrap();
        let states = Vec::from_iter(changes.iter().map(|change| change.current));
        assert!(states.ends_with(&[State::Rebalancing, State::Restoring, State::Running, State::Stopped]));
        assert_eq!(changes[0].previous, None);
        assert!(changes.windows(2).all(|pair| pair[1].previous == Some(pair[0].current)));
        assert!(matches!(changes.last().unwrap().error, Some(Error::Record { .. })));
    });
}

/// A processor that logs its calls, and fails to close if its name is `a`.
struct Logging(&'static str, Arc<Mutex<Vec<String>>>);

impl Processor<String, String> for Logging {
    type Key = String;
    type Value = String;

    fn process(
        &mut self,
        _: Record<String, String>,
        _: &mut Context<'_, '_, String, String>,
    ) -> Result<(), BoxError> {
        Err("no record is welcome".into())
    }

    fn on_task_end(&mut self) -> Result<(), BoxError> {
        self.1.lock().unwrap().push(self.0.to_owned());
        if self.0 == "a" { Err("still in use".into()) } else { Ok(()) }
    }
}

/// Returns a topology of two processors, and a function that returns those that were closed since its last call.
fn closing() -> (Topology, impl Fn() -> Vec<String>) {
    let log = Arc::<Mutex<Vec<String>>>::default();
    let create = |name| {
        let log = log.clone();
        move || Logging(name, log.clone())
    };
    let topology = topology(|b| {
        _ = b.stream::<String, String>("in").process(create("a"), &[]).process(create("b"), &[])
    });
    (topology, move || std::mem::take(&mut *log.lock().unwrap()))
}

#[test]
fn processors_are_closed_when_their_task_moves_closes_or_fails() {
    simulate(2, async |cluster| {
        let (topology, closed) = closing();
        let application = Application::new(&cluster, topology);
        let first = application.start().await;
        first.running().await.unwrap();
        let second = application.start().await;
        sleep(ms(15_000)).await;
        assert_eq!(closed(), ["a", "b"]);

        second.close().await.unwrap();
        assert_eq!(closed(), ["a", "b"]);

        sleep(ms(15_000)).await;
        send_keys(&cluster, 0..1).await;
        first.stopped().await.unwrap_err();
        assert_eq!(closed(), ["a", "b", "a", "b"]);
    });
}

#[test]
fn the_driver_closes_processors_unless_it_crashes() {
    let (topology, closed) = closing();
    let mut driver = TestDriver::new(&topology).unwrap();
    driver.crash().unwrap();
    assert!(closed().is_empty());

    assert!(driver.close().unwrap_err().to_string().ends_with("still in use"));
    assert_eq!(closed(), ["a", "b"]);
}

/// Returns the sum of a family's samples that have `label`.
fn sum(streams: &Streams, family: &str, label: &str) -> f64 {
    let text = streams.prometheus_metrics();
    let prefix = format!("klamm_streams_{family}{{");
    let samples = text.lines().filter(|line| line.starts_with(&prefix) && line.contains(label));
    samples.map(|line| line.rsplit_once(' ').unwrap().1.parse::<f64>().unwrap()).sum()
}

#[test]
fn prometheus_metrics_follow_the_tasks_and_outlast_the_cluster() {
    simulate(2, async |cluster| {
        let application = Application::new(&cluster, counting()).with("num.stream.threads=2");
        let instance = application.start().await;
        // The second worker may join later than the first, and a task that moves starts its counters again.
        sleep(ms(15_000)).await;
        send_keys(&cluster, 0..10).await;
        until("the reports", async || sum(&instance, "task_process_total", "") == 10.0).await;
        assert_eq!(sum(&instance, "state", r#"state="running""#), 1.0);
        assert_eq!(sum(&instance, "task_status", r#"task="0_1",status="running""#), 1.0);

        cluster.kill(1);
        sleep(ms(35_000)).await;
        assert_eq!(sum(&instance, "process_total", r#"application_id="app""#), 10.0);
        assert_eq!(sum(&instance, "store_write_total", r#"store="counts""#), 10.0);

        _ = instance.shutdown().await;
        assert_eq!(sum(&instance, "state", r#"state="stopped""#), 1.0);
        assert_eq!(sum(&instance, "task_status", ""), 0.0);
    });
}

/// This test runs in real time, because only there does a worker have a thread that it can block.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn prometheus_metrics_show_a_worker_that_is_stuck() {
    let cluster = Cluster::builder().set("group.initial.rebalance.delay.ms", 0).start().await;
    create_topics(&cluster, &[("in", 1)]).await;
    let barrier = Arc::new(Barrier::new(2));
    let shared = barrier.clone();
    let blocking = topology(|b| _ = b.stream::<String, String>("in").foreach(move |_, _| _ = shared.wait()));
    let application = Application::new(&cluster, blocking);
    let streams = application.builder((&cluster).into()).start().await.unwrap();
    streams.running().await.unwrap();

    send_keys(&cluster, 0..1).await;
    until("an old report", async || sum(&streams, "worker_report_age_seconds", "") > 2.0).await;
    assert_eq!(sum(&streams, "task_status", r#"status="running""#), 1.0);

    barrier.wait();
    streams.close().await.unwrap();
}

#[test]
fn compatibility_of_prometheus_metrics() {
    simulate(1, async |cluster| {
        let application = Application::new(&cluster, counting());
        let instance = application.start().await;
        send_keys(&cluster, 0..1).await;
        until("the report", async || sum(&instance, "task_process_total", "") == 1.0).await;

        let text = instance.prometheus_metrics();
        println!("{text}");
        let mut entries = BTreeSet::new();
        for line in text.lines() {
            entries.extend(line.strip_prefix("# TYPE ").map(str::to_owned));
            if let Some((family, labels)) = line.split_once('{') {
                let names = labels.split(',').map(|label| label.split_once('=').unwrap().0);
                entries.extend(names.map(|name| format!("{family}{{{name}}}")));
            }
        }
        klamm_compatibility::Snapshot::load("metrics/streams-prometheus").assert_equals(&entries);
    });
}
