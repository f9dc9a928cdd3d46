//! The operations that differ between a real machine and a simulated one.
//!
//! [`Host`](crate::Host) documents them. It erases the types of tasks and jobs before it calls a [`Machine`], so the code
//! that schedules them is compiled only once.

use std::any::Any;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;

use klamm_log::disk::Disk;
use klamm_protocol::time::{BootMs, MonoMs, WallMs};

use crate::clock::ReferenceClock;
use crate::panics::Panics;
use crate::pressure::DirPressure;
use crate::socket::{Listener, Socket};

/// The thread pool that an offloaded job runs on. Offloading keeps a slow disk from blocking a network
/// worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pool {
    /// Flushes and other writes that must reach the disk.
    Flush,
    /// Reads that are expected to touch the disk.
    ColdRead,
    /// Long CPU-bound work, such as large decompressions.
    Cpu,
}

pub(crate) type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;
pub(crate) type AnyJob = Box<dyn FnOnce() -> AnyOutput + Send>;
pub(crate) type AnyOutput = Box<dyn Any + Send>;

pub(crate) trait Machine: Send + Sync {
    fn scale_down_factor(&self) -> u32;
    fn mono(&self) -> MonoMs;
    fn mono_us(&self) -> u64;
    fn boot_time(&self) -> BootMs;
    fn system_wall(&self) -> WallMs;
    fn reference_clock(&self) -> &ReferenceClock;
    fn random(&self) -> u128;
    fn disk(&self) -> Arc<dyn Disk>;
    fn descriptors_max(&self) -> usize;
    fn core_count(&self) -> usize;
    fn panics(&self) -> &Panics;

    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>);
    fn offload(&self, pool: Pool, job: AnyJob) -> BoxFuture<'_, AnyOutput>;
    /// Returns the outputs in the order of the jobs.
    fn run_parallel(&self, jobs: Vec<AnyJob>, threads: usize) -> Vec<AnyOutput>;
    fn can_park_jobs(&self) -> bool;
    fn can_flush_inline(&self) -> bool;
    /// Calls `job` exactly once.
    fn maybe_slow(&self, pressure: &DirPressure, job: &mut dyn FnMut());

    fn bind<'a>(&'a self, name: &'a str, port: u16) -> BoxFuture<'a, io::Result<Listener>>;
    fn connect<'a>(&'a self, name: &'a str, port: u16) -> BoxFuture<'a, io::Result<Socket>>;
    fn resolve<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>>;
}
