//! Simulated hosts: one thread, a paused clock, a network and disks in memory, one seed.
//!
//! Every event that crosses a host is written to a trace; the same seed gives the
//! same trace. An offloaded job is one step, unless the run lets jobs wait ([`run_interleaved`]).
//! One host is enough for most ([`run`]); a [`SimWorld`] has several machines, which can be killed and cut off from each
//! other ([`run_world`]). What it deliberately does not have: faults that come by themselves; a scenario brings those,
//! and the disk's own simulation.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "implements Host on simulated time")]

mod connection;
mod job;
mod network;
mod node;
mod task;
mod timeline;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard};

use klamm_log::disk::{MemoryDisk, simulate_waits};

pub use self::connection::SimTransport;
use self::job::{OnWorker, Worker};
pub use self::network::SimListener;
use self::network::{Interface, Network};
pub use self::node::{SimHost, WALL_START_MS};
use self::timeline::Timeline;

/// Runs `scenario` in a world of its own and returns its result with the trace of events.
pub fn run<T, F: Future<Output = T>>(seed: u64, scenario: impl FnOnce(SimHost) -> F) -> (T, Vec<String>) {
    run_on(seed, Arc::new(MemoryDisk::default()), scenario)
}

/// As [`run`], on a disk that an earlier run left behind.
pub fn run_on<T, F: Future<Output = T>>(
    seed: u64,
    disk: Arc<MemoryDisk>,
    scenario: impl FnOnce(SimHost) -> F,
) -> (T, Vec<String>) {
    run_with(seed, false, |world| scenario(world.start_at(Ipv4Addr::LOCALHOST.into(), "", disk)))
}

/// As [`run_on`], and offloaded jobs wait for the disk: others go on between any two of their steps, and slow syncs take
/// their time. The end is a kill, also in the middle of a job.
pub fn run_interleaved<T, F: Future<Output = T>>(
    seed: u64,
    disk: Arc<MemoryDisk>,
    scenario: impl FnOnce(SimHost) -> F,
) -> (T, Vec<String>) {
    run_with(seed, true, |world| scenario(world.start_at(Ipv4Addr::LOCALHOST.into(), "", disk)))
}

/// Runs `scenario` in a world without machines; it starts them. Else as [`run`].
pub fn run_world<T, F: Future<Output = T>>(
    seed: u64,
    scenario: impl FnOnce(SimWorld) -> F,
) -> (T, Vec<String>) {
    run_with(seed, false, scenario)
}

/// As [`run_world`], and offloaded jobs wait as in [`run_interleaved`].
pub fn run_world_interleaved<T, F: Future<Output = T>>(
    seed: u64,
    scenario: impl FnOnce(SimWorld) -> F,
) -> (T, Vec<String>) {
    run_with(seed, true, scenario)
}

fn run_with<T, F: Future<Output = T>>(
    seed: u64,
    do_jobs_wait: bool,
    scenario: impl FnOnce(SimWorld) -> F,
) -> (T, Vec<String>) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime without I/O can always be built");
    let entered = runtime.enter();
    let world = SimWorld(Arc::new(World {
        timeline: Timeline::new(seed),
        network: Arc::default(),
        worker: Arc::default(),
        do_jobs_wait,
        hosts: Mutex::default(),
    }));
    drop(entered);
    simulate_waits(Some(Rc::new(OnWorker(world.0.worker.clone()))));
    let run = async { scenario(world.clone()).await };
    let result = match catch_unwind(AssertUnwindSafe(|| runtime.block_on(run))) {
        Ok(result) => result,
        Err(panic) => {
            // Its tasks stay as they are: what they hold may be locked by a job.
            std::mem::forget(runtime);
            resume_unwind(panic);
        }
    };
    let trace = world.0.timeline.take_trace();
    world.hosts().values().for_each(SimHost::kill_jobs);
    drop(runtime);
    simulate_waits(None);
    (result, trace)
}

/// Machines with a network between them, each with a name, an address, a disk and one process; clones share it.
#[derive(Clone)]
pub struct SimWorld(Arc<World>);

struct World {
    timeline: Timeline,
    network: Arc<Network>,
    worker: Arc<Worker>,
    do_jobs_wait: bool,
    /// The last process of each machine.
    hosts: Mutex<BTreeMap<IpAddr, SimHost>>,
}

impl SimWorld {
    /// Starts a machine's process on `disk`. The first machine is 10.0.0.1, and each keeps its address; others reach it
    /// by its name, too.
    ///
    /// # Panics
    /// The machine's last process still runs.
    #[must_use]
    pub fn start(&self, name: &str, disk: Arc<MemoryDisk>) -> SimHost {
        let next = u32::try_from(self.hosts().len()).expect("few machines") + 1;
        let next = Ipv4Addr::from(Ipv4Addr::new(10, 0, 0, 0).to_bits() + next);
        let host = self.start_at(self.0.network.look_up(name).unwrap_or(next.into()), name, disk);
        host.note(format_args!("starts"));
        host
    }

    /// From now on `name` resolves to `machine`, too.
    pub fn add_name(&self, name: &str, machine: &str) {
        self.0.network.add_name(name, self.ip(machine));
    }

    /// From now on what one machine sends takes so long to the other; the way back has a delay of its own.
    pub fn set_delay_ms(&self, from: &str, to: &str, delay_ms: u64) {
        self.0.timeline.note(format_args!("{from} -> {to} takes {delay_ms} ms"));
        self.0.network.set_delay_ms(self.ip(from), self.ip(to), delay_ms);
    }

    /// Cuts the link from one machine to the other; the way back stays. What is under way, or sent later, is kept back
    /// until [`SimWorld::heal`], as TCP would send it again, unless its connection dies before.
    pub fn cut(&self, from: &str, to: &str) {
        self.0.timeline.note(format_args!("{from} -> {to} is cut"));
        self.0.network.set_cut(self.ip(from), self.ip(to), true);
    }

    /// From now on, what a cut link has kept back arrives with TCP's next retransmission, not when the link heals. After a
    /// long cut a new connection then overtakes an old one.
    pub fn back_off_retransmissions(&self) {
        self.0.network.back_off();
    }

    /// Ends [`SimWorld::cut`].
    pub fn heal(&self, from: &str, to: &str) {
        self.0.timeline.note(format_args!("{from} -> {to} is whole"));
        self.0.network.set_cut(self.ip(from), self.ip(to), false);
    }

    fn start_at(&self, ip: IpAddr, name: &str, disk: Arc<MemoryDisk>) -> SimHost {
        let World { timeline, network, worker, do_jobs_wait, .. } = &*self.0;
        let is_free = self.hosts().get(&ip).is_none_or(SimHost::is_killed);
        assert!(is_free, "{name} still runs");
        let timeline = timeline.of_node(name);
        network.switch_on(name, ip);
        let interface = Interface::new(network.clone(), ip, timeline.clone());
        let host = SimHost::new(timeline, interface, disk, worker.clone(), *do_jobs_wait);
        self.hosts().insert(ip, host.clone());
        host
    }

    fn ip(&self, name: &str) -> IpAddr {
        self.0.network.look_up(name).expect("a machine that was started once")
    }

    fn hosts(&self) -> MutexGuard<'_, BTreeMap<IpAddr, SimHost>> {
        self.0.hosts.lock().expect("no holder panics")
    }
}

#[cfg(test)]
mod tests;
