//! Handles stalled connections: those that are throttled, idle, or hold memory that other connections need.

use klamm_protocol::time::MonoMs;

use super::{Connection, RareEvent};
use crate::request::CloseReason;
use crate::request::limits::EVICT_AFTER_MS;
use crate::request::limits::unfinished::UnfinishedRequest;

/// How often a throttled connection checks whether the quotas have changed. Without this, a mistyped rate
/// could block it for an hour.
const QUOTA_CHECK_INTERVAL_MS: u64 = 1_000;

impl Connection {
    /// Throttles the connection for `ms` milliseconds. In-flight requests complete and report the throttle
    /// time. Later requests wait, mostly in the TCP buffers.
    pub(super) fn throttle(&mut self, from: MonoMs, ms: u32) {
        let until = from.plus_ms(ms.into());
        if ms == 0 || self.throttled_until >= Some(until) {
            return;
        }
        if let Some(sasl_session) = &mut self.sasl_session {
            sasl_session.record_throttle(ms);
        }
        if self.throttled_until.replace(until).is_none() {
            self.set_throttle_timer(until);
            // This turn has already polled the rare events, so schedule another one to poll the new timer.
            self.waker.wake();
        }
    }

    pub(super) fn on_throttle_timer(&mut self) {
        match self.throttled_until {
            Some(until)
                if until > self.broker.host.mono()
                    && self.context.account.is_current(&self.broker.image.load()) =>
            {
                self.set_throttle_timer(until)
            }
            // If the client is still over an unchanged quota, its next request is throttled again.
            _ => {
                self.throttled_until = None;
                self.last_activity = self.now();
            }
        }
    }

    fn set_throttle_timer(&self, until: MonoMs) {
        let sleep = self.broker.host.sleep_until(until.min(self.now().plus_ms(QUOTA_CHECK_INTERVAL_MS)));
        self.rare_events.push(async move {
            sleep.await;
            RareEvent::ThrottleTimer
        });
    }

    /// Registers a large unfinished request, so that it can be evicted when memory is short. Otherwise a
    /// peer that starts large requests and stops sending, or that is far over its quota, would keep the
    /// memory from all other connections.
    pub(super) fn track_unfinished_request(&mut self) {
        let holds_large_claim = match self.throttled_until {
            _ if self.deferred.is_some() => self.input.has_large_claim(),
            Some(_) => self.input.shrink(),
            // The peer is not at fault while the connection is not reading.
            None => !self.is_blocked() && self.input.is_large_and_unfinished(),
        };
        if !holds_large_claim {
            self.unfinished = None;
            return;
        }

        let now = self.broker.host.mono();
        let request = self.unfinished.get_or_insert_with(|| {
            self.broker.unfinished_requests.begin(
                self.response_reservation.owner(),
                now,
                self.request_eviction.clone(),
            )
        });
        if !self.input.report_progress(request, now, self.starved_since.is_some()) {
            self.starved_since = None;
        }

        if self.starved_since.is_some_and(|since| now.since_ms(since) >= EVICT_AFTER_MS) {
            self.starved_since = Some(now);
            self.broker.unfinished_requests.evict_one(now);
        }
    }

    pub(super) fn on_request_eviction(&mut self) -> Result<(), CloseReason> {
        if self.unfinished.as_ref().is_some_and(UnfinishedRequest::is_evicted) {
            return Err(CloseReason::Slowest);
        }
        // The request completed just as it was evicted.
        self.watch_request_eviction();
        Ok(())
    }

    pub(super) fn watch_request_eviction(&self) {
        let eviction = self.request_eviction.clone();
        self.rare_events.push(async move {
            eviction.evicted().await;
            RareEvent::RequestEvicted
        });
    }

    pub(super) fn on_idle_timer(&mut self) -> Result<(), CloseReason> {
        let now = self.broker.host.mono();
        let idle_ms_max = self.broker.config.idle_ms_max();
        // A connection with a request in flight, such as a long poll, is not idle.
        let is_waiting = self.barrier.is_some()
            || self.offloaded_produce.is_some()
            || !self.slots.is_empty()
            || self.throttled_until.is_some();
        if !is_waiting && now.since_ms(self.last_activity) >= idle_ms_max {
            return Err(CloseReason::Idle);
        }
        self.set_idle_timer(if is_waiting { now } else { self.last_activity });
        Ok(())
    }

    pub(super) fn set_idle_timer(&mut self, from: MonoMs) {
        let sleep = self.broker.host.sleep_until(from.plus_ms(self.broker.config.idle_ms_max()));
        self.rare_events.push(async move {
            sleep.await;
            RareEvent::IdleTimer
        });
    }
}
