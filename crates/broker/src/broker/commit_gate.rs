//! Makes the commits of transactions wait while a backup or a mirror reads its offsets; see [`klamm_protocol::commit_hold`].
//!
//! **Invariant:** holds delay commits for at most [`HOLD_MS_MAX`] at a time, and for at most a tenth of the time.

use std::collections::BTreeSet;
use std::sync::Mutex;

use klamm_host::Host;
use klamm_protocol::commit_hold::{HOLD_MS_MAX, HoldState, HoldStep};
use klamm_protocol::time::MonoMs;
use klamm_util::sync::Poison;
use tokio::sync::Notify;

/// After a hold, the next one is refused for this many times as long as commits have waited.
const REST_FACTOR: u64 = 9;
const HOLDERS_MAX: usize = 16;

#[derive(Default)]
pub(crate) struct CommitGate {
    state: Mutex<State>,
    opened: Notify,
}

/// A commit that has passed the gate, and that its coordinator may not have decided yet.
pub(crate) struct Admitted<'a>(&'a CommitGate);

#[derive(Default)]
struct State {
    holders: BTreeSet<i64>,
    /// When the current hold expires. Without one, this is the earliest time for the next.
    until: MonoMs,
    waiting_since: Option<MonoMs>,
    admitted_count: usize,
}

impl CommitGate {
    /// Waits until nobody holds the commits.
    pub(crate) async fn admit(&self, host: &Host) -> Admitted<'_> {
        loop {
            let opened = self.opened.notified();
            let Some(until) = self.state.lock().unpoisoned().admit(host.mono()) else {
                return Admitted(self);
            };
            tokio::select! { biased;
                () = opened => {}
                () = host.sleep_until(until) => {}
            }
        }
    }

    /// Takes one step of a hold. The result does not consider the commits whose markers are being written.
    pub(crate) fn step(&self, id: i64, step: HoldStep, now: MonoMs) -> HoldState {
        let state = self.state.lock().unpoisoned().step(id, step, now);
        if step == HoldStep::End {
            self.opened.notify_waiters();
        }
        state
    }
}

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        self.0.state.lock().unpoisoned().admitted_count -= 1;
    }
}

impl State {
    /// Admits a commit, or returns the time until which it may have to wait.
    fn admit(&mut self, now: MonoMs) -> Option<MonoMs> {
        self.expire(now);
        if self.holders.is_empty() {
            self.admitted_count += 1;
            return None;
        }
        self.waiting_since.get_or_insert(now);
        Some(self.until)
    }

    fn step(&mut self, id: i64, step: HoldStep, now: MonoMs) -> HoldState {
        self.expire(now);
        if step == HoldStep::Begin && self.holders.is_empty() && now >= self.until {
            self.until = now.plus_ms(HOLD_MS_MAX);
            self.holders.insert(id);
        } else if step == HoldStep::Begin && (1..HOLDERS_MAX).contains(&self.holders.len()) {
            self.holders.insert(id);
        }
        if !self.holders.contains(&id) {
            return HoldState::NotHeld;
        }

        if step == HoldStep::End && self.holders.remove(&id) && self.holders.is_empty() {
            self.rest_from(now);
        }
        if self.admitted_count == 0 { HoldState::Quiet } else { HoldState::Draining }
    }

    fn expire(&mut self, now: MonoMs) {
        if !self.holders.is_empty() && now >= self.until {
            self.holders.clear();
            self.rest_from(self.until);
        }
    }

    fn rest_from(&mut self, end: MonoMs) {
        let waited_ms = self.waiting_since.take().map_or(0, |since| end.since_ms(since));
        self.until = end.plus_ms(REST_FACTOR * waited_ms);
    }
}

#[cfg(test)]
mod tests {
    use HoldState::{Draining, NotHeld, Quiet};
    use HoldStep::{Begin, Check, End};

    use super::*;

    #[test]
    fn a_hold_is_quiet_once_the_earlier_commits_are_decided() {
        let mut state = State::default();
        assert_eq!(state.admit(MonoMs(0)), None);
        assert_eq!(state.step(1, Begin, MonoMs(0)), Draining);
        assert_eq!(state.admit(MonoMs(10)), Some(MonoMs(HOLD_MS_MAX)));

        state.admitted_count -= 1;
        assert_eq!(state.step(1, End, MonoMs(20)), Quiet);
        assert_eq!([109, 110].map(|ms| state.step(2, Begin, MonoMs(ms))), [NotHeld, Quiet]);
    }

    #[test]
    fn a_second_holder_does_not_prolong_a_hold() {
        let mut state = State::default();
        state.step(1, Begin, MonoMs(0));
        assert_eq!(state.step(2, Begin, MonoMs(HOLD_MS_MAX - 1)), Quiet);
        assert_eq!(state.step(2, Check, MonoMs(HOLD_MS_MAX)), NotHeld);
        assert_eq!(state.admit(MonoMs(HOLD_MS_MAX)), None);
    }
}
