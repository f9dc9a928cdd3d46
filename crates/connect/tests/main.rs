//! Runs several workers against three brokers in virtual time, with a simulated webhook.
//!
//! `cargo xtask test --seeds N` sets the number of runs of the test with faults.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use klamm_client::runtime::{BoxFuture, MonoMs, Runtime, SocketBuffers, Stream, WallMs};
use klamm_client::{NewTopic, Producer, Record};
use klamm_connect::{Api, Loggers, Worker, WorkerSettings};
use klamm_testing::Cluster;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, DuplexStream};
use tokio::time::{Instant, sleep};

const PARTITIONS: u32 = 4;

/// Receives numbers.
#[derive(Clone, Default)]
struct Webhook(Arc<Mutex<Received>>);

#[derive(Default)]
struct Received {
    is_down: bool,
    numbers: Vec<u32>,
}

/// The simulation's runtime, except that every connection leads to the webhook.
struct WebhookRuntime {
    simulated: Arc<dyn Runtime>,
    webhook: Webhook,
}

impl Runtime for WebhookRuntime {
    fn mono(&self) -> MonoMs {
        self.simulated.mono()
    }

    fn wall(&self) -> WallMs {
        self.simulated.wall()
    }

    fn random(&self) -> u128 {
        self.simulated.random()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.simulated.spawn(task);
    }

    fn sleep_until(&self, at: MonoMs) -> BoxFuture<'static, ()> {
        self.simulated.sleep_until(at)
    }

    fn connect(&self, _: &str, _: u16, _: SocketBuffers) -> BoxFuture<'_, std::io::Result<Box<dyn Stream>>> {
        let (client, server) = tokio::io::duplex(4_096);
        let serving = self.webhook.clone().serve(server);
        self.spawn(Box::pin(async { _ = serving.await }));
        Box::pin(async { Ok(Box::new(client) as Box<dyn Stream>) })
    }
}

impl Webhook {
    fn runtime(&self, cluster: &Cluster) -> Arc<dyn Runtime> {
        Arc::new(WebhookRuntime { simulated: cluster.runtime(), webhook: self.clone() })
    }

    async fn serve(self, stream: DuplexStream) -> Option<()> {
        let mut stream = BufReader::new(stream);
        loop {
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                stream.read_line(&mut head).await.ok().filter(|length| *length > 0)?;
            }
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap();
            let mut body = vec![0; length.parse().unwrap()];
            stream.read_exact(&mut body).await.ok()?;
            if self.0.lock().unwrap().is_down {
                return None;
            }
            self.0.lock().unwrap().numbers.push(serde_json::from_slice(&body).unwrap());
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.ok()?;
        }
    }

    fn set_down(&self, is_down: bool) {
        self.0.lock().unwrap().is_down = is_down;
    }

    /// Returns each number once, in the order of first arrival.
    fn first_arrivals(&self) -> Vec<u32> {
        let mut seen = BTreeSet::new();
        self.0.lock().unwrap().numbers.iter().copied().filter(|number| seen.insert(*number)).collect()
    }
}

async fn start_worker(cluster: &Cluster, webhook: &Webhook, port: u16) -> (Worker, Api) {
    let config = [("rest.port", port), ("offset.storage.partitions", 6)]
        .map(|(key, value)| (key.to_owned(), value.to_string()));
    let settings = WorkerSettings::from_config(&config.into(), &webhook.runtime(cluster)).unwrap();
    for _ in 0..60 {
        match Worker::start(settings.clone(), cluster.into(), webhook.runtime(cluster)).await {
            Ok(worker) => {
                let api = Api::new(&worker, Loggers::new(&Default::default(), Box::new(drop)));
                return (worker, api);
            }
            Err(error) => println!("cannot start a worker yet: {error}"),
        }
        sleep(Duration::from_secs(1)).await;
    }
    panic!("the worker does not start");
}

async fn create(api: &Api, tasks: u32) -> u16 {
    let config = json!({ "connector.class": "http-sink", "topics": "numbers", "http.url": "http://hook/", "tasks.max": tasks });
    api.call("POST", "/connectors", json!({ "name": "hook", "config": config }).to_string().as_bytes())
        .await
        .0
}

async fn producer(cluster: &Cluster) -> Producer {
    let topic = NewTopic::new("numbers").partitions(PARTITIONS as i32);
    cluster.admin().create_topics([topic]).await.unwrap().all().unwrap();
    Producer::connect(cluster).await.unwrap()
}

async fn send(producer: &Producer, number: u32) {
    producer
        .send(Record::to("numbers").partition((number % PARTITIONS) as i32).value(number.to_string()))
        .await
        .unwrap();
}

async fn tasks(api: &Api) -> Vec<Value> {
    api.call("GET", "/connectors/hook/status", b"").await.1["tasks"].as_array().cloned().unwrap_or_default()
}

async fn wait_until(what: &str, check: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(300);
    while !check().await {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        sleep(Duration::from_secs(1)).await;
    }
}

#[test]
fn only_one_of_several_concurrent_creations_succeeds() {
    Cluster::builder().brokers(3).simulate(1, async |cluster| {
        let webhook = Webhook::default();
        let workers = join_all((1..=3).map(|port| start_worker(&cluster, &webhook, port))).await;
        let statuses = join_all(workers.iter().map(|(_, api)| create(api, 1))).await;
        assert_eq!(statuses.iter().filter(|status| **status == 409).count(), 2, "{statuses:?}");
        for (_, api) in &workers {
            assert_eq!(api.call("GET", "/connectors", b"").await.1, json!(["hook"]));
        }
    });
}

#[test]
#[ignore = "slow"]
fn a_target_that_is_down_for_an_hour_only_delays() {
    Cluster::builder().simulate(1, async |cluster| {
        let webhook = Webhook::default();
        let producer = producer(&cluster).await;
        let (_worker, api) = start_worker(&cluster, &webhook, 1).await;
        webhook.set_down(true);
        assert_eq!(create(&api, 1).await, 201);
        send(&producer, 7).await;
        sleep(Duration::from_secs(3_600)).await;
        let task = &tasks(&api).await[0];
        assert!(
            task["state"] == "RUNNING" && task["trace"].as_str().unwrap().contains("cannot reach"),
            "{task}"
        );
        webhook.set_down(false);
        wait_until("the error is cleared", async || tasks(&api).await[0]["trace"].is_null()).await;
        assert_eq!(webhook.0.lock().unwrap().numbers, [7]);
    });
}

#[test]
fn every_record_arrives_in_order_despite_faults() {
    for seed in klamm_long_runs::seeds(0..1) {
        Cluster::builder().brokers(3).simulate(seed, run_with_faults);
    }
}

async fn run_with_faults(cluster: Cluster) {
    const RECORDS: u32 = 24;
    let random = |bound: u32| (cluster.runtime().random() % u128::from(bound)) as u32;
    let webhook = Webhook::default();
    let producer = producer(&cluster).await;
    let mut workers = join_all((1..=3).map(|port| start_worker(&cluster, &webhook, port))).await;
    assert_eq!(create(&workers[0].1, PARTITIONS).await, 201);

    for number in 0..RECORDS {
        send(&producer, number).await;
        sleep(Duration::from_millis(random(3_000).into())).await;
        match random(6) {
            0 => cluster.cut_connections(),
            1 => {
                let broker = 1 + random(3) as i32;
                cluster.cut_power(broker);
                cluster.restart(broker).await;
            }
            2 => {
                workers.remove(0).0.stop().await;
                workers.push(start_worker(&cluster, &webhook, 4 + number as u16).await);
            }
            3 => webhook.set_down(random(2) == 0),
            _ => {}
        }
    }

    webhook.set_down(false);
    wait_until("all records have arrived", async || webhook.first_arrivals().len() == RECORDS as usize).await;
    for partition in 0..PARTITIONS {
        assert!(
            webhook.first_arrivals().iter().filter(|number| *number % PARTITIONS == partition).is_sorted()
        );
    }

    let is_healthy = |task: &Value| task["state"] == "RUNNING" && task["trace"].is_null();
    wait_until("all tasks are healthy", async || {
        tasks(&workers[0].1).await.iter().filter(|task| is_healthy(task)).count() == PARTITIONS as usize
    })
    .await;
}
