//! Fetch sessions (KIP-227). The broker remembers which partitions a consumer reads, so that a request lists
//! only what changed and a response carries only what is new.
//!
//! The caller supplies the time and the session IDs. This module does not read any records.
//!
//! In a follower's session, idle partitions [rest](klamm_storage::partition::resting), and a request resolves to the
//! other partitions only.
//!
//! **Invariants:**
//! - A session's epoch increases by one with each request and wraps around to 1.
//! - There are at most `slots_max` sessions, with at most [`PARTITIONS_MAX`] partitions in total.
//! - Partitions are served in session order. A partition that returned records moves to the end, so that no
//!   partition starves.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use klamm_protocol::ids::{BrokerEpoch, NodeId};
use klamm_protocol::time::MonoMs;
use klamm_util::ordered::CollectOrdered;
use klamm_util::sync::Poison;

use klamm_storage::partition::resting::{FollowerSession, Rest};
use klamm_storage::partition::waiters::WakeList;
use klamm_storage::read::plan::{FetchKey, FetchParams};

/// A session that has been unused for this long may be evicted for a new one. This is Kafka's
/// `min.incremental.fetch.session.eviction.ms`, which is also a constant there.
const EVICTION_MS: u64 = 120_000;

/// A session that has been unused for this long is closed. Its client has probably left, and can open another.
const EXPIRY_MS: u64 = 600_000;

/// The limit on partitions across all sessions, which take about 100 MiB. Beyond it, clients fetch without a
/// session.
const PARTITIONS_MAX: usize = 500_000;

/// How many more partitions a session may have than the cluster has. The extra ones may be partitions that
/// this broker does not know about yet.
pub(crate) const UNKNOWN_PARTITIONS_MAX: usize = 1_000;

/// The epoch that opens a session.
pub(crate) const INITIAL_EPOCH: i32 = 0;
/// The epoch that closes a session, or requests a fetch without one.
pub(crate) const FINAL_EPOCH: i32 = -1;

/// The offsets of a partition that were last sent to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SentOffsets {
    high_watermark: i64,
    log_start_offset: i64,
}

#[derive(Clone, Debug)]
struct CachedPartition {
    key: FetchKey,
    params: FetchParams,
    last_sent: Option<SentOffsets>,
}

/// The partitions of one session, in order.
#[derive(Debug, Default)]
pub(crate) struct SessionState {
    next_epoch: i32,
    uses_topic_ids: bool,
    next_position: u64,
    positions: BTreeMap<FetchKey, u64>,
    /// The partitions that are not resting, by their positions.
    order: BTreeMap<u64, CachedPartition>,
    /// The resting partitions, by their positions.
    resting: BTreeMap<u64, (CachedPartition, Rest)>,
    follower: Option<(FollowerId, FollowerSession)>,
}

/// Identifies the process of a follower.
pub(crate) type FollowerId = (NodeId, BrokerEpoch);

/// Removes duplicate partitions. The last entry for a partition wins, and takes the position of the first.
pub(crate) fn dedup_partitions(mut partitions: Vec<(FetchKey, FetchParams)>) -> Vec<(FetchKey, FetchParams)> {
    // Fast path: clients usually send the partitions sorted.
    if partitions.is_sorted_by(|(one, _), (next, _)| one < next) {
        return partitions;
    }
    let mut keys: Vec<&FetchKey> = partitions.iter().map(|(key, _)| key).collect();
    keys.sort_unstable();
    if !keys.is_sorted_by(|one, next| one < next) {
        let mut last: BTreeMap<FetchKey, FetchParams> = partitions.iter().cloned().collect_ordered();
        partitions.retain_mut(|(key, params)| last.remove(key).map(|last| *params = last).is_some());
    }
    partitions
}

/// The reason why a session request is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SessionError {
    /// `FETCH_SESSION_ID_NOT_FOUND`
    NotFound,
    /// `INVALID_FETCH_SESSION_EPOCH`
    InvalidEpoch,
    /// `FETCH_SESSION_TOPIC_ID_ERROR`
    TopicIdError,
}

/// Determines which partitions a response includes.
#[derive(Clone, Debug)]
pub(crate) enum FetchContext {
    /// All requested partitions, without a session.
    Sessionless,
    /// All requested partitions, in a new session.
    Full { session_id: i32, session: Arc<Mutex<SessionState>> },
    /// Only the partitions that changed.
    Incremental {
        session_id: i32,
        session: Arc<Mutex<SessionState>>,
        /// The session's next epoch, until a later request replaces this one.
        next_epoch: i32,
    },
}

/// The session fields of a Fetch request.
#[derive(Clone, Debug)]
pub(crate) struct SessionRequest {
    pub(crate) session_id: i32,
    pub(crate) epoch: i32,
    pub(crate) uses_topic_ids: bool,
    pub(crate) partitions: Vec<(FetchKey, FetchParams)>,
    pub(crate) forgotten: Vec<FetchKey>,
    /// The size that this request may grow its session to.
    pub(crate) partition_count_max: usize,
    /// The follower that sent the request, if it may replicate.
    pub(crate) follower: Option<FollowerId>,
}

struct Slot {
    session: Arc<Mutex<SessionState>>,
    last_used: MonoMs,
    opened: MonoMs,
    partition_count: usize,
    is_follower: bool,
}

/// All fetch sessions of the broker.
#[derive(Default)]
pub(crate) struct FetchSessions {
    slots_max: usize,
    by_id: Mutex<BTreeMap<i32, Slot>>,
    refused_count: AtomicU64,
    evicted_count: AtomicU64,
}

impl FetchSessions {
    pub(crate) fn new(slots_max: usize) -> Self {
        Self { slots_max, ..Self::default() }
    }

    /// Returns the number of resting partitions in all sessions.
    #[cfg(test)]
    pub(crate) fn resting_count(&self) -> usize {
        let by_id = self.by_id.lock().unpoisoned();
        by_id.values().map(|slot| slot.session.lock().unpoisoned().resting.len()).sum()
    }

    pub(crate) fn count(&self) -> usize {
        self.by_id.lock().unpoisoned().len()
    }

    /// Returns how many requests got no session because the cache was full.
    pub(crate) fn refused_count(&self) -> u64 {
        self.refused_count.load(Ordering::Relaxed)
    }

    pub(crate) fn evicted_count(&self) -> u64 {
        self.evicted_count.load(Ordering::Relaxed)
    }

    /// Resolves a request to its context and the partitions to read, in order.
    ///
    /// `random_id` generates candidate session IDs. Zero and negative IDs are skipped.
    pub(crate) fn resolve(
        &self,
        now: MonoMs,
        request: SessionRequest,
        random_id: impl FnMut() -> i32,
    ) -> Result<(FetchContext, Vec<(FetchKey, FetchParams)>), SessionError> {
        let is_full = request.epoch == FINAL_EPOCH || request.epoch == INITIAL_EPOCH;
        if !is_full {
            return self.resolve_incremental(now, request);
        }

        if request.session_id != 0 {
            self.close(request.session_id);
        }
        let context = self.open(now, &request, random_id);
        Ok((context, request.partitions))
    }

    /// Opens a session for a full request, if the client wants one and the cache can hold it.
    fn open(
        &self,
        now: MonoMs,
        request: &SessionRequest,
        mut random_id: impl FnMut() -> i32,
    ) -> FetchContext {
        if request.epoch == FINAL_EPOCH
            || request.partitions.is_empty()
            || request.partitions.len() > request.partition_count_max
        {
            return FetchContext::Sessionless;
        }

        let mut by_id = self.by_id.lock().unpoisoned();
        let is_follower = request.follower.is_some();
        let count_before = by_id.len();
        let fits = evict_to_fit(&mut by_id, self.slots_max, request.partitions.len(), is_follower, now);
        self.evicted_count.fetch_add((count_before - by_id.len()) as u64, Ordering::Relaxed);
        if !fits {
            self.refused_count.fetch_add(1, Ordering::Relaxed);
            return FetchContext::Sessionless;
        }

        let session_id = loop {
            let id = random_id();
            if id > 0 && !by_id.contains_key(&id) {
                break id;
            }
        };
        let mut state =
            SessionState { next_epoch: 1, uses_topic_ids: request.uses_topic_ids, ..Default::default() };
        for (key, params) in &request.partitions {
            state.put(key.clone(), params.clone());
        }

        let session = Arc::new(Mutex::new(state));
        let partition_count = request.partitions.len();
        by_id.insert(
            session_id,
            Slot { session: session.clone(), last_used: now, opened: now, partition_count, is_follower },
        );
        FetchContext::Full { session_id, session }
    }

    /// Applies a request's changes to its session, and returns the session's partitions.
    fn resolve_incremental(
        &self,
        now: MonoMs,
        request: SessionRequest,
    ) -> Result<(FetchContext, Vec<(FetchKey, FetchParams)>), SessionError> {
        let mut by_id = self.by_id.lock().unpoisoned();
        let slot = by_id.get_mut(&request.session_id).ok_or(SessionError::NotFound)?;
        slot.last_used = now;
        let session = slot.session.clone();
        drop(by_id);

        let mut state = session.lock().unpoisoned();
        if state.next_epoch != request.epoch {
            return Err(SessionError::InvalidEpoch);
        }
        if state.uses_topic_ids != request.uses_topic_ids {
            return Err(SessionError::TopicIdError);
        }

        state.next_epoch = if request.epoch == i32::MAX { 1 } else { request.epoch + 1 };
        let count_before = state.positions.len();
        for key in &request.forgotten {
            state.forget(key);
        }
        for (key, params) in request.partitions {
            state.put(key, params);
        }
        state.record_request(request.follower, now);

        let count = state.positions.len();
        if count == 0 {
            // The session is empty. As in Kafka, the client gets session ID 0 and starts over.
            drop(state);
            self.close(request.session_id);
            return Ok((FetchContext::Sessionless, Vec::new()));
        }

        let partitions: Vec<_> =
            state.order.values().map(|cached| (cached.key.clone(), cached.params.clone())).collect();
        let next_epoch = state.next_epoch;
        drop(state);

        if count != count_before {
            self.resize(request.session_id, count, request.partition_count_max)?;
        }
        Ok((FetchContext::Incremental { session_id: request.session_id, session, next_epoch }, partitions))
    }

    pub(crate) fn close(&self, session_id: i32) {
        let slot = self.by_id.lock().unpoisoned().remove(&session_id);
        // Ending thousands of rests takes a while, so the lock is released first.
        drop(slot);
    }

    /// Closes the sessions of clients that have left without closing them.
    pub(crate) fn expire(&self, now: MonoMs) {
        let is_expired = |_: &i32, slot: &mut Slot| now.since_ms(slot.last_used) >= EXPIRY_MS;
        let expired = Vec::from_iter(self.by_id.lock().unpoisoned().extract_if(.., is_expired));
        drop(expired);
    }

    /// Records a session's new size. A session that has grown too large is closed, and its client continues
    /// without one.
    fn resize(&self, session_id: i32, count: usize, count_max: usize) -> Result<(), SessionError> {
        let mut by_id = self.by_id.lock().unpoisoned();
        let slot = by_id.get_mut(&session_id).ok_or(SessionError::NotFound)?;
        let has_grown = count > std::mem::replace(&mut slot.partition_count, count);
        if has_grown && (count > count_max || partition_count(&by_id) > PARTITIONS_MAX) {
            by_id.remove(&session_id);
            return Err(SessionError::NotFound);
        }
        Ok(())
    }
}

impl FetchContext {
    /// Returns the session ID for the response.
    pub(crate) fn session_id(&self) -> i32 {
        match self {
            Self::Sessionless => 0,
            Self::Full { session_id, .. } | Self::Incremental { session_id, .. } => *session_id,
        }
    }

    /// Returns true if the client has not been sent one of these high watermarks. Without a session, that is unknown.
    pub(crate) fn has_unsent_watermark(
        &self,
        watermarks: &mut dyn Iterator<Item = (&FetchKey, i64)>,
    ) -> bool {
        let (Self::Full { session, .. } | Self::Incremental { session, .. }) = self else { return false };
        let session = session.lock().unpoisoned();
        for (key, watermark) in watermarks {
            let cached = session.positions.get(key).and_then(|position| session.order.get(position));
            if cached
                .is_some_and(|cached| cached.last_sent.is_none_or(|sent| sent.high_watermark < watermark))
            {
                return true;
            }
        }
        false
    }

    /// Returns the list of woken partitions, if any partition is resting.
    pub(crate) fn wake_list(&self) -> Option<Arc<WakeList>> {
        let session = self.current_session().filter(|session| !session.resting.is_empty())?;
        session.follower.as_ref().map(|(_, follower)| follower.woken().clone())
    }

    /// Ends the rests of the partitions that have changed, and returns those partitions. Returns `None` if a
    /// later request is using the session.
    pub(crate) fn take_woken(&self) -> Option<Vec<(FetchKey, FetchParams)>> {
        self.current_session().map(|mut session| session.take_woken())
    }

    /// Leaves a partition out of the following requests if `begin` returns a rest for the given token.
    pub(crate) fn rest(&self, key: &FetchKey, begin: &dyn Fn(&FollowerSession, u64) -> Option<Rest>) {
        if let Some(mut session) = self.current_session() {
            session.rest(key, begin);
        }
    }

    /// Returns the session of an incremental request, unless a later request is using it.
    fn current_session(&self) -> Option<MutexGuard<'_, SessionState>> {
        let Self::Incremental { session, next_epoch, .. } = self else { return None };
        Some(session.lock().unpoisoned()).filter(|state| state.next_epoch == *next_epoch)
    }

    /// Returns true if the partition belongs in the response, and records what the client is sent.
    pub(crate) fn update_partition(&self, key: &FetchKey, result: PartitionFetchSummary) -> bool {
        let (session, is_incremental) = match self {
            Self::Sessionless => return true,
            Self::Full { session, .. } => (session, false),
            Self::Incremental { session, .. } => (session, true),
        };
        session.lock().unpoisoned().update_partition(key, result) || !is_incremental
    }
}

/// The parts of a partition's fetch result that matter to a session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PartitionFetchSummary {
    pub(crate) has_records: bool,
    /// True for an error, a diverging epoch or a preferred replica. These are always sent.
    pub(crate) must_send: bool,
    /// True for an error. The partition's next result is then sent, whatever it contains.
    pub(crate) is_error: bool,
    pub(crate) high_watermark: i64,
    pub(crate) log_start_offset: i64,
}

impl SessionState {
    fn put(&mut self, key: FetchKey, params: FetchParams) {
        if let Some(&position) = self.positions.get(&key) {
            self.wake(position);
            self.order.get_mut(&position).expect("a partition that is not resting is in the order").params =
                params;
            return;
        }
        let position = self.next_position;
        self.next_position += 1;
        self.positions.insert(key.clone(), position);
        self.order.insert(position, CachedPartition { key, params, last_sent: None });
    }

    fn forget(&mut self, key: &FetchKey) {
        if let Some(position) = self.positions.remove(key) {
            self.order.remove(&position);
            self.resting.remove(&position);
        }
    }

    /// Counts a request as a fetch of the partitions that are still resting after it.
    fn record_request(&mut self, follower: Option<FollowerId>, now: MonoMs) {
        for position in self.woken_positions() {
            self.wake(position);
        }
        match &self.follower {
            Some((id, session)) if Some(*id) == follower => session.record_fetch(now),
            _ => {
                let resting = std::mem::take(&mut self.resting);
                self.order.extend(resting.into_iter().map(|(position, (cached, _))| (position, cached)));
                self.follower = follower.map(|id| (id, FollowerSession::new(id.0, now)));
            }
        }
    }

    fn rest(&mut self, key: &FetchKey, begin: &dyn Fn(&FollowerSession, u64) -> Option<Rest>) {
        if let Some((_, follower)) = &self.follower
            && let Some(&position) = self.positions.get(key)
            && let Entry::Occupied(cached) = self.order.entry(position)
            && let Some(rest) = begin(follower, position)
        {
            self.resting.insert(position, (cached.remove(), rest));
        }
    }

    /// Takes the positions of the resting partitions that have changed.
    fn woken_positions(&self) -> Vec<u64> {
        self.follower.as_ref().map_or_else(Vec::new, |(_, follower)| follower.woken().take())
    }

    fn take_woken(&mut self) -> Vec<(FetchKey, FetchParams)> {
        let positions = self.woken_positions();
        let wake = |position| self.wake(position).map(|cached| (cached.key.clone(), cached.params.clone()));
        positions.into_iter().filter_map(wake).collect()
    }

    /// Ends the rest of a partition, and returns that partition. Returns `None` if it is not resting.
    fn wake(&mut self, position: u64) -> Option<&CachedPartition> {
        let (cached, _) = self.resting.remove(&position)?;
        Some(self.order.entry(position).or_insert(cached))
    }

    fn update_partition(&mut self, key: &FetchKey, result: PartitionFetchSummary) -> bool {
        let Some(position) = self.positions.get(key).copied() else { return true };
        let Some(mut cached) = self.order.remove(&position) else { return true };
        let offsets =
            SentOffsets { high_watermark: result.high_watermark, log_start_offset: result.log_start_offset };
        let is_new = result.has_records || result.must_send || cached.last_sent != Some(offsets);
        cached.last_sent = if result.is_error { None } else { Some(offsets) };
        let mut new_position = position;
        if result.has_records {
            new_position = self.next_position;
            self.next_position += 1;
            self.positions.insert(cached.key.clone(), new_position);
        }
        self.order.insert(new_position, cached);
        is_new
    }
}

/// Returns true if a new session with `size` partitions fits, evicting others if necessary.
///
/// The least recently used session is evicted if it has been idle for longer than [`EVICTION_MS`]. Otherwise, a follower
/// evicts the smallest sessions of consumers. A consumer evicts one of them only if it is older than that, and if it is
/// smaller than the new one and therefore saves less traffic.
fn evict_to_fit(
    by_id: &mut BTreeMap<i32, Slot>,
    slots_max: usize,
    size: usize,
    is_follower: bool,
    now: MonoMs,
) -> bool {
    let may_displace = |slot: &Slot| {
        !slot.is_follower
            && (is_follower || now.since_ms(slot.opened) > EVICTION_MS && slot.partition_count < size)
    };
    let mut may_evict = size <= PARTITIONS_MAX;
    while by_id.len() >= slots_max || partition_count(by_id) + size > PARTITIONS_MAX {
        let oldest = by_id.iter().min_by_key(|(_, slot)| slot.last_used);
        let unused = oldest.filter(|(_, slot)| now.since_ms(slot.last_used) > EVICTION_MS);
        let smallest = || {
            by_id.iter().filter(|(_, slot)| may_displace(slot)).min_by_key(|(_, slot)| slot.partition_count)
        };
        let Some((&id, _)) = unused.or_else(smallest).filter(|_| may_evict) else { return false };
        by_id.remove(&id);
        may_evict = is_follower;
    }
    true
}

fn partition_count(by_id: &BTreeMap<i32, Slot>) -> usize {
    by_id.values().map(|slot| slot.partition_count).sum()
}

#[cfg(test)]
mod tests {
    use klamm_protocol::ids::{PartitionIndex, TopicId};

    use super::*;

    fn key(partition: i32) -> FetchKey {
        FetchKey { topic_id: TopicId::default(), topic: "t".into(), partition: PartitionIndex(partition) }
    }

    fn fetch_params(offset: i64) -> FetchParams {
        FetchParams {
            fetch_offset: offset,
            bytes_max: 1,
            current_leader_epoch: -1,
            last_fetched_epoch: -1,
            log_start_offset: -1,
            omits_records: false,
        }
    }

    fn request(session_id: i32, epoch: i32, partitions: &[(i32, i64)], forgotten: &[i32]) -> SessionRequest {
        SessionRequest {
            partition_count_max: usize::MAX,
            follower: None,
            session_id,
            epoch,
            uses_topic_ids: false,
            partitions: partitions.iter().map(|(p, offset)| (key(*p), fetch_params(*offset))).collect(),
            forgotten: forgotten.iter().map(|p| key(*p)).collect(),
        }
    }

    fn empty_result(high_watermark: i64) -> PartitionFetchSummary {
        PartitionFetchSummary {
            has_records: false,
            must_send: false,
            is_error: false,
            high_watermark,
            log_start_offset: 0,
        }
    }

    fn order(partitions: &[(FetchKey, FetchParams)]) -> Vec<(i32, i64)> {
        partitions.iter().map(|(key, params)| (key.partition.0, params.fetch_offset)).collect()
    }

    #[test]
    fn incremental_responses_include_only_changed_partitions() {
        let sessions = FetchSessions::new(10);
        let now = MonoMs(0);
        let (context, all) =
            sessions.resolve(now, request(0, 0, &[(0, 5), (1, 6), (2, 7)], &[]), || 9).unwrap();
        assert_eq!(context.session_id(), 9);
        assert_eq!(order(&all), [(0, 5), (1, 6), (2, 7)]);
        for partition in 0..3 {
            assert!(
                context.update_partition(&key(partition), empty_result(1)),
                "a full response includes every partition"
            );
        }
        let (context, all) = sessions.resolve(now, request(9, 1, &[(1, 8)], &[2]), || 0).unwrap();
        assert_eq!(order(&all), [(0, 5), (1, 8)]);
        assert!(!context.update_partition(&key(0), empty_result(1)), "nothing changed");
        assert!(context.update_partition(&key(1), empty_result(2)), "the high watermark changed");
        assert!(
            context.update_partition(&key(0), PartitionFetchSummary { has_records: true, ..empty_result(1) })
        );
        let (_, all) = sessions.resolve(now, request(9, 2, &[], &[]), || 0).unwrap();
        assert_eq!(order(&all), [(1, 8), (0, 5)], "a partition that returned records moves to the end");
    }

    #[test]
    fn only_an_unused_session_expires() {
        let sessions = FetchSessions::new(10);
        for id in [1, 2] {
            sessions.resolve(MonoMs(0), request(0, 0, &[(0, 0)], &[]), || id).unwrap();
        }
        sessions.resolve(MonoMs(1), request(2, 1, &[], &[]), || 0).unwrap();

        sessions.expire(MonoMs(EXPIRY_MS));

        let resume =
            |id, epoch| sessions.resolve(MonoMs(EXPIRY_MS), request(id, epoch, &[], &[]), || 0).err();
        assert_eq!([resume(1, 1), resume(2, 2)], [Some(SessionError::NotFound), None]);
    }

    #[test]
    fn errors_are_always_sent_and_so_is_the_next_result() {
        let sessions = FetchSessions::new(10);
        let (context, _) = sessions.resolve(MonoMs(0), request(0, 0, &[(0, 0)], &[]), || 4).unwrap();
        let error = PartitionFetchSummary { must_send: true, is_error: true, ..empty_result(-1) };
        assert!(context.update_partition(&key(0), error));
        let (context, _) = sessions.resolve(MonoMs(0), request(4, 1, &[], &[]), || 0).unwrap();
        assert!(context.update_partition(&key(0), error));
        assert!(context.update_partition(&key(0), empty_result(-1)));
        assert!(!context.update_partition(&key(0), empty_result(-1)));
    }

    #[test]
    fn a_session_without_partitions_is_closed() {
        let sessions = FetchSessions::new(10);
        sessions.resolve(MonoMs(0), request(0, 0, &[(0, 0)], &[]), || 4).unwrap();
        let (context, all) = sessions.resolve(MonoMs(0), request(4, 1, &[], &[0]), || 0).unwrap();
        assert_eq!((context.session_id(), all.len(), sessions.count()), (0, 0, 0));
    }

    #[test]
    fn invalid_session_ids_and_epochs_are_rejected() {
        let sessions = FetchSessions::new(10);
        let error_for = |r| sessions.resolve(MonoMs(0), r, || 3).err();
        assert_eq!(error_for(request(3, 1, &[], &[])), Some(SessionError::NotFound));
        assert_eq!(error_for(request(0, 0, &[(0, 0)], &[])), None);
        assert_eq!(error_for(request(3, 2, &[], &[])), Some(SessionError::InvalidEpoch));
        let by_id = SessionRequest { uses_topic_ids: true, ..request(3, 1, &[], &[]) };
        assert_eq!(error_for(by_id), Some(SessionError::TopicIdError));
        assert_eq!(error_for(request(3, -1, &[], &[])), None);
        assert_eq!(
            error_for(request(3, 1, &[], &[])),
            Some(SessionError::NotFound),
            "the session was closed"
        );
    }

    #[test]
    fn a_larger_session_evicts_a_smaller_old_one() {
        let sessions = FetchSessions::new(2);
        let mut next = 0;
        let mut open = |now, size| {
            let next_id = || {
                next += 1;
                next
            };
            let partitions: Vec<_> = (0..size).map(|partition| (partition, 0)).collect();
            sessions.resolve(MonoMs(now), request(0, 0, &partitions, &[]), next_id).unwrap().0.session_id()
        };
        assert_eq!((open(0, 3), open(0, 2)), (1, 2));
        for (session, epoch) in [(1, 1), (2, 1)] {
            sessions.resolve(MonoMs(EVICTION_MS), request(session, epoch, &[], &[]), || 0).unwrap();
        }
        assert_eq!(open(EVICTION_MS, 9), 0, "both sessions are too new to evict");
        assert_eq!(open(EVICTION_MS + 1, 2), 0, "no larger than the smallest");
        assert_eq!(open(EVICTION_MS + 1, 3), 3);
        let error = sessions.resolve(MonoMs(EVICTION_MS + 1), request(2, 2, &[], &[]), || 0).err();
        assert_eq!(error, Some(SessionError::NotFound));
    }

    #[test]
    fn the_last_entry_for_a_duplicate_partition_wins() {
        let deduped = |partitions: &[(i32, i64)]| {
            let entries =
                partitions.iter().map(|(partition, offset)| (key(*partition), fetch_params(*offset)));
            order(&dedup_partitions(entries.collect()))
        };
        assert_eq!(deduped(&[(0, 1), (1, 2)]), [(0, 1), (1, 2)]);
        assert_eq!(deduped(&[(1, 2), (0, 1)]), [(1, 2), (0, 1)]);
        assert_eq!(deduped(&[(1, 2), (0, 1), (1, 3), (1, 4)]), [(1, 4), (0, 1)]);
    }

    #[test]
    fn a_full_cache_creates_no_session_until_one_is_idle() {
        let sessions = FetchSessions::new(1);
        let mut next = 0;
        let mut open = |now| {
            let next_id = || {
                next += 1;
                next
            };
            sessions.resolve(MonoMs(now), request(0, 0, &[(0, 0)], &[]), next_id).unwrap().0.session_id()
        };
        assert_eq!(open(0), 1);
        assert_eq!(open(EVICTION_MS), 0);
        assert_eq!(open(EVICTION_MS + 1), 2);
    }

    #[test]
    fn partition_counts_are_limited_per_session_and_in_total() {
        let sessions = FetchSessions::new(10);
        let resolve = |id, epoch, partitions: std::ops::Range<usize>, partition_count_max| {
            let partitions: Vec<_> = partitions.map(|index| (index as i32, 0)).collect();
            let request = SessionRequest { partition_count_max, ..request(id, epoch, &partitions, &[]) };
            sessions.resolve(MonoMs(0), request, || id).map(|(context, _)| context.session_id())
        };
        assert_eq!(resolve(1, 0, 0..4, 3), Ok(0));
        assert_eq!(resolve(1, 0, 0..2, 3), Ok(1));
        assert_eq!(resolve(1, 1, 2..3, 3), Ok(1));
        assert_eq!(resolve(1, 2, 3..4, 3), Err(SessionError::NotFound));
        assert_eq!(resolve(2, 0, 0..1, 3), Ok(2));
        sessions.resize(2, PARTITIONS_MAX - 2, usize::MAX).unwrap();
        assert_eq!(resolve(3, 0, 0..3, 3), Ok(0));
        assert_eq!(resolve(3, 0, 0..2, 3), Ok(3));
        assert_eq!(resolve(3, 1, 2..3, 3), Err(SessionError::NotFound));
    }

    #[test]
    fn a_follower_displaces_a_consumer_but_not_the_other_way_round() {
        let sessions = FetchSessions::new(1);
        let open = |ms, request, id| sessions.resolve(MonoMs(ms), request, || id).unwrap().0.session_id();
        let consumer = request(0, 0, &[(0, 0), (1, 0)], &[]);
        let follower = |id, epoch| SessionRequest {
            follower: Some((NodeId(2), BrokerEpoch(1))),
            ..request(id, epoch, &[(0, 0)], &[])
        };
        assert_eq!(open(0, consumer.clone(), 1), 1);
        assert_eq!(open(1, follower(0, 0), 2), 2);

        assert_eq!(open(2 * EVICTION_MS, follower(2, 1), 3), 2);
        assert_eq!(open(2 * EVICTION_MS, consumer, 4), 0);
        assert_eq!(sessions.refused_count(), 1);
    }
}
