//! [`Host`], which is a node's interface to its environment.
//!
//! It is one type for real and simulated machines, so the code that uses it is not generic, and a simulation runs the same
//! machine code as a real node.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use klamm_log::disk::{Disk, RealDisk};
use klamm_protocol::time::{BootMs, Clocks, MonoMs, WallMs};

use crate::clock::ReferenceClock;
use crate::machine::{AnyJob, AnyOutput, BoxFuture, Machine, Pool};
use crate::panics::{Panics, VitalTask};
use crate::pressure::DirPressure;
use crate::real::RealMachine;
use crate::socket::{Listener, Socket};

/// A node's environment: clocks, randomness, tasks, the network and the disk. Clones share it.
#[derive(Clone)]
pub struct Host(pub(crate) Arc<dyn Machine>);

impl Host {
    /// Creates a host on the real machine, whose monotonic clock starts now. Its tasks, timers and sockets need a tokio
    /// runtime.
    #[must_use]
    pub fn real() -> Self {
        Self::real_with_disk(Arc::new(RealDisk))
    }

    /// Like [`Host::real`], but with another disk, such as an in-memory one.
    #[must_use]
    pub fn real_with_disk(disk: Arc<dyn Disk>) -> Self {
        Self(Arc::new(RealMachine::new(disk)))
    }

    /// The factor by which capacities that fill up over time are scaled down from a real machine, because
    /// simulation runs are short.
    pub fn scale_down_factor(&self) -> u32 {
        self.0.scale_down_factor()
    }

    /// The current time on the monotonic clock.
    #[inline]
    pub fn mono(&self) -> MonoMs {
        self.0.mono()
    }

    /// The current monotonic time in microseconds, for measurements.
    #[inline]
    pub fn mono_us(&self) -> u64 {
        self.0.mono_us()
    }

    /// The current time on the monotonic clock that counts sleep.
    pub fn boot_time(&self) -> BootMs {
        self.0.boot_time()
    }

    /// The time on the system's clock, which may be wrong. Use [`Host::wall`] instead.
    pub fn system_wall(&self) -> WallMs {
        self.0.system_wall()
    }

    /// The reference by which a wrong system clock is recognized.
    pub fn reference_clock(&self) -> &ReferenceClock {
        self.0.reference_clock()
    }

    /// The current wall-clock time. It is the cluster's time if the system's clock disagrees with that.
    pub fn wall(&self) -> WallMs {
        self.reference_clock().correct(self.system_wall(), || self.boot_time())
    }

    /// The wall-clock time together with the reference time, for decisions about what has expired.
    pub fn clocks(&self) -> Clocks {
        self.reference_clock().clocks(self.system_wall(), self.boot_time())
    }

    /// Waits until the monotonic clock reaches `at`.
    #[allow(clippy::disallowed_methods, reason = "a simulation pauses tokio's clock and advances it itself")]
    pub fn sleep_until(&self, at: MonoMs) -> impl Future<Output = ()> + Send + use<> {
        // tokio caps deadlines that are too far in the future. A year is effectively forever.
        let ahead = at.since_ms(self.mono()).min(365 * 24 * 3_600_000);
        tokio::time::sleep(Duration::from_millis(ahead))
    }

    /// Returns 128 random bits. In a simulation they are derived from the seed.
    pub fn random(&self) -> u128 {
        self.0.random()
    }

    /// The disk.
    pub fn disk(&self) -> Arc<dyn Disk> {
        self.0.disk()
    }

    /// The limit on open files and sockets.
    pub fn descriptors_max(&self) -> usize {
        self.0.descriptors_max()
    }

    /// The number of cores that the process may use.
    pub fn core_count(&self) -> usize {
        self.0.core_count()
    }

    /// The panics that end this node.
    pub fn panics(&self) -> &Panics {
        self.0.panics()
    }

    /// Runs `task` concurrently with the caller. If it panics, the node ends. `name` appears in traces.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_vital(name, Box::pin(task));
    }

    /// Like [`Host::spawn`], for a task that the node can do without, such as one client's connection.
    pub fn spawn_isolated(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.0.spawn(name, Box::pin(task));
    }

    /// Runs `job` on a thread that may block. The job does not start before the future is polled.
    pub fn offload<T: Send + 'static>(
        &self,
        pool: Pool,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = T> + Send {
        typed_future(self.0.offload(pool, erased(job)))
    }

    /// Runs `work` for each item, on this thread and up to `threads - 1` others, and returns the results in the order of
    /// the items. This blocks, so call it only from within [`Host::offload`].
    pub fn map_parallel<T: Send + 'static, U: Send + 'static>(
        &self,
        items: Vec<T>,
        threads: usize,
        work: impl Fn(T) -> U + Send + Sync + 'static,
    ) -> Vec<U> {
        let work = Arc::new(work);
        let jobs = items.into_iter().map(|item| {
            let work = work.clone();
            erased(move || work(item))
        });
        self.0.run_parallel(jobs.collect(), threads).into_iter().map(typed).collect()
    }

    /// Returns whether [`Host::maybe_slow`] can wait for a flush. A simulation cannot let time pass in it.
    pub fn can_flush_inline(&self) -> bool {
        self.0.can_flush_inline()
    }

    /// Returns whether a job may sleep until another thread wakes it. In a simulation, it must end instead.
    pub fn can_park_jobs(&self) -> bool {
        self.0.can_park_jobs()
    }

    /// Runs the write `job` on the calling thread and records its duration in `pressure`.
    ///
    /// While the directory is slow, this thread's other tasks are first moved to another thread. That costs
    /// two thread switches and possibly a new thread, so writes that many tasks do at once should use the
    /// directory's work queue instead.
    pub fn maybe_slow<T>(&self, pressure: &DirPressure, job: impl FnOnce() -> T) -> T {
        let mut job = Some(job);
        let mut output = None;
        self.0.maybe_slow(pressure, &mut || output = job.take().map(|job| job()));
        output.expect("a machine runs the job exactly once")
    }

    /// Binds `port` on every local address that `name` resolves to. An empty name means all interfaces.
    pub async fn bind(&self, name: &str, port: u16) -> io::Result<Listener> {
        self.0.bind(name, port).await
    }

    /// Connects to `port` on the first address of `name` that accepts the connection. An unresponsive address
    /// delays this by 10 seconds; drop the future to give up earlier.
    ///
    /// # Errors
    /// Returns the error from the last address, or from resolving the name.
    pub async fn connect(&self, name: &str, port: u16) -> io::Result<Socket> {
        self.0.connect(name, port).await
    }

    /// Resolves a host name to its addresses.
    pub async fn resolve(&self, name: &str) -> io::Result<Vec<IpAddr>> {
        self.0.resolve(name).await
    }

    fn spawn_vital(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        let vital = VitalTask { name, panics: self.panics().clone() };
        self.spawn_isolated(name, async move {
            let _vital = vital;
            task.await;
        });
    }
}

fn erased<T: Send + 'static>(job: impl FnOnce() -> T + Send + 'static) -> AnyJob {
    Box::new(move || Box::new(job()))
}

fn typed<T: 'static>(output: AnyOutput) -> T {
    *output.downcast().expect("a machine returns the output of the job that it was given")
}

/// As a separate function, this is compiled once for each output type instead of once for each job.
fn typed_future<T: 'static>(mut output: BoxFuture<'_, AnyOutput>) -> impl Future<Output = T> {
    std::future::poll_fn(move |context| output.as_mut().poll(context).map(typed))
}
