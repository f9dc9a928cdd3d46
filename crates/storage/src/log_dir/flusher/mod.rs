//! Group commit: one flush of a log directory for every append that arrived during the one before.
//!
//! A partition that was appended to stands in its directory's dirty set, once. A round takes the whole set, makes
//! what is new in it durable ([`rounds`]), publishes the durable ends and answers who waits. A waiter who is still
//! alone on an idle directory once all that was ready has been appended flushes itself, without a hop to another
//! thread (`storage/src/log_dir/flusher/tests.rs`: `who_is_ready_to_append_is_covered_by_the_same_round`); else the
//! directory's task does (docs/adr/0002-group-commit.md has the figures). Beside these rounds the segments of what
//! nobody waits for are flushed ([`write_back`]).
//!
//! What it deliberately does not do: decide what counts as acknowledged (that is the partition's), retry.
//!
//! **Invariants:** one round for waiters and one write-back of a directory at a time; after a failed flush the
//! directory takes no more appends, and nothing unflushed of it is ever acknowledged or flushed again
//! (`storage/src/log_dir/flusher/tests.rs`: `behind_a_failed_round_nothing_is_flushed_and_every_answer_is_an_error`).

mod flushable;
mod rounds;
#[cfg(test)]
mod tests;
mod write_back;

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use klamm_log::CommitJournal;
use klamm_log::disk::{Disk, FileSystem};
use klamm_protocol::time::MonoMs;
use tokio::sync::Notify;

use crate::log_dir::DirState;
use crate::turn::{Found, Turn};
pub(crate) use flushable::Flushable;
use klamm_host::{DirPressure, Host, Pool};

/// With nobody waiting a round of partitions whose readers see only what is durable starts so
/// long after the first append. Costs at most 200 flushes a second, each 35 us of CPU.
const COMMIT_DELAY_MS: u64 = 5;
/// Partitions with page-cache durability are flushed so often: it bounds what recovery reads.
const WRITE_BACK_DELAY_MS: u64 = 1_000;
/// Unflushed bytes of these above which a round starts at once.
const WRITE_BACK_BYTES_MAX: u64 = 64 << 20;
/// A round of more than this, where other bytes arrive as fast, is followed by the next no sooner than
/// [`BULK_ROUND_MS`] after its own begin: fewer flushes, and fewer wakes of the producers.
const BULK_BYTES: u64 = 128 << 10;
const BULK_ROUND_MS: u64 = 2;
/// A lone waiter flushes itself up to this many unflushed bytes: more would keep its thread too long.
const INLINE_BYTES_MAX: u64 = 64 << 10;

/// In which of the dirty set's lists a partition stands. Cleared before a round fixes its target: an
/// append behind that puts the partition there anew.
#[derive(Default)]
pub(crate) struct IsDirty {
    pub(crate) for_commit: AtomicBool,
    pub(crate) for_write_back: AtomicBool,
    /// Set by rounds for waiters alone, of which there is one at a time.
    copied: AtomicBool,
}

/// Partitions with unflushed appends.
#[derive(Default)]
struct Dirty {
    /// Readers see only what is durable, or a producer waits.
    commit: Vec<Arc<dyn Flushable>>,
    commit_due: Option<MonoMs>,
    /// Nobody waits but recovery.
    write_back: Vec<Arc<dyn Flushable>>,
    /// Their new batches are in the commit journal, and in segments that nobody has flushed.
    copied: Vec<Arc<dyn Flushable>>,
    write_back_due: Option<MonoMs>,
}

/// The flusher of one log directory.
pub(crate) struct DirFlusher {
    /// For the rounds of waiters. Write-back has a handle of its own, because each tells of a lost write once.
    file_system: Option<Arc<dyn FileSystem>>,
    file_system_of_write_back: Option<Arc<dyn FileSystem>>,
    /// Of flushes alone: a disk that flushes slowly may well take appends quickly.
    pressure: DirPressure,
    dirty: Mutex<Dirty>,
    /// Appended since the last write-back.
    write_back_bytes: AtomicU64,
    /// Somebody waits for a round that has not begun.
    is_wanted: AtomicBool,
    /// Taken by who runs a round. Who leaves something wants the directory's task woken behind it.
    round: Turn<(), ()>,
    changed: Notify,
    write_back_changed: Notify,
    /// Copies of what is new in several partitions; made when such rounds come.
    journal: OnceLock<CommitJournal>,
    wants_journal: AtomicBool,
    /// Not before, in milliseconds: there was no room for one.
    journal_after_ms: AtomicU64,
    /// Segments are being flushed that nobody waits for.
    is_writing_back: AtomicBool,
    /// False while copies of an earlier process are needed.
    may_have_journal: AtomicBool,
    round_count: AtomicU64,
    /// Of the rounds for waiters: how many, and their microseconds together.
    commits: [AtomicU64; 2],
    is_stopped: AtomicBool,
}

impl DirFlusher {
    /// Before the directory's first write: the file system tells only of later failures.
    pub fn new(disk: &dyn Disk, path: &Path) -> Self {
        Self {
            file_system: disk.file_system(path).ok(),
            file_system_of_write_back: disk.file_system(path).ok(),
            pressure: DirPressure::of_flushes(),
            dirty: Mutex::default(),
            write_back_bytes: AtomicU64::new(0),
            is_wanted: AtomicBool::new(false),
            round: Turn::new(()),
            changed: Notify::new(),
            write_back_changed: Notify::new(),
            journal: OnceLock::new(),
            wants_journal: AtomicBool::new(false),
            journal_after_ms: AtomicU64::new(0),
            is_writing_back: AtomicBool::new(false),
            may_have_journal: AtomicBool::new(false),
            round_count: AtomicU64::new(0),
            commits: Default::default(),
            is_stopped: AtomicBool::new(false),
        }
    }

    /// For the directory's task, which is woken if another's round must end first.
    fn begin_round(&self) -> bool {
        match self.round.take() {
            Found::Free(()) => true,
            Found::Taken(left) => {
                left.push(());
                false
            }
            Found::Closed => false,
        }
    }

    /// For who has run a round: the next one is the directory's task's.
    fn end_round(&self) {
        let mut is_awaited = false;
        while self.round.give_back(()).is_some() {
            is_awaited = true;
        }
        if is_awaited || self.is_wanted.load(Ordering::SeqCst) {
            self.changed.notify_one();
        }
    }

    /// When the next round should begin.
    fn due<H: Host>(&self, host: &H) -> Option<MonoMs> {
        if self.is_wanted.load(Ordering::SeqCst) {
            return Some(host.mono());
        }
        self.locked().commit_due
    }

    /// What somebody may wait for, if it is little.
    fn take_little(&self) -> Option<Vec<Arc<dyn Flushable>>> {
        let mut dirty = self.locked();
        // Its segment may be the one that is written back: nobody waits for that on a network worker.
        let is_little = dirty.commit.len() == 1
            && dirty.commit[0].unflushed_bytes() <= INLINE_BYTES_MAX
            && !self.is_writing_back.load(Ordering::SeqCst);
        is_little.then(|| self.take_commits(&mut dirty))
    }

    /// What somebody may wait for. Whoever comes later wants another round.
    fn take_commits(&self, dirty: &mut Dirty) -> Vec<Arc<dyn Flushable>> {
        self.is_wanted.store(false, Ordering::SeqCst);
        dirty.commit_due = None;
        let partitions = std::mem::take(&mut dirty.commit);
        // Swapped, not stored: who found one set and went away has appended before, and this round
        // must see it.
        for partition in &partitions {
            partition.is_dirty().for_commit.swap(false, Ordering::SeqCst);
        }
        partitions
    }

    fn locked(&self) -> MutexGuard<'_, Dirty> {
        self.dirty.lock().expect("nothing panics in here")
    }
}

impl DirState {
    /// Rounds that ended.
    pub(crate) fn round_count(&self) -> u64 {
        self.flusher.round_count.load(Ordering::SeqCst)
    }

    /// `partition` has unflushed appends that readers or producers wait for.
    pub(crate) fn add_for_commit<H: Host, F: Flushable + 'static>(&self, host: &H, partition: &Arc<F>) {
        // Listed already by almost every append: a look at a flag, and no count of references.
        if !partition.is_dirty().for_commit.swap(true, Ordering::SeqCst) {
            self.list_for_commit(host, partition.clone());
        }
    }

    /// As [`DirState::add_for_commit`], for the flusher's own.
    fn add_again<H: Host>(&self, host: &H, partition: Arc<dyn Flushable>) {
        if !partition.is_dirty().for_commit.swap(true, Ordering::SeqCst) {
            self.list_for_commit(host, partition);
        }
    }

    fn list_for_commit<H: Host>(&self, host: &H, partition: Arc<dyn Flushable>) {
        let mut dirty = self.flusher.locked();
        dirty.commit.push(partition);
        if dirty.commit_due.is_none() {
            dirty.commit_due = Some(host.mono().plus_ms(COMMIT_DELAY_MS));
            drop(dirty);
            self.flusher.changed.notify_one();
        }
    }

    /// Somebody waits: a round here and now if the directory is idle and there is little to
    /// flush, else by the directory's task as soon as it can. A slow directory makes no difference:
    /// `maybe_slow` lets others have the thread, and the answer still saves the hop back.
    ///
    /// Who is ready by now to append on this thread does so first. Else each would find itself alone, as long as all of
    /// them wait for the one that flushes, and no round would ever cover two of them.
    pub async fn commit<H: Host>(&self, host: &H) {
        tokio::task::yield_now().await;
        if self.flusher.locked().commit.is_empty() {
            // A round has taken it meanwhile. (Or another appender of the partition is about to list it, and then it
            // is due soon.)
            return;
        }
        match self.flusher.round.take() {
            Found::Free(()) => {
                match self.flusher.take_little() {
                    Some(partitions) => {
                        host.maybe_slow(&self.flusher.pressure, || self.commit_round(host, partitions));
                    }
                    None => self.flusher.is_wanted.store(true, Ordering::SeqCst),
                }
                self.flusher.end_round();
            }
            Found::Taken(left) => {
                self.flusher.is_wanted.store(true, Ordering::SeqCst);
                left.push(());
            }
            // Nobody closes it.
            Found::Closed => {}
        }
    }

    /// Somebody waits: a round as soon as the directory's task can.
    pub fn want_round(&self) {
        self.flusher.is_wanted.store(true, Ordering::SeqCst);
        self.flusher.changed.notify_one();
    }

    /// The directory's task; ends after [`DirState::stop_flusher`].
    pub async fn run_flusher<H: Host>(self: Arc<Self>, host: H) {
        tokio::join!(self.run_commits(&host), self.run_write_backs(&host));
    }

    async fn run_commits<H: Host>(self: &Arc<Self>, host: &H) {
        let mut not_before = MonoMs(0);
        while !self.flusher.is_stopped.load(Ordering::SeqCst) {
            let due = self.flusher.due(host).map(|due| due.max(not_before));
            if due.is_none_or(|due| due > host.mono()) {
                changed_or_due(host, &self.flusher.changed, due).await;
                continue;
            }
            if !self.flusher.begin_round() {
                self.flusher.changed.notified().await;
                continue;
            }
            let now = host.mono();
            let partitions = self.flusher.take_commits(&mut self.flusher.locked());
            if unflushed_bytes(&partitions) > BULK_BYTES {
                not_before = now.plus_ms(BULK_ROUND_MS);
            }
            host.offload(Pool::Flush, self.clone().timed_round(host.clone(), partitions)).await;
            self.flusher.end_round();
        }
    }

    fn timed_round<H: Host>(
        self: Arc<Self>,
        host: H,
        partitions: Vec<Arc<dyn Flushable>>,
    ) -> impl FnOnce() + Send + 'static {
        move || {
            let began = host.mono();
            self.commit_round(&host, partitions);
            self.flusher.pressure.note_write(began, host.mono(), Some(true));
        }
    }

    /// How many flushes somebody has waited for, and their microseconds together.
    pub fn flushes(&self) -> [u64; 2] {
        self.flusher.commits.each_ref().map(|it| it.load(Ordering::Relaxed))
    }

    /// Ends the task. Whatever is dirty is flushed when the logs are closed.
    pub fn stop_flusher(&self) {
        self.flusher.is_stopped.store(true, Ordering::SeqCst);
        self.flusher.changed.notify_one();
        self.flusher.write_back_changed.notify_one();
    }
}

fn unflushed_bytes(partitions: &[Arc<dyn Flushable>]) -> u64 {
    partitions.iter().map(|partition| partition.unflushed_bytes()).sum()
}

/// Until something has changed, or the time has come.
async fn changed_or_due<H: Host>(host: &H, changed: &Notify, due: Option<MonoMs>) {
    let timer = async {
        match due {
            Some(due) => host.sleep_until(due).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! { biased;
        () = changed.notified() => {}
        () = timer => {}
    }
}
