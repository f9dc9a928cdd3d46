//! The harness for simulation tests of a whole cluster.
//!
//! A [`Cluster`] runs complete nodes in one simulated world, together with one machine for their clients. The
//! tests in the submodules use it to start and stop nodes and to inject faults.

mod administration;
mod availability;
mod balancer;
mod bootstrapping;
mod chains;
mod client;
mod controller_port;
mod damage;
mod descriptions;
mod disk_cap;
mod faults;
mod histories;
mod host_names;
mod idle_partitions;
mod losses;
mod lost_data;
mod lost_ends;
mod many_partitions;
mod metadata_upkeep;
mod mirrors;
mod new_topics;
mod operations;
mod quotas_and_sessions;
mod read_replicas;
mod recovery_waits;
mod repairs;
mod replicas;
mod schedule_histories;
mod schedules;
mod share_histories;
mod shutdown;
mod sick_nodes;
mod throttles;
mod tiered;
mod trust_stores;
mod voters;
mod watermarks;

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, Mutex, Weak};

use klamm_host::sim::{self, SimHost, SimWorld};
use klamm_log::disk::MemoryDisk;
use tokio::sync::Notify;

use crate::StartupProgress;
use crate::broker::Broker;
use crate::config::{self, BrokerConfig, Sources};
use crate::node::boot::{RunningController, StartError};

const NODES: [i32; 3] = [1, 2, 3];
/// The node that [`Cluster::use_dedicated_controller`] adds.
const CONTROLLER: i32 = 4;
const STATIC_QUORUM: &str = "controller.quorum.voters=1@n1:9093,2@n2:9093,3@n3:9093";
const DYNAMIC_QUORUM: &str = "controller.quorum.bootstrap.servers=n1:9093,n2:9093,n3:9093";
/// The longest time that the cluster may take to recover after all faults have ended.
const RECOVERY_MS_MAX: u64 = 180_000;
const SLOW_FLUSH_MS: u64 = 2;

fn host_name(node: i32) -> String {
    format!("n{node}")
}

/// A set of simulated machines, each of which may run a node.
struct Cluster {
    world: SimWorld,
    /// Settings that apply to every node each time it starts.
    settings: Vec<String>,
    /// The nodes that [`Cluster::start_all`] and [`Cluster::heal`] act on.
    nodes: Vec<i32>,
    machines: [Machine; 4],
    client: SimHost,
    /// The remote store that all nodes share.
    store: Option<config::StoreClient>,
    /// The paths whose flushes take [`SLOW_FLUSH_MS`] on every node, like those of a cloud disk.
    slow_paths: Vec<&'static str>,
}

#[derive(Default)]
struct Machine {
    disk: Arc<MemoryDisk>,
    /// Settings for this machine only. They override those of the cluster.
    settings: Vec<String>,
    process: Option<Process>,
    status: Rc<ProcessStatus>,
    /// How far the machine's clock is ahead.
    wall_ahead_ms: i64,
    /// Whether a flush may have failed, which keeps a log directory offline until the node restarts.
    needs_reboot: bool,
    /// The reason why the machine's last process exited without being killed.
    exit_reason: String,
}

struct Process {
    host: SimHost,
    /// Starts and runs the node as the binary does, and resolves to the exit reason.
    node_future: Pin<Box<dyn Future<Output = String>>>,
    progress: StartupProgress,
    sigterm: Arc<Notify>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Down,
    Starting,
    Serving,
    Stopping,
}

/// The state of a machine's process. Clients use it to distinguish a hang from an outage.
#[derive(Default)]
struct ProcessStatus {
    phase: Cell<Phase>,
    is_suspended: Cell<bool>,
    /// Whether the node may be too slow to respond.
    has_sick_disk: Cell<bool>,
    /// The number of changes to `phase` and `is_suspended`.
    changes: Cell<u64>,
    broker: RefCell<Weak<Broker>>,
}

impl ProcessStatus {
    fn set_phase(&self, phase: Phase) {
        self.phase.set(phase);
        self.changes.update(|count| count + 1);
        if phase == Phase::Down {
            self.is_suspended.set(false);
            self.broker.take();
        }
    }

    fn is_serving(&self) -> bool {
        self.phase.get() == Phase::Serving && !self.is_suspended.get() && !self.has_sick_disk.get()
    }
}

impl Machine {
    /// Removes the process from the machine. The caller must terminate it.
    fn take_process(&mut self) -> Option<Process> {
        let process = self.process.take()?;
        self.status.set_phase(Phase::Down);
        Some(process)
    }
}

/// Runs `scenario` on a cluster in which no node has been started yet.
fn run<T>(seed: u64, settings: &[&str], scenario: impl AsyncFnOnce(&mut Cluster) -> T) -> T {
    sim::run_world(seed, |world| run_in(world, settings, scenario)).0
}

async fn run_in<T>(world: SimWorld, settings: &[&str], scenario: impl AsyncFnOnce(&mut Cluster) -> T) -> T {
    let client = world.start("client", Arc::default());
    let settings = settings.iter().map(|setting| (*setting).to_owned()).collect();
    let mut cluster = Cluster {
        world,
        settings,
        nodes: NODES.to_vec(),
        machines: Default::default(),
        client,
        store: None,
        slow_paths: Vec::new(),
    };
    let result = scenario(&mut cluster).await;
    (1..=4).for_each(|node| cluster.kill(node));
    result
}

/// Runs a node as the binary does, and returns the reason why it exited.
async fn run_node(
    host: SimHost,
    config: BrokerConfig,
    progress: StartupProgress,
    sigterm: Arc<Notify>,
    status: Rc<ProcessStatus>,
) -> String {
    if !config.is_broker {
        let running = match Box::pin(RunningController::start(host.to_host(), &config, &progress)).await {
            Ok(running) => running,
            Err(error) => return exit_reason(&error),
        };
        tokio::select! { biased;
            reason = running.fatal_error() => return reason,
            () = sigterm.notified() => {}
        }
        return format!("stopped cleanly: {}", running.stop().await);
    }

    let running = match Box::pin(Broker::start_with(host.to_host(), config, &progress)).await {
        Ok(running) => running,
        Err(error) => return exit_reason(&error),
    };
    status.set_phase(Phase::Serving);
    status.broker.replace(Arc::downgrade(running.broker()));
    check_each_step(&host, running.broker());

    tokio::select! { biased;
        reason = running.fatal_error() => return reason,
        () = sigterm.notified() => {}
    }
    status.set_phase(Phase::Stopping);
    format!("stopped cleanly: {}", running.stop().await)
}

fn exit_reason(error: &StartError) -> String {
    match error {
        StartError::Stopped { has_failed } => format!("stopped cleanly: {}", !has_failed),
        error => error.to_string(),
    }
}

/// Checks the invariants of the metadata and of the replicas. The quorum checks its own with every event.
fn check_each_step(host: &SimHost, broker: &Arc<Broker>) {
    /// The tests with more partitions are about their cost.
    const PARTITIONS_MAX: usize = 16;

    let weak = Arc::downgrade(broker);
    let checked = Mutex::new(broker.image.load_full());
    host.check_each_step(move || {
        let Some(broker) = weak.upgrade() else { return };
        let image = broker.image.load_full();
        let previous = std::mem::replace(&mut *checked.lock().unwrap(), image.clone());
        if image.partition_count() > PARTITIONS_MAX {
            return;
        }
        if !Arc::ptr_eq(&image, &previous) {
            image.assert_invariants();
            image.assert_follows(&previous);
        }
        for topic in broker.topics.load().topics() {
            topic.partitions.load().iter().flatten().for_each(|partition| partition.assert_invariants());
        }
    });
}

impl Cluster {
    fn machine(&mut self, node: i32) -> &mut Machine {
        &mut self.machines[node as usize - 1]
    }

    /// Configures the three nodes as brokers only, and adds a fourth node as the controller. The controller
    /// then stays available while most of the brokers are down.
    fn use_dedicated_controller(&mut self) {
        self.nodes.push(CONTROLLER);
        self.settings.push("controller.quorum.voters=4@n4:9093".to_owned());
        for node in NODES {
            let broker = ["process.roles=broker", "listeners=PLAINTEXT://:9092"];
            self.machine(node).settings.extend(broker.map(str::to_owned));
        }
        let controller = [
            "process.roles=controller",
            "listeners=CONTROLLER://:9093",
            "advertised.listeners=CONTROLLER://n4:9093",
        ];
        self.machine(CONTROLLER).settings.extend(controller.map(str::to_owned));
    }

    /// Returns the broker of a node that is serving.
    fn broker(&mut self, node: i32) -> Arc<Broker> {
        self.machine(node).status.broker.borrow().upgrade().expect("the node should be serving")
    }

    fn start(&mut self, node: i32) {
        self.start_with(node, &[]);
    }

    fn start_all(&mut self) {
        self.nodes.clone().into_iter().for_each(|node| self.start(node));
    }

    fn config(&mut self, node: i32, overrides: &[&str]) -> BrokerConfig {
        let mut set = vec![
            format!("node.id={node}"),
            "listeners=PLAINTEXT://:9092,CONTROLLER://:9093".to_owned(),
            format!("advertised.listeners=PLAINTEXT://{}:9092", host_name(node)),
            "controller.listener.names=CONTROLLER".to_owned(),
            "log.dirs=/data".to_owned(),
            "offsets.topic.num.partitions=1".to_owned(),
            "metadata.log.max.record.bytes.between.snapshots=4000".to_owned(),
        ];
        set.extend(self.settings.iter().cloned());
        set.extend(self.machine(node).settings.iter().cloned());
        set.extend(overrides.iter().map(|setting| (*setting).to_owned()));
        let mut config = config::load(&Sources { set, ..Default::default() }, Some("here"))
            .expect("the config should be valid")
            .config;
        if let Some(remote) = &mut config.remote {
            remote.client = self.store.clone();
        }
        config.cluster_id = Some("kLaMmPeErKaFkA0000000A".to_owned());
        config
    }

    fn start_with(&mut self, node: i32, overrides: &[&str]) {
        if self.machine(node).process.is_some() {
            return;
        }

        // A file system that has lost directory entries accepts no more writes until the machine reboots.
        let disk = &mut self.machine(node).disk;
        if disk.has_failed_dir_sync() {
            *disk = Arc::new(disk.after_power_cut(disk.steps_done()));
        }

        let config = self.config(node, overrides);
        let disk = self.machine(node).disk.clone();
        self.slow_paths.iter().for_each(|path| disk.set_slow(path, SLOW_FLUSH_MS));
        let status = self.machine(node).status.clone();
        let host = self.world.start(&host_name(node), disk);
        host.start_with_wall_ahead_ms(self.machine(node).wall_ahead_ms);
        let progress = StartupProgress::default();
        let sigterm = Arc::<Notify>::default();
        status.set_phase(Phase::Starting);
        let node_future = Box::pin(run_node(host.clone(), config, progress.clone(), sigterm.clone(), status));
        self.machine(node).process = Some(Process { host, node_future, progress, sigterm });
    }

    /// Runs `work` to completion while polling the nodes, and returns its output.
    async fn drive<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        std::future::poll_fn(|cx| {
            for machine in &mut self.machines {
                if let Some(process) = &mut machine.process
                    && !machine.status.is_suspended.get()
                    && let std::task::Poll::Ready(exit_reason) = process.node_future.as_mut().poll(cx)
                {
                    process.host.kill();
                    machine.take_process();
                    machine.exit_reason = exit_reason;
                }
            }
            work.as_mut().poll(cx)
        })
        .await
    }

    /// Lets the cluster run for `ms` milliseconds of simulated time.
    async fn sleep(&mut self, ms: u64) {
        self.drive(self.client.sleep_until(self.client.mono().plus_ms(ms))).await;
    }

    /// Waits until `condition` holds, and returns the time that this took in milliseconds. Panics after
    /// [`RECOVERY_MS_MAX`].
    async fn wait_until(
        &mut self,
        description: &str,
        mut condition: impl AsyncFnMut(&mut Self) -> bool,
    ) -> u64 {
        let start = self.client.mono();
        while !condition(self).await {
            if self.client.mono().since_ms(start) > RECOVERY_MS_MAX {
                for node in self.nodes.clone() {
                    println!(
                        "{node}: {:?}, {:?}",
                        self.describe_partition(node).await,
                        self.describe_quorum(node).await
                    );
                    let Machine { process, exit_reason, .. } = self.machine(node);
                    println!(
                        "   {:?}; last exit reason: {exit_reason}",
                        process.as_ref().map(|process| process.progress.text())
                    );
                }
                panic!("timed out waiting until {description}");
            }
            self.sleep(50).await;
        }
        self.client.mono().since_ms(start)
    }

    /// Waits for a node's process to exit, and returns the reason.
    async fn wait_for_exit(&mut self, node: i32) -> String {
        self.wait_until("the process exits", async |cluster| cluster.machine(node).process.is_none()).await;
        self.machine(node).exit_reason.clone()
    }

    fn terminate(&mut self, node: i32) {
        if let Some(process) = &self.machine(node).process {
            process.progress.request_stop();
            process.sigterm.notify_one();
        }
    }

    fn kill(&mut self, node: i32) {
        if let Some(process) = self.machine(node).take_process() {
            process.host.kill();
        }
    }

    fn cut_power(&mut self, node: i32) {
        if let Some(process) = self.machine(node).take_process() {
            self.machine(node).disk = process.host.cut_power();
        }
    }

    fn lose_disk(&mut self, node: i32) {
        self.cut_power(node);
        self.machine(node).disk = Arc::default();
    }

    fn set_suspended(&mut self, node: i32, is_suspended: bool) {
        let Machine { process: Some(process), status, .. } = self.machine(node) else { return };
        if status.is_suspended.replace(is_suspended) != is_suspended {
            status.changes.update(|count| count + 1);
            if is_suspended { process.host.suspend() } else { process.host.resume() }
        }
    }

    /// Disconnects two machines from each other in both directions.
    fn disconnect(&self, node: i32, other: i32) {
        self.world.cut(&host_name(node), &host_name(other));
        self.world.cut(&host_name(other), &host_name(node));
    }

    /// Returns whether the node's `/syncedz` endpoint would return 200.
    fn is_synced(&mut self, node: i32) -> bool {
        let broker = self.machine(node).status.broker.borrow().upgrade();
        broker.is_some_and(|broker| broker.not_synced_reason().is_none())
    }

    /// Ends all faults, but does not restart processes that have died.
    fn heal(&mut self) {
        for node in self.nodes.clone() {
            let others = self.nodes.iter().filter(|to| **to != node);
            others.for_each(|to| self.world.heal(&host_name(node), &host_name(*to)));
            self.set_suspended(node, false);
            self.machine(node).disk.clear_faults();
            self.machine(node).disk.set_capacity_bytes(None);
            if std::mem::take(&mut self.machine(node).needs_reboot) {
                self.cut_power(node);
            }
        }
    }
}
