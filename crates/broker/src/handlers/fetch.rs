//! Fetch, versions 4 to 18.
//!
//! Hot records are served immediately from the page cache. If there are too few, the request waits for its
//! partitions to grow or for `max_wait_ms` to pass. Cold records are first read and verified on a thread that
//! may block. Corrupt records are never sent. Their partition gets `CORRUPT_MESSAGE` instead.
//!
//! Replicas read up to the log end offset, and their fetch offsets track their progress
//! (`super::replica_fetch`). Kafka's debugging consumer, which has replica ID -2, also reads up to the log
//! end offset. It can read any replica, and its records are always verified.
//!
//! Records that are only in remote storage are read last (`crate::remote::fetch`). Replicas get
//! `OFFSET_MOVED_TO_TIERED_STORAGE` instead.
//!
//! A consumer that names its rack may be sent to a follower (`super::read_replicas`), which serves it up to its own
//! high watermark.
//!
//! A quota reduces the size of a response and makes the client wait afterwards. A response is empty only if
//! it is the first on a connection whose quota is already exceeded (ADR 0024).
//!
//! - Version 5: the log start offset.
//! - Version 7: fetch sessions (KIP-227).
//! - Version 9: leader epochs (KIP-320).
//! - Version 11: the consumer's rack (KIP-392).
//! - Version 12: flexible encoding and diverging epochs.
//! - Version 13: topic IDs (KIP-516).
//! - Version 15: replica state (KIP-903).
//! - Version 16: node endpoints (KIP-951).
//! - Version 17: replica directory IDs (KIP-853).
//! - Version 18: the follower's high watermark.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::OptionFuture;
use klamm_cluster::acl::Operation;
use klamm_config::FetchCheckCrcs;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{BrokerEpoch, NodeId, PartitionIndex, TopicId};
use klamm_protocol::messages::fetch::{
    AbortedTransaction, EpochEndOffset, FetchRequest, FetchResponse, FetchableTopicResponse, PartitionData,
};
use klamm_protocol::time::MonoMs;
use klamm_protocol::topics::TOPIC_NAME_BYTES_MAX;
use klamm_protocol::wire::Records;

use super::context::RequestContext;
use super::replica_fetch::{self, FetchThrottle};
use super::{leader_hints, read_replicas};
use crate::broker::Broker;
use crate::broker::account::FetchPayment;
use crate::broker::fetch_sessions::{
    FINAL_EPOCH, FetchContext, FollowerId, INITIAL_EPOCH, PartitionFetchSummary, SessionError,
    SessionRequest, UNKNOWN_PARTITIONS_MAX, dedup_partitions,
};
use crate::remote;
use crate::request::limits::UNCHARGED_BYTES_MAX;
use crate::request::limits::fair::Holding;
use crate::request::{DEBUGGING_CONSUMER_ID, Frame, HandlerOutcome, RequestMeta};
use crate::security::authorization;
use klamm_host::{OutPart, Pool};
use klamm_storage::partition::waiters::{FetchWait, WakeList};
use klamm_storage::read::plan::{
    self, FetchKey, FetchParams, Isolation, PartitionRead, ReadLimits, ReadResult, ServingReplicas,
};

/// The value of `isolation_level` that hides open transactions.
const READ_COMMITTED: i8 = 1;
/// The memory that a waiting fetch uses for each of its partitions.
const WAITING_PARTITION_BYTES: usize = 128;
/// The longest that a fetch with a large session waits if it does not fit into the memory budget.
const UNRESERVED_WAIT_MS_MAX: u64 = 100;
/// How many resting partitions may wake up during one wait. Each wake-up reads all of them again, and only a response
/// lets them rest.
const WOKEN_COUNT_MAX: usize = 64;

pub(crate) fn handle(cx: RequestContext, mut frame: Frame) -> HandlerOutcome {
    let broker = &cx.broker;
    let request: FetchRequest = match frame.decode() {
        Ok(request) => request,
        Err(reason) => return HandlerOutcome::Close(reason),
    };
    let meta = frame.meta();
    let mut fetch = match PendingFetch::new(&cx, &request, meta) {
        Ok(fetch) => fetch,
        Err(error) => {
            let error_code = session_error_code(error).code();
            return meta.reply(&FetchResponse { error_code, ..Default::default() });
        }
    };

    // The fast path needs no future: the records are in the page cache, and there is no reason to wait for more.
    let max_wait_ms = u64::try_from(request.max_wait_ms).unwrap_or(0);
    let result = fetch.read(broker);
    let is_cached = result.from_disk.is_empty() && !result.has_remote;
    if is_cached && (max_wait_ms == 0 || fetch.is_satisfied(&result)) {
        return fetch.respond(&cx, result);
    }

    // The request's own memory reservation ends here. A waiting fetch needs a new one, which includes its
    // session's partitions.
    let waiting_bytes = fetch.waiting_bytes();
    let now = broker.host.mono();
    let mut reservation =
        (waiting_bytes > UNCHARGED_BYTES_MAX).then(|| broker.response_memory.holding(cx.session.owner()));
    let has_waited = false;
    let may_wait = match &mut reservation {
        Some(reservation) => reservation.try_grow(waiting_bytes, now, has_waited),
        None => true,
    };

    let deadline = now.plus_ms(if may_wait { max_wait_ms } else { max_wait_ms.min(UNRESERVED_WAIT_MS_MAX) });
    HandlerOutcome::Pending(Box::pin(async move { fetch.wait(&cx, result, deadline, reservation).await }))
}

/// Returns how far, how much and from which replicas the sender of a request may read.
fn read_limits(cx: &RequestContext, request: &FetchRequest, replica_id: i32) -> ReadLimits {
    let broker = &cx.broker;
    let is_replica = replica_id >= 0;
    let is_debugging = replica_id == DEBUGGING_CONSUMER_ID;
    let isolation = match (replica_id, request.isolation_level) {
        (DEBUGGING_CONSUMER_ID | 0.., _) => Isolation::LogEnd,
        (_, READ_COMMITTED) => Isolation::ReadCommitted,
        _ => Isolation::ReadUncommitted,
    };

    let requested_bytes = u64::try_from(request.max_bytes.min(broker.config.fetch_max_bytes)).unwrap_or(0);
    let quota_bytes = if is_replica { u64::MAX } else { cx.account.fetch_bytes_max(&broker.host) };

    ReadLimits {
        isolation,
        bytes_max: requested_bytes.min(quota_bytes),
        uses_topic_ids: cx.version >= 13,
        checks_always: broker.config.fetch_check_crcs == FetchCheckCrcs::Always || is_debugging,
        replicas: match cx.version {
            _ if is_debugging => ServingReplicas::All,
            _ if is_replica => ServingReplicas::Leader,
            ..11 => ServingReplicas::Leader,
            _ if request.rack_id.is_empty() => ServingReplicas::InSyncExceptFormerLeaders,
            _ => ServingReplicas::InSync,
        },
    }
}

fn session_error_code(error: SessionError) -> ErrorCode {
    match error {
        SessionError::NotFound => ErrorCode::FetchSessionIdNotFound,
        SessionError::InvalidEpoch => ErrorCode::InvalidFetchSessionEpoch,
        SessionError::TopicIdError => ErrorCode::FetchSessionTopicIdError,
    }
}

/// Resolves when other requests need the reserved memory. Without a reservation, it never resolves.
async fn evicted(reservation: Option<&Holding>) {
    match reservation {
        Some(reservation) => reservation.eviction().evicted().await,
        None => std::future::pending().await,
    }
}

/// A fetch from the time that its partitions are known until its response.
struct PendingFetch {
    meta: RequestMeta,
    context: FetchContext,
    /// Reports changes in the session's resting partitions, if it has any. They are not in `partitions`.
    wake_list: Option<Arc<WakeList>>,
    partitions: Vec<(FetchKey, FetchParams)>,
    limits: ReadLimits,
    min_bytes: u64,
    is_replica: bool,
    /// Whether a new high watermark ends the wait. A follower needs it immediately if it has consumers of its own.
    awaits_watermarks: bool,
    /// The partitions that fail without being read, by their index in `partitions`.
    rejected: BTreeMap<usize, ErrorCode>,
    /// The followers that the consumer should read from instead, by index in `partitions`.
    redirected: BTreeMap<usize, NodeId>,
    throttle: Option<FetchThrottle>,
}

impl PendingFetch {
    /// Finds the partitions that a request reads, and decides which of them fail, wait or go to another replica.
    fn new(cx: &RequestContext, request: &FetchRequest, meta: RequestMeta) -> Result<Self, SessionError> {
        let broker = &cx.broker;
        let replica_id = if cx.version >= 15 { request.replica_state.replica_id } else { request.replica_id };
        let is_replica = replica_id >= 0;
        let is_debugging = replica_id == DEBUGGING_CONSUMER_ID;
        let may_replicate = is_replica
            && cx.access.as_ref().is_none_or(|access| access.allows_on_cluster(Operation::ClusterAction));
        if may_replicate {
            cx.account.mark_as_node();
        }
        let limits = read_limits(cx, request, replica_id);

        // An incremental request names only what has changed. Its session supplies the other partitions.
        let follower = (NodeId(replica_id), BrokerEpoch(request.replica_state.replica_epoch));
        let is_current = may_replicate && !replica_fetch::is_stale(&broker.image.load(), follower);
        let mut session = session_request(broker, request, cx.version, is_current.then_some(follower));
        let authorize = |partitions: &mut [(FetchKey, FetchParams)]| match &cx.access {
            Some(access) => {
                // A broker that repairs a replica has only the permission to replicate.
                let is_node =
                    is_replica || is_debugging && access.allows_on_cluster(Operation::ClusterAction);
                authorization::denied_fetch_partitions(access, is_node, partitions)
            }
            None => BTreeMap::new(),
        };
        // A new session may evict others, so it is authorized first.
        let denied_at_opening = (session.epoch == INITIAL_EPOCH).then(|| authorize(&mut session.partitions));
        if denied_at_opening.as_ref().is_some_and(|denied| !denied.is_empty()) {
            session.epoch = FINAL_EPOCH;
        }
        let random_id = || (broker.host.random() & 0x7fff_ffff) as i32;
        let (mut context, mut partitions) =
            broker.fetch_sessions.resolve(broker.host.mono(), session, random_id)?;

        let denied = denied_at_opening.unwrap_or_else(|| authorize(&mut partitions));
        // Otherwise, a client without any permission could occupy the sessions that other clients need.
        if !denied.is_empty() && !may_replicate {
            broker
                .fetch_sessions
                .close(std::mem::replace(&mut context, FetchContext::Sessionless).session_id());
        }

        // A follower's offsets advance the high watermark, so they count only after authorization.
        let rejected = if is_replica && denied.is_empty() {
            replica_fetch::record_positions(broker, follower, &partitions, limits)
        } else {
            denied
        };

        let mut fetch = Self {
            meta,
            wake_list: context.wake_list(),
            context,
            partitions,
            limits,
            min_bytes: u64::try_from(request.min_bytes).unwrap_or(0),
            is_replica,
            awaits_watermarks: is_replica && broker.config.has_rack_aware_reads,
            rejected,
            redirected: BTreeMap::new(),
            throttle: None,
        };
        if is_replica {
            fetch.throttle = FetchThrottle::hold(broker, NodeId(replica_id), &mut fetch.partitions, limits);
        } else if limits.replicas == ServingReplicas::InSync {
            fetch.redirected = read_replicas::redirect(cx, &request.rack_id, &mut fetch.partitions, limits);
            fetch.redirected.retain(|position, _| !fetch.rejected.contains_key(position));
        }
        Ok(fetch)
    }

    /// Returns the memory that this fetch uses while it waits.
    fn waiting_bytes(&self) -> usize {
        let partition_bytes = |(key, _): &(FetchKey, FetchParams)| match key.topic.len() {
            ..=TOPIC_NAME_BYTES_MAX => WAITING_PARTITION_BYTES,
            name_bytes => WAITING_PARTITION_BYTES + name_bytes,
        };
        self.partitions.iter().map(partition_bytes).sum()
    }

    /// Finds the records to send, without waiting for the disk.
    fn read(&mut self, broker: &Broker) -> ReadResult {
        if let Some(throttle) = &mut self.throttle {
            throttle.release(broker.host.mono(), &mut self.partitions, &mut self.limits);
        }
        let mut result = plan::read_all(&broker.topics.load(), &self.partitions, self.limits);
        for (index, error) in &self.rejected {
            result.reject(*index, *error);
        }
        result
    }

    /// Returns whether `result` should be sent without waiting for more records.
    fn is_satisfied(&self, result: &ReadResult) -> bool {
        let are_all_unknown = result.unknown_count == self.partitions.len() && self.wake_list.is_none();
        are_all_unknown
            || result.is_urgent
            || self.missing_bytes(result) == 0
            || !self.redirected.is_empty()
            || self.awaits_watermarks && self.has_unsent_watermark(result)
    }

    fn missing_bytes(&self, result: &ReadResult) -> u64 {
        // A minimum above the maximum could never be reached, so every fetch would wait.
        self.min_bytes.min(self.limits.bytes_max).saturating_sub(result.bytes)
    }

    fn has_unsent_watermark(&self, result: &ReadResult) -> bool {
        let reads = self.partitions.iter().zip(&result.partitions);
        let mut watermarks =
            reads.filter_map(|((key, _), read)| Some((key, read.limits?.high_watermark.offset.0)));
        self.context.has_unsent_watermark(&mut watermarks)
    }

    /// Reads again, including the records that must come from disk.
    async fn read_again(&mut self, cx: &RequestContext) -> ReadResult {
        let result = self.read(&cx.broker);
        self.read_cold(cx, result).await
    }

    /// Registers `wait` with every partition whose growth can complete this fetch.
    fn register(&self, broker: &Broker, wait: &Arc<FetchWait>) {
        let index = broker.topics.load();
        for (key, _) in self.partitions.iter().filter(|(_, params)| !params.omits_records) {
            let Ok(partition) = plan::find(&index, key, self.limits) else { continue };
            if self.is_replica {
                partition.replica_waiters.register(wait);
            }
            if !self.is_replica || self.awaits_watermarks {
                partition.waiters.register(wait);
            }
            if !self.is_replica && partition.is_leader() {
                partition.expedite_commit(&broker.host);
            }
        }
    }

    /// Completes `result` by reading the records that must come from disk.
    async fn read_cold(&self, cx: &RequestContext, result: ReadResult) -> ReadResult {
        if result.from_disk.is_empty() {
            return result;
        }
        let buffers = cx.broker.read_buffers.clone();
        let isolation = self.limits.isolation;
        let read = move || plan::read_from_disk(&buffers, result, isolation);
        cx.account.offload(&cx.broker.host, Pool::ColdRead, read).await
    }

    /// Reads until the fetch is satisfied or `deadline` has passed, and then responds.
    async fn wait(
        mut self,
        cx: &RequestContext,
        result: ReadResult,
        mut deadline: MonoMs,
        reservation: Option<Holding>,
    ) -> HandlerOutcome {
        let broker = &cx.broker;
        let mut result = self.read_cold(cx, result).await;
        let unknown_count = result.unknown_count;
        // If a topic is deleted during the wait, the response is sent immediately.
        let is_done = |fetch: &Self, result: &ReadResult| {
            fetch.is_satisfied(result) || result.unknown_count > unknown_count || broker.is_stopping()
        };

        let initial_count = self.partitions.len();
        while !is_done(&self, &result) && broker.host.mono() < deadline {
            let wait = FetchWait::new(i64::try_from(self.missing_bytes(&result)).unwrap_or(i64::MAX));
            self.register(broker, &wait);

            // Read again. Records that arrived between the last read and the registration did not wake this
            // fetch, but they count towards `min_bytes`.
            let known_bytes = result.bytes;
            result = self.read_again(cx).await;
            if is_done(&self, &result) {
                break;
            }
            wait.add_available(result.bytes.saturating_sub(known_bytes));

            // Release the read buffer, which other requests may need during the wait.
            drop(result);
            let next_release = self.throttle.as_ref().and_then(FetchThrottle::next_release);
            tokio::select! { biased;
                () = wait.ready() => {}
                Some(()) = OptionFuture::from(self.wake_list.as_deref().map(WakeList::filled)) => {}
                () = broker.host.sleep_until(next_release.map_or(deadline, |at| at.min(deadline))) => {}
                () = evicted(reservation.as_ref()) => deadline = broker.host.mono(),
            }

            self.add_woken(broker);
            if self.partitions.len() > initial_count + WOKEN_COUNT_MAX {
                deadline = broker.host.mono();
            }
            result = self.read_again(cx).await;
        }

        if result.has_remote && !self.is_replica {
            Box::pin(remote::fetch::complete(broker, &self.partitions, self.limits, &mut result)).await;
        }
        self.respond(cx, result)
    }

    /// Adds the resting partitions that have changed.
    fn add_woken(&mut self, broker: &Broker) {
        if self.wake_list.is_none() {
            return;
        }
        let Some(woken) = self.context.take_woken() else {
            // The list now belongs to a later request.
            self.wake_list = None;
            return;
        };

        for (key, params) in woken {
            if let Some(throttle) = &mut self.throttle
                && let Ok(partition) = plan::find(&broker.topics.load(), &key, self.limits)
            {
                throttle.add_in_sync(self.partitions.len(), &partition);
            }
            self.partitions.push((key, params));
        }
    }

    /// Lets a partition rest if the follower has been sent all that there is.
    fn rest_if_idle(&self, broker: &Broker, key: &FetchKey, params: &FetchParams, read: &PartitionRead) {
        if read.error == ErrorCode::None
            && read.diverging.is_none()
            && let Some(sent) = read.limits.filter(|limits| limits.end.offset.0 == params.fetch_offset)
        {
            self.context.rest(key, &|session, token| {
                let partition = plan::find(&broker.topics.load(), key, self.limits).ok()?;
                let rest = partition.rest(session, token, &sent)?;
                // The epoch may have changed since the partition was read.
                plan::check_leader_epoch(&partition, params.current_leader_epoch).is_ok().then_some(rest)
            });
        }
    }

    /// Charges the quotas, updates the session and encodes the response.
    fn respond(&self, cx: &RequestContext, mut result: ReadResult) -> HandlerOutcome {
        let broker = &cx.broker;
        if self.is_replica {
            replica_fetch::drop_partial_batches(&self.partitions, &mut result);
        } else if self.limits.replicas == ServingReplicas::InSyncExceptFormerLeaders {
            read_replicas::leave_resets_to_leaders(broker, &self.partitions, self.limits, &mut result);
        }
        if let Some(throttle) = &self.throttle {
            throttle.record(&result, broker.host.mono());
        }

        let payment = if self.is_replica {
            FetchPayment::Afterwards { throttle_ms: 0 }
        } else {
            cx.account.pay_for_fetch(result.bytes, || broker.host.mono())
        };
        let throttle_time_ms = match payment {
            FetchPayment::Afterwards { throttle_ms } => throttle_ms.cast_signed(),
            FetchPayment::InAdvance { throttle_ms } => return self.respond_throttled(broker, throttle_ms),
        };
        if !self.is_replica {
            cx.account.counts.record_fetched(result.bytes);
        }
        if broker.request_metrics.is_some() {
            self.count_reads(broker, &result);
        }

        let mut regions: VecDeque<OutPart> = VecDeque::new();
        let mut responses: Vec<FetchableTopicResponse> = Vec::new();
        let mut has_error = false;
        for (position, ((key, params), read)) in self.partitions.iter().zip(result.partitions).enumerate() {
            let read_replica = self.redirected.get(&position);
            // An incremental response omits the partitions that have not changed.
            let is_sent = self.context.update_partition(key, session_summary(&read, read_replica.is_some()));
            if self.is_replica {
                self.rest_if_idle(broker, key, params, &read);
            }
            if !is_sent {
                continue;
            }

            self.begin_topic(&mut responses, key);

            if let Some(tally) = read.tally.as_ref().filter(|_| !self.is_replica) {
                tally.record();
            }
            let mut data = partition_data(key, read, &mut regions);
            data.preferred_read_replica = read_replica.map_or(-1, |node| node.0);
            has_error |= data.error_code != ErrorCode::None.code();
            if let Some(last) = responses.last_mut() {
                last.partitions.push(data);
            }
        }
        broker.metrics.fetched_bytes.inc_by(result.bytes);

        let mut body = FetchResponse {
            throttle_time_ms,
            session_id: self.context.session_id(),
            responses,
            ..Default::default()
        };
        if has_error {
            leader_hints::add_to_fetch(broker, &cx.listener_name, self.meta.version, &mut body);
        }

        // The encoder requests the regions in the order in which they were added.
        match self.meta.encode_with(&body, |_| regions.pop_front()) {
            Ok(response) => HandlerOutcome::Reply(response),
            Err(reason) => HandlerOutcome::Close(reason),
        }
    }

    /// Adds an entry for the partition's topic, unless the last entry is already for that topic.
    fn begin_topic(&self, responses: &mut Vec<FetchableTopicResponse>, key: &FetchKey) {
        let is_same_topic = responses.last().is_some_and(|last| {
            if self.limits.uses_topic_ids {
                last.topic_id == key.topic_id.0
            } else {
                *last.topic == *key.topic
            }
        });
        if !is_same_topic {
            responses.push(FetchableTopicResponse {
                topic: key.topic.to_string().into(),
                topic_id: key.topic_id.0,
                ..Default::default()
            });
        }
    }

    fn count_reads(&self, broker: &Broker, result: &ReadResult) {
        let index = broker.topics.load();
        for ((key, _), read) in self.partitions.iter().zip(&result.partitions) {
            let Ok(partition) = plan::find(&index, key, self.limits) else { continue };
            partition
                .counters
                .record_fetch(matches!(read.error, ErrorCode::CorruptMessage | ErrorCode::KafkaStorageError));
        }
        if self.is_replica {
            broker.metrics.replication_bytes_out.inc_by(result.bytes);
        }
    }

    /// Sends Kafka's response to a throttled fetch, which has no partitions and opens no session.
    fn respond_throttled(&self, broker: &Broker, throttle_ms: u32) -> HandlerOutcome {
        let mut session_id = self.context.session_id();
        if let FetchContext::Full { .. } = self.context {
            broker.fetch_sessions.close(std::mem::take(&mut session_id));
        }
        self.meta.reply(&FetchResponse {
            throttle_time_ms: throttle_ms.cast_signed(),
            session_id,
            ..Default::default()
        })
    }
}

fn session_request(
    broker: &Broker,
    request: &FetchRequest,
    version: i16,
    follower: Option<FollowerId>,
) -> SessionRequest {
    let index = broker.topics.load();
    // Sessions outlive the request buffer, so names are shared with the topic if it is known, and copied
    // otherwise. A request that uses topic IDs needs no names, and neither does its response.
    let session_topic_name = |name: &str| match version {
        13.. => Arc::from(""),
        _ => index.by_name(name).map_or_else(|| Arc::from(name), |topic| topic.name.clone()),
    };

    let mut partitions = Vec::new();
    for topic in &request.topics {
        let topic_id = TopicId(topic.topic_id);
        let name: Arc<str> = session_topic_name(&topic.topic);
        partitions.extend(topic.partitions.iter().map(|partition| {
            let key =
                FetchKey { topic_id, topic: name.clone(), partition: PartitionIndex(partition.partition) };
            let params = FetchParams {
                fetch_offset: partition.fetch_offset,
                bytes_max: partition.partition_max_bytes,
                current_leader_epoch: partition.current_leader_epoch,
                last_fetched_epoch: partition.last_fetched_epoch,
                log_start_offset: partition.log_start_offset,
                omits_records: false,
            };
            (key, params)
        }));
    }

    let mut forgotten = Vec::new();
    for topic in &request.forgotten_topics_data {
        let topic_id = TopicId(topic.topic_id);
        let name = session_topic_name(&topic.topic);
        forgotten.extend(topic.partitions.iter().map(|partition| FetchKey {
            topic_id,
            topic: name.clone(),
            partition: PartitionIndex(*partition),
        }));
    }

    let (session_id, epoch) =
        if version >= 7 { (request.session_id, request.session_epoch) } else { (0, -1) };
    // A name that is too long for a topic gets an error, and is never stored in a session.
    let has_long_name = request.topics.iter().any(|topic| topic.topic.len() > TOPIC_NAME_BYTES_MAX);
    let partition_count_max =
        if has_long_name { 0 } else { broker.image.load().partition_count() + UNKNOWN_PARTITIONS_MAX };
    let uses_topic_ids = version >= 13;

    SessionRequest {
        session_id,
        epoch,
        uses_topic_ids,
        partitions: dedup_partitions(partitions),
        forgotten,
        partition_count_max,
        follower,
    }
}

fn session_summary(read: &PartitionRead, is_redirected: bool) -> PartitionFetchSummary {
    PartitionFetchSummary {
        has_records: read.region.is_some() || read.bytes.is_some(),
        must_send: read.error != ErrorCode::None || read.diverging.is_some() || is_redirected,
        is_error: read.error != ErrorCode::None,
        high_watermark: read.limits.map_or(-1, |limits| limits.high_watermark.offset.0),
        log_start_offset: read.limits.map_or(-1, |limits| limits.log_start.0),
    }
}

/// Builds one partition's response. A small file region is copied into it. Any other region is added to
/// `regions`, and is sent without passing through the encoder.
fn partition_data(key: &FetchKey, read: PartitionRead, regions: &mut VecDeque<OutPart>) -> PartitionData {
    let mut error = read.error;
    let records = match read.region {
        None => Records::Inline(read.bytes.unwrap_or_default()),
        Some(region) if read.bytes.is_none() && plan::is_worth_copying(&region) => match region.read() {
            Ok(copy) => Records::Inline(copy.into()),
            Err(failure) => {
                tracing::error!(topic = %key.topic, partition = %key.partition, error = %failure, "cannot read records for a fetch");
                error = ErrorCode::KafkaStorageError;
                Records::Inline(Bytes::new())
            }
        },
        Some(region) => {
            let len_bytes = region.len_bytes;
            regions.push_back(read.bytes.map_or(OutPart::File(region), OutPart::Bytes));
            Records::External { len_bytes, tag: 0 }
        }
    };

    let aborted = read.aborted.or((error == ErrorCode::TopicAuthorizationFailed).then(Vec::new));
    let aborted_entry =
        |(producer_id, first_offset)| AbortedTransaction { producer_id, first_offset, ..Default::default() };
    let mut data = PartitionData {
        partition_index: key.partition.0,
        error_code: error.code(),
        high_watermark: read.limits.map_or(-1, |limits| limits.high_watermark.offset.0),
        last_stable_offset: read.limits.map_or(-1, |limits| limits.last_stable.offset.0),
        log_start_offset: read.limits.map_or(-1, |limits| limits.log_start.0),
        aborted_transactions: aborted.map(|aborted| aborted.into_iter().map(aborted_entry).collect()),
        records: Some(records),
        ..Default::default()
    };
    if let Some(end) = read.diverging {
        data.diverging_epoch =
            EpochEndOffset { epoch: end.leader_epoch.0, end_offset: end.end_offset.0, ..Default::default() };
    }
    data
}
