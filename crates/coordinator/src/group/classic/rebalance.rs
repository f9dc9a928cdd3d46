//! The join phase of a classic group's rebalance, from the first JoinGroup to the start of the new
//! generation.
//!
//! In its initial rebalance, a group waits for `group.initial.rebalance.delay.ms`, and repeats that delay as
//! long as new members keep arriving, up to the rebalance timeout. Later rebalances wait for the known
//! members, up to the same timeout. A member that has not rejoined by then is removed, unless it is static: a
//! static member has until its session expires.
//!
//! This module deliberately does not compute assignments. The leader does that; see [`super::sync`].
//!
//! Invariant: a generation starts with at least one member that has been notified of it, and the leader is
//! such a member.

use std::sync::Arc;

use klamm_protocol::error_code::ErrorCode;

use super::member::{Member, non_negative_ms};
use super::record::{empty_value, group_record};
use super::{CallContext, ClassicGroup, ClassicTimer, State};
use crate::group::GroupReply;

/// The state of the initial rebalance delay.
#[derive(Debug)]
pub(super) struct InitialRebalance {
    /// The length of the current delay.
    delay_ms: u64,
    /// How much longer the group may wait after the current delay.
    remaining_ms: u64,
    /// Whether a member has joined since the current delay started.
    pub(super) has_new_member: bool,
}

impl ClassicGroup {
    /// Reacts to a member joining or leaving: starts a rebalance, or completes the current one if it was only
    /// waiting for that member.
    pub(super) fn rebalance_or_complete(&mut self, call: &mut CallContext<'_, '_>) {
        if self.state == State::PreparingRebalance {
            // The initial delay applies even if all known members have joined.
            if self.initial_rebalance.is_none() {
                self.complete_join_if_all_have_joined(call);
            }
        } else {
            self.prepare_rebalance(call);
        }
    }

    pub(super) fn complete_join_if_all_have_joined(&mut self, call: &mut CallContext<'_, '_>) {
        if self.have_all_joined() {
            self.complete_join(call);
        }
    }

    /// Starts a rebalance, which requires all members to rejoin.
    pub(super) fn prepare_rebalance(&mut self, call: &mut CallContext<'_, '_>) {
        // The members that wait for an assignment will not get one in this generation. They keep their last one,
        // because cooperative members still consume it, and an upgrade must know that (KAFKA-21645).
        if self.state == State::CompletingRebalance {
            for (id, member) in &mut self.members {
                if let Some(key) = member.awaiting_sync.take() {
                    call.reject_sync(key, ErrorCode::RebalanceInProgress);
                    member.renew_session(call, id);
                }
            }
        }
        self.pending_sync.clear();
        call.cancel_timer(ClassicTimer::Sync);

        let is_initial = self.state == State::Empty;
        self.transition_to(call.cx, State::PreparingRebalance);
        if is_initial {
            let delay_ms = non_negative_ms(call.cx.settings.initial_rebalance_delay_ms);
            let remaining_ms = self.rebalance_timeout_ms().saturating_sub(delay_ms);
            self.initial_rebalance = Some(InitialRebalance { delay_ms, remaining_ms, has_new_member: false });
            call.set_timer_in(ClassicTimer::Join, delay_ms);
        } else if self.have_all_joined() {
            self.complete_join(call);
        } else {
            call.set_timer_in(ClassicTimer::Join, self.rebalance_timeout_ms());
        }
    }

    /// Handles the join timer. Completes the join phase, unless the initial delay is extended because new
    /// members keep arriving.
    pub(super) fn expire_join(&mut self, call: &mut CallContext<'_, '_>) {
        if self.state != State::PreparingRebalance {
            return;
        }
        match &mut self.initial_rebalance {
            Some(initial) if initial.has_new_member && initial.remaining_ms > 0 => {
                let delay_ms =
                    non_negative_ms(call.cx.settings.initial_rebalance_delay_ms).min(initial.remaining_ms);
                let remaining_ms = initial.remaining_ms.saturating_sub(initial.delay_ms);
                *initial = InitialRebalance { delay_ms, remaining_ms, has_new_member: false };
                call.set_timer_in(ClassicTimer::Join, delay_ms);
            }
            _ => self.complete_join(call),
        }
    }

    /// Starts the next generation with the members that have rejoined and all static members.
    fn complete_join(&mut self, call: &mut CallContext<'_, '_>) {
        call.cancel_timer(ClassicTimer::Join);
        let is_absent = |member: &Member| member.awaiting_join.is_none() && member.instance_id.is_none();
        let absent: Vec<Arc<str>> =
            self.members.iter().filter(|(_, member)| is_absent(member)).map(|(id, _)| id.clone()).collect();
        for id in &absent {
            self.evict(call, id);
        }
        if self.members.is_empty() {
            self.initial_rebalance = None;
            let value = empty_value(self.protocol_type(), self.next_generation(), call.cx.wall);
            self.write(call, group_record(call.id, value));
        } else if self.elect_joined_leader() {
            self.initial_rebalance = None;
            self.begin_generation(call);
        } else {
            // Only static members remain, and none of them has rejoined yet.
            call.set_timer_in(ClassicTimer::Join, self.rebalance_timeout_ms());
        }
    }

    fn begin_generation(&mut self, call: &mut CallContext<'_, '_>) {
        self.generation = self.next_generation();
        self.protocol = self.select_protocol();
        self.subscribed_topics = self.compute_subscribed_topics();
        self.transition_to(call.cx, State::CompletingRebalance);
        let ids: Vec<Arc<str>> = self.members.keys().cloned().collect();
        for id in ids {
            let response = self.join_response(&id);
            if let Some(member) = self.members.get_mut(&id) {
                if let Some(key) = member.awaiting_join.take() {
                    self.awaiting_join_count -= 1;
                    call.out.reply(key, GroupReply::JoinGroup(response));
                }
                member.is_new = false;
                member.renew_session(call, &id);
            }
            self.pending_sync.insert(id);
        }
        call.set_timer_in(ClassicTimer::Sync, self.rebalance_timeout_ms());
    }

    fn next_generation(&self) -> i32 {
        self.generation.checked_add(1).unwrap_or(0)
    }
}
