//! ShareGroupHeartbeat and ShareGroupDescribe, version 1, and AlterShareGroupOffsets and
//! DeleteShareGroupOffsets, version 0 (KIP-932).
//!
//! The group coordinator handles these requests. It delays a response until the share state that the response
//! depends on has been initialized or deleted.
//!
//! The errors are those of the group (see `klamm_coordinator::group::share`), NOT_COORDINATOR and
//! COORDINATOR_LOAD_IN_PROGRESS.

use klamm_coordinator::contract::CoordinatorRequest;
use klamm_coordinator::group::share::is_enabled;
use klamm_coordinator::group::{GroupCoordinator, requests};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse,
};
use klamm_protocol::messages::delete_share_group_offsets::{
    DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse,
};
use klamm_protocol::messages::share_group_describe::{
    DescribedGroup, ShareGroupDescribeRequest, ShareGroupDescribeResponse,
};
use klamm_protocol::messages::share_group_heartbeat::{
    ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse,
};

use super::authorized_operations;
use super::context::RequestContext;
use super::distinct::distinct_groups;
use super::group_requests::client;
use super::mirror_links::is_promoted;

pub(super) async fn heartbeat(
    cx: RequestContext,
    request: ShareGroupHeartbeatRequest,
) -> ShareGroupHeartbeatResponse {
    let group_id = request.group_id.clone();
    let coordinator_request = requests::share_group_heartbeat(request, client(&cx));
    let result = call_coordinator(&cx, &group_id, ErrorCode::InvalidRequest, coordinator_request).await;
    result.unwrap_or_else(|error| ShareGroupHeartbeatResponse {
        error_code: error.code(),
        ..Default::default()
    })
}

pub(super) async fn describe(
    cx: RequestContext,
    request: ShareGroupDescribeRequest,
) -> ShareGroupDescribeResponse {
    let mut groups = Vec::new();
    for group_id in distinct_groups(request.group_ids) {
        let coordinator_request = requests::share_group_describe(group_id.clone());
        let result = call_coordinator(&cx, &group_id, ErrorCode::InvalidGroupId, coordinator_request).await;
        let mut group = result.unwrap_or_else(|error| DescribedGroup {
            error_code: error.code(),
            group_id,
            ..Default::default()
        });
        if request.include_authorized_operations && group.error_code == ErrorCode::None.code() {
            group.authorized_operations = authorized_operations::GROUP;
        }
        groups.push(group);
    }
    ShareGroupDescribeResponse { groups, ..Default::default() }
}

pub(super) async fn alter_offsets(
    cx: RequestContext,
    request: AlterShareGroupOffsetsRequest,
) -> AlterShareGroupOffsetsResponse {
    if request.is_from_mirror && request.topics.iter().any(|topic| is_promoted(&cx.broker, &topic.topic_name))
    {
        return AlterShareGroupOffsetsResponse {
            error_code: ErrorCode::PolicyViolation.code(),
            ..Default::default()
        };
    }

    let group_id = request.group_id.clone();
    let result = call_coordinator(
        &cx,
        &group_id,
        ErrorCode::InvalidGroupId,
        requests::alter_share_group_offsets(request),
    )
    .await;
    result.unwrap_or_else(|error| AlterShareGroupOffsetsResponse {
        error_code: error.code(),
        ..Default::default()
    })
}

pub(super) async fn delete_offsets(
    cx: RequestContext,
    request: DeleteShareGroupOffsetsRequest,
) -> DeleteShareGroupOffsetsResponse {
    let group_id = request.group_id.clone();
    let result = call_coordinator(
        &cx,
        &group_id,
        ErrorCode::InvalidGroupId,
        requests::delete_share_group_offsets(request),
    )
    .await;
    result.unwrap_or_else(|error| DeleteShareGroupOffsetsResponse {
        error_code: error.code(),
        ..Default::default()
    })
}

/// Sends a request to the group coordinator. Errors that every broker would return take precedence over
/// NOT_COORDINATOR.
async fn call_coordinator<A>(
    cx: &RequestContext,
    group_id: &str,
    empty_id_error: ErrorCode,
    coordinator_request: CoordinatorRequest<GroupCoordinator, A>,
) -> Result<A, ErrorCode> {
    cx.broker.coordinators.groups.call(group_id, coordinator_request).await.map_err(|error| match group_id {
        _ if !is_enabled(&cx.broker.image.load()) => ErrorCode::UnsupportedVersion,
        "" => empty_id_error,
        _ => error,
    })
}
