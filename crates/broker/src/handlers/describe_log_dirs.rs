//! DescribeLogDirs, versions 1 to 5 (KIP-113). Lists the partitions and the disk space of each log directory.
//!
//! - An offline directory is listed with `KAFKA_STORAGE_ERROR` and no partitions.
//! - Version 4 adds the total and usable size of the file system (KIP-827). Both are reduced to the
//!   directory's cap if it has one. Version 5 adds whether the directory accepts new partitions (KIP-1066).
//! - A partition that is moving to another directory is listed in both. The copy has `is_future_key` set, and
//!   its lag is the number of offsets left to copy, estimated from the bytes.
//! - A tiered partition has two tagged fields of Klamm's own: its size in remote storage, and its copy lag.
//! - Another such field requests the broker's [conditions](crate::broker::conditions), and what `klamm remote take-over` needs.
//! - A third requests the end offset and last leader epoch of each log, which decide an unclean election.
//! - A fourth requests the byte rates of the clients.
//! - A fifth names a dedicated controller. The response then has only that controller's conditions.
//! - As in Kafka, the metadata log is not listed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use klamm_cluster::features::KLAMM_CONTROLLER;
use klamm_log::LogLimits;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{NodeId, Offset};
use klamm_protocol::messages::describe_log_dirs::{
    DescribeLogDirsPartition, DescribeLogDirsRequest, DescribeLogDirsResponse, DescribeLogDirsResult,
    DescribeLogDirsTopic, NodeCondition,
};

use super::context::RequestContext;
use super::distinct::distinct_partitions;
use crate::broker::Broker;
use crate::broker::conditions::{Condition, ConditionKind};
use crate::peers::connection::{PeerError, with_timeout};
use klamm_host::Pool;
use klamm_storage::log_dirs::{LogDirDescription, LogDirs};
use klamm_storage::partition::registry::Topic;

/// How long a controller may take to report its conditions. The client's later requests on the connection wait meanwhile.
const RELAY_TIMEOUT_MS: u64 = 2_000;

pub(super) async fn handle(cx: RequestContext, request: DescribeLogDirsRequest) -> DescribeLogDirsResponse {
    if request.controller_id >= 0 {
        return Box::pin(relay(&cx.broker, NodeId(request.controller_id))).await;
    }

    let broker = cx.broker.clone();
    // The threads for cold reads may all be waiting for a hanging disk, which this response must report.
    let pool = if broker.dirs.node.is_stalled() { Pool::Flush } else { Pool::ColdRead };
    let include_conditions = request.include_conditions;
    let describe = move || (broker.dirs.describe(), include_conditions.then(|| broker.conditions()));
    let (descriptions, conditions) = cx.broker.host.offload(pool, describe).await;
    let mut results: Vec<DescribeLogDirsResult> = descriptions.into_iter().map(to_result).collect();

    let topics = cx.broker.topics.load_full();
    match request.topics {
        None => topics.topics().for_each(|topic| {
            add_topic(&cx.broker.dirs, &mut results, topic, None, request.include_log_ends)
        }),
        Some(requested) => {
            for (name, partitions) in
                distinct_partitions(requested.into_iter().map(|entry| (entry.topic, entry.partitions)))
            {
                if let Some(topic) = topics.by_name(&name) {
                    add_topic(
                        &cx.broker.dirs,
                        &mut results,
                        topic,
                        Some(&partitions),
                        request.include_log_ends,
                    );
                }
            }
        }
    }

    let mut response = DescribeLogDirsResponse { results, ..Default::default() };
    response.clients = request.include_clients.then(|| cx.broker.activity.rates(cx.broker.host.mono()));
    if let Some(conditions) = conditions {
        response.conditions = summarize(&conditions);
        response.conditions_of = cx.broker.config.node_id.0;
        if let Some(storage) = &cx.broker.remote_storage
            && let Some(registration) = cx.broker.image.load().broker(cx.broker.config.node_id)
        {
            response.store_incarnation = registration.incarnation_id;
            response.owns_store = storage.status.is_owner();
        }
    }
    response
}

/// Requests the conditions of a dedicated controller, which clients cannot usually reach.
async fn relay(broker: &Broker, id: NodeId) -> DescribeLogDirsResponse {
    let failure =
        |error: ErrorCode| DescribeLogDirsResponse { error_code: error.code(), ..Default::default() };
    let image = broker.image.load_full();
    let Some((controller, registration)) = broker.controller.remote().zip(image.controllers().get(&id))
    else {
        return failure(ErrorCode::UnsupportedVersion);
    };
    if !registration.features.contains_key(KLAMM_CONTROLLER) {
        // Kafka's controllers have no conditions, like its brokers.
        return DescribeLogDirsResponse { conditions_of: id.0, ..Default::default() };
    }
    let listener = broker.config.controller_listener_name.as_deref();
    let Some(endpoint) = registration.endpoints.iter().find(|endpoint| Some(&*endpoint.name) == listener)
    else {
        return failure(ErrorCode::UnsupportedVersion);
    };

    let request = DescribeLogDirsRequest { include_conditions: true, ..Default::default() };
    match with_timeout(
        &broker.host,
        RELAY_TIMEOUT_MS,
        controller.send_to_voter(&endpoint.host, endpoint.port, &request),
    )
    .await
    {
        Ok(response) => response,
        Err(PeerError::NoCommonVersion { .. }) => failure(ErrorCode::UnsupportedVersion),
        Err(error) => {
            tracing::debug!(%error, controller = %id, "cannot request a controller's conditions");
            failure(ErrorCode::RequestTimedOut)
        }
    }
}

/// Lists the first conditions of each kind, and counts the rest.
pub(crate) fn summarize(conditions: &[Condition]) -> Vec<NodeCondition> {
    const LISTED_MAX: usize = 20;
    let mut listed = Vec::new();
    for kind in ConditionKind::ALL {
        let entry = |message: String| NodeCondition {
            kind: kind.name().into(),
            is_problem: kind.is_problem(),
            message: message.into(),
        };
        let mut same_kind = conditions.iter().filter(|condition| condition.kind == kind);
        listed.extend(same_kind.by_ref().take(LISTED_MAX).map(|condition| entry(condition.message.clone())));
        if let count @ 1.. = same_kind.count() {
            listed.push(entry(format!("{count} more of the kind {}", kind.name())));
        }
    }
    listed
}

fn to_result(description: LogDirDescription) -> DescribeLogDirsResult {
    let error = if description.volume.is_some() { ErrorCode::None } else { ErrorCode::KafkaStorageError };
    let bytes = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
    DescribeLogDirsResult {
        error_code: error.code(),
        log_dir: description.path.display().to_string().into(),
        total_bytes: description.volume.as_ref().map_or(-1, |volume| bytes(volume.total_bytes)),
        usable_bytes: description.volume.as_ref().map_or(-1, |volume| bytes(volume.usable_bytes)),
        is_cordoned: description.is_cordoned,
        ..Default::default()
    }
}

/// Estimates how many offsets remain to be copied when `copied` of the log's `size` bytes have been copied.
fn estimate_lag(limits: &LogLimits, size: u64, copied: u64) -> i64 {
    let count = i128::from(limits.end.offset.0 - limits.log_start.0);
    let remaining = i128::from(size.saturating_sub(copied));
    i64::try_from(count * remaining / i128::from(size.max(1))).unwrap_or(0)
}

/// Adds a topic's partitions to the results for their directories. If `requested` is given, it must be
/// sorted, and only those partitions are added.
fn add_topic(
    dirs: &LogDirs,
    results: &mut [DescribeLogDirsResult],
    topic: &Topic,
    requested: Option<&[i32]>,
    includes_log_ends: bool,
) {
    let mut by_dir: BTreeMap<PathBuf, Vec<DescribeLogDirsPartition>> = BTreeMap::new();
    for partition in topic.partitions.load().iter().flatten() {
        let index = partition.index.0;
        if partition.is_offline()
            || requested.is_some_and(|requested| requested.binary_search(&index).is_err())
        {
            continue;
        }

        let (limits, segments) = partition.view.load();
        let size: u64 = segments.iter().map(|segment| u64::from(segment.size_bytes())).sum();
        let bytes = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        let partition_entry = |partition_size, offset_lag, is_future_key| DescribeLogDirsPartition {
            partition_index: index,
            partition_size,
            offset_lag,
            is_future_key,
            ..Default::default()
        };

        // The lag is how far the log end is below the high watermark, which is always 0 on a leader.
        let mut current = partition_entry(bytes(size), 0, false);
        if partition.view.is_tiered() {
            current.remote_bytes = bytes(partition.remote_bytes.load(Ordering::Relaxed));
            current.copy_lag_bytes = bytes(partition.view.uncopied_bytes());
        }
        if includes_log_ends {
            // The latest epoch may have no records, so it says nothing about the log's contents.
            let last_epoch = partition.view.epoch_for_offset(Offset(limits.end.offset.0 - 1));
            current.log_end_offset = limits.end.offset.0;
            current.last_leader_epoch = last_epoch.map_or(-1, |epoch| epoch.0);
        }
        by_dir.entry(partition.dir().path.clone()).or_default().push(current);

        if let Some((target, copied)) = dirs.moving_to(&topic.name, partition.index) {
            let lag =
                estimate_lag(&LogLimits { log_start: partition.view.local_start(), ..limits }, size, copied);
            by_dir.entry(target.to_owned()).or_default().push(partition_entry(bytes(copied), lag, true));
        }
    }

    for result in results.iter_mut().filter(|result| result.error_code == ErrorCode::None.code()) {
        if let Some(partitions) = by_dir.remove(Path::new(&*result.log_dir)) {
            let name = topic.name.to_string().into();
            result.topics.push(DescribeLogDirsTopic { name, partitions, ..Default::default() });
        }
    }
}
