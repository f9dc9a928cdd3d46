//! Tracks partially received requests, and chooses which one to evict when others need the memory.
//!
//! This module does no I/O and takes the current time as an argument. It frees nothing itself: an evicted
//! request's connection closes. Time during which a request could not be read for lack of memory does not
//! count against its peer. The owner that holds the most memory loses its requests first, and an owner within
//! an equal share may overdraw the budget instead of waiting for that owner.
//!
//! **Invariant:** while an old request can be read, no request is evicted whose peer has had less than
//! [`GRACE_MS`] to send it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use klamm_protocol::time::MonoMs;
use tokio::sync::Notify;

/// The minimum time that a peer gets to send a request.
const GRACE_MS: u64 = 2_000;
/// If no request has obtained memory for this long, the requests are waiting for one another.
const DEADLOCK_MS: u64 = 5_000;

/// All partially received requests that hold more memory than every connection is guaranteed.
#[derive(Debug, Default)]
pub(crate) struct UnfinishedRequests {
    all: Mutex<Registered>,
}

#[derive(Debug, Default)]
struct Registered {
    next_id: u64,
    by_id: BTreeMap<u64, Progress>,
    by_owner: BTreeMap<Arc<str>, Owner>,
}

#[derive(Debug, Default)]
struct Owner {
    request_count: usize,
    held_bytes: usize,
}

impl Registered {
    fn remove(&mut self, id: u64) -> Option<Progress> {
        let progress = self.by_id.remove(&id)?;
        let owner = self.by_owner.get_mut(&progress.owner).expect("every request has an owner");
        owner.request_count -= 1;
        owner.held_bytes -= progress.held_bytes;
        if owner.request_count == 0 {
            self.by_owner.remove(&progress.owner);
        }
        Some(progress)
    }
}

#[derive(Debug)]
struct Progress {
    owner: Arc<str>,
    began: MonoMs,
    bytes: usize,
    /// The number of bytes that the request holds of the budget.
    held_bytes: usize,
    /// How long the request was starved of memory, excluding the current period of starvation.
    starved_ms: u64,
    starved_since: Option<MonoMs>,
    dismissal: Arc<Dismissal>,
}

impl Progress {
    fn readable_ms(&self, now: MonoMs) -> u64 {
        let starving_ms = self.starved_since.map_or(0, |since| now.since_ms(since));
        now.since_ms(self.began).saturating_sub(self.starved_ms + starving_ms)
    }
}

/// Signals to a connection that its request has been evicted.
#[derive(Debug, Default)]
pub(crate) struct Dismissal {
    is_told: AtomicBool,
    notify: Notify,
}

impl Dismissal {
    /// Resolves once the request has been evicted.
    pub(crate) async fn told(&self) {
        self.notify.notified().await;
    }
}

/// A partially received request. It is tracked until it is dropped.
#[derive(Debug)]
pub(crate) struct UnfinishedRequest {
    requests: Arc<UnfinishedRequests>,
    id: u64,
    dismissal: Arc<Dismissal>,
}

impl UnfinishedRequests {
    /// Starts tracking a request.
    pub(crate) fn begin(
        self: &Arc<Self>,
        owner: Arc<str>,
        now: MonoMs,
        dismissal: Arc<Dismissal>,
    ) -> UnfinishedRequest {
        dismissal.is_told.store(false, Ordering::Relaxed);
        let progress = Progress {
            owner: owner.clone(),
            began: now,
            held_bytes: 0,
            bytes: 0,
            starved_ms: 0,
            starved_since: None,
            dismissal: dismissal.clone(),
        };
        let mut all = self.all.lock().expect("no code panics while holding this lock");
        let id = all.next_id;
        all.next_id += 1;
        all.by_id.insert(id, progress);
        all.by_owner.entry(owner).or_default().request_count += 1;
        UnfinishedRequest { requests: self.clone(), id, dismissal }
    }

    /// Frees memory by evicting the slowest request of the owner that holds the most. If all of that owner's
    /// requests are stuck waiting for memory, the newest is evicted.
    pub(crate) fn dismiss_one(&self, now: MonoMs) {
        let mut all = self.all.lock().expect("no code panics while holding this lock");
        let Some((largest, _)) = all.by_owner.iter().max_by_key(|(_, owner)| owner.held_bytes) else {
            return;
        };
        let requests = || all.by_id.iter().filter(|(_, one)| one.owner == *largest);
        let slow = requests().filter(|(_, one)| one.readable_ms(now) >= GRACE_MS);
        let slowest = slow.min_by_key(|(_, one)| one.bytes as u64 / one.readable_ms(now));
        let is_stuck =
            |one: &Progress| one.starved_since.is_some_and(|since| now.since_ms(since) >= DEADLOCK_MS);
        let newest = || requests().next_back().filter(|_| requests().all(|(_, one)| is_stuck(one)));
        let id = slowest.or_else(newest).map(|(id, _)| *id);
        if let Some(gone) = id.and_then(|id| all.remove(id)) {
            gone.dismissal.is_told.store(true, Ordering::Relaxed);
            gone.dismissal.notify.notify_one();
        }
    }
}

impl UnfinishedRequest {
    /// Records how many bytes have arrived, how much of the budget the request holds, and whether it is waiting for memory.
    pub(crate) fn note(&self, now: MonoMs, bytes: usize, held_bytes: usize, is_starved: bool) {
        let all = &mut *self.requests.all.lock().expect("no code panics while holding this lock");
        let Some(progress) = all.by_id.get_mut(&self.id) else { return };
        let owner = all.by_owner.get_mut(&progress.owner).expect("every request has an owner");
        owner.held_bytes = owner.held_bytes - progress.held_bytes + held_bytes;
        progress.held_bytes = held_bytes;
        progress.bytes = bytes;
        match progress.starved_since {
            None if is_starved => progress.starved_since = Some(now),
            Some(since) if !is_starved => {
                progress.starved_ms += now.since_ms(since);
                progress.starved_since = None;
            }
            _ => {}
        }
    }

    /// Returns true if other owners compete for a budget of `bytes_max`, and this request's owner holds less
    /// than an equal share.
    pub(crate) fn is_within_share(&self, bytes_max: usize) -> bool {
        let all = self.requests.all.lock().expect("no code panics while holding this lock");
        let Some(progress) = all.by_id.get(&self.id) else { return false };
        all.by_owner.len() > 1 && all.by_owner[&progress.owner].held_bytes < bytes_max / all.by_owner.len()
    }

    pub(crate) fn has_to_go(&self) -> bool {
        self.dismissal.is_told.load(Ordering::Relaxed)
    }
}

impl Drop for UnfinishedRequest {
    fn drop(&mut self) {
        self.requests.all.lock().expect("no code panics while holding this lock").remove(self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begin(
        requests: &Arc<UnfinishedRequests>,
        at: u64,
        bytes: usize,
        is_starved: bool,
    ) -> UnfinishedRequest {
        let request = requests.begin("ann".into(), MonoMs(at), Arc::default());
        request.note(MonoMs(at), bytes, bytes, is_starved);
        request
    }

    #[test]
    fn the_slowest_request_is_evicted_but_none_within_its_grace_period() {
        let requests = Arc::default();
        let starved = begin(&requests, 0, 1, true);
        let quick = begin(&requests, 0, 1_000_000, false);
        let slow = begin(&requests, 0, 20_000, false);
        let new = begin(&requests, 5_000, 0, false);
        let gone = || [&starved, &quick, &slow, &new].map(UnfinishedRequest::has_to_go);
        requests.dismiss_one(MonoMs(GRACE_MS - 1));
        assert_eq!(gone(), [false; 4]);
        requests.dismiss_one(MonoMs(5_001));
        assert_eq!(gone(), [false, false, true, false]);
        requests.dismiss_one(MonoMs(5_001));
        requests.dismiss_one(MonoMs(5_001));
        assert_eq!(gone(), [false, true, true, false]);
        // The starved request's grace period starts only once it can be read.
        starved.note(MonoMs(5_001), 1, 1, false);
        requests.dismiss_one(MonoMs(5_002));
        assert!(!starved.has_to_go());
        requests.dismiss_one(MonoMs(5_001 + GRACE_MS));
        assert!(starved.has_to_go());
    }

    #[test]
    fn the_owner_that_holds_the_most_is_evicted_first() {
        let requests = Arc::default();
        let anns = begin(&requests, 0, 10, false);
        assert!(!anns.is_within_share(100), "there is no competing owner");
        let bobs = requests.begin("bob".into(), MonoMs(0), Arc::default());
        bobs.note(MonoMs(0), 90, 90, false);
        assert_eq!([&anns, &bobs].map(|request| request.is_within_share(100)), [true, false]);
        requests.dismiss_one(MonoMs(GRACE_MS));
        assert_eq!([&anns, &bobs].map(UnfinishedRequest::has_to_go), [false, true]);
    }

    #[test]
    fn the_newest_request_is_evicted_to_break_a_deadlock() {
        let requests = Arc::default();
        let all = [0, 1, 2].map(|at| begin(&requests, at, 100, true));
        requests.dismiss_one(MonoMs(DEADLOCK_MS));
        assert!(all.iter().all(|one| !one.has_to_go()));
        requests.dismiss_one(MonoMs(DEADLOCK_MS + 2));
        assert_eq!(all.each_ref().map(UnfinishedRequest::has_to_go), [false, false, true]);
    }
}
