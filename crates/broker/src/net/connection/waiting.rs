//! A connection that does not go on: it is throttled, idle, or holds memory that others need.

use klamm_host::Host;
use klamm_protocol::time::MonoMs;

use super::{Connection, Notice};
use crate::request::CloseReason;
use crate::request::limits::PATIENCE_MS;
use crate::request::limits::unfinished::UnfinishedRequest;

/// How often a throttled one looks whether the quotas have changed: a mistyped rate would else hold it for an hour.
const QUOTAS_LOOK_MS: u64 = 1_000;

impl<H: Host> Connection<H> {
    /// What is under way is answered, and tells the time; what comes behind it waits, mostly in TCP (L4).
    pub(super) fn throttle(&mut self, from: MonoMs, ms: u32) {
        let until = from.plus_ms(ms.into());
        if ms == 0 || self.throttled_until >= Some(until) {
            return;
        }
        self.lease.iter_mut().for_each(|lease| lease.note_throttle(ms));
        if self.throttled_until.replace(until).is_none() {
            self.set_throttle_timer(until);
            // This turn has had its look.
            self.waker.wake();
        }
    }

    pub(super) fn on_throttle_timer(&mut self) {
        match self.throttled_until {
            Some(until)
                if until > self.broker.host.mono()
                    && self.context.account.follows(&self.broker.image.load()) =>
            {
                self.set_throttle_timer(until)
            }
            // What is owed under a quota that has stayed, the next request pays.
            _ => (self.throttled_until, self.last_activity) = (None, self.now()),
        }
    }

    fn set_throttle_timer(&self, until: MonoMs) {
        let sleep = self.broker.host.sleep_until(until.min(self.now().plus_ms(QUOTAS_LOOK_MS)));
        self.rare_events.push(async move {
            sleep.await;
            Notice::ThrottleTimer
        });
    }

    /// A peer that begins large requests and sends no more, or is far over its quota, would else
    /// keep the memory from everybody.
    pub(super) fn note_unfinished(&mut self) {
        let holds_much = match self.throttled_until {
            _ if self.deferred.is_some() => self.input.has_large_claim(),
            Some(_) => self.input.shrink(),
            // While nothing is read, its peer cannot be slow.
            None => !self.is_blocked() && self.input.is_large_and_unfinished(),
        };
        if !holds_much {
            self.unfinished = None;
            return;
        }
        let now = self.broker.host.mono();
        let request = self.unfinished.get_or_insert_with(|| {
            self.broker.unfinished.begin(self.holding.owner(), now, self.dismissal.clone())
        });
        if !self.input.report(request, now, self.starved_since.is_some()) {
            self.starved_since = None;
        }
        if self.starved_since.is_some_and(|since| now.since_ms(since) >= PATIENCE_MS) {
            self.starved_since = Some(now);
            self.broker.unfinished.dismiss_one(now);
        }
    }

    pub(super) fn on_dismissal(&mut self) -> Result<(), CloseReason> {
        if self.unfinished.as_ref().is_some_and(UnfinishedRequest::has_to_go) {
            return Err(CloseReason::Slowest);
        }
        // It came to its end in that moment.
        self.await_dismissal();
        Ok(())
    }

    pub(super) fn await_dismissal(&self) {
        let dismissal = self.dismissal.clone();
        self.rare_events.push(async move {
            dismissal.told().await;
            Notice::Dismissed
        });
    }

    pub(super) fn on_timer(&mut self) -> Result<(), CloseReason> {
        let now = self.broker.host.mono();
        let idle_ms_max = self.broker.config.idle_ms_max();
        // A long poll under way is not idleness.
        let is_waiting = self.barrier.is_some()
            || self.unpacking.is_some()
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
            Notice::IdleTimer
        });
    }
}
