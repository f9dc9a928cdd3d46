//! DeleteRecords, versions 0 to 2 (KIP-107). Advances the log start offset and deletes the segments that are
//! entirely below it. Unlike in Kafka, the active segment is also deleted if none of its records remain,
//! unless it is small.
//!
//! | Error | Cause |
//! |---|---|
//! | `OFFSET_OUT_OF_RANGE` | The offset is above the high watermark, or is negative and not -1 (which means the high watermark). |
//! | `POLICY_VIOLATION` | The topic's cleanup policy is only `compact`. Records can still be deleted from a topic that keeps everything. |
//! | `INVALID_TOPIC_EXCEPTION` | The topic is internal. |

use std::sync::Arc;

use klamm_log::LogError;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{Offset, PartitionIndex};
use klamm_protocol::messages::delete_records::{
    DeleteRecordsPartitionResult, DeleteRecordsRequest, DeleteRecordsResponse, DeleteRecordsTopicResult,
};

use super::context::Context;
use crate::broker::Broker;
use klamm_host::{Host, Pool};
use klamm_storage::partition::Partition;
use klamm_storage::partition::registry::Missing;
use klamm_storage::retention::delete_delay_ms;

/// The offset that requests deletion up to the high watermark.
const HIGH_WATERMARK: i64 = -1;

type Deleted = Result<(Arc<Partition>, Offset), ErrorCode>;

pub(super) async fn handle<H: Host>(cx: Context<H>, request: DeleteRecordsRequest) -> DeleteRecordsResponse {
    let mut done = Vec::new();
    for topic in &request.topics {
        for partition in &topic.partitions {
            let index = PartitionIndex(partition.partition_index);
            done.push(delete(&cx.broker, &topic.name, index, partition.offset).await);
        }
    }
    let mut done = write_down(&cx.broker, done).await;
    wait_for_others(&cx.broker, &mut done, request.timeout_ms).await;
    let mut done = done.into_iter();
    let mut answer = |partition_index: i32| {
        let done = done.next().expect("there is one result per partition");
        DeleteRecordsPartitionResult {
            partition_index,
            low_watermark: done.as_ref().map_or(-1, |(_, start)| start.0),
            error_code: done.err().unwrap_or(ErrorCode::None).code(),
            ..Default::default()
        }
    };
    let topics = request.topics.iter().map(|topic| DeleteRecordsTopicResult {
        name: topic.name.clone(),
        partitions: topic.partitions.iter().map(|partition| answer(partition.partition_index)).collect(),
        ..Default::default()
    });
    DeleteRecordsResponse { topics: topics.collect(), ..Default::default() }
}

/// Advances the log start offset and removes the segments below it from the log. Their files are deleted
/// later, as for retention.
async fn delete<H: Host>(
    broker: &Arc<Broker<H>>,
    topic: &str,
    index: PartitionIndex,
    offset: i64,
) -> Deleted {
    let topic = broker.topics.load().by_name(topic).cloned().ok_or(ErrorCode::UnknownTopicOrPartition)?;
    if topic.is_internal {
        return Err(ErrorCode::InvalidTopicException);
    }
    let partition = topic.partition(index).map_err(Missing::error_code)?;
    let config = topic.config.load_full();
    if config.cleanup_policy.compact && !config.cleanup_policy.delete {
        return Err(ErrorCode::PolicyViolation);
    }
    let limits = partition.view.limits();
    let to = if offset == HIGH_WATERMARK { limits.high_watermark.offset } else { Offset(offset) };
    if to.0 < 0 || to > limits.high_watermark.offset {
        return Err(ErrorCode::OffsetOutOfRange);
    }
    let of = partition.clone();
    let removals = broker.removals.clone();
    let now = broker.host.wall();
    let moved = partition.with_log_offloaded(&broker.host, move |log| {
        let reserve = &of.dir().reserve;
        let removal = reserve.with_room(LogError::is_full, || log.delete_records(to, now))?;
        // This is queued while the log is held, so that a cancelled request does not leak files.
        removals.leave(of, removal, delete_delay_ms(&config));
        Ok::<_, LogError>(())
    });
    match moved.await {
        None => Err(ErrorCode::UnknownTopicOrPartition),
        Some(Ok(())) => {
            let start = partition.view.limits().log_start;
            Ok((partition, start))
        }
        Some(Err(LogError::OffsetOutOfRange { .. })) => Err(ErrorCode::OffsetOutOfRange),
        Some(Err(error)) => {
            partition.dir().note(&error);
            tracing::error!(topic = %partition.topic, partition = %index, %error, "cannot delete records");
            Err(ErrorCode::KafkaStorageError)
        }
    }
}

/// Waits until every live replica has deleted the records, or until the timeout expires.
async fn wait_for_others<H: Host>(broker: &Arc<Broker<H>>, done: &mut [Deleted], timeout_ms: i32) {
    let deadline = broker.host.mono().plus_ms(u64::try_from(timeout_ms).unwrap_or(0));
    for one in done {
        let Ok((partition, start)) = &*one else { continue };
        if partition.is_alone() {
            continue;
        }
        let is_late = tokio::select! { biased;
            () = partition.started_everywhere(*start) => false,
            () = broker.host.sleep_until(deadline) => true,
        };
        if is_late {
            *one = Err(ErrorCode::RequestTimedOut);
        }
    }
}

/// Checkpoints the new log start offsets, so that a restart cannot bring the records back. This takes one
/// write per log directory.
async fn write_down<H: Host>(broker: &Arc<Broker<H>>, mut done: Vec<Deleted>) -> Vec<Deleted> {
    let moved: Vec<_> = done.iter().flatten().map(|(partition, _)| partition.clone()).collect();
    if moved.is_empty() {
        return done;
    }
    let dirs = broker.dirs.clone();
    let is_durable = broker.host.offload(Pool::Flush, move || dirs.checkpoint_log_starts(&moved)).await;
    for (one, is_durable) in done.iter_mut().filter(|one| one.is_ok()).zip(is_durable) {
        if !is_durable {
            *one = Err(ErrorCode::KafkaStorageError);
        }
    }
    done
}
