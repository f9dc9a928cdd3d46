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

use klamm_cluster::image::MetadataDelta;
use klamm_coordinator::contract::{Coordinator, Ctx, Outcome, Question, ReplyKey};
use klamm_protocol::ids::Offset;
use klamm_protocol::time::MonoMs;
use tokio::sync::{Notify, oneshot, watch};

use super::commits::{Asker, Commits};
use super::timers::Timers;
use super::{Unavailable, World};
use klamm_host::Host;
use klamm_storage::log_dir::DirState;
use klamm_storage::partition::Partition;
use klamm_storage::turn::{Found, Turn};

/// The limit on timers that fire in one go.
const TIMERS_PER_TURN_MAX: usize = 64;
/// How many rounds of queued work a caller does for others before a separate task takes over.
const ROUNDS_MAX: usize = 4;

type Answer<C> = oneshot::Receiver<Result<<C as Coordinator>::Reply, Unavailable>>;

/// The coordinator for one partition.
pub(crate) struct Shard<H: Host, C: Coordinator> {
    world: Arc<World<H, C>>,
    pub(super) partition: Arc<Partition>,
    /// Closed while the shard is loading, and after it has shut down.
    turn: Turn<Box<Active<C>>, Work<C>>,
    commits: Arc<Commits<C>>,
    changed: Arc<Notify>,
    /// When the earliest timer is due, in milliseconds. The value may be too early, but not too late.
    timer_at_ms: AtomicU64,
    /// True once the shard has shut down and will not load again.
    is_closed: AtomicBool,
}

/// The result of submitting a command.
pub(crate) enum Asked<C: Coordinator> {
    Answered(C::Reply),
    Waits(Pending<C>),
}

/// A response that is not available yet.
pub(crate) struct Pending<C: Coordinator> {
    answer: Answer<C>,
    /// The directory that must be committed before the response is released.
    dirty: Option<Arc<DirState>>,
}

impl<C: Coordinator> Pending<C> {
    /// Waits for the response. This may flush on the current thread.
    pub(crate) async fn answer<H: Host>(self, host: &H) -> Result<C::Reply, Unavailable> {
        committed(host, self.dirty, self.answer).await.unwrap_or(Err(Unavailable::Lost))
    }
}

/// Awaits `reply` while committing `dirty`. The commit happens on this thread or in another thread's flush
/// round, whichever comes first.
async fn committed<H: Host, T>(host: &H, dirty: Option<Arc<DirState>>, answer: impl Future<Output = T>) -> T {
    let commit = async {
        if let Some(dir) = dirty {
            dir.commit(host).await;
        }
    };
    tokio::join!(commit, answer).1
}

enum Work<C: Coordinator> {
    Command(C::Command, Asker<C::Reply>),
    Timers,
    Image(Arc<MetadataDelta>),
    Lend(Lend<C>),
}

/// Takes the state machine, or returns it if the borrower has stopped waiting.
type Lend<C> = Box<dyn FnOnce(Box<Active<C>>) -> Option<Box<Active<C>>> + Send>;

struct Active<C: Coordinator> {
    machine: C,
    timers: Timers<C::Timer>,
    waiting: BTreeMap<ReplyKey, Asker<C::Reply>>,
    next_key: u64,
    /// The offset of the next record.
    end: Offset,
    /// Always empty. It is kept to reuse its allocations.
    out: Outcome<C>,
}

impl<C: Coordinator> Active<C> {
    fn draw_key(&mut self) -> ReplyKey {
        self.next_key += 1;
        ReplyKey(self.next_key)
    }
}

/// Held while a thread works with the state machine. If the thread panics, the shard reloads from the log,
/// which still has all records.
struct PanicGuard<'a, H: Host, C: Coordinator>(&'a Shard<H, C>);

impl<H: Host, C: Coordinator> Drop for PanicGuard<'_, H, C> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            drop(self.0.turn.close());
            // This wakes the shard's task, which must find the lock already closed.
            self.0.commits.fail();
        }
    }
}

impl<H: Host, C: Coordinator + Default> Shard<H, C> {
    /// Creates a shard and starts loading it.
    pub(super) fn start(
        world: Arc<World<H, C>>,
        partition: Arc<Partition>,
        stop: watch::Receiver<bool>,
    ) -> Arc<Self> {
        let changed = Arc::<Notify>::default();
        let shard = Arc::new(Self {
            partition,
            turn: Turn::closed(),
            commits: Arc::new(Commits::new(changed.clone(), world.effects.clone())),
            changed,
            timer_at_ms: AtomicU64::new(u64::MAX),
            is_closed: AtomicBool::new(false),
            world,
        });
        let task = shard.clone();
        shard.world.host.spawn("coordinator", async move { task.run(stop).await });
        shard
    }

    /// Runs `command`, on this thread if the state machine is free. The response arrives once all records
    /// that it depends on are committed.
    pub(crate) async fn ask(self: &Arc<Self>, command: C::Command) -> Result<C::Reply, Unavailable> {
        match self.ask_now(command)? {
            Asked::Answered(reply) => Ok(reply),
            Asked::Waits(pending) => pending.answer(&self.world.host).await,
        }
    }

    /// Like [`Shard::execute`], but converts the reply to the request's response type.
    pub(crate) async fn answer<A>(self: &Arc<Self>, question: Question<C, A>) -> Result<A, Unavailable> {
        self.ask(question.command).await.map(question.answer)
    }

    /// Like [`Shard::execute`], for a caller that has other work to do before it waits. This never flushes.
    pub(crate) fn ask_now(self: &Arc<Self>, command: C::Command) -> Result<Asked<C>, Unavailable> {
        match self.turn.take() {
            Found::Free(active) if !self.is_over() => self.decide_now(active, command),
            Found::Free(active) => Err(self.give_up(active)),
            Found::Taken(left) => {
                let (asker, answer) = oneshot::channel();
                left.push(Work::Command(command, asker));
                Ok(Asked::Waits(Pending { answer, dirty: None }))
            }
            Found::Closed => Err(self.unavailable()),
        }
    }

    fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }

    /// Returns true if the current state machine must not run any more commands.
    fn is_over(&self) -> bool {
        self.is_closed() || self.commits.has_failed()
    }

    /// Returns the reason why the shard cannot run commands.
    fn unavailable(&self) -> Unavailable {
        if self.is_closed() { Unavailable::Lost } else { Unavailable::Loading }
    }

    /// Runs `command` on the state machine, then releases the state machine.
    fn decide_now(
        self: &Arc<Self>,
        mut active: Box<Active<C>>,
        command: C::Command,
    ) -> Result<Asked<C>, Unavailable> {
        let guard = PanicGuard(self);
        let key = active.draw_key();
        let mut out = std::mem::take(&mut active.out);
        self.with_context(|cx| active.machine.decide(cx, key, command, &mut out));
        // The fast path, mostly for heartbeats: there is nothing to write and nothing to wait for.
        let is_at_once = out.records.is_empty()
            && matches!(&*out.replies, [(of, _)] if *of == key)
            && self.commits.is_committed(active.end);
        let now = if is_at_once { out.replies.pop() } else { None };
        let asked = match now {
            Some((_, reply)) => {
                // No other response depends on this outcome, so there is nothing to commit.
                let _ = self.carry_out(&mut active, out);
                Ok(Asked::Answered(reply))
            }
            None => {
                let (asker, mut answer) = oneshot::channel();
                active.waiting.insert(key, asker);
                if !out.records.is_empty() && self.partition.is_slow(&self.world.host) {
                    drop(guard);
                    self.carry_out_aside(active, out);
                    return Ok(Asked::Waits(Pending { answer, dirty: None }));
                }
                let dirty = self.carry_out(&mut active, out);
                match answer.try_recv() {
                    Ok(answered) => answered.map(Asked::Answered),
                    Err(_) => Ok(Asked::Waits(Pending { answer, dirty })),
                }
            }
        };
        drop(guard);
        self.give_back(active);
        asked
    }

    /// Passes a metadata change to the state machine.
    pub(super) fn follow_image(self: &Arc<Self>, delta: Arc<MetadataDelta>) {
        self.leave(Work::Image(delta));
    }

    /// Queues `work` for the thread that holds the state machine, or does it on this thread if the state
    /// machine is free.
    fn leave(self: &Arc<Self>, work: Work<C>) {
        match self.turn.take() {
            Found::Free(active) => {
                self.turn.put_back(VecDeque::from([work]));
                self.give_back(active);
            }
            Found::Taken(left) => left.push(work),
            // The next load sees the current image and resets the timers.
            Found::Closed => {}
        }
    }

    /// Applies `out` on a thread that may block. That thread then releases the state machine.
    fn carry_out_aside(self: &Arc<Self>, mut active: Box<Active<C>>, out: Outcome<C>) {
        let shard = self.clone();
        self.partition.dir().aside(&self.world.host, move || {
            // An append that this outcome depends on may have failed in the meantime.
            if !shard.commits.has_failed() {
                let _guard = PanicGuard(&*shard);
                if let Some(dir) = shard.carry_out(&mut active, out) {
                    dir.want_round();
                }
            }
            shard.work_off(active, true);
        });
    }

    /// Does the work that was queued in the meantime, then releases the state machine.
    fn give_back(self: &Arc<Self>, active: Box<Active<C>>) {
        self.work_off(active, false);
    }

    /// Like [`Shard::release`]. If the directory is slow and the caller must not block, the work moves to the
    /// directory's work queue.
    fn work_off(self: &Arc<Self>, mut active: Box<Active<C>>, may_block: bool) {
        for _ in 0..ROUNDS_MAX {
            if self.is_over() {
                self.give_up(active);
                return;
            }
            let Some((back, round)) = self.turn.give_back(active) else { return };
            active = back;
            if !may_block && self.partition.is_slow(&self.world.host) {
                self.turn.put_back(round);
                let shard = self.clone();
                let work_off = move || shard.work_off(active, true);
                return self.partition.dir().aside(&self.world.host, work_off);
            }
            let _guard = PanicGuard(self);
            let mut dirty = None;
            let mut round = round.into_iter();
            let mut lend = None;
            for work in round.by_ref() {
                match work {
                    Work::Lend(to) => {
                        lend = Some(to);
                        break;
                    }
                    work => dirty = self.process(&mut active, work).or(dirty),
                }
            }
            if let Some(dir) = dirty {
                dir.want_round();
            }
            if let Some(lend) = lend {
                // The borrower may release the state machine immediately, so the remaining work must be back
                // in the queue first.
                self.turn.put_back(round.collect());
                match lend(active) {
                    Some(back) => active = back,
                    None => return,
                }
            }
        }
        // Work keeps arriving. Hand it to a task, so that this thread can return to its own connection.
        let shard = self.clone();
        self.world.host.spawn("coordinator", async move {
            tokio::task::yield_now().await;
            shard.give_back(active);
        });
    }

    /// Drops the state machine. The shard's task loads a new one, unless the shard is closed.
    fn give_up(&self, active: Box<Active<C>>) -> Unavailable {
        drop((self.turn.close(), active));
        self.changed.notify_one();
        self.unavailable()
    }

    fn process(&self, active: &mut Active<C>, work: Work<C>) -> Option<Arc<DirState>> {
        if self.commits.has_failed() {
            return None;
        }
        let mut out = std::mem::take(&mut active.out);
        match work {
            Work::Command(command, asker) => {
                let key = active.draw_key();
                active.waiting.insert(key, asker);
                self.with_context(|cx| active.machine.decide(cx, key, command, &mut out));
            }
            Work::Image(delta) => {
                self.with_context(|cx| active.machine.follow_image(cx, &delta, &mut out));
            }
            Work::Timers => {
                active.out = out;
                return self.fire(active);
            }
            Work::Lend(_) => unreachable!("lend requests are handled while the queue is drained"),
        }
        self.carry_out(active, out)
    }

    fn fire(&self, active: &mut Active<C>) -> Option<Arc<DirState>> {
        let now = self.world.host.mono();
        let mut dirty = None;
        for _ in 0..TIMERS_PER_TURN_MAX {
            let Some(timer) = active.timers.take_due(now) else { break };
            let mut out = std::mem::take(&mut active.out);
            self.with_context(|cx| active.machine.expire(cx, timer, &mut out));
            dirty = self.carry_out(active, out).or(dirty);
            if self.commits.has_failed() {
                break;
            }
        }
        self.tell_timer(active);
        dirty
    }

    /// Publishes the earliest deadline to the shard's task, which sleeps until then.
    fn tell_timer(&self, active: &Active<C>) {
        let at = active.timers.next().unwrap_or(MonoMs(u64::MAX));
        self.timer_at_ms.store(at.0, Ordering::SeqCst);
        self.changed.notify_one();
    }

    /// Fails the responses that have waited `timeout_ms` for the other replicas.
    pub(super) fn time_out(&self, now: MonoMs, timeout_ms: u64) {
        if !self.partition.is_alone() {
            self.commits.time_out(now, timeout_ms);
        }
    }

    /// Shuts the shard down. It runs no more commands.
    pub(super) fn close(self: &Arc<Self>) {
        self.is_closed.store(true, Ordering::SeqCst);
        self.check_whether_over();
    }

    /// Ensures that [`Shard::must_unload`] is checked. The thread that holds the state machine checks before
    /// it releases it. If no thread holds it, this one checks.
    fn check_whether_over(self: &Arc<Self>) {
        self.leave(Work::Timers);
    }

    fn with_context<T>(&self, job: impl FnOnce(&Ctx<'_, C::Settings>) -> T) -> T {
        let World { host, started, image, settings, batch_bytes_max, .. } = &*self.world;
        let image = image.load();
        let settings = settings.load();
        let random = || host.random();
        let mono = host.mono();
        job(&Ctx {
            mono,
            wall: host.wall(),
            unset_wall: started.1.plus_ms(mono.since_ms(started.0)),
            leader_epoch: self.partition.last_led_epoch(),
            image: &image,
            settings: &settings,
            batch_bytes_max: batch_bytes_max.load(Ordering::Relaxed),
            random: &random,
        })
    }
}
