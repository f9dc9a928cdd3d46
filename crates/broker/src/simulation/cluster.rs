//! Whole nodes in one simulated world, and a machine for their clients: what the tests in this folder do to them.

mod availability;
mod bootstrapping;
mod client;
mod controller_port;
mod histories;
mod replicas;
mod share_histories;
mod tenants;
mod voters;
mod watermarks;

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, Weak};

use klamm_host::Host;
use klamm_host::sim::{self, SimHost, SimWorld};
use klamm_log::disk::MemoryDisk;
use tokio::sync::Notify;

use crate::Progress;
use crate::broker::Broker;
use crate::config::{self, BrokerConfig, Sources};
use crate::node::boot::RunningController;

const NODES: [i32; 3] = [1, 2, 3];
/// The node that [`Cluster::use_dedicated_controller`] adds.
const CONTROLLER: i32 = 4;
const STATIC: &str = "controller.quorum.voters=1@n1:9093,2@n2:9093,3@n3:9093";
const DYNAMIC: &str = "controller.quorum.bootstrap.servers=n1:9093,n2:9093,n3:9093";
/// So long everything takes at most to be well again.
const CALM_MS_MAX: u64 = 180_000;

fn name(node: i32) -> String {
    format!("n{node}")
}

/// Machines, on some of which a node runs.
struct Cluster {
    world: SimWorld,
    /// Of every start.
    settings: Vec<String>,
    /// The nodes that [`Cluster::start_all`] and [`Cluster::heal`] act on.
    nodes: Vec<i32>,
    machines: [Machine; 4],
    client: SimHost,
}

#[derive(Default)]
struct Machine {
    disk: Arc<MemoryDisk>,
    /// Settings of this machine, which override those of the cluster.
    settings: Vec<String>,
    process: Option<Process>,
    presence: Rc<Presence>,
    /// Why its last process ended by itself.
    last_words: String,
}

struct Process {
    host: SimHost,
    /// Starts the node and keeps it, as the binary does.
    life: Pin<Box<dyn Future<Output = String>>>,
    progress: Progress,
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

/// What a machine's process is doing. Clients use it to tell a hang from an outage.
#[derive(Default)]
struct Presence {
    phase: Cell<Phase>,
    is_suspended: Cell<bool>,
    /// Counts the changes of the two fields above.
    changes: Cell<u64>,
    broker: RefCell<Weak<Broker<SimHost>>>,
}

impl Presence {
    fn enter(&self, phase: Phase) {
        self.phase.set(phase);
        self.changes.update(|count| count + 1);
        if phase == Phase::Down {
            self.is_suspended.set(false);
            self.broker.take();
        }
    }

    fn is_serving(&self) -> bool {
        self.phase.get() == Phase::Serving && !self.is_suspended.get()
    }
}

impl Machine {
    /// Takes the process off the machine; the caller ends it.
    fn take_process(&mut self) -> Option<Process> {
        let process = self.process.take()?;
        self.presence.enter(Phase::Down);
        Some(process)
    }
}

/// Runs `scenario` with machines on which nothing runs yet.
fn run<T>(seed: u64, settings: &[&str], scenario: impl AsyncFnOnce(&mut Cluster) -> T) -> T {
    sim::run_world(seed, |world| run_in(world, settings, scenario)).0
}

async fn run_in<T>(world: SimWorld, settings: &[&str], scenario: impl AsyncFnOnce(&mut Cluster) -> T) -> T {
    let client = world.start("client", Arc::default());
    let settings = settings.iter().map(|setting| (*setting).to_owned()).collect();
    let mut cluster =
        Cluster { world, settings, nodes: NODES.to_vec(), machines: Default::default(), client };
    let result = scenario(&mut cluster).await;
    (1..=4).for_each(|node| cluster.kill(node));
    result
}

/// Runs a node as the binary does, and returns why it ended.
async fn live(
    host: SimHost,
    config: BrokerConfig,
    progress: Progress,
    sigterm: Arc<Notify>,
    presence: Rc<Presence>,
) -> String {
    if !config.is_broker {
        let running = match Box::pin(RunningController::start(host, &config, &progress)).await {
            Ok(running) => running,
            Err(error) => return error.to_string(),
        };
        tokio::select! { biased;
            why = running.lost() => return why,
            () = sigterm.notified() => {}
        }
        return format!("stopped cleanly: {}", running.stop().await);
    }
    let running = match Box::pin(Broker::start_with(host, config, &progress)).await {
        Ok(running) => running,
        Err(error) => return error.to_string(),
    };
    presence.enter(Phase::Serving);
    presence.broker.replace(Arc::downgrade(running.broker()));
    tokio::select! { biased;
        why = running.lost() => return why,
        () = sigterm.notified() => {}
    }
    presence.enter(Phase::Stopping);
    format!("stopped cleanly: {}", running.stop().await)
}

impl Cluster {
    fn machine(&mut self, node: i32) -> &mut Machine {
        &mut self.machines[node as usize - 1]
    }

    /// Makes the three nodes plain brokers under a fourth, which keeps deciding while most of them are down.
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

    /// The broker of a node that serves.
    fn broker(&mut self, node: i32) -> Arc<Broker<SimHost>> {
        self.machine(node).presence.broker.borrow().upgrade().expect("it serves")
    }

    fn start(&mut self, node: i32) {
        self.start_with(node, &[]);
    }

    fn start_all(&mut self) {
        self.nodes.clone().into_iter().for_each(|node| self.start(node));
    }

    fn config(&mut self, node: i32, more: &[&str]) -> BrokerConfig {
        let mut set = vec![
            format!("node.id={node}"),
            "listeners=PLAINTEXT://:9092,CONTROLLER://:9093".to_owned(),
            format!("advertised.listeners=PLAINTEXT://{}:9092", name(node)),
            "controller.listener.names=CONTROLLER".to_owned(),
            "log.dirs=/data".to_owned(),
            "offsets.topic.num.partitions=1".to_owned(),
            "metadata.log.max.record.bytes.between.snapshots=4000".to_owned(),
        ];
        set.extend(self.settings.iter().cloned());
        set.extend(self.machine(node).settings.iter().cloned());
        set.extend(more.iter().map(|more| (*more).to_owned()));
        let mut config =
            config::load(&Sources { set, ..Default::default() }, Some("here")).expect("valid").config;
        config.cluster_id = Some("kLaMmPeErKaFkA0000000A".to_owned());
        config
    }

    fn start_with(&mut self, node: i32, more: &[&str]) {
        if self.machine(node).process.is_some() {
            return;
        }
        let config = self.config(node, more);
        let (disk, presence) = (self.machine(node).disk.clone(), self.machine(node).presence.clone());
        let host = self.world.start(&name(node), disk);
        let (progress, sigterm) = (Progress::default(), Arc::<Notify>::default());
        presence.enter(Phase::Starting);
        let life = Box::pin(live(host.clone(), config, progress.clone(), sigterm.clone(), presence));
        self.machine(node).process = Some(Process { host, life, progress, sigterm });
    }

    /// What `work` gives, while the nodes live.
    async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        std::future::poll_fn(|cx| {
            for machine in &mut self.machines {
                if let Some(process) = &mut machine.process
                    && !machine.presence.is_suspended.get()
                    && let std::task::Poll::Ready(last_words) = process.life.as_mut().poll(cx)
                {
                    process.host.kill();
                    machine.take_process();
                    machine.last_words = last_words;
                }
            }
            work.as_mut().poll(cx)
        })
        .await
    }

    async fn pass(&mut self, ms: u64) {
        self.during(self.client.sleep_until(self.client.mono().plus_ms(ms))).await;
    }

    /// Waits until `holds`; tells how many milliseconds that took.
    async fn until(&mut self, what: &str, mut holds: impl AsyncFnMut(&mut Self) -> bool) -> u64 {
        let began = self.client.mono();
        while !holds(self).await {
            if self.client.mono().since_ms(began) > CALM_MS_MAX {
                for node in self.nodes.clone() {
                    println!("{node}: {:?}, {:?}", self.look(node).await, self.quorum(node).await);
                    let Machine { process, last_words, .. } = self.machine(node);
                    println!("   {:?}; before: {last_words}", process.as_ref().map(|it| it.progress.text()));
                }
                panic!("never {what}");
            }
            self.pass(50).await;
        }
        self.client.mono().since_ms(began)
    }

    /// Why a process ends, once it does.
    async fn last_words(&mut self, node: i32) -> String {
        self.until("ends", async |cluster| cluster.machine(node).process.is_none()).await;
        self.machine(node).last_words.clone()
    }

    fn terminate(&mut self, node: i32) {
        self.machine(node).process.iter().for_each(|process| process.sigterm.notify_one());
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
        let Machine { process: Some(process), presence, .. } = self.machine(node) else { return };
        if presence.is_suspended.replace(is_suspended) != is_suspended {
            presence.changes.update(|count| count + 1);
            if is_suspended { process.host.suspend() } else { process.host.resume() }
        }
    }

    /// Cuts the links between two machines in both directions.
    fn separate(&self, node: i32, other: i32) {
        self.world.cut(&name(node), &name(other));
        self.world.cut(&name(other), &name(node));
    }

    /// True if the node's `/syncedz` would answer 200.
    fn is_synced(&mut self, node: i32) -> bool {
        let broker = self.machine(node).presence.broker.borrow().upgrade();
        broker.is_some_and(|broker| broker.not_synced_because().is_none())
    }

    /// Ends all faults but those that ended a process.
    fn heal(&mut self) {
        for node in self.nodes.clone() {
            let others = self.nodes.iter().filter(|to| **to != node);
            others.for_each(|to| self.world.heal(&name(node), &name(*to)));
            self.set_suspended(node, false);
            self.machine(node).disk.clear_faults();
            self.machine(node).disk.set_capacity_bytes(None);
        }
    }
}
