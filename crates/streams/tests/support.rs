//! Runs applications against a test cluster, and kills them.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use klamm_client::runtime::{BoxFuture, MonoMs, Runtime, SocketBuffers, Stream, WallMs};
use klamm_client::{Bootstrap, Consumer, Event, NewTopic, OwnedRecord, Position, Producer, Record};
use klamm_streams::{Error, RestoreProgress, Streams, StreamsBuilder, StreamsConnector, Topology};
use klamm_testing::Cluster;
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::AbortHandle;
pub use tokio::time::{sleep, timeout};

pub fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// An application called `app`, with a state directory that outlives its instances.
pub struct Application {
    cluster: Cluster,
    pub topology: Topology,
    pub directory: TempDir,
    properties: Vec<(String, String)>,
    restore_listener: Arc<dyn Fn(&RestoreProgress<'_>) + Send + Sync>,
}

impl Application {
    pub fn new(cluster: &Cluster, topology: Topology) -> Self {
        // The engines flush for real, which is much faster in memory.
        let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        Self {
            cluster: cluster.clone(),
            topology,
            directory,
            properties: Vec::new(),
            restore_listener: Arc::new(|_| {}),
        }
    }

    /// Adds `properties`, which are `key=value` pairs separated by spaces.
    pub fn with(mut self, properties: &str) -> Self {
        let pairs = properties.split(' ').filter_map(|pair| pair.split_once('='));
        self.properties.extend(pairs.map(|(key, value)| (key.to_owned(), value.to_owned())));
        self
    }

    pub fn on_restore(self, listener: impl Fn(&RestoreProgress<'_>) + Send + Sync + 'static) -> Self {
        Self { restore_listener: Arc::new(listener), ..self }
    }

    pub fn builder(&self, bootstrap: Bootstrap) -> StreamsConnector {
        let listener = self.restore_listener.clone();
        let builder = Streams::builder(bootstrap, "app", self.topology.clone())
            .on_restore(move |progress| listener(progress))
            .set("state.dir", self.directory.path().display());
        self.properties.iter().fold(builder, |builder, (key, value)| builder.set(key, value))
    }

    pub async fn start(&self) -> Instance {
        self.try_start().await.unwrap()
    }

    /// Starts an instance in a simulation.
    pub async fn try_start(&self) -> Result<Instance, Error> {
        let process = Arc::new(Process { host: self.cluster.runtime(), life: Arc::default() });
        let bootstrap = Bootstrap::from(&self.cluster).runtime(process.clone());
        let life = KillOnDrop(process.life.clone());
        Ok(Instance { streams: Some(self.builder(bootstrap).start().await?), life })
    }
}

/// An instance that has a simulated process of its own. Dropping it kills that process.
pub struct Instance {
    life: KillOnDrop,
    streams: Option<Streams>,
}

impl Instance {
    pub async fn close(mut self) -> Result<(), Error> {
        self.streams.take().unwrap().close().await
    }

    pub fn metric(&self, name: &str) -> u64 {
        self.metrics()[name]
    }

    /// Lets the process make `count` more reads and writes on its connections, and then kills it.
    pub async fn kill_after_operations(self, count: u64, wait_max: Duration) {
        self.life.0.operations_max.store(self.life.0.operation_count.load(Relaxed) + count, Relaxed);
        _ = timeout(wait_max, self.life.0.exhausted.notified()).await;
    }

    /// Suspends all tasks of the process for a while, as `SIGSTOP` does.
    pub fn freeze(&self, duration: Duration) {
        *self.life.0.frozen_until.lock().unwrap() = Some(tokio::time::Instant::now() + duration);
    }
}

impl std::ops::Deref for Instance {
    type Target = Streams;

    fn deref(&self) -> &Streams {
        self.streams.as_ref().unwrap()
    }
}

#[derive(Default)]
struct Life {
    tasks: Mutex<Vec<AbortHandle>>,
    operation_count: AtomicU64,
    /// The number of operations after which the connections stop working, or 0 for no limit.
    operations_max: AtomicU64,
    exhausted: tokio::sync::Notify,
    frozen_until: Mutex<Option<tokio::time::Instant>>,
}

impl Life {
    fn is_exhausted(&self) -> bool {
        (1..=self.operation_count.load(Relaxed)).contains(&self.operations_max.load(Relaxed))
    }
}

struct KillOnDrop(Arc<Life>);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        self.0.operation_count.store(u64::MAX / 2, Relaxed);
        self.0.operations_max.store(1, Relaxed);
        std::mem::take(&mut *self.0.tasks.lock().unwrap()).iter().for_each(AbortHandle::abort);
    }
}

struct Process {
    host: Arc<dyn Runtime>,
    life: Arc<Life>,
}

impl Runtime for Process {
    fn mono(&self) -> MonoMs {
        self.host.mono()
    }

    fn wall(&self) -> WallMs {
        self.host.wall()
    }

    fn random(&self) -> u128 {
        self.host.random()
    }

    fn spawn(&self, mut task: BoxFuture<'static, ()>) {
        let life = self.life.clone();
        let mut thaw: Option<Pin<Box<tokio::time::Sleep>>> = None;
        let handle = tokio::spawn(std::future::poll_fn(move |context| {
            if let Some(until) =
                life.frozen_until.lock().unwrap().filter(|until| *until > tokio::time::Instant::now())
            {
                std::task::ready!(
                    thaw.insert(Box::pin(tokio::time::sleep_until(until))).as_mut().poll(context)
                );
            }
            task.as_mut().poll(context)
        }));
        if self.life.is_exhausted() {
            handle.abort();
        }
        let mut tasks = self.life.tasks.lock().unwrap();
        tasks.retain(|task| !task.is_finished());
        tasks.push(handle.abort_handle());
    }

    fn sleep_until(&self, at: MonoMs) -> BoxFuture<'static, ()> {
        self.host.sleep_until(at)
    }

    fn connect<'a>(
        &'a self,
        host: &'a str,
        port: u16,
        buffers: SocketBuffers,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            let stream = self.host.connect(host, port, buffers).await?;
            Ok(Box::new(Connection { stream, life: self.life.clone() }) as Box<dyn Stream>)
        })
    }
}

struct Connection {
    stream: Box<dyn Stream>,
    life: Arc<Life>,
}

impl Connection {
    fn counted<T>(&mut self, operation: impl FnOnce(Pin<&mut Box<dyn Stream>>) -> Poll<T>) -> Poll<T> {
        if self.life.is_exhausted() {
            self.life.exhausted.notify_one();
            return Poll::Pending;
        }
        let result = std::task::ready!(operation(Pin::new(&mut self.stream)));
        self.life.operation_count.fetch_add(1, Relaxed);
        Poll::Ready(result)
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.counted(|stream| stream.poll_read(context, buffer))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.counted(|stream| stream.poll_write(context, bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

pub async fn create_topics(cluster: &Cluster, topics: &[(&str, i32)]) {
    let topics = topics.iter().map(|(name, count)| NewTopic::new(name).partitions(*count));
    cluster.admin().create_topics(topics).await.unwrap().all().unwrap();
}

pub async fn send(
    cluster: &Cluster,
    topic: &str,
    records: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>,
) {
    let producer = Producer::connect(cluster).await.unwrap();
    for (key, value) in records {
        producer.enqueue(Record::to(topic).key(key.as_ref()).value(value.as_ref())).await.unwrap();
    }
    producer.flush().await.unwrap();
}

/// Reads all committed records of a topic.
pub async fn read(cluster: &Cluster, topic: &str) -> Vec<OwnedRecord> {
    let builder = Consumer::builder(cluster).from_beginning().set("isolation.level", "read_committed");
    let mut consumer = builder.connect().await.unwrap();
    let partitions =
        cluster.admin().describe_topics([topic]).await.unwrap().one().unwrap().topic_partitions();
    consumer.assign(partitions).unwrap();
    let mut ends =
        consumer.admin().offsets(consumer.assignment(), Position::End).await.unwrap().all().unwrap();
    ends.iter().for_each(|(partition, end)| consumer.end_at(partition, *end).unwrap());
    let mut all = Vec::new();
    while !ends.is_empty() {
        match consumer.next().await.unwrap().unwrap() {
            Event::Records(records) => all.extend(records.iter().map(|record| record.detach())),
            Event::Ended(partition) => _ = ends.remove(&partition),
            other => panic!("{other:?}"),
        }
    }
    all
}

/// Waits until `condition` holds, for at most five minutes of the runtime's time.
pub async fn until(what: &str, condition: impl AsyncFn() -> bool) {
    let wait = async {
        while !condition().await {
            sleep(ms(250)).await;
        }
    };
    assert!(timeout(ms(300_000), wait).await.is_ok(), "timed out waiting for {what}");
}

/// Shows the library's log if `RUST_LOG` is set.
pub fn log_if_requested() {
    if let Ok(filter) = std::env::var("RUST_LOG") {
        _ = tracing_subscriber::fmt().with_env_filter(filter).with_test_writer().without_time().try_init();
    }
}

pub const EXACTLY_ONCE: &str = "processing.guarantee=exactly_once_v2";

pub fn topology(add: impl FnOnce(&StreamsBuilder)) -> Topology {
    let builder = StreamsBuilder::new();
    add(&builder);
    builder.build().unwrap()
}

pub fn counting() -> Topology {
    topology(|b| {
        _ = b.stream::<String, String>("in").group_by_key().count().stored("counts").to_stream().to("out")
    })
}

/// Simulates a broker that has the topics `in` and `out`, and creates no others by itself.
pub fn simulate(partition_count: i32, test: impl AsyncFnOnce(Cluster)) {
    log_if_requested();
    Cluster::builder().set("auto.create.topics.enable", false).simulate(1, async |cluster| {
        create_topics(&cluster, &[("in", partition_count), ("out", 1)]).await;
        test(cluster).await;
    });
}

pub async fn send_keys(cluster: &Cluster, numbers: std::ops::Range<u32>) {
    send(cluster, "in", numbers.map(|number| (format!("k{number}"), "x"))).await;
}

pub async fn await_count(instance: &Instance, key: &str, expected: i64) {
    let counts = instance.key_value_store::<String, i64>("counts").unwrap();
    until("the count", async || counts.get(key).await.is_ok_and(|count| count >= Some(expected))).await;
    sleep(ms(1_000)).await;
    assert_eq!(counts.get(key).await.unwrap(), Some(expected));
}
