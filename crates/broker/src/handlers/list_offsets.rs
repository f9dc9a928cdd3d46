//! ListOffsets, versions 1 to 11.
//!
//! | Timestamp | Result | First version |
//! |---|---|---|
//! | 0 or more | The first record at or after that time | 1 |
//! | -1 (latest) | The high watermark, or the last stable offset for `read_committed` | 1 |
//! | -2 (earliest) | The log start offset | 1 |
//! | -3 (max timestamp) | The record with the largest timestamp (KIP-734) | 7 |
//! | -4 (earliest local) | The first offset on the local disk (KIP-405) | 8 |
//! | -5 (latest tiered) | The last offset in remote storage, or -1 if there is none (KIP-1005) | 9 |
//! | -6 (earliest pending upload) | The first offset of a tiered log that has not been copied (KIP-1023) | 11 |

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use klamm_log::{LogPosition, ReadError};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, Offset, PartitionIndex};
use klamm_protocol::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsResponse,
    ListOffsetsTopicResponse,
};
use klamm_protocol::offset_times::{
    EARLIEST, EARLIEST_LOCAL, EARLIEST_PENDING_UPLOAD, LATEST, LATEST_TIERED, MAX_TIMESTAMP,
};
use klamm_protocol::schedule::TOPIC_SUFFIX;
use klamm_protocol::wire::WireStr;

use super::context::RequestContext;
use crate::broker::Broker;
use crate::remote::Remote;
use crate::remote::timestamps::TimeQuery;
use crate::request::DEBUGGING_CONSUMER_ID;
use klamm_host::Pool;
use klamm_storage::partition::Partition;
use klamm_storage::partition::registry::{PartitionUnavailable, TopicIndex};
use klamm_storage::read::plan::{check_leader_epoch, leader_in_epoch};

/// The value of `isolation_level` that hides open transactions.
const READ_COMMITTED: i8 = 1;

/// How long a request waits for records that are written but not yet replicated. Healthy followers need only
/// milliseconds.
const REPLICATION_WAIT_MS_MAX: u64 = 250;

/// How many tiered partitions of a request are searched at once.
const TIERED_SEARCHES_MAX: usize = 16;

/// A search by time in a tiered log, which may have to wait for remote storage.
struct TieredSearch {
    partition: Arc<Partition>,
    query: TimeQuery,
    up_to: LogPosition,
}

pub(super) async fn handle(cx: RequestContext, request: ListOffsetsRequest) -> ListOffsetsResponse {
    // A timestamp lookup reads the log, possibly from disk, so it must not run on a network worker.
    let has_lookup = request
        .topics
        .iter()
        .flat_map(|topic| &topic.partitions)
        .any(|partition| partition.timestamp >= 0 || partition.timestamp == MAX_TIMESTAMP);

    // Wait for any flush in progress. Otherwise a client that has written with `acks=1` could get a latest
    // offset that does not include its own records.
    let uncommitted: Vec<Arc<Partition>> = if request.replica_id >= 0 {
        Vec::new()
    } else {
        let index = cx.broker.topics.load();
        let requested = request.topics.iter().filter_map(|topic| Some((index.by_name(&topic.name)?, topic)));
        let requested =
            requested.flat_map(|(topic, entry)| entry.partitions.iter().map(move |query| (topic, query)));
        requested
            .filter(|(_, query)| query.timestamp != EARLIEST && query.timestamp != EARLIEST_LOCAL)
            .filter_map(|(topic, query)| topic.partition(PartitionIndex(query.partition_index)).ok())
            .filter(|partition| !partition.is_committed() && partition.has_enough_in_sync())
            .collect()
    };

    if !has_lookup && uncommitted.is_empty() {
        let mut response = build_response(&cx.broker.topics.load(), &request, cx.version, &mut Vec::new());
        if request.replica_id == DEBUGGING_CONSUMER_ID {
            add_replica_state(&cx.broker.topics.load(), &mut response);
        }
        return with_scheduled_counts(&cx.broker, response);
    }

    let host = &cx.broker.host;
    let deadline = host.mono().plus_ms(REPLICATION_WAIT_MS_MAX);
    for partition in uncommitted {
        tokio::select! { biased;
            // However the wait ends, the response reflects the partition's state at that time.
            _ = partition.committed(host) => {}
            () = host.sleep_until(deadline), if !partition.is_sole_replica() => {}
        }
    }

    let index = cx.broker.topics.load_full();
    let version = cx.version;
    let timeout_ms = request.timeout_ms;
    let build = move || {
        let mut searches = Vec::new();
        let response = build_response(&index, &request, version, &mut searches);
        (response, searches)
    };
    let (mut response, searches) = host.offload(Pool::ColdRead, build).await;
    Box::pin(search_tiered(&cx.broker, searches, timeout_ms, version, &mut response)).await;
    with_scheduled_counts(&cx.broker, response)
}

/// Adds Klamm's tagged fields for a broker that repairs its own replica from this one.
fn add_replica_state(index: &TopicIndex, response: &mut ListOffsetsResponse) {
    for entries in &mut response.topics {
        let Some(topic) = index.by_name(&entries.name) else { continue };
        for entry in &mut entries.partitions {
            let Ok(replica) = topic.replica(PartitionIndex(entry.partition_index)) else { continue };
            let corrupt = replica
                .view
                .corruptions()
                .into_iter()
                .map(|corrupt| corrupt.range.offset..corrupt.range.end_offset);
            let unreadable = replica.view.holes().into_iter().chain(corrupt);
            entry.unreadable_offsets = unreadable.flat_map(|range| [range.start.0, range.end.0]).collect();
            entry.tombstone_end = replica.tombstone_end().0;
        }
    }
}

/// Adds Klamm's tagged fields for the partitions of schedule topics.
fn with_scheduled_counts(broker: &Broker, mut response: ListOffsetsResponse) -> ListOffsetsResponse {
    for topic in response.topics.iter_mut().filter(|topic| topic.name.ends_with(TOPIC_SUFFIX)) {
        let Some(id) = broker.topics.load().by_name(&topic.name).map(|topic| topic.id) else { continue };
        for entry in &mut topic.partitions {
            if let Some(live) =
                broker.schedules.partitions().get(&(id, PartitionIndex(entry.partition_index)))
            {
                let status = live.status();
                entry.scheduled_count = status.pending_count.map_or(-1, u64::cast_signed);
                entry.next_due_ms = status.next_due.map_or(-1, |due| due.0);
            }
        }
    }
    response
}

/// Runs the searches, and puts their results into `response`, whose topics and partitions are sorted.
async fn search_tiered(
    broker: &Arc<Broker>,
    searches: Vec<TieredSearch>,
    timeout_ms: i32,
    version: i16,
    response: &mut ListOffsetsResponse,
) {
    let Some(remote) = &Remote::of(broker) else { return };
    let timeout_ms =
        u64::try_from(timeout_ms).ok().filter(|ms| *ms > 0).unwrap_or(remote.search_timeout_ms());
    let deadline = broker.host.mono().plus_ms(timeout_ms);
    let searches = searches.into_iter().map(|TieredSearch { partition, query, up_to }| async move {
        let found = remote.find_record(&partition, query, up_to, deadline).await;
        (partition, found.map(|record| record.map_or(NOT_FOUND, from_log)))
    });
    let mut results = stream::iter(Vec::from_iter(searches)).buffer_unordered(TIERED_SEARCHES_MAX);
    while let Some((partition, result)) = results.next().await {
        let topic = response.topics.partition_point(|topic| *topic.name < *partition.topic);
        let entries = &mut response.topics[topic].partitions;
        let position = entries.partition_point(|entry| entry.partition_index < partition.index.0);
        entries[position] = to_response(partition.index.0, result, version);
    }
}

/// Builds a response with one result per partition. A partition that is listed twice gets `INVALID_REQUEST`,
/// because it is ambiguous which timestamp applies. The results of the `searches` that this adds are placeholders.
fn build_response(
    index: &TopicIndex,
    request: &ListOffsetsRequest,
    version: i16,
    searches: &mut Vec<TieredSearch>,
) -> ListOffsetsResponse {
    let mut by_topic = BTreeMap::<&WireStr, BTreeMap<i32, Option<&ListOffsetsPartition>>>::new();
    for topic in &request.topics {
        let partitions = by_topic.entry(&topic.name).or_default();
        for partition in &topic.partitions {
            let entry = partitions.entry(partition.partition_index);
            entry.and_modify(|query| *query = None).or_insert(Some(partition));
        }
    }

    let topics = by_topic.into_iter().map(|(name, partitions)| ListOffsetsTopicResponse {
        name: name.clone(),
        partitions: partitions
            .into_iter()
            .map(|(partition_index, query)| {
                let result = query.ok_or(ErrorCode::InvalidRequest).and_then(|query| {
                    look_up(
                        index,
                        name,
                        query,
                        request.isolation_level,
                        version,
                        request.replica_id,
                        searches,
                    )
                });
                to_response(partition_index, result, version)
            })
            .collect(),
        ..Default::default()
    });
    ListOffsetsResponse { topics: topics.collect(), ..Default::default() }
}

/// The result of a lookup. A field without a value is -1.
struct OffsetLookup {
    timestamp: i64,
    offset: i64,
    leader_epoch: i32,
}

const NOT_FOUND: OffsetLookup = OffsetLookup { timestamp: -1, offset: -1, leader_epoch: -1 };

fn look_up(
    index: &TopicIndex,
    name: &str,
    query: &ListOffsetsPartition,
    isolation_level: i8,
    version: i16,
    replica_id: i32,
    searches: &mut Vec<TieredSearch>,
) -> Result<OffsetLookup, ErrorCode> {
    let topic = index.by_name(name).ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let is_debugging = replica_id == DEBUGGING_CONSUMER_ID;
    let is_replica = replica_id >= 0 || is_debugging;
    let index = PartitionIndex(query.partition_index);
    let partition = if is_debugging {
        let replica = topic.replica(index).map_err(PartitionUnavailable::error_code)?;
        check_leader_epoch(&replica, query.current_leader_epoch)?;
        replica
    } else {
        leader_in_epoch(topic, index, query.current_leader_epoch)?
    };

    let limits = partition.view.limits();
    let readable = match isolation_level {
        // Replicas get the log end offset.
        _ if is_replica => limits.end,
        READ_COMMITTED => limits.last_stable,
        _ => limits.high_watermark,
    };
    if query.timestamp == LATEST && !is_replica && !partition.is_watermark_current() {
        // A previous leader may have reported a higher offset, and the latest offset must not move backwards.
        return Err(if version >= 5 { ErrorCode::OffsetNotAvailable } else { ErrorCode::LeaderNotAvailable });
    }

    let lookup_at = |offset: Offset, epoch: LeaderEpoch| OffsetLookup {
        timestamp: -1,
        offset: offset.0,
        leader_epoch: epoch.0,
    };
    let lookup_of = |offset: Offset| lookup_at(offset, epoch_at(&partition, offset));
    let copied_end = || {
        Some(partition.view.copied_end()).filter(|end| partition.view.is_tiered() && *end > limits.log_start)
    };
    let mut defer = |query: TimeQuery| {
        searches.push(TieredSearch { partition: partition.clone(), query, up_to: readable });
        Ok(NOT_FOUND)
    };

    match query.timestamp {
        LATEST => Ok(lookup_at(readable.offset, partition.leader_epoch())),
        EARLIEST => Ok(lookup_of(limits.log_start)),
        EARLIEST_LOCAL if version >= 8 => Ok(lookup_of(partition.view.local_start())),
        LATEST_TIERED if version >= 9 => Ok(copied_end().map_or(NOT_FOUND, |end| lookup_of(end.plus(-1)))),
        EARLIEST_PENDING_UPLOAD if version >= 11 => {
            // If the local log begins later, copies exist that this leader has not learned of yet.
            let is_all_local = partition.view.is_tiered() && partition.view.local_start() <= limits.log_start;
            Ok(copied_end().or(is_all_local.then_some(limits.log_start)).map_or(NOT_FOUND, lookup_of))
        }
        MAX_TIMESTAMP if version >= 7 && partition.view.is_tiered() => defer(TimeQuery::Largest),
        timestamp @ 0.. if partition.view.is_tiered() => defer(TimeQuery::AtOrAfter(timestamp)),
        MAX_TIMESTAMP if version >= 7 => {
            let record =
                partition.view.max_timestamp(readable).map_err(|error| read_failed(&partition, &error))?;
            Ok(record.map_or(NOT_FOUND, from_log))
        }
        timestamp if timestamp >= 0 => {
            let record = partition
                .view
                .offset_for_timestamp(timestamp, readable)
                .map_err(|error| read_failed(&partition, &error))?;
            Ok(record.map_or(NOT_FOUND, from_log))
        }
        // A special timestamp that this version does not have.
        _ => Err(ErrorCode::UnsupportedVersion),
    }
}

fn from_log(record: klamm_log::TimestampOffset) -> OffsetLookup {
    OffsetLookup { timestamp: record.timestamp, offset: record.offset.0, leader_epoch: record.leader_epoch.0 }
}

fn epoch_at(partition: &Partition, offset: Offset) -> LeaderEpoch {
    partition.view.epoch_for_offset(offset).unwrap_or_else(|| partition.leader_epoch())
}

fn read_failed(partition: &Partition, error: &ReadError) -> ErrorCode {
    partition.report_read_error(error);
    match error {
        ReadError::OffsetOutOfRange { .. } => ErrorCode::OffsetOutOfRange,
        ReadError::Hole(_) | ReadError::Tiered { .. } | ReadError::Truncated { .. } => {
            ErrorCode::OffsetNotAvailable
        }
        ReadError::Quarantined { .. } => ErrorCode::CorruptMessage,
        ReadError::Io { .. } | ReadError::Corrupt { .. } => {
            tracing::error!(topic = %partition.topic, partition = %partition.index, %error, "cannot look up a timestamp");
            ErrorCode::KafkaStorageError
        }
    }
}

fn to_response(
    partition_index: i32,
    result: Result<OffsetLookup, ErrorCode>,
    version: i16,
) -> ListOffsetsPartitionResponse {
    let (error, lookup) = match result {
        Ok(lookup) => (ErrorCode::None, lookup),
        Err(error) => (error, NOT_FOUND),
    };
    ListOffsetsPartitionResponse {
        partition_index,
        error_code: error.code(),
        timestamp: lookup.timestamp,
        offset: lookup.offset,
        leader_epoch: if version >= 4 { lookup.leader_epoch } else { -1 },
        ..Default::default()
    }
}
