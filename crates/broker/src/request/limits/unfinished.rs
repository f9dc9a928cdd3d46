//! Tracks partially received requests, and chooses which one to evict when others need the memory.
//!
//! This module does no I/O and takes the current time as an argument. It frees nothing itself: an evicted
//! request's connection closes. Time during which a request could not be read for lack of memory does not
//! count against its peer. The owner that holds the most memory loses its requests first, and an owner within
//! an equal share may overdraw the budget instead of waiting for that owner.
//!
//! Requests that each hold a part of the budget could wait for one another forever. The oldest of them therefore gets an
//! *overdraft*: it may grow without limit until it is complete or evicted.
//!
//! **Invariants:** no request is evicted whose peer has had less than [`GRACE_MS`] to send it. At most one request has the
//! overdraft. While requests wait, one of them can grow, or memory is held by a request that needs no more.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use klamm_protocol::time::MonoMs;
use klamm_util::sync::Poison;
use tokio::sync::Notify;

/// The minimum time that a peer gets to send a request.
const GRACE_MS: u64 = 2_000;

/// All partially received requests that hold more memory than every connection is guaranteed.
#[derive(Debug, Default)]
pub(crate) struct UnfinishedRequests {
    registry: Mutex<Registry>,
}

#[derive(Debug, Default)]
struct Registry {
    next_id: u64,
    by_id: BTreeMap<u64, RequestProgress>,
    by_owner: BTreeMap<Arc<str>, Owner>,
    /// The bytes held by the requests that wait for more.
    starved_bytes: usize,
    /// The request that may grow without limit.
    overdraft: Option<u64>,
}

/// How far a request that finds the budget used up may exceed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Allowance {
    /// It must wait.
    None,
    /// Others have crowded its owner out.
    FairShare,
    /// It has the overdraft.
    Unlimited,
}

#[derive(Debug, Default)]
struct Owner {
    request_count: usize,
    held_bytes: usize,
}

impl Registry {
    fn remove(&mut self, id: u64) -> Option<RequestProgress> {
        let progress = self.by_id.remove(&id)?;
        let owner = self.by_owner.get_mut(&progress.owner).expect("every request has an owner");
        owner.request_count -= 1;
        owner.held_bytes -= progress.held_bytes;
        self.starved_bytes -= progress.starved_bytes();
        self.overdraft.take_if(|holder| *holder == id);
        if owner.request_count == 0 {
            self.by_owner.remove(&progress.owner);
        }
        Some(progress)
    }

    /// Returns true if other owners compete for a budget of `bytes_max`, and this request's owner holds less
    /// than an equal share.
    fn is_within_share(&self, request: &RequestProgress, bytes_max: usize) -> bool {
        self.by_owner.len() > 1 && self.by_owner[&request.owner].held_bytes < bytes_max / self.by_owner.len()
    }
}

#[derive(Debug)]
struct RequestProgress {
    owner: Arc<str>,
    started_at: MonoMs,
    bytes: usize,
    /// The number of bytes that the request holds of the budget.
    held_bytes: usize,
    /// How long the request was starved of memory, excluding the current period of starvation.
    starved_ms: u64,
    starved_since: Option<MonoMs>,
    eviction: Arc<RequestEviction>,
}

impl RequestProgress {
    fn starved_bytes(&self) -> usize {
        self.starved_since.map_or(0, |_| self.held_bytes)
    }

    fn readable_ms(&self, now: MonoMs) -> u64 {
        let starving_ms = self.starved_since.map_or(0, |since| now.since_ms(since));
        now.since_ms(self.started_at).saturating_sub(self.starved_ms + starving_ms)
    }
}

/// Signals to a connection that its request has been evicted.
#[derive(Debug, Default)]
pub(crate) struct RequestEviction {
    is_evicted: AtomicBool,
    notify: Notify,
}

impl RequestEviction {
    /// Resolves once the request has been evicted.
    pub(crate) async fn evicted(&self) {
        self.notify.notified().await;
    }
}

/// A partially received request. It is tracked until it is dropped.
#[derive(Debug)]
pub(crate) struct UnfinishedRequest {
    requests: Arc<UnfinishedRequests>,
    id: u64,
    eviction: Arc<RequestEviction>,
}

impl UnfinishedRequests {
    /// Starts tracking a request.
    pub(crate) fn begin(
        self: &Arc<Self>,
        owner: Arc<str>,
        now: MonoMs,
        eviction: Arc<RequestEviction>,
    ) -> UnfinishedRequest {
        eviction.is_evicted.store(false, Ordering::Relaxed);
        let progress = RequestProgress {
            owner: owner.clone(),
            started_at: now,
            held_bytes: 0,
            bytes: 0,
            starved_ms: 0,
            starved_since: None,
            eviction: eviction.clone(),
        };
        let mut registry = self.registry.lock().unpoisoned();
        let id = registry.next_id;
        registry.next_id += 1;
        registry.by_id.insert(id, progress);
        registry.by_owner.entry(owner).or_default().request_count += 1;
        UnfinishedRequest { requests: self.clone(), id, eviction }
    }

    /// Frees memory by evicting the slowest request of the owner that holds the most. If none of them is slow,
    /// they may be waiting for the overdraft, so its holder must not be slow either.
    pub(crate) fn evict_one(&self, now: MonoMs) {
        let mut registry = self.registry.lock().unpoisoned();
        let Some((largest, _)) = registry.by_owner.iter().max_by_key(|(_, owner)| owner.held_bytes) else {
            return;
        };
        let slow = registry.by_id.iter().filter(|(_, request)| request.readable_ms(now) >= GRACE_MS);
        let slowest = slow
            .filter(|(id, request)| request.owner == *largest || registry.overdraft == Some(**id))
            .min_by_key(|(_, request)| {
                (request.owner != *largest, request.bytes as u64 / request.readable_ms(now))
            });
        let id = slowest.map(|(id, _)| *id);
        if let Some(evicted) = id.and_then(|id| registry.remove(id)) {
            evicted.eviction.is_evicted.store(true, Ordering::Relaxed);
            evicted.eviction.notify.notify_one();
        }
    }
}

impl UnfinishedRequest {
    /// Records how many bytes have arrived, how much of the budget the request holds, and whether it is waiting for memory.
    pub(crate) fn record_progress(&self, now: MonoMs, bytes: usize, held_bytes: usize, is_starved: bool) {
        let registry = &mut *self.requests.registry.lock().unpoisoned();
        let Some(progress) = registry.by_id.get_mut(&self.id) else { return };
        let owner = registry.by_owner.get_mut(&progress.owner).expect("every request has an owner");
        owner.held_bytes = owner.held_bytes - progress.held_bytes + held_bytes;
        registry.starved_bytes =
            registry.starved_bytes - progress.starved_bytes() + if is_starved { held_bytes } else { 0 };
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

    /// Decides whether this request may grow, although `used_bytes` of a budget of `bytes_max` leave no room for that.
    pub(crate) fn allowance(&self, used_bytes: usize, bytes_max: usize) -> Allowance {
        let mut registry = self.requests.registry.lock().unpoisoned();
        let Some(progress) = registry.by_id.get(&self.id) else { return Allowance::None };
        if registry.overdraft == Some(self.id) {
            return Allowance::Unlimited;
        }
        if registry.is_within_share(progress, bytes_max) {
            return Allowance::FairShare;
        }

        // The other requests release their memory without help. Overdrafts would otherwise pile up behind a slow disk or reader.
        let unstarved_bytes = used_bytes.saturating_sub(registry.starved_bytes);
        let is_in_line = |request: &RequestProgress| {
            request.starved_since.is_some() && !registry.is_within_share(request, bytes_max)
        };
        if registry.overdraft.is_some()
            || unstarved_bytes > bytes_max
            || registry.by_id.range(..self.id).any(|(_, older)| is_in_line(older))
        {
            return Allowance::None;
        }
        registry.overdraft = Some(self.id);
        Allowance::Unlimited
    }

    pub(crate) fn is_evicted(&self) -> bool {
        self.eviction.is_evicted.load(Ordering::Relaxed)
    }
}

impl Drop for UnfinishedRequest {
    fn drop(&mut self) {
        self.requests.registry.lock().unpoisoned().remove(self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begin(
        requests: &Arc<UnfinishedRequests>,
        now_ms: u64,
        bytes: usize,
        is_starved: bool,
    ) -> UnfinishedRequest {
        let request = requests.begin("ann".into(), MonoMs(now_ms), Arc::default());
        request.record_progress(MonoMs(now_ms), bytes, bytes, is_starved);
        request
    }

    #[test]
    fn the_slowest_request_is_evicted_but_none_within_its_grace_period() {
        let requests = Arc::default();
        let starved = begin(&requests, 0, 1, true);
        let quick = begin(&requests, 0, 1_000_000, false);
        let slow = begin(&requests, 0, 20_000, false);
        let new = begin(&requests, 5_000, 0, false);
        let evicted = || [&starved, &quick, &slow, &new].map(UnfinishedRequest::is_evicted);
        requests.evict_one(MonoMs(GRACE_MS - 1));
        assert_eq!(evicted(), [false; 4]);
        requests.evict_one(MonoMs(5_001));
        assert_eq!(evicted(), [false, false, true, false]);
        requests.evict_one(MonoMs(5_001));
        requests.evict_one(MonoMs(5_001));
        assert_eq!(evicted(), [false, true, true, false]);
        // The starved request's grace period starts only once it can be read.
        starved.record_progress(MonoMs(5_001), 1, 1, false);
        requests.evict_one(MonoMs(5_002));
        assert!(!starved.is_evicted());
        requests.evict_one(MonoMs(5_001 + GRACE_MS));
        assert!(starved.is_evicted());
    }

    #[test]
    fn the_owner_that_holds_the_most_is_evicted_first() {
        let requests = Arc::default();
        let anns = begin(&requests, 0, 10, false);
        assert_eq!(anns.allowance(300, 100), Allowance::None, "there is no competing owner");
        let bobs = requests.begin("bob".into(), MonoMs(0), Arc::default());
        bobs.record_progress(MonoMs(0), 90, 90, false);
        assert_eq!(
            [&anns, &bobs].map(|request| request.allowance(300, 100)),
            [Allowance::FairShare, Allowance::None]
        );
        requests.evict_one(MonoMs(GRACE_MS));
        assert_eq!([&anns, &bobs].map(UnfinishedRequest::is_evicted), [false, true]);
    }

    #[test]
    fn the_oldest_waiting_request_keeps_the_overdraft_until_it_ends() {
        let requests = Arc::default();
        let [first, second, third] = [0, 1, 2].map(|at| begin(&requests, at, 100, true));
        let has_overdraft = |request: &UnfinishedRequest, used_bytes| {
            request.allowance(used_bytes, 300) == Allowance::Unlimited
        };
        assert_eq!(
            [&third, &second, &first].map(|request| has_overdraft(request, 300)),
            [false, false, true]
        );

        first.record_progress(MonoMs(3), 500, 500, false);
        assert_eq!([&second, &first].map(|request| has_overdraft(request, 700)), [false, true]);
        drop(first);
        assert!(!has_overdraft(&second, 700), "the complete request still holds its memory");
        assert_eq!([&third, &second].map(|request| has_overdraft(request, 200)), [false, true]);
    }

    #[test]
    fn a_slow_holder_of_the_overdraft_is_evicted_although_another_owner_holds_more() {
        let requests: Arc<UnfinishedRequests> = Arc::default();
        let bobs = requests.begin("bob".into(), MonoMs(0), Arc::default());
        bobs.record_progress(MonoMs(0), 60, 60, false);
        let anns = begin(&requests, 0, 70, true);
        assert_eq!(
            [&bobs, &anns].map(|request| request.allowance(130, 100)),
            [Allowance::Unlimited, Allowance::None]
        );

        requests.evict_one(MonoMs(GRACE_MS));
        assert_eq!([&bobs, &anns].map(UnfinishedRequest::is_evicted), [true, false]);
        assert_eq!(anns.allowance(70, 100), Allowance::Unlimited);
    }
}
