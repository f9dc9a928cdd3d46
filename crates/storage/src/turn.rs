//! A combining lock: one thread at a time holds a shared state, and no thread ever waits for it.
//!
//! A thread that finds the state free takes it and works on it. A thread that finds it taken queues its work
//! and returns. The holder does the queued work before it releases the state. Alternatively, the holder
//! closes the lock, and no work can be queued until the state is released, if it ever is.
//!
//! The lock deliberately does not run work, deliver results or wake tasks. The holder does that.
//!
//! **Invariants** (`storage/tests/turn.rs` checks all interleavings):
//! - At most one thread holds the state.
//! - The queue is empty whenever the state becomes free.
//! - Work is taken in the order in which it was queued.

use std::collections::VecDeque;

use klamm_util::sync::Poison;

use super::sync::atomic::{AtomicBool, Ordering};
use super::sync::{Mutex, MutexGuard};

/// A lock around a `State`, with a queue of `Work` for the thread that holds it.
pub struct CombiningLock<State, Work> {
    inner: Mutex<Inner<State, Work>>,
    /// It changes only under the mutex.
    is_closed: AtomicBool,
}

struct Inner<State, Work> {
    /// `None` while a thread holds the state.
    state: Option<State>,
    queue: VecDeque<Work>,
}

/// The result of [`CombiningLock::take`].
pub enum TakeResult<'a, State, Work> {
    /// The caller now holds the state, and must finish with [`CombiningLock::release`] or
    /// [`CombiningLock::close`].
    Free(State),
    /// Another thread holds the state and will do the work that is queued here.
    Taken(QueueGuard<'a, State, Work>),
    /// Another thread holds or held the state, and accepts no work.
    Closed,
}

/// Access to the holder's work queue. The holder cannot release the state while this guard exists.
pub struct QueueGuard<'a, State, Work>(MutexGuard<'a, Inner<State, Work>>);

impl<State, Work> QueueGuard<'_, State, Work> {
    /// Adds `work` to the back of the queue.
    pub fn push(mut self, work: Work) {
        self.0.queue.push_back(work);
    }
}

impl<State, Work> CombiningLock<State, Work> {
    /// Creates a lock whose `state` is free.
    pub fn new(state: State) -> Self {
        Self::with(Some(state))
    }

    /// Creates a lock that is closed until a state is provided with [`CombiningLock::release`].
    pub fn closed() -> Self {
        Self::with(None)
    }

    fn with(state: Option<State>) -> Self {
        Self {
            is_closed: AtomicBool::new(state.is_none()),
            inner: Mutex::new(Inner { state, queue: VecDeque::new() }),
        }
    }

    /// Takes the state if it is free.
    pub fn take(&self) -> TakeResult<'_, State, Work> {
        let mut inner = self.lock_inner();
        match inner.state.take() {
            Some(state) => TakeResult::Free(state),
            None if self.is_closed() => TakeResult::Closed,
            None => TakeResult::Taken(QueueGuard(inner)),
        }
    }

    /// Releases the state if the queue is empty. Otherwise returns the state with the queued work, which the
    /// caller must do before it tries again. In both cases, a closed lock opens.
    #[must_use = "the caller must do the queued work"]
    pub fn release(&self, state: State) -> Option<(State, VecDeque<Work>)> {
        let mut inner = self.lock_inner();
        if self.is_closed() {
            self.is_closed.store(false, Ordering::SeqCst);
        }
        if !inner.queue.is_empty() {
            return Some((state, std::mem::take(&mut inner.queue)));
        }
        let other = inner.state.replace(state);
        assert!(other.is_none(), "only the holder can release the state");
        None
    }

    /// Adds `work` to the front of the queue, for the next holder. This is for work that was taken but not
    /// done, or that came with the state. Only the holder may call this.
    pub fn requeue(&self, mut work: VecDeque<Work>) {
        let mut inner = self.lock_inner();
        work.append(&mut inner.queue);
        inner.queue = work;
    }

    /// Rejects new work until the state is released, and returns the queued work, which the caller must
    /// handle. Only the holder, or a thread that lost the state in a panic, may call this.
    #[must_use = "the caller must handle the queued work"]
    pub fn close(&self) -> VecDeque<Work> {
        let mut inner = self.lock_inner();
        self.is_closed.store(true, Ordering::SeqCst);
        std::mem::take(&mut inner.queue)
    }

    /// Accepts work for a state that the caller is about to release.
    pub fn open(&self) {
        let _inner = self.lock_inner();
        self.is_closed.store(false, Ordering::SeqCst);
    }

    /// Returns true while no work can be queued.
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }

    fn lock_inner(&self) -> MutexGuard<'_, Inner<State, Work>> {
        self.inner.lock().unpoisoned()
    }
}
