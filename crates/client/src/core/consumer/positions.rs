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
use klamm_protocol::offset_times::{EARLIEST, LATEST};
use klamm_protocol::time::MonoMs;
use klamm_util::ordered::CollectOrdered;

use super::chunk::{Chunk, FetchId, OffsetAndEpoch};
use super::handled::{ReturnedBatches, Tracking};
use super::settings::ConsumerSettings;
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

pub(crate) struct Cursor {
    pub(crate) stage: Stage,
    pub(crate) fetch: OffsetAndEpoch,
    pub(crate) next: Option<OffsetAndEpoch>,
    pub(crate) handled: Option<OffsetAndEpoch>,
    /// With [`Tracking::Records`], the offsets that were returned and are not yet acknowledged.
    pub(crate) unacknowledged: BTreeSet<i64>,
    /// Whether the position was replaced after the last records were returned. If so, those records do not
    /// hold back a commit.
    pub(crate) was_repositioned: bool,
    /// The last offset that the application committed explicitly. A later automatic commit must not go below
    /// it.
    pub(crate) manually_committed: Option<i64>,
    /// The offset after the last record that was returned. `next` may be higher, because it skips transaction
    /// markers.
    pub(crate) records_end: i64,
    /// The group's committed offset, as far as the consumer knows.
    pub(crate) committed: Option<CommittedOffset>,
    /// A lower bound for the committed offset that is fetched next. It is the start of a transaction whose
    /// outcome is unknown.
    pub(crate) committed_lower_bound: Option<OffsetAndEpoch>,
    /// The first position from which records were returned since the last transaction ended.
    pub(crate) uncommitted_from: Option<OffsetAndEpoch>,
    pub(crate) is_paused: bool,
    /// [`EARLIEST`] or [`LATEST`] if a reset goes there, regardless of `auto.offset.reset`.
    pub(crate) reset_time: Option<i64>,
    pub(crate) end: i64,
    pub(crate) log_end: Option<i64>,
    /// When a fetch last showed that `log_end` is current.
    pub(crate) fetched_at: Option<MonoMs>,
    /// Whether the partition has records past `log_end`, which an open transaction is holding back.
    pub(crate) has_open_transaction: bool,
    /// The ID of the request in flight. Responses to any other request are ignored.
    pub(crate) in_flight: Option<u64>,
    pub(crate) backoff: Backoff,
    pub(crate) topic_id: Uuid,
    pub(crate) leader: Option<Leader>,
    /// The leader epoch up to which the log is known not to be truncated below `fetch`.
    pub(crate) checked_epoch: i32,
    /// The follower to read from, and the time at which that preference expires (KIP-392).
    pub(crate) replica: Option<(i32, MonoMs)>,
}

pub(crate) struct Positions {
    pub(crate) settings: Arc<ConsumerSettings>,
    pub(crate) cursors: BTreeMap<TopicPartition, Cursor>,
    /// The fetched chunks, in order of arrival.
    pub(crate) chunks: VecDeque<Chunk>,
    /// Whether a transaction is being committed. No records are returned during that time, because they would
    /// belong to no transaction.
    pub(crate) is_committing_transaction: bool,
    /// The partition whose chunk is being read outside the lock. This is cleared if that chunk becomes
    /// invalid.
    checked_out: Option<TopicPartition>,
    /// The partitions whose `next` has moved since they were last marked as handled.
    moved: Vec<TopicPartition>,
    pub(crate) returned: ReturnedBatches,
    pub(crate) ended: VecDeque<TopicPartition>,
    pub(crate) errors: VecDeque<Error>,
    /// Whether the end of a partition has become known or has moved since the last poll began.
    pub(crate) has_new_log_end: bool,
    backoff: Backoff,
    request_count: u64,
}

/// A chunk that is checked out to be read outside the lock, with the positions that reading it needs.
pub(crate) struct CheckedOutChunk {
    pub(crate) chunk: Chunk,
    pub(crate) next: OffsetAndEpoch,
    pub(crate) end: i64,
    pub(crate) records_end: i64,
}

impl Positions {
    pub(crate) fn new(settings: Arc<ConsumerSettings>, backoff: Backoff) -> Self {
        Self {
            settings,
            backoff,
            cursors: BTreeMap::new(),
            chunks: VecDeque::new(),
            is_committing_transaction: false,
            checked_out: None,
            moved: Vec::new(),
            returned: ReturnedBatches::default(),
            ended: VecDeque::new(),
            errors: VecDeque::new(),
            has_new_log_end: false,
            request_count: 0,
        }
    }

    pub(crate) fn add(&mut self, topic_partition: TopicPartition) {
        self.cursors.entry(topic_partition).or_insert_with(|| Cursor {
            stage: if self.settings.group_id.is_some() { Stage::Committed } else { Stage::Reset },
            fetch: OffsetAndEpoch { offset: 0, epoch: -1 },
            next: None,
            handled: None,
            unacknowledged: BTreeSet::new(),
            was_repositioned: false,
            manually_committed: None,
            records_end: 0,
            committed: None,
            committed_lower_bound: None,
            uncommitted_from: None,
            is_paused: false,
            end: i64::MAX,
            reset_time: None,
            log_end: None,
            fetched_at: None,
            has_open_transaction: false,
            in_flight: None,
            backoff: self.backoff.clone(),
            topic_id: Uuid::ZERO,
            leader: None,
            checked_epoch: -1,
            replica: None,
        });
    }

    pub(crate) fn remove(&mut self, topic_partition: &TopicPartition) -> Option<Cursor> {
        self.restart(topic_partition, Stage::Stopped, None);
        self.cursors.remove(topic_partition)
    }

    pub(crate) fn cursor(&mut self, topic_partition: &TopicPartition) -> Result<&mut Cursor, Error> {
        self.cursors
            .get_mut(topic_partition)
            .ok_or_else(|| Error::NotAssigned(format!("{topic_partition} is not assigned to this consumer")))
    }

    pub(crate) fn seek(&mut self, topic_partition: &TopicPartition, to: Position) -> Result<(), Error> {
        self.cursor(topic_partition)?;
        match to {
            Position::Offset(..0) | Position::Time(..0) => {
                return Err(Error::Invalid(format!(
                    "cannot seek {topic_partition} to {to:?}: the value must not be negative"
                )));
            }
            Position::Offset(offset) => self.start(topic_partition, OffsetAndEpoch { offset, epoch: -1 }),
            Position::Beginning => self.restart(topic_partition, Stage::Time(EARLIEST), None),
            Position::End => self.restart(topic_partition, Stage::Time(LATEST), None),
            Position::Time(ms) => self.restart(topic_partition, Stage::Time(ms), None),
        }
        self.cursor(topic_partition)?.was_repositioned = true;
        Ok(())
    }

    pub(crate) fn start(&mut self, topic_partition: &TopicPartition, position: OffsetAndEpoch) {
        self.restart(topic_partition, Stage::Reading, Some(position));
    }

    /// Moves a partition to `stage` and `next`. This drops its buffered data and invalidates any response in
    /// flight.
    pub(crate) fn restart(
        &mut self,
        topic_partition: &TopicPartition,
        stage: Stage,
        next: Option<OffsetAndEpoch>,
    ) {
        let Some(cursor) = self.cursors.get_mut(topic_partition) else { return };
        if cursor.stage == Stage::Reading {
            self.chunks.retain(|chunk| chunk.partition != *topic_partition);
            self.ended.retain(|ended| ended != topic_partition);
            self.checked_out.take_if(|checked_out| checked_out == topic_partition);
        }
        cursor.stage = stage;
        cursor.next = next;
        cursor.in_flight = None;
        cursor.checked_epoch = -1;
        cursor.fetch = next.unwrap_or(cursor.fetch);
        // After a move backwards, the records that follow the new position no longer count as handled.
        cursor.handled.take_if(|handled| next.is_none_or(|next| next.offset < handled.offset));
        cursor.manually_committed.take_if(|offset| next.is_none_or(|next| next.offset < *offset));
        self.note_moved(topic_partition);
    }

    /// Drops a partition's buffered data, so that it is fetched again.
    pub(crate) fn refetch(&mut self, topic_partition: &TopicPartition) {
        if let Some(next) = self
            .cursors
            .get(topic_partition)
            .filter(|cursor| cursor.stage == Stage::Reading)
            .and_then(|cursor| cursor.next)
        {
            self.start(topic_partition, next);
        }
    }

    pub(crate) fn stop(&mut self, topic_partition: &TopicPartition, error: Error) {
        self.restart(topic_partition, Stage::Stopped, self.cursors[topic_partition].next);
        self.report(error);
    }

    pub(crate) fn report(&mut self, error: Error) {
        if !self.errors.contains(&error) {
            self.errors.push_back(error);
        }
    }

    fn note_moved(&mut self, topic_partition: &TopicPartition) {
        let cursor = &self.cursors[topic_partition];
        if cursor.next.is_some_and(|next| next.offset >= cursor.end) {
            self.ended.push_back(topic_partition.clone());
        }
        if self.moved.last() != Some(topic_partition) {
            self.moved.push(topic_partition.clone());
        }
    }

    /// Marks all records that were returned as handled.
    pub(crate) fn mark_handled(&mut self) {
        for topic_partition in self.moved.drain(..) {
            self.cursors.entry(topic_partition).and_modify(|cursor| cursor.handled = cursor.next);
        }
    }

    /// With [`Tracking::Records`], holds back commits until these records are acknowledged.
    pub(crate) fn await_acknowledgements(&mut self, runs: &[Run]) {
        if self.returned.tracking != Tracking::Records {
            return;
        }
        for run in runs {
            let cursor =
                self.cursors.get_mut(&run.partition).expect("a partition that was just read has a cursor");
            cursor.unacknowledged.extend(run.offsets());
        }
        self.mark_handled();
    }

    pub(crate) fn acknowledge(&mut self, topic_partition: &TopicPartition, offset: i64) {
        if let Some(cursor) = self.cursors.get_mut(topic_partition) {
            cursor.unacknowledged.remove(&offset);
        }
    }

    /// Returns the offsets that `pick` chooses, each lowered to the partition's first record that the
    /// application has not handled.
    pub(crate) fn handled_offsets(
        &self,
        pick: impl Fn(&TopicPartition, &Cursor) -> Option<OffsetAndEpoch>,
    ) -> Offsets {
        let first_unhandled = self.returned.first_unhandled();
        self.offsets(|topic_partition, cursor| {
            let position = pick(topic_partition, cursor)?;
            let unhandled = first_unhandled.get(topic_partition).filter(|_| !cursor.was_repositioned);
            let unhandled = unhandled.map(|offset| cursor.manually_committed.unwrap_or(0).max(*offset));
            let first_open = unhandled.into_iter().chain(cursor.unacknowledged.first().copied()).min();
            Some(
                first_open
                    .filter(|offset| *offset < position.offset)
                    .map_or(position, |offset| OffsetAndEpoch { offset, epoch: -1 }),
            )
        })
    }

    pub(crate) fn offsets(
        &self,
        pick: impl Fn(&TopicPartition, &Cursor) -> Option<OffsetAndEpoch>,
    ) -> Offsets {
        let offset = |position: OffsetAndEpoch| CommittedOffset {
            leader_epoch: Some(position.epoch).filter(|epoch| *epoch >= 0),
            ..position.offset.into()
        };
        self.cursors
            .iter()
            .filter_map(|(topic_partition, cursor)| {
                Some((topic_partition.clone(), offset(pick(topic_partition, cursor)?)))
            })
            .collect_ordered()
    }

    /// Checks out the oldest readable chunk. It must be checked in before the next one is checked out.
    pub(crate) fn check_out(&mut self) -> Option<CheckedOutChunk> {
        let index = self
            .chunks
            .iter()
            .position(|chunk| !self.is_committing_transaction && !self.cursors[&chunk.partition].is_paused)?;
        let chunk = self.chunks.remove(index)?;
        let cursor = &self.cursors[&chunk.partition];
        self.checked_out = Some(chunk.partition.clone());
        Some(CheckedOutChunk { next: cursor.next?, end: cursor.end, records_end: cursor.records_end, chunk })
    }

    /// Checks in a chunk after it was read.
    ///
    /// Returns false if the partition was lost or repositioned in the meantime. The caller must then discard
    /// the records that it has read.
    pub(crate) fn check_in(
        &mut self,
        CheckedOutChunk { chunk, next, end, records_end }: CheckedOutChunk,
        failure: Option<Error>,
    ) -> bool {
        let Some(topic_partition) = self.checked_out.take() else { return false };
        let cursor = self
            .cursors
            .get_mut(&topic_partition)
            .expect("removing a partition invalidates its checked-out chunk");
        cursor.uncommitted_from = cursor.uncommitted_from.or(cursor.next.replace(next));
        cursor.was_repositioned = false;
        cursor.records_end = records_end;
        match failure {
            Some(error) => self.stop(&topic_partition, error),
            None if next.offset >= end => self.refetch(&topic_partition),
            None => {
                self.note_moved(&topic_partition);
                if !chunk.is_done() {
                    self.chunks.push_front(chunk);
                }
            }
        }
        true
    }

    /// Returns whether nothing from that fetch response is left to return.
    pub(crate) fn is_consumed(&self, source: FetchId) -> bool {
        !self.chunks.iter().any(|chunk| chunk.source == source && !self.cursors[&chunk.partition].is_paused)
    }

    pub(crate) fn has_updates(&self) -> bool {
        self.has_new_log_end || !(self.chunks.is_empty() && self.moved.is_empty() && self.errors.is_empty())
    }

    /// Allocates a request ID, and records that these partitions are waiting for that request.
    pub(crate) fn begin_request<'a>(
        &mut self,
        partitions: impl IntoIterator<Item = &'a TopicPartition>,
    ) -> u64 {
        self.request_count += 1;
        for topic_partition in partitions {
            self.cursors.get_mut(topic_partition).expect("a requested partition has a cursor").in_flight =
                Some(self.request_count);
        }
        self.request_count
    }

    /// Ends a request, and returns the partitions that were still waiting for it.
    pub(crate) fn finish_request(&mut self, request_id: u64) -> Vec<TopicPartition> {
        self.cursors
            .iter_mut()
            .filter_map(|(topic_partition, cursor)| {
                cursor.in_flight.take_if(|id| *id == request_id).map(|_| topic_partition.clone())
            })
            .collect()
    }

    /// Schedules a retry after a backoff. An error that is not retriable is also reported to the application.
    pub(crate) fn retry(&mut self, now: MonoMs, topic_partition: &TopicPartition, error: Error) {
        let cursor = self.cursors.get_mut(topic_partition).expect("a requested partition has a cursor");
        cursor.backoff.fail(now);
        cursor.replica = None;
        tracing::debug!(partition = %topic_partition, %error, "retrying a request for a partition");
        if !error.is_retriable() {
            self.report(error);
        }
    }
}
