//! Share group membership, which determines the partitions that the consumer fetches from. Partitions are
//! shared between members, so an assignment takes effect immediately and nothing is revoked.

use std::collections::BTreeSet;
use std::sync::Arc;

use klamm_protocol::error_code::ErrorCode as Code;
use klamm_protocol::messages::share_group_heartbeat::{
    ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse, TopicPartitions,
};
use klamm_protocol::time::MonoMs;
use klamm_protocol::wire::WireStr;

use crate::core::consumer::member::LEAVE_TRIES;
use crate::core::timing::{Backoff, Timer};
use crate::error::Error;
use crate::partition::text;

const JOINING: i32 = 0;
const LEAVING: i32 = -1;

pub(super) struct Member {
    group_id: WireStr,
    pub(super) id: WireStr,
    pub(super) topics: BTreeSet<Arc<str>>,
    pub(super) assignment: Vec<TopicPartitions>,
    /// The member epoch, or `None` if the consumer is not in the group.
    epoch: Option<i32>,
    /// Whether the coordinator knows the subscription and its latest response has arrived.
    is_in_step: bool,
    /// The member epoch of the heartbeat that is in flight.
    asked: Option<i32>,
    beats_at: MonoMs,
    backoff: Backoff,
}

impl Member {
    pub(super) fn new(group_id: WireStr, id: WireStr, backoff: Backoff) -> Self {
        Self {
            group_id,
            id,
            topics: BTreeSet::new(),
            assignment: Vec::new(),
            epoch: None,
            is_in_step: false,
            asked: None,
            beats_at: MonoMs(0),
            backoff,
        }
    }

    pub(super) fn subscribe(&mut self, topics: BTreeSet<Arc<str>>) {
        self.topics = topics;
        self.is_in_step = false;
    }

    pub(super) fn is_in_group(&self) -> bool {
        self.epoch.is_some()
    }

    pub(super) fn is_active(&self) -> bool {
        self.epoch.is_some_and(|epoch| epoch != LEAVING)
    }

    pub(super) fn join(&mut self) {
        if !self.is_active() {
            self.epoch = Some(JOINING);
            self.is_in_step = false;
        }
    }

    pub(super) fn leave(&mut self) {
        if self.is_active() {
            self.epoch = Some(LEAVING);
            self.is_in_step = false;
            self.assignment.clear();
            self.backoff.reset();
        }
    }

    /// Returns the heartbeat that leaves the group, ignoring the backoff and any heartbeat in flight.
    pub(super) fn leave_request(&mut self, now: MonoMs) -> Option<ShareGroupHeartbeatRequest> {
        self.leave();
        self.asked = None;
        self.is_in_step = false;
        self.backoff.reset();
        self.poll(&mut Timer::at(now))
    }

    pub(super) fn poll(&mut self, timer: &mut Timer) -> Option<ShareGroupHeartbeatRequest> {
        let member_epoch = self.epoch.filter(|_| self.asked.is_none())?;
        if !timer.is_due(if self.is_in_step { self.beats_at } else { self.backoff.until }) {
            return None;
        }
        // A heartbeat that lists the topics makes the coordinator send the assignment again, which recovers
        // an assignment whose response was lost.
        let names_topics = !std::mem::replace(&mut self.is_in_step, true) && member_epoch != LEAVING;
        self.asked = Some(member_epoch);
        Some(ShareGroupHeartbeatRequest {
            group_id: self.group_id.clone(),
            member_id: self.id.clone(),
            member_epoch,
            subscribed_topic_names: names_topics.then(|| self.topics.iter().map(text).collect()),
            ..Default::default()
        })
    }

    /// Handles a heartbeat response. Returns the error if a retry will not resolve it.
    pub(super) fn handle_answer(
        &mut self,
        now: MonoMs,
        answer: Result<ShareGroupHeartbeatResponse, Error>,
    ) -> Option<Error> {
        let asked = self.asked.take().filter(|asked| self.epoch == Some(*asked))?;
        let answer = answer.and_then(|it| {
            Error::check(it.error_code, format_args!("group {}", self.group_id), it.error_message.as_deref())
                .map(|()| it)
        });
        match answer {
            Err(error)
                if asked != LEAVING || error.is_retriable() && self.backoff.failures() + 1 < LEAVE_TRIES =>
            {
                tracing::info!(group = %self.group_id, %error, "a heartbeat failed and will be retried");
                self.backoff.fail(now);
                self.is_in_step = false;
                let gone = [Code::UnknownMemberId, Code::FencedMemberEpoch, Code::GroupIdNotFound];
                if asked > JOINING && gone.contains(&error.wire_code()) {
                    self.epoch = Some(JOINING);
                } else if !error.is_retriable() {
                    return Some(error);
                }
            }
            Ok(answer) if asked != LEAVING => {
                self.backoff.reset();
                self.epoch = Some(answer.member_epoch.max(1));
                self.beats_at = now.plus_ms(answer.heartbeat_interval_ms.max(10) as u64);
                if let Some(new) = answer.assignment {
                    let total: usize = new.topic_partitions.iter().map(|topic| topic.partitions.len()).sum();
                    tracing::info!(group = %self.group_id, epoch = answer.member_epoch, total, "partitions assigned");
                    self.assignment = new.topic_partitions;
                }
            }
            _ => self.epoch = None,
        }
        None
    }
}
