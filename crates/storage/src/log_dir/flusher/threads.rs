//! The threads that run a directory's rounds.
//!
//! A thread takes one round after another from the schedule, and sleeps in between until an appender wakes it. The
//! directory's flusher task only starts another thread when a round is due and all of them are busy.
//!
//! **Invariant:** if a round can start, a thread or the task looks at the schedule by the time that it is due.

use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use klamm_host::{Host, Pool};
use klamm_log::JournalRound;
use klamm_protocol::time::MonoMs;
use klamm_util::sync::Poison;

use super::DirFlusher;
use super::schedule::Schedule;
use crate::log_dir::DirState;

/// A thread that has had no round for this long returns to the pool.
const IDLE_US_MAX: u64 = 100_000;

/// The schedule, and the state of the threads that serve it.
pub(super) struct Dispatch {
    pub(super) schedule: Schedule,
    /// The time by which a thread or the task will look at the schedule without being woken.
    alarm_us: Option<u64>,
    sleeping_count: usize,
    is_thread_starting: bool,
}

impl Dispatch {
    pub(super) fn new(schedule: Schedule) -> Self {
        Self { schedule, alarm_us: None, sleeping_count: 0, is_thread_starting: false }
    }
}

impl DirFlusher {
    pub(super) fn lock_dispatch(&self) -> MutexGuard<'_, Dispatch> {
        self.dispatch.lock().unpoisoned()
    }

    /// Unlocks the schedule after a change, and wakes a thread if the next round would otherwise start late.
    pub(super) fn unlock_and_wake(&self, mut dispatch: MutexGuard<'_, Dispatch>) {
        let Some(due_us) = dispatch.schedule.next_start_us() else { return };
        if dispatch.alarm_us.is_some_and(|alarm_us| alarm_us <= due_us) {
            return;
        }

        dispatch.alarm_us = Some(0);
        let has_sleeping_thread = dispatch.sleeping_count > 0;
        drop(dispatch);
        if has_sleeping_thread { self.wake_thread.notify_one() } else { self.wake_task.notify_one() }
    }
}

impl DirState {
    /// Starts threads as they are needed, until the flusher stops.
    pub(super) async fn run_threads(self: &Arc<Self>, host: &Host) {
        let mut threads = FuturesUnordered::new();
        while !self.flusher.is_stopped.load(Ordering::SeqCst) {
            let mut due_us = None;
            {
                let mut dispatch = self.flusher.lock_dispatch();
                if dispatch.sleeping_count == 0 && !dispatch.is_thread_starting {
                    due_us = dispatch.schedule.next_check_us(host.mono_us());
                    dispatch.alarm_us = due_us;
                }
                if due_us.take_if(|due_us| *due_us <= host.mono_us()).is_some() {
                    dispatch.is_thread_starting = true;
                    let dir = self.clone();
                    let thread_host = host.clone();
                    threads.push(host.offload(Pool::Flush, move || dir.serve_rounds(&thread_host)));
                }
            }

            let due = due_us.map(|due_us| MonoMs(due_us.div_ceil(1_000)));
            tokio::select! { biased;
                Some(()) = threads.next() => {}
                () = super::changed_or_due(host, &self.flusher.wake_task, due) => {}
            }
        }

        // Once the lock is free, a thread has either seen the stop or gone to sleep.
        drop(self.flusher.lock_dispatch());
        self.flusher.wake_thread.notify_all();
        while threads.next().await.is_some() {}
    }

    /// Runs rounds on this thread until it has been idle for a while.
    fn serve_rounds(&self, host: &Host) {
        let flusher = &self.flusher;
        let idle_us_max = if host.can_park_jobs() { IDLE_US_MAX } else { 0 };
        let mut busy_at_us = host.mono_us();
        let mut dispatch = flusher.lock_dispatch();
        dispatch.is_thread_starting = false;

        loop {
            dispatch.alarm_us = None;
            if flusher.is_stopped.load(Ordering::SeqCst) {
                return;
            }
            let now_us = host.mono_us();
            if let Some(mut round) = dispatch.schedule.start(now_us) {
                flusher.unlock_and_wake(dispatch);
                let flush_us = self.run_round(host, &mut round);
                dispatch = flusher.lock_dispatch();
                dispatch.schedule.end(&round, flush_us);
                busy_at_us = host.mono_us();
                continue;
            }
            if now_us >= busy_at_us + idle_us_max {
                break;
            }

            dispatch.alarm_us = dispatch.schedule.next_check_us(now_us);
            let wait = Duration::from_micros(dispatch.alarm_us.unwrap_or(busy_at_us + idle_us_max) - now_us);
            dispatch.sleeping_count += 1;
            (dispatch, _) = flusher.wake_thread.wait_timeout(dispatch, wait).unpoisoned();
            dispatch.sleeping_count -= 1;
        }

        // Large rounds leave megabytes in these buffers.
        let is_last = dispatch.sleeping_count == 0 && dispatch.schedule.is_idle();
        flusher.unlock_and_wake(dispatch);
        if is_last {
            for mut copies in flusher.copies.iter().filter_map(|copies| copies.try_lock().ok()) {
                *copies = JournalRound::new();
            }
        }
    }
}
