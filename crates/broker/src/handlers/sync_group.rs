//! SyncGroup, versions 0 to 5: the leader of a classic group submits the assignments, and every member
//! receives its own.
//!
//! - Version 3 adds static members.
//! - Version 5 requires the protocol type and name (KIP-559).
//!
//! The response waits for the leader's request. Besides the errors of the group, the handler returns:
//!
//! - INCONSISTENT_GROUP_PROTOCOL if the protocol type or name is missing.
//! - UNKNOWN_SERVER_ERROR if the assignments do not fit into one batch of the internal topic.
//! - REBALANCE_IN_PROGRESS while the coordinator is loading.
//! - NOT_COORDINATOR.

use klamm_coordinator::group::requests;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::sync_group::{SyncGroupRequest, SyncGroupResponse};

use super::context::RequestContext;

/// The first version in which a member must send the protocol type and name.
const PROTOCOL_VERSION_MIN: i16 = 5;

pub(super) async fn handle(cx: RequestContext, request: SyncGroupRequest) -> SyncGroupResponse {
    let failed = |error: ErrorCode| SyncGroupResponse { error_code: error.code(), ..Default::default() };
    let lacks_protocol = request.protocol_type.is_none() || request.protocol_name.is_none();
    if cx.version >= PROTOCOL_VERSION_MIN && lacks_protocol {
        return failed(ErrorCode::InconsistentGroupProtocol);
    }
    // Copy the ID, because the request may wait for a long time and a slice would keep the whole frame alive.
    let group_id = String::from(&request.group_id);
    let result = cx.broker.coordinators.groups.call(&group_id, requests::sync_group(request)).await;
    result.unwrap_or_else(|error| match error {
        // Java's consumer would throw from `poll`, and a Connect worker would exit (KAFKA-21468).
        ErrorCode::CoordinatorLoadInProgress => failed(ErrorCode::RebalanceInProgress),
        error => failed(error),
    })
}
