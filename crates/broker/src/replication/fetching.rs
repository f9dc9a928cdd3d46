//! The replica fetchers, which copy partitions from their leaders with one task and one connection per
//! leader.
//!
//! For a topic whose records are committed only once they are flushed, the fetcher flushes before the next
//! fetch, so the offset that it reports to the leader is durable. One flush round covers all partitions of a
//! response.
//!
//! A partition in a full directory is not fetched, because a fetch would bring it back into the ISR. It only
//! follows its leader's log start offset, so that deleting records frees space on this broker too.
//!
//! **Invariant:** a failure in one partition does not delay any other.

mod offsets;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use futures_util::future::join_all;
use klamm_cluster::controller::BrokerIdentity;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset, PartitionIndex, TopicId};
use klamm_protocol::messages::fetch::{
    FetchPartition, FetchRequest, FetchResponse, FetchTopic, ForgottenTopic, PartitionData, ReplicaState,
};
use klamm_protocol::time::MonoMs;
use klamm_protocol::wire::Request;
use klamm_replication::follower::{self, FetchPosition, FollowerLog, LeaderResponse, Step};
use klamm_replication::session::Session;
use tokio::sync::watch;

use crate::broker::Broker;
use crate::peers::connection::{Peer, PeerError, with_timeout};
use klamm_host::Host;
use klamm_storage::log_dirs::Truncation;
use klamm_storage::partition::Partition;
use klamm_storage::partition::follower::LeaderData;
use klamm_storage::retention::delete_delay_ms;
use klamm_storage::shared::{Key, Partitions};

/// The first version with topic ids.
const FETCH_VERSION_MIN: i16 = 13;
/// The retry delay when the leader has not yet learned that it leads the partition.
const NOT_LEADER_RETRY_MS: u64 = 20;

/// Spawns one fetcher task for each leader, until the broker stops.
pub(crate) async fn run<H: Host>(
    broker: Arc<Broker<H>>,
    identity: BrokerIdentity,
    mut stop: watch::Receiver<bool>,
) {
    let running = Arc::<Mutex<BTreeSet<NodeId>>>::default();
    loop {
        let changed = broker.replicated_partitions.changed();
        for leader in broker.replicated_partitions.leaders() {
            if !running.lock().expect("no code panics while holding this lock").insert(leader) {
                continue;
            }
            let fetcher = Fetcher::new(broker.clone(), identity, leader);
            let stopped = stop.clone();
            let running = running.clone();
            broker.host.spawn("replica fetcher", async move {
                fetcher.run(stopped).await;
                running.lock().expect("no code panics while holding this lock").remove(&leader);
            });
        }
        tokio::select! { biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = changed => {}
            // Restart any fetcher that exited just as it was assigned a new partition.
            () = broker.host.sleep_until(broker.host.mono().plus_ms(1_000)) => {}
        }
    }
}

/// The state of one partition that a Fetch request reports to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FetchState {
    position: FetchPosition,
    last_epoch: LeaderEpoch,
    log_start: Offset,
}

impl FetchState {
    fn from_partition(partition: &Partition) -> Self {
        let limits = partition.view.limits();
        let position = FetchPosition { leader_epoch: partition.leader_epoch(), offset: limits.end.offset };
        let last_epoch = partition.view.latest_epoch().unwrap_or(LeaderEpoch(-1));
        Self { position, last_epoch, log_start: limits.log_start }
    }
}

/// The outcome for one partition in a Fetch response.
enum PartitionOutcome {
    /// Fetch the partition again immediately.
    Continue,
    /// Back off before the next fetch. Contains the error, unless the cause is only a leadership change.
    Pause(Option<String>),
}

struct Fetcher<H: Host> {
    broker: Arc<Broker<H>>,
    identity: BrokerIdentity,
    leader: NodeId,
    peer: Option<Peer<H::Transport>>,
    session: Session<Key, FetchState>,
    /// Partitions that are not fetched until the given time, unless their leader epoch changes first.
    pauses: BTreeMap<Key, (LeaderEpoch, MonoMs)>,
    backoff_ms: u64,
    has_warned: bool,
    /// Partitions whose failure has already been logged.
    failing_partitions: BTreeSet<Key>,
    /// When the partitions in full directories next request their leader's log start offset.
    next_start_check: MonoMs,
}

impl<H: Host> Fetcher<H> {
    fn new(broker: Arc<Broker<H>>, identity: BrokerIdentity, leader: NodeId) -> Self {
        let backoff_ms = broker.config_layers.load().integer("replica.fetch.backoff.ms").unwrap_or(0);
        Self {
            broker,
            identity,
            leader,
            peer: None,
            session: Session::default(),
            pauses: BTreeMap::new(),
            backoff_ms: u64::try_from(backoff_ms).unwrap_or(0).max(1),
            has_warned: false,
            failing_partitions: BTreeSet::new(),
            next_start_check: MonoMs(0),
        }
    }

    /// Runs until this broker no longer follows any partition of this leader.
    async fn run(mut self, mut stop: watch::Receiver<bool>) {
        loop {
            let partitions = self.broker.replicated_partitions.followed_from(self.leader);
            if partitions.is_empty() {
                return;
            }
            let round = async {
                // Flush before fetching. This includes records that this broker wrote as leader, which no
                // flush may have covered yet.
                let host = &self.broker.host;
                let unflushed = partitions.values().filter(|partition| partition.needs_flush());
                join_all(unflushed.map(|partition| partition.flushed(host))).await;
                if self.broker.dirs.states().any(|dir| dir.is_full()) {
                    Box::pin(self.follow_log_starts_while_full(&partitions)).await;
                }
                let requested = self.fetchable_partitions(&partitions);
                if requested.is_empty() {
                    self.pause().await;
                    return;
                }
                let leadership_changed =
                    self.broker.clone().leadership_changed(self.leader, &partitions, &requested);
                let response = tokio::select! { biased;
                    response = self.fetch(&requested) => response,
                    // Abandon the fetch, because it may wait for a long time while acknowledgements depend on
                    // these partitions.
                    () = leadership_changed => {
                        self.peer = None;
                        self.session.reset();
                        return;
                    }
                };
                match response {
                    Ok(response) => {
                        self.has_warned = false;
                        self.handle_response(&partitions, &requested, response).await;
                    }
                    Err(error) => {
                        self.peer = None;
                        self.session.reset();
                        if !std::mem::replace(&mut self.has_warned, true) {
                            tracing::warn!(leader = %self.leader, %error, "failed to fetch from the leader; retrying");
                        }
                        self.pause().await;
                    }
                }
            };
            tokio::select! { biased;
                _ = stop.wait_for(|stop| *stop) => return,
                () = round => {}
            }
        }
    }

    async fn pause(&mut self) {
        let until = self.broker.host.mono().plus_ms(self.backoff_ms.min(self.next_due_ms()));
        tokio::select! { biased;
            () = self.broker.replicated_partitions.changed() => {}
            () = self.broker.host.sleep_until(until) => {}
        }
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
        let image = self.broker.image.load();
        // The high watermark waits for a member of the ISR to report its position, even if it cannot write.
        let is_awaited = |(topic, index): &Key| {
            image.partition(*topic, *index).is_some_and(|it| it.isr.contains(&self.broker.config.node_id))
        };
        let is_due = |key: &Key, partition: &Partition| {
            let may_fetch = partition.is_writable() || !partition.is_offline() && is_awaited(key);
            !self.pauses.contains_key(key) && !partition.is_leader() && may_fetch
        };
        let due = partitions.iter().filter(|(key, partition)| is_due(key, partition));
        due.map(|(key, partition)| (*key, FetchState::from_partition(partition))).collect()
    }

    async fn fetch(&mut self, requested: &BTreeMap<Key, FetchState>) -> Result<FetchResponse, PeerError> {
        let request = self.next_request(requested);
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

    fn next_request(&mut self, requested: &BTreeMap<Key, FetchState>) -> FetchRequest {
        let layers = self.broker.config_layers.load();
        let setting =
            |name: &str| layers.integer(name).and_then(|value| i32::try_from(value).ok()).unwrap_or(i32::MAX);
        let partition_max_bytes = setting("replica.fetch.max.bytes");
        let session = self.session.request(requested.clone());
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
                log_start_offset: fetch_state.log_start.0,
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
                .min(i32::try_from(self.next_due_ms()).unwrap_or(i32::MAX)),
            min_bytes: setting("replica.fetch.min.bytes"),
            max_bytes: setting("replica.fetch.response.max.bytes"),
            session_id: session.session_id,
            session_epoch: session.epoch,
            topics,
            forgotten_topics_data: forgotten,
            ..Default::default()
        }
    }

    async fn handle_response(
        &mut self,
        partitions: &Partitions,
        requested: &BTreeMap<Key, FetchState>,
        response: FetchResponse,
    ) {
        let mut results = Vec::new();
        for topic in response.responses {
            for data in topic.partitions {
                let key = (TopicId(topic.topic_id), PartitionIndex(data.partition_index));
                if let (Some(partition), Some(fetch_state)) = (partitions.get(&key), requested.get(&key)) {
                    results.push((key, partition.clone(), *fetch_state, data));
                }
            }
        }
        let mut out_of_range = Vec::new();
        let work = results.into_iter().map(|(key, partition, fetch_state, data)| {
            let broker = self.broker.clone();
            async move {
                let outcome = apply_response(&broker, &partition, fetch_state, data).await;
                (key, partition, fetch_state, outcome)
            }
        });
        for (key, partition, fetch_state, outcome) in join_all(work).await {
            match outcome {
                Some(PartitionOutcome::Continue) => {
                    self.failing_partitions.remove(&key);
                }
                Some(PartitionOutcome::Pause(failure)) => {
                    let pause_ms = if failure.is_some() {
                        self.backoff_ms
                    } else {
                        NOT_LEADER_RETRY_MS.min(self.backoff_ms)
                    };
                    if let Some(error) = failure
                        && self.failing_partitions.insert(key)
                    {
                        tracing::warn!(topic = %partition.topic, partition = %partition.index, error, "failed to replicate a partition; retrying");
                    }
                    self.pause_one(key, fetch_state, pause_ms);
                }
                None => out_of_range.push((key, partition, fetch_state)),
            }
        }

        for (key, partition, fetch_state) in out_of_range {
            if let Err(error) = self.handle_out_of_range(&partition, fetch_state).await {
                tracing::warn!(topic = %partition.topic, partition = %partition.index, %error, "failed to fetch the leader's log start and end offsets");
                self.pause_one(key, fetch_state, self.backoff_ms);
            }
        }
    }

    fn pause_one(&mut self, key: Key, fetch_state: FetchState, pause_ms: u64) {
        let until = self.broker.host.mono().plus_ms(pause_ms);
        self.pauses.insert(key, (fetch_state.position.leader_epoch, until));
    }
}

impl<H: Host> Broker<H> {
    /// Resolves when `leader` takes over a partition that another broker led and that is not in `known`, or
    /// leads a partition in a later epoch than the one in `in_flight`. In the latter case the leader may be a
    /// new process, which never received the request.
    async fn leadership_changed(
        self: Arc<Self>,
        leader: NodeId,
        known: &Partitions,
        in_flight: &BTreeMap<Key, FetchState>,
    ) {
        loop {
            let changed = self.replicated_partitions.changed();
            let has_new_leader = |(key, partition): (&Key, &Arc<Partition>)| match in_flight.get(key) {
                Some(fetch_state) => partition.leader_epoch() > fetch_state.position.leader_epoch,
                None => partition.leader_epoch() > LeaderEpoch(0) && !known.contains_key(key),
            };
            if self.replicated_partitions.followed_from(leader).iter().any(has_new_leader) {
                return;
            }
            changed.await;
        }
    }
}

/// Applies one partition of a Fetch response. Returns `None` if the leader's offset range must be requested.
async fn apply_response<H: Host>(
    broker: &Arc<Broker<H>>,
    partition: &Arc<Partition>,
    fetch_state: FetchState,
    data: PartitionData,
) -> Option<PartitionOutcome> {
    let epochs = partition.view.leader_epochs();
    let epochs: Vec<_> =
        epochs.entries().iter().map(|entry| (entry.leader_epoch, entry.start_offset)).collect();
    let local_log =
        FollowerLog { epochs: &epochs, start: fetch_state.log_start, end: fetch_state.position.offset };
    let diverging = &data.diverging_epoch;
    let response = LeaderResponse {
        error: ErrorCode::of(data.error_code),
        diverging: (diverging.epoch >= 0 || diverging.end_offset >= 0)
            .then_some((LeaderEpoch(diverging.epoch), Offset(diverging.end_offset))),
        log_start: Offset(data.log_start_offset),
        records: data.records.and_then(|records| records.as_inline().cloned()).unwrap_or_default(),
    };
    let leader_epoch = fetch_state.position.leader_epoch;
    let high_watermark = Offset(data.high_watermark);
    let leader_data = |from, batches| LeaderData {
        leader_epoch,
        fetch_offset: from,
        batches,
        high_watermark,
        log_start: response.log_start,
    };
    let truncate = async |truncation| {
        broker
            .dirs
            .truncate(&broker.host, partition, leader_epoch, truncation)
            .await
            .map_err(|error| error.to_string())
    };
    let result = match follower::next_step(fetch_state.position, local_log, &response) {
        Ok(Step::Append(batches)) => copy(broker, partition, leader_data(local_log.end, batches)).await,
        Ok(Step::ResetAndAppend(offset, batches)) => match truncate(Truncation::Reset(offset)).await {
            Ok(()) => copy(broker, partition, leader_data(offset, batches)).await,
            failed => failed,
        },
        Ok(Step::Truncate(to)) => {
            if to < local_log.end {
                tracing::info!(topic = %partition.topic, partition = %partition.index, %to, "the log has diverged from the leader's; truncating it");
            }
            truncate(Truncation::To(to)).await
        }
        Ok(Step::ListOffsets) => return None,
        Ok(Step::Wait) => return Some(PartitionOutcome::Pause(None)),
        Ok(Step::Retry(error)) => Err(error.name().to_owned()),
        Err(reason) => Err(reason),
    };
    Some(result.map_or_else(|error| PartitionOutcome::Pause(Some(error)), |()| PartitionOutcome::Continue))
}

async fn copy<H: Host>(
    broker: &Broker<H>,
    partition: &Arc<Partition>,
    data: LeaderData,
) -> Result<(), String> {
    if let Some(removal) =
        partition.append_as_follower(&broker.host, data).await.map_err(|error| error.to_string())?
    {
        let topic = broker.topics.load().by_id(partition.topic_id).cloned();
        let delay_ms = topic.map_or(0, |topic| delete_delay_ms(&topic.config.load()));
        broker.removals.push(partition.clone(), removal, delay_ms);
    }
    Ok(())
}
