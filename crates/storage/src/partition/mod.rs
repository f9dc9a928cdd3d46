//! A partition that this node has: its log, the published view, who waits for what.
//!
//! The log has one writer: whoever has taken it ([`Turn`]). The first producer
//! becomes the appender on its own thread; who comes meanwhile leaves its work
//! and goes away. Nobody waits for a partition on a network worker.
//!
//! **Invariants:** at most one thread has the [`Log`]; work is done in the order it
//! came; the end is published before waiters are woken; a closed partition answers
//! everything with an error and never writes again; its role changes in the log's turn, so that nothing is
//! appended for clients unless it is led here.

pub mod acks;
pub mod append_one;
mod appender;
mod complaints;
pub mod copy;
mod durability;
mod ends;
pub mod registry;
mod replicated;
mod role;
#[cfg(test)]
mod stress;
pub mod waiters;
pub mod waker;
mod watermark;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use klamm_log::{AppendError, AppendOrigin, BatchPlaced, Log, PartitionView};
use klamm_protocol::ids::{PartitionIndex, TopicId};
use klamm_protocol::records::ValidatedBatch;
use klamm_protocol::time::MonoMs;

use crate::log_dir::DirState;
use crate::log_dir::flusher::IsDirty;
use crate::turn::{Found, Turn};
use acks::AppendOwner;
pub use complaints::Complaints;
use durability::AtomicFlushPolicy;
pub use durability::FlushPolicy;
use klamm_host::{Host, Pool};
use role::Others;
pub use role::{Part, Role};
use waiters::Waiters;
use waker::Completion;
use watermark::Watermark;

/// What became of one batch.
pub type AppendResult = Result<BatchPlaced, AppendFailure>;

/// Why a batch is not in the log.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AppendFailure {
    /// The partition is closed, or led elsewhere.
    #[error("the partition is not led here")]
    Closed,
    /// It is, but the other replicas do not have it in time: nobody knows whether it will count.
    #[error("the other replicas have not followed in time")]
    TimedOut,
    /// The log refused it, or its disk failed.
    #[error(transparent)]
    Refused(#[from] AppendError),
}

/// Where a batch's answer belongs: the slot and the place in its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    /// The request's place among its connection's.
    pub slot: u64,
    /// Indexes of topic and partition in the response.
    pub place: (u32, u32),
    /// acks=all: answered once the batch counts, not once it is written.
    pub waits_for_commit: bool,
    /// Until when that may take.
    pub deadline: MonoMs,
}

impl Ticket {
    /// For an answer that waits as long as it takes.
    pub const NO_DEADLINE: MonoMs = MonoMs(u64::MAX);
}

/// Batches of one connection for one partition, in order.
pub struct AppendGroup {
    /// Each appended or refused by itself.
    pub batches: Vec<ValidatedBatch>,
    /// Whose answers they are, one a batch.
    pub tickets: Vec<Ticket>,
    /// Who sent them.
    pub origin: AppendOrigin,
}

/// What [`Partition::append`] did.
pub enum Append {
    /// The batches are in the log, or were refused one by one; `None` for one that waits for
    /// a flush: the waker gets a completion for it.
    Done(Vec<Option<AppendResult>>),
    /// Another thread is appending; the waker gets a completion for each ticket.
    Queued,
}

type Job = Box<dyn FnOnce(Option<&mut Log>) + Send>;

enum Work {
    Append { group: AppendGroup, owner: Arc<dyn AppendOwner> },
    Job(Job),
}

impl Work {
    /// A group for whoever has the log. Its owner counts what waits: made only where it is left.
    fn append(group: AppendGroup, owner: &Arc<dyn AppendOwner>) -> Self {
        owner.add_queued(group.batches.iter().map(|batch| batch.bytes.len()).sum());
        Self::Append { group, owner: owner.clone() }
    }

    /// Nobody has the log any more.
    fn refuse(self) {
        match self {
            Self::Job(job) => job(None),
            Self::Append { group, owner } => {
                owner.subtract_queued(group.batches.iter().map(|batch| batch.bytes.len()).sum());
                for Ticket { slot, place, .. } in group.tickets {
                    owner.leave(Completion { slot, place, result: Err(AppendFailure::Closed) });
                }
                owner.wake();
            }
        }
    }
}

fn closed(group: &AppendGroup) -> Vec<Option<AppendResult>> {
    group.tickets.iter().map(|_| Some(Err(AppendFailure::Closed))).collect()
}

/// Held by who works with the log. Should that panic, the log is gone: nobody may wait for it.
struct PanicGuard<'a>(&'a Partition);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let Partition { topic, index, .. } = self.0;
            tracing::error!(%topic, partition = %index, "an append panicked: the partition is closed");
            self.0.refuse_all();
        }
    }
}

/// One partition that this node has.
pub struct Partition {
    /// The topic's name.
    pub topic: Arc<str>,
    /// The topic's id.
    pub topic_id: TopicId,
    /// The partition's number.
    pub index: PartitionIndex,
    /// What readers see.
    pub view: Arc<PartitionView>,
    /// Fetches that wait for more.
    pub waiters: Waiters,
    pub(crate) is_dirty: IsDirty,
    flush_policy: AtomicFlushPolicy,
    /// Appended since the last flush began.
    unflushed_bytes: AtomicU64,
    /// Replicas that wait for more, whether it is committed or not.
    pub replica_waiters: Waiters,
    watermark: Watermark,
    leader_epoch: AtomicI32,
    /// The last epoch in which this node led.
    last_led_epoch: AtomicI32,
    /// The first of the consecutive epochs, up to that one, in which this node led.
    first_led_epoch: AtomicI32,
    is_led: AtomicBool,
    /// There is no other replica: what follows needs no look at `others`.
    is_alone: AtomicBool,
    others: Mutex<Others>,
    log: Turn<Box<Log>, Work>,
    /// The log directory; another one after a move.
    dir: ArcSwap<DirState>,
    complaints: Complaints,
    /// The end of the log when a recovery of it was last prepared.
    prepared_end: AtomicI64,
}

impl Partition {
    /// A partition over its opened log.
    pub fn new(
        topic: Arc<str>,
        topic_id: TopicId,
        index: PartitionIndex,
        role: &Role,
        log: Log,
        flush_policy: FlushPolicy,
        dir: Arc<DirState>,
    ) -> Arc<Self> {
        let view = log.view();
        let is_sole_leader = role.is_leader() && role.is_alone();
        let watermark = Watermark::new(view.clone(), flush_policy.durability, is_sole_leader);
        let end = view.limits().end.offset.0;
        let partition = Self {
            topic,
            topic_id,
            index,
            view,
            waiters: Waiters::default(),
            is_dirty: IsDirty::default(),
            flush_policy: AtomicFlushPolicy::new(flush_policy),
            unflushed_bytes: AtomicU64::new(0),
            replica_waiters: Waiters::default(),
            watermark,
            leader_epoch: AtomicI32::new(role.assignment.leader_epoch.0),
            last_led_epoch: AtomicI32::new(-1),
            first_led_epoch: AtomicI32::new(-1),
            is_led: AtomicBool::new(false),
            is_alone: AtomicBool::new(true),
            others: Mutex::default(),
            log: Turn::new(Box::new(log)),
            dir: ArcSwap::new(dir),
            complaints: Complaints::default(),
            prepared_end: AtomicI64::new(end),
        };
        partition.take_role(role);
        Arc::new(partition)
    }

    /// The log directory that it lies in.
    pub fn dir(&self) -> Arc<DirState> {
        self.dir.load_full()
    }

    /// True if something was appended since it last said so.
    pub(crate) fn has_grown_since_prepared(&self) -> bool {
        let end = self.view.limits().end.offset.0;
        self.prepared_end.swap(end, Ordering::Relaxed) != end
    }

    /// True once its log directory has failed.
    pub fn is_offline(&self) -> bool {
        self.dir.load().is_offline()
    }

    /// True unless its log directory has failed or is full.
    pub fn is_writable(&self) -> bool {
        let dir = self.dir.load();
        !dir.is_offline() && !dir.is_full()
    }

    /// Appends `group` here if nobody else is appending, or leaves it to who is. On a slow directory that is a thread
    /// that may block.
    pub fn append<H: Host>(
        self: &Arc<Self>,
        host: &H,
        group: AppendGroup,
        owner: &Arc<dyn AppendOwner>,
    ) -> Append {
        match self.log.take() {
            Found::Free(log) if self.is_slow(host) => {
                self.log.put_back(VecDeque::from([Work::append(group, owner)]));
                self.hand_over_aside(host, log);
                Append::Queued
            }
            found => self.append_or_leave(found, host, group, owner),
        }
    }

    /// As [`Partition::append`], for who has seen to it that it may block.
    pub fn append_here<H: Host>(
        self: &Arc<Self>,
        host: &H,
        group: AppendGroup,
        owner: &Arc<dyn AppendOwner>,
    ) -> Append {
        self.append_or_leave(self.log.take(), host, group, owner)
    }

    fn append_or_leave<H: Host>(
        self: &Arc<Self>,
        found: Found<'_, Box<Log>, Work>,
        host: &H,
        group: AppendGroup,
        owner: &Arc<dyn AppendOwner>,
    ) -> Append {
        match found {
            Found::Free(log) => Append::Done(self.append_with(host, log, group, owner)),
            Found::Taken(left) => {
                left.push(Work::append(group, owner));
                Append::Queued
            }
            Found::Closed => Append::Done(closed(&group)),
        }
    }

    /// As [`Partition::append`], once nobody else is appending: what becomes of the write is known then.
    pub async fn append_in_turn<H: Host>(
        self: &Arc<Self>,
        host: &H,
        group: AppendGroup,
        owner: &Arc<dyn AppendOwner>,
    ) -> Vec<Option<AppendResult>> {
        match self.take_log(host).await {
            Some(log) => self.append_with(host, log, group, owner),
            None => closed(&group),
        }
    }

    fn append_with<H: Host>(
        self: &Arc<Self>,
        host: &H,
        mut log: Box<Log>,
        group: AppendGroup,
        owner: &Arc<dyn AppendOwner>,
    ) -> Vec<Option<AppendResult>> {
        let guard = PanicGuard(self);
        let results = self.write(host, &mut log, &group.batches, group.origin);
        drop(guard);
        self.hand_over(host, log);
        self.park(&group.tickets, results, owner)
    }

    /// True while an append might hold up whoever makes it.
    pub fn is_slow<H: Host>(&self, host: &H) -> bool {
        self.dir.load().is_slow(host)
    }

    /// The log, once nobody else has it; `None` once the partition is closed.
    async fn take_log<H: Host>(self: &Arc<Self>, host: &H) -> Option<Box<Log>> {
        loop {
            match self.log.take() {
                Found::Free(log) => return Some(log),
                Found::Taken(_) => {}
                Found::Closed => return None,
            }
            // When this job has run, the log is about to be free.
            self.with_log(host, |_| ()).await?;
            tokio::task::yield_now().await;
        }
    }

    /// Runs `job` with the log, in its turn, and gives its result. `None` once the partition is closed.
    pub async fn with_log<H: Host, T: Send + 'static>(
        self: &Arc<Self>,
        host: &H,
        job: impl FnOnce(&mut Log) -> T + Send + 'static,
    ) -> Option<T> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        self.enqueue(
            host,
            Box::new(move |log| {
                let _ = sender.send(log.map(job));
            }),
        );
        receiver.await.ok().flatten()
    }

    /// Runs `job` with the log, in its turn, and does not wait for it; not at all once the partition
    /// is closed.
    pub(crate) fn in_turn<H: Host>(self: &Arc<Self>, host: &H, job: impl FnOnce(&mut Log) + Send + 'static) {
        let job = |log: Option<&mut Log>| {
            if let Some(log) = log {
                job(log);
            }
        };
        self.enqueue(host, Box::new(job));
    }

    /// As [`Partition::with_log`], for a job that touches the disk: begun where it may block.
    pub async fn with_log_offloaded<H: Host, T: Send + 'static>(
        self: &Arc<Self>,
        host: &H,
        job: impl FnOnce(&mut Log) -> T + Send + 'static,
    ) -> Option<T> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let (partition, of_job) = (self.clone(), host.clone());
        let job: Job = Box::new(move |log| {
            let _ = sender.send(log.map(job));
        });
        host.offload(Pool::Flush, move || partition.enqueue(&of_job, job)).await;
        receiver.await.ok().flatten()
    }

    /// As [`Partition::with_log`], for a job that waits for the disk: it runs where it may block in
    /// any case, and what comes meanwhile waits in the queue, not on a thread.
    pub async fn with_log_aside<H: Host, T: Send + 'static>(
        self: &Arc<Self>,
        host: &H,
        job: impl FnOnce(&mut Log) -> T + Send + 'static,
    ) -> Option<T> {
        let mut log = self.take_log(host).await?;
        let guard = PanicGuard(self);
        let (log, result) = host
            .offload(Pool::Flush, move || {
                let result = job(&mut log);
                (log, result)
            })
            .await;
        self.after_job();
        drop(guard);
        self.hand_over(host, log);
        Some(result)
    }

    /// Takes the log away for good; `None` if it was taken before. What still waits is refused.
    pub async fn close<H: Host>(self: &Arc<Self>, host: &H) -> Option<Box<Log>> {
        let log = self.take_log(host).await?;
        self.refuse_all();
        Some(log)
    }

    /// Nobody will have the log any more.
    fn refuse_all(&self) {
        let left = self.log.close();
        self.fail_acks();
        self.replica_waiters.changed();
        left.into_iter().for_each(Work::refuse);
    }

    fn enqueue<H: Host>(self: &Arc<Self>, host: &H, job: Job) {
        match self.log.take() {
            Found::Free(mut log) => {
                let guard = PanicGuard(self);
                job(Some(&mut log));
                self.after_job();
                drop(guard);
                self.hand_over(host, log);
            }
            Found::Taken(left) => left.push(Work::Job(job)),
            Found::Closed => job(None),
        }
    }

    /// A job may have moved the log's start or end: readers look again.
    fn after_job(&self) {
        self.raise_watermark();
        self.waiters.changed();
    }

    /// True once the partition answers nothing any more.
    pub fn is_closed(&self) -> bool {
        self.log.is_closed()
    }

    /// The log, as if another thread were at work with it.
    #[cfg(any(test, feature = "sim"))]
    pub fn take_free_log(&self) -> Box<Log> {
        match self.log.take() {
            Found::Free(log) => log,
            Found::Taken(_) | Found::Closed => panic!("the log is not free"),
        }
    }

    /// Ends what [`Partition::take_free_log`] began.
    #[cfg(any(test, feature = "sim"))]
    pub fn give_log_back<H: Host>(self: &Arc<Self>, host: &H, log: Box<Log>) {
        self.hand_over(host, log);
    }
}
