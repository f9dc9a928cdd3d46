//! Decodes and validates one produce request, and adds its batches to the connection's group.
//!
//! A request is first tried on the connection's thread. If it turns out to be expensive, it is deferred and
//! starts again on the CPU pool. There it may be deferred again, until its recompressed batches fit in memory
//! and none of its partitions is changing its directory.
//!
//! **Invariant:** a request that is deferred, or that closes the connection, leaves no batch in the group.

use std::sync::Arc;

use klamm_cluster::acl::Operation;
use klamm_coordinator::transaction::Producer;
use klamm_host::Pool;
use klamm_log::AppendOrigin;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{PartitionIndex, TopicId};
use klamm_protocol::messages::produce::{
    PartitionProduceData, PartitionProduceResponse, ProduceRequest, ProduceResponse, TopicProduceData,
    TopicProduceResponse,
};
use klamm_protocol::records::{
    BatchHeader, MIRRORED_BATCHES_MAX, ProduceReject, ProduceRejectKind, ProduceRules, TopicCompression,
    ValidatedBatch, validate_produce,
};
use klamm_protocol::time::{MonoMs, WallMs};
use klamm_protocol::wire::Records;
use klamm_storage::partition::registry::{PartitionUnavailable, Topic, TopicIndex};
use klamm_storage::partition::{Partition, Ticket};
use klamm_storage::rejected_batches::TopicKey;

use super::growth::{FREE_GROWTH_BYTES, RecompressionGrowth};
use super::transactional::{UnverifiedProduce, may_begin};
use super::{
    NO_SLOT, ParkedProduce, PartitionRejection, PendingBatch, ProduceGroup, ProduceOutcome, SCRATCH,
    handover, mirrored, scheduled,
};
use crate::broker::Broker;
use crate::handlers::context::RequestContext;
use crate::request::{CloseReason, Frame, RequestMeta};
use crate::security::authorization;

/// The value of `acks` with which the client expects no response.
const ACKS_NONE: i16 = 0;
/// The value of `acks` with which the response waits for the leader's log.
const ACKS_LEADER: i16 = 1;
/// The value of `acks` with which the response waits until the batch is committed.
const ACKS_ALL: i16 = -1;
/// The client ID that may write to internal topics, as in Kafka.
const ADMIN_CLIENT_ID: &str = "__admin_client";
/// The largest decompressed size of a batch that is validated on the connection's thread. Validating that
/// much takes at most a millisecond (with gzip), and handing the work to another thread costs a twentieth of
/// that.
const INLINE_BYTES_MAX: usize = 256 * 1024;
/// The maximum number of per-record errors in one response. Further invalid batches get only a batch-level
/// error.
const RECORD_ERRORS_MAX: usize = ProduceReject::RECORD_ERRORS_MAX;
/// The errors that a batch can get before its append, and after which a producer sends it again.
const RETRIABLE: [ErrorCode; 6] = [
    ErrorCode::UnknownTopicOrPartition,
    ErrorCode::UnknownTopicId,
    ErrorCode::NotLeaderOrFollower,
    ErrorCode::NotEnoughReplicas,
    ErrorCode::KafkaStorageError,
    ErrorCode::CorruptMessage,
];

/// Decodes and validates a request, and adds its batches to `group`.
///
/// Returns `None` and adds nothing if that would take too much CPU time. The caller must then use
/// [`collect_offloaded`] before it handles any later request.
pub(crate) fn collect(
    cx: &RequestContext,
    group: &mut ProduceGroup,
    frame: Frame,
    slot: u64,
) -> Result<Option<ProduceOutcome>, CloseReason> {
    try_collect(None, cx, group, frame, slot)
}

/// Handles a request that [`collect`] declined, on the CPU pool so that no connection is delayed. `group`
/// must be empty.
pub(crate) async fn collect_offloaded(
    cx: RequestContext,
    mut group: ProduceGroup,
    frame: Frame,
    slot: u64,
) -> (ProduceGroup, Result<ProduceOutcome, CloseReason>) {
    let cx = Arc::new(cx);
    let mut growth = RecompressionGrowth::default();
    loop {
        let job_cx = cx.clone();
        let frame = frame.clone();
        let work = move || {
            let collected = try_collect(Some(&mut growth), &job_cx, &mut group, frame, slot);
            (growth, group, collected)
        };

        let collected;
        (growth, group, collected) = cx.account.offload(&cx.broker.host, Pool::Cpu, work).await;
        match collected.transpose() {
            Some(collected) => return (group, collected),
            None => match group.awaiting_handover.take() {
                Some(partition) => {
                    growth = RecompressionGrowth::default();
                    handover::wait(&cx.broker, &partition).await;
                }
                None => growth.wait(&cx).await,
            },
        }
    }
}

/// Implements [`collect`] and [`collect_offloaded`]. `growth` is `Some` when the work is offloaded.
///
/// Returns `None` and adds nothing to the group if the request is too expensive for the connection's thread
/// or, when offloaded, has to wait for memory or a move.
fn try_collect(
    growth: Option<&mut RecompressionGrowth>,
    cx: &RequestContext,
    group: &mut ProduceGroup,
    mut frame: Frame,
    slot: u64,
) -> Result<Option<ProduceOutcome>, CloseReason> {
    let mut request: ProduceRequest = frame.decode()?;
    let transaction_access = match &cx.access {
        Some(access) => authorization::check_transactional_batches(access, &request),
        None => Ok(()),
    };
    let topics = std::mem::take(&mut request.topic_data);

    let mut collector = Collector {
        cx,
        meta: frame.meta(),
        slot: if request.acks == ACKS_NONE { NO_SLOT } else { slot },
        now: cx.broker.host.wall(),
        deadline: deadline(&cx.broker, request.timeout_ms),
        request,
        transaction_access,
        first_entry: group.entries.len(),
        group,
        growth,
        transaction: TransactionSummary::default(),
        record_errors_left: RECORD_ERRORS_MAX,
        has_failed: false,
    };
    match collector.add_topics(topics) {
        Ok(response) => Ok(Some(collector.finish(response))),
        Err(interruption) => {
            collector.discard_batches();
            match interruption {
                Interruption::Defer => Ok(None),
                Interruption::Close(reason) => Err(reason),
            }
        }
    }
}

/// One attempt to add a request's batches to the group.
struct Collector<'a> {
    cx: &'a RequestContext,
    meta: RequestMeta,
    slot: u64,
    /// The clocks are read once for all batches.
    now: WallMs,
    deadline: MonoMs,
    /// The request without its topics.
    request: ProduceRequest,
    /// An error if the request has transactional batches that the client may not write.
    transaction_access: Result<(), ErrorCode>,
    group: &'a mut ProduceGroup,
    /// The position in the group at which this request's batches begin.
    first_entry: usize,
    /// Set only on the CPU pool.
    growth: Option<&'a mut RecompressionGrowth>,
    transaction: TransactionSummary,
    record_errors_left: usize,
    /// Whether any partition has been rejected.
    has_failed: bool,
}

/// A topic that the request may write to.
struct Target<'a> {
    topic: &'a Topic,
    rules: ProduceRules,
}

/// The reason why an attempt ends before the last partition.
enum Interruption {
    /// The request is too expensive for the connection's thread, or has to wait for memory or a move.
    Defer,
    Close(CloseReason),
}

impl Collector<'_> {
    /// Adds every valid batch to the group. Returns a response with the errors of the other partitions, in
    /// which the appends later fill in their results.
    fn add_topics(&mut self, topics: Vec<TopicProduceData>) -> Result<ProduceResponse, Interruption> {
        let index = self.cx.broker.topics.load();
        let mut responses = Vec::with_capacity(topics.len());

        for (topic_position, mut requested) in (0..).zip(topics) {
            let partitions = std::mem::take(&mut requested.partition_data);
            let target = self.writable_topic(&index, &requested).map(|topic| {
                topic.prefetch(partitions.iter().map(|data| data.index));
                Target { topic, rules: topic.produce_rules(self.now, self.meta.version) }
            });

            let mut partition_responses = Vec::with_capacity(partitions.len());
            for (partition_position, data) in (0..).zip(partitions) {
                let position = (topic_position, partition_position);
                partition_responses.push(self.add_partition(&target, &requested, data, position)?);
            }

            responses.push(TopicProduceResponse {
                name: requested.name,
                topic_id: requested.topic_id,
                partition_responses,
                ..Default::default()
            });
        }
        Ok(ProduceResponse { responses, ..Default::default() })
    }

    /// Returns the topic if this request may write to it, and otherwise the error for all its partitions.
    fn writable_topic<'i>(
        &self,
        index: &'i TopicIndex,
        requested: &TopicProduceData,
    ) -> Result<&'i Topic, ErrorCode> {
        // Authorization comes first, so that a client without access does not learn whether a name exists.
        self.transaction_access?;
        if let Some(access) = &self.cx.access {
            access.topic_by_name_or_id(Operation::Write, &requested.name, requested.topic_id)?;
        }

        if !matches!(self.request.acks, ACKS_ALL | ACKS_NONE | ACKS_LEADER) {
            return Err(ErrorCode::InvalidRequiredAcks);
        }

        let topic = match self.meta.version {
            ..13 => index.by_name(&requested.name).ok_or(ErrorCode::UnknownTopicOrPartition)?,
            _ => index.by_id(TopicId(requested.topic_id)).ok_or(ErrorCode::UnknownTopicId)?,
        };
        if topic.is_internal && self.cx.client_id != ADMIN_CLIENT_ID {
            return Err(ErrorCode::InvalidTopicException);
        }
        Ok(topic)
    }

    /// Adds or rejects one partition's data. `position` locates its topic and partition in the response.
    fn add_partition(
        &mut self,
        target: &Result<Target<'_>, ErrorCode>,
        requested: &TopicProduceData,
        data: PartitionProduceData,
        position: (u32, u32),
    ) -> Result<PartitionProduceResponse, Interruption> {
        let mut response = response_without_offsets(data.index, ErrorCode::None);
        match target {
            Err(error) => response.error_code = error.code(),
            Ok(_) if self.must_offload(&data) => return Err(Interruption::Defer),
            Ok(Target { topic, .. }) if data.keeps_offsets => {
                if let Err(rejection) = self.add_mirrored(topic, requested, &data, position) {
                    rejection.write_to(&mut response);
                }
            }
            Ok(target) => self.add_batch(target, &data, position, &mut response)?,
        }

        if response.error_code != ErrorCode::None.code() {
            self.has_failed = true;
            if RETRIABLE.contains(&ErrorCode::of(response.error_code)) {
                self.expect_retry(target, requested, &data);
            }
        }
        Ok(response)
    }

    fn is_offloaded(&self) -> bool {
        self.growth.is_some()
    }

    /// Returns whether it is clear, even before validation, that the work must leave the connection's thread.
    fn must_offload(&self, data: &PartitionProduceData) -> bool {
        !self.is_offloaded() && (self.group.growth_bytes > FREE_GROWTH_BYTES || data.keeps_offsets)
    }

    /// Adds an ordinary producer's batch to the group, or writes its rejection to `response`.
    fn add_batch(
        &mut self,
        target: &Target<'_>,
        data: &PartitionProduceData,
        position: (u32, u32),
        response: &mut PartitionProduceResponse,
    ) -> Result<(), Interruption> {
        let (partition, batch) = match self.validate(target, data) {
            Ok(Some(validated)) => validated,
            Ok(None) => return Err(Interruption::Defer),
            Err(mut rejection) => {
                rejection.record_errors.truncate(self.record_errors_left);
                rejection.record_errors.shrink_to_fit();
                self.record_errors_left -= rejection.record_errors.len();
                rejection.write_to(response);
                return Ok(());
            }
        };

        if handover::is_pending(&self.cx.broker, &partition) {
            self.group.awaiting_handover = self.is_offloaded().then_some(partition);
            return Err(Interruption::Defer);
        }

        let sent_bytes = data.records.as_ref().map_or(0, Records::len_bytes);
        self.charge_growth(batch.bytes.len().saturating_sub(sent_bytes))?;

        // A failed append has no offsets of its own to report.
        response.log_start_offset = partition.view.log_start_offset().0;

        let entry =
            PendingBatch { partition, batch, origin: AppendOrigin::Client, ticket: self.ticket(position) };
        self.transaction.add_batch(&self.cx.broker, &entry, self.meta.version);
        self.group.entries.push(entry);
        Ok(())
    }

    /// Looks up the partition and validates its batch.
    ///
    /// On the connection's thread, returns `None` if the batch decompresses to more than [`INLINE_BYTES_MAX`], or
    /// if it is larger than that and has to be recompressed.
    fn validate(
        &self,
        Target { topic, rules }: &Target<'_>,
        data: &PartitionProduceData,
    ) -> Result<Option<(Arc<Partition>, ValidatedBatch)>, PartitionRejection> {
        let partition =
            topic.partition(PartitionIndex(data.index)).map_err(PartitionUnavailable::error_code)?;
        if self.request.acks == ACKS_ALL && !partition.has_enough_in_sync() {
            partition.counters.record_produces(1);
            return Err(ErrorCode::NotEnoughReplicas.into());
        }

        let records = match &data.records {
            Some(Records::Inline(records)) => records,
            Some(Records::External { .. }) | None => &bytes::Bytes::new(),
        };
        let mut rules = rules.clone();
        scheduled::allow_decompression(topic, records.len(), &mut rules);
        let bytes_max = if self.is_offloaded() { usize::MAX } else { INLINE_BYTES_MAX };
        if records.len() > bytes_max && needs_recompression(records, &rules) {
            return Ok(None);
        }

        // Only decompression reveals a batch's size, so lower the limit and see whether the batch exceeds it.
        let is_limited = bytes_max < rules.decompressed_bytes_max;
        rules.decompressed_bytes_max = rules.decompressed_bytes_max.min(bytes_max);
        let validate = |rules: &ProduceRules| {
            SCRATCH.with_borrow_mut(|scratch| validate_produce(records, rules, scratch))
        };
        let validated = validate(&rules).or_else(|reject| match reject.kind {
            // If all clocks have jumped together, the cluster's time is out of date until the next heartbeats.
            ProduceRejectKind::InvalidTimestamp if self.cx.broker.clock_skew_ms() != 0 => {
                validate(&ProduceRules { now: self.cx.broker.host.system_wall(), ..rules.clone() })
            }
            _ => Err(reject),
        });

        let checked = match validated {
            Ok(batch) => scheduled::check(self.cx, topic, &partition, &batch, &rules).map(|()| batch),
            Err(reject) if is_limited && reject.kind == ProduceRejectKind::DecompressedTooLarge => {
                return Ok(None);
            }
            Err(reject) => Err(reject.into()),
        };

        let batch = checked.map_err(|rejection| {
            partition.counters.record_produces(1);
            PartitionRejection { log_start_offset: partition.view.log_start_offset().0, ..rejection }
        })?;
        Ok(Some((partition, batch)))
    }

    /// Accounts for the memory by which recompression has enlarged a batch.
    fn charge_growth(&mut self, growth_bytes: usize) -> Result<(), Interruption> {
        self.group.growth_bytes += growth_bytes;

        let Some(growth) = &mut self.growth else { return Ok(()) };
        let has_memory = growth.add(self.cx, growth_bytes).map_err(Interruption::Close)?;
        if has_memory { Ok(()) } else { Err(Interruption::Defer) }
    }

    /// Adds the batches of `klamm mirror`, which keep their offsets.
    fn add_mirrored(
        &mut self,
        topic: &Topic,
        requested: &TopicProduceData,
        data: &PartitionProduceData,
        position: (u32, u32),
    ) -> Result<(), PartitionRejection> {
        if self.request.acks != ACKS_ALL || self.request.transactional_id.is_some() {
            return Err(ErrorCode::InvalidRequest.into());
        }

        let batches_max = MIRRORED_BATCHES_MAX.saturating_sub(self.batch_count());
        let ticket = self.ticket(position);
        let entries = mirrored::pending_batches(self.cx, topic, requested, data, batches_max, ticket)?;
        self.group.entries.extend(entries);
        Ok(())
    }

    /// Remembers a rejected batch that its producer will send again, so that later batches do not overtake it.
    fn expect_retry(
        &self,
        target: &Result<Target<'_>, ErrorCode>,
        requested: &TopicProduceData,
        data: &PartitionProduceData,
    ) {
        let Some(records) = data.records.as_ref().and_then(Records::as_inline) else { return };
        let Ok(header) = BatchHeader::parse(records) else { return };

        let topic = match target {
            Ok(target) => TopicKey::Name(&target.topic.name),
            Err(ErrorCode::UnknownTopicId) => TopicKey::Id(TopicId(requested.topic_id)),
            Err(_) => TopicKey::Name(&requested.name),
        };
        self.cx.broker.dirs.node.rejected_batches.record(topic, PartitionIndex(data.index), &header);
    }

    /// Applies the checks that concern the whole request, and decides what its response waits for.
    fn finish(mut self, mut response: ProduceResponse) -> ProduceOutcome {
        let expects_response = self.request.acks != ACKS_NONE;
        if let Some(growth) = &mut self.growth {
            growth.attach_to(self.group.entries[self.first_entry..].iter_mut().map(|entry| &mut entry.batch));
        }

        if let Some(error) = self.transaction.error(self.request.transactional_id.is_some()) {
            self.reject_all(&mut response, error);
        } else if self.transaction.may_begin
            && let Some(producer) = self.transaction.producer
            && let Some(transactional_id) = self.request.transactional_id
        {
            // The batches leave the group, because they must not be appended before their verification.
            return ProduceOutcome::Unverified(UnverifiedProduce {
                meta: self.meta,
                response,
                entries: self.group.entries.drain(self.first_entry..).collect(),
                transactional_id,
                producer,
                expects_response,
                has_failed: self.has_failed,
            });
        }

        if !expects_response {
            self.group.has_unacknowledged_failure |= self.has_failed;
            return ProduceOutcome::NoResponse(self.meta);
        }

        self.group.slots.push(self.slot);
        let pending_batch_count = self.batch_count() as u32;
        ProduceOutcome::Parked(ParkedProduce { meta: self.meta, response, pending_batch_count })
    }

    fn reject_all(&mut self, response: &mut ProduceResponse, error: ErrorCode) {
        self.discard_batches();
        self.has_failed = true;
        for partition in response.responses.iter_mut().flat_map(|topic| &mut topic.partition_responses) {
            *partition = response_without_offsets(partition.index, error);
        }
    }

    /// Returns the number of batches that this request has added to the group.
    fn batch_count(&self) -> usize {
        self.group.entries.len() - self.first_entry
    }

    fn discard_batches(&mut self) {
        self.group.entries.truncate(self.first_entry);
    }

    fn ticket(&self, response_index: (u32, u32)) -> Ticket {
        Ticket {
            slot: self.slot,
            response_index,
            waits_for_commit: self.request.acks == ACKS_ALL,
            deadline: self.deadline,
        }
    }
}

/// A summary of the transactional batches in one request.
#[derive(Default)]
struct TransactionSummary {
    producer: Option<Producer>,
    has_several_producers: bool,
    /// Whether any batch may be the first of its transaction in its partition.
    may_begin: bool,
}

impl TransactionSummary {
    fn add_batch(&mut self, broker: &Broker, entry: &PendingBatch, version: i16) {
        let header = &entry.batch.header;
        if !header.attributes.is_transactional() {
            return;
        }
        let producer = Producer { id: header.producer_id, epoch: header.producer_epoch };
        self.has_several_producers |= *self.producer.get_or_insert(producer) != producer;
        self.may_begin |= may_begin(broker, entry, version);
    }

    /// Returns the error with which the whole request must be rejected, if any.
    fn error(&self, has_transactional_id: bool) -> Option<ErrorCode> {
        match self.producer {
            None => None,
            Some(_) if !has_transactional_id => Some(ErrorCode::TransactionalIdAuthorizationFailed),
            Some(_) if self.has_several_producers => Some(ErrorCode::InvalidProducerIdMapping),
            Some(_) => None,
        }
    }
}

/// Returns the time by which the other replicas must have replicated a batch.
///
/// In a cluster there is always a deadline, because a partition may gain replicas while the batch waits. A
/// single node waits only for its own disk and has no deadline.
fn deadline(broker: &Broker, timeout_ms: i32) -> MonoMs {
    match broker.membership {
        None => Ticket::NO_DEADLINE,
        Some(_) => broker.host.mono().plus_ms(u64::try_from(timeout_ms).unwrap_or(0)),
    }
}

/// Returns whether the topic stores batches with a different codec than the producer used.
fn needs_recompression(records: &[u8], rules: &ProduceRules) -> bool {
    let sent = BatchHeader::parse(records).ok().and_then(|header| header.attributes.compression().ok());
    matches!((rules.compression, sent), (TopicCompression::To(stored, _), Some(sent)) if stored != sent)
}

fn response_without_offsets(index: i32, error: ErrorCode) -> PartitionProduceResponse {
    PartitionProduceResponse {
        index,
        error_code: error.code(),
        base_offset: -1,
        log_append_time_ms: -1,
        log_start_offset: -1,
        ..Default::default()
    }
}
