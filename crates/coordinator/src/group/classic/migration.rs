//! The classic group's side of migration: the state that an upgrade to a consumer group carries over, and the
//! first steps after a downgrade.
//!
//! This module deliberately does not decide whether a group may migrate, nor write the migration records; see
//! [`crate::group::consumer`].

use std::sync::Arc;

use klamm_protocol::error_code::ErrorCode;

use super::{CallContext, ClassicGroup, State};
use crate::group::{Group, GroupCoordinator, GroupCtx, GroupOutcome};

/// The state that a consumer group inherits from a classic group (KIP-848).
pub(in crate::group) struct UpgradeSnapshot {
    /// The generation, which becomes the group epoch.
    pub(in crate::group) generation: i32,
    /// The selected protocol, or `None` before the first rebalance completes.
    pub(in crate::group) protocol: Option<Arc<str>>,
    /// Whether the last rebalance has completed.
    pub(in crate::group) is_stable: bool,
    /// The members that have joined.
    pub(in crate::group) members: Vec<UpgradeMember>,
}

/// A member in an [`UpgradeSnapshot`].
pub(in crate::group) struct UpgradeMember {
    pub(in crate::group) member_id: Arc<str>,
    pub(in crate::group) instance_id: Option<Arc<str>>,
    pub(in crate::group) client_id: Arc<str>,
    pub(in crate::group) client_host: Arc<str>,
    pub(in crate::group) session_timeout_ms: i32,
    pub(in crate::group) rebalance_timeout_ms: i32,
    /// Protocol names with their subscriptions, in order of preference.
    pub(in crate::group) protocols: Vec<(Arc<str>, Box<[u8]>)>,
    /// The serialized assignment, which is empty if the member has none.
    pub(in crate::group) assignment: Box<[u8]>,
}

impl ClassicGroup {
    /// Returns the state that the consumer group inherits when a member that uses the consumer protocol
    /// joins.
    pub(in crate::group) fn upgrade_snapshot(&self) -> UpgradeSnapshot {
        let members = self.members.iter().map(|(id, member)| {
            let (client_id, client_host) = member.client();
            let protocols = member.protocols.iter();
            UpgradeMember {
                member_id: id.clone(),
                instance_id: member.instance_id.clone(),
                client_id: Arc::from(&*client_id),
                client_host: Arc::from(&*client_host),
                session_timeout_ms: member.session_timeout_ms,
                rebalance_timeout_ms: member.rebalance_timeout_ms,
                protocols: protocols
                    .map(|protocol| (protocol.name.clone(), protocol.metadata.clone()))
                    .collect(),
                assignment: member.assignment.clone(),
            }
        });
        UpgradeSnapshot {
            generation: self.generation,
            protocol: self.protocol.clone(),
            is_stable: self.state == State::Stable,
            members: members.collect(),
        }
    }

    /// Fails all pending requests so that the members rejoin. By then the group is a consumer group.
    pub(in crate::group) fn reject_pending_requests(
        &mut self,
        cx: &GroupCtx<'_>,
        id: &Arc<str>,
        out: &mut GroupOutcome,
    ) {
        let mut call = CallContext { cx, id, out };
        for (member_id, member) in &mut self.members {
            if let Some(key) = member.awaiting_join.take() {
                call.reject_join(key, member_id, ErrorCode::RebalanceInProgress);
            }
            if let Some(key) = member.awaiting_sync.take() {
                call.reject_sync(key, ErrorCode::RebalanceInProgress);
            }
        }
        self.awaiting_join_count = 0;
    }
}

impl GroupCoordinator {
    /// Starts a classic group that has just been downgraded from a consumer group.
    pub(in crate::group) fn start_downgraded(
        &mut self,
        cx: &GroupCtx<'_>,
        id: &Arc<str>,
        out: &mut GroupOutcome,
    ) {
        let Some(Group::Classic(group)) = self.groups.get_mut(id) else { return };
        group.loaded(cx, id, out);
    }
}
