//! The requests that a consumer sends to partition leaders: offset lookups, truncation checks and fetches.
//!
//! The next fetch is sent as soon as a response arrives, without waiting for the application to consume it.
//! At most two responses from each broker are buffered.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use klamm_protocol::error_code::ErrorCode as Code;
use klamm_protocol::ids::Uuid;
use klamm_protocol::messages::fetch::{FetchRequest, FetchResponse, PartitionData};
use klamm_protocol::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic,
};
use klamm_protocol::messages::offset_for_leader_epoch::{
    OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse, OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use klamm_protocol::ordered::CollectOrdered;
use klamm_protocol::time::{MonoMs, WallMs};
use klamm_protocol::wire::Records;

use super::chunk::{Chunk, Mark};
use super::fetch_session::{Session, Wanted};
use super::positions::{EARLIEST, LATEST, Positions, Stage};
use super::settings::Reset;
use crate::core::metadata::{Address, Hints, View};
use crate::core::timing::Timer;
use crate::error::Error;
use crate::partition::{TopicPartition, by_topic};

const ANSWERS_AHEAD_MAX: usize = 2;
/// How many times a partition waits for metadata that is as new as the leader epoch of its position. After
/// that, the epoch is assumed to come from another cluster.
const WAITS_FOR_AN_EPOCH: u32 = 12;

/// A request for one broker. `Fetcher::poll` returns each with the broker's ID and a request ID that
/// identifies the response.
#[derive(Debug)]
pub(crate) enum Request {
    Offsets(ListOffsetsRequest),
    Epochs(OffsetForLeaderEpochRequest),
    Fetch(FetchRequest, i16),
}

pub(crate) struct Fetcher {
    pub(crate) positions: Positions,
    pub(crate) view: Arc<View>,
    pub(crate) hints: Hints,
    sessions: BTreeMap<i32, Session>,
    /// The last known id of each subscribed or assigned topic. An entry outlives the assignment, because a
    /// group revokes a deleted topic before it assigns the recreated one.
    topic_ids: BTreeMap<Arc<str>, Uuid>,
    /// Topics that were deleted and recreated, each with the partitions that no longer need to be reset to
    /// the earliest offset.
    recreated: BTreeMap<Arc<str>, BTreeSet<i32>>,
    /// The maximum size, in bytes, of the response to each broker's outstanding fetch.
    in_flight: BTreeMap<i32, usize>,
    /// Whether a fetch is waiting for the application to consume buffered data.
    pub(crate) is_held_back: bool,
    pub(crate) fetch_count: u64,
    pub(crate) fetched_bytes: u64,
}

#[derive(Default)]
struct Questions {
    offsets: BTreeMap<TopicPartition, ListOffsetsPartition>,
    epochs: BTreeMap<TopicPartition, OffsetForLeaderPartition>,
    records: Vec<(TopicPartition, Wanted)>,
}

impl Fetcher {
    pub(crate) fn new(positions: Positions) -> Self {
        Self {
            positions,
            view: Arc::default(),
            hints: Hints::default(),
            sessions: BTreeMap::new(),
            topic_ids: BTreeMap::new(),
            recreated: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            is_held_back: false,
            fetch_count: 0,
            fetched_bytes: 0,
        }
    }

    /// Detects that a topic was recreated, by comparing its id with the last known one.
    pub(crate) fn note_topic_id(&mut self, topic: &Arc<str>) {
        let id = self.view.id_of(topic);
        if id != Uuid::ZERO && self.topic_ids.insert(topic.clone(), id).is_some_and(|before| before != id) {
            tracing::warn!("topic {topic} was deleted and created again; its old offsets no longer apply");
            self.recreated.insert(topic.clone(), BTreeSet::new());
        }
    }

    /// Updates the leader and topic ID of every partition. Call this when the view changes or partitions are
    /// added.
    pub(crate) fn find_leaders(&mut self) {
        let mut topics: Vec<Arc<str>> = self.positions.cursors.keys().map(|at| at.topic.clone()).collect();
        topics.dedup();
        topics.iter().for_each(|topic| self.note_topic_id(topic));
        let mut replaced = Vec::new();
        for (at, cursor) in &mut self.positions.cursors {
            let leader = self.view.leader(at);
            let id = self.view.id_of(&at.topic);
            if std::mem::replace(&mut cursor.leader, leader) != leader && cursor.stage != Stage::Committed {
                cursor.asked = None;
                cursor.replica = None;
                cursor.backoff.reset();
            }
            if id == Uuid::ZERO {
                continue;
            }
            if ![id, Uuid::ZERO].contains(&std::mem::replace(&mut cursor.topic_id, id)) {
                cursor.dirty_from = None;
                cursor.committed = None;
                cursor.unacknowledged.clear();
                cursor.was_repositioned = true;
                replaced.push(at.clone());
            }
        }
        // The offsets of a deleted topic mean nothing in a new topic of the same name.
        replaced.iter().for_each(|at| self.positions.restart(at, Stage::Reset, None));
    }

    pub(crate) fn poll(&mut self, timer: &mut Timer, wall: WallMs) -> Vec<(i32, u64, Request)> {
        self.reset(wall);
        self.make_room();
        let settings = self.positions.settings.clone();
        let mut requests = Vec::new();
        let mut questions: Vec<_> = self.questions(timer).into_iter().collect();
        let isolation_level = settings.reads_committed.into();
        let broker_count = questions.len();
        // Rotate the brokers, so that they take turns when the buffer has space for only one fetch.
        questions.rotate_left(self.fetch_count as usize % broker_count.max(1));
        self.is_held_back = false;
        for (node, Questions { offsets, epochs, records }) in questions {
            if !offsets.is_empty() {
                let topics = by_topic(offsets.iter().map(|(at, it)| (at, it.clone())), |name, partitions| {
                    ListOffsetsTopic { name, partitions }
                });
                let request = ListOffsetsRequest {
                    replica_id: -1,
                    isolation_level,
                    topics,
                    timeout_ms: settings.request_timeout_ms,
                };
                requests.push((node, self.positions.ask(offsets.keys()), Request::Offsets(request)));
            }
            if !epochs.is_empty() {
                let topics = by_topic(epochs.iter().map(|(at, it)| (at, it.clone())), |topic, partitions| {
                    OffsetForLeaderTopic { topic, partitions }
                });
                requests.push((
                    node,
                    self.positions.ask(epochs.keys()),
                    Request::Epochs(OffsetForLeaderEpochRequest { replica_id: -1, topics }),
                ));
            }
            if !records.is_empty() {
                requests.extend(self.fetch(node, records, broker_count));
            }
        }
        requests
    }

    fn reset(&mut self, wall: WallMs) {
        let time = match self.positions.settings.reset {
            Reset::Earliest => Some(EARLIEST),
            Reset::Latest => Some(LATEST),
            Reset::ByDuration(ms) => Some(wall.0.saturating_sub_unsigned(ms).max(0)),
            Reset::None => None,
        };
        for (at, cursor) in &mut self.positions.cursors {
            // Every record of a recreated topic was written after the consumer started, so none may be skipped.
            // This holds until the partition has a committed offset, because a rebalance resets its position.
            let started = self.recreated.get_mut(&at.topic);
            let is_recreated = started.is_some_and(|started| {
                let is_safe = cursor.committed.is_some() || self.positions.settings.group_id.is_none();
                started.extend((cursor.stage == Stage::Reading && is_safe).then_some(at.partition));
                !started.contains(&at.partition)
            });
            if cursor.stage != Stage::Reset {
                continue;
            }
            let from_beginning = cursor.resets_to_beginning || is_recreated && time.is_some();
            let time = if from_beginning { Some(EARLIEST) } else { time };
            cursor.stage = time.map_or(Stage::Stopped, Stage::Time);
            self.positions.errors.extend(time.is_none().then(|| Error::NoOffset(at.clone())));
        }
    }

    /// Drops the buffered data of paused partitions if it takes up more than half of the buffer, so that it
    /// cannot starve the other partitions.
    fn make_room(&mut self) {
        let Positions { chunks, cursors, settings, .. } = &self.positions;
        let paused = chunks.iter().filter(|chunk| cursors[&chunk.partition].is_paused);
        if paused.clone().map(|chunk| chunk.size_bytes).sum::<usize>() > settings.buffer_bytes / 2 {
            paused
                .map(|chunk| chunk.partition.clone())
                .collect_ordered::<BTreeSet<_>>()
                .iter()
                .for_each(|at| self.positions.refetch(at));
        }
    }

    fn questions(&mut self, timer: &mut Timer) -> BTreeMap<i32, Questions> {
        let mut all = BTreeMap::<i32, Questions>::new();
        for (at, cursor) in &mut self.positions.cursors {
            self.hints.is_stale |= cursor.leader.is_none();
            let Some(leader) = cursor.leader else { continue };
            let of_leader = all.entry(leader.node).or_default();
            let current_leader_epoch = leader.epoch;
            let Mark { offset, epoch } = cursor.fetch;
            match cursor.stage {
                _ if cursor.asked.is_some() || !timer.is_due(cursor.backoff.until) => {}
                Stage::Time(timestamp) => {
                    _ = of_leader.offsets.insert(
                        at.clone(),
                        ListOffsetsPartition {
                            partition_index: at.partition,
                            current_leader_epoch,
                            timestamp,
                        },
                    )
                }
                Stage::Committed | Stage::Reset | Stage::Stopped => {}
                Stage::Reading if cursor.is_paused || offset >= cursor.end => {}
                // The metadata is older than the position. The leader that it names would report the offset
                // as out of range.
                Stage::Reading
                    if (0..epoch).contains(&leader.epoch)
                        && cursor.checked_epoch < 0
                        && cursor.backoff.failures() < WAITS_FOR_AN_EPOCH =>
                {
                    self.hints.is_stale = true;
                    timer.wake_at(cursor.backoff.fail(timer.now));
                }
                Stage::Reading if epoch >= 0 && epoch.max(cursor.checked_epoch) < leader.epoch => {
                    of_leader.epochs.insert(
                        at.clone(),
                        OffsetForLeaderPartition {
                            partition: at.partition,
                            current_leader_epoch,
                            leader_epoch: epoch,
                        },
                    );
                }
                Stage::Reading => {
                    cursor.checked_epoch = leader.epoch;
                    cursor.replica.take_if(|(node, until)| {
                        *until <= timer.now || !self.view.brokers.contains_key(node)
                    });
                    let wanted = Wanted { topic_id: cursor.topic_id, offset, leader_epoch: leader.epoch };
                    all.entry(cursor.replica.map_or(leader.node, |replica| replica.0))
                        .or_default()
                        .records
                        .push((at.clone(), wanted));
                }
            }
        }
        all
    }

    fn fetch(
        &mut self,
        node: i32,
        wanted: Vec<(TopicPartition, Wanted)>,
        broker_count: usize,
    ) -> Option<(i32, u64, Request)> {
        if self.in_flight.contains_key(&node) {
            return None;
        }
        let Positions { chunks, cursors, .. } = &self.positions;
        let settings = self.positions.settings.clone();
        let ahead =
            chunks.iter().filter(|chunk| chunk.source.0 == node && !cursors[&chunk.partition].is_paused);
        let taken_bytes =
            chunks.iter().map(|chunk| chunk.size_bytes).chain(self.in_flight.values().copied()).sum();
        let share_bytes = settings.buffer_bytes.div_ceil(ANSWERS_AHEAD_MAX * broker_count);
        let room_bytes = settings.buffer_bytes.saturating_sub(taken_bytes).min(share_bytes);
        if room_bytes == 0
            || ahead.map(|chunk| chunk.source).collect_ordered::<BTreeSet<_>>().len() >= ANSWERS_AHEAD_MAX
        {
            self.is_held_back = true;
            return None;
        }
        // Keep the fetch's wait short if another partition on this broker is about to become fetchable.
        let is_joined = cursors.values().any(|it| {
            it.asked.is_some()
                && it.backoff.failures() == 0
                && it.stage != Stage::Committed
                && it.replica.is_none()
                && it.leader.is_some_and(|it| it.node == node)
        });
        let number = self.positions.ask(wanted.iter().map(|it| &it.0));
        let max_bytes = room_bytes.min(settings.fetch_bytes_max);
        let (request, version_max) = self
            .sessions
            .entry(node)
            .or_default()
            .request(wanted.into_iter().collect_ordered(), settings.partition_bytes_max);
        self.in_flight.insert(node, max_bytes);
        self.fetch_count += 1;
        let request = FetchRequest {
            max_wait_ms: settings.fetch_wait_ms_max.min(if is_joined { 10 } else { i32::MAX }),
            min_bytes: settings.fetch_bytes_min,
            max_bytes: max_bytes as i32,
            isolation_level: settings.reads_committed.into(),
            rack_id: settings.rack.clone().unwrap_or_default(),
            ..request
        };
        Some((node, number, Request::Fetch(request, version_max)))
    }

    /// Returns the requests that close the open fetch sessions. A broker has few session slots, and keeps an
    /// abandoned session for minutes.
    pub(crate) fn farewells(&self) -> impl Iterator<Item = (i32, FetchRequest)> {
        let open = self.sessions.iter().filter(|(_, session)| session.id != 0);
        open.map(|(node, session)| {
            (*node, FetchRequest { session_id: session.id, session_epoch: -1, ..Default::default() })
        })
    }

    pub(crate) fn handle_offsets(
        &mut self,
        now: MonoMs,
        number: u64,
        answer: Result<ListOffsetsResponse, Error>,
    ) {
        let topics = answer.iter().flat_map(|answer| &answer.topics);
        let found: BTreeMap<_, _> = topics
            .flat_map(|topic| topic.partitions.iter().map(|it| ((&*topic.name, it.partition_index), it)))
            .collect_ordered();
        for at in self.positions.answered(number) {
            match found.get(&(&*at.topic, at.partition)) {
                Some(it) if it.error_code != 0 => {
                    self.retry(now, &at, Error::refused(it.error_code, &at, None))
                }
                // Ignore the response's leader epoch: it belongs to the record at the offset, not to the
                // preceding record.
                Some(it) if it.offset >= 0 => {
                    tracing::debug!(partition = %at, offset = it.offset, "found the starting offset");
                    self.positions.start(&at, Mark { offset: it.offset, epoch: -1 })
                }
                Some(_) if self.positions.cursors[&at].stage != Stage::Time(LATEST) => {
                    self.positions.restart(&at, Stage::Time(LATEST), None)
                }
                _ => self.retry(now, &at, failure(&answer, &at)),
            }
        }
    }

    pub(crate) fn handle_epochs(
        &mut self,
        now: MonoMs,
        number: u64,
        answer: Result<OffsetForLeaderEpochResponse, Error>,
    ) {
        let topics = answer.iter().flat_map(|answer| &answer.topics);
        let found: BTreeMap<_, _> = topics
            .flat_map(|topic| topic.partitions.iter().map(|it| ((&*topic.topic, it.partition), it)))
            .collect_ordered();
        for at in self.positions.answered(number) {
            let cursor = self
                .positions
                .cursors
                .get_mut(&at)
                .expect("a partition with an outstanding request has a cursor");
            match found.get(&(&*at.topic, at.partition)) {
                Some(it) if it.error_code != 0 => {
                    self.retry(now, &at, Error::refused(it.error_code, &at, None))
                }
                Some(it) if (0..cursor.fetch.offset).contains(&it.end_offset) => {
                    let error = Error::Truncated { partition: at.clone(), offset: it.end_offset };
                    match self.positions.settings.reset {
                        // The records that the application has received may all precede the truncation point,
                        // so discard the buffer and check again.
                        _ if cursor.next != Some(cursor.fetch) => self.positions.refetch(&at),
                        Reset::None => self.positions.stop(&at, error),
                        _ => {
                            tracing::warn!("{error}; resuming from that offset");
                            self.positions.start(&at, Mark { offset: it.end_offset, epoch: it.leader_epoch });
                        }
                    }
                }
                None if !matches!(answer, Err(Error::Unsupported { .. })) => {
                    self.retry(now, &at, failure(&answer, &at))
                }
                _ => cursor.checked_epoch = cursor.leader.map_or(-1, |leader| leader.epoch),
            }
        }
    }

    pub(crate) fn handle_fetched(
        &mut self,
        now: MonoMs,
        node: i32,
        number: u64,
        answer: Result<FetchResponse, Error>,
    ) {
        self.in_flight.remove(&node);
        let answer = answer.and_then(|answer| {
            Error::check(answer.error_code, format_args!("broker {node}"), None).map(|()| answer)
        });
        let session = self.sessions.entry(node).or_default();
        session.handle_answer(answer.as_ref().ok().map(|answer| answer.session_id));
        let asked = self.positions.answered(number);
        let answer = match answer {
            Ok(answer) => answer,
            Err(error) => return asked.iter().for_each(|at| self.retry(now, at, error.clone())),
        };
        let mut names = BTreeMap::new();
        for (at, wanted) in session.partitions.iter().filter(|_| !answer.responses.is_empty()) {
            names.entry(wanted.topic_id).or_insert_with(|| at.topic.clone());
        }
        self.hints
            .brokers
            .extend(answer.node_endpoints.iter().map(|it| (it.node_id, Address::new(&it.host, it.port))));
        let mut seen = vec![false; asked.len()];
        for topic in answer.responses {
            let name = names
                .get(&topic.topic_id)
                .filter(|_| topic.topic.is_empty())
                .map_or(&*topic.topic, |name| name);
            for data in topic.partitions {
                if let Ok(index) =
                    asked.binary_search_by_key(&(name, data.partition_index), |at| (&at.topic, at.partition))
                    && !std::mem::replace(&mut seen[index], true)
                {
                    self.handle_partition(now, (node, number), &asked[index], data);
                }
            }
        }
    }

    fn handle_partition(
        &mut self,
        now: MonoMs,
        source: (i32, u64),
        at: &TopicPartition,
        data: PartitionData,
    ) {
        let Positions { cursors, settings, chunks, .. } = &mut self.positions;
        let cursor = cursors.get_mut(at).expect("a partition with an outstanding request has a cursor");
        let offset = cursor.fetch.offset;
        let is_consumed = cursor.next.is_some_and(|next| next.offset >= cursor.fetch.offset);
        let error = || Error::refused(data.error_code, format_args!("{at}, offset {offset}"), None);
        match Code::of(data.error_code) {
            Code::None => {}
            // Retry instead of failing, because a follower may be lagging, and buffered records must be
            // returned first.
            Code::OffsetOutOfRange | Code::CorruptMessage if cursor.replica.is_some() || !is_consumed => {
                return self.positions.retry(now, at, Error::left_out(at));
            }
            Code::OffsetOutOfRange if settings.reset == Reset::None => {
                return self.positions.stop(at, error());
            }
            Code::OffsetOutOfRange => {
                tracing::warn!("{}; resetting the position according to auto.offset.reset", error());
                cursor.backoff.fail(now);
                return self.positions.restart(at, Stage::Reset, None);
            }
            Code::CorruptMessage => {
                let reason = "the broker returned CORRUPT_MESSAGE".to_owned();
                return self.positions.stop(
                    at,
                    Error::Corrupt {
                        partition: at.clone(),
                        offset,
                        next_offset: offset.saturating_add(1),
                        reason,
                    },
                );
            }
            _ => {
                self.hints.moved(
                    &self.view,
                    at,
                    data.current_leader.leader_id,
                    data.current_leader.leader_epoch,
                );
                return self.positions.retry(now, at, error());
            }
        }
        cursor.backoff.reset();
        cursor.log_end =
            Some(if settings.reads_committed { data.last_stable_offset } else { data.high_watermark })
                .filter(|end| *end >= 0);
        if data.preferred_read_replica >= 0 && data.preferred_read_replica != source.0 {
            cursor.replica = Some((data.preferred_read_replica, now.plus_ms(settings.metadata_age_ms_max)));
            if !self.view.brokers.contains_key(&data.preferred_read_replica) {
                return self.retry(now, at, Error::left_out(at));
            }
        }
        if let Some(Records::Inline(bytes)) = data.records.filter(|records| records.len_bytes() > 0) {
            let aborted = data.aborted_transactions.filter(|_| settings.reads_committed).unwrap_or_default();
            let chunk = Chunk::new(at.clone(), source, bytes, aborted);
            chunk.skim(&mut cursor.fetch);
            if cursor.fetch.offset == offset {
                cursor.backoff.fail(now);
            }
            self.fetched_bytes += chunk.size_bytes as u64;
            chunks.push_back(chunk);
        }
    }

    fn retry(&mut self, now: MonoMs, at: &TopicPartition, error: Error) {
        self.hints.is_stale = true;
        self.positions.retry(now, at, error);
    }
}

pub(super) fn failure<T>(answer: &Result<T, Error>, at: &TopicPartition) -> Error {
    answer.as_ref().err().cloned().unwrap_or_else(|| Error::left_out(at))
}
