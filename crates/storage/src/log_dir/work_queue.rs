//! A queue for writes to a slow directory. It is served by a few threads that may block, so that network
//! workers never stall.
//!
//! A task that has locked a log or a state machine and finds the directory slow queues it here with its
//! remaining work, and returns to its connection. This queue does not order anything. Work that arrives while
//! a log or state machine is locked is queued on that lock (see [`crate::turn`]).
//!
//! `block_in_place` is not used, because each call hands the worker to another thread. That quickly creates
//! hundreds of threads, which keep a directory slow by waiting for each other (see
//! `docs/adr/0013-a-lane-for-slow-directories.md`).
//!
//! **Invariants:** an append to a slow directory never blocks a network worker (see
//! `an_append_to_a_slow_directory_runs_on_its_work_queue` in `storage/src/partition/stress.rs`). At least one
//! thread runs until the queue is empty. Another thread is added only when no job has been taken for the
//! duration of a slow write.

use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};

use klamm_protocol::time::MonoMs;
use klamm_util::sync::Poison;

use super::DirState;
use klamm_host::{DirPressure, Host, Pool};

/// More threads would not make a slow disk faster.
const THREADS_MAX: usize = 8;

type Job = Box<dyn FnOnce() + Send>;

/// The work queue of one log directory.
#[derive(Default)]
pub(crate) struct WorkQueue(Mutex<Queue>);

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    threads: usize,
    taken_at: MonoMs,
}

impl WorkQueue {
    fn lock_queue(&self) -> MutexGuard<'_, Queue> {
        self.0.lock().unpoisoned()
    }

    fn take(&self, host: &Host) -> Option<Job> {
        let mut queue = self.lock_queue();
        let job = queue.jobs.pop_front();
        match job {
            Some(_) => queue.taken_at = host.mono(),
            None => queue.threads -= 1,
        }
        job
    }
}

impl Queue {
    /// Returns whether another thread is needed, and if so adds it to the count. The caller must start it.
    fn try_add_thread(&mut self, now: MonoMs) -> bool {
        let are_stuck = now.since_ms(self.taken_at) >= DirPressure::SLOW_WRITE_MS;
        let is_needed =
            !self.jobs.is_empty() && (self.threads == 0 || are_stuck && self.threads < THREADS_MAX);
        if is_needed {
            self.threads += 1;
            self.taken_at = now;
        }
        is_needed
    }
}

impl DirState {
    /// Returns whether a write to this directory is likely to block the calling thread.
    pub fn is_slow(&self, host: &Host) -> bool {
        self.is_delayed.load(Ordering::Relaxed) || self.pressure.is_still_slow(|| host.mono())
    }

    /// Queues `job` to run on a thread that may block.
    pub fn spawn_blocking(self: &Arc<Self>, host: &Host, job: impl FnOnce() + Send + 'static) {
        let needs_thread = {
            let mut queue = self.work_queue.lock_queue();
            queue.jobs.push_back(Box::new(job));
            queue.try_add_thread(host.mono())
        };
        if needs_thread {
            self.start_thread(host);
        }
    }

    fn start_thread(self: &Arc<Self>, host: &Host) {
        let dir = self.clone();
        let task_host = host.clone();
        host.spawn("slow writes", async move {
            let thread_dir = dir.clone();
            let thread_host = task_host.clone();
            let work = task_host.offload(Pool::Flush, move || {
                while let Some(job) = thread_dir.work_queue.take(&thread_host) {
                    // After a panic, the job's log or state machine has already handled the failure and the
                    // panic has been printed. Continue with the other jobs.
                    let _ = std::panic::catch_unwind(AssertUnwindSafe(job));
                }
            });

            let mut work = std::pin::pin!(work);
            loop {
                let next_check = task_host.mono().plus_ms(DirPressure::SLOW_WRITE_MS);
                tokio::select! { biased;
                    () = &mut work => return,
                    () = task_host.sleep_until(next_check) => {
                        if dir.work_queue.lock_queue().try_add_thread(task_host.mono()) {
                            dir.start_thread(&task_host);
                        }
                    }
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "these tests use real threads")]

    use std::sync::mpsc;
    use std::time::Duration;

    use klamm_log::disk::MemoryDisk;

    use super::*;
    use crate::testing::directory_on;
    use klamm_host::Host;

    #[tokio::test(flavor = "multi_thread")]
    async fn hanging_jobs_do_not_block_others_and_threads_stay_within_the_limit() {
        let dir = directory_on(&MemoryDisk::new());
        let host = Host::real();
        let (unblock_disk, disk) = mpsc::channel::<()>();
        let disk = Arc::new(Mutex::new(disk));

        for hanging in 1..THREADS_MAX {
            let disk = disk.clone();
            // This job blocks until the sender is dropped.
            dir.spawn_blocking(&host, move || assert!(disk.lock().unpoisoned().recv().is_err()));

            let (sender, ran) = tokio::sync::oneshot::channel();
            dir.spawn_blocking(&host, move || sender.send(()).expect("the receiver should be waiting"));
            tokio::time::timeout(Duration::from_secs(30), ran)
                .await
                .expect("another thread should start")
                .expect("the job should run");
            assert!((hanging..=THREADS_MAX).contains(&dir.work_queue.lock_queue().threads));
        }

        drop(unblock_disk);
        let emptied = async {
            while dir.work_queue.lock_queue().threads > 0 {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), emptied).await.expect("all threads should exit");
        assert!(dir.work_queue.lock_queue().jobs.is_empty());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn panicking_job_does_not_strand_later_jobs() {
        let dir = directory_on(&MemoryDisk::new());
        let host = Host::real();
        let (proceed, all_queued) = mpsc::channel::<()>();
        dir.spawn_blocking(&host, move || {
            all_queued.recv().expect("the test should signal the job to proceed");
            panic!("intentional panic for this test");
        });
        dir.work_queue.lock_queue().threads = THREADS_MAX;
        let (sender, ran) = tokio::sync::oneshot::channel();
        dir.spawn_blocking(&host, move || sender.send(()).expect("the receiver should be waiting"));
        proceed.send(()).expect("the first job should be waiting");
        tokio::time::timeout(Duration::from_secs(30), ran)
            .await
            .expect("the thread should continue after the panic")
            .expect("the job should run");
    }
}
