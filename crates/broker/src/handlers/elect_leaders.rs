//! ElectLeaders, versions 0 to 2 (KIP-183). Version 1 adds the election type (KIP-460). The controller runs
//! the elections.
//!
//! Before an unclean election, the controller compares the logs of the live replicas. A client can instead name the
//! winners in Klamm's tagged field `ChosenLeaders`. It lists those partitions nowhere else, so a controller that does not
//! know the field elects no other replica for them.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use klamm_balance::{ReplicaLog, most_complete};
use klamm_cluster::controller::{ApiError, ElectLeaders, NamedPartition, requests};
use klamm_cluster::image::MetadataImage;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{NodeId, PartitionIndex};
use klamm_protocol::messages::describe_log_dirs::DescribeLogDirsRequest;
use klamm_protocol::messages::elect_leaders::{
    ElectLeadersRequest, ElectLeadersResponse, PartitionResult, ReplicaElectionResult,
};
use klamm_util::ordered::CollectOrdered;

use super::context::AdminContext;
use crate::peers::log_dirs::describe;

const PREFERRED: i8 = 0;
const UNCLEAN: i8 = 1;
/// How long a broker has to describe its logs. It is well below the time for which clients wait for the election.
const DESCRIBE_TIMEOUT_MS: u64 = 3_000;

pub(super) async fn handle(cx: AdminContext, request: ElectLeadersRequest) -> ElectLeadersResponse {
    let failed = |error: ErrorCode| ElectLeadersResponse { error_code: error.code(), ..Default::default() };
    if ![PREFERRED, UNCLEAN].contains(&request.election_type) {
        return failed(ErrorCode::InvalidRequest);
    }
    let partitions = request.topic_partitions.map(|topics| {
        let expand = |topic: &str, indexes: &[i32]| {
            let with_topic = |index: &i32| (topic.to_owned(), PartitionIndex(*index));
            indexes.iter().map(with_topic).collect::<Vec<_>>()
        };
        topics.iter().flat_map(|topic| expand(&topic.topic, &topic.partitions)).collect()
    });

    let mut command =
        ElectLeaders { is_unclean: request.election_type == UNCLEAN, partitions, ..Default::default() };
    if command.is_unclean {
        let candidates = contested_partitions(&cx.image, command.partitions.as_deref());
        let Some(choices) = Box::pin(choose_leaders(&cx, candidates)).await else {
            return failed(ErrorCode::RequestTimedOut);
        };
        command.choices = choices;
        for chosen in &request.chosen_leaders {
            let named = (chosen.topic.to_string(), PartitionIndex(chosen.partition_id));
            let is_new = command.choices.insert(named.clone(), NodeId(chosen.leader_id)).is_none();
            if is_new && let Some(partitions) = &mut command.partitions {
                partitions.push(named);
            }
        }
    }

    let Ok(results) = cx.controller.call(requests::elect_leaders(command)).await else {
        return failed(ErrorCode::KafkaStorageError);
    };
    let mut topic_results: Vec<ReplicaElectionResult> = Vec::new();
    for ((topic, index), result) in results {
        if topic_results.last().is_none_or(|last| *last.topic != *topic) {
            topic_results.push(ReplicaElectionResult { topic: topic.into(), ..Default::default() });
        }
        let last = topic_results.last_mut().expect("an entry for this topic was just found or added");
        last.partition_result.push(to_result(index, result));
    }
    ElectLeadersResponse { replica_election_results: topic_results, ..Default::default() }
}

/// Returns the live replicas of the requested partitions that have no leader and more than one such replica.
fn contested_partitions(
    image: &MetadataImage,
    requested: Option<&[NamedPartition]>,
) -> BTreeMap<NamedPartition, Vec<NodeId>> {
    let requested: Option<BTreeSet<_>> = requested.map(|partitions| partitions.iter().collect_ordered());
    let mut candidates = BTreeMap::new();
    for topic in image.topics().values() {
        for (index, partition) in topic.partitions.iter().filter(|(_, partition)| !partition.has_leader()) {
            let named = (topic.name.to_string(), *index);
            let live: Vec<_> =
                partition.replicas.iter().copied().filter(|node| image.is_active(*node)).collect();
            if live.len() > 1 && requested.as_ref().is_none_or(|requested| requested.contains(&named)) {
                candidates.insert(named, live);
            }
        }
    }
    candidates
}

/// Chooses the most complete replica of each partition whose candidates all respond. The other partitions are elected as
/// in Kafka, because a controller without access to the brokers could otherwise never hold an election.
///
/// Returns `None` if some brokers respond while others are too slow, so that the client tries again.
async fn choose_leaders(
    cx: &AdminContext,
    candidates: BTreeMap<NamedPartition, Vec<NodeId>>,
) -> Option<BTreeMap<NamedPartition, NodeId>> {
    let deadline = cx.host.mono().plus_ms(DESCRIBE_TIMEOUT_MS);
    let nodes: BTreeSet<NodeId> = candidates.values().flatten().copied().collect_ordered();
    let responses = join_all(nodes.iter().map(|node| describe_logs(cx, *node))).await;
    if cx.host.mono() >= deadline && responses.iter().any(Option::is_some) {
        return None;
    }
    let logs_by_node: BTreeMap<_, _> = nodes.into_iter().zip(responses).collect_ordered();

    let choices = candidates.into_iter().filter_map(|(named, nodes)| {
        let mut logs = Vec::new();
        for node in nodes {
            logs.extend(logs_by_node[&node].as_ref()?.get(&named).copied());
        }
        Some((named, NodeId(most_complete(&logs)?)))
    });
    Some(choices.collect_ordered())
}

async fn describe_logs(cx: &AdminContext, node: NodeId) -> Option<BTreeMap<NamedPartition, ReplicaLog>> {
    let request = DescribeLogDirsRequest { topics: None, include_log_ends: true, ..Default::default() };
    let broker = cx.image.broker(node)?;
    let response = describe(&cx.host, &cx.config, &cx.security, broker, &request, DESCRIBE_TIMEOUT_MS).await;
    if let Err(error) = &response {
        tracing::warn!(
            "broker {node} does not describe its logs, so its partitions elect their first live replica: {error}"
        );
    }

    let mut logs = BTreeMap::new();
    for topic in response.ok()?.results.iter().flat_map(|dir| &dir.topics) {
        for partition in topic.partitions.iter().filter(|partition| !partition.is_future_key) {
            let log = ReplicaLog {
                broker: node.0,
                last_epoch: Some(partition.last_leader_epoch).filter(|epoch| *epoch >= 0),
                end_offset: Some(partition.log_end_offset).filter(|offset| *offset >= 0),
                size_bytes: partition.partition_size,
            };
            logs.insert((topic.name.to_string(), PartitionIndex(partition.partition_index)), log);
        }
    }
    Some(logs)
}

fn to_result(index: PartitionIndex, result: Result<(), ApiError>) -> PartitionResult {
    let error = result.err();
    PartitionResult {
        partition_id: index.0,
        error_code: error.as_ref().map_or(ErrorCode::None, |error| error.code).code(),
        error_message: error.and_then(|error| error.message).map(Into::into),
        ..Default::default()
    }
}
