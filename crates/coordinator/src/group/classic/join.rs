//! JoinGroup, with which a client becomes a member or a member takes part in the next rebalance.
//!
//! - From version 4, a dynamic member first receives a member ID and then rejoins with it (KIP-394), so that
//!   a client that gives up leaves no member in the group.
//! - From version 5, a static member (KIP-345) is identified by its instance ID. A new process takes over the
//!   old one's membership and assignment, without a rebalance if nothing changes for the other members. If
//!   the member is the leader, version 9 and later tell it to skip the assignment (KIP-814); earlier versions
//!   hide from it that it is the leader.
//! - Version 8 adds a reason, which is ignored.
//!
//! This module deliberately does not complete a rebalance; see [`super::rebalance`].

use std::sync::Arc;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse};
use klamm_util::ordered::CollectOrdered;

use super::member::{Member, copy_protocols, non_negative_ms, wire_str};
use super::record::{empty_value, fits_in_batch, group_record};
use super::{CallContext, ClassicGroup, ClassicTimer, State};
use crate::contract::ReplyKey;
use crate::group::{Client, Group, GroupCoordinator, GroupCtx, GroupOutcome, GroupReply};

/// The first version in which a dynamic member needs a member ID before it joins (KIP-394).
const MEMBER_ID_REQUIRED_VERSION_MIN: i16 = 4;
/// The first version in which the leader can be instructed to skip the assignment (KIP-814).
const SKIP_ASSIGNMENT_VERSION_MIN: i16 = 9;
/// How long a new member, which cannot send heartbeats yet, may wait for a rebalance to complete. This is
/// Kafka's value.
const NEW_MEMBER_JOIN_TIMEOUT_MS: u64 = 5 * 60 * 1000;

/// A JoinGroup request with its reply key, version and client.
struct JoinAttempt<'a> {
    key: ReplyKey,
    request: &'a JoinGroupRequest,
    version: i16,
    client: &'a Client,
}

impl JoinAttempt<'_> {
    fn instance_id(&self) -> Option<&str> {
        self.request.group_instance_id.as_deref()
    }

    /// Returns the rebalance timeout and the session timeout. Version 0 uses the session timeout for both.
    fn timeouts_ms(&self) -> (i32, i32) {
        let session_timeout_ms = self.request.session_timeout_ms;
        let rebalance_timeout_ms =
            if self.version == 0 { session_timeout_ms } else { self.request.rebalance_timeout_ms };
        (rebalance_timeout_ms, session_timeout_ms)
    }

    /// Generates a member ID from the instance ID, or else the client ID, and a random UUID.
    fn new_member_id(&self, cx: &GroupCtx<'_>) -> Arc<str> {
        let name = self.instance_id().unwrap_or(&self.client.id);
        format!("{name}-{}", uuid::Builder::from_random_bytes((cx.random)().to_be_bytes()).into_uuid()).into()
    }
}

impl GroupCoordinator {
    pub(in crate::group) fn join_group(
        &mut self,
        cx: &GroupCtx<'_>,
        key: ReplyKey,
        request: &JoinGroupRequest,
        version: i16,
        client: &Client,
        out: &mut GroupOutcome,
    ) {
        let mut reject = |member_id: &str, error: ErrorCode| {
            let response = JoinGroupResponse {
                error_code: error.code(),
                member_id: wire_str(member_id),
                ..Default::default()
            };
            out.reply(key, GroupReply::JoinGroup(response));
        };

        let id: &str = &request.group_id;
        let session_timeouts_ms = cx.settings.min_session_timeout_ms..=cx.settings.max_session_timeout_ms;
        if id.is_empty() {
            return reject(&request.member_id, ErrorCode::InvalidGroupId);
        }
        if !session_timeouts_ms.contains(&request.session_timeout_ms) {
            return reject(&request.member_id, ErrorCode::InvalidSessionTimeout);
        }

        match self.groups.get(id) {
            Some(Group::Classic(_)) => {}
            Some(Group::Consumer(group)) if !group.is_empty() => {
                return self.join_consumer_group(cx, key, request, version, client, out);
            }
            Some(Group::Streams(group)) if !group.is_empty() => {
                return reject("", ErrorCode::InconsistentGroupProtocol);
            }
            Some(Group::Share(_)) => {
                return reject("", ErrorCode::InconsistentGroupProtocol);
            }
            // The client got its member ID from a group that no longer exists.
            None | Some(Group::Consumer(_) | Group::Streams(_)) if !request.member_id.is_empty() => {
                return reject(&request.member_id, ErrorCode::UnknownMemberId);
            }
            replaced => {
                if let Some(group) = replaced {
                    group.write_tombstones(id, out);
                }
                out.write(group_record(id, empty_value("", 0, cx.wall)));
                self.groups.insert(id.into(), Group::Classic(Box::default()));
            }
        }

        if let Some((id, group)) = self.classic_group_mut(id) {
            let mut call = CallContext { cx, id: &id, out };
            group.join(&mut call, &JoinAttempt { key, request, version, client });
        }
    }
}

impl ClassicGroup {
    fn join(&mut self, call: &mut CallContext<'_, '_>, join: &JoinAttempt<'_>) {
        let request = join.request;
        let member_id: &str = &request.member_id;
        let is_too_large =
            |protocol: &JoinGroupRequestProtocol| protocol.metadata.len() > call.cx.batch_bytes_max;

        if !request.protocols.is_empty() && request.protocols.iter().all(is_too_large) {
            // No assignment could ever be written, whichever protocol is selected. Kafka returns this error
            // later, when it writes the assignment.
            call.reject_join(join.key, member_id, ErrorCode::UnknownServerError);
        } else if !self.has_capacity_for(member_id, call.cx.settings.max_size) {
            self.remove(member_id);
            call.reject_join(join.key, "", ErrorCode::GroupMaxSizeReached);
        } else if !self.is_compatible(&request.protocol_type, &request.protocols) {
            call.reject_join(join.key, member_id, ErrorCode::InconsistentGroupProtocol);
        } else if member_id.is_empty() {
            self.join_as_new(call, join);
        } else if self.pending_join.contains(member_id) {
            // Static members never get a pending member ID, so this ID was not issued to this client. Kafka
            // has no specific error code for this case.
            if join.instance_id().is_some() {
                call.reject_join(join.key, "", ErrorCode::UnknownServerError);
            } else {
                self.add(call, join, &member_id.into());
            }
        } else {
            self.rejoin(call, join);
        }
    }

    /// Returns whether the group has capacity for this member. During a rebalance only the members that have
    /// rejoined count, so the last members of an oversized group are rejected.
    fn has_capacity_for(&self, member_id: &str, size_max: usize) -> bool {
        let member = self.members.get(member_id);
        match self.state {
            State::Empty => true,
            State::PreparingRebalance => {
                member.is_some_and(|member| member.awaiting_join.is_some())
                    || self.awaiting_join_count < size_max
            }
            State::CompletingRebalance | State::Stable => member.is_some() || self.members.len() < size_max,
        }
    }

    fn join_as_new(&mut self, call: &mut CallContext<'_, '_>, join: &JoinAttempt<'_>) {
        let new_id = join.new_member_id(call.cx);
        let existing_id = join.instance_id().and_then(|instance_id| self.static_members.get(instance_id));
        if let Some(old_id) = existing_id.cloned() {
            self.rejoin_static_member(call, join, &old_id, &new_id);
        } else if join.instance_id().is_none() && join.version >= MEMBER_ID_REQUIRED_VERSION_MIN {
            let timeout_ms = non_negative_ms(join.request.session_timeout_ms);
            call.set_timer_in(ClassicTimer::Session(new_id.clone()), timeout_ms);
            call.reject_join(join.key, &new_id, ErrorCode::MemberIdRequired);
            self.pending_join.insert(new_id);
        } else {
            self.add(call, join, &new_id);
        }
    }

    fn add(&mut self, call: &mut CallContext<'_, '_>, join: &JoinAttempt<'_>, id: &Arc<str>) {
        let protocols = copy_protocols(&join.request.protocols);
        let mut member = Member::joining(join.client, join.instance_id(), protocols, join.timeouts_ms());
        member.awaiting_join = Some(join.key);
        member.renew_session_for(call, id, NEW_MEMBER_JOIN_TIMEOUT_MS);
        if let Some(initial) = &mut self.initial_rebalance {
            initial.has_new_member = true;
        }
        self.insert(id, member, &join.request.protocol_type);
        self.rebalance_or_complete(call);
    }

    /// Handles a JoinGroup from a member that already has an ID.
    fn rejoin(&mut self, call: &mut CallContext<'_, '_>, join: &JoinAttempt<'_>) {
        let id: &str = &join.request.member_id;
        if let Err(error) = self.validate_member(id, join.instance_id()) {
            let response = JoinGroupResponse {
                error_code: error.code(),
                member_id: wire_str(id),
                protocol_name: None,
                ..Default::default()
            };
            call.out.reply(join.key, GroupReply::JoinGroup(response));
            return;
        }

        let protocols = copy_protocols(&join.request.protocols);
        let protocols_unchanged = self.members.get(id).is_some_and(|member| member.protocols == protocols);
        let can_resend_response = match self.state {
            // The member may not have received the previous response.
            State::CompletingRebalance => protocols_unchanged,
            // The leader rejoins to trigger a rebalance when an input of its assignment has changed.
            State::Stable => protocols_unchanged && !self.is_leader(id),
            State::Empty | State::PreparingRebalance => false,
        };

        if can_resend_response {
            call.out.reply(join.key, GroupReply::JoinGroup(self.join_response(id)));
        } else {
            self.update(call, id, protocols, join.timeouts_ms(), Some(join.key));
            self.rebalance_or_complete(call);
        }
    }

    /// Handles a JoinGroup from a new process of an existing static member.
    fn rejoin_static_member(
        &mut self,
        call: &mut CallContext<'_, '_>,
        join: &JoinAttempt<'_>,
        old_id: &Arc<str>,
        new_id: &Arc<str>,
    ) {
        let old_leader = self.leader.clone();
        let old = self.members.get(old_id).map(|member| {
            (member.protocols.clone(), (member.rebalance_timeout_ms, member.session_timeout_ms))
        });
        self.replace(call, old_id, new_id);

        let protocols = copy_protocols(&join.request.protocols);
        let timeouts_ms = join.timeouts_ms();
        if self.state != State::Stable {
            // An assignment that the leader is computing uses the old member ID, so all members must rejoin.
            self.update(call, new_id, protocols, timeouts_ms, Some(join.key));
            self.rebalance_or_complete(call);
            return;
        }

        // A stable group only rebalances if the new process changes the selected protocol.
        self.update(call, new_id, protocols, timeouts_ms, None);
        if self.select_protocol() != self.protocol {
            let protocols = copy_protocols(&join.request.protocols);
            self.update(call, new_id, protocols, timeouts_ms, Some(join.key));
            self.rebalance_or_complete(call);
            return;
        }

        let assignments =
            self.members.iter().map(|(id, member)| (&**id, &*member.assignment)).collect_ordered();
        let record = group_record(call.id, self.to_value(&assignments));
        if !fits_in_batch(&record, call.cx.batch_bytes_max) {
            // The new metadata makes the record too large for the topic, so restore the previous member.
            self.replace(call, new_id, old_id);
            if let Some((protocols, timeouts_ms)) = old {
                self.update(call, old_id, protocols, timeouts_ms, None);
            }
            call.reject_join(join.key, "", ErrorCode::UnknownServerError);
            return;
        }
        self.write(call, record);

        let mut response = self.join_response(new_id);
        if join.version >= SKIP_ASSIGNMENT_VERSION_MIN {
            response.skip_assignment = self.is_leader(new_id);
        } else {
            // The member must not compute an assignment, so report the previous leader ID.
            response.members = Vec::new();
            response.leader = wire_str(old_leader.as_deref().unwrap_or_default());
        }
        call.out.reply(join.key, GroupReply::JoinGroup(response));
    }
}
