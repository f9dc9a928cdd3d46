//! Sends share state operations as requests to another broker, which may run Klamm or Kafka.
//!
//! This module does not locate the coordinator, and does not retry.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_cluster::controller::ApiError;
use klamm_coordinator::share_state::{
    DeliveryProgress, Operation, OperationResult, ShareKey, ShareState, UNKNOWN_COUNT,
};
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset, Uuid};
use klamm_protocol::messages::{
    delete_share_group_state as delete, initialize_share_group_state as initialize,
    read_share_group_state as read, read_share_group_state_summary as summary,
    write_share_group_state as write,
};
use tokio::sync::oneshot;

use crate::broker::Broker;
use crate::broker::share_partitions::outbox::{BatchKey, QueuedOperation};

/// The result of each operation, by topic ID and partition.
type OperationResults = BTreeMap<(Uuid, i32), OperationResult>;

/// Executes `operation` on `node`. Returns `NETWORK_EXCEPTION` if no response arrives.
pub(super) async fn execute(
    broker: &Arc<Broker>,
    node: NodeId,
    key: &ShareKey,
    operation: Operation,
) -> OperationResult {
    let api = match operation {
        Operation::Initialize { .. } => ApiKey::InitializeShareGroupState,
        Operation::Read(_) => ApiKey::ReadShareGroupState,
        Operation::Write(_) => ApiKey::WriteShareGroupState,
        Operation::Delete => ApiKey::DeleteShareGroupState,
        Operation::Summarize => ApiKey::ReadShareGroupStateSummary,
    };
    let batch_key = BatchKey { node, group: key.group.clone(), api_key: api.code() };
    let (reply, receiver) = oneshot::channel();
    if let Some(connections) = broker
        .share_partitions
        .outbox
        .push(&batch_key, QueuedOperation { key: key.clone(), operation, reply })
    {
        let task_broker = broker.clone();
        broker.host.spawn("share state", async move {
            let _connection = connections.acquire().await;
            send(&task_broker, &batch_key).await;
        });
    }
    receiver.await.unwrap_or_else(|_| Err(ErrorCode::NetworkException.into()))
}

async fn send(broker: &Broker, batch_key: &BatchKey) {
    let mut operations = broker.share_partitions.outbox.take(batch_key);
    // A response lists each partition only once. A second caller for the same partition gets no result, and
    // retries.
    operations.sort_by(|one, other| one.key.cmp(&other.key));
    operations.dedup_by(|one, other| one.key == other.key);
    let mut results = exchange(broker, batch_key, &operations).await.unwrap_or_default();
    for QueuedOperation { key, reply, .. } in operations {
        if let Some(result) = results.remove(&(key.topic.0, key.partition.0)) {
            // The caller may have gone away.
            let _ = reply.send(result);
        }
    }
}

/// Generates `exchange`. The five APIs differ only in their names and in the per-partition fields of their
/// requests and responses.
macro_rules! exchange {
    ($($operation:pat => $api:ident::{$request:ident, $topic:ident} { $($field:ident: $value:expr),* },
        |$result:pat_param| $state:expr;)*) => {
        #[allow(unused_variables, reason = "the first operation is matched only to select the API")]
        async fn exchange(
            broker: &Broker,
            batch_key: &BatchKey,
            operations: &[QueuedOperation],
        ) -> Option<OperationResults> {
            let mut results = OperationResults::new();
            match &operations.first()?.operation {$($operation => {
                let partition = |queued: &QueuedOperation| {
                    let $operation = &queued.operation else { unreachable!("all operations in a batch use the same API") };
                    let partition = queued.key.partition.0;
                    $api::PartitionData { partition, $($field: $value,)* ..Default::default() }
                };
                let topic = |same_topic: &[QueuedOperation]| $api::$topic {
                    topic_id: same_topic[0].key.topic.0,
                    partitions: same_topic.iter().map(partition).collect(),
                };
                let topics = operations.chunk_by(|one, next| one.key.topic == next.key.topic).map(topic).collect();
                let request = $api::$request { group_id: batch_key.group.to_string().into(), topics };

                let response = broker.brokers.send(&broker.image.load_full(), batch_key.node, &request, 0).await;
                for topic in response.ok()?.results {
                    for result in topic.partitions {
                        let $result = &result;
                        let message = result.error_message.as_ref().map(Into::into);
                        let outcome = ErrorCode::check(result.error_code).map_err(|code| ApiError { code, message });
                        results.insert((topic.topic_id, result.partition), outcome.map(|()| $state));
                    }
                }
            })*}
            Some(results)
        }
    };
}

exchange! {
    Operation::Initialize { state_epoch, start_offset } =>
        initialize::{InitializeShareGroupStateRequest, InitializeStateData} {
            state_epoch: *state_epoch,
            start_offset: start_offset.0
        },
        |_| ShareState::default();
    Operation::Read(leader_epoch) =>
        read::{ReadShareGroupStateRequest, ReadStateData} { leader_epoch: leader_epoch.0 },
        |result| ShareState {
            state_epoch: result.state_epoch,
            progress: DeliveryProgress {
                start_offset: Offset(result.start_offset),
                delivery_complete_count: UNKNOWN_COUNT,
                batches: result.state_batches.iter().map(Into::into).collect(),
            },
            ..ShareState::default()
        };
    Operation::Write(state) =>
        write::{WriteShareGroupStateRequest, WriteStateData} {
            state_epoch: state.state_epoch,
            leader_epoch: state.leader_epoch.0,
            start_offset: state.progress.start_offset.0,
            delivery_complete_count: state.progress.delivery_complete_count,
            state_batches: state.progress.batches.iter().cloned().map(Into::into).collect()
        },
        |_| ShareState::default();
    Operation::Delete =>
        delete::{DeleteShareGroupStateRequest, DeleteStateData} {},
        |_| ShareState::default();
    Operation::Summarize =>
        summary::{ReadShareGroupStateSummaryRequest, ReadStateSummaryData} {},
        |result| ShareState {
            state_epoch: result.state_epoch,
            leader_epoch: LeaderEpoch(result.leader_epoch),
            progress: DeliveryProgress {
                delivery_complete_count: result.delivery_complete_count,
                ..DeliveryProgress::starting_at(Offset(result.start_offset))
            },
            waiting_count: result.waiting_count,
            finished_offsets: result.finished_offsets.clone(),
        };
}
