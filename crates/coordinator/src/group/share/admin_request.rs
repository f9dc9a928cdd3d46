//! The admin requests that wait in a share group's queue of state changes.

use klamm_protocol::messages::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponseTopic,
};
use klamm_protocol::messages::delete_share_group_offsets::{
    DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponseTopic,
};
use klamm_protocol::wire::WireStr;

/// An admin request for a share group.
#[derive(Debug)]
pub(in crate::group) enum AdminRequest {
    Alter(AlterShareGroupOffsetsRequest),
    DeleteOffsets(DeleteShareGroupOffsetsRequest),
    DeleteGroup(WireStr),
}

/// The part of the response to an [`AdminRequest`] that is known before the state changes.
#[derive(Debug)]
pub(super) enum PendingResponse {
    Alter(Vec<AlterShareGroupOffsetsResponseTopic>),
    DeleteOffsets(Vec<DeleteShareGroupOffsetsResponseTopic>),
    DeleteGroup,
}
