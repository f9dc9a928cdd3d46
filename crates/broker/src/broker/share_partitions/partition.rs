//! A share partition that this broker leads: its state machine behind a lock, and everything that waits on
//! it.
//!
//! Fetches wait in a queue. Only the first one watches the log and is notified when records become available.
//! When it leaves the queue, the next one takes over. A new record therefore wakes one member, directly from
//! the thread that committed the record.
//!
//! **Invariants:**
//! - No read, write, wake-up or response happens while the lock is held.
//! - After every change, each task that has work to do as a result is woken.
//! - A closed share partition changes nothing further and confirms no write that had not already succeeded,
//!   so a replacement can be loaded immediately.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use klamm_cluster::controller::ApiError;
use klamm_coordinator::share_partition::{Acknowledgements, Rules, SharePartition};
use klamm_coordinator::share_state::{Progress, ShareKey};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, Offset};
use klamm_protocol::time::MonoMs;
use klamm_storage::partition::Partition;
use klamm_storage::partition::waiters::{FetchWait, Waiters};
use klamm_storage::read::plan::Isolation;
use tokio::sync::{Notify, oneshot};

/// Receives the result of a state write. The channel is closed without a result if the share partition closes
/// first.
pub(crate) type Written = oneshot::Receiver<Result<(), ErrorCode>>;
type Asker = oneshot::Sender<Result<(), ErrorCode>>;

/// A share partition that this broker leads. See the module documentation.
pub(crate) struct LivePartition {
    pub(crate) key: ShareKey,
    pub(crate) log: Arc<Partition>,
    pub(crate) leader_epoch: LeaderEpoch,
    /// Fetches that wait for `MinBytes`. They do not join the queue.
    pub(crate) watchers: Waiters,
    /// Notified when the state needs to be written or read.
    pub(crate) state_due: Notify,
    /// Notified when an acquisition lock expires earlier than the time that [`LiveSharePartition::expire`]
    /// returned.
    pub(crate) timer_due: Notify,
    pub(crate) dead_letters_due: Notify,
    pub(crate) ended: Notify,
    /// Only set while `inner` is locked.
    has_ended: AtomicBool,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// `None` before the share partition is loaded and after it is closed.
    machine: Option<SharePartition>,
    /// The reason why loading failed.
    failure: Option<ErrorCode>,
    line: VecDeque<Arc<FetchWait>>,
    /// Callers that wait for the next state write.
    askers: Vec<Asker>,
    /// Callers that wait for the next state read. The senders are dropped after the read.
    doubters: Vec<oneshot::Sender<()>>,
    timer_at: Option<MonoMs>,
    is_reserved: bool,
    /// Offsets at the end of the log in which a read found no batch.
    barren: Range<Offset>,
}

pub(crate) fn isolation(rules: &Rules) -> Isolation {
    if rules.reads_committed { Isolation::ReadCommitted } else { Isolation::ReadUncommitted }
}

impl LivePartition {
    pub(super) fn new(key: ShareKey, log: Arc<Partition>) -> Self {
        Self {
            key,
            leader_epoch: log.leader_epoch(),
            log,
            watchers: Waiters::default(),
            state_due: Notify::new(),
            timer_due: Notify::new(),
            dead_letters_due: Notify::new(),
            ended: Notify::new(),
            has_ended: AtomicBool::new(false),
            inner: Mutex::default(),
        }
    }

    /// Returns false once the share partition is closed, or if another broker may have led the log since it
    /// was created.
    pub(crate) fn is_current(&self) -> bool {
        let log = &self.log;
        let is_over = self.has_ended.load(Ordering::SeqCst) || log.is_closed() || log.is_offline();
        !is_over && log.is_led_since(self.leader_epoch)
    }

    /// Returns the reason why loading failed, if it did.
    pub(crate) fn failure(&self) -> Option<ErrorCode> {
        self.locked().failure
    }

    pub(crate) fn loaded(&self, machine: SharePartition) {
        self.update(|inner| inner.machine = (!self.has_ended.load(Ordering::SeqCst)).then_some(machine));
    }

    /// Closes the share partition and releases all waiters.
    pub(crate) fn end(&self, failure: Option<ErrorCode>) {
        self.end_locked(self.locked(), failure);
    }

    /// Closes the share partition if that loses no state.
    pub(crate) fn end_if_at_rest(&self) {
        let inner = self.locked();
        if inner.machine.as_ref().is_none_or(SharePartition::is_at_rest) {
            self.end_locked(inner, None);
        }
    }

    /// Runs `job` on the state machine, if it is loaded.
    pub(crate) fn change<T>(&self, job: impl FnOnce(&mut SharePartition) -> T) -> Option<T> {
        self.update(|inner| inner.machine.as_mut().map(job))
    }

    /// Like [`LiveSharePartition::with_state`], for a job that may create acquisition locks that start at
    /// `now`.
    pub(crate) fn lock_records<T>(
        &self,
        now: MonoMs,
        job: impl FnOnce(&mut SharePartition) -> T,
    ) -> Option<T> {
        self.update_at(now, |inner| inner.machine.as_mut().map(job))
    }

    /// Returns the offsets to read for up to `records_max` records, or `None` if the log has none of them.
    pub(crate) fn wanted(&self, rules: Rules, records_max: i64) -> Option<Range<Offset>> {
        let mut inner = self.locked();
        let machine = inner.machine.as_mut()?;
        machine.rules = rules;
        machine.follow_log_start(self.log.view.limits().log_start);
        let has_changes = machine.has_changes();
        let wanted = self.readable(&inner, records_max);
        drop(inner);
        if has_changes {
            self.state_due.notify_one();
        }
        wanted
    }

    /// Records that the log has no batch in or after `offsets`, so no fetch needs to read it again until it
    /// grows.
    pub(crate) fn found_nothing(&self, offsets: Range<Offset>) {
        self.locked().barren = offsets;
    }

    /// Prevents other fetches from reading the same records from disk. Returns `None` if another fetch is
    /// already reading them.
    pub(crate) fn reserve(&self) -> Option<Reservation<'_>> {
        let was_reserved = std::mem::replace(&mut self.locked().is_reserved, true);
        (!was_reserved).then(|| Reservation(self))
    }

    /// Applies the acknowledgements of `member`. If they require a state write, they take effect once it
    /// completes.
    pub(crate) fn acknowledge(
        &self,
        now: MonoMs,
        rules: Rules,
        member: &Arc<str>,
        said: &Acknowledgements,
    ) -> Result<Option<Written>, ApiError> {
        self.update_at(now, |inner| {
            let machine = inner.machine.as_mut().ok_or(ErrorCode::InvalidRecordState)?;
            machine.rules = rules;
            let noted = machine.acknowledge(now, member, said);
            let needs_write = noted.map_err(|error| ApiError::new(error.error_code(), error.to_string()))?;
            let (asker, written) = needs_write.then(oneshot::channel).unzip();
            inner.askers.extend(asker);
            Ok(written)
        })
    }

    /// Returns the state to write and the callers that wait for that write.
    pub(crate) fn begin_write(&self, rules: Rules) -> Option<(Progress, Vec<Asker>)> {
        let mut inner = self.locked();
        let machine = inner.machine.as_mut()?;
        machine.rules = rules;
        Some((machine.begin_write()?, std::mem::take(&mut inner.askers)))
    }

    /// Requests a read of the stored state, which may have been altered or deleted through another broker.
    /// The receiver resolves after the read.
    pub(crate) fn doubt(&self) -> oneshot::Receiver<()> {
        let (doubter, read) = oneshot::channel();
        self.update(|inner| inner.doubters.extend(self.is_current().then_some(doubter)));
        read
    }

    pub(crate) fn take_doubters(&self) -> Vec<oneshot::Sender<()>> {
        std::mem::take(&mut self.locked().doubters)
    }

    /// Releases expired acquisition locks. Returns the number of affected records and the time of the next
    /// check, which is no later than `latest`.
    pub(crate) fn expire(&self, now: MonoMs, latest: MonoMs) -> (i64, MonoMs) {
        self.update(|inner| {
            let count = inner.machine.as_mut().map_or(0, |machine| machine.expire(now));
            let next = inner.machine.as_ref().and_then(SharePartition::next_deadline);
            (count, *inner.timer_at.insert(next.map_or(latest, |next| next.min(latest))))
        })
    }

    /// Adds `wait` to the end of the fetch queue.
    pub(crate) fn line_up(self: &Arc<Self>, wait: &Arc<FetchWait>) -> Place {
        self.update(|inner| {
            if inner.line.is_empty() {
                self.log.waiters.register(wait);
            }
            inner.line.push_back(wait.clone());
        });
        Place { of: self.clone(), wait: wait.clone() }
    }

    fn readable(&self, inner: &Inner, records_max: i64) -> Option<Range<Offset>> {
        let machine = inner.machine.as_ref().filter(|_| !inner.is_reserved)?;
        let wanted = machine.wanted(records_max)?;
        let rest = wanted.start..isolation(&machine.rules).limit(&self.log.view.limits()).offset;
        (!rest.is_empty() && rest != inner.barren).then_some(wanted)
    }

    fn update<T>(&self, job: impl FnOnce(&mut Inner) -> T) -> T {
        self.update_at(MonoMs(u64::MAX), job)
    }

    /// Runs `job`, whose acquisition locks start at `locked_at`, then wakes every task that has work to do.
    fn update_at<T>(&self, locked_at: MonoMs, job: impl FnOnce(&mut Inner) -> T) -> T {
        let mut inner = self.locked();
        let done = job(&mut inner);
        let machine = inner.machine.as_ref();
        let deadline = machine.map(|machine| locked_at.plus_ms(machine.rules.lock_duration_ms));
        let due = [
            (&self.state_due, !inner.doubters.is_empty() || machine.is_some_and(SharePartition::has_changes)),
            (&self.dead_letters_due, machine.is_some_and(SharePartition::has_dead_letters)),
            (&self.timer_due, deadline.is_some() && deadline < inner.timer_at),
        ];
        let has_news = self.readable(&inner, 1).is_some() || !self.is_current();
        let first = inner.line.front().filter(|_| has_news).cloned();
        drop(inner);
        due.iter().filter(|(_, is_due)| *is_due).for_each(|(task, _)| task.notify_one());
        if has_news {
            first.inspect(|first| first.wake());
            self.watchers.changed();
        }
        done
    }

    fn end_locked(&self, mut inner: MutexGuard<'_, Inner>, failure: Option<ErrorCode>) {
        if self.has_ended.swap(true, Ordering::SeqCst) {
            return;
        }
        let last = std::mem::replace(&mut *inner, Inner { failure, ..Inner::default() });
        drop(inner);
        last.line.iter().for_each(|wait| wait.wake());
        self.watchers.changed();
        self.ended.notify_one();
    }

    fn locked(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("lock is not poisoned")
    }
}

/// A fetch's entry in the queue. Dropping it removes the fetch from the queue.
pub(crate) struct Place {
    of: Arc<LivePartition>,
    wait: Arc<FetchWait>,
}

impl Drop for Place {
    fn drop(&mut self) {
        self.of.update(|Inner { line, .. }| {
            let Some(index) = line.iter().position(|wait| Arc::ptr_eq(wait, &self.wait)) else { return };
            line.remove(index);
            if let Some(next) = line.front().filter(|_| index == 0) {
                self.of.log.waiters.register(next);
            }
        });
    }
}

/// The guard that [`LiveSharePartition::reserve`] returns. Dropping it releases the reservation.
pub(crate) struct Reservation<'a>(&'a LivePartition);

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.0.update(|inner| inner.is_reserved = false);
    }
}
