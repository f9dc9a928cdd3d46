//! The world outside, as whatever runs in it sees it.

use std::future::Future;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use klamm_log::disk::Disk;
use klamm_protocol::time::{MonoMs, WallMs};

use crate::pressure::DirPressure;
use crate::transport::{Listener, Transport};

/// Where an offloaded job runs. A slow disk never holds up a network worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pool {
    /// Flushes and other writes that must reach the disk.
    Flush,
    /// Reads that are expected to touch the disk.
    ColdRead,
    /// Work that keeps a core busy for long, such as large decompressions.
    Cpu,
}

/// The world outside: clocks, randomness, tasks, network, disk.
pub trait Host: Clone + Send + Sync + 'static {
    /// A connection as this host makes it.
    type Transport: Transport;
    /// A listening socket as this host makes it.
    type Listener: Listener<Transport = Self::Transport>;
    /// How many times smaller than on a real machine what fills up over time is: a simulated history is short.
    const SMALLER_BY: u32 = 1;

    /// Now, on the clock that never goes back.
    fn mono(&self) -> MonoMs;
    /// The same in microseconds, for measuring.
    fn mono_us(&self) -> u64 {
        self.mono().0.saturating_mul(1_000)
    }
    /// Now, on the wall's clock.
    fn wall(&self) -> WallMs;
    /// 128 random bits; in the simulation they follow from the seed.
    fn random(&self) -> u128;
    /// The disk.
    fn disk(&self) -> Arc<dyn Disk>;
    /// Runs `task` beside the caller. `name` appears in traces.
    fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static);
    /// Waits until the monotonic clock shows `at`.
    fn sleep_until(&self, at: MonoMs) -> impl Future<Output = ()> + Send + 'static;
    /// Runs `job` where it may block.
    fn offload<T: Send + 'static>(
        &self,
        pool: Pool,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = T> + Send;
    /// Runs `work` on up to `threads` threads at once and returns when all are done. Blocks:
    /// only from within [`Host::offload`].
    fn run_parallel(&self, work: &(dyn Fn() + Sync), threads: usize);
    /// Runs `job`, a write, here and now, and notes how slow its directory is; while it is slow, in a way that lets this
    /// thread's other tasks go on elsewhere. That costs two changes of threads, and maybe a new one: what many do at
    /// once goes to the directory's work queue instead.
    fn maybe_slow<T>(&self, pressure: &DirPressure, job: impl FnOnce() -> T) -> T;
    /// Takes a port on every address of a host's name that this machine has; an empty one is every interface.
    fn bind(&self, name: &str, port: u16) -> impl Future<Output = io::Result<Self::Listener>> + Send;
    /// Connects to a port of a host's name: to the first of its addresses that takes the connection. One that does not
    /// answer holds it up for 10 seconds; who cannot wait so long drops the future.
    ///
    /// # Errors
    /// What the last address, or the look-up of the name, failed with.
    fn connect(&self, name: &str, port: u16) -> impl Future<Output = io::Result<Self::Transport>> + Send;
    /// The addresses of a name.
    fn look_up(&self, name: &str) -> impl Future<Output = io::Result<Vec<IpAddr>>> + Send;
}
