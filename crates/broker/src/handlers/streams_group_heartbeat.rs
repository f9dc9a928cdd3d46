//! StreamsGroupHeartbeat, versions 0 and 1 (KIP-1071): a Kafka Streams thread joins its group, stays alive,
//! reports its tasks and leaves.
//!
//! The handler creates the group's missing internal topics if the member is authorized to create them. If it
//! cannot, the status in the response gives the reason.
//!
//! Version 1 adds the acceptable recovery lag and a status for missing client tags.
//!
//! Returns UNSUPPORTED_VERSION if streams groups are disabled. The other errors are those of the group (see
//! `klamm_coordinator::group::streams`), NOT_COORDINATOR and COORDINATOR_LOAD_IN_PROGRESS.

use klamm_cluster::acl::Operation;
use klamm_cluster::controller::{CreateTopics, NewTopic, RECORDS_PER_BATCH_MAX};
use klamm_coordinator::group::requests;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::streams_group_heartbeat::{
    StreamsGroupHeartbeatRequest, StreamsGroupHeartbeatResponse,
};
use klamm_protocol::wire::WireStr;

use super::context::RequestContext;
use super::create_topics;
use super::group_requests::{client, streams_groups_enabled};

/// The maximum number of failed topics that a status message lists.
const LISTED_FAILURES_MAX: usize = 3;

pub(super) async fn handle(
    cx: RequestContext,
    request: StreamsGroupHeartbeatRequest,
) -> StreamsGroupHeartbeatResponse {
    let failed =
        |error: ErrorCode| StreamsGroupHeartbeatResponse { error_code: error.code(), ..Default::default() };
    if !streams_groups_enabled(&cx.broker) {
        return failed(ErrorCode::UnsupportedVersion);
    }
    let group_id = request.group_id.clone();
    let coordinator_request = requests::streams_group_heartbeat(request, cx.version, client(&cx));
    let mut outcome = match cx.broker.coordinators.groups.call(&group_id, coordinator_request).await {
        Ok(outcome) => outcome,
        Err(error) => return failed(error),
    };
    let topics = std::mem::take(&mut outcome.missing_topics);
    if !topics.is_empty()
        && let Err(reason) = create_internal_topics(&cx, &group_id, topics).await
    {
        outcome.explain_missing_topics(&reason.to_string());
    }
    outcome.response
}

/// The reason why internal topics are still missing. The message becomes part of the heartbeat's status.
#[derive(Debug, thiserror::Error)]
enum CreationError {
    #[error("Unauthorized to CREATE on topics {}.", .0.join(", "))]
    Unauthorized(Vec<String>),
    #[error("The throttling quota has been exceeded.")]
    Throttled,
    /// Each entry names a topic and the controller's reason.
    #[error("Creation failed: {}.", list_failures(.0))]
    Rejected(Vec<String>),
}

fn list_failures(failures: &[String]) -> String {
    if failures.len() <= LISTED_FAILURES_MAX {
        return failures.join(", ");
    }
    let (listed, others) = failures.split_at(LISTED_FAILURES_MAX);
    format!("{} and {} more", listed.join(", "), others.len())
}

/// Creates missing internal topics.
///
/// An authorization or quota failure is reported only to this member. A rejection by the controller is
/// reported to the whole group.
async fn create_internal_topics(
    cx: &RequestContext,
    group_id: &WireStr,
    mut topics: Vec<NewTopic>,
) -> Result<(), CreationError> {
    if let Some(access) = &cx.access {
        let names = topics.iter().map(|topic| topic.name.as_str());
        let denied: Vec<_> =
            names.filter(|name| access.cluster_or_topic(Operation::Create, name).is_err()).collect();
        if !denied.is_empty() {
            return Err(CreationError::Unauthorized(denied.into_iter().map(str::to_owned).collect()));
        }
    }

    // A later heartbeat creates the topics that exceed the member's quota or do not fit into one request.
    topics.truncate(first_chunk_len(topics.iter().map(|topic| topic.partition_count)));
    let image = cx.broker.image.load_full();
    let layers = cx.broker.config_layers.load_full();
    let may_be_rejected = true;
    let mut mutations = cx.account.mutations(may_be_rejected, cx.broker.host.mono());
    topics.retain(|topic| mutations.admit(create_topics::partition_count(topic, &image, &layers)));
    if topics.is_empty() {
        mutations.settle(0);
        return Err(CreationError::Throttled);
    }

    let results =
        create_topics::create(&cx.broker.controller, CreateTopics { topics, validate_only: false }).await;
    mutations.settle(
        results.iter().flat_map(|(_, result)| result).map(|topic| topic.partition_count as u64).sum(),
    );

    let failures = results.into_iter().filter_map(|(name, result)| {
        // Another member may have created the topic first, which counts as success.
        let error = result.err().filter(|error| error.code != ErrorCode::TopicAlreadyExists)?;
        Some(format!("{name} ({})", error.message.as_deref().unwrap_or(error.code.name())))
    });
    let failures: Vec<_> = failures.collect();
    if failures.is_empty() {
        return Ok(());
    }
    let reason = CreationError::Rejected(failures);

    // If this report is lost, the only effect is that the next member retries sooner.
    let coordinator_request = requests::streams_topic_creation_failed(group_id.clone(), reason.to_string());
    let _ = cx.broker.coordinators.groups.call(group_id, coordinator_request).await;
    Err(reason)
}

/// Returns how many topics with these partition counts fit into one controller request. The result is at
/// least 1, so that the controller reports the error for an oversized topic.
fn first_chunk_len(partition_counts: impl Iterator<Item = i32>) -> usize {
    let totals = partition_counts.scan(0, |total, count| {
        *total += i64::from(count);
        Some(*total)
    });
    totals.take_while(|total| *total <= RECORDS_PER_BATCH_MAX as i64).count().max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topics_that_exceed_one_request_are_created_in_chunks() {
        let chunk_lens =
            [&[512; 20][..], &[5_000; 2], &[10_001, 1]].map(|counts| first_chunk_len(counts.iter().copied()));
        assert_eq!(chunk_lens, [19, 2, 1]);
    }
}
