//! One partition of an internal topic with the machine that it is the memory of.
//!
//! Whoever asks takes the machine, if it is free, and decides on its own thread: records are
//! appended and applied, answers held back until they are committed. Who comes meanwhile leaves its
//! command and goes away: nobody waits for a machine on a network worker, because an
//! append may be slow; if the directory is known to be, machine and records go to its work queue. The shard's task loads,
//! fires timers and loads again after a failure.
//!
//! What the log refuses at once was not applied: that command alone fails. A machine of groups sets right what it did
//! beside and goes on, one of transactions is dropped and loads again (`broker/src/simulation/full_disk.rs`). An append that
//! fails later, on another thread, costs either (`full_disk.rs`); the more such failures in a row, the longer until the next
//! load.
//!
//! **Invariants:** at most one thread has the machine; records are applied in the order of the log;
//! nothing is decided once a load is due; every asker gets an answer or [`Unavailable`].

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

/// Timers that fire in one turn.
const TIMERS_PER_TURN_MAX: usize = 64;
/// Rounds that an asker does for others before a task of its own takes over.
const ROUNDS_MAX: usize = 4;

type Answer<C> = oneshot::Receiver<Result<<C as Coordinator>::Reply, Unavailable>>;

/// A partition's coordinator.
pub(crate) struct Shard<H: Host, C: Coordinator> {
    world: Arc<World<H, C>>,
    pub(super) partition: Arc<Partition>,
    /// Closed while it loads, and in the end.
    turn: Turn<Box<Active<C>>, Work<C>>,
    commits: Arc<Commits<C>>,
    changed: Arc<Notify>,
    /// When the first timer is due, in milliseconds, or sooner.
    timer_at_ms: AtomicU64,
    /// There will be no other load.
    is_closed: AtomicBool,
}

/// What came of asking.
pub(crate) enum Asked<C: Coordinator> {
    Answered(C::Reply),
    Waits(Pending<C>),
}

/// An answer that is not there yet.
pub(crate) struct Pending<C: Coordinator> {
    answer: Answer<C>,
    /// What must be committed for it.
    dirty: Option<Arc<DirState>>,
}

impl<C: Coordinator> Pending<C> {
    /// Waits, and may flush here and now.
    pub(crate) async fn answer<H: Host>(self, host: &H) -> Result<C::Reply, Unavailable> {
        committed(host, self.dirty, self.answer).await.unwrap_or(Err(Unavailable::Lost))
    }
}

/// What `answer` gives once `dirty` is committed, here and now or by another's round, whichever is sooner.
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

/// Takes the machine, or gives it back if nobody wants it any more.
type Lend<C> = Box<dyn FnOnce(Box<Active<C>>) -> Option<Box<Active<C>>> + Send>;

struct Active<C: Coordinator> {
    machine: C,
    timers: Timers<C::Timer>,
    waiting: BTreeMap<ReplyKey, Asker<C::Reply>>,
    next_key: u64,
    /// Where the next record will lie.
    end: Offset,
    /// Empty; kept for its room.
    out: Outcome<C>,
}

impl<C: Coordinator> Active<C> {
    fn draw_key(&mut self) -> ReplyKey {
        self.next_key += 1;
        ReplyKey(self.next_key)
    }
}

/// Held by who works with the machine. Should it panic, the log still has all that it said.
struct PanicGuard<'a, H: Host, C: Coordinator>(&'a Shard<H, C>);

impl<H: Host, C: Coordinator> Drop for PanicGuard<'_, H, C> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            drop(self.0.turn.close());
            // Wakes the task, which must find the turn closed.
            self.0.commits.fail();
        }
    }
}

impl<H: Host, C: Coordinator + Default> Shard<H, C> {
    /// A shard that loads.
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

    /// Decides on `command`, here and now if nobody else is at it; the answer comes once everything it
    /// rests on is committed.
    pub(crate) async fn ask(self: &Arc<Self>, command: C::Command) -> Result<C::Reply, Unavailable> {
        match self.ask_now(command)? {
            Asked::Answered(reply) => Ok(reply),
            Asked::Waits(pending) => pending.answer(&self.world.host).await,
        }
    }

    /// As [`Shard::ask`], with the answer that belongs to the question.
    pub(crate) async fn answer<A>(self: &Arc<Self>, question: Question<C, A>) -> Result<A, Unavailable> {
        self.ask(question.command).await.map(question.answer)
    }

    /// As [`Shard::ask`], for who has something else to do before it waits: this never flushes.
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

    /// True if nothing more is to be decided on what the machine knows.
    fn is_over(&self) -> bool {
        self.is_closed() || self.commits.has_failed()
    }

    /// Why nothing is decided.
    fn unavailable(&self) -> Unavailable {
        if self.is_closed() { Unavailable::Lost } else { Unavailable::Loading }
    }

    /// Decides with the machine, and gives it back.
    fn decide_now(
        self: &Arc<Self>,
        mut active: Box<Active<C>>,
        command: C::Command,
    ) -> Result<Asked<C>, Unavailable> {
        let guard = PanicGuard(self);
        let key = active.draw_key();
        let mut out = std::mem::take(&mut active.out);
        self.with_context(|cx| active.machine.decide(cx, key, command, &mut out));
        // A heartbeat, mostly: nothing to write, and nothing to wait for.
        let is_at_once = out.records.is_empty()
            && matches!(&*out.replies, [(of, _)] if *of == key)
            && self.commits.is_committed(active.end);
        let now = if is_at_once { out.replies.pop() } else { None };
        let asked = match now {
            Some((_, reply)) => {
                // Nobody else's answer waits for it, so nothing is to be committed.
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

    /// The metadata has changed.
    pub(super) fn follow_image(self: &Arc<Self>, delta: Arc<MetadataDelta>) {
        self.leave(Work::Image(delta));
    }

    /// Leaves work to whoever has the machine, or does it.
    fn leave(self: &Arc<Self>, work: Work<C>) {
        match self.turn.take() {
            Found::Free(active) => {
                self.turn.put_back(VecDeque::from([work]));
                self.give_back(active);
            }
            Found::Taken(left) => left.push(work),
            // A load sees the image and sets the timers anew.
            Found::Closed => {}
        }
    }

    /// What was decided, on a thread that may block, which then gives the machine back.
    fn carry_out_aside(self: &Arc<Self>, mut active: Box<Active<C>>, out: Outcome<C>) {
        let shard = self.clone();
        self.partition.dir().aside(&self.world.host, move || {
            // What it was decided on may be lost meanwhile.
            if !shard.commits.has_failed() {
                let _guard = PanicGuard(&*shard);
                if let Some(dir) = shard.carry_out(&mut active, out) {
                    dir.want_round();
                }
            }
            shard.work_off(active, true);
        });
    }

    /// Does what came meanwhile, then frees the machine.
    fn give_back(self: &Arc<Self>, active: Box<Active<C>>) {
        self.work_off(active, false);
    }

    /// As [`Shard::give_back`]; who may not block leaves it to the work queue while the directory is slow.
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
                    work => dirty = self.work(&mut active, work).or(dirty),
                }
            }
            if let Some(dir) = dirty {
                dir.want_round();
            }
            if let Some(lend) = lend {
                // Whoever gets the machine gives it back, maybe at once: before that the rest is in its place again.
                self.turn.put_back(round.collect());
                match lend(active) {
                    Some(back) => active = back,
                    None => return,
                }
            }
        }
        // Others keep coming: this thread goes back to its own connection.
        let shard = self.clone();
        self.world.host.spawn("coordinator", async move {
            tokio::task::yield_now().await;
            shard.give_back(active);
        });
    }

    /// Nothing more is decided with this machine: the task loads another, unless the shard is closed.
    fn give_up(&self, active: Box<Active<C>>) -> Unavailable {
        drop((self.turn.close(), active));
        self.changed.notify_one();
        self.unavailable()
    }

    fn work(&self, active: &mut Active<C>, work: Work<C>) -> Option<Arc<DirState>> {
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
            Work::Lend(_) => unreachable!("the machine is lent by who gives it back"),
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

    /// The task sleeps until the first timer.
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

    /// Answers nothing any more.
    pub(super) fn close(self: &Arc<Self>) {
        self.is_closed.store(true, Ordering::SeqCst);
        self.check_whether_over();
    }

    /// Whoever has the machine looks before he gives it back; if nobody has it, this thread does.
    fn check_whether_over(self: &Arc<Self>) {
        self.leave(Work::Timers);
    }

    fn with_context<T>(&self, job: impl FnOnce(&Ctx<'_, C::Settings>) -> T) -> T {
        let World { host, started, image, settings, batch_bytes_max, .. } = &*self.world;
        let (image, settings) = (image.load(), settings.load());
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
