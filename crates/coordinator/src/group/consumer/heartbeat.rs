//! ConsumerGroupHeartbeat, versions 0-1, with which a member joins, changes its subscription, converges on
//! its target assignment and leaves.
//!
//! In version 1, the member generates its own ID (KIP-1082) and can subscribe with a regular expression
//! (KIP-848).
//!
//! Invariant: a heartbeat that changes nothing writes no records.

use std::sync::Arc;

use klamm_cluster::image::MetadataImage;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::TopicId;
use klamm_protocol::messages::consumer_group_heartbeat::{
    Assignment as WireAssignment, ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
    RequestTopicPartitions, ResponseTopicPartitions,
};
use klamm_protocol::wire::WireStr;
use klamm_util::ordered::{CollectOrdered, singleton};

use super::super::{Client, Group, GroupCoordinator, GroupCtx, GroupOutcome, GroupTimer};
use super::configs::ConsumerGroupConfig;
use super::group::{ConsumerGroup, Session, SoftState};
use super::member::{LEAVE_EPOCH, Member, MemberState, Partitions, STATIC_LEAVE_EPOCH};
use super::reconcile::ReconciliationStep;
use super::request::{NO_TIMEOUT, check_epoch, updated_member, validate};
use super::target::{MemberUpdate, Target, TargetComputation, assignor_with};
use super::topics::TopicCache;
use super::{ConsumerTimer, Rejection, new_member_id, records, set_timer};

impl GroupCoordinator {
    pub(in super::super) fn consumer_group_heartbeat(
        &mut self,
        cx: &GroupCtx<'_>,
        request: &ConsumerGroupHeartbeatRequest,
        version: i16,
        client: &Client,
        out: &mut GroupOutcome,
    ) -> ConsumerGroupHeartbeatResponse {
        let records_len = out.records.len();
        let timers_len = out.timers.len();

        let result = validate(cx, request, version).and_then(|()| match request.member_epoch {
            LEAVE_EPOCH | STATIC_LEAVE_EPOCH => self.leave(cx, request, out),
            _ => match self.try_steady_heartbeat(cx, request, client) {
                Some(response) => {
                    // Debug builds check that the shortcut agrees with the full handler.
                    debug_assert_eq!(
                        self.handle_consumer_heartbeat(cx, request, client, out).ok().as_ref(),
                        Some(&response)
                    );
                    debug_assert_eq!((out.records.len(), out.timers.len()), (records_len, timers_len));
                    Ok(response)
                }
                None => self.handle_consumer_heartbeat(cx, request, client, out),
            },
        });

        result.unwrap_or_else(|rejection| {
            // A rejected request writes no records and sets no timers.
            out.records.truncate(records_len);
            out.timers.truncate(timers_len);
            self.request_metadata_refresh(&request.group_id);
            ConsumerGroupHeartbeatResponse {
                error_code: rejection.error.code(),
                error_message: Some(WireStr::from(rejection.message)),
                ..Default::default()
            }
        })
    }

    fn handle_consumer_heartbeat(
        &mut self,
        cx: &GroupCtx<'_>,
        request: &ConsumerGroupHeartbeatRequest,
        client: &Client,
        out: &mut GroupOutcome,
    ) -> Result<ConsumerGroupHeartbeatResponse, Rejection> {
        let is_joining = request.member_epoch == 0;
        let converted = if is_joining {
            self.create_or_upgrade_consumer_group(cx, &request.group_id, out)?
        } else {
            None
        };

        // A new group only enters the map when its records are applied.
        let mut new_group;
        let id: Arc<str>;
        let group = match (converted, self.groups.get_key_value(&*request.group_id)) {
            (Some(group), entry) => {
                id = entry.map_or_else(|| Arc::from(&*request.group_id), |(id, _)| id.clone());
                new_group = group;
                &mut new_group
            }
            (None, Some((existing_id, Group::Consumer(_)))) => {
                id = existing_id.clone();
                let Some(Group::Consumer(group)) = self.groups.get_mut(&id) else {
                    unreachable!("the group was just looked up")
                };
                group
            }
            (None, Some(_)) => return Err(Rejection::not_a_consumer_group(&request.group_id)),
            (None, None) => {
                let message = format!("Consumer group {} not found.", request.group_id);
                return Err(Rejection::new(ErrorCode::GroupIdNotFound, message));
            }
        };

        let configs = ConsumerGroupConfig::for_group(cx, &id);
        let mut context = RequestContext { cx, id: &id, configs: &configs, topics: &mut self.topics, out };
        context.check_capacity(group, &request.member_id, request.instance_id.as_deref())?;

        let member_id = match group.member_entry(&request.member_id) {
            Some((existing_id, _)) => existing_id.clone(),
            None if request.member_id.is_empty() => new_member_id(cx),
            None => Arc::from(&*request.member_id),
        };
        let (old, is_new) = match request.instance_id.as_deref() {
            None => context.dynamic_member(group, &member_id, is_joining, request)?,
            Some(instance_id) => {
                context.static_member(group, &member_id, instance_id, is_joining, request)?
            }
        };

        let updated = updated_member(&old, request, client);
        let existing = (!is_new).then_some(&old);
        let (epoch, has_changed) =
            context.update_subscription(group, &member_id, &old, existing, &updated)?;
        let update = MemberUpdate { id: &member_id, old: existing, member: &updated };
        let target = context.target(group, update, epoch);
        let owned = request.topic_partitions.as_deref();
        let updated = context.reconcile(group, &member_id, updated, &target, has_changed, owned)?;

        if is_joining {
            // A static member may rejoin with the same member ID, and its timer was cancelled when the
            // previous process was replaced.
            group.soft.sessions.remove(&member_id);
        }
        group.soft.topic_authorizer.clone_from(&client.topic_authorizer);
        group.soft.renew_session(cx, &id, &member_id, configs.session_timeout_ms, out);

        if let Some(Group::Classic(upgraded)) = self.groups.get_mut(&id) {
            upgraded.reject_pending_requests(cx, &id, out);
        }

        let is_full_request = request.rebalance_timeout_ms != NO_TIMEOUT
            && (request.subscribed_topic_names.is_some() || request.subscribed_topic_regex.is_some())
            && request.topic_partitions.is_some();
        let include_assignment = is_joining || is_full_request || old.assigned != updated.assigned;
        Ok(ConsumerGroupHeartbeatResponse {
            member_id: Some(records::wire(&member_id)),
            member_epoch: updated.member_epoch,
            heartbeat_interval_ms: configs.heartbeat_interval_ms,
            assignment: include_assignment.then(|| wire_assignment(&updated.assigned)),
            ..Default::default()
        })
    }

    fn leave(
        &mut self,
        cx: &GroupCtx<'_>,
        request: &ConsumerGroupHeartbeatRequest,
        out: &mut GroupOutcome,
    ) -> Result<ConsumerGroupHeartbeatResponse, Rejection> {
        let (id, group) = match self.groups.get_key_value(&*request.group_id) {
            Some((id, Group::Consumer(group))) => (id.clone(), group),
            Some(_) => return Err(Rejection::not_a_consumer_group(&request.group_id)),
            None => return Err(Rejection::group_not_found(&request.group_id)),
        };

        let response = ConsumerGroupHeartbeatResponse {
            member_id: Some(records::wire(&request.member_id)),
            member_epoch: request.member_epoch,
            ..Default::default()
        };

        let member_id = match request.instance_id.as_deref() {
            None => {
                let entry = group.member_entry(&request.member_id);
                entry.ok_or_else(|| Rejection::unknown_member(&request.member_id, &id))?.0.clone()
            }
            Some(instance_id) => {
                let entry = group.static_member(instance_id);
                let (member_id, member) = entry.ok_or_else(|| Rejection::unknown_instance(instance_id))?;
                if **member_id != *request.member_id {
                    return Err(Rejection::fenced_instance(&request.member_id, instance_id, member_id));
                }
                if request.member_epoch == STATIC_LEAVE_EPOCH {
                    out.write(records::current_assignment(&id, member_id, &after_static_leave(member)));
                    return Ok(response);
                }
                member_id.clone()
            }
        };

        self.fence_members(cx, &id, &singleton(member_id), out);
        Ok(response)
    }
}

/// The context for handling one request from a member, apart from the group itself.
pub(super) struct RequestContext<'a, 'c> {
    pub cx: &'a GroupCtx<'c>,
    pub id: &'a Arc<str>,
    pub configs: &'a ConsumerGroupConfig,
    pub topics: &'a mut TopicCache,
    pub out: &'a mut GroupOutcome,
}

impl RequestContext<'_, '_> {
    /// Fails if the group is full. Existing members, including a static member that rejoins, need no
    /// additional capacity.
    pub fn check_capacity(
        &self,
        group: &ConsumerGroup,
        member_id: &str,
        instance_id: Option<&str>,
    ) -> Result<(), Rejection> {
        let max = self.cx.settings.consumer.max_size;
        let is_member = group.member(member_id).is_some()
            || instance_id.is_some_and(|instance_id| group.static_member(instance_id).is_some());
        if group.members().len() < max || is_member {
            return Ok(());
        }
        Err(Rejection::full("consumer", max))
    }

    /// Returns the member and whether it is new.
    fn dynamic_member(
        &self,
        group: &ConsumerGroup,
        member_id: &Arc<str>,
        is_joining: bool,
        request: &ConsumerGroupHeartbeatRequest,
    ) -> Result<(Member, bool), Rejection> {
        match group.member(member_id) {
            Some(member) => {
                check_epoch(member, request)?;
                Ok((member.clone(), false))
            }
            None if is_joining => Ok((Member::default(), true)),
            None => Err(Rejection::unknown_member(member_id, self.id)),
        }
    }

    fn static_member(
        &mut self,
        group: &ConsumerGroup,
        member_id: &Arc<str>,
        instance_id: &str,
        is_joining: bool,
        request: &ConsumerGroupHeartbeatRequest,
    ) -> Result<(Member, bool), Rejection> {
        let owner = group.static_member(instance_id);
        if !is_joining {
            let (owner_id, owner) = owner.ok_or_else(|| Rejection::unknown_instance(instance_id))?;
            if owner_id != member_id {
                return Err(Rejection::fenced_instance(member_id, instance_id, owner_id));
            }
            check_epoch(owner, request)?;
            return Ok((owner.clone(), false));
        }

        if group.member(member_id).is_some_and(|member| member.instance_id.as_deref() != Some(instance_id)) {
            return Err(Rejection::changed_instance(member_id, instance_id));
        }
        match owner {
            None => Ok((Member::default(), true)),
            Some((owner_id, owner)) if owner.is_classic() || owner.member_epoch == STATIC_LEAVE_EPOCH => {
                Ok((self.replace(group, owner_id, owner, member_id), false))
            }
            // The member was fenced, or has lost the response to its join.
            Some((owner_id, owner)) if owner_id == member_id => Ok((owner.clone(), false)),
            Some((owner_id, _)) => Err(Rejection::unreleased_instance(member_id, instance_id, owner_id)),
        }
    }

    /// Transfers a static member's state to a new member ID.
    pub fn replace(
        &mut self,
        group: &ConsumerGroup,
        old_id: &Arc<str>,
        old: &Member,
        new_id: &Arc<str>,
    ) -> Member {
        let new = Member { member_epoch: 0, previous_member_epoch: 0, ..old.clone() };
        let target = group.targets().get(old_id).cloned().unwrap_or_default();
        self.out.records.extend(records::member_tombstones(self.id, old_id));
        self.out.write(records::subscription(self.id, new_id, &new));
        self.out.write(records::target(self.id, new_id, &target));
        self.out.write(records::current_assignment(self.id, new_id, &new));
        self.cancel_timers(old_id);
        new
    }

    /// Writes all changes to a member other than its assignment. Returns the resulting group epoch and
    /// whether the member's subscription changed.
    ///
    /// `existing` is the member as the group's indexes currently count it, if they do.
    pub fn update_subscription(
        &mut self,
        group: &mut ConsumerGroup,
        id: &Arc<str>,
        old: &Member,
        existing: Option<&Member>,
        updated: &Member,
    ) -> Result<(i32, bool), Rejection> {
        if updated != old || existing.is_none() {
            self.out.write(records::subscription(self.id, id, updated));
        }
        let has_topics_changed = updated.subscribed != old.subscribed;
        let regex = self.update_regex(group, old, updated)?;
        // An unresolved regular expression bumps the epoch later, when it is resolved. A classic member has
        // no regular expression.
        let must_bump = has_topics_changed
            || regex.is_resolved
            || (regex.is_updated && updated.is_classic())
            || self.changes_preferred_assignor(group, existing, updated);
        let epoch = self.update_metadata(group, existing, updated, must_bump);
        Ok((epoch, has_topics_changed || regex.is_updated))
    }

    /// Returns whether the update changes the assignor that most members prefer.
    fn changes_preferred_assignor(
        &self,
        group: &ConsumerGroup,
        existing: Option<&Member>,
        updated: &Member,
    ) -> bool {
        let Some(existing) = existing.filter(|existing| existing.assignor != updated.assignor) else {
            return false;
        };
        let configured = &self.cx.settings.consumer.assignors;
        assignor_with(configured, group, Some(existing), existing)
            != assignor_with(configured, group, Some(existing), updated)
    }

    /// Returns the member's target assignment, first recomputing it for all members if that is due.
    pub fn target(&mut self, group: &ConsumerGroup, update: MemberUpdate<'_>, epoch: i32) -> Target {
        let computation = TargetComputation {
            cx: self.cx,
            group_id: self.id,
            group_epoch: epoch,
            interval_ms: self.configs.assignment_interval_ms,
        };
        computation.member_target(group, update, &mut self.out.records)
    }

    /// Compares the hash of the subscribed topics' metadata with the group's, and bumps the group epoch if
    /// necessary. Returns the group epoch.
    pub fn update_metadata(
        &mut self,
        group: &mut ConsumerGroup,
        existing: Option<&Member>,
        updated: &Member,
        must_bump: bool,
    ) -> i32 {
        if !must_bump && group.soft.checked_topics == Some(self.topics.version()) {
            return group.epoch;
        }

        let hash = if existing.is_some_and(|existing| {
            existing.subscribed == updated.subscribed && existing.regex == updated.regex
        }) {
            self.topics.hash(self.cx.image, group.topic_names().keys())
        } else {
            let names = group.topic_names_with(existing, Some(updated));
            self.topics.hash(self.cx.image, names.keys())
        };
        let mut epoch = group.epoch;
        if must_bump || hash != group.metadata_hash {
            epoch += 1;
            self.out.write(records::epoch(self.id, epoch, hash));
        }
        group.soft.checked_topics = Some(self.topics.version());
        if group.has_partition_metadata {
            self.out.write(records::partition_metadata_tombstone(self.id));
        }
        epoch
    }

    /// Moves the member one step towards its target assignment.
    pub fn reconcile(
        &mut self,
        group: &ConsumerGroup,
        id: &Arc<str>,
        member: Member,
        target: &Target,
        has_subscription_changed: bool,
        owned: Option<&[RequestTopicPartitions]>,
    ) -> Result<Member, Rejection> {
        if !has_subscription_changed && member.is_reconciled_to(target.epoch) {
            return Ok(member);
        }

        let is_subscribed = |topic: TopicId| is_subscribed(self.cx.image, group, &member, topic);
        let step = ReconciliationStep {
            target_epoch: target.epoch,
            target: &target.assignment,
            has_subscription_changed,
            owned,
            is_subscribed: &is_subscribed,
            is_held: &|topic, partition| group.is_held(topic, partition),
        };
        let updated = step.apply(&member)?;

        if updated != member {
            self.out.write(records::current_assignment(self.id, id, &updated));
            if !updated.is_classic() {
                let timer = ConsumerTimer::Rebalance(id.clone());
                if updated.state == MemberState::UnrevokedPartitions {
                    set_timer(self.cx, self.id, timer, updated.rebalance_timeout_ms, self.out);
                } else if member.state == MemberState::UnrevokedPartitions {
                    self.out.cancel_timer(GroupTimer::Consumer(self.id.clone(), timer));
                }
            }
        }
        Ok(updated)
    }

    pub fn cancel_timers(&mut self, member_id: &Arc<str>) {
        cancel_timers(self.id, member_id, self.out);
    }
}

impl SoftState {
    /// Extends the member's session by `timeout_ms` from now. The timer is only set again if it would
    /// otherwise fire too late.
    pub fn renew_session(
        &mut self,
        cx: &GroupCtx<'_>,
        group_id: &Arc<str>,
        member_id: &Arc<str>,
        timeout_ms: u64,
        out: &mut GroupOutcome,
    ) {
        let deadline = cx.mono.plus_ms(timeout_ms);
        if self.sessions.get_mut(member_id).is_some_and(|session| session.try_extend(deadline)) {
            return;
        }
        self.sessions.insert(member_id.clone(), Session { deadline, timer_at: deadline });
        let timer = ConsumerTimer::Session(member_id.clone());
        out.set_timer(GroupTimer::Consumer(group_id.clone(), timer), deadline);
    }
}

/// Cancels all timers of a member.
pub(super) fn cancel_timers(group_id: &Arc<str>, member_id: &Arc<str>, out: &mut GroupOutcome) {
    for timer in [ConsumerTimer::Session, ConsumerTimer::Rebalance, ConsumerTimer::Join, ConsumerTimer::Sync]
    {
        out.cancel_timer(GroupTimer::Consumer(group_id.clone(), timer(member_id.clone())));
    }
}

/// Returns the state of a static member that has left. It keeps its partitions for the next process with its
/// instance ID.
fn after_static_leave(member: &Member) -> Member {
    let with_zero_epochs = |partitions: &std::collections::BTreeMap<i32, i32>| {
        partitions.keys().map(|partition| (*partition, 0)).collect_ordered()
    };
    Member {
        member_epoch: STATIC_LEAVE_EPOCH,
        pending_revocation: Arc::default(),
        assigned: Arc::new(
            member
                .assigned
                .iter()
                .map(|(topic, partitions)| (*topic, with_zero_epochs(partitions)))
                .collect_ordered(),
        ),
        ..member.clone()
    }
}

/// Returns whether the member subscribes to the topic by name or through a regular expression that matched
/// it.
fn is_subscribed(image: &MetadataImage, group: &ConsumerGroup, member: &Member, topic: TopicId) -> bool {
    let Some(topic) = image.topic(topic) else { return false };
    let resolved_regex = || member.regex().and_then(|regex| group.resolved().get(regex));
    member.subscribed.contains(&topic.name)
        || resolved_regex().is_some_and(|resolved| resolved.topics.contains(&topic.name))
}

fn wire_assignment(assigned: &Partitions) -> WireAssignment {
    let topic_partitions = assigned
        .iter()
        .map(|(topic, partitions)| ResponseTopicPartitions {
            topic_id: topic.0,
            partitions: partitions.keys().copied().collect(),
        })
        .collect();
    WireAssignment { topic_partitions }
}
