//! ShareAcknowledge, versions 1 and 2 (KIP-932): a member accepts, releases or rejects records, or closes its session.
//!
//! - 2: locks are renewed (KIP-1222).
//!
//! | error of a partition | when |
//! |---|---|
//! | INVALID_REQUEST | batches that are malformed, or lie behind all that was delivered |
//! | INVALID_RECORD_STATE | a record is not the member's; a renewal where the group allows none |
//! | COORDINATOR_NOT_AVAILABLE | it could not be written; the records are the member's still |
//! | NOT_LEADER_OR_FOLLOWER, GROUP_ID_NOT_FOUND | the partition is led anew, or its state was altered or deleted |
//! | UNKNOWN_TOPIC_OR_PARTITION | also where the group has not fetched from it |
//!
//! The errors of the whole are those of [`super::share_fetch`]; it opens no session.

use klamm_host::Host;
use klamm_protocol::messages::share_acknowledge::{
    PartitionData, ShareAcknowledgeRequest, ShareAcknowledgeResponse, ShareAcknowledgeTopicResponse,
};

use super::context::Context;
use super::leader_hints;
use super::share_requests::{by_topic, member, said};
use crate::request::told;
use crate::share::lookup;

pub(super) async fn handle<H: Host>(
    cx: Context<H>,
    mut request: ShareAcknowledgeRequest,
) -> ShareAcknowledgeResponse {
    let broker = &cx.broker;
    let in_session =
        |member| broker.in_flight.sessions().advance(&member, request.share_session_epoch).map(|()| member);
    let member = match member(broker, request.group_id.as_deref(), request.member_id.as_deref())
        .and_then(in_session)
    {
        Ok(member) => member,
        Err(error) => return ShareAcknowledgeResponse { error_code: error.code(), ..Default::default() },
    };
    let rules = lookup::rules(broker, &member.group);
    let results = said!(request).note(broker, cx.access.as_ref(), &member, rules).results().await;
    let answers = results.into_iter().map(|(of @ (_, index), result)| {
        let (error_code, error_message) = told(result);
        (of, PartitionData { partition_index: index.0, error_code, error_message, ..Default::default() })
    });
    let mut response = ShareAcknowledgeResponse {
        acquisition_lock_timeout_ms: i32::try_from(rules.lock_duration_ms).unwrap_or(i32::MAX),
        responses: by_topic(answers, |topic_id, partitions| ShareAcknowledgeTopicResponse {
            topic_id,
            partitions,
        }),
        ..Default::default()
    };
    leader_hints::add_to_share_acknowledge(broker, &cx.listener_name, &mut response);
    response
}
