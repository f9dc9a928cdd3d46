//! The exchange of user data in a classic group that has a custom assignor.
//!
//! **Invariant:** The member does not join until the application has supplied user data for that rebalance. The
//! application can therefore commit first, and the user data describes what it still owns.

use bytes::Bytes;
use klamm_protocol::messages::join_group::{JoinGroupRequestProtocol, JoinGroupResponseMember};
use klamm_protocol::messages::sync_group::SyncGroupRequestAssignment;

use super::Member;
use crate::core::consumer::assignor::{MemberSubscription, PartitionCounts};
use crate::core::consumer::custom_assignor::CustomAssignor;
use crate::core::consumer::embedded;

#[derive(Default)]
pub(crate) struct State {
    /// The user data for the rebalance that is in progress.
    pub(crate) subscription_data: Option<Bytes>,
    /// The user data of the last assignment.
    pub(crate) assignment_data: Bytes,
    /// The last generation in which a transaction may commit, until the application has applied the next assignment.
    #[cfg(feature = "streams")]
    pub(crate) generation_max: Option<i32>,
}

impl State {
    pub(super) fn handle_synced(&mut self, assignment_data: Bytes) {
        self.subscription_data = None;
        self.assignment_data = assignment_data;
    }
}

impl Member {
    /// Returns whether the member is waiting for the application's user data in order to join.
    pub(crate) fn needs_user_data(&self) -> bool {
        self.settings.custom_assignor.is_some()
            && self.is_active
            && self.classic.is_preparing()
            && self.custom.subscription_data.is_none()
    }

    /// Starts a rebalance as soon as the current one, if any, has finished.
    #[cfg(feature = "streams")]
    pub(crate) fn request_rejoin(&mut self) {
        self.classic.must_rejoin = true;
    }

    pub(super) fn custom_protocol(&self, assignor: &dyn CustomAssignor) -> JoinGroupRequestProtocol {
        let subscription = MemberSubscription {
            topics: self.topics.clone(),
            // A repeated join must be identical, or it starts another rebalance.
            generation: self.classic.synced_generation.unwrap_or(-1),
            ..MemberSubscription::default()
        };
        let user_data = self.custom.subscription_data.clone();
        let rack = self.settings.rack.clone();
        JoinGroupRequestProtocol {
            name: assignor.name().into(),
            metadata: embedded::encode_subscription_with(user_data, &subscription, &self.owned, rack),
        }
    }
}

/// Computes the group's assignment. `members` is empty unless this member is the leader.
pub(super) fn assign(
    assignor: &dyn CustomAssignor,
    members: Vec<JoinGroupResponseMember>,
    counts: &PartitionCounts,
) -> Vec<SyncGroupRequestAssignment> {
    if members.is_empty() {
        return Vec::new();
    }
    let user_data: Vec<Bytes> =
        members.iter().map(|member| embedded::decode_user_data(member.metadata.clone())).collect();
    let assignments = assignor.assign(&user_data, &|topic| counts.get(topic).copied().unwrap_or(0));
    let assignments = members.into_iter().zip(assignments).map(|(member, (partitions, user_data))| {
        SyncGroupRequestAssignment {
            member_id: member.member_id,
            assignment: embedded::encode_assignment(&partitions, Some(user_data)),
        }
    });
    assignments.collect()
}
