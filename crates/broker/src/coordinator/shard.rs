//! One partition of an internal topic, together with the state machine whose records it stores.
//!
//! A caller that finds the state machine free takes it and runs its command on its own thread. The records
//! are appended and applied, and the responses are held until the records are committed. A caller that finds
//! it busy queues its command and returns. An append may be slow, so no network worker ever blocks on a state
//! machine. If the directory is known to be slow, the state machine and the records are handed to the
//! directory's work queue. The shard's task loads the partition, fires timers and reloads after a failure.
//!
//! Records that the log rejects immediately have not been applied, so only their command fails. The group
//! coordinator then reverts its other changes and continues. The transaction coordinator is dropped and
//! reloaded (tested in `simulation/full_disk.rs`). An append that fails later, on another thread, makes
//! either kind reload (tested in `coordinator/full_disk.rs`). The delay before a reload grows with the number
//! of consecutive failures.
//!
//! **Invariants:**
//! - At most one thread holds the state machine.
//! - Records are applied in log order.
//! - No command runs once a reload is due.
//! - Every caller gets a response or [`CoordinatorUnavailable`].

mod lease;
mod task;
mod write;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwapOption;
use klamm_cluster::image::MetadataDelta;
use klamm_coordinator::contract::{Coordinator, CoordinatorRequest, Ctx, Outcome, ReplyKey};
use klamm_protocol::ids::Offset;
use klamm_protocol::time::MonoMs;
use klamm_replication::replica::Health;
use klamm_storage::log_dir::flusher::Urgency;
use tokio::sync::{Notify, oneshot, watch};

use super::commits::{CommitQueue, ReplySender};
use super::stored::StoredShare;
use super::timers::Timers;
use super::{CoordinatorUnavailable, ShardShared};
use klamm_host::Host;
use klamm_storage::log_dir::DirState;
use klamm_storage::partition::Partition;
use klamm_storage::turn::{CombiningLock, TakeResult};

/// The limit on timers that fire in one go.
const TIMERS_PER_TURN_MAX: usize = 64;
/// How many times a caller drains work that others have queued before a separate task takes over.
const ROUNDS_MAX: usize = 4;

type ReplyReceiver<C> = oneshot::Receiver<Result<<C as Coordinator>::Reply, CoordinatorUnavailable>>;

/// The coordinator for one partition.
pub(crate) struct Shard<C: Coordinator> {
    shared: Arc<ShardShared<C>>,
    pub(super) partition: Arc<Partition>,
    /// Closed while the shard is loading, and after it has shut down.
    lock: CombiningLock<Box<ActiveState<C>>, ShardWork<C>>,
    commits: Arc<CommitQueue<C>>,
    changed: Arc<Notify>,
    /// When the earliest timer is due, in milliseconds. The value may be too early, but not too late.
    timer_at_ms: AtomicU64,
    /// True once the shard has shut down and will not load again.
    is_closed: AtomicBool,
    /// Why the last load failed and what to do, unless it only had to wait for other replicas.
    pub(super) load_failure: ArcSwapOption<String>,
}

/// The result of submitting a command.
pub(crate) enum Submitted<C: Coordinator> {
    Ready(C::Reply),
    Pending(PendingReply<C>),
}

/// A response that is not available yet.
pub(crate) struct PendingReply<C: Coordinator> {
    receiver: ReplyReceiver<C>,
    /// The log directory that must be flushed before the response is released.
    dirty: Option<Arc<DirState>>,
}

impl<C: Coordinator> PendingReply<C> {
    /// Waits for the response. This may flush on the current thread.
    pub(crate) async fn wait(self, host: &Host) -> Result<C::Reply, CoordinatorUnavailable> {
        commit_and_wait(host, self.dirty, self.receiver)
            .await
            .unwrap_or(Err(CoordinatorUnavailable::NotCoordinator))
    }
}

/// Awaits `reply` while flushing the log directory `dirty`. Either this thread or another one does the flush,
/// whichever starts first.
async fn commit_and_wait<T>(host: &Host, dirty: Option<Arc<DirState>>, reply: impl Future<Output = T>) -> T {
    let commit = async {
        if let Some(dir) = dirty {
            dir.commit(host, Urgency::Waiter).await;
        }
    };
    tokio::join!(commit, reply).1
}

enum ShardWork<C: Coordinator> {
    Command(C::Command, ReplySender<C::Reply>),
    Timers,
    Image(Arc<MetadataDelta>),
    Lend(Lend<C>),
}

/// Takes the state machine, or returns it if the borrower has stopped waiting.
type Lend<C> = Box<dyn FnOnce(Box<ActiveState<C>>) -> Option<Box<ActiveState<C>>> + Send>;

struct ActiveState<C: Coordinator> {
    machine: C,
    stored: StoredShare,
    timers: Timers<C::Timer>,
    waiting: BTreeMap<ReplyKey, ReplySender<C::Reply>>,
    next_key: u64,
    /// The offset of the next record.
    end: Offset,
    /// Always empty. It is kept to reuse its allocations.
    out: Outcome<C>,
}

impl<C: Coordinator> ActiveState<C> {
    fn next_reply_key(&mut self) -> ReplyKey {
        self.next_key += 1;
        ReplyKey(self.next_key)
    }
}

/// Held while a thread works with the state machine. If the thread panics, the shard reloads from the log,
/// which still has all records.
struct PanicGuard<'a, C: Coordinator>(&'a Shard<C>);

impl<C: Coordinator> Drop for PanicGuard<'_, C> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            drop(self.0.lock.close());
            // This wakes the shard's task, which must find the lock already closed.
            self.0.commits.fail();
        }
    }
}

impl<C: Coordinator + Default> Shard<C> {
    /// Creates a shard and starts loading it.
    pub(super) fn start(
        shared: Arc<ShardShared<C>>,
        partition: Arc<Partition>,
        stop: watch::Receiver<bool>,
    ) -> Arc<Self> {
        let changed = Arc::<Notify>::default();
        let shard = Arc::new(Self {
            partition,
            lock: CombiningLock::closed(),
            commits: Arc::new(CommitQueue::new(changed.clone(), shared.effects.clone())),
            changed,
            timer_at_ms: AtomicU64::new(u64::MAX),
            is_closed: AtomicBool::new(false),
            load_failure: ArcSwapOption::empty(),
            shared,
        });
        // The metadata shows an unclean election only until the leader has confirmed it.
        let membership = shard.partition.describe(Health::SOUND).membership;
        let may_lack_records = membership.is_recovering && !membership.is_sole;
        let task = shard.clone();
        shard.shared.host.spawn("coordinator", async move { task.run(may_lack_records, stop).await });
        shard
    }

    /// Runs `command`, on this thread if the state machine is free. The response arrives once all records
    /// that it depends on are committed.
    pub(crate) async fn execute(
        self: &Arc<Self>,
        command: C::Command,
    ) -> Result<C::Reply, CoordinatorUnavailable> {
        match self.submit(command)? {
            Submitted::Ready(reply) => Ok(reply),
            Submitted::Pending(pending) => pending.wait(&self.shared.host).await,
        }
    }

    /// Like [`Shard::execute`], but converts the reply to the request's response type.
    pub(crate) async fn call<A>(
        self: &Arc<Self>,
        request: CoordinatorRequest<C, A>,
    ) -> Result<A, CoordinatorUnavailable> {
        self.execute(request.command).await.map(request.extract_response)
    }

    /// Like [`Shard::execute`], for a caller that has other work to do before it waits. This never flushes.
    pub(crate) fn submit(
        self: &Arc<Self>,
        command: C::Command,
    ) -> Result<Submitted<C>, CoordinatorUnavailable> {
        match self.lock.take() {
            TakeResult::Free(active) if !self.must_unload() => self.run_command(active, command),
            TakeResult::Free(active) => Err(self.unload(active)),
            TakeResult::Taken(queue) => {
                let (sender, receiver) = oneshot::channel();
                queue.push(ShardWork::Command(command, sender));
                Ok(Submitted::Pending(PendingReply { receiver, dirty: None }))
            }
            TakeResult::Closed => Err(self.unavailable()),
        }
    }

    fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }

    /// Returns true if the current state machine must not run any more commands.
    fn must_unload(&self) -> bool {
        self.is_closed() || self.commits.has_failed()
    }

    /// Returns the reason why the shard cannot run commands.
    fn unavailable(&self) -> CoordinatorUnavailable {
        if self.is_closed() {
            CoordinatorUnavailable::NotCoordinator
        } else {
            CoordinatorUnavailable::Loading
        }
    }

    /// Runs `command` on the state machine, then releases the state machine.
    fn run_command(
        self: &Arc<Self>,
        mut active: Box<ActiveState<C>>,
        command: C::Command,
    ) -> Result<Submitted<C>, CoordinatorUnavailable> {
        let guard = PanicGuard(self);
        let key = active.next_reply_key();
        let mut out = std::mem::take(&mut active.out);
        self.with_context(|cx| active.machine.decide(cx, key, command, &mut out));

        // The fast path, mostly for heartbeats: there is nothing to write and nothing to wait for.
        let is_immediate = out.records.is_empty()
            && matches!(&*out.replies, [(reply_key, _)] if *reply_key == key)
            && self.commits.is_committed(active.end);
        let immediate = if is_immediate { out.replies.pop() } else { None };
        let submitted = match immediate {
            Some((_, reply)) => {
                // No other response depends on this outcome, so there is nothing to commit.
                let _ = self.apply_outcome(&mut active, out);
                Ok(Submitted::Ready(reply))
            }
            None => {
                let (sender, mut receiver) = oneshot::channel();
                active.waiting.insert(key, sender);
                // A write to a slow directory must not block the connection's thread.
                if !out.records.is_empty() && self.partition.is_slow(&self.shared.host) {
                    drop(guard);
                    self.apply_outcome_offloaded(active, out);
                    return Ok(Submitted::Pending(PendingReply { receiver, dirty: None }));
                }

                let dirty = self.apply_outcome(&mut active, out);
                // The reply is already there unless it waits for a commit.
                match receiver.try_recv() {
                    Ok(result) => result.map(Submitted::Ready),
                    Err(_) => Ok(Submitted::Pending(PendingReply { receiver, dirty })),
                }
            }
        };

        drop(guard);
        self.release(active);
        submitted
    }

    /// Passes a metadata change to the state machine.
    pub(super) fn apply_metadata(self: &Arc<Self>, delta: Arc<MetadataDelta>) {
        self.run_or_queue(ShardWork::Image(delta));
    }

    /// Queues `work` for the thread that holds the state machine, or does it on this thread if the state
    /// machine is free.
    fn run_or_queue(self: &Arc<Self>, work: ShardWork<C>) {
        match self.lock.take() {
            TakeResult::Free(active) => {
                self.lock.requeue(VecDeque::from([work]));
                self.release(active);
            }
            TakeResult::Taken(queue) => queue.push(work),
            // The next load sees the current image and resets the timers.
            TakeResult::Closed => {}
        }
    }

    /// Applies `out` on a thread that may block. That thread then releases the state machine.
    fn apply_outcome_offloaded(self: &Arc<Self>, mut active: Box<ActiveState<C>>, out: Outcome<C>) {
        let shard = self.clone();
        self.partition.dir().spawn_blocking(&self.shared.host, move || {
            // An append that this outcome depends on may have failed in the meantime.
            if !shard.commits.has_failed() {
                let _guard = PanicGuard(&*shard);
                if let Some(dir) = shard.apply_outcome(&mut active, out) {
                    dir.request_round();
                }
            }
            shard.drain_queue(active, true);
        });
    }

    /// Does the work that was queued in the meantime, then releases the state machine.
    fn release(self: &Arc<Self>, active: Box<ActiveState<C>>) {
        self.drain_queue(active, false);
    }

    /// Like [`Shard::release`]. If the directory is slow and the caller must not block, the work moves to the
    /// directory's work queue.
    fn drain_queue(self: &Arc<Self>, mut active: Box<ActiveState<C>>, may_block: bool) {
        for _ in 0..ROUNDS_MAX {
            if self.must_unload() {
                self.unload(active);
                return;
            }

            active.stored.set(active.machine.stored());
            let Some((reacquired, queued)) = self.lock.release(active) else { return };
            active = reacquired;

            if !may_block && self.partition.is_slow(&self.shared.host) {
                self.lock.requeue(queued);
                let shard = self.clone();
                let job = move || shard.drain_queue(active, true);
                self.partition.dir().spawn_blocking(&self.shared.host, job);
                return;
            }

            let _guard = PanicGuard(self);
            let mut dirty = None;
            let mut queued = queued.into_iter();
            let mut lend = None;
            for work in queued.by_ref() {
                match work {
                    ShardWork::Lend(borrower) => {
                        lend = Some(borrower);
                        break;
                    }
                    work => dirty = self.process(&mut active, work).or(dirty),
                }
            }
            if let Some(dir) = dirty {
                dir.request_round();
            }

            if let Some(lend) = lend {
                // The borrower may release the state machine immediately, so the remaining work must be back
                // in the queue first.
                self.lock.requeue(queued.collect());
                match lend(active) {
                    Some(returned) => active = returned,
                    None => return,
                }
            }
        }

        // Work keeps arriving. Hand it to a task, so that this thread can return to its own connection.
        let shard = self.clone();
        self.shared.host.spawn("coordinator", async move {
            tokio::task::yield_now().await;
            shard.release(active);
        });
    }

    /// Drops the state machine. The shard's task loads a new one, unless the shard is closed.
    fn unload(&self, active: Box<ActiveState<C>>) -> CoordinatorUnavailable {
        drop((self.lock.close(), active));
        self.changed.notify_one();
        self.unavailable()
    }

    fn process(&self, active: &mut ActiveState<C>, work: ShardWork<C>) -> Option<Arc<DirState>> {
        if self.commits.has_failed() {
            return None;
        }

        let mut out = std::mem::take(&mut active.out);
        match work {
            ShardWork::Command(command, sender) => {
                let key = active.next_reply_key();
                active.waiting.insert(key, sender);
                self.with_context(|cx| active.machine.decide(cx, key, command, &mut out));
            }
            ShardWork::Image(delta) => {
                self.with_context(|cx| active.machine.on_metadata_update(cx, &delta, &mut out));
            }
            ShardWork::Timers => {
                active.out = out;
                return self.fire_timers(active);
            }
            ShardWork::Lend(_) => unreachable!("lend requests are handled while the queue is drained"),
        }
        self.apply_outcome(active, out)
    }

    fn fire_timers(&self, active: &mut ActiveState<C>) -> Option<Arc<DirState>> {
        let now = self.shared.host.mono();
        let mut dirty = None;
        for _ in 0..TIMERS_PER_TURN_MAX {
            let Some(timer) = active.timers.take_due(now) else { break };
            let mut out = std::mem::take(&mut active.out);
            self.with_context(|cx| active.machine.expire(cx, timer, &mut out));
            dirty = self.apply_outcome(active, out).or(dirty);
            if self.commits.has_failed() {
                break;
            }
        }
        self.publish_next_timer(active);
        dirty
    }

    /// Publishes the earliest deadline to the shard's task, which sleeps until then.
    fn publish_next_timer(&self, active: &ActiveState<C>) {
        let deadline = active.timers.next_deadline().unwrap_or(MonoMs(u64::MAX));
        self.timer_at_ms.store(deadline.0, Ordering::SeqCst);
        self.changed.notify_one();
    }

    /// Fails the responses that have waited `timeout_ms` for the other replicas.
    pub(super) fn time_out(&self, now: MonoMs, timeout_ms: u64) {
        if !self.partition.is_sole_replica() {
            self.commits.time_out(now, timeout_ms);
        }
    }

    /// Shuts the shard down. It runs no more commands.
    pub(super) fn close(self: &Arc<Self>) {
        self.is_closed.store(true, Ordering::SeqCst);
        self.trigger_unload_check();
    }

    /// Ensures that [`Shard::must_unload`] is checked. The thread that holds the state machine checks before
    /// it releases it. If no thread holds it, this one checks.
    fn trigger_unload_check(self: &Arc<Self>) {
        self.run_or_queue(ShardWork::Timers);
    }

    fn with_context<T>(&self, job: impl FnOnce(&Ctx<'_, C::Settings>) -> T) -> T {
        let ShardShared { host, image, settings, batch_bytes_max, .. } = &*self.shared;
        let image = image.load();
        let settings = settings.load();
        let random = || host.random();
        let clocks = host.clocks();
        job(&Ctx {
            mono: host.mono(),
            wall: clocks.wall,
            unadjusted_wall: clocks.unadjusted_wall,
            stored: self.shared.stored.get(),
            leader_epoch: self.partition.last_led_epoch(),
            image: &image,
            settings: &settings,
            batch_bytes_max: batch_bytes_max.load(Ordering::Relaxed),
            random: &random,
        })
    }
}
