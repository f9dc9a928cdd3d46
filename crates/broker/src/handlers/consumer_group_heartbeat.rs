//! ConsumerGroupHeartbeat, versions 0 and 1 (KIP-848). A member of a consumer group uses it to join, stay
//! alive, report its assignment and leave.
//!
//! - Version 1: subscription by regular expression, and member IDs that the client generates.
//!
//! Fails with `UNSUPPORTED_VERSION` if consumer groups are disabled. The other errors are `NOT_COORDINATOR`,
//! `COORDINATOR_LOAD_IN_PROGRESS` and those of the group itself (`klamm_coordinator::group::consumer`).

use klamm_coordinator::group::requests;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
};

use super::context::RequestContext;
use super::group_requests::{client, consumer_groups_enabled};

pub(super) async fn handle(
    cx: RequestContext,
    request: ConsumerGroupHeartbeatRequest,
) -> ConsumerGroupHeartbeatResponse {
    let failed =
        |error: ErrorCode| ConsumerGroupHeartbeatResponse { error_code: error.code(), ..Default::default() };
    if !consumer_groups_enabled(&cx.broker) {
        return failed(ErrorCode::UnsupportedVersion);
    }
    let group_id = request.group_id.clone();
    let command = requests::consumer_group_heartbeat(request, cx.version, client(&cx));
    cx.broker.coordinators.groups.call(&group_id, command).await.unwrap_or_else(failed)
}
