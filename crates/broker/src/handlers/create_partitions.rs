//! CreatePartitions, versions 0 to 3 (KIP-195). The controller applies the changes.

use std::collections::BTreeMap;

use klamm_cluster::controller::{CreatePartitions, PartitionIncrease, requests};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::NodeId;
use klamm_protocol::messages::create_partitions::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopicResult,
};
use klamm_util::ordered::CollectOrdered;

use super::context::AdminContext;
use super::create_topics::chargeable_count;

pub(super) async fn handle(cx: AdminContext, request: CreatePartitionsRequest) -> CreatePartitionsResponse {
    let topics: Vec<_> = request
        .topics
        .iter()
        .map(|topic| PartitionIncrease {
            name: topic.name.to_string(),
            total_count: topic.count,
            assignments: topic.assignments.as_ref().map(|assignments| {
                let nodes = |ids: &[i32]| ids.iter().copied().map(NodeId).collect();
                assignments.iter().map(|assignment| nodes(&assignment.broker_ids)).collect()
            }),
        })
        .collect();

    let mut mutations = cx.account.mutations(cx.version >= 3, cx.host.mono());
    let added_count = |topic: &PartitionIncrease| {
        if request.validate_only {
            return 0;
        }
        cx.image.topic_by_name(&topic.name).map_or(0, |existing| {
            chargeable_count(i64::from(topic.total_count) - existing.partitions.len() as i64)
        })
    };
    let (topics, throttled): (Vec<_>, _) =
        topics.into_iter().partition(|topic| mutations.admit(added_count(topic)));

    let command = CreatePartitions { topics, validate_only: request.validate_only };
    let counts: BTreeMap<_, _> =
        command.topics.iter().map(|topic| (topic.name.clone(), added_count(topic))).collect_ordered();
    let results = cx.controller.call(requests::create_partitions(command)).await.unwrap_or_else(|_| {
        counts.keys().cloned().map(|name| (name, Err(ErrorCode::KafkaStorageError.into()))).collect()
    });

    let succeeded = results.iter().filter(|(_, result)| result.is_ok());
    let throttle_time_ms = mutations.settle(succeeded.filter_map(|(name, _)| counts.get(name)).sum());

    let results = results
        .into_iter()
        .chain(
            throttled.into_iter().map(|topic| (topic.name, Err(ErrorCode::ThrottlingQuotaExceeded.into()))),
        )
        .map(|(name, result)| {
            let mut response = CreatePartitionsTopicResult { name: name.into(), ..Default::default() };
            if let Err(error) = result {
                response.error_code = error.code.code();
                response.error_message = error.message.map(Into::into);
            }
            response
        })
        .collect();
    CreatePartitionsResponse { throttle_time_ms, results }
}
