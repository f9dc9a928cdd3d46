//! DescribeGroups, versions 0 to 6. Describes classic groups and their members.
//!
//! - Version 3: authorized operations (KIP-430).
//! - Version 4: static members.
//! - Version 6: `GROUP_ID_NOT_FOUND` for a group that does not exist. Earlier versions report such a group as
//!   dead.

use klamm_coordinator::group::requests;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::describe_groups::{
    DescribeGroupsRequest, DescribeGroupsResponse, DescribedGroup,
};

use super::authorized_operations;
use super::context::RequestContext;
use super::distinct::distinct_groups;

pub(super) async fn handle(cx: RequestContext, request: DescribeGroupsRequest) -> DescribeGroupsResponse {
    let group_ids = distinct_groups(request.groups);
    let mut groups = Vec::with_capacity(group_ids.len());
    for group_id in group_ids {
        let command = requests::describe_group(group_id.clone(), cx.version);
        let result = cx.broker.coordinators.groups.call(&group_id, command).await;
        groups.push(result.unwrap_or_else(|error| DescribedGroup {
            error_code: error.code(),
            group_id,
            ..Default::default()
        }));
    }
    if request.include_authorized_operations {
        for group in &mut groups {
            if group.error_code == ErrorCode::None.code() {
                group.authorized_operations = authorized_operations::GROUP;
            }
        }
    }
    DescribeGroupsResponse { groups, ..Default::default() }
}
