//! Watches a `JoinGroup` or `SyncGroup` request that waits at the coordinator.
//!
//! The coordinator does not expire a waiting member. But if it fails silently, its successor knows nothing of the
//! request, and reassigns the partitions after one session. The member's session therefore keeps running, and it sends
//! heartbeats over another connection.
//!
//! A lost request would time out only after `max.poll.interval.ms`. So the member joins again over a new connection
//! when a heartbeat fails, and whenever it has waited for `session.timeout.ms`.

use klamm_protocol::error_code::ErrorCode as Code;
use klamm_protocol::time::MonoMs;

use super::{Member, MemberResponse, Request};
use crate::core::timing::Timer;
use crate::error::Error;

#[derive(Clone, Copy)]
pub(super) enum State {
    Idle,
    InFlight {
        request_id: u64,
        sent_at: MonoMs,
    },
    /// The waiting request is about to end.
    Stopped,
}

impl Member {
    pub(super) fn waits_at_coordinator(&self) -> bool {
        self.classic.is_joining() && self.in_flight.is_some()
    }

    pub(super) fn expire_wait(&mut self, timer: &mut Timer) {
        if let Some((_, sent_at)) = self.in_flight.filter(|_| self.waits_at_coordinator()) {
            self.must_disconnect |= timer.is_due(sent_at.plus_ms(self.settings.session_timeout_ms));
        }
    }

    pub(super) fn poll_waiting(&mut self, timer: &mut Timer) -> Option<(u64, Request)> {
        if !matches!(self.waiting, State::Idle) {
            return None;
        }

        let request = Request::WaitingHeartbeat(self.due_heartbeat(timer)?);
        self.request_count += 1;
        self.waiting = State::InFlight { request_id: self.request_count, sent_at: timer.now };
        Some((self.request_count, request))
    }

    /// Ignores the response to any other request.
    pub(super) fn handle_waiting_heartbeat(&mut self, id: u64, response: &Result<MemberResponse, Error>) {
        let State::InFlight { request_id, sent_at } = self.waiting else { return };
        if request_id != id || !self.waits_at_coordinator() {
            return;
        }

        let code = match response {
            Ok(MemberResponse::Code(code)) => Some(Code::of(*code)),
            _ => None,
        };

        self.waiting = State::Stopped;
        match code {
            Some(Code::None | Code::RebalanceInProgress) => {
                self.last_heartbeat_at = self.last_heartbeat_at.max(sent_at);
                self.waiting = State::Idle;
                self.backoff.reset();
            }
            // The response to the join is on its way.
            Some(Code::IllegalGeneration) => {}
            // If the member was removed or fenced, its next join finds out.
            _ => self.must_disconnect = true,
        }
    }
}
