//! A connection's share of the response memory budget (see `docs/adr/0028-response-budget.md`).
//!
//! A large request reserves its estimated cost before it is handled, and waits until the reservation is
//! granted. Afterwards, a response that is held in memory counts against the budget until it has been sent.

use klamm_host::OutPart;
use klamm_protocol::time::MonoMs;

use super::{Connection, RareEvent};
use crate::request::limits::{EVICT_AFTER_MS, UNCHARGED_BYTES_MAX};
use crate::request::{CloseReason, Frame};

/// A request that is waiting for response memory. The connection stops reading in the meantime, and the
/// request's bytes remain charged to the request budget.
pub(super) struct DeferredRequest {
    frame: Frame,
    since: MonoMs,
}

impl Connection {
    /// Returns the next request that can be handled now, with its cost reserved.
    #[inline]
    pub(super) fn next_frame(&mut self) -> Result<Option<Frame>, CloseReason> {
        if let Some(deferred) = self.deferred.take() {
            return Ok(self.reserve_or_defer(deferred.frame, deferred.since));
        }
        let Some(bytes) = self.input.next_frame()? else { return Ok(None) };
        self.unfinished = None;
        match self.admit(bytes) {
            Ok(Some(frame)) if frame.cost_bytes > 0 || self.response_reservation.is_budget_overdrawn() => {
                Ok(self.reserve_or_defer(frame, self.now()))
            }
            other => other,
        }
    }

    #[cold]
    fn reserve_or_defer(&mut self, frame: Frame, since: MonoMs) -> Option<Frame> {
        let now = self.now();
        self.update_reservation();
        if !self.response_reservation.try_grow(frame.cost_bytes, now, now.since_ms(since) >= EVICT_AFTER_MS) {
            self.deferred = Some(Box::new(DeferredRequest { frame, since }));
            return None;
        }
        self.reserved_bytes += frame.cost_bytes;
        Some(frame)
    }

    /// Releases the reservations of completed requests, and charges the unsent responses that are held in
    /// memory.
    pub(super) fn update_reservation(&mut self) {
        if self.response_reservation.amount() == 0 && self.out.remaining_bytes() <= UNCHARGED_BYTES_MAX {
            return;
        }
        if !self.has_request_in_flight() {
            // A cancelled long poll has no response that would release its reservation.
            self.reserved_bytes = 0;
        }
        let in_memory = |part: &OutPart| if let OutPart::Bytes(bytes) = part { bytes.len() } else { 0 };
        let unsent_bytes: usize = self.out.parts().map(in_memory).sum();
        let unsent_bytes = if unsent_bytes > UNCHARGED_BYTES_MAX { unsent_bytes } else { 0 };
        self.response_reservation.set(self.reserved_bytes + unsent_bytes, self.now());
    }

    pub(super) fn watch_eviction(&self) {
        let eviction = self.response_reservation.eviction();
        self.rare_events.push(async move {
            eviction.evicted().await;
            RareEvent::Evicted
        });
    }
}
