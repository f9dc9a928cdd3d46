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
use klamm_protocol::offset_times::{EARLIEST, LATEST};
use klamm_protocol::time::{MonoMs, WallMs};
use klamm_protocol::wire::Records;
use klamm_util::ordered::CollectOrdered;

use super::chunk::{Chunk, FetchId, OffsetAndEpoch};
use super::fetch_session::{FetchTarget, Session};
use super::positions::{Positions, Stage};
use super::settings::Reset;
use crate::core::metadata::{Address, Hints, View};
use crate::core::timing::Timer;
use crate::error::Error;
use crate::partition::{TopicPartition, by_topic};

const BUFFERED_RESPONSES_MAX: usize = 2;
/// How many times a partition waits for metadata that is as new as the leader epoch of its position. After
/// that, the epoch is assumed to come from another cluster.
const EPOCH_WAITS_MAX: u32 = 12;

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
    /// The last known ID of each subscribed or assigned topic. An entry outlives the assignment, because a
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
struct BrokerRequests {
    offsets: BTreeMap<TopicPartition, ListOffsetsPartition>,
    epochs: BTreeMap<TopicPartition, OffsetForLeaderPartition>,
    records: Vec<(TopicPartition, FetchTarget)>,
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

    /// Detects that a topic was recreated, by comparing its ID with the last known one.
    pub(crate) fn note_topic_id(&mut self, topic: &Arc<str>) {
        let id = self.view.topic_id(topic);
        if id != Uuid::ZERO && self.topic_ids.insert(topic.clone(), id).is_some_and(|before| before != id) {
            tracing::warn!("topic {topic} was deleted and created again; its old offsets no longer apply");
            self.recreated.insert(topic.clone(), BTreeSet::new());
        }
    }

    /// Updates the leader and topic ID of every partition. Call this when the view changes or partitions are
    /// added.
    pub(crate) fn update_leaders(&mut self) {
        let mut topics: Vec<Arc<str>> =
            self.positions.cursors.keys().map(|topic_partition| topic_partition.topic.clone()).collect();
        topics.dedup();
        for topic in &topics {
            self.note_topic_id(topic);
        }

        let mut replaced = Vec::new();
        for (topic_partition, cursor) in &mut self.positions.cursors {
            let leader = self.view.leader(topic_partition);
            let id = self.view.topic_id(&topic_partition.topic);
            if std::mem::replace(&mut cursor.leader, leader) != leader && cursor.stage != Stage::Committed {
                cursor.in_flight = None;
                cursor.replica = None;
                cursor.backoff.reset();
            }

            if id == Uuid::ZERO {
                continue;
            }
            let previous_id = std::mem::replace(&mut cursor.topic_id, id);
            if previous_id != Uuid::ZERO && previous_id != id {
                cursor.uncommitted_from = None;
                cursor.committed = None;
                cursor.unacknowledged.clear();
                cursor.was_repositioned = true;
                replaced.push(topic_partition.clone());
            }
        }

        // The offsets of a deleted topic mean nothing in a new topic of the same name.
        for topic_partition in &replaced {
            self.positions.restart(topic_partition, Stage::Reset, None);
        }
    }

    pub(crate) fn poll(&mut self, timer: &mut Timer, wall: WallMs) -> Vec<(i32, u64, Request)> {
        self.reset(wall);
        self.limit_paused();

        let settings = self.positions.settings.clone();
        let mut requests = Vec::new();
        let mut by_broker: Vec<_> = self.plan_requests(timer).into_iter().collect();
        let isolation_level = settings.reads_committed.into();
        let broker_count = by_broker.len();

        // Rotate the brokers, so that they take turns when the buffer has space for only one fetch.
        by_broker.rotate_left(self.fetch_count as usize % broker_count.max(1));
        self.is_held_back = false;
        for (node, BrokerRequests { offsets, epochs, records }) in by_broker {
            if !offsets.is_empty() {
                let topics = by_topic(
                    offsets.iter().map(|(topic_partition, query)| (topic_partition, query.clone())),
                    |name, partitions| ListOffsetsTopic { name, partitions },
                );
                let request = ListOffsetsRequest {
                    replica_id: -1,
                    isolation_level,
                    topics,
                    timeout_ms: settings.request_timeout_ms,
                };
                requests.push((
                    node,
                    self.positions.begin_request(offsets.keys()),
                    Request::Offsets(request),
                ));
            }

            if !epochs.is_empty() {
                let topics = by_topic(
                    epochs.iter().map(|(topic_partition, query)| (topic_partition, query.clone())),
                    |topic, partitions| OffsetForLeaderTopic { topic, partitions },
                );
                requests.push((
                    node,
                    self.positions.begin_request(epochs.keys()),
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

        for (topic_partition, cursor) in &mut self.positions.cursors {
            // Every record of a recreated topic was written after the consumer started, so none may be skipped.
            // This holds until the partition has a committed offset, because a rebalance resets its position.
            let started = self.recreated.get_mut(&topic_partition.topic);
            let mut is_recreated = false;
            if let Some(started) = started {
                let is_safe = cursor.committed.is_some() || self.positions.settings.group_id.is_none();
                if cursor.stage == Stage::Reading && is_safe {
                    started.insert(topic_partition.partition);
                }
                is_recreated = !started.contains(&topic_partition.partition);
            }

            if cursor.stage != Stage::Reset {
                continue;
            }
            let time = cursor.reset_time.or(time).map(|time| if is_recreated { EARLIEST } else { time });
            cursor.stage = time.map_or(Stage::Stopped, Stage::Time);
            if time.is_none() {
                self.positions.errors.push_back(Error::NoOffset(topic_partition.clone()));
            }
        }
    }

    /// Drops the buffered data of paused partitions if it takes up more than half of the buffer, so that it
    /// cannot starve the other partitions. Data that stays is detached from its response.
    fn limit_paused(&mut self) {
        let Positions { chunks, cursors, settings, .. } = &mut self.positions;
        let paused = chunks.iter().filter(|chunk| cursors[&chunk.partition].is_paused);
        let paused_bytes: usize = paused.clone().map(|chunk| chunk.size_bytes).sum();
        if paused_bytes > settings.buffer_bytes / 2 {
            let partitions = paused.map(|chunk| chunk.partition.clone()).collect_ordered::<BTreeSet<_>>();
            for topic_partition in &partitions {
                self.positions.refetch(topic_partition);
            }
        } else if paused_bytes > 0 {
            chunks.iter_mut().filter(|chunk| cursors[&chunk.partition].is_paused).for_each(Chunk::detach);
        }
    }

    fn plan_requests(&mut self, timer: &mut Timer) -> BTreeMap<i32, BrokerRequests> {
        let mut by_broker = BTreeMap::<i32, BrokerRequests>::new();
        for (topic_partition, cursor) in &mut self.positions.cursors {
            self.hints.is_stale |= cursor.leader.is_none();
            let Some(leader) = cursor.leader else { continue };
            let leader_requests = by_broker.entry(leader.node).or_default();
            let current_leader_epoch = leader.epoch;
            let OffsetAndEpoch { offset, epoch } = cursor.fetch;

            match cursor.stage {
                _ if cursor.in_flight.is_some() || !timer.is_due(cursor.backoff.until) => {}
                Stage::Time(timestamp) => {
                    leader_requests.offsets.insert(
                        topic_partition.clone(),
                        ListOffsetsPartition {
                            partition_index: topic_partition.partition,
                            current_leader_epoch,
                            timestamp,
                        },
                    );
                }
                Stage::Committed | Stage::Reset | Stage::Stopped => {}
                Stage::Reading if cursor.is_paused || offset >= cursor.end => {}
                // The metadata is older than the position. The leader that it names would report the offset
                // as out of range.
                Stage::Reading
                    if (0..epoch).contains(&leader.epoch)
                        && cursor.checked_epoch < 0
                        && cursor.backoff.failures() < EPOCH_WAITS_MAX =>
                {
                    self.hints.is_stale = true;
                    timer.wake_at(cursor.backoff.fail(timer.now));
                }
                Stage::Reading if epoch >= 0 && epoch.max(cursor.checked_epoch) < leader.epoch => {
                    leader_requests.epochs.insert(
                        topic_partition.clone(),
                        OffsetForLeaderPartition {
                            partition: topic_partition.partition,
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
                    let target =
                        FetchTarget { topic_id: cursor.topic_id, offset, leader_epoch: leader.epoch };
                    by_broker
                        .entry(cursor.replica.map_or(leader.node, |(node, _)| node))
                        .or_default()
                        .records
                        .push((topic_partition.clone(), target));
                }
            }
        }
        by_broker
    }

    fn fetch(
        &mut self,
        node: i32,
        targets: Vec<(TopicPartition, FetchTarget)>,
        broker_count: usize,
    ) -> Option<(i32, u64, Request)> {
        if self.in_flight.contains_key(&node) {
            return None;
        }

        let Positions { chunks, cursors, .. } = &self.positions;
        let settings = self.positions.settings.clone();
        let buffered =
            chunks.iter().filter(|chunk| chunk.source.node == node && !cursors[&chunk.partition].is_paused);
        let used_bytes =
            chunks.iter().map(|chunk| chunk.size_bytes).chain(self.in_flight.values().copied()).sum();
        let share_bytes = settings.buffer_bytes.div_ceil(BUFFERED_RESPONSES_MAX * broker_count);
        let available_bytes = settings.buffer_bytes.saturating_sub(used_bytes).min(share_bytes);
        if available_bytes == 0
            || buffered.map(|chunk| chunk.source).collect_ordered::<BTreeSet<_>>().len()
                >= BUFFERED_RESPONSES_MAX
        {
            self.is_held_back = true;
            return None;
        }

        // Keep the fetch's wait short if another partition on this broker is about to become fetchable.
        let expects_more_partitions = cursors.values().any(|cursor| {
            cursor.in_flight.is_some()
                && cursor.backoff.failures() == 0
                && cursor.stage != Stage::Committed
                && cursor.replica.is_none()
                && cursor.leader.is_some_and(|leader| leader.node == node)
        });

        // An incremental response leaves out a partition that has not changed, so it would never report the log end of
        // a partition that was revoked and assigned again between two fetches.
        let session = self.sessions.entry(node).or_default();
        if targets
            .iter()
            .any(|(target, _)| cursors[target].log_end.is_none() && session.partitions.contains_key(target))
        {
            session.restart();
        }

        let request_id =
            self.positions.begin_request(targets.iter().map(|(topic_partition, _)| topic_partition));
        let max_bytes = available_bytes.min(settings.fetch_bytes_max);
        let (request, version_max) =
            session.request(targets.into_iter().collect_ordered(), settings.partition_bytes_max);

        self.in_flight.insert(node, max_bytes);
        self.fetch_count += 1;
        let request = FetchRequest {
            max_wait_ms: settings.fetch_wait_ms_max.min(if expects_more_partitions { 10 } else { i32::MAX }),
            min_bytes: settings.fetch_bytes_min,
            max_bytes: max_bytes as i32,
            isolation_level: settings.reads_committed.into(),
            rack_id: settings.rack.clone().unwrap_or_default(),
            ..request
        };
        Some((node, request_id, Request::Fetch(request, version_max)))
    }

    /// Returns the requests that close the open fetch sessions. A broker has few session slots, and keeps an
    /// abandoned session for minutes.
    pub(crate) fn close_session_requests(&self) -> impl Iterator<Item = (i32, FetchRequest)> {
        let open = self.sessions.iter().filter(|(_, session)| session.id != 0);
        open.map(|(node, session)| {
            (*node, FetchRequest { session_id: session.id, session_epoch: -1, ..Default::default() })
        })
    }

    pub(crate) fn handle_offsets(
        &mut self,
        now: MonoMs,
        request_id: u64,
        response: Result<ListOffsetsResponse, Error>,
    ) {
        let topics = response.iter().flat_map(|response| &response.topics);
        let results: BTreeMap<_, _> = topics
            .flat_map(|topic| {
                topic.partitions.iter().map(|result| ((&*topic.name, result.partition_index), result))
            })
            .collect_ordered();

        for topic_partition in self.positions.finish_request(request_id) {
            match results.get(&(&*topic_partition.topic, topic_partition.partition)) {
                Some(result) if result.error_code != 0 => self.retry(
                    now,
                    &topic_partition,
                    Error::refused(result.error_code, &topic_partition, None),
                ),
                // Ignore the response's leader epoch: it belongs to the record at the offset, not to the
                // preceding record.
                Some(result) if result.offset >= 0 => {
                    tracing::debug!(partition = %topic_partition, offset = result.offset, "found the starting offset");
                    self.positions
                        .start(&topic_partition, OffsetAndEpoch { offset: result.offset, epoch: -1 })
                }
                Some(_) if self.positions.cursors[&topic_partition].stage != Stage::Time(LATEST) => {
                    self.positions.restart(&topic_partition, Stage::Time(LATEST), None)
                }
                _ => self.retry(now, &topic_partition, missing_partition_error(&response, &topic_partition)),
            }
        }
    }

    pub(crate) fn handle_epochs(
        &mut self,
        now: MonoMs,
        request_id: u64,
        response: Result<OffsetForLeaderEpochResponse, Error>,
    ) {
        let topics = response.iter().flat_map(|response| &response.topics);
        let results: BTreeMap<_, _> = topics
            .flat_map(|topic| {
                topic.partitions.iter().map(|result| ((&*topic.topic, result.partition), result))
            })
            .collect_ordered();

        for topic_partition in self.positions.finish_request(request_id) {
            let cursor = self
                .positions
                .cursors
                .get_mut(&topic_partition)
                .expect("a partition with an outstanding request has a cursor");
            match results.get(&(&*topic_partition.topic, topic_partition.partition)) {
                Some(result) if result.error_code != 0 => self.retry(
                    now,
                    &topic_partition,
                    Error::refused(result.error_code, &topic_partition, None),
                ),
                Some(result) if (0..cursor.fetch.offset).contains(&result.end_offset) => {
                    let error =
                        Error::Truncated { partition: topic_partition.clone(), offset: result.end_offset };
                    match self.positions.settings.reset {
                        // The records that the application has received may all precede the truncation point,
                        // so discard the buffer and check again.
                        _ if cursor.next != Some(cursor.fetch) => self.positions.refetch(&topic_partition),
                        Reset::None => self.positions.stop(&topic_partition, error),
                        _ => {
                            tracing::warn!("{error}; resuming from that offset");
                            self.positions.start(
                                &topic_partition,
                                OffsetAndEpoch { offset: result.end_offset, epoch: result.leader_epoch },
                            );
                        }
                    }
                }
                None if !matches!(response, Err(Error::Unsupported { .. })) => {
                    self.retry(now, &topic_partition, missing_partition_error(&response, &topic_partition))
                }
                _ => cursor.checked_epoch = cursor.leader.map_or(-1, |leader| leader.epoch),
            }
        }
    }

    pub(crate) fn handle_fetched(
        &mut self,
        now: MonoMs,
        node: i32,
        request_id: u64,
        response: Result<FetchResponse, Error>,
    ) {
        self.in_flight.remove(&node);
        let response = response.and_then(|response| {
            Error::check(response.error_code, format_args!("broker {node}"), None).map(|()| response)
        });
        let session = self.sessions.entry(node).or_default();
        session.handle_response(response.as_ref().ok().map(|response| response.session_id));

        let requested = self.positions.finish_request(request_id);
        let response = match response {
            Ok(response) => response,
            Err(error) => {
                for topic_partition in &requested {
                    self.retry(now, topic_partition, error.clone());
                }
                return;
            }
        };

        let mut names = BTreeMap::new();
        for (topic_partition, target) in session.partitions.iter().filter(|_| !response.responses.is_empty())
        {
            names.entry(target.topic_id).or_insert_with(|| topic_partition.topic.clone());
        }
        self.hints.brokers.extend(
            response
                .node_endpoints
                .iter()
                .map(|broker| (broker.node_id, Address::new(&broker.host, broker.port))),
        );

        let mut seen = vec![false; requested.len()];
        for topic in response.responses {
            let name = names
                .get(&topic.topic_id)
                .filter(|_| topic.topic.is_empty())
                .map_or(&*topic.topic, |name| name);
            for data in topic.partitions {
                if let Ok(index) = requested
                    .binary_search_by_key(&(name, data.partition_index), |topic_partition| {
                        (&topic_partition.topic, topic_partition.partition)
                    })
                    && !std::mem::replace(&mut seen[index], true)
                {
                    self.handle_partition(now, FetchId { node, request_id }, &requested[index], data);
                }
            }
        }

        // A fetch session omits the partitions in which nothing has changed.
        for (topic_partition, _) in requested.iter().zip(seen).filter(|(_, is_seen)| !is_seen) {
            if let Some(cursor) = self.positions.cursors.get_mut(topic_partition) {
                cursor.fetched_at = Some(now);
            }
        }
    }

    fn handle_partition(
        &mut self,
        now: MonoMs,
        source: FetchId,
        topic_partition: &TopicPartition,
        data: PartitionData,
    ) {
        let Positions { cursors, settings, chunks, has_new_log_end, .. } = &mut self.positions;
        let cursor =
            cursors.get_mut(topic_partition).expect("a partition with an outstanding request has a cursor");
        let offset = cursor.fetch.offset;
        let is_consumed = cursor.next.is_some_and(|next| next.offset >= cursor.fetch.offset);
        let error =
            || Error::refused(data.error_code, format_args!("{topic_partition}, offset {offset}"), None);

        match Code::of(data.error_code) {
            Code::None => {}
            // Retry instead of failing, because a follower may be lagging, and buffered records must be
            // returned first.
            Code::OffsetOutOfRange | Code::CorruptMessage if cursor.replica.is_some() || !is_consumed => {
                self.positions.retry(now, topic_partition, Error::missing_from_response(topic_partition));
                return;
            }
            Code::OffsetOutOfRange if settings.reset == Reset::None => {
                self.positions.stop(topic_partition, error());
                return;
            }
            Code::OffsetOutOfRange => {
                tracing::warn!("{}; resetting the position according to auto.offset.reset", error());
                cursor.backoff.fail(now);
                self.positions.restart(topic_partition, Stage::Reset, None);
                return;
            }
            Code::CorruptMessage => {
                let reason = "the broker returned CORRUPT_MESSAGE".to_owned();
                self.positions.stop(
                    topic_partition,
                    Error::Corrupt {
                        partition: topic_partition.clone(),
                        offset,
                        next_offset: offset.saturating_add(1),
                        reason,
                    },
                );
                return;
            }
            _ => {
                self.hints.record_leader_change(
                    &self.view,
                    topic_partition,
                    data.current_leader.leader_id,
                    data.current_leader.leader_epoch,
                );
                self.positions.retry(now, topic_partition, error());
                return;
            }
        }

        cursor.backoff.reset();
        let log_end = if settings.reads_committed { data.last_stable_offset } else { data.high_watermark };
        let log_end = Some(log_end).filter(|end| *end >= 0);
        *has_new_log_end |= cursor.log_end != log_end;
        cursor.log_end = log_end;
        cursor.has_open_transaction = log_end.is_some_and(|end| end < data.high_watermark);
        cursor.fetched_at = Some(now);

        if data.preferred_read_replica >= 0 && data.preferred_read_replica != source.node {
            cursor.replica = Some((data.preferred_read_replica, now.plus_ms(settings.metadata_age_ms_max)));
            if !self.view.brokers.contains_key(&data.preferred_read_replica) {
                self.retry(now, topic_partition, Error::missing_from_response(topic_partition));
                return;
            }
        }

        if let Some(Records::Inline(bytes)) = data.records.filter(|records| records.len_bytes() > 0) {
            let aborted = data.aborted_transactions.filter(|_| settings.reads_committed).unwrap_or_default();
            let chunk = Chunk::new(topic_partition.clone(), source, bytes, aborted);
            chunk.advance_to_end(&mut cursor.fetch);
            if cursor.fetch.offset == offset {
                cursor.backoff.fail(now);
            }
            self.fetched_bytes += chunk.size_bytes as u64;
            chunks.push_back(chunk);
        }
    }

    fn retry(&mut self, now: MonoMs, topic_partition: &TopicPartition, error: Error) {
        self.hints.is_stale = true;
        self.positions.retry(now, topic_partition, error);
    }
}

pub(super) fn missing_partition_error<T>(
    response: &Result<T, Error>,
    topic_partition: &TopicPartition,
) -> Error {
    response.as_ref().err().cloned().unwrap_or_else(|| Error::missing_from_response(topic_partition))
}
