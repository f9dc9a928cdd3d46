//! ConsumerGroupDescribe, versions 0 and 1. Describes consumer groups (KIP-848) and their members.
//!
//! - Version 1: reports whether a member uses the classic protocol.
//!
//! Fails with `UNSUPPORTED_VERSION` if consumer groups are disabled, and with `INVALID_GROUP_ID` for an empty
//! group ID.

use klamm_coordinator::group::requests;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::consumer_group_describe::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DescribedGroup,
};

use super::authorized_operations;
use super::context::RequestContext;
use super::distinct::distinct_groups;
use super::group_requests::consumer_groups_enabled;

pub(super) async fn handle(
    cx: RequestContext,
    request: ConsumerGroupDescribeRequest,
) -> ConsumerGroupDescribeResponse {
    let is_enabled = consumer_groups_enabled(&cx.broker);
    let group_ids = distinct_groups(request.group_ids);

    let mut groups = Vec::with_capacity(group_ids.len());
    for group_id in group_ids {
        let result = if !is_enabled {
            Err(ErrorCode::UnsupportedVersion)
        } else if group_id.is_empty() {
            Err(ErrorCode::InvalidGroupId)
        } else {
            let command = requests::consumer_group_describe(group_id.clone());
            cx.broker.coordinators.groups.call(&group_id, command).await
        };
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
    ConsumerGroupDescribeResponse { groups, ..Default::default() }
}
