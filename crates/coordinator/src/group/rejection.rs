//! The error codes and messages with which consumer, share and streams groups reject requests.

use klamm_protocol::error_code::ErrorCode;

/// The maximum length of a protocol string. A message can exceed it, because it may quote several such
/// strings.
const MESSAGE_BYTES_MAX: usize = 32_767;

/// The reason for rejecting a request, with Kafka's error message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Rejection {
    pub error: ErrorCode,
    pub message: String,
}

impl Rejection {
    pub fn new(error: ErrorCode, message: impl Into<String>) -> Self {
        let mut message: String = message.into();
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        Self { error, message }
    }

    pub fn group_not_found(id: &str) -> Self {
        Self::new(ErrorCode::GroupIdNotFound, format!("Group {id} not found."))
    }

    pub fn not_a_consumer_group(id: &str) -> Self {
        Self::new(ErrorCode::GroupIdNotFound, format!("Group {id} is not a consumer group."))
    }

    pub fn unknown_member(member_id: &str, group_id: &str) -> Self {
        let message = format!("Member {member_id} is not a member of group {group_id}.");
        Self::new(ErrorCode::UnknownMemberId, message)
    }

    pub fn unknown_instance(instance_id: &str) -> Self {
        Self::new(ErrorCode::UnknownMemberId, format!("Instance id {instance_id} is unknown."))
    }

    pub fn fenced_instance(member_id: &str, instance_id: &str, owner: &str) -> Self {
        let message =
            format!("Static member {member_id} with instance id {instance_id} was fenced by member {owner}.");
        Self::new(ErrorCode::FencedInstanceId, message)
    }

    pub fn unreleased_instance(member_id: &str, instance_id: &str, owner: &str) -> Self {
        let message = format!(
            "Static member {member_id} with instance id {instance_id} cannot join the group because the instance id \
             is owned by {owner} member."
        );
        Self::new(ErrorCode::UnreleasedInstanceId, message)
    }

    /// The error for a join that would give an existing member another instance ID, or its first one.
    pub fn changed_instance(member_id: &str, instance_id: &str) -> Self {
        let message = format!(
            "Member {member_id} is already in the group without the instance id {instance_id}. Join with a new \
             member id."
        );
        Self::new(ErrorCode::InvalidRequest, message)
    }

    pub fn fenced_epoch(kind: &str, received: i32, known: i32) -> Self {
        let relation = if received > known { "greater" } else { "smaller" };
        let message = format!(
            "The {kind} group member has a {relation} member epoch ({received}) than the one known by the group \
             coordinator ({known}). The member must abandon all its partitions and rejoin."
        );
        Self::new(ErrorCode::FencedMemberEpoch, message)
    }

    pub fn full(kind: &str, max: usize) -> Self {
        let message = format!("The {kind} group has reached its maximum capacity of {max} members.");
        Self::new(ErrorCode::GroupMaxSizeReached, message)
    }

    pub fn unsupported_version() -> Self {
        Self::new(ErrorCode::UnsupportedVersion, "The version of API is not supported.")
    }

    /// The error for a request that was waiting for records that the log rejected.
    pub fn not_written() -> Self {
        Self::new(ErrorCode::CoordinatorNotAvailable, "The coordinator is not available.")
    }
}
