//! The cluster that a test has, and the faults that it can cause.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use klamm_client::wire::{Runtime, Tokio};
use klamm_client::{Admin, Bootstrap};
use klamm_host::sim::{self, SimWorld};
use klamm_host::{Host, RealHost};

use crate::line::{Line, Simulated};
use crate::node::{Life, Lifeline, Node, World};

/// A simulation that is still running then waits for something that will not come.
const SIMULATED_TIME_MAX: Duration = Duration::from_hours(6);

/// Says what a [`Cluster`] is to be like.
#[derive(Clone)]
#[must_use]
pub struct Builder {
    broker_count: i32,
    settings: Vec<String>,
}

impl Builder {
    /// So many nodes, with ids from 1, each a broker and a controller; more than one in virtual time only. Topics have up to
    /// three replicas then, two of which must be in sync.
    pub fn brokers(self, broker_count: i32) -> Self {
        Self { broker_count, ..self }
    }

    /// One of the broker's properties. Other than in Kafka a new group does not wait for more members.
    pub fn set(mut self, key: &str, value: impl std::fmt::Display) -> Self {
        self.settings.push(format!("{key}={value}"));
        self
    }

    /// In real time, on threads of its own, at a port of 127.0.0.1 that stays the same through restarts.
    pub async fn start(self) -> Cluster {
        assert_eq!(self.broker_count, 1, "several brokers run in virtual time only: see Builder::simulate");
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .and_then(|it| it.into_std())
            .expect("a free port");
        let address = listener.local_addr().expect("it is bound").to_string();
        let node = self.node(
            1,
            &format!("listeners=PLAINTEXT://127.0.0.1:0 advertised.listeners=PLAINTEXT://{address}"),
        );
        let (line, port) = (Arc::<Line>::default(), node.port.clone());
        let own_line = line.clone();
        let front = World::Real.begin(async move || {
            let (host, listener) =
                (RealHost::new(), tokio::net::TcpListener::from_std(listener).expect("it was tokio's"));
            while let Ok((client, _)) = listener.accept().await {
                if let port @ 1.. = port.load(Relaxed)
                    && let Ok(broker) = host.connect("127.0.0.1", port).await
                    && client.set_nodelay(true).is_ok()
                {
                    tokio::spawn(own_line.clone().carry(host.clone(), client, broker));
                }
            }
        });
        Cluster::of(vec![node], (World::Real, Some(front)), Arc::new(Tokio::current()), line, address).await
    }

    /// Runs `test` in virtual time, outside of any runtime, and gives the trace: the same for the same seed, as long as the
    /// test itself has no chance of its own, such as a `select!` that is not `biased`. After six virtual hours it panics.
    pub fn simulate(self, seed: u64, test: impl AsyncFnOnce(Cluster)) -> Vec<String> {
        let each = |text: fn(i32) -> String| (1..=self.broker_count).map(text).collect::<Vec<_>>().join(",");
        let listeners = match self.broker_count {
            1 => "listeners=PLAINTEXT://:9092".to_owned(),
            _ => format!(
                "listeners=PLAINTEXT://:9092,CONTROLLER://:9093 controller.listener.names=CONTROLLER controller.quorum.voters={}",
                each(|id| format!("{id}@n{id}:9093"))
            ),
        };
        let nodes = (1..=self.broker_count)
            .map(|id| self.node(id, &format!("{listeners} advertised.listeners=PLAINTEXT://n{id}:9092")))
            .collect();
        let run = async |world: SimWorld, lives| {
            let line = Arc::<Line>::default();
            let runtime = Arc::new(Simulated(world.start("client", Arc::default()), line.clone()));
            let cluster = Cluster::of(
                nodes,
                (World::Simulated(world, lives), None),
                runtime,
                line,
                each(|id| format!("n{id}:9092")),
            )
            .await;
            let ended = tokio::time::timeout(SIMULATED_TIME_MAX, Box::pin(test(cluster.clone()))).await;
            assert!(ended.is_ok(), "with seed {seed} the test does not end");
            (1..=self.broker_count).for_each(|id| cluster.kill(id));
        };
        let with_brokers = async |world| {
            let (lives, mut begun) = tokio::sync::mpsc::unbounded_channel::<Life>();
            let living = futures_util::stream::poll_fn(|context| begun.poll_recv(context))
                .for_each_concurrent(None, |life| life());
            tokio::select! {
                biased;
                () = run(world, lives) => {}
                () = living => {}
            }
        };
        sim::run_world(seed, with_brokers).1
    }

    fn node(&self, id: i32, listeners: &str) -> Node {
        let (copies, in_sync) = (self.broker_count.min(3), if self.broker_count < 3 { 1 } else { 2 });
        let own = format!(
            "node.id={id} log.dirs=/data {listeners} group.initial.rebalance.delay.ms=0 offsets.topic.num.partitions=1 \
             transaction.state.log.num.partitions=1 default.replication.factor={copies} offsets.topic.replication.factor={copies} \
             transaction.state.log.replication.factor={copies} min.insync.replicas={in_sync} transaction.state.log.min.isr={in_sync} \
             share.coordinator.state.topic.num.partitions=1 share.coordinator.state.topic.replication.factor={copies} \
             share.coordinator.state.topic.min.isr={in_sync}"
        );
        Node::new(
            format!("n{id}"),
            own.split(' ').map(str::to_owned).chain(self.settings.iter().cloned()).collect(),
        )
    }
}

/// Brokers in this process; they end with the last clone. Every client of `klamm-client` connects to `&cluster`.
#[derive(Clone)]
pub struct Cluster(Arc<Shared>);

struct Shared {
    nodes: Vec<Mutex<Node>>,
    world: World,
    /// In real time: what listens at `address`.
    _front: Option<Lifeline>,
    runtime: Arc<dyn Runtime>,
    line: Arc<Line>,
    address: String,
    admin: Admin,
}

impl Cluster {
    /// One broker, in real time.
    pub async fn start() -> Self {
        Self::builder().start().await
    }

    /// For settings, more brokers, or virtual time.
    pub fn builder() -> Builder {
        Builder { broker_count: 1, settings: Vec::new() }
    }

    async fn of(
        mut nodes: Vec<Node>,
        (world, _front): (World, Option<Lifeline>),
        runtime: Arc<dyn Runtime>,
        line: Arc<Line>,
        address: String,
    ) -> Self {
        let starts: Vec<_> = nodes.iter_mut().map(|node| node.start(&world)).collect();
        join_all(starts).await;
        let admin = Admin::connect(Bootstrap::from(&address).runtime(runtime.clone()))
            .await
            .expect("the broker serves");
        Self(Arc::new(Shared {
            nodes: nodes.into_iter().map(Mutex::new).collect(),
            world,
            _front,
            runtime,
            line,
            address,
            admin,
        }))
    }

    /// `bootstrap.servers`, for any client. In virtual time the names are of the simulated network.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.0.address
    }

    /// One that is connected.
    #[must_use]
    pub fn admin(&self) -> &Admin {
        &self.0.admin
    }

    /// The clients' world, with the seed's random numbers in virtual time. Outside semver, as `klamm_client::wire` is.
    #[must_use]
    pub fn runtime(&self) -> Arc<dyn Runtime> {
        self.0.runtime.clone()
    }

    /// Ends a broker as `kill -9` does.
    pub fn kill(&self, id: i32) {
        self.node(id).kill(false);
    }

    /// Ends a broker, and takes from its disk what was not flushed. In virtual time its connections fall silent.
    pub fn cut_power(&self, id: i32) {
        self.node(id).kill(true);
    }

    /// Kills a broker if it runs, and starts it on what its disk has. That begins at once; the future ends when it serves.
    pub fn restart(&self, id: i32) -> impl Future<Output = ()> + use<> {
        self.kill(id);
        self.node(id).start(&self.0.world)
    }

    /// Stops a broker as SIGSTOP does, or lets it go on; in virtual time only.
    pub fn set_suspended(&self, id: i32, is_suspended: bool) {
        assert!(
            matches!(self.0.world, World::Simulated(..)),
            "a broker is suspended in virtual time only; set_delay comes close"
        );
        self.node(id)
            .simulated()
            .into_iter()
            .for_each(|host| if is_suspended { host.suspend() } else { host.resume() });
    }

    /// Closes all connections of clients, whatever is under way on them.
    pub fn cut_connections(&self) {
        self.0.line.cut.notify_waiters();
    }

    /// Holds each answer back for so long, and the connection's further requests with it.
    pub fn set_delay(&self, delay: Duration) {
        self.0.line.delay_ms.store(delay.as_millis() as u64, Relaxed);
    }

    fn node(&self, id: i32) -> MutexGuard<'_, Node> {
        let node = self
            .0
            .nodes
            .get((id as usize).wrapping_sub(1))
            .unwrap_or_else(|| panic!("there is no broker {id}"));
        node.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl From<&Cluster> for Bootstrap {
    fn from(cluster: &Cluster) -> Self {
        Self::from(cluster.address()).runtime(cluster.runtime())
    }
}
