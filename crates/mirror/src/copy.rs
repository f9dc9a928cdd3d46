//! Copies the verified partitions of a lane. It fetches the next batches while it appends the previous ones.
//!
//! Nothing is retried here. A partition that fails loses its cursor, and the lane verifies it again while the others continue.
//!
//! **Invariant:** only this module removes cursors, so a response always belongs to the cursor that its request was made for.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use klamm_client::admin::AdminResults;
use klamm_client::wire::{RawFetch, RawFetchLimits};
use klamm_client::{Admin, Error, TopicPartition};
use klamm_protocol::records::{MIRRORED_BATCHES_MAX, Scratch};
use klamm_util::ordered::CollectOrdered;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::clusters::{Registries, Sides, now_ms};
use crate::findings::{Finding, Kind};
use crate::layout::Partition;
use crate::links::{adding, alter};
use crate::notes::Note;
use crate::rewrite::{Position, Rewriter, Rewritten};
use crate::shared::Shared;
use crate::verify::stamp;

const FETCH_WAIT_MS: i32 = 250;
const FETCH_BYTES_MAX: u64 = 8 << 20;
const FETCH_BYTES_MIN: u64 = 64 << 10;
/// What the fetches of all lanes may add up to.
const TOTAL_FETCH_BYTES: u64 = 128 << 20;
/// How long a partition whose followers are stuck holds up the others in its request. It does so once, because its log then ends after its
/// high watermark.
const APPEND_WAIT_MS: i32 = 3_000;
/// A failure is only reported when it has happened this often in a row, because a new leader causes one too.
const LASTING_FAILURE_COUNT: u32 = 4;
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(200);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5);

/// Where a verified partition continues.
#[derive(Clone, Debug)]
pub(crate) struct Cursor {
    pub partition: Partition,
    /// Includes the batches that are being appended.
    pub position: Position,
    /// The source's leader epoch in its last batch, when the partition was verified.
    pub leader_epoch: i32,
    pub verified_at_ms: i64,
    pub source_start: i64,
    /// The offset before which the target's records are to be deleted, once the group offsets from this time have been copied.
    pub due_start: Option<(i64, Option<i64>)>,
    /// When a note last asked for a check of the keys.
    pub noted_at_ms: Option<i64>,
    pub has_noted_transactions: bool,
    /// Set when the partition must be verified again, or has left the lane.
    pub is_stale: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Retry {
    pub failure_count: u32,
    pub at: Instant,
}

/// The partitions of a lane, by their names on the source.
#[derive(Default)]
pub(crate) struct Cursors {
    pub active: RefCell<BTreeMap<TopicPartition, Cursor>>,
    pub retries: RefCell<BTreeMap<TopicPartition, Retry>>,
    pub added: Notify,
}

/// Batches that have been fetched and not yet appended.
struct Pending {
    partition: Partition,
    bytes: Bytes,
    end: i64,
    /// What must be recorded before the append.
    notes: Vec<Note>,
}

pub(crate) struct Copier<'a> {
    pub shared: &'a Shared,
    pub cursors: &'a Cursors,
    /// A broker handles one request of a connection at a time, so each lane has its own connections.
    pub admins: Sides<Admin>,
}

impl Cursors {
    /// Schedules the next verification of a partition that has no cursor.
    pub(crate) fn record_failure(&self, shared: &Shared, partition: &Partition, problem: Finding) {
        let mut retries = self.retries.borrow_mut();
        let failure_count =
            retries.get(&partition.source).map_or(1, |retry| retry.failure_count.saturating_add(1));
        let pause =
            RETRY_PAUSE_MIN.saturating_mul(2_u32.saturating_pow(failure_count - 1)).min(RETRY_PAUSE_MAX);
        retries.insert(partition.source.clone(), Retry { failure_count, at: Instant::now() + pause });

        if failure_count < LASTING_FAILURE_COUNT {
            shared.refresh.notify_one();
        } else {
            shared.set_problem(partition, Some(problem));
        }
    }
}

impl Copier<'_> {
    /// Runs until the future is dropped.
    pub(crate) async fn run(&self) {
        let mut scratch = Scratch::new();
        let mut pending = Vec::new();
        let mut served_last = None;
        let mut pause_until = None;

        loop {
            if self.cursors.active.borrow().is_empty() {
                self.cursors.added.notified().await;
            }

            let positions = self
                .cursors
                .active
                .borrow()
                .iter()
                .map(|(name, cursor)| (name.clone(), (cursor.partition.pair.source.id, cursor.position.next)))
                .collect_ordered::<BTreeMap<_, _>>();
            let limits = RawFetchLimits {
                wait_ms: FETCH_WAIT_MS,
                bytes_max: self.fetch_bytes(),
                after: served_last.clone(),
                reads_uncommitted: false,
            };

            let fetching = async {
                if let Some(deadline) = pause_until {
                    tokio::time::sleep_until(deadline).await;
                }
                (Instant::now(), now_ms(), self.admins.source.fetch_raw(positions.clone(), limits).await)
            };
            // The batches of the previous fetch are written while the next fetch is in flight.
            let (failed, (sent_at, sent_at_ms, fetched)) =
                tokio::join!(self.append(std::mem::take(&mut pending)), fetching);
            for (name, error) in failed {
                self.fail(&name, Kind::Waiting.about(&name, format!("cannot write to the target: {error}")));
            }
            self.cursors.active.borrow_mut().retain(|_, cursor| !cursor.is_stale);

            // The first partitions can use up the limits on bytes and batches, so the next fetch begins after them.
            let mut fetched = each_result(positions.into_keys(), fetched);
            let first = fetched.partition_point(|(name, _)| Some(name) <= served_last.as_ref());
            fetched.rotate_left(first);
            pause_until = self.shared.pay_for(
                fetched.iter().flat_map(|(_, fetch)| fetch).map(|fetch| fetch.bytes.len()).sum(),
                sent_at,
            );

            let mut batches_left = MIRRORED_BATCHES_MAX;
            for (name, fetch) in fetched {
                let fetch = fetch.map_err(|error| {
                    Kind::Waiting.about(&name, format!("cannot read from the source: {error}"))
                });
                match fetch.and_then(|fetch| {
                    self.advance(&name, &fetch, sent_at_ms, &mut batches_left, &mut scratch)
                }) {
                    Ok(batches) => pending.extend(batches),
                    Err(problem) => self.fail(&name, problem),
                }
            }
            served_last = pending.last().map(|batches| batches.partition.source.clone());
        }
    }

    fn fetch_bytes(&self) -> i32 {
        let total = self
            .shared
            .options
            .bytes_per_second_max
            .map_or(TOTAL_FETCH_BYTES, |rate| (rate.get() / 2).min(TOTAL_FETCH_BYTES));
        (total / self.shared.lane_count.get().max(1) as u64).clamp(FETCH_BYTES_MIN, FETCH_BYTES_MAX) as i32
    }

    /// Moves a cursor past the batches of a fetch, and returns them.
    fn advance(
        &self,
        name: &TopicPartition,
        fetch: &RawFetch,
        sent_at_ms: i64,
        batches_left: &mut usize,
        scratch: &mut Scratch,
    ) -> Result<Option<Pending>, Finding> {
        let mut cursors = self.cursors.active.borrow_mut();
        let Some(cursor) = cursors.get_mut(name).filter(|_| fetch.end >= 0) else { return Ok(None) };
        let partition = cursor.partition.clone();
        let mut rewriter = Rewriter {
            stamp: stamp(&partition),
            batches_max: *batches_left,
            own_markers: &BTreeMap::new(),
            scratch,
        };
        let rewritten =
            rewriter.rewrite(fetch, cursor.position).map_err(|error| Kind::Stopped.about(name, error))?;

        // An election between two fetches may have replaced records that have already been copied.
        if rewritten.leader_epoch > Some(cursor.leader_epoch) && cursor.position.end > 0 {
            self.shared.track(&partition, |progress| progress.leader_epoch = rewritten.leader_epoch);
            return Err(Kind::Waiting.about(name, "the source's leader epoch has changed"));
        }
        if fetch.end < cursor.position.end {
            return Err(Kind::Waiting.about(name, "the source's end has moved backwards"));
        }

        let has_transactions = !rewritten.events.is_empty()
            || rewritten.batch_count > 0 && partition.pair.source.has_unsettled_transactions();
        let mut notes = Vec::from_iter(self.note_for(cursor, &rewritten));
        if has_transactions
            && !cursor.has_noted_transactions
            && !partition.pair.target.has_unsettled_transactions()
        {
            cursor.has_noted_transactions = true;
            notes.push(Note::Transactions);
        }
        if cursor.position.end == 0 {
            cursor.leader_epoch = cursor.leader_epoch.max(rewritten.leader_epoch.unwrap_or(-1));
        }
        let fetched_from = std::mem::replace(&mut cursor.position, rewritten.position).next;
        cursor.source_start = cursor.source_start.max(fetch.start);
        *batches_left -= rewritten.batch_count;
        self.shared.track(&partition, |progress| {
            progress.record_source_end(fetch.end, sent_at_ms);
            progress.timestamp = rewritten.timestamp.or(progress.timestamp);
            progress.has_transactions |= has_transactions || fetch.stable_end < fetch.end;
            if rewritten.is_sparse && partition.pair.source.has_policy("compact") {
                progress.record_compaction(fetched_from, now_ms());
            }
        });

        if rewritten.batch_count == 0 && notes.is_empty() {
            self.record_success(&partition);
            return Ok(None);
        }
        Ok(Some(Pending { partition, bytes: rewritten.bytes.into(), end: rewritten.position.end, notes }))
    }

    /// Asks for a check of the keys if the source has removed records that the mirror never saw, and they may include tombstones.
    fn note_for(&self, cursor: &mut Cursor, rewritten: &Rewritten) -> Option<Note> {
        let source = &cursor.partition.pair.source;
        if !rewritten.is_sparse || !source.has_policy("compact") {
            return None;
        }

        let retention_ms = source.limit("delete.retention.ms")?;
        let now = now_ms();
        // The check for an earlier note has not begun until the partition has caught up.
        let is_due = self.shared.track(&cursor.partition, |progress| {
            progress.may_miss_tombstones(retention_ms, cursor.verified_at_ms, now)
                && cursor.noted_at_ms <= progress.complete_at_ms
        })?;
        is_due.then(|| {
            cursor.noted_at_ms = Some(now);
            Note::Unchecked { partition: cursor.partition.index, offset: cursor.position.next }
        })
    }

    /// Returns the partitions that have failed.
    async fn append(&self, pending: Vec<Pending>) -> Vec<(TopicPartition, Error)> {
        if !pending.is_empty()
            && let Err(error) = self.check_schemas().await
        {
            return pending.into_iter().map(|batches| (batches.partition.source, error.clone())).collect();
        }

        let mut failed = Vec::new();
        let mut ready = BTreeMap::new();
        for batches in pending {
            match alter(
                &self.shared.clusters.admins.target,
                &batches.partition.pair.target,
                adding(&batches.notes),
            )
            .await
            {
                Ok(()) => _ = ready.insert(batches.partition.target.clone(), batches),
                Err(error) => failed.push((batches.partition.source, error)),
            }
        }

        let request = ready
            .iter()
            .map(|(name, batches)| {
                (name.clone(), (batches.partition.pair.target.epoch(), batches.bytes.clone()))
            })
            .collect_ordered();
        let results = self.admins.target.append_mirrored(request, APPEND_WAIT_MS).await;
        for (name, result) in each_result(ready.keys().cloned(), results) {
            let Pending { partition, bytes, end, .. } = &ready[&name];
            match result {
                Ok(()) => {
                    self.shared.copied_bytes.set(self.shared.copied_bytes.get() + bytes.len() as u64);
                    self.shared.track(partition, |progress| progress.record_target_end(*end));
                    self.record_success(partition);
                }
                Err(error) => failed.push((partition.source.clone(), error)),
            }
        }
        failed
    }

    /// A schema is registered before its first record is written, so this finds the conflicts of everything that has been fetched.
    async fn check_schemas(&self) -> Result<(), Error> {
        if self.shared.layout().has_own_schemas
            && let Registries::Conflict(conflict) = Box::pin(self.shared.clusters.compare_schemas()).await?
        {
            return Err(Error::Invalid(conflict));
        }
        Ok(())
    }

    fn record_success(&self, partition: &Partition) {
        self.cursors.retries.borrow_mut().remove(&partition.source);
        self.shared.set_problem(partition, None);
    }

    fn fail(&self, name: &TopicPartition, problem: Finding) {
        if let Some(cursor) = self.cursors.active.borrow_mut().remove(name).filter(|cursor| !cursor.is_stale)
        {
            self.cursors.record_failure(self.shared, &cursor.partition, problem);
        }
    }
}

/// Gives the error of a whole call to each of its partitions.
pub(crate) fn each_result<T>(
    requested: impl Iterator<Item = TopicPartition>,
    results: Result<AdminResults<TopicPartition, T>, Error>,
) -> Vec<(TopicPartition, Result<T, Error>)> {
    match results {
        Ok(results) => results.0.into_iter().collect(),
        Err(error) => requested.map(|name| (name, Err(error.clone()))).collect(),
    }
}
