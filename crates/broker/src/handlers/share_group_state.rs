//! The requests that brokers send to a share coordinator (KIP-932):
//!
//! - InitializeShareGroupState, ReadShareGroupState and DeleteShareGroupState, version 0.
//! - WriteShareGroupState and ReadShareGroupStateSummary, versions 0 and 1. Version 1 adds the delivery
//!   complete count, from which lag is computed (KIP-1226).
//!
//! Each partition has its own error code: either the error of its operation (see
//! `klamm_coordinator::share_state`), or `NOT_COORDINATOR`, `COORDINATOR_LOAD_IN_PROGRESS` or
//! `COORDINATOR_NOT_AVAILABLE`. As in Kafka, a request without a group ID gets an empty response, and
//! `share.version` is not checked.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_coordinator::share_state::{DeliveryProgress, Operation, OperationResult, ShareKey, ShareState};
use klamm_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, TopicId};
use klamm_protocol::messages::{
    delete_share_group_state as delete, initialize_share_group_state as initialize,
    read_share_group_state as read, read_share_group_state_summary as summary,
    write_share_group_state as write,
};
use klamm_protocol::wire::Request;

use super::context::RequestContext;
use super::share_requests::by_topic;
use crate::broker::share_partitions::sessions::TopicPartition;
use crate::request::error_code_and_message;
use crate::share::persister;
use crate::transactions::chunks::in_chunks;

/// Defines one handler per API from two expressions: the operation for a requested partition, and the fields
/// of its result.
macro_rules! handlers {
    ($($api:ident::{$request:ident, $topic:ident}: |$requested:pat_param| $operation:expr,
        |$state:pat_param| { $($field:ident: $value:expr),* };)*) => {$(
        pub(super) async fn $api(
            cx: RequestContext,
            request: $api::$request,
        ) -> <$api::$request as Request>::Response {
            let mut operations = Vec::new();
            for topic in &request.topics {
                for partition in &topic.partitions {
                    let $requested = partition;
                    operations.push(((TopicId(topic.topic_id), PartitionIndex(partition.partition)), $operation));
                }
            }
            let outcomes = execute_all(&cx, (*request.group_id).into(), operations).await;
            let results = outcomes.into_iter().map(|(key @ (_, index), outcome)| {
                let (error_code, error_message) = error_code_and_message(outcome.as_ref().map(|_| ()).map_err(Clone::clone));
                let $state = outcome.unwrap_or_default();
                (key, $api::PartitionResult { partition: index.0, error_code, error_message, $($field: $value),* })
            });
            type Response = <$api::$request as Request>::Response;
            Response { results: by_topic(results, |topic_id, partitions| $api::$topic { topic_id, partitions }) }
        }
    )*};
}

handlers! {
    initialize::{InitializeShareGroupStateRequest, InitializeStateResult}:
        |data| Operation::Initialize { state_epoch: data.state_epoch, start_offset: Offset(data.start_offset) },
        |_| {};
    read::{ReadShareGroupStateRequest, ReadStateResult}:
        |data| Operation::Read(LeaderEpoch(data.leader_epoch)),
        |state| {
            state_epoch: state.state_epoch,
            start_offset: state.progress.start_offset.0,
            state_batches: state.progress.batches.into_iter().map(Into::into).collect()
        };
    write::{WriteShareGroupStateRequest, WriteStateResult}:
        |data| Operation::Write(ShareState {
            state_epoch: data.state_epoch,
            leader_epoch: LeaderEpoch(data.leader_epoch),
            progress: DeliveryProgress {
                start_offset: Offset(data.start_offset),
                delivery_complete_count: data.delivery_complete_count,
                batches: data.state_batches.iter().map(Into::into).collect(),
            },
            ..ShareState::default()
        }),
        |_| {};
    delete::{DeleteShareGroupStateRequest, DeleteStateResult}:
        |_| Operation::Delete,
        |_| {};
    summary::{ReadShareGroupStateSummaryRequest, ReadStateSummaryResult}:
        |_| Operation::Summarize,
        |state| {
            state_epoch: state.state_epoch,
            leader_epoch: state.leader_epoch.0,
            start_offset: state.progress.start_offset.0,
            delivery_complete_count: state.progress.delivery_complete_count,
            waiting_count: state.waiting_count,
            finished_offsets: state.finished_offsets
        };
}

/// Runs the operations and returns one result per partition.
///
/// Kafka can put several writes for one partition into a request. All of them are applied, and the
/// partition's result is an error if any of them fails.
async fn execute_all(
    cx: &RequestContext,
    group: Arc<str>,
    mut operations: Vec<(TopicPartition, Operation)>,
) -> BTreeMap<TopicPartition, OperationResult> {
    let mut results = BTreeMap::<_, OperationResult>::new();
    if group.is_empty() {
        return results;
    }

    // Each repeated read would allocate another copy of the state, so only the read with the highest epoch
    // runs.
    let read_epoch =
        |operation: &Operation| if let Operation::Read(epoch) = operation { Some(*epoch) } else { None };
    operations.sort_by_key(|(topic_partition, operation)| {
        (*topic_partition, std::cmp::Reverse(read_epoch(operation)))
    });
    operations.dedup_by(|(partition, operation), (previous_partition, _)| {
        partition == previous_partition && matches!(operation, Operation::Read(_))
    });

    let futures = operations.into_iter().map(|(topic_partition @ (topic, partition), operation)| {
        let key = ShareKey { group: group.clone(), topic, partition };
        async move { (topic_partition, persister::execute_locally(&cx.broker, key, operation).await) }
    });
    for (topic_partition, result) in in_chunks(futures).await {
        if results.get(&topic_partition).is_none_or(Result::is_ok) {
            results.insert(topic_partition, result);
        }
    }
    results
}
