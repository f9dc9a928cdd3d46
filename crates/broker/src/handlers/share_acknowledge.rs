//! ShareAcknowledge, versions 1 and 2 (KIP-932): a member accepts, releases or rejects records, or closes its
//! session.
//!
//! Version 2 adds the renewal of acquisition locks (KIP-1222).
//!
//! | Partition error | Cause |
//! |---|---|
//! | `INVALID_REQUEST` | The batches are malformed, or lie beyond the last delivered offset. |
//! | `INVALID_RECORD_STATE` | The member has not acquired the record, or the group does not allow renewals. |
//! | `COORDINATOR_NOT_AVAILABLE` | The state could not be written. The member still holds the records. |
//! | `NOT_LEADER_OR_FOLLOWER`, `GROUP_ID_NOT_FOUND` | The partition's leadership changed, or its state was altered or deleted. |
//! | `UNKNOWN_TOPIC_OR_PARTITION` | The partition does not exist, or the group has not fetched from it. |
//!
//! The top-level errors are the same as for [`super::share_fetch`], except that this request never opens a
//! session.

use klamm_protocol::messages::share_acknowledge::{
    PartitionData, ShareAcknowledgeRequest, ShareAcknowledgeResponse, ShareAcknowledgeTopicResponse,
};

use super::context::RequestContext;
use super::leader_hints;
use super::share_requests::{by_topic, member, take_acknowledgements};
use crate::request::error_code_and_message;
use crate::share::lookup;

pub(super) async fn handle(
    cx: RequestContext,
    mut request: ShareAcknowledgeRequest,
) -> ShareAcknowledgeResponse {
    let broker = &cx.broker;
    let advance_session = |member| {
        broker.share_partitions.sessions().advance(&member, request.share_session_epoch).map(|()| member)
    };
    let member = match member(broker, request.group_id.as_deref(), request.member_id.as_deref())
        .and_then(advance_session)
    {
        Ok(member) => member,
        Err(error) => return ShareAcknowledgeResponse { error_code: error.code(), ..Default::default() },
    };

    let rules = lookup::delivery_rules(broker, &member.group);
    let results =
        take_acknowledgements!(request).apply(broker, cx.access.as_ref(), &member, rules).results().await;

    let partitions = results.into_iter().map(|(topic_partition @ (_, index), result)| {
        let (error_code, error_message) = error_code_and_message(result);
        (
            topic_partition,
            PartitionData { partition_index: index.0, error_code, error_message, ..Default::default() },
        )
    });

    let mut response = ShareAcknowledgeResponse {
        acquisition_lock_timeout_ms: i32::try_from(rules.lock_duration_ms).unwrap_or(i32::MAX),
        responses: by_topic(partitions, |topic_id, partitions| ShareAcknowledgeTopicResponse {
            topic_id,
            partitions,
        }),
        ..Default::default()
    };
    leader_hints::add_to_share_acknowledge(broker, &cx.listener_name, &mut response);
    response
}
