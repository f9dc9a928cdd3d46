//! ListOffsets, versions 1 to 11.
//!
//! | Timestamp | Result | First version |
//! |---|---|---|
//! | 0 or more | The first record at or after that time | 1 |
//! | -1 (latest) | The high watermark, or the last stable offset for `read_committed` | 1 |
//! | -2 (earliest) | The log start offset | 1 |
//! | -3 (max timestamp) | The record with the largest timestamp (KIP-734) | 7 |
//! | -4 (earliest local) | The log start offset, because there is no tiered storage (KIP-405) | 8 |
//! | -5 (latest tiered) | -1, because there is no tiered storage (KIP-1005) | 9 |
//! | -6 (earliest pending upload) | -1, because there is no tiered storage (KIP-1023) | 11 |

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_log::ReadError;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, Offset, PartitionIndex};
use klamm_protocol::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsResponse,
    ListOffsetsTopicResponse,
};
use klamm_protocol::wire::WireStr;

use super::context::RequestContext;
use klamm_host::{Host, Pool};
use klamm_storage::partition::Partition;
use klamm_storage::partition::registry::{PartitionUnavailable, TopicIndex};
use klamm_storage::read::plan::check_leader_epoch;

const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;
const EARLIEST_LOCAL: i64 = -4;
const LATEST_TIERED: i64 = -5;
const EARLIEST_PENDING_UPLOAD: i64 = -6;

/// How long a request waits for records that are written but not yet replicated. Healthy followers need only
/// milliseconds.
const REPLICATION_WAIT_MS_MAX: u64 = 250;

pub(super) async fn handle<H: Host>(
    cx: RequestContext<H>,
    request: ListOffsetsRequest,
) -> ListOffsetsResponse {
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
        return build_response(&cx.broker.topics.load(), &request, cx.version);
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
    cx.broker.host.offload(Pool::ColdRead, move || build_response(&index, &request, version)).await
}

/// Builds a response with one result per partition. A partition that is listed twice gets `INVALID_REQUEST`,
/// because it is ambiguous which timestamp applies.
fn build_response(index: &TopicIndex, request: &ListOffsetsRequest, version: i16) -> ListOffsetsResponse {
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
                    look_up(index, name, query, request.isolation_level, version, request.replica_id >= 0)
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
    is_replica: bool,
) -> Result<OffsetLookup, ErrorCode> {
    let topic = index.by_name(name).ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let partition =
        topic.partition(PartitionIndex(query.partition_index)).map_err(PartitionUnavailable::error_code)?;
    check_leader_epoch(&partition, query.current_leader_epoch)?;
    let limits = partition.view.limits();
    let readable = match isolation_level {
        // Replicas get the log end offset.
        _ if is_replica => limits.end,
        1 => limits.last_stable,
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
    match query.timestamp {
        LATEST => Ok(lookup_at(readable.offset, partition.leader_epoch())),
        EARLIEST => Ok(lookup_at(limits.log_start, epoch_at(&partition, limits.log_start))),
        EARLIEST_LOCAL if version >= 8 => {
            Ok(lookup_at(limits.log_start, epoch_at(&partition, limits.log_start)))
        }
        LATEST_TIERED if version >= 9 => Ok(NOT_FOUND),
        EARLIEST_PENDING_UPLOAD if version >= 11 => Ok(NOT_FOUND),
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
    match error {
        ReadError::OffsetOutOfRange { .. } => ErrorCode::OffsetOutOfRange,
        ReadError::Truncated { .. } => ErrorCode::OffsetNotAvailable,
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
