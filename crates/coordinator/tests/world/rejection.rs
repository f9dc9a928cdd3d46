//! Simulates how the host handles an append that the log rejects.

use klamm_coordinator::contract::{Coordinator, Ctx, Outcome};
use klamm_coordinator::group::settings::GroupSettings;
use klamm_coordinator::group::{GroupCoordinator, GroupReply};
use klamm_coordinator::record::Codec;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::records::BatchBuilder;

/// Returns the error with which the log rejects the outcome's records, if it does.
pub fn append_error(
    out: &Outcome<GroupCoordinator>,
    rejections_left: &mut u32,
    bytes_max: usize,
) -> Option<ErrorCode> {
    if out.records.is_empty() {
        return None;
    }
    if *rejections_left > 0 {
        *rejections_left -= 1;
        return Some(ErrorCode::NotCoordinator);
    }
    let mut batch = BatchBuilder::new();
    for record in &out.records {
        let (key, value) = record.encode().expect("the record can be encoded");
        batch.push(0, Some(&key), value.as_deref(), &[]);
    }
    (!out.is_divisible && batch.build().len() > bytes_max).then_some(ErrorCode::UnknownServerError)
}

/// Discards the records, turns the replies into errors, and lets the coordinator repair its soft state.
pub fn reject(
    coordinator: &mut GroupCoordinator,
    cx: &Ctx<'_, GroupSettings>,
    out: &mut Outcome<GroupCoordinator>,
    error: ErrorCode,
) {
    let records = std::mem::take(&mut out.records);
    out.transaction = None;
    out.effects.clear();
    out.replies.iter_mut().for_each(|(_, reply)| *reply = error_reply(reply, error.code()));
    coordinator.on_append_rejected(cx, &records, out);
    assert!(out.records.is_empty(), "a coordinator must not write after a rejected append");
}

/// Converts `reply` to the error response that the broker's handlers would send.
fn error_reply(reply: &GroupReply, error_code: i16) -> GroupReply {
    match reply.clone() {
        GroupReply::JoinGroup(_) => GroupReply::JoinGroup(ErrorOnly { error_code }.into()),
        GroupReply::SyncGroup(_) => GroupReply::SyncGroup(ErrorOnly { error_code }.into()),
        GroupReply::Heartbeat(_) => GroupReply::Heartbeat(ErrorOnly { error_code }.into()),
        GroupReply::LeaveGroup(_) => GroupReply::LeaveGroup(ErrorOnly { error_code }.into()),
        GroupReply::ConsumerGroupHeartbeat(_) => {
            GroupReply::ConsumerGroupHeartbeat(ErrorOnly { error_code }.into())
        }
        GroupReply::OffsetCommit(mut response) => {
            let partitions = response.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
            partitions.for_each(|partition| partition.error_code = error_code);
            GroupReply::OffsetCommit(response)
        }
        GroupReply::DeleteGroup(result) => {
            GroupReply::DeleteGroup(klamm_protocol::messages::delete_groups::DeletableGroupResult {
                error_code,
                ..result
            })
        }
        GroupReply::ShareGroupHeartbeat(_) => {
            GroupReply::ShareGroupHeartbeat(ErrorOnly { error_code }.into())
        }
        GroupReply::AlterShareGroupOffsets(_) => {
            GroupReply::AlterShareGroupOffsets(ErrorOnly { error_code }.into())
        }
        GroupReply::DeleteShareGroupOffsets(_) => {
            GroupReply::DeleteShareGroupOffsets(ErrorOnly { error_code }.into())
        }
        GroupReply::ShareStateChanged => GroupReply::ShareStateChanged,
        GroupReply::StreamsGroupHeartbeat(mut result) => {
            result.response = ErrorOnly { error_code }.into();
            result.missing_topics = Vec::new();
            GroupReply::StreamsGroupHeartbeat(result)
        }
        other => panic!("{other:?} should not have written records"),
    }
}

/// Converts into a response that contains only an error code.
struct ErrorOnly {
    error_code: i16,
}

macro_rules! only_an_error {
    ($($module:ident::$response:ident),*) => {$(
        impl From<ErrorOnly> for klamm_protocol::messages::$module::$response {
            fn from(ErrorOnly { error_code }: ErrorOnly) -> Self {
                Self { error_code, ..Default::default() }
            }
        }
    )*};
}

only_an_error!(
    join_group::JoinGroupResponse,
    sync_group::SyncGroupResponse,
    heartbeat::HeartbeatResponse,
    leave_group::LeaveGroupResponse,
    consumer_group_heartbeat::ConsumerGroupHeartbeatResponse,
    share_group_heartbeat::ShareGroupHeartbeatResponse,
    alter_share_group_offsets::AlterShareGroupOffsetsResponse,
    delete_share_group_offsets::DeleteShareGroupOffsetsResponse,
    streams_group_heartbeat::StreamsGroupHeartbeatResponse
);
