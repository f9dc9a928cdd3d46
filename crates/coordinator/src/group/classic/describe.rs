//! DescribeGroups for classic groups.
//!
//! A group that does not exist or has another type is reported as `Dead`. From version 6, the response also
//! carries an error (KIP-1043). The protocol, the member metadata and the assignments are only shown while
//! the group is stable. During a rebalance, members may have revoked their last assignment (KAFKA-21648).

use bytes::Bytes;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::describe_groups::{DescribedGroup, DescribedGroupMember};

use super::member::{Member, wire_str};
use super::{ClassicGroup, State};
use crate::group::{Group, GroupCoordinator};

/// The first version that returns an error for a group that does not exist.
const NOT_FOUND_VERSION_MIN: i16 = 6;

impl GroupCoordinator {
    pub(in crate::group) fn describe_classic(&self, id: &str, version: i16) -> DescribedGroup {
        let reason = match self.groups.get(id) {
            Some(Group::Classic(group)) => return group.describe(id),
            Some(Group::Consumer(_) | Group::Share(_) | Group::Streams(_)) => {
                format!("Group {id} is not a classic group.")
            }
            None => format!("Group {id} not found."),
        };
        let mut described =
            DescribedGroup { group_id: wire_str(id), group_state: wire_str("Dead"), ..Default::default() };
        if version >= NOT_FOUND_VERSION_MIN {
            described.error_code = ErrorCode::GroupIdNotFound.code();
            described.error_message = Some(wire_str(&reason));
        }
        described
    }
}

impl ClassicGroup {
    fn describe(&self, id: &str) -> DescribedGroup {
        let is_stable = self.state == State::Stable;
        let protocol = self.protocol.as_deref().filter(|_| is_stable);
        let member = |(id, member): (&std::sync::Arc<str>, &Member)| {
            let (client_id, client_host) = member.client();
            let metadata = protocol.and_then(|protocol| member.metadata(protocol)).unwrap_or_default();
            DescribedGroupMember {
                member_id: wire_str(id),
                group_instance_id: member.instance_id.as_deref().map(wire_str),
                client_id,
                client_host,
                member_metadata: Bytes::copy_from_slice(metadata),
                member_assignment: Bytes::copy_from_slice(if is_stable { &member.assignment } else { &[] }),
            }
        };
        DescribedGroup {
            group_id: wire_str(id),
            group_state: wire_str(self.state.name()),
            protocol_type: wire_str(self.protocol_type()),
            protocol_data: wire_str(protocol.unwrap_or_default()),
            members: self.members.iter().map(member).collect(),
            ..Default::default()
        }
    }
}
