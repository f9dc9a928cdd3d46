//! The consumer's position in each of its partitions, and the data that it has fetched but not yet returned.
//!
//! Each partition has three positions:
//!
//! - `fetch` is the next offset to fetch.
//! - `next` is the next offset to return to the application.
//! - `handled` is the offset up to which records are handled, which is what automatic commits use.
//!
//! **Invariant:** The chunks of a partition hold the data between `next` and `fetch`, in order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use klamm_protocol::ids::Uuid;
use klamm_protocol::ordered::CollectOrdered;
use klamm_protocol::time::MonoMs;

use super::chunk::{Chunk, Mark};
use super::handled::{HandedOut, Tracking};
use super::settings::Settings;
use crate::core::metadata::Leader;
use crate::core::timing::Backoff;
use crate::error::Error;
use crate::partition::{CommittedOffset, Offsets, Position, TopicPartition};
use crate::records::Run;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The consumer must fetch the group's committed offset.
    Committed,
    /// The position must be reset according to `auto.offset.reset`.
    Reset,
    /// The consumer must look up the offset for this timestamp, which may be one of the special values of
    /// `ListOffsets`.
    Time(i64),
    Reading,
    /// The partition waits for a seek. Its position is the last valid one.
    Stopped,
}

pub(crate) const LATEST: i64 = -1;
pub(crate) const EARLIEST: i64 = -2;

pub(crate) struct Cursor {
    pub(crate) stage: Stage,
    pub(crate) fetch: Mark,
    pub(crate) next: Option<Mark>,
    pub(crate) handled: Option<Mark>,
    /// With [`Tracking::Records`], the offsets that were returned and are not yet acknowledged.
    pub(crate) unacknowledged: BTreeSet<i64>,
    /// Whether the position was replaced after the last records were returned. If so, those records do not
    /// hold back a commit.
    pub(crate) was_repositioned: bool,
    /// The last offset that the application committed explicitly. A later automatic commit must not go below
    /// it.
    pub(crate) committed_by_hand: Option<i64>,
    /// The offset after the last record that was returned. `next` may be higher, because it skips transaction
    /// markers.
    pub(crate) records_end: i64,
    /// The group's committed offset, as far as the consumer knows.
    pub(crate) committed: Option<CommittedOffset>,
    /// A lower bound for the committed offset that is fetched next. It is the start of a transaction whose
    /// outcome is unknown.
    pub(crate) floor: Option<Mark>,
    /// The first position from which records were returned since the last transaction ended.
    pub(crate) dirty_from: Option<Mark>,
    pub(crate) is_paused: bool,
    /// Whether a reset goes to the beginning, regardless of `auto.offset.reset`.
    pub(crate) resets_to_beginning: bool,
    pub(crate) end: i64,
    pub(crate) log_end: Option<i64>,
    /// The ID of the request in flight. Responses to any other request are ignored.
    pub(crate) asked: Option<u64>,
    pub(crate) backoff: Backoff,
    pub(crate) topic_id: Uuid,
    pub(crate) leader: Option<Leader>,
    /// The leader epoch up to which the log is known not to be truncated below `fetch`.
    pub(crate) checked_epoch: i32,
    /// The follower to read from, and the time at which that preference expires (KIP-392).
    pub(crate) replica: Option<(i32, MonoMs)>,
}

pub(crate) struct Positions {
    pub(crate) settings: Arc<Settings>,
    pub(crate) cursors: BTreeMap<TopicPartition, Cursor>,
    /// The fetched chunks, in order of arrival.
    pub(crate) chunks: VecDeque<Chunk>,
    /// Whether a transaction is being committed. No records are returned during that time, because they would
    /// belong to no transaction.
    pub(crate) is_held: bool,
    /// The partition whose chunk is being read outside the lock. This is cleared if that chunk becomes
    /// invalid.
    lent: Option<TopicPartition>,
    /// The partitions whose `next` has moved since they were last marked as handled.
    moved: Vec<TopicPartition>,
    pub(crate) handed_out: HandedOut,
    pub(crate) ended: VecDeque<TopicPartition>,
    pub(crate) errors: VecDeque<Error>,
    backoff: Backoff,
    request_count: u64,
}

/// A chunk that is checked out to be read outside the lock, with the positions that reading it needs.
pub(crate) struct Lent {
    pub(crate) chunk: Chunk,
    pub(crate) next: Mark,
    pub(crate) end: i64,
    pub(crate) records_end: i64,
}

impl Positions {
    pub(crate) fn new(settings: Arc<Settings>, backoff: Backoff) -> Self {
        Self {
            settings,
            backoff,
            cursors: BTreeMap::new(),
            chunks: VecDeque::new(),
            is_held: false,
            lent: None,
            moved: Vec::new(),
            handed_out: HandedOut::default(),
            ended: VecDeque::new(),
            errors: VecDeque::new(),
            request_count: 0,
        }
    }

    pub(crate) fn add(&mut self, at: TopicPartition) {
        self.cursors.entry(at).or_insert_with(|| Cursor {
            stage: if self.settings.group_id.is_some() { Stage::Committed } else { Stage::Reset },
            fetch: Mark { offset: 0, epoch: -1 },
            next: None,
            handled: None,
            unacknowledged: BTreeSet::new(),
            was_repositioned: false,
            committed_by_hand: None,
            records_end: 0,
            committed: None,
            floor: None,
            dirty_from: None,
            is_paused: false,
            end: i64::MAX,
            resets_to_beginning: false,
            log_end: None,
            asked: None,
            backoff: self.backoff.clone(),
            topic_id: Uuid::ZERO,
            leader: None,
            checked_epoch: -1,
            replica: None,
        });
    }

    pub(crate) fn remove(&mut self, at: &TopicPartition) -> Option<Cursor> {
        self.restart(at, Stage::Stopped, None);
        self.cursors.remove(at)
    }

    pub(crate) fn cursor(&mut self, at: &TopicPartition) -> Result<&mut Cursor, Error> {
        self.cursors
            .get_mut(at)
            .ok_or_else(|| Error::NotAssigned(format!("{at} is not assigned to this consumer")))
    }

    pub(crate) fn seek(&mut self, at: &TopicPartition, to: Position) -> Result<(), Error> {
        self.cursor(at)?;
        match to {
            Position::Offset(..0) | Position::Time(..0) => {
                return Err(Error::Invalid(format!(
                    "cannot seek {at} to {to:?}: the value must not be negative"
                )));
            }
            Position::Offset(offset) => self.start(at, Mark { offset, epoch: -1 }),
            Position::Beginning => self.restart(at, Stage::Time(EARLIEST), None),
            Position::End => self.restart(at, Stage::Time(LATEST), None),
            Position::Time(ms) => self.restart(at, Stage::Time(ms), None),
        }
        self.cursor(at)?.was_repositioned = true;
        Ok(())
    }

    pub(crate) fn start(&mut self, at: &TopicPartition, mark: Mark) {
        self.restart(at, Stage::Reading, Some(mark));
    }

    /// Moves a partition to `stage` and `next`. This drops its buffered data and invalidates any response in
    /// flight.
    pub(crate) fn restart(&mut self, at: &TopicPartition, stage: Stage, next: Option<Mark>) {
        let Some(cursor) = self.cursors.get_mut(at) else { return };
        if cursor.stage == Stage::Reading {
            self.chunks.retain(|chunk| chunk.partition != *at);
            self.ended.retain(|ended| ended != at);
            self.lent.take_if(|lent| lent == at);
        }
        cursor.stage = stage;
        cursor.next = next;
        cursor.asked = None;
        cursor.checked_epoch = -1;
        cursor.fetch = next.unwrap_or(cursor.fetch);
        // After a move backwards, the records that follow the new position no longer count as handled.
        cursor.handled.take_if(|handled| next.is_none_or(|next| next.offset < handled.offset));
        cursor.committed_by_hand.take_if(|offset| next.is_none_or(|next| next.offset < *offset));
        self.note_moved(at);
    }

    /// Drops a partition's buffered data, so that it is fetched again.
    pub(crate) fn refetch(&mut self, at: &TopicPartition) {
        if let Some(next) = self
            .cursors
            .get(at)
            .filter(|cursor| cursor.stage == Stage::Reading)
            .and_then(|cursor| cursor.next)
        {
            self.start(at, next);
        }
    }

    pub(crate) fn stop(&mut self, at: &TopicPartition, error: Error) {
        self.restart(at, Stage::Stopped, self.cursors[at].next);
        self.report(error);
    }

    pub(crate) fn report(&mut self, error: Error) {
        if !self.errors.contains(&error) {
            self.errors.push_back(error);
        }
    }

    fn note_moved(&mut self, at: &TopicPartition) {
        let cursor = &self.cursors[at];
        if cursor.next.is_some_and(|next| next.offset >= cursor.end) {
            self.ended.push_back(at.clone());
        }
        if self.moved.last() != Some(at) {
            self.moved.push(at.clone());
        }
    }

    /// Marks all records that were returned as handled.
    pub(crate) fn mark_handled(&mut self) {
        for at in self.moved.drain(..) {
            self.cursors.entry(at).and_modify(|cursor| cursor.handled = cursor.next);
        }
    }

    /// With [`Tracking::Records`], holds back commits until these records are acknowledged.
    pub(crate) fn await_acknowledgements(&mut self, runs: &[Run]) {
        if self.handed_out.tracking != Tracking::Records {
            return;
        }
        for run in runs {
            let cursor =
                self.cursors.get_mut(&run.partition).expect("a partition that was just read has a cursor");
            cursor.unacknowledged.extend(run.offsets());
        }
        self.mark_handled();
    }

    pub(crate) fn acknowledge(&mut self, at: &TopicPartition, offset: i64) {
        if let Some(cursor) = self.cursors.get_mut(at) {
            cursor.unacknowledged.remove(&offset);
        }
    }

    /// Returns the offsets that `pick` chooses, each lowered to the partition's first record that the
    /// application has not handled.
    pub(crate) fn handled_offsets(&self, pick: impl Fn(&TopicPartition, &Cursor) -> Option<Mark>) -> Offsets {
        let first_unhandled = self.handed_out.first_unhandled();
        self.offsets(|at, cursor| {
            let mark = pick(at, cursor)?;
            let unhandled = first_unhandled.get(at).filter(|_| !cursor.was_repositioned);
            let unhandled = unhandled.map(|offset| cursor.committed_by_hand.unwrap_or(0).max(*offset));
            let first_open = unhandled.into_iter().chain(cursor.unacknowledged.first().copied()).min();
            Some(
                first_open
                    .filter(|offset| *offset < mark.offset)
                    .map_or(mark, |offset| Mark { offset, epoch: -1 }),
            )
        })
    }

    pub(crate) fn offsets(&self, pick: impl Fn(&TopicPartition, &Cursor) -> Option<Mark>) -> Offsets {
        let offset = |mark: Mark| CommittedOffset {
            leader_epoch: Some(mark.epoch).filter(|epoch| *epoch >= 0),
            ..mark.offset.into()
        };
        self.cursors
            .iter()
            .filter_map(|(at, cursor)| Some((at.clone(), offset(pick(at, cursor)?))))
            .collect_ordered()
    }

    /// Checks out the oldest readable chunk. It must be checked in before the next one is checked out.
    pub(crate) fn lend(&mut self) -> Option<Lent> {
        let index = self
            .chunks
            .iter()
            .position(|chunk| !self.is_held && !self.cursors[&chunk.partition].is_paused)?;
        let chunk = self.chunks.remove(index)?;
        let cursor = &self.cursors[&chunk.partition];
        self.lent = Some(chunk.partition.clone());
        Some(Lent { next: cursor.next?, end: cursor.end, records_end: cursor.records_end, chunk })
    }

    /// Checks in a chunk after it was read.
    ///
    /// Returns false if the partition was lost or repositioned in the meantime. The caller must then discard
    /// the records that it has read.
    pub(crate) fn give_back(
        &mut self,
        Lent { chunk, next, end, records_end }: Lent,
        failure: Option<Error>,
    ) -> bool {
        let Some(at) = self.lent.take() else { return false };
        let cursor =
            self.cursors.get_mut(&at).expect("removing a partition invalidates its checked-out chunk");
        cursor.dirty_from = cursor.dirty_from.or(cursor.next.replace(next));
        cursor.was_repositioned = false;
        cursor.records_end = records_end;
        match failure {
            Some(error) => self.stop(&at, error),
            None if next.offset >= end => self.refetch(&at),
            None => {
                self.note_moved(&at);
                if !chunk.is_done() {
                    self.chunks.push_front(chunk);
                }
            }
        }
        true
    }

    /// Returns whether nothing from that fetch response is left to return.
    pub(crate) fn is_consumed(&self, source: (i32, u64)) -> bool {
        !self.chunks.iter().any(|chunk| chunk.source == source && !self.cursors[&chunk.partition].is_paused)
    }

    pub(crate) fn has_news(&self) -> bool {
        !(self.chunks.is_empty() && self.moved.is_empty() && self.errors.is_empty())
    }

    /// Allocates a request ID, and records that these partitions are waiting for that request.
    pub(crate) fn ask<'a>(&mut self, partitions: impl IntoIterator<Item = &'a TopicPartition>) -> u64 {
        self.request_count += 1;
        for at in partitions {
            self.cursors.get_mut(at).expect("a requested partition has a cursor").asked =
                Some(self.request_count);
        }
        self.request_count
    }

    /// Ends a request, and returns the partitions that were still waiting for it.
    pub(crate) fn answered(&mut self, number: u64) -> Vec<TopicPartition> {
        self.cursors
            .iter_mut()
            .filter_map(|(at, cursor)| cursor.asked.take_if(|asked| *asked == number).map(|_| at.clone()))
            .collect()
    }

    /// Schedules a retry after a backoff. An error that is not retriable is also reported to the application.
    pub(crate) fn retry(&mut self, now: MonoMs, at: &TopicPartition, error: Error) {
        let cursor = self.cursors.get_mut(at).expect("a requested partition has a cursor");
        cursor.backoff.fail(now);
        cursor.replica = None;
        tracing::debug!(partition = %at, %error, "retrying a request for a partition");
        if !error.is_retriable() {
            self.report(error);
        }
    }
}
