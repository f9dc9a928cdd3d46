//! Nodes of either make as processes, from the same files: three that vote, and brokers beside them.
//!
//! The checks of exactly-once run against any such cluster, so that what they ask of Klamm is known to hold for Kafka.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rdkafka::consumer::Consumer;
use rustix::process::{Pid, Signal, kill_process};

use crate::broker::{Broker, Options, reserve_port};
use crate::kafka::{self, CLUSTER_ID, Kafka};
use crate::link::{self, Switch};
use crate::server::Product;
use crate::{clients, wait};

/// The first so many nodes are controllers, too.
const VOTERS: usize = 3;
/// Virtual machines that start on a machine busy with other tests.
const LIMIT: Duration = Duration::from_secs(180);
/// Who is gone or behind is noticed soon, and leaders return soon: every node has something to lose.
const SOON: &str = "broker.session.timeout.ms=3000\nbroker.heartbeat.interval.ms=300\nreplica.lag.time.max.ms=4000\n\
                    leader.imbalance.check.interval.seconds=2\n";

/// The nodes, numbered from 0. Dropped, they are killed.
pub struct Cluster<'a> {
    nodes: Vec<Node<'a>>,
}

/// Where and how a node runs.
#[derive(Clone, Debug)]
pub struct Machine<'a> {
    /// Klamm or Kafka.
    pub product: Product<'a>,
    /// The address that it listens on.
    pub host: String,
    /// For Klamm, the words of [`Options::launcher`].
    pub launcher: Vec<OsString>,
}

impl<'a> Machine<'a> {
    /// A plain process on loopback.
    pub fn local(product: Product<'a>) -> Self {
        Self { product, host: "127.0.0.1".to_owned(), launcher: Vec::new() }
    }
}

struct Node<'a> {
    machine: Machine<'a>,
    properties: PathBuf,
    port: u16,
    switch: Switch,
    running: Option<Running>,
}

impl Node<'_> {
    fn address(&self) -> String {
        format!("{}:{}", self.machine.host, self.port)
    }

    fn start(&mut self) {
        self.running = Some(match self.machine.product {
            Product::Kafka(tools) => Running::Kafka(Kafka::spawn(tools, &self.properties)),
            Product::Klamm => {
                let options = Options::of_file(&self.properties).launcher(&self.machine.launcher);
                Running::Klamm(options.argument("--cluster-id").argument(CLUSTER_ID).start())
            }
        });
    }
}

enum Running {
    Klamm(Broker),
    Kafka(Kafka),
}

impl<'a> Cluster<'a> {
    /// Starts a node of each of `products` in `folder`, and waits until all serve. With `has_links` they are reached over
    /// links that [`Cluster::set_cut_off`] cuts; a dead node is then known by its session alone.
    ///
    /// # Panics
    /// When they do not start.
    pub fn start(
        products: &[Product<'a>],
        folder: &Path,
        has_links: bool,
        settings: &[(&str, &str)],
    ) -> Self {
        let machines: Vec<_> = products.iter().copied().map(Machine::local).collect();
        Self::start_on(&machines, folder, has_links, settings)
    }

    /// The same with a node on each of `machines`. Links exist on loopback only.
    ///
    /// # Panics
    /// Panics if the nodes do not start.
    pub fn start_on(
        machines: &[Machine<'a>],
        folder: &Path,
        has_links: bool,
        settings: &[(&str, &str)],
    ) -> Self {
        let switches: Vec<Switch> = machines.iter().map(|_| Switch::default()).collect();
        let told =
            |port, index: usize| if has_links { link::to(port, switches[index].clone()) } else { port };
        let controller_ports = [(); VOTERS].map(|()| reserve_port());
        let voters: Vec<_> = (0..VOTERS)
            .map(|index| {
                format!("{}@{}:{}", index + 1, machines[index].host, told(controller_ports[index], index))
            })
            .collect();
        let more: String = settings.iter().map(|(key, value)| format!("{key}={value}\n")).collect();
        let node = |(index, machine): (usize, &Machine<'a>)| {
            let host = &machine.host;
            let (id, own_port) = (index + 1, reserve_port());
            let (roles, listener) = match controller_ports.get(index) {
                Some(port) => ("broker,controller", format!(",CONTROLLER://{host}:{port}")),
                None => ("broker", String::new()),
            };
            let port = told(own_port, index);
            let text = format!(
                "process.roles={roles}\nnode.id={id}\nlog.dirs={data}\ncontroller.quorum.voters={voters}\n\
                 listeners=PLAINTEXT://{host}:{own_port}{listener}\ncontroller.listener.names=CONTROLLER\n\
                 advertised.listeners=PLAINTEXT://{host}:{port}\ndefault.replication.factor=3\nmin.insync.replicas=2\n\
                 offsets.topic.num.partitions=4\ntransaction.state.log.num.partitions=4\n{SOON}{more}",
                data = folder.join(format!("node-{id}")).display(),
                voters = voters.join(","),
            );
            let properties = folder.join(format!("node-{id}.properties"));
            std::fs::write(&properties, text).expect("write the properties");
            if let Product::Kafka(tools) = machine.product {
                kafka::format(tools, &properties, &[]);
            }
            Node {
                machine: machine.clone(),
                properties,
                port,
                switch: switches[index].clone(),
                running: None,
            }
        };
        let mut this = Self { nodes: machines.iter().enumerate().map(node).collect() };
        this.start_stopped();
        this
    }

    /// How many nodes it has.
    pub fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// Where clients begin.
    pub fn bootstrap(&self) -> String {
        self.nodes.iter().map(Node::address).collect::<Vec<_>>().join(",")
    }

    /// The URL of a node's schema registry, until its next start.
    ///
    /// # Panics
    /// Unless Klamm runs there.
    pub fn registry(&self, index: usize) -> String {
        let Some(Running::Klamm(broker)) = &self.nodes[index].running else { panic!("no Klamm runs there") };
        broker.registry()
    }

    /// The same of its console.
    pub fn console(&self, index: usize) -> String {
        let Some(Running::Klamm(broker)) = &self.nodes[index].running else { panic!("no Klamm runs there") };
        broker.console()
    }

    /// Starts what does not run, all at once, since each may wait for a majority; returns when all are in sync.
    ///
    /// # Panics
    /// When that does not come.
    pub fn start_stopped(&mut self) {
        std::thread::scope(|scope| {
            for node in self.nodes.iter_mut().filter(|node| node.running.is_none()) {
                scope.spawn(|| node.start());
            }
        });
        self.wait_for_all_in_sync();
    }

    /// Starts a stopped node with the binary under test, and returns as soon as it serves.
    pub fn start_upgraded(&mut self, index: usize) {
        self.nodes[index].machine.launcher.clear();
        self.nodes[index].start();
    }

    /// Waits until every node tells of all brokers, and of no replica that is behind.
    ///
    /// # Panics
    /// When that does not come.
    pub fn wait_for_all_in_sync(&self) {
        for node in &self.nodes {
            let is_well = wait::until_by(Instant::now() + LIMIT, || {
                let consumer = clients::consumer(&node.address(), &[("log_level", "0")]);
                let metadata = consumer.fetch_metadata(None, Duration::from_secs(2)).ok()?;
                let mut partitions = metadata.topics().iter().flat_map(|topic| topic.partitions());
                let is_in_sync =
                    partitions.all(|partition| partition.isr().len() == partition.replicas().len());
                (is_in_sync && metadata.brokers().len() == self.nodes.len()).then_some(())
            });
            assert!(is_well.is_some(), "by {} not all are in sync", node.properties.display());
        }
    }

    /// SIGKILL, and gone when this returns.
    pub fn kill_9(&mut self, index: usize) {
        self.nodes[index].running = None;
    }

    /// SIGTERM, and gone when this returns.
    ///
    /// # Panics
    /// When it does not end well.
    pub fn stop(&mut self, index: usize) {
        match self.nodes[index].running.take().expect("it runs") {
            Running::Klamm(broker) => assert!(broker.stop_gracefully().success()),
            Running::Kafka(kafka) => kafka.stop(),
        }
    }

    /// SIGSTOP or SIGCONT.
    ///
    /// # Panics
    /// When it does not run.
    pub fn set_suspended(&self, index: usize, is_suspended: bool) {
        let id = match self.nodes[index].running.as_ref().expect("it runs") {
            Running::Klamm(broker) => broker.process_id().expect("ours"),
            Running::Kafka(kafka) => kafka.process_id(),
        };
        let id = Pid::from_raw(i32::try_from(id).expect("a process id")).expect("not 0");
        kill_process(id, if is_suspended { Signal::STOP } else { Signal::CONT }).expect("signal a node");
    }

    /// Nobody reaches this node, which goes on and reaches the others.
    pub fn set_cut_off(&self, index: usize, is_cut: bool) {
        self.nodes[index].switch.set_cut(is_cut);
    }
}
