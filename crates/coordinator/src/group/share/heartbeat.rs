//! ShareGroupHeartbeat, version 1, with which a member joins, changes its subscription, receives partitions
//! and leaves.
//!
//! In Kafka, a new member waits a full heartbeat interval for its partitions. Here, the first response is
//! delayed while share state is initialized, and a member that must wait for the assignment interval gets a
//! heartbeat interval that ends with it.
//!
//! Invariant: a heartbeat that changes nothing writes no records.

use std::collections::BTreeSet;
use std::sync::Arc;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::TopicId;
use klamm_protocol::messages::share_group_heartbeat::{
    Assignment, ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse, TopicPartitions,
};
use klamm_protocol::ordered::CollectOrdered;

use super::super::record::wire;
use super::super::refusal::Refusal;
use super::super::{Client, GroupCoordinator, GroupCtx, GroupOutcome, GroupReply, GroupTimer};
use super::group::{Member, ShareGroup, each, partitions_of, subscribed_by};
use super::state::Work;
use super::target::{NewTarget, Turn};
use super::{ShareTimer, check_served, existing, find, records, set_timer, timing, watch};
use crate::contract::ReplyKey;

const LEAVE_EPOCH: i32 = -1;
/// The length of a UUID in text form.
const MEMBER_ID_CHARS_MAX: usize = 36;
/// The longest that a first response waits for share state. This is far below any client's request timeout.
const HELD_MS_MAX: i32 = 1_000;

impl GroupCoordinator {
    pub(in crate::group) fn share_group_heartbeat(
        &mut self,
        cx: &GroupCtx<'_>,
        key: ReplyKey,
        request: &ShareGroupHeartbeatRequest,
        client: &Client,
        out: &mut GroupOutcome,
    ) {
        let id = Arc::from(&*request.group_id);
        let member_id = Arc::from(&*request.member_id);
        let answered = check_served(cx).and_then(|()| validate(request)).and_then(|()| {
            if request.member_epoch != LEAVE_EPOCH {
                return self.share_beat(cx, (&id, &member_id), request, client, out);
            }
            self.remove_share_member(cx, &id, &member_id, out)?;
            let member_id = Some(wire(&member_id));
            Ok(ShareGroupHeartbeatResponse { member_id, member_epoch: LEAVE_EPOCH, ..Default::default() })
        });
        match self.share_work.get_mut(&id).filter(|work| work.is_running()) {
            Some(work) if request.member_epoch == 0 && answered.is_ok() => {
                if work.held.is_empty() {
                    set_timer(cx, &id, ShareTimer::Held, HELD_MS_MAX, out);
                }
                work.held.push((key, member_id));
            }
            _ => reply(key, answered, out),
        }
    }

    fn share_beat(
        &mut self,
        cx: &GroupCtx<'_>,
        (id, member_id): (&Arc<str>, &Arc<str>),
        request: &ShareGroupHeartbeatRequest,
        client: &Client,
        out: &mut GroupOutcome,
    ) -> Result<ShareGroupHeartbeatResponse, Refusal> {
        let new_group = ShareGroup::default();
        let group = find(&self.groups, id)?.or((request.member_epoch == 0).then_some(&new_group));
        let group = group.ok_or_else(|| {
            Refusal::new(ErrorCode::GroupIdNotFound, format!("Share group {id} not found."))
        })?;
        let turn = Turn { cx, id, group };
        let old = turn.admit(request)?;
        let mut member = updated(old, request, client);
        if old != Some(&member) {
            out.write(records::subscription(id, member_id, Some(&member)));
        }
        let members = group.others(member_id).chain([(member_id, &member)]);
        let is_resubscribed = old.is_none_or(|old| old.subscribed != member.subscribed);
        let mut epoch = group.epoch;
        let mut checked = Some(self.topics.version());
        if is_resubscribed || group.checked_topics != checked {
            let names = subscribed_by(members.clone());
            let hash = self.topics.hash(cx.image, names.iter().copied());
            let (mut stateless, is_any_unassigned) = turn.survey(&names);
            checked = checked.filter(|_| stateless.is_empty());
            stateless.retain(|(topic, _)| !group.partitions.deleting.contains(topic));
            let initializes = !stateless.is_empty() && !self.share_work.get(id).is_some_and(Work::is_running);
            if is_resubscribed || hash != group.metadata_hash || is_any_unassigned || initializes {
                epoch += 1;
                out.write(records::epoch(id, epoch, hash));
            }
            if initializes {
                let change = turn.initialize(epoch, turn.first_offsets(stateless), out);
                self.share_work.entry(id.clone()).or_default().begin(change, None);
            }
        }
        let timing = timing(cx, id);
        let wait_ms =
            if group.is_empty() { 0 } else { timing.until_assignment_ms(cx, group.assignment_timestamp) };
        let target = (epoch > group.assignment_epoch && wait_ms == 0)
            .then(|| turn.assign(epoch, members, &group.partitions.initialized, out));
        turn.lead(member_id, &mut member, target.as_ref(), out);
        watch(cx, id, member_id, out);

        let mut response = answer(member_id, &member, timing.heartbeat_interval_ms);
        if member.epoch < epoch && member.assigned.is_empty() {
            response.heartbeat_interval_ms = wait_ms.min(timing.heartbeat_interval_ms);
        }
        // A member that sends its previous epoch has missed a response.
        let is_known =
            old.is_some_and(|old| old.epoch == request.member_epoch && old.assigned == member.assigned);
        if is_known && request.subscribed_topic_names.is_none() {
            response.assignment = None;
        }
        self.note_share_topics(id, checked);
        Ok(response)
    }

    /// Removes a member that left or whose session expired. The records that it acquired are released through
    /// its share sessions or when their locks expire.
    pub(super) fn remove_share_member(
        &mut self,
        cx: &GroupCtx<'_>,
        id: &Arc<str>,
        member_id: &Arc<str>,
        out: &mut GroupOutcome,
    ) -> Result<(), Refusal> {
        let group = existing(&self.groups, id)?;
        if !group.members.contains_key(member_id) {
            return Err(Refusal::unknown_member(member_id, id));
        }
        out.records.extend(records::member_tombstones(id, member_id));
        let hash = self.topics.hash(cx.image, subscribed_by(group.others(member_id)).into_iter());
        out.write(records::epoch(id, group.epoch + 1, hash));
        if group.members.len() == 1 {
            out.write(records::target_epoch(id, group.epoch + 1, cx.wall.0));
        }
        out.cancel_timer(GroupTimer::Share(id.clone(), ShareTimer::Session(member_id.clone())));
        Ok(())
    }

    /// Responds to the members that are waiting for their first partitions, with whatever is available.
    pub(super) fn answer_held(
        &mut self,
        cx: &GroupCtx<'_>,
        id: &Arc<str>,
        target: Option<&NewTarget>,
        out: &mut GroupOutcome,
    ) {
        for (key, member_id) in self.take_held(id, out) {
            let answered = existing(&self.groups, id).and_then(|group| {
                let member = group.members.get(&member_id).cloned();
                let mut member = member.ok_or_else(|| Refusal::unknown_member(&member_id, id))?;
                Turn { cx, id, group }.lead(&member_id, &mut member, target, out);
                watch(cx, id, &member_id, out);
                let interval_ms = timing(cx, id).heartbeat_interval_ms;
                let interval_ms =
                    if member.assigned.is_empty() { interval_ms.min(HELD_MS_MAX) } else { interval_ms };
                Ok(answer(&member_id, &member, interval_ms))
            });
            reply(key, answered, out);
        }
    }

    /// Fails the delayed joins so that the members retry, because their records may not have been written.
    pub(super) fn refuse_held(&mut self, id: &Arc<str>, out: &mut GroupOutcome) {
        for (key, _) in self.take_held(id, out) {
            reply(key, Err(Refusal::not_written()), out);
        }
    }

    fn take_held(&mut self, id: &Arc<str>, out: &mut GroupOutcome) -> Vec<(ReplyKey, Arc<str>)> {
        out.cancel_timer(GroupTimer::Share(id.clone(), ShareTimer::Held));
        self.share_work.get_mut(id).map(|work| std::mem::take(&mut work.held)).unwrap_or_default()
    }
}

impl<'a> Turn<'a, '_> {
    /// Validates the sender of the heartbeat and returns its member, or `None` if it is a new member.
    fn admit(self, request: &ShareGroupHeartbeatRequest) -> Result<Option<&'a Member>, Refusal> {
        let received = request.member_epoch;
        let max = self.cx.settings.share.max_size;
        match self.group.members.get(&*request.member_id) {
            Some(member) if [0, member.epoch, member.previous_epoch].contains(&received) => Ok(Some(member)),
            Some(member) => Err(Refusal::fenced_epoch("share", received, member.epoch)),
            None if self.group.members.len() >= max => Err(Refusal::full("share", max)),
            None if received == 0 => Ok(None),
            None => Err(Refusal::unknown_member(&request.member_id, self.id)),
        }
    }

    /// Returns the partitions of these topics that have no share state, and whether an initialized partition
    /// is missing from a target assignment that counts as up to date. Kafka leaves a group in that state
    /// between an initialization and the next heartbeat.
    fn survey(self, names: &BTreeSet<&Arc<str>>) -> (Vec<(TopicId, i32)>, bool) {
        let Self { cx, group, .. } = self;
        let topics = names.iter().filter_map(|name| cx.image.topic_by_name(name));
        let partitions = topics.flat_map(|topic| partitions_of(cx.image, topic.id));
        let (ready, stateless): (Vec<_>, _) =
            partitions.partition(|one| group.partitions.is_initialized(*one));
        let assigned: BTreeSet<_> = group.targets.values().flat_map(each).collect_ordered();
        (stateless, group.assignment_epoch >= group.epoch && !ready.iter().all(|one| assigned.contains(one)))
    }
}

/// Performs the checks that do not depend on the group's state.
fn validate(request: &ShareGroupHeartbeatRequest) -> Result<(), Refusal> {
    let message = if request.member_id.trim().is_empty() {
        "MemberId can't be empty."
    } else if request.member_id.encode_utf16().count() > MEMBER_ID_CHARS_MAX {
        "Invalid member id in the request."
    } else if request.group_id.trim().is_empty() {
        "GroupId can't be empty."
    } else if request.rack_id.as_ref().is_some_and(|rack| rack.trim().is_empty()) {
        "RackId can't be empty."
    } else if request.member_epoch == 0 && request.subscribed_topic_names.as_ref().is_none_or(Vec::is_empty) {
        "SubscribedTopicNames must be set in first request."
    } else if request.member_epoch < LEAVE_EPOCH {
        "MemberEpoch is invalid."
    } else {
        return Ok(());
    };
    Err(Refusal::new(ErrorCode::InvalidRequest, message))
}

/// Returns the member as updated by the request, with its assignment unchanged.
fn updated(old: Option<&Member>, request: &ShareGroupHeartbeatRequest, client: &Client) -> Member {
    let mut member = old.cloned().unwrap_or_default();
    member.rack_id = request.rack_id.as_deref().map(Arc::from).or(member.rack_id);
    member.client_id = Arc::from(&*client.id);
    member.client_host = Arc::from(&*client.host);
    if let Some(names) = &request.subscribed_topic_names {
        member.subscribed = Arc::new(names.iter().map(|name| Arc::from(&**name)).collect_ordered());
    }
    member
}

fn answer(member_id: &str, member: &Member, heartbeat_interval_ms: i32) -> ShareGroupHeartbeatResponse {
    let topics = records::listed(&member.assigned)
        .map(|(topic_id, partitions)| TopicPartitions { topic_id, partitions });
    ShareGroupHeartbeatResponse {
        member_id: Some(wire(member_id)),
        member_epoch: member.epoch,
        heartbeat_interval_ms,
        assignment: Some(Assignment { topic_partitions: topics.collect() }),
        ..Default::default()
    }
}

fn reply(key: ReplyKey, answered: Result<ShareGroupHeartbeatResponse, Refusal>, out: &mut GroupOutcome) {
    let response = answered.unwrap_or_else(|refusal| ShareGroupHeartbeatResponse {
        error_code: refusal.error.code(),
        error_message: Some(refusal.message.into()),
        ..Default::default()
    });
    out.reply(key, GroupReply::ShareGroupHeartbeat(response));
}
