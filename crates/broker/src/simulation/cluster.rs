//! Whole nodes in one simulated world, and a machine for their clients: what the tests in this folder do to them.

mod client;
mod histories;
mod replicas;
mod share_histories;
mod tenants;
mod voters;

use std::pin::Pin;
use std::sync::Arc;

use klamm_host::Host;
use klamm_host::sim::{self, SimHost, SimWorld};
use klamm_log::disk::MemoryDisk;
use tokio::sync::Notify;

use crate::Progress;
use crate::broker::Broker;
use crate::config::{self, Sources};

const NODES: [i32; 3] = [1, 2, 3];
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
    machines: [Machine; 4],
    client: SimHost,
}

#[derive(Default)]
struct Machine {
    disk: Arc<MemoryDisk>,
    process: Option<Process>,
    /// Why its last process ended by itself.
    last_words: String,
}

struct Process {
    host: SimHost,
    /// Starts the node and keeps it, as the binary does.
    life: Pin<Box<dyn Future<Output = String>>>,
    progress: Progress,
    sigterm: Arc<Notify>,
    is_suspended: bool,
}

/// Runs `scenario` with machines on which nothing runs yet.
fn run<T>(seed: u64, settings: &[&str], scenario: impl AsyncFnOnce(&mut Cluster) -> T) -> T {
    let with_world = |world: SimWorld| async {
        let client = world.start("client", Arc::default());
        let settings = settings.iter().map(|setting| (*setting).to_owned()).collect();
        let mut cluster = Cluster { world, settings, machines: Default::default(), client };
        let result = scenario(&mut cluster).await;
        (1..=4).for_each(|node| cluster.kill(node));
        result
    };
    sim::run_world(seed, with_world).0
}

impl Cluster {
    fn machine(&mut self, node: i32) -> &mut Machine {
        &mut self.machines[node as usize - 1]
    }

    fn start(&mut self, node: i32) {
        self.start_with(node, &[]);
    }

    fn start_all(&mut self) {
        NODES.into_iter().for_each(|node| self.start(node));
    }

    fn start_with(&mut self, node: i32, more: &[&str]) {
        if self.machine(node).process.is_some() {
            return;
        }
        let mut set = vec![
            format!("node.id={node}"),
            "listeners=PLAINTEXT://:9092,CONTROLLER://:9093".to_owned(),
            format!("advertised.listeners=PLAINTEXT://{}:9092", name(node)),
            "controller.listener.names=CONTROLLER".to_owned(),
            "log.dirs=/data".to_owned(),
            "offsets.topic.num.partitions=1".to_owned(),
            "metadata.log.max.record.bytes.between.snapshots=4000".to_owned(),
        ];
        set.extend(self.settings.iter().cloned().chain(more.iter().map(|more| (*more).to_owned())));
        let mut config =
            config::load(&Sources { set, ..Default::default() }, Some("here")).expect("valid").config;
        config.cluster_id = Some("kLaMmPeErKaFkA0000000A".to_owned());
        let disk = self.machine(node).disk.clone();
        let (host, progress, sigterm) =
            (self.world.start(&name(node), disk), Progress::default(), Arc::<Notify>::default());
        let own = (host.clone(), progress.clone(), sigterm.clone());
        let life = Box::pin(async move {
            let (host, progress, sigterm) = own;
            let running = match Box::pin(Broker::start_with(host, config, &progress)).await {
                Ok(running) => running,
                Err(error) => return error.to_string(),
            };
            tokio::select! { biased;
                why = running.lost() => return why,
                () = sigterm.notified() => {}
            }
            format!("stopped cleanly: {}", running.stop().await)
        });
        self.machine(node).process = Some(Process { host, life, progress, sigterm, is_suspended: false });
    }

    /// What `work` gives, while the nodes live.
    async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        std::future::poll_fn(|cx| {
            for machine in &mut self.machines {
                if let Some(process) = machine.process.as_mut().filter(|process| !process.is_suspended)
                    && let std::task::Poll::Ready(last_words) = process.life.as_mut().poll(cx)
                {
                    process.host.kill();
                    (machine.process, machine.last_words) = (None, last_words);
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
                for node in NODES {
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
        if let Some(process) = self.machine(node).process.take() {
            process.host.kill();
        }
    }

    fn cut_power(&mut self, node: i32) {
        if let Some(process) = self.machine(node).process.take() {
            self.machine(node).disk = process.host.cut_power();
        }
    }

    fn lose_disk(&mut self, node: i32) {
        self.cut_power(node);
        self.machine(node).disk = Arc::default();
    }

    fn set_suspended(&mut self, node: i32, is_suspended: bool) {
        if let Some(process) = &mut self.machine(node).process {
            process.is_suspended = is_suspended;
            if is_suspended { process.host.suspend() } else { process.host.resume() }
        }
    }

    /// Ends all faults but those that ended a process.
    fn heal(&mut self) {
        for node in NODES {
            NODES.into_iter().filter(|to| *to != node).for_each(|to| self.world.heal(&name(node), &name(to)));
            self.set_suspended(node, false);
            self.machine(node).disk.clear_faults();
            self.machine(node).disk.set_capacity_bytes(None);
        }
    }
}
