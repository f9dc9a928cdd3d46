//! DeleteRecords, versions 0 to 2 (KIP-107). Advances the log start offset and deletes the segments that are
//! entirely below it. Unlike in Kafka, the active segment is also deleted if none of its records remain,
//! unless it is small.
//!
//! A mirrored topic accepts only requests with Klamm's tagged field `MirrorEpoch`. While it is being rewound, the field `TruncateTo`
//! removes the end of the log instead, and the response's low watermark is the new end.
//!
//! | Error | Cause |
//! |---|---|
//! | `OFFSET_OUT_OF_RANGE` | The offset is above the high watermark, or is negative and not -1 (which means the high watermark). |
//! | `POLICY_VIOLATION` | The topic is a read-only mirror, its cleanup policy is only `compact`, or a remote segment needs these records of `__remote_log_metadata`. Records can still be deleted from a topic that keeps everything. |
//! | `INVALID_TOPIC_EXCEPTION` | The topic is internal. |

use std::sync::Arc;

use klamm_log::LogError;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{Offset, PartitionIndex};
use klamm_protocol::messages::delete_records::{
    DeleteRecordsPartition, DeleteRecordsPartitionResult, DeleteRecordsRequest, DeleteRecordsResponse,
    DeleteRecordsTopicResult,
};
use klamm_protocol::mirror_link::LinkState;
use klamm_protocol::time::MonoMs;
use klamm_protocol::topics::REMOTE_LOG_METADATA_TOPIC;
use klamm_storage::partition::waiters::FetchWait;

use super::context::RequestContext;
use super::mirror_links::{self, accepts_mirror};
use crate::broker::Broker;
use crate::remote::Remote;
use klamm_host::Pool;
use klamm_storage::partition::Partition;
use klamm_storage::partition::registry::PartitionUnavailable;
use klamm_storage::retention::delete_delay_ms;

/// The `MirrorEpoch` of a request that has none.
const NO_MIRROR_EPOCH: i64 = 0;

/// The offset that requests deletion up to the high watermark.
const HIGH_WATERMARK: i64 = -1;
/// How often a waiting request checks whether a follower has been fenced or has fallen silent.
const LIVENESS_CHECK_MS: u64 = 250;

type DeletionResult = Result<(Arc<Partition>, Offset), ErrorCode>;

pub(super) async fn handle(cx: RequestContext, request: DeleteRecordsRequest) -> DeleteRecordsResponse {
    let requested = request
        .topics
        .iter()
        .flat_map(|topic| topic.partitions.iter().map(|partition| (&topic.name, partition)));
    let requested: Vec<_> = requested.collect();
    let is_rewind = requested.iter().any(|(_, partition)| partition.truncate_to >= 0);
    let mut results = Vec::new();
    for (topic, partition) in requested {
        results.push(if is_rewind {
            Box::pin(rewind(&cx.broker, topic, partition)).await
        } else {
            delete(&cx.broker, topic, partition).await
        });
    }
    if !is_rewind {
        results = checkpoint_log_starts(&cx.broker, results).await;
        wait_for_replicas(&cx.broker, &mut results, request.timeout_ms).await;
    }

    let mut results = results.into_iter();
    let mut next_result = |partition_index: i32| {
        let result = results.next().expect("there is one result per partition");
        DeleteRecordsPartitionResult {
            partition_index,
            low_watermark: result.as_ref().map_or(-1, |(_, start)| start.0),
            error_code: result.err().unwrap_or(ErrorCode::None).code(),
            ..Default::default()
        }
    };
    let topics = request.topics.iter().map(|topic| DeleteRecordsTopicResult {
        name: topic.name.clone(),
        partitions: topic.partitions.iter().map(|partition| next_result(partition.partition_index)).collect(),
        ..Default::default()
    });
    DeleteRecordsResponse { topics: topics.collect(), ..Default::default() }
}

async fn rewind(broker: &Broker, topic: &str, request: &DeleteRecordsPartition) -> DeletionResult {
    let topic = broker.topics.load().by_name(topic).cloned().ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let partition =
        topic.partition(PartitionIndex(request.partition_index)).map_err(PartitionUnavailable::error_code)?;
    let link = topic.config.load().mirror_link.as_ref().map(|link| (link.state, link.epoch));
    if request.truncate_to < 0 || link != Some((LinkState::Rewinding, request.mirror_epoch)) {
        return Err(ErrorCode::PolicyViolation);
    }

    let end = mirror_links::rewind(broker, &partition, Offset(request.truncate_to)).await?;
    Ok((partition, end))
}

/// Advances the log start offset and removes the segments below it from the log. Their files are deleted
/// later, as for retention.
async fn delete(broker: &Arc<Broker>, topic: &str, request: &DeleteRecordsPartition) -> DeletionResult {
    let index = PartitionIndex(request.partition_index);
    let offset = request.offset;
    let topic = broker.topics.load().by_name(topic).cloned().ok_or(ErrorCode::UnknownTopicOrPartition)?;
    if topic.is_internal {
        return Err(ErrorCode::InvalidTopicException);
    }
    let partition = topic.partition(index).map_err(PartitionUnavailable::error_code)?;

    let config = topic.config.load_full();
    let is_allowed = if request.mirror_epoch == NO_MIRROR_EPOCH {
        !config.is_read_only_copy() && (config.cleanup_policy.delete || !config.cleanup_policy.compact)
    } else {
        accepts_mirror(&config, request.mirror_epoch)
    };
    if !is_allowed {
        return Err(ErrorCode::PolicyViolation);
    }

    let limits = partition.view.limits();
    let new_start = if offset == HIGH_WATERMARK { limits.high_watermark.offset } else { Offset(offset) };
    if new_start.0 < 0 || new_start > limits.high_watermark.offset {
        return Err(ErrorCode::OffsetOutOfRange);
    }
    if *topic.name == *REMOTE_LOG_METADATA_TOPIC
        && let Some(remote) = Remote::of(broker)
        && Box::pin(remote.first_needed_record(&partition, new_start)).await? < new_start
    {
        return Err(ErrorCode::PolicyViolation);
    }

    let log_partition = partition.clone();
    let removals = broker.removals.clone();
    let now = broker.host.wall();
    let deletion = partition.with_log_offloaded(&broker.host, move |log| {
        let reserve = &log_partition.dir().reserve;
        let removal = reserve.with_space(LogError::is_full, || log.delete_records(new_start, now))?;
        // This is queued while the log is held, so that a cancelled request does not leak files.
        removals.push(log_partition, removal, delete_delay_ms(&config));
        Ok::<_, LogError>(())
    });

    match deletion.await {
        None => Err(ErrorCode::UnknownTopicOrPartition),
        Some(Ok(())) => {
            let start = partition.view.limits().log_start;
            Ok((partition, start))
        }
        Some(Err(LogError::OffsetOutOfRange { .. })) => Err(ErrorCode::OffsetOutOfRange),
        Some(Err(error)) => {
            partition.dir().record_error(&error);
            tracing::error!(topic = %partition.topic, partition = %index, %error, "cannot delete records");
            Err(ErrorCode::KafkaStorageError)
        }
    }
}

/// Waits until every replica that is alive or could be elected has deleted the records, or until the timeout expires.
async fn wait_for_replicas(broker: &Arc<Broker>, results: &mut [DeletionResult], timeout_ms: i32) {
    let deadline = broker.host.mono().plus_ms(u64::try_from(timeout_ms).unwrap_or(0));
    for result in results {
        let Ok((partition, start)) = &*result else { continue };
        if let Err(error) = wait_for_followers(broker, partition, *start, deadline).await {
            *result = Err(error);
        }
    }
}

async fn wait_for_followers(
    broker: &Broker,
    partition: &Partition,
    start: Offset,
    deadline: MonoMs,
) -> Result<(), ErrorCode> {
    loop {
        let now = broker.host.mono();
        let wait = FetchWait::new(i64::MAX);
        // An eligible leader replica is outside the ISR, but could be elected and would serve the records again.
        let has_eligible_leaders = || {
            let image = broker.image.load();
            let state = image.partition(partition.topic_id, partition.index);
            state.is_some_and(|state| state.isr.len() + state.elr.len() > 1)
                && image.has_eligible_leader_replicas()
                && !partition.has_enough_in_sync()
        };
        if partition.have_followers_deleted(start, now, &wait) && !has_eligible_leaders() {
            return Ok(());
        }

        if !partition.is_leader() || partition.is_closed() {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        if now >= deadline {
            return Err(ErrorCode::RequestTimedOut);
        }
        tokio::select! { biased;
            () = wait.ready() => {}
            () = broker.host.sleep_until(deadline.min(now.plus_ms(LIVENESS_CHECK_MS))) => {}
        }
    }
}

/// Checkpoints the new log start offsets, so that a restart cannot bring the records back. This takes one
/// write per log directory.
async fn checkpoint_log_starts(
    broker: &Arc<Broker>,
    mut results: Vec<DeletionResult>,
) -> Vec<DeletionResult> {
    let moved: Vec<_> = results.iter().flatten().map(|(partition, _)| partition.clone()).collect();
    if moved.is_empty() {
        return results;
    }
    let dirs = broker.dirs.clone();
    let is_durable = broker.host.offload(Pool::Flush, move || dirs.checkpoint_log_starts(&moved)).await;
    for (result, is_durable) in results.iter_mut().filter(|result| result.is_ok()).zip(is_durable) {
        if !is_durable {
            *result = Err(ErrorCode::KafkaStorageError);
        }
    }
    results
}
