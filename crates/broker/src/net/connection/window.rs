//! Decides whether a connection holds Produce requests back, so that one flush covers a producer's whole window. This
//! module does no I/O.
//!
//! An idempotent producer has at most five requests in flight. Normally the first starts a flush, and the others wait for
//! the next one. The two groups then take turns, and every request takes two flushes. Once a producer has filled its
//! window, the connection therefore appends its next five requests together. Followers then fetch them together too, and no
//! other connection waits.
//!
//! Waiting pays only while the producer refills its window in less time than a commit takes. The connection keeps a balance
//! of the time that it has saved and lost, and stops gathering for a while when that is negative.

/// The most requests that an idempotent producer may have in flight, which is also Java's default.
const WINDOW_REQUESTS: usize = 5;
/// Larger requests are not held back, because appending one overlaps with receiving the next.
const HELD_BYTES_MAX: usize = 512 << 10;
/// The wait for the rest of a window is half of a commit, within these bounds. The lower one is a timer's resolution.
const WAIT_US_MIN: u64 = 1_000;
const WAIT_US_MAX: u64 = 100_000;
/// The balance is limited to this many of the longest waits, so that it soon shows a change in the producer's behaviour.
const BALANCE_WAITS_MAX: u64 = 8;
/// A negative balance stops the gathering for this many times its amount, so that attempts cost at most 2% of the time.
const PAUSE_FACTOR: u64 = 50;

/// A connection's Produce requests after a turn has read its input.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct InFlight {
    /// The requests whose responses this turn is about to send.
    pub(super) answered: usize,
    /// The requests that are in their logs, and wait for a flush or for followers.
    pub(super) appended: usize,
    /// The requests that have not been appended, and the size of their batches.
    pub(super) collected: usize,
    pub(super) collected_bytes: usize,
}

#[derive(Default)]
pub(super) struct Window {
    is_gathering: bool,
    /// The most requests that the producer has had in flight. With that many, it may be unable to send more.
    peak: usize,
    appended_at_us: u64,
    /// When the last appended request was answered, unless one is waiting.
    answered_at_us: Option<u64>,
    balance_us: u64,
    paused_until_us: u64,
}

impl Window {
    /// Returns the time until which the collected requests wait for more, or `None` if the caller must append them now.
    pub(super) fn hold_until_us(&mut self, now_us: u64, requests: InFlight) -> Option<u64> {
        let InFlight { answered, appended, collected, collected_bytes } = requests;
        if appended == 0 {
            // An append that did not have to wait was answered in its own turn.
            self.answered_at_us.get_or_insert(if answered > 0 { now_us } else { self.appended_at_us });
        }
        if collected == 0 {
            return None;
        }

        let waited = answered + appended;
        self.peak = self.peak.max(waited + collected);
        let has_large_window = self.peak > WINDOW_REQUESTS;

        self.is_gathering |= waited > 0 && waited + collected == WINDOW_REQUESTS;
        self.is_gathering &= !has_large_window && now_us >= self.paused_until_us;
        self.is_gathering &= collected_bytes / collected * WINDOW_REQUESTS <= HELD_BYTES_MAX;

        let until_us = if self.is_gathering { self.gather(now_us, collected) } else { None };
        if until_us.is_none() {
            self.appended_at_us = now_us;
            self.answered_at_us = None;
        }
        until_us
    }

    fn gather(&mut self, now_us: u64, collected: usize) -> Option<u64> {
        // While earlier requests wait, these would wait for their commit anyway.
        let Some(since_us) = self.answered_at_us else {
            return Some(self.appended_at_us + WAIT_US_MAX).filter(|until_us| now_us < *until_us);
        };
        let commit_us = since_us - self.appended_at_us;
        let wait_us_max = (commit_us / 2).clamp(WAIT_US_MIN, WAIT_US_MAX);
        let waited_us = now_us - since_us;

        let is_complete = collected == WINDOW_REQUESTS;
        if !is_complete && waited_us < wait_us_max {
            return Some(since_us + wait_us_max);
        }

        // A producer that comes back much later has been idle, and has not waited.
        let lost_us = waited_us.min(wait_us_max + WAIT_US_MIN);
        let saved_us = self.balance_us + if is_complete { commit_us } else { 0 };
        self.balance_us = saved_us.saturating_sub(lost_us).min(BALANCE_WAITS_MAX * wait_us_max);
        self.paused_until_us = now_us + PAUSE_FACTOR * lost_us.saturating_sub(saved_us);
        self.is_gathering = is_complete;
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requests(answered: usize, appended: usize, collected: usize) -> InFlight {
        InFlight { answered, appended, collected, collected_bytes: collected << 14 }
    }

    /// Returns a window whose first request was answered after 10 ms, and that holds the other four.
    fn gathering() -> Window {
        let mut window = Window::default();
        assert_eq!(window.hold_until_us(0, requests(0, 0, 1)), None);
        assert_eq!(window.hold_until_us(100, requests(0, 1, 4)), Some(WAIT_US_MAX));
        assert_eq!(window.hold_until_us(10_000, requests(1, 0, 4)), Some(15_000));
        window
    }

    #[test]
    fn a_producer_that_does_not_fill_its_window_never_waits() {
        let mut window = Window::default();
        for turn in 0..100 {
            assert_eq!(window.hold_until_us(turn * 100, requests(1, turn as usize % 3, 1)), None);
        }
    }

    #[test]
    fn a_lone_request_after_a_burst_does_not_wait() {
        let mut window = gathering();
        assert_eq!(window.hold_until_us(10_200, requests(0, 0, 5)), None);
        assert_eq!(window.hold_until_us(20_000, requests(5, 0, 0)), None);
        assert_eq!(window.hold_until_us(30_000, requests(0, 0, 1)), None);
        assert_eq!(window.hold_until_us(40_000, requests(1, 0, 1)), None);
    }

    #[test]
    fn waiting_in_vain_stops_the_gathering_for_a_while() {
        let mut window = gathering();
        assert_eq!(window.hold_until_us(15_000, requests(0, 0, 4)), None);
        assert_eq!(window.hold_until_us(260_000, requests(0, 1, 4)), None);
        assert!(window.hold_until_us(270_000, requests(0, 4, 1)).is_some());
    }

    #[test]
    fn a_producer_with_a_larger_window_never_waits() {
        let mut window = gathering();
        assert_eq!(window.hold_until_us(10_100, requests(0, 0, 6)), None);
        assert_eq!(window.hold_until_us(10_200, requests(0, 4, 1)), None);
    }
}
