//! Passes a connection's frames to their handlers. Produce requests join the current group, and every other request
//! becomes a barrier. Nothing here touches the socket.

use bytes::Bytes;
use klamm_cluster::quota::Quota;
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::time::MonoMs;

use super::window::InFlight;
use super::{BarrierRequest, Connection, TURN_FRAMES_MAX, TURN_US_MAX};
use crate::handlers;
use crate::handlers::context::RequestContext;
use crate::handlers::produce::ProduceOutcome;
use crate::observability::audit;
use crate::request::limits::memory::MemoryClaim;
use crate::request::{CloseReason, Frame, HandlerOutcome};

impl Connection {
    /// Handles complete frames, up to the limit for one turn. Returns their number.
    pub(super) fn handle_frames(&mut self, answered_count: usize) -> Result<usize, CloseReason> {
        let mut handled_count = 0;
        if self.is_peer_closed && self.is_long_poll {
            // Cancel the long poll, because the peer is no longer there to read its response.
            self.barrier = None;
        }

        if self.slots.is_empty()
            && self.barrier.is_none()
            && let Some(waiting_barrier) = self.waiting_barrier.take()
        {
            self.dispatch(waiting_barrier)?;
        }

        while !self.is_blocked() && self.close_reason.is_none() {
            let is_out_of_time = handled_count > 0 && self.last_response_us > self.turn_us + TURN_US_MAX;
            if handled_count == TURN_FRAMES_MAX || is_out_of_time {
                break;
            }
            let Some(frame) = self.next_frame()? else { break };
            handled_count += 1;

            let barrier = if frame.api == ApiKey::Produce {
                let slot = self.slots.next_number();
                let cx = RequestContext::new(&self.context, &frame);
                let frame_copy = frame.clone();
                let Some(collected) = handlers::produce::collect(&cx, &mut self.group, frame, slot)? else {
                    // Append the batches of earlier requests first.
                    self.append_group()?;
                    self.offload_produce(cx, frame_copy, slot);
                    break;
                };
                match self.park(collected, &mut None) {
                    Some(barrier) => barrier,
                    None => continue,
                }
            } else {
                BarrierRequest::Frame(frame)
            };

            // A barrier starts only after all earlier requests have their responses.
            self.append_group()?;
            self.queue_ready_responses();
            if self.slots.is_empty() {
                self.dispatch(barrier)?;
            } else {
                self.waiting_barrier = Some(barrier);
            }
        }

        self.append_or_hold_group(answered_count)?;
        Ok(handled_count)
    }

    /// Appends the collected requests, unless more are about to arrive that can share their flush.
    fn append_or_hold_group(&mut self, answered: usize) -> Result<(), CloseReason> {
        let collected = self.group.request_count();
        let appended = self.slots.len() - collected;
        let requests = InFlight { answered, appended, collected, collected_bytes: self.group.size_bytes() };

        let may_get_more = !self.is_blocked() && self.may_read();
        match self.window.hold_until_us(self.turn_us, requests) {
            Some(until_us) if may_get_more && self.group.is_acks_all() => {
                self.held_until = Some(MonoMs(until_us.div_ceil(1_000)));
                Ok(())
            }
            _ => self.append_group(),
        }
    }

    /// Parks a produce request in its response slot, or returns it if it is a barrier.
    pub(super) fn park(
        &mut self,
        collected: ProduceOutcome,
        claim: &mut Option<MemoryClaim>,
    ) -> Option<BarrierRequest> {
        match collected {
            ProduceOutcome::Parked(parked) => {
                self.slots.push_parked(parked);
                None
            }
            ProduceOutcome::NoResponse(meta) => {
                self.reserved_bytes = self.reserved_bytes.saturating_sub(meta.cost_bytes);
                self.context.account.counts.record_response(ApiKey::Produce, 0, 0);
                if let Some(tracker) = &mut self.tracker {
                    tracker.record(&meta, 0, None);
                }
                None
            }
            ProduceOutcome::Unverified(produce) => {
                let claim = claim.take().unwrap_or_else(|| self.input.take_claim());
                Some(BarrierRequest::Produce(Box::new(produce), claim))
            }
        }
    }

    fn offload_produce(&mut self, cx: RequestContext, frame: Frame, slot: u64) {
        let group = std::mem::take(&mut self.group);
        let claim = self.input.take_claim();
        let future = handlers::produce::collect_offloaded(cx, group, frame, slot);
        self.offloaded_produce = Some(Box::pin(async move {
            let (group, collected) = future.await;
            (group, collected, claim)
        }));
    }

    /// Parses a request's header and charges the request to the quotas. Returns `None` if the SASL session is
    /// no longer valid.
    pub(super) fn admit(&mut self, bytes: Bytes) -> Result<Option<Frame>, CloseReason> {
        let len_bytes = bytes.len() as u64;
        let now = self.now();
        let image = self.broker.image.load();
        let mut frame = Frame::parse(bytes, handlers::SERVED, self.broker.config.response_bytes_max)?;
        if let Some(sasl_session) = &self.sasl_session
            && let Err(reason) = sasl_session.check(&self.broker.host, frame.api, Some(&image))
        {
            self.close_reason = Some(reason);
            return Ok(None);
        }

        self.broker.metrics.requests.inc();
        self.context.refresh(&frame, &image);

        let charge = |quota, amount| self.context.account.charge(quota, amount, || now);
        frame.started_us = self.turn_us;
        frame.throttle_ms = match frame.api {
            ApiKey::Produce => {
                self.context.account.counts.record_produced(len_bytes);
                charge(Quota::Produce, len_bytes).max(charge(Quota::Request, 0))
            }
            ApiKey::SaslHandshake | ApiKey::SaslAuthenticate => 0,
            _ => charge(Quota::Request, 0),
        };
        self.throttle(now, frame.throttle_ms);
        Ok(Some(frame))
    }

    pub(super) fn append_group(&mut self) -> Result<(), CloseReason> {
        self.held_until = None;
        let Self { context, group, slots, waker, uncommitted, .. } = self;
        handlers::produce::append(context, group, slots, waker, uncommitted)
    }

    /// Starts a barrier request.
    fn dispatch(&mut self, barrier: BarrierRequest) -> Result<(), CloseReason> {
        self.is_long_poll =
            matches!(&barrier, BarrierRequest::Frame(Frame { api: ApiKey::Fetch | ApiKey::ShareFetch, .. }));
        let outcome = match barrier {
            BarrierRequest::Frame(frame) => self.call_handler(frame)?,
            BarrierRequest::Produce(produce, claim) => {
                let future = produce.run(self.broker.clone());
                HandlerOutcome::Pending(Box::pin(async move {
                    let outcome = future.await;
                    drop(claim);
                    outcome
                }))
            }
        };
        self.process_outcome(outcome)
    }

    /// Passes a frame to its API's handler, or to the SASL session if the client is authenticating again.
    fn call_handler(&mut self, mut frame: Frame) -> Result<HandlerOutcome, CloseReason> {
        if frame.api == ApiKey::Fetch {
            // A fetch that has to wait makes its own, smaller reservation.
            self.reserved_bytes = self.reserved_bytes.saturating_sub(std::mem::take(&mut frame.cost_bytes));
        }

        if let Some(sasl_session) = &mut self.sasl_session
            && sasl_session.is_reauthentication(&self.broker.host, frame.api)
        {
            let reply =
                sasl_session.reauthenticate(&self.broker.host, frame, Some(self.broker.image.load_full()))?;
            self.close_reason = sasl_session.failure().or(self.close_reason.take());
            return Ok(reply);
        }

        Ok(audit::with_audit(&self.context.session.identity, frame, |frame| {
            handlers::handle(RequestContext::new(&self.context, &frame), frame)
        }))
    }

    pub(super) fn process_outcome(&mut self, outcome: HandlerOutcome) -> Result<(), CloseReason> {
        match outcome {
            HandlerOutcome::Reply(response) => {
                self.queue_response(response, self.broker.host.mono_us());
                Ok(())
            }
            HandlerOutcome::Pending(future) => {
                self.barrier = Some(future);
                Ok(())
            }
            HandlerOutcome::Close(reason) => Err(reason),
        }
    }
}
