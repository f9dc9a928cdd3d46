//! Consumer groups (KIP-848), in which the coordinator computes the assignment.
//!
//! Members send heartbeats. A member that joins or changes its subscription bumps the *group epoch*. The
//! coordinator computes a *target assignment* for that epoch ([`target`]), and each member converges on its
//! part of the target through its own heartbeats ([`reconcile`]). The group can also contain members that use
//! the classic protocol ([`classic_member`]), and a classic group can be upgraded to a consumer group and
//! downgraded again ([`migration`]).
//!
//! This module deliberately does not evaluate ACLs. A regular expression matches all topics, unless the
//! request carries a topic authorizer that restricts it.
//!
//! See [`group`], [`reconcile`] and [`target`] for the invariants.

mod classic_member;
mod configs;
mod describe;
mod embedded;
mod fence;
mod group;
mod heartbeat;
mod member;
mod migration;
mod reconcile;
mod records;
mod regex;
mod replay;
mod request;
mod steady;
mod target;
mod topics;

use std::sync::Arc;

use klamm_cluster::image::MetadataDelta;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{TopicId, Uuid};

pub use self::group::ConsumerGroup;
pub(super) use self::records::affected_member_id;
pub(super) use self::topics::TopicCache;

use super::offsets::{Committer, EPOCH_COMMIT_VERSION_MIN, Expiration};
use super::rejection::Rejection;
use super::{Group, GroupCoordinator, GroupCtx, GroupOutcome, GroupTimer};
use member::{Member, MemberState};

/// A timer of a consumer group.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConsumerTimer {
    /// The deadline for the member's next heartbeat.
    Session(Arc<str>),
    /// The deadline for the member to revoke its partitions.
    Rebalance(Arc<str>),
    /// The deadline for a classic member to rejoin.
    Join(Arc<str>),
    /// The deadline for a classic member to fetch its assignment.
    Sync(Arc<str>),
    /// Triggers the resolution of regular expressions.
    Regex,
    /// Starts the classic group that this group was downgraded to, in the same way as after a load.
    Downgraded,
}

impl ConsumerGroup {
    pub(super) fn state_name(&self) -> &'static str {
        if self.is_empty() {
            "Empty"
        } else if self.epoch > self.assignment_epoch {
            "Assigning"
        } else if self.members().values().all(|member| member.is_reconciled_to(self.assignment_epoch)) {
            "Stable"
        } else {
            "Reconciling"
        }
    }

    /// Sets the timers of all members, giving each a full session timeout.
    pub(super) fn loaded(&mut self, cx: &GroupCtx<'_>, id: &Arc<str>, out: &mut GroupOutcome) {
        let members: Vec<Arc<str>> = self.members().keys().cloned().collect();
        for member_id in &members {
            self.restart_timers(cx, id, member_id, out);
        }
    }

    /// Restarts a member's session timer and, if it is revoking partitions, its rebalance timer. Does nothing
    /// if the member does not exist.
    fn restart_timers(
        &mut self,
        cx: &GroupCtx<'_>,
        id: &Arc<str>,
        member_id: &Arc<str>,
        out: &mut GroupOutcome,
    ) {
        let Some(member) = self.member(member_id) else { return };
        let is_revoking = member.state == MemberState::UnrevokedPartitions && !member.is_classic();
        let rebalance_timeout_ms = is_revoking.then_some(member.rebalance_timeout_ms);
        let session_timeout_ms = match &member.classic {
            Some(classic) => u64::try_from(classic.session_timeout_ms).unwrap_or(0),
            None => configs::ConsumerGroupConfig::for_group(cx, id).session_timeout_ms,
        };
        self.soft.renew_session(cx, id, member_id, session_timeout_ms, out);
        if let Some(timeout_ms) = rebalance_timeout_ms {
            set_timer(cx, id, ConsumerTimer::Rebalance(member_id.clone()), timeout_ms, out);
        }
    }

    pub(super) fn validate_delete(&self) -> Result<(), ErrorCode> {
        if self.is_empty() { Ok(()) } else { Err(ErrorCode::NonEmptyGroup) }
    }

    pub(super) fn write_tombstones(&self, id: &str, out: &mut GroupOutcome) {
        out.records.extend(records::group_tombstones(id, self, None));
    }

    /// Checks whether `committer` may commit offsets for these partitions.
    pub(super) fn validate_commit(
        &self,
        committer: &Committer<'_>,
        mut partitions: impl Iterator<Item = (TopicId, i32)>,
    ) -> Result<(), ErrorCode> {
        if committer.needs_no_member(self.is_empty()) {
            return Ok(());
        }
        let member = self.member(committer.member_id).ok_or(ErrorCode::UnknownMemberId)?;
        if !committer.is_transactional && !member.is_classic() && committer.version < EPOCH_COMMIT_VERSION_MIN
        {
            return Err(ErrorCode::UnsupportedVersion);
        }
        if committer.generation == member.member_epoch {
            return Ok(());
        }
        // A commit that was in flight when the epoch was bumped is valid for the partitions that the member
        // kept (KIP-1251).
        let has_older_epoch = committer.generation < member.member_epoch;
        let still_owns = |(topic, partition)| {
            member.assignment_epoch(topic, partition).is_some_and(|epoch| committer.generation >= epoch)
        };
        if has_older_epoch && partitions.all(still_owns) { Ok(()) } else { Err(stale_epoch_error(member)) }
    }

    /// Checks whether a member may fetch offsets. A request that names no member is always allowed.
    pub(super) fn validate_fetch(&self, member_id: Option<&str>, epoch: i32) -> Result<(), ErrorCode> {
        if member_id.is_none() && epoch < 0 {
            return Ok(());
        }
        let member = member_id.and_then(|id| self.member(id)).ok_or(ErrorCode::UnknownMemberId)?;
        if member.member_epoch == epoch { Ok(()) } else { Err(stale_epoch_error(member)) }
    }

    /// Returns the expiration rule for offsets of unsubscribed topics. It is never `None` for this group
    /// type.
    #[expect(clippy::unnecessary_wraps, reason = "matches the signature used by the other group types")]
    pub(super) fn expiration(&self) -> Option<Expiration> {
        Some(match self.is_empty() {
            true => Expiration::SinceEmpty(self.assignment_timestamp),
            false => Expiration::SinceCommit,
        })
    }

    /// Returns whether a member subscribes to `topic`. Offsets of such topics do not expire and cannot be
    /// deleted.
    pub(super) fn is_subscribed_to(&self, topic: &str) -> bool {
        self.topic_names().count(topic) > 0
    }

    /// Returns whether the group has no members.
    pub(super) fn is_empty(&self) -> bool {
        self.members().is_empty()
    }
}

/// Returns the error for a member that sent the wrong epoch.
fn stale_epoch_error(member: &Member) -> ErrorCode {
    if member.is_classic() { ErrorCode::IllegalGeneration } else { ErrorCode::StaleMemberEpoch }
}

fn set_timer(
    cx: &GroupCtx<'_>,
    group_id: &Arc<str>,
    timer: ConsumerTimer,
    timeout_ms: i32,
    out: &mut GroupOutcome,
) {
    let at = cx.mono.plus_ms(u64::try_from(timeout_ms).unwrap_or(0));
    out.set_timer(GroupTimer::Consumer(group_id.clone(), timer), at);
}

/// Generates a member ID in Kafka's format. Like Kafka, it retries if the ID is reserved or starts with a
/// dash.
fn new_member_id(cx: &GroupCtx<'_>) -> Arc<str> {
    loop {
        let id = Uuid::from_random((cx.random)());
        let text = id.to_string();
        if !id.is_reserved() && !text.starts_with('-') {
            return text.into();
        }
    }
}

impl GroupCoordinator {
    /// Handles the rejection of records for the group and for `members`.
    ///
    /// The timers of those members are restarted as after a load, because it is unknown which of them are
    /// still set. Other members get no extra time.
    pub(super) fn on_consumer_append_rejected<'a>(
        &mut self,
        cx: &GroupCtx<'_>,
        id: &str,
        members: impl IntoIterator<Item = &'a str>,
        out: &mut GroupOutcome,
    ) {
        let Some((id, _)) = self.groups.get_key_value(id) else { return };
        let id = id.clone();
        if let Some(Group::Consumer(group)) = self.groups.get_mut(&id) {
            group.soft.checked_topics = None;
            for member_id in members {
                let member_id = member_id.into();
                heartbeat::cancel_timers(&id, &member_id, out);
                group.soft.sessions.remove(&member_id);
                group.soft.joining.remove(&member_id);
                group.restart_timers(cx, &id, &member_id, out);
            }
        }
    }

    /// Forces the group's topic metadata to be compared again, because the result of the last comparison was
    /// not written.
    fn request_metadata_refresh(&mut self, id: &str) {
        if let Some(Group::Consumer(group)) = self.groups.get_mut(id) {
            group.soft.checked_topics = None;
        }
    }

    /// Handles topics that were created, deleted or given more partitions.
    pub(super) fn update_topics(
        &mut self,
        cx: &GroupCtx<'_>,
        delta: &MetadataDelta,
        _out: &mut GroupOutcome,
    ) {
        self.topics.update(cx.image, delta);
    }
}
