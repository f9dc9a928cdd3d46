//! LeaveGroup, versions 0 to 5. Members leave a classic group, or an administrator removes them.
//!
//! - Version 3: several members, including static ones (KIP-345), each with its own result.
//! - Version 5: the reason for leaving (KIP-800).

use klamm_coordinator::group::requests;
use klamm_protocol::messages::leave_group::{LeaveGroupRequest, LeaveGroupResponse, MemberIdentity};

use super::context::RequestContext;

/// The first version in which a request can have several members.
const MEMBERS_VERSION_MIN: i16 = 3;

pub(super) async fn handle(cx: RequestContext, mut request: LeaveGroupRequest) -> LeaveGroupResponse {
    if cx.version < MEMBERS_VERSION_MIN {
        request.members =
            vec![MemberIdentity { member_id: std::mem::take(&mut request.member_id), ..Default::default() }];
    }
    let group_id = request.group_id.clone();
    let result = cx.broker.coordinators.groups.call(&group_id, requests::leave_group(request)).await;
    let mut response =
        result.unwrap_or_else(|error| LeaveGroupResponse { error_code: error.code(), ..Default::default() });
    if cx.version < MEMBERS_VERSION_MIN
        && let Some(member) = response.members.pop()
    {
        response.error_code = member.error_code;
    }
    response
}
