//! Heartbeat, versions 0 to 4. A member of a classic group uses it to stay alive and to learn about
//! rebalances.
//!
//! - Version 3: static members.
//!
//! As in Kafka, a heartbeat succeeds while the group is loading, because an error would cause a needless
//! rebalance.

use klamm_coordinator::group::requests;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::heartbeat::{HeartbeatRequest, HeartbeatResponse};

use super::context::RequestContext;

pub(super) async fn handle(cx: RequestContext, request: HeartbeatRequest) -> HeartbeatResponse {
    let group_id = request.group_id.clone();
    match cx.broker.coordinators.groups.call(&group_id, requests::heartbeat(request)).await {
        Ok(response) => response,
        Err(ErrorCode::CoordinatorLoadInProgress) => HeartbeatResponse::default(),
        Err(error) => HeartbeatResponse { error_code: error.code(), ..Default::default() },
    }
}
