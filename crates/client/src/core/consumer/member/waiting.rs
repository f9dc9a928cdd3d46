//! The heartbeats of a stream processor whose `JoinGroup` or `SyncGroup` request waits at the coordinator.
//!
//! The coordinator does not expire a waiting member. But if it fails silently, its successor knows nothing of the
//! request, and reassigns the partitions after one session. A stream processor keeps writing while it waits, so its
//! session keeps running, and it sends heartbeats over another connection.
//!
//! If the waiting request is lost, these heartbeats hold up the rebalance. The member therefore joins again over a new
//! connection when one of them fails, and whenever it has waited for a session.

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

    pub(super) fn works_while_waiting(&self) -> bool {
        self.settings.custom_assignor.is_some() && !self.owned.is_empty()
    }

    /// Restarts a session that did not run during the wait. A running one is not renewed, because the response may be old.
    pub(super) fn end_wait(&mut self, now: MonoMs) {
        if !self.works_while_waiting() {
            self.last_heartbeat_at = now;
        }
    }

    pub(super) fn poll_waiting(&mut self, timer: &mut Timer) -> Option<(u64, Request)> {
        if !self.works_while_waiting() || !matches!(self.waiting, State::Idle) {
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
        let Some((_, waiting_since)) = self.in_flight.filter(|_| request_id == id) else { return };
        let code = match response {
            Ok(MemberResponse::Code(code)) => Some(Code::of(*code)),
            _ => None,
        };

        self.waiting = State::Stopped;
        match code {
            Some(Code::None | Code::RebalanceInProgress) => {
                self.last_heartbeat_at = self.last_heartbeat_at.max(sent_at);
                self.waiting = State::Idle;
                self.must_disconnect |= sent_at.since_ms(waiting_since) >= self.settings.session_timeout_ms;
            }
            // The response to the join is on its way.
            Some(Code::IllegalGeneration) => {}
            // If the member was removed or fenced, its next join finds out.
            _ => self.must_disconnect = true,
        }
    }
}
