//! Tasks that end when their process is killed, wherever they are.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::task::{Context, Poll, Waker};

use klamm_util::sync::Poison;

use super::job::Worker;
use crate::machine::BoxFuture;

/// The tasks of one process. The runtime holds only their IDs, so that a kill can drop them immediately.
pub(super) struct Tasks {
    state: Mutex<State>,
    /// Runs after every poll of a task.
    pub(super) step_check: OnceLock<Box<dyn Fn() + Send + Sync>>,
    worker: Arc<Worker>,
}

#[derive(Default)]
struct State {
    next_id: u64,
    /// The tasks by ID. An entry is `None` while its task is being polled.
    tasks: BTreeMap<u64, Option<BoxFuture<'static, ()>>>,
    is_killed: bool,
    /// While the process is suspended, the wakers of the tasks that were woken in that time.
    suspended: Option<Vec<Waker>>,
}

/// The handle through which the runtime polls one task.
struct Task {
    id: u64,
    owner: Arc<Tasks>,
}

impl Tasks {
    pub(super) fn new(worker: Arc<Worker>) -> Arc<Self> {
        Arc::new(Self { state: Mutex::default(), step_check: OnceLock::new(), worker })
    }

    /// Runs `task` until it completes or the process is killed. If the process is already killed, the task
    /// never runs.
    pub(super) fn spawn(self: &Arc<Self>, task: BoxFuture<'static, ()>) {
        let mut state = self.state();
        if state.is_killed {
            drop(state);
            self.worker.as_killed(|| drop(task));
            return;
        }
        let id = state.next_id;
        state.next_id += 1;
        state.tasks.insert(id, Some(task));
        drop(state);
        tokio::task::spawn(Task { id, owner: self.clone() });
    }

    /// Drops all tasks. If the caller is one of them, it is dropped at its next await.
    pub(super) fn kill(&self) {
        let tasks = {
            let mut state = self.state();
            state.is_killed = true;
            std::mem::take(&mut state.tasks)
        };
        self.worker.as_killed(|| drop(tasks));
    }

    /// Pauses all tasks until [`Tasks::resume`].
    pub(super) fn suspend(&self) {
        self.state().suspended.get_or_insert_default();
    }

    pub(super) fn resume(&self) {
        let woken = self.state().suspended.take();
        for waker in woken.into_iter().flatten() {
            waker.wake();
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unpoisoned()
    }
}

impl Future for Task {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if let Some(woken) = &mut self.owner.state().suspended {
            woken.push(context.waker().clone());
            return Poll::Pending;
        }

        let Some(mut task) = self.owner.state().tasks.get_mut(&self.id).and_then(Option::take) else {
            return Poll::Ready(());
        };
        let polled = task.as_mut().poll(context);
        if let Some(check) = self.owner.step_check.get() {
            check();
        }
        if polled.is_ready() {
            return Poll::Ready(());
        }

        let mut state = self.owner.state();
        if let Some(slot) = state.tasks.get_mut(&self.id) {
            *slot = Some(task);
            return Poll::Pending;
        }

        drop(state);
        self.owner.worker.as_killed(|| drop(task));
        Poll::Ready(())
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        let task = self.owner.state().tasks.remove(&self.id);
        drop(task);
    }
}
