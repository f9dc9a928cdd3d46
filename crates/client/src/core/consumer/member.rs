//! Group membership, which decides the partitions that a consumer owns.
//!
//! The partitions come from the classic group protocol, the KIP-848 protocol or the streams protocol. A consumer without a
//! group owns all partitions of its topics.
//!
//! A protocol only sets `target`. The task that polls then emits the events that make `owned` equal to the
//! target, and clears the target.
//!
//! **Invariant:** The member never reports a partition to the group as released while it is still in `owned`.

mod classic;
mod consumer;
mod custom;
pub(crate) mod streams;
mod waiting;

use std::collections::BTreeSet;
use std::sync::Arc;

use klamm_protocol::error_code::ErrorCode as Code;
use klamm_protocol::messages::{
    consumer_group_heartbeat, heartbeat, join_group, leave_group, streams_group_heartbeat, sync_group,
};
use klamm_protocol::time::MonoMs;
use klamm_protocol::wire::WireStr;
use klamm_util::ordered::CollectOrdered;

use super::settings::ConsumerSettings;
use crate::core::metadata::View;
use crate::core::timing::{Backoff, Timer};
use crate::error::Error;
use crate::partition::{Partitions, topic_partitions};

#[derive(Debug)]
pub(crate) enum Request {
    Join(join_group::JoinGroupRequest),
    Sync(sync_group::SyncGroupRequest),
    Heartbeat(heartbeat::HeartbeatRequest),
    /// A heartbeat that must not queue behind a `JoinGroup` or `SyncGroup` request.
    WaitingHeartbeat(heartbeat::HeartbeatRequest),
    Leave(leave_group::LeaveGroupRequest),
    Consumer(consumer_group_heartbeat::ConsumerGroupHeartbeatRequest),
    Streams(Box<streams_group_heartbeat::StreamsGroupHeartbeatRequest>),
}

pub(crate) enum MemberResponse {
    Join(join_group::JoinGroupResponse),
    Sync(sync_group::SyncGroupResponse),
    /// The error code of a `Heartbeat` or `LeaveGroup` response.
    Code(i16),
    Consumer(consumer_group_heartbeat::ConsumerGroupHeartbeatResponse),
    Streams(streams_group_heartbeat::StreamsGroupHeartbeatResponse),
}

#[derive(Clone, Default)]
pub(crate) struct Subscription {
    pub(crate) topics: BTreeSet<Arc<str>>,
    /// The pattern as the user wrote it, and the compiled form that is anchored to match a whole name.
    pub(crate) pattern: Option<(String, regex::Regex)>,
}

pub(crate) struct Target {
    pub(crate) partitions: Partitions,
    /// False if `partitions` is not a new assignment, but the set that the member keeps while it rejoins.
    pub(crate) is_assignment: bool,
}

pub(crate) struct Member {
    settings: Arc<ConsumerSettings>,
    pub(crate) subscription: Option<Subscription>,
    /// The topics that match the subscription in the latest view.
    topics: BTreeSet<Arc<str>>,
    pub(crate) member_id: WireStr,
    /// The generation, or the member epoch under KIP-848. It is -1 outside the group.
    pub(crate) generation: i32,
    pub(crate) owned: Partitions,
    pub(crate) target: Option<Target>,
    /// The most recent target that was an assignment.
    assigned: Option<Partitions>,
    /// The partitions that were lost without being revoked. The consumer's core takes them from here.
    pub(crate) lost: Partitions,
    pub(crate) error: Option<Error>,
    /// True from a poll until the member leaves the group.
    is_active: bool,
    is_leaving: bool,
    /// The ID and send time of the request in flight. Responses to earlier requests are ignored.
    in_flight: Option<(u64, MonoMs)>,
    /// The state of the heartbeats that are sent while a join waits at the coordinator.
    waiting: waiting::State,
    /// Whether the join may be lost, so that its connection must be closed. The consumer's core resets this.
    pub(crate) must_disconnect: bool,
    request_count: u64,
    /// The send time of the last request that the coordinator accepted as a sign of life.
    last_heartbeat_at: MonoMs,
    /// The group's own session timeout, if the coordinator has one and the application has looked it up.
    pub(crate) group_session_ms: Option<u64>,
    /// How often the member has lost partitions.
    pub(crate) loss_count: u64,
    backoff: Backoff,
    pub(crate) custom: custom::State,
    classic: classic::State,
    consumer: consumer::State,
    pub(crate) streams: streams::State,
    /// In a streams group, how much state of each task the application has.
    pub(crate) task_offsets: streams::TaskOffsets,
}

/// How many times the member tries to leave its group. This is enough to find a coordinator that has moved;
/// after that, the session timeout removes the member.
pub(crate) const LEAVE_ATTEMPTS_MAX: u32 = 3;

impl Member {
    /// Creates a member. Under KIP-848, `generated_id` is its member ID for its whole lifetime (KIP-1082).
    pub(crate) fn new(settings: Arc<ConsumerSettings>, backoff: Backoff, generated_id: String) -> Self {
        Self {
            member_id: if settings.is_classic { WireStr::default() } else { generated_id.into() },
            settings,
            backoff,
            subscription: None,
            topics: BTreeSet::new(),
            generation: -1,
            owned: Partitions::new(),
            target: None,
            assigned: None,
            lost: Partitions::new(),
            error: None,
            is_active: false,
            is_leaving: false,
            in_flight: None,
            waiting: waiting::State::Idle,
            must_disconnect: false,
            request_count: 0,
            last_heartbeat_at: MonoMs(0),
            group_session_ms: None,
            loss_count: 0,
            custom: custom::State::default(),
            classic: classic::State::default(),
            consumer: consumer::State::default(),
            streams: streams::State::default(),
            task_offsets: streams::TaskOffsets::default(),
        }
    }

    /// Activates the member if it can be activated, and returns whether its state changed.
    pub(crate) fn activate(&mut self) -> bool {
        self.can_activate() && !std::mem::replace(&mut self.is_active, true)
    }

    pub(crate) fn can_activate(&self) -> bool {
        self.subscription.is_some() && !self.is_leaving && !self.is_active
    }

    pub(crate) fn is_in_group(&self) -> bool {
        self.settings.group_id.is_some() && (self.is_active || self.is_leaving)
    }

    pub(crate) fn leave(&mut self) {
        if std::mem::take(&mut self.is_active) {
            // A static member of a classic group does not send `LeaveGroup`, so that it keeps its membership.
            let keeps_membership = self.settings.is_classic
                && self.settings.instance_id.is_some()
                && !self.settings.static_member_leaves;
            // The coordinator knows a static member by its instance ID before it has responded to the first join.
            let is_known = !self.member_id.is_empty()
                || self.settings.instance_id.is_some() && self.classic.is_joining();
            let skips_leave_request = !is_known || keeps_membership;
            self.is_leaving = self.settings.group_id.is_some() && !skips_leave_request;
            if self.is_leaving {
                tracing::info!(group = %self.group_id(), "leaving the group");
            }
            self.backoff.reset();
            self.lose_membership();
        }
    }

    /// Returns the request that leaves the group, ignoring any backoff and any request in flight. Returns
    /// `None` if no request is needed.
    pub(crate) fn leave_request(&mut self, now: MonoMs, view: &View) -> Option<Request> {
        self.leave();
        self.in_flight = None;
        self.backoff.reset();
        self.poll(&mut Timer::at(now), view).map(|(_, request)| request)
    }

    pub(crate) fn lose_membership(&mut self) {
        self.loss_count += u64::from(!self.owned.is_empty());
        self.lost.append(&mut self.owned);
        self.generation = -1;
        self.target = None;
        self.assigned = None;
        self.in_flight = None;
        self.custom = Default::default();
        self.classic = Default::default();
        self.consumer = Default::default();
        self.streams = Default::default();
    }

    /// Returns the member ID and generation to use in a commit, or `None` while they are about to change.
    pub(crate) fn commit_identity(&self) -> Option<(WireStr, i32)> {
        match self.subscription {
            None => Some((WireStr::default(), -1)),
            Some(_) => (self.generation >= 0 && !self.classic.is_joining())
                .then(|| (self.member_id.clone(), self.generation)),
        }
    }

    /// Returns the topics whose metadata the member needs. A group leader needs the topics of all members.
    pub(crate) fn watched_topics(&self) -> impl Iterator<Item = &Arc<str>> {
        self.subscription
            .iter()
            .flat_map(|subscription| &subscription.topics)
            .chain(self.classic.group_topics.keys())
    }

    /// Resolves the subscription against `view`. Call this when the view or the subscription changes.
    pub(crate) fn handle_view(&mut self, view: &View) {
        let Some(Subscription { topics, pattern }) = &self.subscription else { return };
        let visible =
            view.topics.iter().filter(|(_, topic)| !(topic.is_internal && self.settings.excludes_internal));
        let matching = visible
            .map(|(name, _)| name)
            .filter(|name| pattern.as_ref().is_some_and(|(_, regex)| regex.is_match(name)));
        self.topics = topics.iter().chain(matching).cloned().collect_ordered();

        match self.settings.group_id {
            None if self.knows_topics(view) => {
                let partitions = self
                    .topics
                    .iter()
                    .flat_map(|topic| topic_partitions(topic, 0..view.partition_count(topic)));
                // Keep the owned partitions: a lagging broker may not know a topic yet, and that must not
                // discard its positions.
                self.set_assignment(
                    partitions
                        .chain(
                            self.owned
                                .iter()
                                .filter(|topic_partition| self.topics.contains(&topic_partition.topic))
                                .cloned(),
                        )
                        .collect_ordered(),
                );
            }
            Some(_) if self.settings.streams_identity.is_some() => self.resolve_tasks(view),
            Some(_) if !self.settings.is_classic => self.resolve_assignment(view),
            _ => {}
        }
    }

    fn knows_topics(&self, view: &View) -> bool {
        let has_pattern =
            self.subscription.as_ref().is_some_and(|subscription| subscription.pattern.is_some());
        (view.has_all_topics || !has_pattern) && self.watched_topics().all(|topic| view.has_result_for(topic))
    }

    pub(crate) fn lacks_metadata(&self, view: &View) -> bool {
        self.consumer.has_unknown_ids || self.watched_topics().any(|topic| !view.topics.contains_key(topic))
    }

    fn set_assignment(&mut self, partitions: Partitions) {
        if self.assigned.as_ref() != Some(&partitions) {
            self.assigned = Some(partitions.clone());
            self.target = Some(Target { partitions, is_assignment: true });
        }
    }

    /// Gives up the membership if the session has timed out, because the coordinator may have reassigned the
    /// partitions.
    pub(crate) fn expire(&mut self, timer: &mut Timer) {
        self.expire_wait(timer);

        let session_ms = self.settings.session_timeout_ms.max(3 * self.consumer.interval_ms);
        let session_ms = session_ms.min(self.group_session_ms.unwrap_or(u64::MAX));

        if self.generation >= 0 && timer.is_due(self.last_heartbeat_at.plus_ms(session_ms)) {
            tracing::warn!(
                "group {}: no heartbeat succeeded for {session_ms} ms, so this consumer has lost its \
                 partitions",
                self.group_id()
            );
            self.must_disconnect |= self.waits_at_coordinator();
            self.lose_membership();
        }
    }

    pub(crate) fn poll(&mut self, timer: &mut Timer, view: &View) -> Option<(u64, Request)> {
        self.expire(timer);
        if self.waits_at_coordinator() {
            return self.poll_waiting(timer);
        }
        if !self.is_in_group() || self.in_flight.is_some() || !timer.is_due(self.backoff.until) {
            return None;
        }
        let request = if self.settings.is_classic {
            self.poll_classic(timer, view)?
        } else if self.settings.streams_identity.is_some() {
            self.poll_streams(timer)?
        } else {
            self.poll_consumer(timer)?
        };
        self.request_count += 1;
        self.in_flight = Some((self.request_count, timer.now));
        self.waiting = waiting::State::Idle;
        if self.waits_at_coordinator() {
            // The next poll sets the timers for the wait.
            timer.wake_at(timer.now);
        }
        Some((self.request_count, request))
    }

    pub(crate) fn handle_response(
        &mut self,
        now: MonoMs,
        request_id: u64,
        response: Result<MemberResponse, Error>,
        view: &View,
    ) {
        self.handle_waiting_heartbeat(request_id, &response);
        let Some((_, sent_at)) = self.in_flight.take_if(|(id, _)| *id == request_id) else { return };
        let outcome = response.and_then(|response| match response {
            MemberResponse::Code(code) if self.is_leaving => self.check(code, None),
            MemberResponse::Consumer(response) if self.is_leaving => self.check(response.error_code, None),
            MemberResponse::Streams(response) if self.is_leaving => self.check(response.error_code, None),
            MemberResponse::Streams(response) => self.handle_streams_heartbeat(response, view),
            MemberResponse::Join(response) => self.handle_joined(now, response),
            MemberResponse::Sync(response) => self.handle_synced(response),
            MemberResponse::Code(code) => self.handle_heartbeat(code),
            MemberResponse::Consumer(response) => self.handle_consumer_heartbeat(response, view),
        });

        if self.is_leaving {
            self.is_leaving = outcome.is_err_and(|error| error.is_retriable())
                && self.backoff.failures() + 1 < LEAVE_ATTEMPTS_MAX;
            self.backoff.fail(now);
            if !self.is_leaving && self.settings.is_classic {
                self.member_id = WireStr::default();
            }
            return;
        }

        let Err(error) = outcome else {
            self.last_heartbeat_at = self.last_heartbeat_at.max(sent_at);
            self.backoff.reset();
            return;
        };

        tracing::info!(group = %self.group_id(), %error, "a membership request failed and will be retried");
        self.backoff.fail(now);
        self.consumer.sent = None;
        self.streams.sent = None;
        if !self.handle_membership_error(&error) && !error.is_retriable() {
            self.error = Some(error);
        }
    }

    /// Updates the membership after an error from the coordinator, including the error of a commit. Returns
    /// false if the error does not concern the membership.
    pub(crate) fn handle_membership_error(&mut self, error: &Error) -> bool {
        match error.wire_code() {
            Code::RebalanceInProgress => self.classic.must_rejoin = true,
            Code::UnknownMemberId if self.settings.is_classic => {
                self.member_id = WireStr::default();
                self.lose_membership();
            }
            Code::UnknownMemberId | Code::IllegalGeneration | Code::FencedMemberEpoch => {
                self.lose_membership()
            }
            Code::GroupIdNotFound if self.generation > 0 => self.lose_membership(),
            Code::FencedInstanceId | Code::UnreleasedInstanceId => {
                self.is_active = false;
                self.error = Some(Error::Failed(Box::new(error.clone())));
                self.lose_membership();
            }
            _ => return false,
        }
        true
    }

    fn group_id(&self) -> WireStr {
        self.settings.group_id.clone().unwrap_or_default()
    }

    fn check(&self, code: i16, message: Option<&str>) -> Result<(), Error> {
        Error::check(code, format_args!("group {}", self.group_id()), message)
    }
}
