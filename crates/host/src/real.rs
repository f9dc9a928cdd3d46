//! The real machine: tokio's scheduler and sockets, and the system's clocks and disk.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "implements Host on the real machine"
)]

use std::io;
use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant, SystemTime};

use klamm_log::disk::{Disk, WatchedDisk, thread_waits};
use klamm_protocol::time::{BootMs, MonoMs, WallMs};
use klamm_util::sync::Poison;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

use crate::clock::ReferenceClock;
use crate::machine::{AnyJob, AnyOutput, BoxFuture, Machine, Pool};
use crate::panics::Panics;
use crate::pressure::DirPressure;
use crate::socket::{Listener, Socket};
use crate::tcp::{TcpListener, TcpTransport};

/// The maximum number of concurrent cold reads. They share tokio's 512 blocking threads with flushes, so the
/// limit ensures that a flush finds a thread however many clients read from a slow disk. They also share the
/// device with flushes, and this many reads are enough to keep it busy.
const COLD_READS_MAX: usize = 32;

pub(crate) struct RealMachine {
    started: Instant,
    disk: Arc<dyn Disk>,
    cold_reads: Arc<Semaphore>,
    /// Limits CPU-bound jobs to the number of cores. More would only take CPU time from the network workers.
    cpu_jobs: Arc<Semaphore>,
    core_count: usize,
    panics: Panics,
    reference_clock: ReferenceClock,
}

impl RealMachine {
    pub(crate) fn new(disk: Arc<dyn Disk>) -> Self {
        let cold_reads = Arc::new(Semaphore::new(COLD_READS_MAX));
        let core_count = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
        let cpu_jobs = Arc::new(Semaphore::new(core_count));
        let reference_clock = ReferenceClock::new(system_wall(), boot_time());
        let disk = Arc::new(WatchedDisk::new(disk));
        Self {
            started: Instant::now(),
            reference_clock,
            disk,
            cold_reads,
            cpu_jobs,
            core_count,
            panics: Panics::default(),
        }
    }
}

impl Machine for RealMachine {
    fn scale_down_factor(&self) -> u32 {
        1
    }

    fn mono(&self) -> MonoMs {
        MonoMs(u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    fn mono_us(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    fn boot_time(&self) -> BootMs {
        boot_time()
    }

    fn system_wall(&self) -> WallMs {
        system_wall()
    }

    fn reference_clock(&self) -> &ReferenceClock {
        &self.reference_clock
    }

    fn random(&self) -> u128 {
        let mut bytes = [0u8; 16];
        getrandom::fill(&mut bytes).expect("the operating system provides random numbers");
        u128::from_ne_bytes(bytes)
    }

    fn disk(&self) -> Arc<dyn Disk> {
        self.disk.clone()
    }

    fn descriptors_max(&self) -> usize {
        crate::process::open_files_limit().and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
    }

    fn core_count(&self) -> usize {
        self.core_count
    }

    fn panics(&self) -> &Panics {
        &self.panics
    }

    fn spawn(&self, _name: &'static str, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }

    fn offload(&self, pool: Pool, job: AnyJob) -> BoxFuture<'_, AnyOutput> {
        Box::pin(async move {
            let permit = match pool {
                // The semaphores are never closed.
                Pool::ColdRead => self.cold_reads.clone().acquire_owned().await.ok(),
                Pool::Cpu => self.cpu_jobs.clone().acquire_owned().await.ok(),
                Pool::Flush => None,
            };
            let job = move || {
                // The job owns the permit, so it is held until the job ends even if the caller stops waiting.
                let _permit = permit;
                job()
            };
            match tokio::task::spawn_blocking(job).await {
                Ok(result) => result,
                Err(error) => match error.try_into_panic() {
                    Ok(panic) => resume_unwind(panic),
                    // A job is cancelled only when the runtime shuts down, and then its result is not needed.
                    Err(_) => std::future::pending().await,
                },
            }
        })
    }

    fn run_parallel(&self, jobs: Vec<AnyJob>, threads: usize) -> Vec<AnyOutput> {
        let count = jobs.len();
        let queue = Mutex::new(jobs.into_iter().enumerate());
        let (sender, receiver) = mpsc::channel();
        let drain = Arc::new(move || {
            let take = || queue.lock().unpoisoned().next();
            while let Some((position, job)) = take() {
                let _ = sender.send((position, catch_unwind(AssertUnwindSafe(job))));
            }
        });

        // The helpers come from tokio's pool, which keeps its threads. This thread never waits for one to start.
        for _ in 1..threads.min(count) {
            let drain = drain.clone();
            tokio::task::spawn_blocking(move || drain());
        }
        drain();

        let mut results: Vec<Option<_>> = (0..count).map(|_| None).collect();
        for (position, result) in receiver.iter().take(count) {
            results[position] = Some(result);
        }
        results
            .into_iter()
            .flatten()
            .map(|result| result.unwrap_or_else(|panic| resume_unwind(panic)))
            .collect()
    }

    fn can_park_jobs(&self) -> bool {
        true
    }

    fn can_flush_inline(&self) -> bool {
        true
    }

    fn maybe_slow(&self, pressure: &DirPressure, job: &mut dyn FnMut()) {
        let mut timed = |began: MonoMs| {
            let waits_before = pressure.is_watched(began).then(thread_waits);
            job();
            let ended = self.mono();
            if ended.since_ms(began) >= DirPressure::SLOW_WRITE_MS {
                pressure.record_write(began, ended, waits_before.map(|before| thread_waits() != before));
            }
        };
        let now = self.mono();
        if pressure.is_slow(now) && !is_current_thread_runtime() {
            // Restart the timer, because the thread switch is not part of the write.
            tokio::task::block_in_place(|| timed(self.mono()));
        } else {
            timed(now);
        }
    }

    fn bind<'a>(&'a self, name: &'a str, port: u16) -> BoxFuture<'a, io::Result<Listener>> {
        Box::pin(async move {
            if name.is_empty() {
                return TcpListener::bind_all_interfaces(port).map(Listener::Real);
            }
            let addresses = self.resolve(name).await?;
            TcpListener::bind(&addresses, port).map(Listener::Real)
        })
    }

    fn connect<'a>(&'a self, name: &'a str, port: u16) -> BoxFuture<'a, io::Result<Socket>> {
        Box::pin(
            async move { TcpTransport::connect(&self.resolve(name).await?, port).await.map(Socket::Real) },
        )
    }

    fn resolve<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>> {
        Box::pin(async move {
            Ok(tokio::net::lookup_host((name, 0)).await?.map(|address| address.ip()).collect())
        })
    }
}

/// This goes through the C library like the other clocks, so that a tool such as libfaketime sees all of them.
#[allow(unsafe_code, reason = "rustix bypasses the C library")]
fn boot_time() -> BootMs {
    #[cfg(target_os = "linux")]
    const CLOCK: libc::clockid_t = libc::CLOCK_BOOTTIME;
    // On macOS this clock counts sleep, and `Instant` uses another one.
    #[cfg(not(target_os = "linux"))]
    const CLOCK: libc::clockid_t = libc::CLOCK_MONOTONIC;

    // SAFETY: `timespec` is a plain C struct for which all zeros is a valid value.
    let mut time: libc::timespec = unsafe { std::mem::zeroed() };
    // SAFETY: the call only writes to `time`, which outlives it.
    let result = unsafe { libc::clock_gettime(CLOCK, &raw mut time) };
    assert_eq!(result, 0, "the system has a monotonic clock");
    BootMs(time.tv_sec as u64 * 1_000 + time.tv_nsec as u64 / 1_000_000)
}

fn system_wall() -> WallMs {
    // A clock set before 1970 reads as 1970, because negative timestamps have special meanings in Kafka.
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or(Duration::ZERO);
    WallMs(i64::try_from(since.as_millis()).unwrap_or(i64::MAX))
}

/// Returns true on a current-thread runtime, which has no other thread for its tasks and panics in
/// `block_in_place`.
fn is_current_thread_runtime() -> bool {
    Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::CurrentThread)
}

#[cfg(test)]
mod tests {
    use bytes::{Bytes, BytesMut};
    use klamm_log::disk::RealDisk;

    use super::*;
    use crate::host::Host;
    use crate::out_queue::{OutPart, OutQueue};
    use crate::transport::{Interest, Transport as _};

    #[tokio::test]
    async fn maybe_slow_works_on_a_current_thread_runtime() {
        let host = Host::real();
        let pressure = DirPressure::default();
        pressure.record_write(host.mono(), host.mono().plus_ms(3_600_000), Some(true));
        assert_eq!(host.maybe_slow(&pressure, || 7), 7);
    }

    #[tokio::test]
    async fn items_are_mapped_at_the_same_time_and_keep_their_order() {
        let all_running = std::sync::Barrier::new(4);
        let double = move |number: u32| {
            all_running.wait();
            2 * number
        };
        assert_eq!(Host::real().map_parallel((0..8).collect(), 4, double), [0, 2, 4, 6, 8, 10, 12, 14]);
    }

    #[tokio::test]
    #[should_panic(expected = "the third item")]
    async fn a_panic_in_any_item_reaches_the_caller() {
        Host::real().map_parallel(vec![1, 2, 3, 4], 4, |number| assert_ne!(number, 3, "the third item"));
    }

    #[tokio::test]
    async fn a_connection_carries_bytes_both_ways() {
        let host = Host::real();
        let mut listener = host.bind("127.0.0.1", 0).await.unwrap();
        let port = listener.local_address().unwrap().port();
        let refused = host.connect("127.0.0.1", port).await.err().unwrap();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        listener.listen().unwrap();
        let mut near = host.connect("127.0.0.1", port).await.unwrap();
        let (mut far, _) = listener.accept().await.unwrap();
        for _ in 0..2 {
            let mut queue = OutQueue::default();
            queue.push(OutPart::Bytes(Bytes::from_static(b"hello")));
            near.try_send(&mut queue, usize::MAX).unwrap();
            let mut received = BytesMut::with_capacity(99);
            far.ready(Interest { read: true, write: false }).await.unwrap();
            far.try_read(&mut received).unwrap();
            assert_eq!(received, "hello");
            std::mem::swap(&mut near, &mut far);
        }
    }

    #[tokio::test]
    async fn a_flush_runs_however_many_cold_reads_wait_for_the_disk() {
        let machine = Arc::new(RealMachine::new(Arc::new(RealDisk)));
        let host = Host(machine.clone());
        let (unblock_disk, disk) = mpsc::channel::<()>();
        let disk = Arc::new(std::sync::Mutex::new(disk));
        let reads: Vec<_> = (0..600)
            .map(|_| {
                let host = host.clone();
                let disk = disk.clone();
                tokio::spawn(async move {
                    // This blocks until the sender is dropped.
                    host.offload(Pool::ColdRead, move || disk.lock().expect("no panic").recv().is_err()).await
                })
            })
            .collect();
        while machine.cold_reads.available_permits() > 0 {
            tokio::task::yield_now().await;
        }
        assert!(host.offload(Pool::Flush, || true).await);
        drop(unblock_disk);
        for read in reads {
            assert!(read.await.expect("no panic"));
        }
    }
}
