//! ShareFetch, versions 1 and 2 (KIP-932): a member acknowledges records and acquires more.
//!
//! Acknowledgements are written first, so that they free the in-flight window for the same fetch. Their
//! errors are those of [`super::share_acknowledge`]. Records are sent from the page cache, as for Fetch.
//!
//! Version 2 adds a strict record limit (KIP-1206), and lock renewals, which fetch nothing (KIP-1222).
//!
//! | Top-level error | Cause |
//! |---|---|
//! | `UNSUPPORTED_VERSION` | `share.version` is 0. |
//! | `INVALID_REQUEST` | The group or member ID is missing, the acquire mode is unknown, `MaxRecords` is negative, a new session has acknowledgements, or a renewal requests records. |
//! | `SHARE_SESSION_NOT_FOUND`, `INVALID_SHARE_SESSION_EPOCH` | The session does not exist, or expects a different epoch. |
//! | `SHARE_SESSION_LIMIT_REACHED` | The broker has too many sessions. This is returned only after `MaxWaitMs`, so that clients do not retry in a tight loop. |

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use klamm_cluster::controller::ApiError;
use klamm_coordinator::share_partition::{AcquireLimits, Acquired};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{PartitionIndex, TopicId};
use klamm_protocol::messages::share_fetch::{
    AcquiredRecords, PartitionData, ShareFetchRequest, ShareFetchResponse, ShareFetchableTopicResponse,
};
use klamm_protocol::time::MonoMs;
use klamm_protocol::wire::Records;
use klamm_util::ordered::CollectOrdered;

use super::context::RequestContext;
use super::leader_hints;
use super::share_requests::{by_topic, member, take_acknowledgements};
use crate::broker::Broker;
use crate::broker::fetch_sessions::UNKNOWN_PARTITIONS_MAX;
use crate::broker::share_partitions::sessions::{
    INITIAL_EPOCH, ResolvedSession, ShareMember, ShareSessionRequest, TopicPartition,
};
use crate::request::{Frame, HandlerOutcome, RequestMeta, error_code_and_message};
use crate::security::authorization::Guarded;
use crate::share::acknowledge::RequestAcknowledgements;
use crate::share::fetch::{DeliveredRecords, ShareFetch, ShareFetchLimits, ShareFetchResult};
use crate::share::lookup;

const BATCH_OPTIMIZED: i8 = 0;
const RECORD_LIMIT: i8 = 1;
/// How often a request that found no free session looks for one.
const SESSION_CHECK_INTERVAL_MS: u64 = 100;

pub(super) fn handle(cx: RequestContext, mut frame: Frame) -> HandlerOutcome {
    let mut request: ShareFetchRequest = match frame.decode() {
        Ok(request) => request,
        Err(reason) => return HandlerOutcome::Close(reason),
    };
    let meta = frame.meta();
    if let Some(Err(denied)) = cx.access.clone().map(|access| request.guard(access)) {
        return meta.reply(&denied);
    }

    let limits = fetch_limits(&cx, &request);
    let error_response = move |error: ErrorCode| {
        meta.reply(&ShareFetchResponse { error_code: error.code(), ..Default::default() })
    };
    let (member, session, acknowledgements) = match enter_session(&cx, request) {
        Ok(entered) => entered,
        Err(error @ ErrorCode::ShareSessionLimitReached) => {
            return HandlerOutcome::Pending(Box::pin(async move {
                wait_for_free_session(&cx.broker, limits.deadline).await;
                error_response(error)
            }));
        }
        Err(error) => return error_response(error),
    };

    let rules = lookup::delivery_rules(&cx.broker, &member.group);
    // Apply the acknowledgements before the first await, so that they take effect even if the member
    // disconnects right after its request.
    let pending_acks = acknowledgements.apply(&cx.broker, cx.access.as_ref(), &member, rules);

    HandlerOutcome::Pending(Box::pin(async move {
        let acknowledged = pending_acks.results().await;
        let fetch = ShareFetch {
            broker: &cx.broker,
            access: cx.access.as_ref(),
            account: &cx.account,
            member: &member,
            session: &session,
            limits,
        };
        let fetched = fetch.run(rules).await;
        build_response(&cx, meta, &session, acknowledged, fetched)
    }))
}

/// Computes how much the request may acquire. All limits are applied here, including the quota, because every
/// record that is locked must also be sent.
fn fetch_limits(cx: &RequestContext, request: &ShareFetchRequest) -> ShareFetchLimits {
    let non_negative = |number: i32| u64::try_from(number).unwrap_or(0);
    let bytes_max = non_negative(request.max_bytes.min(cx.broker.config.fetch_max_bytes))
        .min(cx.account.acquired_bytes_max(&cx.broker.host));
    ShareFetchLimits {
        demand: AcquireLimits {
            records_max: request.max_records.into(),
            is_strict: request.share_acquire_mode == RECORD_LIMIT,
            batch_size: request.batch_size.into(),
        },
        bytes_min: non_negative(request.min_bytes).min(bytes_max),
        bytes_max,
        deadline: cx.broker.host.mono().plus_ms(non_negative(request.max_wait_ms)),
    }
}

fn enter_session(
    cx: &RequestContext,
    mut request: ShareFetchRequest,
) -> Result<(ShareMember, ResolvedSession, RequestAcknowledgements), ErrorCode> {
    let broker = &cx.broker;
    let epoch = request.share_session_epoch;
    let member = member(broker, request.group_id.as_deref(), request.member_id.as_deref())?;
    let mut acknowledgements = take_acknowledgements!(request);
    let requested = acknowledgements.batches.keys().copied().collect_ordered();
    acknowledgements.batches.retain(|_, batches| !batches.is_empty());

    let wants_records =
        [request.max_wait_ms, request.min_bytes, request.max_bytes, request.max_records] != [0; 4];
    if acknowledgements.is_renewal && wants_records
        || epoch == INITIAL_EPOCH && !acknowledgements.batches.is_empty()
        || request.max_records < 0
        || !matches!(request.share_acquire_mode, BATCH_OPTIMIZED | RECORD_LIMIT)
    {
        return Err(ErrorCode::InvalidRequest);
    }

    let forgotten = request.forgotten_topics_data.iter().flat_map(|topic| {
        topic.partitions.iter().map(|index| (TopicId(topic.topic_id), PartitionIndex(*index)))
    });
    let session_request = ShareSessionRequest {
        epoch,
        connection: cx.share_sessions.id(&broker.share_partitions),
        requested,
        forgotten: forgotten.collect_ordered(),
        session_count_max: session_count_max(broker),
        partition_count_max: broker.image.load().partition_count() + UNKNOWN_PARTITIONS_MAX,
    };

    let session = broker.share_partitions.sessions().fetch(&member, session_request)?;
    Ok((member, session, acknowledgements))
}

fn session_count_max(broker: &Broker) -> usize {
    let configured = broker.config_layers.load().integer("group.share.max.share.sessions");
    configured.and_then(|count| usize::try_from(count).ok()).unwrap_or(0)
}

/// Delays the refusal of a new session for as long as the client's retry would be refused too.
async fn wait_for_free_session(broker: &Broker, deadline: MonoMs) {
    let is_full = || broker.share_partitions.sessions().count() >= session_count_max(broker);
    while is_full() && broker.host.mono() < deadline {
        broker.host.sleep_until(deadline.min(broker.host.mono().plus_ms(SESSION_CHECK_INTERVAL_MS))).await;
    }
}

/// Builds the response. It includes only partitions that are new in the session or have acknowledgements,
/// records or an error.
fn build_response(
    cx: &RequestContext,
    meta: RequestMeta,
    session: &ResolvedSession,
    acknowledged: Vec<(TopicPartition, Result<(), ApiError>)>,
    mut fetched: ShareFetchResult,
) -> HandlerOutcome {
    let empty = |(_, index): &TopicPartition| PartitionData {
        partition_index: index.0,
        records: Some(Records::Inline(Bytes::new())),
        ..Default::default()
    };
    let mut partitions: BTreeMap<_, _> = session
        .added
        .iter()
        .map(|topic_partition| (*topic_partition, empty(topic_partition)))
        .collect_ordered();

    for (topic_partition, result) in acknowledged {
        let data = partitions.entry(topic_partition).or_insert_with_key(empty);
        (data.acknowledge_error_code, data.acknowledge_error_message) = error_code_and_message(result);
    }
    for (topic_partition, error) in fetched.errors {
        partitions.entry(topic_partition).or_insert_with_key(empty).error_code = error.code();
    }

    // The encoder consumes the regions in the order of the response.
    fetched.delivered.sort_by_key(|(topic_partition, _)| *topic_partition);
    let mut regions = VecDeque::new();
    let mut bytes = 0;
    let topics = cx.broker.topics.load();
    for (topic_partition, DeliveredRecords { acquired, records, len_bytes }) in fetched.delivered {
        let (topic_id, index) = topic_partition;
        if let Some(partition) = topics.by_id(topic_id).and_then(|topic| topic.replica(index).ok()) {
            let record_count =
                acquired.iter().map(|range| range.offsets.end.0.abs_diff(range.offsets.start.0)).sum();
            partition.counters.record_fetched(record_count, len_bytes.into());
        }

        let data = partitions.entry(topic_partition).or_insert_with_key(empty);
        data.acquired_records = acquired.into_iter().map(acquired_records).collect();
        data.records = Some(Records::External { len_bytes, tag: 0 });
        regions.push_back(records);
        bytes += u64::from(len_bytes);
    }
    cx.broker.metrics.fetched_bytes.inc_by(bytes);
    cx.account.counts.record_fetched(bytes);

    let mut body = ShareFetchResponse {
        throttle_time_ms: cx.account.charge_acquired(bytes, cx.broker.host.mono()).cast_signed(),
        acquisition_lock_timeout_ms: i32::try_from(fetched.rules.lock_duration_ms).unwrap_or(i32::MAX),
        responses: by_topic(partitions, |topic_id, partitions| ShareFetchableTopicResponse {
            topic_id,
            partitions,
        }),
        ..Default::default()
    };
    leader_hints::add_to_share_fetch(&cx.broker, &cx.listener_name, &mut body);
    meta.encode_with(&body, |_| regions.pop_front()).map_or_else(HandlerOutcome::Close, HandlerOutcome::Reply)
}

fn acquired_records(Acquired { offsets, delivery_count }: Acquired) -> AcquiredRecords {
    AcquiredRecords {
        first_offset: offsets.start.0,
        last_offset: offsets.end.0 - 1,
        delivery_count: delivery_count.into(),
    }
}
