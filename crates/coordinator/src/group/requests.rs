//! Typed requests to the group coordinator. Each function pairs the corresponding [`GroupCommand`] with the
//! type of its response.

use klamm_cluster::typed_request::typed_requests;
use klamm_protocol::messages::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse,
};
use klamm_protocol::messages::consumer_group_describe;
use klamm_protocol::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
};
use klamm_protocol::messages::delete_groups::DeletableGroupResult;
use klamm_protocol::messages::delete_share_group_offsets::{
    DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse,
};
use klamm_protocol::messages::describe_groups;
use klamm_protocol::messages::heartbeat::{HeartbeatRequest, HeartbeatResponse};
use klamm_protocol::messages::join_group::{JoinGroupRequest, JoinGroupResponse};
use klamm_protocol::messages::leave_group::{LeaveGroupRequest, LeaveGroupResponse};
use klamm_protocol::messages::list_groups::ListedGroup;
use klamm_protocol::messages::offset_commit::{OffsetCommitRequest, OffsetCommitResponse};
use klamm_protocol::messages::offset_delete::{OffsetDeleteRequest, OffsetDeleteResponse};
use klamm_protocol::messages::offset_fetch::{OffsetFetchRequestGroup, OffsetFetchResponseGroup};
use klamm_protocol::messages::share_group_describe;
use klamm_protocol::messages::share_group_heartbeat::{
    ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse,
};
use klamm_protocol::messages::streams_group_describe;
use klamm_protocol::messages::streams_group_heartbeat::StreamsGroupHeartbeatRequest;
use klamm_protocol::messages::sync_group::{SyncGroupRequest, SyncGroupResponse};
use klamm_protocol::messages::txn_offset_commit::{TxnOffsetCommitRequest, TxnOffsetCommitResponse};
use klamm_protocol::wire::WireStr;

use super::assignor::Assignment;
use super::share::ShareStateOutcome;
use super::streams::StreamsHeartbeat;
use super::{Client, GroupCommand, GroupCoordinator, GroupReply};
use crate::contract;

type TypedRequest<A> = contract::CoordinatorRequest<GroupCoordinator, A>;

typed_requests! {
    /// JoinGroup.
    join_group(request: JoinGroupRequest, version: i16, client: Client) -> JoinGroupResponse {
        GroupCommand::JoinGroup { request, version, client };
        GroupReply::JoinGroup(response) => response
    }
    /// SyncGroup.
    sync_group(request: SyncGroupRequest) -> SyncGroupResponse {
        GroupCommand::SyncGroup(request);
        GroupReply::SyncGroup(response) => response
    }
    /// Heartbeat.
    heartbeat(request: HeartbeatRequest) -> HeartbeatResponse {
        GroupCommand::Heartbeat(request);
        GroupReply::Heartbeat(response) => response
    }
    /// LeaveGroup.
    leave_group(request: LeaveGroupRequest) -> LeaveGroupResponse {
        GroupCommand::LeaveGroup(request);
        GroupReply::LeaveGroup(response) => response
    }
    /// ConsumerGroupHeartbeat.
    consumer_group_heartbeat(
        request: ConsumerGroupHeartbeatRequest,
        version: i16,
        client: Client
    ) -> ConsumerGroupHeartbeatResponse {
        GroupCommand::ConsumerGroupHeartbeat { request, version, client };
        GroupReply::ConsumerGroupHeartbeat(response) => response
    }
    /// OffsetCommit.
    offset_commit(request: OffsetCommitRequest, version: i16) -> OffsetCommitResponse {
        GroupCommand::OffsetCommit { request, version };
        GroupReply::OffsetCommit(response) => response
    }
    /// TxnOffsetCommit.
    txn_offset_commit(request: TxnOffsetCommitRequest, version: i16) -> TxnOffsetCommitResponse {
        GroupCommand::TxnOffsetCommit { request, version };
        GroupReply::TxnOffsetCommit(response) => response
    }
    /// OffsetFetch for one group.
    offset_fetch(group: OffsetFetchRequestGroup, require_stable: bool) -> OffsetFetchResponseGroup {
        GroupCommand::OffsetFetch { group, require_stable };
        GroupReply::OffsetFetch(group) => group
    }
    /// OffsetDelete.
    offset_delete(request: OffsetDeleteRequest) -> OffsetDeleteResponse {
        GroupCommand::OffsetDelete(request);
        GroupReply::OffsetDelete(response) => response
    }
    /// DescribeGroups for one group.
    describe_group(group_id: WireStr, version: i16) -> describe_groups::DescribedGroup {
        GroupCommand::DescribeGroup { group_id, version };
        GroupReply::DescribeGroup(group) => group
    }
    /// ConsumerGroupDescribe for one group.
    consumer_group_describe(group_id: WireStr) -> consumer_group_describe::DescribedGroup {
        GroupCommand::ConsumerGroupDescribe(group_id);
        GroupReply::ConsumerGroupDescribe(group) => group
    }
    /// ShareGroupHeartbeat. The response to a joining member may be delayed by up to a second.
    share_group_heartbeat(request: ShareGroupHeartbeatRequest, client: Client) -> ShareGroupHeartbeatResponse {
        GroupCommand::ShareGroupHeartbeat { request, client };
        GroupReply::ShareGroupHeartbeat(response) => response
    }
    /// ShareGroupDescribe for one group.
    share_group_describe(group_id: WireStr) -> share_group_describe::DescribedGroup {
        GroupCommand::ShareGroupDescribe(group_id);
        GroupReply::ShareGroupDescribe(group) => group
    }
    /// Lists the partitions for which a share group has state. The list is empty if the group does not exist.
    share_group_partitions(group_id: WireStr) -> Assignment {
        GroupCommand::ShareGroupPartitions(group_id);
        GroupReply::ShareGroupPartitions(partitions) => partitions
    }
    /// AlterShareGroupOffsets. The response is sent once the share state has changed.
    alter_share_group_offsets(request: AlterShareGroupOffsetsRequest) -> AlterShareGroupOffsetsResponse {
        GroupCommand::AlterShareGroupOffsets(request);
        GroupReply::AlterShareGroupOffsets(response) => response
    }
    /// DeleteShareGroupOffsets. The response is sent once the share state has been deleted.
    delete_share_group_offsets(request: DeleteShareGroupOffsetsRequest) -> DeleteShareGroupOffsetsResponse {
        GroupCommand::DeleteShareGroupOffsets(request);
        GroupReply::DeleteShareGroupOffsets(response) => response
    }
    /// Reports the result of an effect.
    share_state_changed(outcome: ShareStateOutcome) -> () {
        GroupCommand::ShareStateChanged(outcome);
        GroupReply::ShareStateChanged => ()
    }
    /// StreamsGroupHeartbeat.
    streams_group_heartbeat(request: StreamsGroupHeartbeatRequest, version: i16, client: Client) -> StreamsHeartbeat {
        GroupCommand::StreamsGroupHeartbeat { request: Box::new(request), version, client };
        GroupReply::StreamsGroupHeartbeat(response) => *response
    }
    /// StreamsGroupDescribe for one group.
    streams_group_describe(group_id: WireStr) -> streams_group_describe::DescribedGroup {
        GroupCommand::StreamsGroupDescribe(group_id);
        GroupReply::StreamsGroupDescribe(group) => *group
    }
    /// Reports that a streams group's missing topics could not be created.
    streams_topic_creation_failed(group_id: WireStr, reason: String) -> () {
        GroupCommand::StreamsTopicCreationFailed { group_id, reason };
        GroupReply::StreamsTopicCreationFailed => ()
    }
    /// ListGroups.
    list_groups(states: Vec<String>, types: Vec<String>) -> Vec<ListedGroup> {
        GroupCommand::ListGroups { states, types };
        GroupReply::ListGroups(groups) => groups
    }
    /// DeleteGroups for one group.
    delete_group(group_id: WireStr) -> DeletableGroupResult {
        GroupCommand::DeleteGroup(group_id);
        GroupReply::DeleteGroup(result) => result
    }
}
