//! Simulated hosts, which run on one thread with a paused clock, an in-memory network and disks, and one
//! seed.
//!
//! Every event that goes through a host is written to a trace, and the same seed produces the same trace. An
//! offloaded job runs as a single step, unless the run interleaves jobs ([`run_interleaved`]). Most tests
//! need only one host ([`run`]). A [`SimWorld`] has several machines, which can be killed and partitioned
//! from each other ([`run_world`]).
//!
//! This module deliberately injects no faults on its own. Faults come from the scenario and from the
//! simulated disk.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "implements Host on simulated time")]

mod job;
mod node;
mod task;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard};

use klamm_log::disk::{MemoryDisk, simulate_waits};
use klamm_util::sync::Poison;

use self::job::{Worker, WorkerWaits};
pub use self::node::{SimHost, WALL_START_MS};
use crate::sim_net::{Interface, Network, Timeline};

/// Runs `scenario` on one host in a new simulation, and returns its result and the event trace.
pub fn run<T, F: Future<Output = T>>(seed: u64, scenario: impl FnOnce(SimHost) -> F) -> (T, Vec<String>) {
    run_on(seed, Arc::new(MemoryDisk::default()), scenario)
}

/// Like [`run`], but on the disk from an earlier run.
pub fn run_on<T, F: Future<Output = T>>(
    seed: u64,
    disk: Arc<MemoryDisk>,
    scenario: impl FnOnce(SimHost) -> F,
) -> (T, Vec<String>) {
    run_with(seed, false, |world| scenario(world.start_at(Ipv4Addr::LOCALHOST.into(), "", disk)))
}

/// Like [`run_on`], but offloaded jobs wait for the disk: other work can run between any two of their steps,
/// and slow syncs take simulated time. The run ends by killing the process, even in the middle of a job.
pub fn run_interleaved<T, F: Future<Output = T>>(
    seed: u64,
    disk: Arc<MemoryDisk>,
    scenario: impl FnOnce(SimHost) -> F,
) -> (T, Vec<String>) {
    run_with(seed, true, |world| scenario(world.start_at(Ipv4Addr::LOCALHOST.into(), "", disk)))
}

/// Like [`run`], but the world starts without machines, and `scenario` starts them.
pub fn run_world<T, F: Future<Output = T>>(
    seed: u64,
    scenario: impl FnOnce(SimWorld) -> F,
) -> (T, Vec<String>) {
    run_with(seed, false, scenario)
}

/// Like [`run_world`], but offloaded jobs are interleaved as in [`run_interleaved`].
pub fn run_world_interleaved<T, F: Future<Output = T>>(
    seed: u64,
    scenario: impl FnOnce(SimWorld) -> F,
) -> (T, Vec<String>) {
    run_with(seed, true, scenario)
}

fn run_with<T, F: Future<Output = T>>(
    seed: u64,
    interleaves_jobs: bool,
    scenario: impl FnOnce(SimWorld) -> F,
) -> (T, Vec<String>) {
    let mut result = None;
    let slot = &mut result;
    let trace = run_erased(
        seed,
        interleaves_jobs,
        Box::new(|world| Box::pin(async { *slot = Some(scenario(world).await) })),
    );
    (result.expect("the scenario has run to its end"), trace)
}

/// A scenario without its type, so that the runtime is compiled once instead of once for each test.
type Scenario<'a> = Box<dyn FnOnce(SimWorld) -> Pin<Box<dyn Future<Output = ()> + 'a>> + 'a>;

fn run_erased(seed: u64, interleaves_jobs: bool, scenario: Scenario<'_>) -> Vec<String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime without I/O can always be built");

    let entered = runtime.enter();
    let world = SimWorld(Arc::new(WorldState {
        timeline: Timeline::new(seed),
        network: Arc::default(),
        worker: Arc::default(),
        interleaves_jobs,
        hosts: Mutex::default(),
    }));
    drop(entered);

    simulate_waits(Some(Rc::new(WorkerWaits(world.0.worker.clone()))));
    let run = scenario(world.clone());
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| runtime.block_on(run))) {
        // Leak the tasks instead of dropping them, because a job may hold a lock on their data.
        std::mem::forget(runtime);
        resume_unwind(panic);
    }

    let trace = world.0.timeline.take_trace();
    for host in world.hosts().values() {
        host.kill_jobs();
    }
    drop(runtime);
    simulate_waits(None);
    trace
}

/// A network of simulated machines, each with a name, an address, a disk and one process. Clones share the
/// world.
#[derive(Clone)]
pub struct SimWorld(Arc<WorldState>);

struct WorldState {
    timeline: Timeline,
    network: Arc<Network>,
    worker: Arc<Worker>,
    interleaves_jobs: bool,
    /// The most recent process of each machine.
    hosts: Mutex<BTreeMap<IpAddr, SimHost>>,
}

impl SimWorld {
    /// Starts a machine's process on `disk`. The first machine has the address 10.0.0.1, and each machine
    /// keeps its address across restarts. Other machines can also reach it by name.
    ///
    /// # Panics
    /// Panics if the machine's previous process is still running.
    #[must_use]
    pub fn start(&self, name: &str, disk: Arc<MemoryDisk>) -> SimHost {
        let next = u32::try_from(self.hosts().len()).expect("the machine count fits in u32") + 1;
        let next = Ipv4Addr::from(Ipv4Addr::new(10, 0, 0, 0).to_bits() + next);
        let host = self.start_at(self.0.network.resolve(name).unwrap_or(next.into()), name, disk);
        host.trace(format_args!("starts"));
        host
    }

    /// Makes `name` resolve to `machine` as well.
    pub fn add_name(&self, name: &str, machine: &str) {
        self.0.network.add_name(name, self.ip(machine));
    }

    /// Sets the latency from one machine to another. The reverse direction has its own setting.
    pub fn set_delay_ms(&self, from: &str, to: &str, delay_ms: u64) {
        self.0.timeline.trace(format_args!("{from} -> {to} takes {delay_ms} ms"));
        self.0.network.set_delay_ms(self.ip(from), self.ip(to), delay_ms);
    }

    /// Cuts the link from one machine to another, leaving the reverse direction intact. Data that is in
    /// flight or sent later is held back until [`SimWorld::heal`], as TCP would retransmit it, unless its
    /// connection dies first.
    pub fn cut(&self, from: &str, to: &str) {
        self.0.timeline.trace(format_args!("{from} -> {to} is cut"));
        self.0.network.set_cut(self.ip(from), self.ip(to), true);
    }

    /// Makes data that a cut link held back arrive with TCP's next retransmission instead of when the link
    /// heals. After a long cut, a new connection can then overtake an old one.
    pub fn back_off_retransmissions(&self) {
        self.0.network.back_off();
    }

    /// Restores a link after [`SimWorld::cut`].
    pub fn heal(&self, from: &str, to: &str) {
        self.0.timeline.trace(format_args!("{from} -> {to} is healed"));
        self.0.network.set_cut(self.ip(from), self.ip(to), false);
    }

    fn start_at(&self, ip: IpAddr, name: &str, disk: Arc<MemoryDisk>) -> SimHost {
        let WorldState { timeline, network, worker, interleaves_jobs, .. } = &*self.0;
        let is_free = self.hosts().get(&ip).is_none_or(SimHost::is_killed);
        assert!(is_free, "{name} is still running");
        let timeline = timeline.for_node(name);
        network.switch_on(name, ip);
        let interface = Interface::new(network.clone(), ip, timeline.clone());
        let host = SimHost::new(timeline, interface, disk, worker.clone(), *interleaves_jobs);
        self.hosts().insert(ip, host.clone());
        host
    }

    fn ip(&self, name: &str) -> IpAddr {
        self.0.network.resolve(name).expect("the machine has been started before")
    }

    fn hosts(&self) -> MutexGuard<'_, BTreeMap<IpAddr, SimHost>> {
        self.0.hosts.lock().unpoisoned()
    }
}

#[cfg(test)]
mod tests;
