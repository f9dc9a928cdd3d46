//! One simulated machine with one process: its disk, its address, and the tasks and jobs that end when it is
//! killed.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Deref;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use klamm_log::disk::{Disk, MemoryDisk, WatchedDisk};
use klamm_protocol::time::{BootMs, MonoMs, WallMs};
use tokio::sync::oneshot;

use super::job::{Job, Jobs, Worker};
use super::task::Tasks;
use crate::clock::ReferenceClock;
use crate::host::Host;
use crate::machine::{AnyJob, AnyOutput, BoxFuture, Machine, Pool};
use crate::panics::Panics;
use crate::pressure::DirPressure;
use crate::sim_net::{Interface, Timeline};
use crate::socket::{Listener, Socket};

/// On average, one in this many writes is reported as slow, although no time passes.
const SLOW_WRITE_EVERY: u64 = 32;
/// An interleaved job yields before one in this many disk operations, on average.
const PAUSE_EVERY: u64 = 4;
/// The wall-clock time at which a simulation starts: 2026-01-01 UTC.
pub const WALL_START_MS: i64 = 1_767_225_600_000;

/// A [`Host`] on simulated time, together with the controls that a test has over it. It represents one process, from its
/// start until it is killed.
#[derive(Clone)]
pub struct SimHost {
    host: Host,
    node: Arc<Node>,
}

impl Deref for SimHost {
    type Target = Host;

    fn deref(&self) -> &Host {
        &self.host
    }
}

struct Node {
    timeline: Timeline,
    interface: Arc<Interface>,
    disk: Arc<MemoryDisk>,
    worker: Arc<Worker>,
    tasks: Arc<Tasks>,
    jobs: Arc<Jobs>,
    interleaves_jobs: bool,
    is_killed: AtomicBool,
    wall_ahead_ms: AtomicI64,
    slept_ms: AtomicU64,
    panics: Panics,
    descriptors_max: AtomicUsize,
    reference_clock: ReferenceClock,
    watched_disk: Arc<WatchedDisk>,
}

impl SimHost {
    pub(super) fn new(
        timeline: Timeline,
        interface: Arc<Interface>,
        disk: Arc<MemoryDisk>,
        worker: Arc<Worker>,
        interleaves_jobs: bool,
    ) -> Self {
        // Code that is not offloaded must not block on the device.
        disk.forbid_waits(true);
        let tasks = Tasks::new(worker.clone());
        let jobs = Jobs::new(disk.clone());
        let is_killed = AtomicBool::new(false);
        let wall_ahead_ms = AtomicI64::new(0);
        let node = Arc::new(Node {
            reference_clock: ReferenceClock::new(WallMs(WALL_START_MS), BootMs(0)),
            watched_disk: Arc::new(WatchedDisk::new(disk.clone())),
            timeline,
            interface,
            disk,
            worker,
            tasks,
            jobs,
            interleaves_jobs,
            is_killed,
            wall_ahead_ms,
            slept_ms: AtomicU64::new(0),
            panics: Panics::default(),
            descriptors_max: AtomicUsize::new(1 << 20),
        });
        Self { host: Host(node.clone()), node }
    }

    /// Returns the host without the controls, for code that keeps it.
    #[must_use]
    pub fn to_host(&self) -> Host {
        self.host.clone()
    }

    /// Connects to a listener on this machine without delay. The connection belongs to a separate client
    /// process, so killing this one does not close the client's end.
    ///
    /// # Errors
    /// Returns `ConnectionRefused` if nothing is listening on the address.
    pub fn connect_client(&self, address: SocketAddr) -> io::Result<Socket> {
        self.node.interface.connect_local(address).map(Socket::Simulated)
    }

    /// The machine's address.
    #[must_use]
    pub fn ip(&self) -> IpAddr {
        self.node.interface.ip()
    }

    /// Writes a line to the trace.
    pub fn trace(&self, event: std::fmt::Arguments<'_>) {
        self.node.timeline.trace(event);
    }

    /// Kills the process. Its tasks and jobs end wherever they are, and its connections and ports are closed.
    /// The disk is left as it is for the next start.
    ///
    /// Only resources that tasks own are released, so a disk lock that the scenario itself holds remains. If
    /// a task of this process calls this, that task ends at its next await.
    pub fn kill(&self) {
        self.terminate("is killed", Interface::close);
    }

    /// Cuts the machine's power and returns the disk as the next start will find it.
    ///
    /// This is like [`SimHost::kill`], except that the connections are not closed. A peer learns that they
    /// are gone only when it sends data and the machine is powered on again.
    #[must_use]
    pub fn cut_power(&self) -> Arc<MemoryDisk> {
        let disk = self.node.disk.after_power_cut(self.node.timeline.next_random());
        self.terminate("loses its power", Interface::switch_off);
        Arc::new(disk)
    }

    /// Suspends the process like SIGSTOP. Its tasks pause, while its clocks keep running and its connections
    /// stay open.
    pub fn suspend(&self) {
        self.trace(format_args!("is suspended"));
        self.node.tasks.suspend();
    }

    /// Runs `check` whenever a task of this process has made a step.
    ///
    /// # Panics
    /// Panics if the process already has a check.
    pub fn check_each_step(&self, check: impl Fn() + Send + Sync + 'static) {
        assert!(self.node.tasks.step_check.set(Box::new(check)).is_ok(), "a process has only one check");
    }

    /// Resumes the process like SIGCONT.
    pub fn resume(&self) {
        self.node.tasks.resume();
    }

    /// Sets this machine's wall clock offset from the simulation's clock. The offset may be negative.
    pub fn set_wall_ahead_ms(&self, ahead_ms: i64) {
        self.node.wall_ahead_ms.store(ahead_ms, Ordering::Relaxed);
    }

    /// Like [`SimHost::set_wall_ahead_ms`], for a clock that was already wrong when the process started.
    pub fn start_with_wall_ahead_ms(&self, ahead_ms: i64) {
        self.set_wall_ahead_ms(ahead_ms);
        self.node.reference_clock.restart_at(self.system_wall(), self.boot_time());
    }

    /// Moves the clocks as if the machine had just woken from a sleep of this length. Its timers have stood still.
    pub fn wake_after_ms(&self, slept_ms: u64) {
        self.node.slept_ms.fetch_add(slept_ms, Ordering::Relaxed);
    }

    /// Sets what [`Host::descriptors_max`] returns. The limit is not enforced.
    pub fn set_descriptors_max(&self, count: usize) {
        self.node.descriptors_max.store(count, Ordering::Relaxed);
    }

    /// Returns true after [`SimHost::kill`] or [`SimHost::cut_power`].
    #[must_use]
    pub fn is_killed(&self) -> bool {
        self.node.is_killed()
    }

    fn terminate(&self, event: &str, close: impl FnOnce(&Interface)) {
        if self.node.is_killed.swap(true, Ordering::Relaxed) {
            return;
        }
        self.trace(format_args!("{event}"));
        // Close the connections first, so that peers receive nothing that is sent while the rest is dropped.
        close(&self.node.interface);
        self.kill_jobs();
        self.node.tasks.kill();
    }

    /// Kills the jobs. This must happen before the tasks are dropped, because a job may hold a lock on their
    /// data.
    pub(super) fn kill_jobs(&self) {
        self.node.jobs.kill();
        self.node.disk.forbid_waits(false);
    }
}

impl Node {
    fn is_killed(&self) -> bool {
        self.is_killed.load(Ordering::Relaxed)
    }

    /// Returns `result`, or never completes if the process has been killed.
    async fn unless_killed<T>(&self, result: T) -> T {
        if self.is_killed() { std::future::pending().await } else { result }
    }

    fn check_alive(&self) -> io::Result<()> {
        if self.is_killed() { Err(io::Error::other("the process was killed")) } else { Ok(()) }
    }

    /// Runs a job that yields to other work whenever it waits. The job runs to completion even if its future
    /// is dropped.
    async fn offload_interleaved(&self, delay_ms: u64, work: AnyJob) -> AnyOutput {
        let (sender, result) = oneshot::channel();
        let timeline = self.timeline.clone();
        let pause_ms = move |slow_ms| {
            let is_pause = slow_ms > 0 || timeline.next_random().is_multiple_of(PAUSE_EVERY);
            is_pause.then(|| slow_ms + timeline.next_random() % 3)
        };
        let job = Job::start(pause_ms, move || {
            let _ = sender.send(catch_unwind(AssertUnwindSafe(work)));
        });

        let jobs = self.jobs.clone();
        jobs.add(job.clone());
        tokio::task::spawn(async move {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            while let Some(waits_ms) = jobs.resume(&job) {
                match waits_ms {
                    0 => tokio::task::yield_now().await,
                    _ => tokio::time::sleep(Duration::from_millis(waits_ms)).await,
                }
            }
            jobs.remove(&job);
        });

        match result.await {
            Ok(Ok(result)) => result,
            Ok(Err(panic)) => resume_unwind(panic),
            // A job is abandoned only when the simulation ends.
            Err(_) => std::future::pending().await,
        }
    }
}

impl Machine for Node {
    fn scale_down_factor(&self) -> u32 {
        1_024
    }

    fn mono(&self) -> MonoMs {
        self.timeline.now()
    }

    fn mono_us(&self) -> u64 {
        self.mono().0.saturating_mul(1_000)
    }

    fn boot_time(&self) -> BootMs {
        BootMs(self.mono().0 + self.slept_ms.load(Ordering::Relaxed))
    }

    fn reference_clock(&self) -> &ReferenceClock {
        &self.reference_clock
    }

    fn system_wall(&self) -> WallMs {
        let ahead_ms = self.wall_ahead_ms.load(Ordering::Relaxed);
        WallMs(WALL_START_MS + ahead_ms + i64::try_from(self.boot_time().0).unwrap_or(i64::MAX))
    }

    fn random(&self) -> u128 {
        u128::from(self.timeline.next_random()) << 64 | u128::from(self.timeline.next_random())
    }

    fn disk(&self) -> Arc<dyn Disk> {
        self.watched_disk.clone()
    }

    fn descriptors_max(&self) -> usize {
        self.descriptors_max.load(Ordering::Relaxed)
    }

    fn core_count(&self) -> usize {
        1
    }

    fn panics(&self) -> &Panics {
        &self.panics
    }

    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        self.timeline.trace(format_args!("spawn {name}"));
        self.tasks.spawn(task);
    }

    fn offload(&self, pool: Pool, job: AnyJob) -> BoxFuture<'_, AnyOutput> {
        Box::pin(async move {
            let delay_ms = self.timeline.next_random() % 4;
            self.timeline.trace(format_args!("offload {pool:?} takes {delay_ms} ms"));
            self.unless_killed(()).await;
            if self.interleaves_jobs {
                let result = self.offload_interleaved(delay_ms, job).await;
                return self.unless_killed(result).await;
            }
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            self.unless_killed(()).await;
            // Only an interleaved job can wait for a slow disk, or for another job that does.
            if self.disk.is_slow() || !self.jobs.is_empty() {
                let result = self.offload_interleaved(0, job).await;
                return self.unless_killed(result).await;
            }
            self.disk.forbid_waits(false);
            let result = job();
            self.disk.forbid_waits(true);
            result
        })
    }

    fn run_parallel(&self, jobs: Vec<AnyJob>, _threads: usize) -> Vec<AnyOutput> {
        jobs.into_iter().map(|job| job()).collect()
    }

    fn can_park_jobs(&self) -> bool {
        false
    }

    fn can_flush_inline(&self) -> bool {
        !self.disk.is_slow()
    }

    fn maybe_slow(&self, pressure: &DirPressure, job: &mut dyn FnMut()) {
        self.worker.run_blocking(&self.jobs, job);
        if self.timeline.next_random().is_multiple_of(SLOW_WRITE_EVERY) {
            let now = self.mono();
            pressure.record_write(now, now.plus_ms(DirPressure::SLOW_WRITE_MS), Some(true));
        }
    }

    fn bind<'a>(&'a self, name: &'a str, port: u16) -> BoxFuture<'a, io::Result<Listener>> {
        Box::pin(async move {
            self.check_alive()?;
            let ip =
                if name.is_empty() { Ipv4Addr::UNSPECIFIED.into() } else { self.interface.resolve(name)? };
            self.interface.bind(ip, port).map(Listener::Simulated)
        })
    }

    fn connect<'a>(&'a self, name: &'a str, port: u16) -> BoxFuture<'a, io::Result<Socket>> {
        Box::pin(async move {
            self.check_alive()?;
            let ip = self.interface.resolve(name)?;
            self.interface.connect(SocketAddr::new(ip, port)).await.map(Socket::Simulated)
        })
    }

    fn resolve<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>> {
        Box::pin(async move { Ok(vec![self.interface.resolve(name)?]) })
    }
}
