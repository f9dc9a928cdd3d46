//! JoinGroup, SyncGroup, Heartbeat and LeaveGroup for members that use the classic protocol in a consumer
//! group (KIP-848 online migration).
//!
//! A classic member sends JoinGroup to report the partitions it owns and to learn its epoch, which it treats
//! as a generation. It sends SyncGroup to learn its assignment. Whenever it has a reconciliation step to
//! take, it is required to rejoin.
//!
//! Requests are deliberately never parked, because there are no other members to wait for.

use std::collections::BTreeSet;
use std::sync::Arc;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::consumer_protocol::ConsumerProtocolSubscription;
use klamm_protocol::messages::heartbeat::{HeartbeatRequest, HeartbeatResponse};
use klamm_protocol::messages::join_group::{JoinGroupRequest, JoinGroupResponse};
use klamm_protocol::messages::leave_group::{LeaveGroupRequest, LeaveGroupResponse, MemberResponse};
use klamm_protocol::messages::sync_group::{SyncGroupRequest, SyncGroupResponse};
use klamm_protocol::wire::WireStr;
use klamm_util::ordered::CollectOrdered;

use super::super::settings::MigrationPolicy;
use super::super::{Client, Group, GroupCoordinator, GroupCtx, GroupOutcome, GroupReply, GroupTimer};
use super::configs::ConsumerGroupConfig;
use super::group::ConsumerGroup;
use super::heartbeat::RequestContext;
use super::member::{ClassicMember, Member, MemberState};
use super::request::NO_TIMEOUT;
use super::target::MemberUpdate;
use super::topics::TopicCache;
use super::{ConsumerTimer, Rejection, embedded, migration, new_member_id, records, set_timer};
use crate::contract::ReplyKey;

/// The first JoinGroup version in which a dynamic member must rejoin with the member ID it was given.
const MEMBER_ID_REQUIRED_VERSION_MIN: i16 = 4;

impl GroupCoordinator {
    /// Handles JoinGroup from a classic member for a non-empty consumer group.
    pub(in super::super) fn join_consumer_group(
        &mut self,
        cx: &GroupCtx<'_>,
        key: ReplyKey,
        request: &JoinGroupRequest,
        version: i16,
        client: &Client,
        out: &mut GroupOutcome,
    ) {
        let records_len = out.records.len();
        let timers_len = out.timers.len();
        let joined = self.join_classic_member(cx, request, version, client, out);
        let response = joined.unwrap_or_else(|rejection| {
            out.records.truncate(records_len);
            out.timers.truncate(timers_len);
            self.request_metadata_refresh(&request.group_id);
            JoinGroupResponse { error_code: rejection.error.code(), ..Default::default() }
        });
        out.reply(key, GroupReply::JoinGroup(response));
    }

    /// Handles SyncGroup from a classic member of a consumer group.
    pub(in super::super) fn sync_consumer_group(
        &mut self,
        cx: &GroupCtx<'_>,
        key: ReplyKey,
        request: &SyncGroupRequest,
        out: &mut GroupOutcome,
    ) {
        let synced = self.sync_classic_member(cx, request, out);
        let response = synced
            .unwrap_or_else(|error| SyncGroupResponse { error_code: error.code(), ..Default::default() });
        out.reply(key, GroupReply::SyncGroup(response));
    }

    /// Handles Heartbeat from a classic member of a consumer group.
    pub(in super::super) fn heartbeat_consumer_group(
        &mut self,
        cx: &GroupCtx<'_>,
        request: &HeartbeatRequest,
        out: &mut GroupOutcome,
    ) -> HeartbeatResponse {
        let error = self.heartbeat_classic_member(cx, request, out).err().unwrap_or_default();
        HeartbeatResponse { error_code: error.code(), ..Default::default() }
    }

    /// Handles LeaveGroup for a consumer group, for members of either protocol.
    pub(in super::super) fn leave_consumer_group(
        &mut self,
        cx: &GroupCtx<'_>,
        request: &LeaveGroupRequest,
        out: &mut GroupOutcome,
    ) -> LeaveGroupResponse {
        let Some((id, Group::Consumer(group))) = self.groups.get_key_value(&*request.group_id) else {
            return LeaveGroupResponse {
                error_code: ErrorCode::UnknownMemberId.code(),
                ..Default::default()
            };
        };
        let id = id.clone();

        let mut leaving = BTreeSet::new();
        let mut members = Vec::with_capacity(request.members.len());
        for identity in &request.members {
            let entry = match identity.group_instance_id.as_deref() {
                None => group.member_entry(&identity.member_id).ok_or(ErrorCode::UnknownMemberId),
                // An administrator can identify a static member without its member ID.
                Some(instance_id) => match group.static_member(instance_id) {
                    None => Err(ErrorCode::UnknownMemberId),
                    Some((owner, _)) if !identity.member_id.is_empty() && **owner != *identity.member_id => {
                        Err(ErrorCode::FencedInstanceId)
                    }
                    Some(entry) => Ok(entry),
                },
            };

            members.push(MemberResponse {
                member_id: records::wire(&identity.member_id),
                group_instance_id: identity.group_instance_id.as_deref().map(records::wire),
                error_code: entry.err().unwrap_or_default().code(),
                ..Default::default()
            });
            leaving.extend(entry.ok().map(|(member_id, _)| member_id.clone()));
        }

        self.fence_members(cx, &id, &leaving, out);
        LeaveGroupResponse { members, ..Default::default() }
    }

    fn join_classic_member(
        &mut self,
        cx: &GroupCtx<'_>,
        request: &JoinGroupRequest,
        version: i16,
        client: &Client,
        out: &mut GroupOutcome,
    ) -> Result<JoinGroupResponse, Rejection> {
        let Some((id, Group::Consumer(_))) = self.groups.get_key_value(&*request.group_id) else {
            return Err(Rejection::not_a_consumer_group(&request.group_id));
        };
        let id = id.clone();
        let Some(Group::Consumer(group)) = self.groups.get_mut(&id) else {
            return Err(Rejection::not_a_consumer_group(&id));
        };

        let inconsistent = |message: &str| Rejection::new(ErrorCode::InconsistentGroupProtocol, message);
        if cx.settings.consumer.migration_policy == MigrationPolicy::Disabled {
            return Err(inconsistent("The group migration is disabled."));
        }

        let is_unknown = request.member_id.is_empty();
        let member_id = match group.member_entry(&request.member_id) {
            Some((existing_id, _)) => existing_id.clone(),
            None if is_unknown => new_member_id(cx),
            None => Arc::from(&*request.member_id),
        };
        let configs = ConsumerGroupConfig::for_group(cx, &id);
        let mut context = RequestContext { cx, id: &id, configs: &configs, topics: &mut self.topics, out };
        context.check_capacity(group, &member_id, request.group_instance_id.as_deref())?;
        if !supports_common_protocol(group, request) {
            return Err(inconsistent("The member's protocols are not supported."));
        }

        let instance_id = request.group_instance_id.as_deref();
        if version >= MEMBER_ID_REQUIRED_VERSION_MIN && is_unknown && instance_id.is_none() {
            return Ok(JoinGroupResponse {
                error_code: ErrorCode::MemberIdRequired.code(),
                member_id: records::wire(&member_id),
                ..Default::default()
            });
        }

        let owner = instance_id.and_then(|id| group.static_member(id));
        let (old, is_new) = context.joining_classic_member(group, request, &member_id, owner)?;
        let downgrade_from = owner
            .filter(|(_, owner)| migration::can_downgrade_on_replace(cx, group, owner))
            .map(|(owner_id, _)| owner_id.clone());

        let subscription = embedded::decode_subscription(&request.protocols[0].metadata).map_err(|_| {
            inconsistent("Malformed embedded consumer protocol in subscription deserialization.")
        })?;
        // Version 0 uses the session timeout as the rebalance timeout.
        let rebalance_timeout_ms =
            if version == 0 { request.session_timeout_ms } else { request.rebalance_timeout_ms };
        let updated = updated_member(&old, request, &subscription, rebalance_timeout_ms, client);

        let existing = (!is_new).then_some(&old);
        let (epoch, has_changed) =
            context.update_subscription(group, &member_id, &old, existing, &updated)?;
        let owned = embedded::owned_partitions(cx.image, &subscription);
        let updated = if downgrade_from.is_some() && group.assignment_epoch < epoch {
            // The member has to rejoin anyway, so skip reconciliation.
            updated
        } else {
            let target_epoch = if downgrade_from.is_some() { group.assignment_epoch } else { epoch };
            let update = MemberUpdate { id: &member_id, old: existing, member: &updated };
            let target = context.target(group, update, target_epoch);
            context.reconcile(group, &member_id, updated, &target, has_changed, Some(&owned))?
        };

        let mut response = JoinGroupResponse {
            member_id: records::wire(&member_id),
            generation_id: updated.member_epoch,
            protocol_type: Some(WireStr::from_static(embedded::PROTOCOL_TYPE)),
            protocol_name: Some(records::wire(&request.protocols[0].name)),
            ..Default::default()
        };

        group.soft.joining.remove(&member_id);
        out.cancel_timer(GroupTimer::Consumer(id.clone(), ConsumerTimer::Join(member_id.clone())));
        match downgrade_from {
            Some(old_id) => {
                let replaced = (&*old_id, &*member_id, &updated);
                response.protocol_name =
                    migration::downgrade_on_replace(cx, &id, group, replaced, epoch, out)?;
            }
            None => {
                let session_timeout_ms = u64::try_from(request.session_timeout_ms).unwrap_or(0);
                group.soft.renew_session(cx, &id, &member_id, session_timeout_ms, out);
                set_timer(cx, &id, ConsumerTimer::Sync(member_id), rebalance_timeout_ms, out);
            }
        }
        Ok(response)
    }

    fn sync_classic_member(
        &mut self,
        cx: &GroupCtx<'_>,
        request: &SyncGroupRequest,
        out: &mut GroupOutcome,
    ) -> Result<SyncGroupResponse, ErrorCode> {
        let instance_id = request.group_instance_id.as_deref();
        let mut lookup = self.classic_member(&request.group_id, &request.member_id, instance_id)?;
        if lookup.member.member_epoch != request.generation_id {
            return Err(ErrorCode::IllegalGeneration);
        }

        let (protocol, metadata) =
            lookup.classic.protocols.first().ok_or(ErrorCode::InconsistentGroupProtocol)?;
        let differs = |requested: Option<&str>, expected: &str| {
            requested.is_some_and(|requested| requested != expected)
        };
        if differs(request.protocol_type.as_deref(), embedded::PROTOCOL_TYPE)
            || differs(request.protocol_name.as_deref(), protocol)
        {
            return Err(ErrorCode::InconsistentGroupProtocol);
        }

        // A member that still has partitions to revoke has already joined, and is required to rejoin once it
        // has revoked them.
        let is_behind = lookup.group.assignment_epoch > lookup.member.member_epoch;
        if is_behind && lookup.member.state != MemberState::UnrevokedPartitions {
            lookup.require_rejoin(cx, out);
            return Err(ErrorCode::RebalanceInProgress);
        }

        let assigned = lookup.member.assigned.iter();
        let assigned = assigned
            .map(|(id, partitions)| (*id, partitions.keys().copied().collect_ordered()))
            .collect_ordered();
        let assignment = embedded::encode_assignment(cx.image, metadata, &assigned)
            .map_err(|_| ErrorCode::UnknownServerError)?;

        let timer = ConsumerTimer::Sync(lookup.member_id.clone());
        out.cancel_timer(GroupTimer::Consumer(lookup.id.clone(), timer));
        lookup.renew_session(cx, out);
        Ok(SyncGroupResponse {
            protocol_type: request.protocol_type.as_deref().map(records::wire),
            protocol_name: request.protocol_name.as_deref().map(records::wire),
            assignment,
            ..Default::default()
        })
    }

    fn heartbeat_classic_member(
        &mut self,
        cx: &GroupCtx<'_>,
        request: &HeartbeatRequest,
        out: &mut GroupOutcome,
    ) -> Result<(), ErrorCode> {
        let instance_id = request.group_instance_id.as_deref();
        let mut lookup = self.classic_member(&request.group_id, &request.member_id, instance_id)?;
        if lookup.member.member_epoch != request.generation_id {
            return Err(ErrorCode::IllegalGeneration);
        }
        lookup.renew_session(cx, out);

        // The group has no leader that watches the topics, and may have no member that uses the consumer protocol.
        // Classic heartbeats therefore keep the target assignment up to date too (KAFKA-21431, KAFKA-21458).
        let ClassicMemberLookup { id, group, topics, member_id, member, .. } = &mut lookup;
        let configs = ConsumerGroupConfig::for_group(cx, id);
        let mut context = RequestContext { cx, id, configs: &configs, topics, out };
        let epoch = context.update_metadata(group, Some(member), member, false);
        let target = context.target(group, MemberUpdate { id: member_id, old: Some(member), member }, epoch);

        let must_rejoin = lookup.member.member_epoch < target.epoch
            || match lookup.member.state {
                MemberState::UnrevokedPartitions => true,
                MemberState::UnreleasedPartitions => !lookup.waits_on_unreleased_partition(),
                MemberState::Stable | MemberState::Unknown(_) => false,
            };
        if must_rejoin {
            lookup.require_rejoin(cx, out);
            return Err(ErrorCode::RebalanceInProgress);
        }
        Ok(())
    }

    fn classic_member(
        &mut self,
        group_id: &str,
        member_id: &str,
        instance_id: Option<&str>,
    ) -> Result<ClassicMemberLookup<'_>, ErrorCode> {
        let id = self.groups.get_key_value(group_id).ok_or(ErrorCode::UnknownMemberId)?.0.clone();
        let Some(Group::Consumer(group)) = self.groups.get_mut(group_id) else {
            return Err(ErrorCode::UnknownMemberId);
        };
        let entry = match instance_id {
            None => group.member_entry(member_id),
            Some(instance_id) => group.static_member(instance_id),
        };
        let (owner_id, member) = entry.ok_or(ErrorCode::UnknownMemberId)?;
        if **owner_id != *member_id {
            return Err(ErrorCode::FencedInstanceId);
        }
        let member_id = owner_id.clone();
        let member = member.clone();
        let classic = member.classic.clone().ok_or(ErrorCode::UnknownMemberId)?;
        Ok(ClassicMemberLookup { id, group, topics: &mut self.topics, member_id, member, classic })
    }
}

/// A classic member together with its group.
struct ClassicMemberLookup<'a> {
    id: Arc<str>,
    group: &'a mut ConsumerGroup,
    topics: &'a mut TopicCache,
    member_id: Arc<str>,
    member: Member,
    classic: Arc<ClassicMember>,
}

impl ClassicMemberLookup<'_> {
    fn renew_session(&mut self, cx: &GroupCtx<'_>, out: &mut GroupOutcome) {
        let timeout_ms = u64::try_from(self.classic.session_timeout_ms).unwrap_or(0);
        self.group.soft.renew_session(cx, &self.id, &self.member_id, timeout_ms, out);
    }

    /// Starts the join timer. The member must rejoin within its rebalance timeout, counted from the first
    /// time it is required to.
    fn require_rejoin(&mut self, cx: &GroupCtx<'_>, out: &mut GroupOutcome) {
        if self.group.soft.joining.insert(self.member_id.clone()) {
            let timer = ConsumerTimer::Join(self.member_id.clone());
            set_timer(cx, &self.id, timer, self.member.rebalance_timeout_ms, out);
        }
    }

    /// Returns whether other members still hold partitions in this member's target assignment.
    fn waits_on_unreleased_partition(&self) -> bool {
        let target = self.group.targets().get(&self.member_id);
        target.into_iter().flatten().any(|(topic, partitions)| {
            let owned = self.member.assigned.get(topic);
            partitions.iter().any(|partition| {
                !owned.is_some_and(|owned| owned.contains_key(partition))
                    && self.group.is_held(*topic, *partition)
            })
        })
    }
}

/// Returns whether all classic members support one of the request's protocols.
fn supports_common_protocol(group: &ConsumerGroup, request: &JoinGroupRequest) -> bool {
    let is_common = |name: &str| group.classic_protocols().count(name) == group.classic_count();
    request.protocol_type == embedded::PROTOCOL_TYPE
        && request.protocols.iter().any(|protocol| is_common(&protocol.name))
}

fn updated_member(
    old: &Member,
    request: &JoinGroupRequest,
    subscription: &ConsumerProtocolSubscription,
    rebalance_timeout_ms: i32,
    client: &Client,
) -> Member {
    let mut member = old.clone();
    if let Some(instance_id) = request.group_instance_id.as_deref() {
        member.instance_id = Some(Arc::from(instance_id));
    }
    member.rack_id = subscription.rack_id.as_deref().filter(|rack_id| !rack_id.is_empty()).map(Arc::from);
    if rebalance_timeout_ms != NO_TIMEOUT {
        member.rebalance_timeout_ms = rebalance_timeout_ms;
    }

    let subscribed = embedded::topic_names(subscription);
    if subscribed != *member.subscribed {
        member.subscribed = Arc::new(subscribed);
    }

    member.regex = Some(Arc::default());
    member.set_client(client);
    member.classic = Some(Arc::new(ClassicMember {
        session_timeout_ms: request.session_timeout_ms,
        protocols: request
            .protocols
            .iter()
            .map(|protocol| (Arc::from(&*protocol.name), Box::from(&*protocol.metadata)))
            .collect(),
    }));
    member
}

impl RequestContext<'_, '_> {
    /// Returns the state that a joining member starts from, and whether the member is new. `owner` is the static
    /// member that has the request's instance ID, which a request without a member ID replaces.
    fn joining_classic_member(
        &mut self,
        group: &ConsumerGroup,
        request: &JoinGroupRequest,
        member_id: &Arc<str>,
        owner: Option<(&Arc<str>, &Member)>,
    ) -> Result<(Member, bool), Rejection> {
        let is_unknown = request.member_id.is_empty();
        match (request.group_instance_id.as_deref(), owner) {
            (Some(instance_id), None) if !is_unknown => Err(Rejection::unknown_instance(instance_id)),
            (Some(instance_id), Some((owner_id, _))) if !is_unknown && owner_id != member_id => {
                Err(Rejection::fenced_instance(member_id, instance_id, owner_id))
            }
            (Some(_), Some((owner_id, owner))) if is_unknown => {
                Ok((self.replace(group, owner_id, owner, member_id), false))
            }
            _ => {
                let existing = group.member(member_id);
                Ok((existing.cloned().unwrap_or_default(), existing.is_none()))
            }
        }
    }
}
