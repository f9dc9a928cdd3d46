//! ElectLeaders, versions 0 to 2 (KIP-183). Version 1 adds the election type (KIP-460). The controller runs
//! the elections.

use klamm_cluster::controller::{ApiError, ElectLeaders, requests};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::PartitionIndex;
use klamm_protocol::messages::elect_leaders::{
    ElectLeadersRequest, ElectLeadersResponse, PartitionResult, ReplicaElectionResult,
};

use super::context::AdminContext;
use klamm_host::Host;

const PREFERRED: i8 = 0;
const UNCLEAN: i8 = 1;

pub(super) async fn handle<H: Host>(
    cx: AdminContext<H>,
    request: ElectLeadersRequest,
) -> ElectLeadersResponse {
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
    let command = ElectLeaders { is_unclean: request.election_type == UNCLEAN, partitions };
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

fn to_result(index: PartitionIndex, result: Result<(), ApiError>) -> PartitionResult {
    let error = result.err();
    PartitionResult {
        partition_id: index.0,
        error_code: error.as_ref().map_or(ErrorCode::None, |error| error.code).code(),
        error_message: error.and_then(|error| error.message).map(Into::into),
        ..Default::default()
    }
}
