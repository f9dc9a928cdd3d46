//! DeleteGroups, versions 0 to 3. Deletes groups that have no members, together with their offsets. Version 3
//! adds an error message field, for errors that do not occur here.
//!
//! Fails with `NON_EMPTY_GROUP` if the group has members, and with `GROUP_ID_NOT_FOUND` if it does not exist.
//! The group with the empty ID, which clients that only commit offsets may use, is deleted like any other.

use klamm_coordinator::group::requests;
use klamm_protocol::messages::delete_groups::{
    DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse,
};
use klamm_util::sort::SharedSort;

use super::context::RequestContext;

pub(super) async fn handle(cx: RequestContext, mut request: DeleteGroupsRequest) -> DeleteGroupsResponse {
    request.groups_names.shared_sort();
    request.groups_names.dedup();
    let mut results = Vec::with_capacity(request.groups_names.len());
    for group_id in request.groups_names {
        let command = requests::delete_group(group_id.clone());
        let result = cx.broker.coordinators.groups.call(&group_id, command).await;
        results.push(result.unwrap_or_else(|error| DeletableGroupResult {
            group_id,
            error_code: error.code(),
            ..Default::default()
        }));
    }
    DeleteGroupsResponse { results, ..Default::default() }
}
