//! The replica fetchers, which copy partitions from their leaders with several tasks and connections per leader
//! (see [`lanes`]).
//!
//! For a topic whose records are committed only once they are flushed, the fetcher flushes before the next
//! fetch, so the offset that it reports to the leader is durable. One flush round covers all partitions of a
//! response.
//!
//! The fetcher goes through all its partitions only when something has happened that can affect any of them. Otherwise it
//! repeats its request, and looks only at the partitions that were in the last response.
//!
//! A partition in a full directory is not fetched, because a fetch would bring it back into the ISR. It only
//! follows its leader's log start offset, so that deleting records frees space on this broker too.
//!
//! **Invariant:** a failure in one partition does not delay any other.

mod lanes;
mod offsets;
mod rescue;
mod response;
mod supervisor;
mod tiered;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::join_all;
use klamm_cluster::controller::BrokerIdentity;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset};
use klamm_protocol::messages::fetch::{
    FetchPartition, FetchRequest, FetchResponse, FetchTopic, ForgottenTopic, ReplicaState,
};
use klamm_protocol::time::MonoMs;
use klamm_protocol::wire::Request;
use klamm_replication::follower::FetchPosition;
use klamm_replication::session::Session;
use tokio::sync::watch;

use self::lanes::{Group, Lane, Lanes, Share};
use self::supervisor::fetcher_count;
pub(crate) use self::supervisor::run;
use crate::broker::Broker;
use crate::broker::throttles::{Side, Throttles};
use crate::peers::connection::{Peer, PeerError, with_timeout};
use klamm_host::Pool;
use klamm_storage::partition::Partition;
use klamm_storage::shared::{Key, Partitions};

/// The first version with topic IDs.
const FETCH_VERSION_MIN: i16 = 13;
/// How long a fetch waits for records while a partition changes lanes.
const HANDOVER_WAIT_MS: u64 = 5;

/// How long a fetch may go on waiting after the leader has gained a new partition, whose first write needs this replica.
const NEW_PARTITION_WAIT_MS: u64 = 20;
/// For this long after a new partition, fetches wait only half that time. Abandoning a fetch costs a connection, and
/// topics are often created in series.
const SHORT_WAITS_MS: u64 = 500;

/// How long a request may be repeated. The fetcher then looks at all its partitions again, in case it has missed a change.
const REPEAT_MS_MAX: u64 = 30_000;

/// The state of one partition that a Fetch request reports to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FetchState {
    position: FetchPosition,
    last_epoch: LeaderEpoch,
    log_start: Offset,
    durable_log_start: Offset,
}

impl FetchState {
    fn from_partition(partition: &Partition) -> Self {
        let limits = partition.view.limits();
        let position = FetchPosition { leader_epoch: partition.leader_epoch(), offset: limits.end.offset };
        let last_epoch = partition.view.latest_epoch().unwrap_or(LeaderEpoch(-1));
        Self {
            position,
            last_epoch,
            log_start: limits.log_start,
            durable_log_start: partition.durable_log_start(),
        }
    }
}

/// Counts the local events after which the fetcher must look at all its partitions again.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Versions {
    /// This is `None` while roles are changing.
    roles: Option<u64>,
    /// The leader needs the new log start offset after a removal, because it sends consumers to this replica.
    removals: u64,
}

/// What one Fetch request asks for.
struct Round {
    requested: BTreeMap<Key, FetchState>,
    /// If the request repeats the previous one, the only partitions whose states may differ.
    updated: Option<Vec<(Key, FetchState)>>,
    /// The requested partitions that have waited for a throttle.
    throttled: BTreeSet<Key>,
    bytes_max: u64,
    /// The time until a partition that is left out becomes due.
    wait_ms_max: u64,
}

impl Round {
    /// Leaves out the throttled partitions whose budget is used up, and limits the response for the others.
    fn throttle(&mut self, throttles: &Throttles, partitions: &Partitions, now: MonoMs) {
        for (key, partition) in partitions.iter().filter(|(_, partition)| partition.is_catching_up()) {
            let Some(limit) = throttles.limit(partition).filter(|_| self.requested.contains_key(key)) else {
                continue;
            };
            let pause_ms = throttles.ready_at(limit, now).since_ms(now);
            if pause_ms > 0 {
                self.requested.remove(key);
                self.wait_ms_max = self.wait_ms_max.min(pause_ms);
            } else {
                self.throttled.insert(*key);
                self.bytes_max = self.bytes_max.min(limit.rate.response_bytes_max());
            }
        }
    }
}

struct Fetcher {
    broker: Arc<Broker>,
    identity: BrokerIdentity,
    leader: NodeId,
    lane: Lane,
    lanes: Arc<Lanes>,
    peer: Option<Peer>,
    session: Session<Key, FetchState>,
    /// Partitions that are not fetched until the given time, unless their leader epoch changes first.
    pauses: BTreeMap<Key, (LeaderEpoch, MonoMs)>,
    backoff_ms: u64,
    has_warned: bool,
    is_waiting_for_space: bool,
    /// Partitions whose failure has already been logged.
    failing_partitions: BTreeSet<Key>,
    /// When the partitions in full directories next request their leader's log start offset.
    next_start_check: MonoMs,
    short_waits_until: MonoMs,
    /// The empty logs whose start offset has been compared with the leader's, and their position at that time.
    checked_starts: BTreeMap<Key, FetchPosition>,
}

impl Fetcher {
    fn new(
        broker: Arc<Broker>,
        identity: BrokerIdentity,
        leader: NodeId,
        lane: Lane,
        lanes: Arc<Lanes>,
    ) -> Self {
        let backoff_ms = broker.config_layers.load().integer("replica.fetch.backoff.ms").unwrap_or(0);
        Self {
            broker,
            identity,
            leader,
            lane,
            lanes,
            peer: None,
            session: Session::default(),
            pauses: BTreeMap::new(),
            backoff_ms: u64::try_from(backoff_ms).unwrap_or(0).max(1),
            has_warned: false,
            is_waiting_for_space: false,
            failing_partitions: BTreeSet::new(),
            next_start_check: MonoMs(0),
            short_waits_until: MonoMs(0),
            checked_starts: BTreeMap::new(),
        }
    }

    /// Runs until this broker no longer follows any partition of this lane.
    async fn run(mut self, mut stop: watch::Receiver<bool>) {
        let broker = self.broker.clone();
        let lanes = self.lanes.clone();
        loop {
            let roles_changed = broker.replicated_partitions.changed();
            let lanes_changed = lanes.changed.notified();
            let versions = self.versions();
            let followed = || broker.replicated_partitions.followed_from(self.leader);
            let Some(share) = lanes.share(self.lane, followed, fetcher_count(&broker)) else { return };
            let round = async {
                let Some(pause_ms) = self.fetch_share(&share, versions).await else { return };
                tokio::select! { biased;
                    () = roles_changed => {}
                    () = lanes_changed => {}
                    () = broker.host.sleep_until(broker.host.mono().plus_ms(pause_ms)) => {}
                }
            };
            tokio::select! { biased;
                _ = stop.wait_for(|stop| *stop) => return,
                () = round => {}
            }
        }
    }

    /// Fetches this fetcher's `share` of the leader's partitions, for as long as that share stays the same.
    /// Returns the time to wait before the next attempt, if any.
    async fn fetch_share(&mut self, share: &Share, versions: Versions) -> Option<u64> {
        let partitions = &share.partitions;
        if partitions.is_empty() {
            // A partition has been offered. If the offer is withdrawn, nothing wakes this fetcher.
            return Some(self.backoff_ms);
        }

        // Flush before fetching. This includes records that this broker wrote as leader, which no flush may have covered
        // yet.
        flush(&self.broker, partitions.values()).await;
        if self.broker.dirs.states().any(|dir| dir.is_full()) {
            Box::pin(self.follow_log_starts_while_full(partitions)).await;
        }

        let mut round = Round {
            requested: self.fetchable_partitions(partitions),
            updated: None,
            throttled: BTreeSet::new(),
            bytes_max: u64::MAX,
            wait_ms_max: self.next_due_ms(),
        };
        if let Err(error) = Box::pin(self.check_empty_logs(partitions, &mut round)).await {
            return Some(self.handle_failure(&error));
        }
        if !self.lane.is_in_sync
            && let Some(throttles) = self.broker.throttles(Side::Follower)
        {
            round.throttle(&throttles, partitions, self.broker.host.mono());
        }
        if round.requested.is_empty() {
            return Some(self.backoff_ms.min(round.wait_ms_max));
        }

        // A partition that is closed in a working directory is about to be reopened in another one, or removed.
        let is_reopening = round.requested.len() < partitions.len()
            && partitions.values().any(|partition| partition.is_closed() && !partition.is_offline());
        if share.is_handing_over || is_reopening {
            round.wait_ms_max = round.wait_ms_max.min(HANDOVER_WAIT_MS);
        }

        let is_repeatable = self.lane.is_in_sync
            && round.requested.len() == partitions.len()
            && !share.is_handing_over
            && versions.roles.is_some();
        let now = self.broker.host.mono();
        let mut repeat_until = now.plus_ms(if is_repeatable { REPEAT_MS_MAX } else { 0 });
        if now < self.short_waits_until {
            round.wait_ms_max = round.wait_ms_max.min(NEW_PARTITION_WAIT_MS / 2);
            repeat_until = repeat_until.min(self.short_waits_until);
        }
        let is_long_wait = self.lane.is_in_sync && round.wait_ms_max > NEW_PARTITION_WAIT_MS;

        loop {
            let broker = self.broker.clone();
            let leadership_changed = broker.leadership_changed(
                self.leader,
                self.lane.group,
                &share.all,
                versions.roles,
                &round.requested,
                is_long_wait,
            );
            let response = tokio::select! { biased;
                response = self.fetch(&round) => response,
                // Abandon the fetch, because it may wait for a long time while acknowledgements depend on these
                // partitions.
                () = leadership_changed => {
                    self.short_waits_until = self.broker.host.mono().plus_ms(SHORT_WAITS_MS);
                    self.disconnect();
                    return None;
                }
            };
            let response = match response {
                Ok(response) => response,
                Err(error) => return Some(self.handle_failure(&error)),
            };
            self.has_warned = false;

            let received = self.handle_response(partitions, &round, response).await;
            if self.broker.host.mono() >= repeat_until {
                return None;
            }

            flush(&self.broker, received.iter().map(|(_, partition)| partition)).await;
            let updated = Vec::from_iter(
                received.iter().map(|(key, partition)| (*key, FetchState::from_partition(partition))),
            );
            if !self.may_repeat(versions, &received) {
                return None;
            }
            round.requested.extend(updated.iter().copied());
            round.updated = Some(updated);
        }
    }

    fn versions(&self) -> Versions {
        Versions {
            roles: self.broker.replicated_partitions.version(),
            removals: self.broker.removals.follower_count(),
        }
    }

    /// Returns whether the last request can be repeated. `received` has the partitions of its response.
    fn may_repeat(&self, versions: Versions, received: &[(Key, Arc<Partition>)]) -> bool {
        self.session.is_open()
            && self.pauses.is_empty()
            && !self.broker.dirs.node.is_stalled()
            && self.versions() == versions
            && self.broker.dirs.states().all(|dir| !dir.is_full() && !dir.is_offline())
            && received.iter().all(|(_, partition)| {
                partition.is_in_isr() && !partition.is_closed() && !partition.has_resigned()
            })
            && !self.lanes.has_offer(self.lane)
    }

    /// Returns the time to wait before the next attempt.
    fn handle_failure(&mut self, error: &PeerError) -> u64 {
        self.disconnect();
        if !std::mem::replace(&mut self.has_warned, true)
            && self.lanes.warnings.should_log_error(self.broker.host.mono())
        {
            tracing::warn!(leader = %self.leader, %error, "failed to fetch from the leader; retrying");
        }
        self.backoff_ms.min(self.next_due_ms())
    }

    fn disconnect(&mut self) {
        self.peer = None;
        self.session.reset();
    }

    /// Returns the time until the first partition's pause ends. Acknowledgements may be waiting for that
    /// partition.
    fn next_due_ms(&self) -> u64 {
        let now = self.broker.host.mono();
        self.pauses.values().map(|(_, until)| until.since_ms(now)).min().unwrap_or(u64::MAX)
    }

    fn fetchable_partitions(&mut self, partitions: &Partitions) -> BTreeMap<Key, FetchState> {
        let now = self.broker.host.mono();
        self.pauses.retain(|key, (epoch, until)| {
            now < *until && partitions.get(key).is_some_and(|partition| partition.leader_epoch() == *epoch)
        });
        self.failing_partitions.retain(|key| partitions.contains_key(key));

        let image = self.broker.image.load();
        let is_adding = |(topic, index): &Key| {
            image
                .partition(*topic, *index)
                .is_some_and(|partition| partition.adding_replicas.contains(&self.broker.config.node_id))
        };
        // A replica that is being added waits for space, so that it does not cause an eviction.
        let lacks_space = |key: &Key, partition: &Partition| {
            !partition.has_spare_space() && !partition.is_in_isr() && is_adding(key)
        };

        if !self.lane.is_in_sync {
            let waiting = partitions.iter().find(|(key, partition)| lacks_space(key, partition));
            let was_waiting = std::mem::replace(&mut self.is_waiting_for_space, waiting.is_some());
            if let Some((_, partition)) = waiting.filter(|_| !was_waiting) {
                tracing::warn!(
                    topic = %partition.topic, partition = %partition.index,
                    "a new replica is not copied because its log directory is above 90% of the disk cap; raise the cap \
                     or lower the retention of other topics"
                );
            }
        }

        // A fetch would bring a replica back into the ISR. On a recovering disk, only those fetch that are needed there.
        let node = &self.broker.dirs.node;
        let awaits_disk = |(topic, index): &Key, partition: &Partition| {
            let is_needed = || {
                image
                    .partition(*topic, *index)
                    .is_some_and(|state| state.isr.len() < image.min_insync_replicas(&partition.topic))
            };
            node.is_stalled() || node.is_stalled_or_recovering() && !partition.is_in_isr() && !is_needed()
        };

        let is_due = |key: &Key, partition: &Partition| {
            // The end of a closed log may not have been flushed.
            if lacks_space(key, partition) || partition.is_closed() || awaits_disk(key, partition) {
                return false;
            }
            // The high watermark waits for a member of the ISR to report its position, even if it cannot write.
            let may_fetch = partition.can_replicate() || !partition.is_offline() && partition.is_in_isr();
            !self.pauses.contains_key(key) && !partition.is_leader() && may_fetch
        };

        let due = partitions.iter().filter(|(key, partition)| is_due(key, partition));
        let states = due.map(|(key, partition)| (*key, FetchState::from_partition(partition), partition));
        states
            .filter(|(.., partition)| !partition.has_resigned())
            .map(|(key, state, _)| (key, state))
            .collect()
    }

    async fn fetch(&mut self, round: &Round) -> Result<FetchResponse, PeerError> {
        let request = self.next_request(round);
        let response = self.send(&request, FETCH_VERSION_MIN).await?;
        match ErrorCode::of(response.error_code) {
            ErrorCode::None => self.session.handle_response(response.session_id),
            // The leader has evicted the session, or never had it.
            ErrorCode::FetchSessionIdNotFound
            | ErrorCode::InvalidFetchSessionEpoch
            | ErrorCode::FetchSessionTopicIdError => self.session.reset(),
            error => {
                self.session.reset();
                return Err(PeerError::Io(std::io::Error::other(error.name())));
            }
        }
        Ok(response)
    }

    async fn send<R: Request>(&mut self, request: &R, version_min: i16) -> Result<R::Response, PeerError> {
        let layers = self.broker.config_layers.load();
        let timeout_ms = layers.integer("replica.socket.timeout.ms").unwrap_or(0);
        drop(layers);
        let existing = self.peer.take();
        let broker = self.broker.clone();
        let leader = self.leader;
        let round_trip = async {
            let peer = match existing {
                Some(peer) => peer,
                None => broker.brokers.connect(&broker.image.load_full(), leader).await?,
            };
            peer.send(request, version_min).await
        };
        let (peer, response) =
            with_timeout(&self.broker.host, u64::try_from(timeout_ms).unwrap_or(0), round_trip).await?;
        self.peer = Some(peer);
        Ok(response)
    }

    fn next_request(&mut self, round: &Round) -> FetchRequest {
        let layers = self.broker.config_layers.load();
        let setting =
            |name: &str| layers.integer(name).and_then(|value| i32::try_from(value).ok()).unwrap_or(i32::MAX);
        let partition_max_bytes = setting("replica.fetch.max.bytes");
        let session = match &round.updated {
            Some(updated) => self.session.repeat(updated.clone()),
            None => self.session.request(round.requested.clone()),
        };

        let mut topics: Vec<FetchTopic> = Vec::new();
        for ((topic, index), fetch_state) in session.to_send {
            if topics.last().is_none_or(|last| last.topic_id != topic.0) {
                topics.push(FetchTopic { topic_id: topic.0, ..Default::default() });
            }
            let partition = FetchPartition {
                partition: index.0,
                current_leader_epoch: fetch_state.position.leader_epoch.0,
                fetch_offset: fetch_state.position.offset.0,
                last_fetched_epoch: fetch_state.last_epoch.0,
                log_start_offset: fetch_state.durable_log_start.min(fetch_state.log_start).0,
                partition_max_bytes,
                ..Default::default()
            };
            topics.last_mut().expect("a topic was pushed above").partitions.push(partition);
        }

        let mut forgotten: Vec<ForgottenTopic> = Vec::new();
        for (topic, index) in session.forgotten {
            if forgotten.last().is_none_or(|last| last.topic_id != topic.0) {
                forgotten.push(ForgottenTopic { topic_id: topic.0, ..Default::default() });
            }
            forgotten.last_mut().expect("a topic was pushed above").partitions.push(index.0);
        }

        FetchRequest {
            replica_state: ReplicaState {
                replica_id: self.identity.node.0,
                replica_epoch: self.identity.epoch.0,
            },
            max_wait_ms: setting("replica.fetch.wait.max.ms")
                .min(i32::try_from(round.wait_ms_max).unwrap_or(i32::MAX)),
            min_bytes: setting("replica.fetch.min.bytes"),
            max_bytes: setting("replica.fetch.response.max.bytes")
                .min(i32::try_from(round.bytes_max).unwrap_or(i32::MAX)),
            session_id: session.session_id,
            session_epoch: session.epoch,
            topics,
            forgotten_topics_data: forgotten,
            ..Default::default()
        }
    }
}

/// Waits until the partitions are flushed, as far as their topics require that, and their log start offsets are durable.
async fn flush(broker: &Broker, partitions: impl Iterator<Item = &Arc<Partition>>) {
    let mut flushes = Vec::new();
    let mut moved = Vec::new();
    for partition in partitions {
        if partition.needs_flush() {
            flushes.push(partition.flushed(&broker.host));
        }
        if partition.view.limits().log_start > partition.durable_log_start() && !partition.is_offline() {
            moved.push(partition.clone());
        }
    }

    join_all(flushes).await;
    if !moved.is_empty() {
        let dirs = broker.dirs.clone();
        broker.host.offload(Pool::Flush, move || dirs.checkpoint_log_starts(&moved)).await;
    }
}

impl Broker {
    /// Resolves when `leader` takes over a partition of `group` that another broker led and that is not in `known`, or
    /// leads a partition in a later epoch than the one in `in_flight`. In the latter case the leader may be a
    /// new process, which never received the request. With `is_long_wait`, this also resolves shortly after a
    /// partition was created.
    async fn leadership_changed(
        self: Arc<Self>,
        leader: NodeId,
        group: Group,
        known: &Partitions,
        known_version: Option<u64>,
        in_flight: &BTreeMap<Key, FetchState>,
        is_long_wait: bool,
    ) {
        loop {
            let changed = self.replicated_partitions.changed();
            // A change that is in progress is examined once, when it ends.
            let version = self.replicated_partitions.version();
            if version.is_some() && version != known_version {
                let count = fetcher_count(&self);
                let is_new = |key: &Key, partition: &Partition| {
                    !known.contains_key(key) && Group::of(partition, count) == group
                };
                let has_new_leader = |(key, partition): (&Key, &Arc<Partition>)| match in_flight.get(key) {
                    Some(fetch_state) => partition.leader_epoch() > fetch_state.position.leader_epoch,
                    None => partition.leader_epoch() > LeaderEpoch(0) && is_new(key, partition),
                };

                let followed = self.replicated_partitions.followed_from(leader);
                if followed.iter().any(has_new_leader) {
                    return;
                }
                if is_long_wait && followed.iter().any(|(key, partition)| is_new(key, partition)) {
                    return self.host.sleep_until(self.host.mono().plus_ms(NEW_PARTITION_WAIT_MS)).await;
                }
            }
            changed.await;
        }
    }
}
