//! JoinGroup, versions 0 to 9. A client joins a classic group, or takes part in the group's next rebalance.
//!
//! - Version 1: the rebalance timeout.
//! - Version 4: a member ID is required (KIP-394).
//! - Version 5: static members (KIP-345).
//! - Version 7: the protocol type.
//! - Version 8: the reason for joining.
//! - Version 9: the leader may be instructed to skip the assignment (KIP-814).
//!
//! The response waits until the rebalance ends. The errors are `NOT_COORDINATOR`,
//! `COORDINATOR_LOAD_IN_PROGRESS` and those of the group itself (`klamm_coordinator::group::classic`).

use klamm_coordinator::group::requests;
use klamm_protocol::messages::join_group::{JoinGroupRequest, JoinGroupResponse};
use klamm_protocol::wire::WireStr;

use super::context::RequestContext;
use super::group_requests::client;

/// The first version in which the selected protocol may be null.
const NULL_PROTOCOL_VERSION_MIN: i16 = 7;

pub(super) async fn handle(cx: RequestContext, request: JoinGroupRequest) -> JoinGroupResponse {
    // Copy the ID. The request may wait for a long time, and a slice would keep its whole frame in memory.
    let group_id = String::from(&request.group_id);
    let command = requests::join_group(request, cx.version, client(&cx));
    let result = cx.broker.coordinators.groups.call(&group_id, command).await;
    let mut response =
        result.unwrap_or_else(|error| JoinGroupResponse { error_code: error.code(), ..Default::default() });
    if cx.version < NULL_PROTOCOL_VERSION_MIN {
        response.protocol_name.get_or_insert_with(WireStr::default);
    }
    response
}
