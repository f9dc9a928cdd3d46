//! ElectLeaders, versions 0 to 2 (KIP-183). Version 1 adds the election type (KIP-460). The controller runs
//! the elections.

use klamm_cluster::controller::{ApiError, ElectLeaders, questions};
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
    let refused = |error: ErrorCode| ElectLeadersResponse { error_code: error.code(), ..Default::default() };
    if ![PREFERRED, UNCLEAN].contains(&request.election_type) {
        return refused(ErrorCode::InvalidRequest);
    }
    let partitions = request.topic_partitions.map(|topics| {
        let of = |topic: &str, indexes: &[i32]| {
            let named = |index: &i32| (topic.to_owned(), PartitionIndex(*index));
            indexes.iter().map(named).collect::<Vec<_>>()
        };
        topics.iter().flat_map(|topic| of(&topic.topic, &topic.partitions)).collect()
    });
    let command = ElectLeaders { is_unclean: request.election_type == UNCLEAN, partitions };
    let Ok(results) = cx.controller.ask(questions::elect_leaders(command)).await else {
        return refused(ErrorCode::KafkaStorageError);
    };
    let mut of_topics: Vec<ReplicaElectionResult> = Vec::new();
    for ((topic, index), result) in results {
        if of_topics.last().is_none_or(|last| *last.topic != *topic) {
            of_topics.push(ReplicaElectionResult { topic: topic.into(), ..Default::default() });
        }
        let last = of_topics.last_mut().expect("an entry for this topic was just found or added");
        last.partition_result.push(to_result(index, result));
    }
    ElectLeadersResponse { replica_election_results: of_topics, ..Default::default() }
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
