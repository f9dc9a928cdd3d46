//! Applies a leader's Fetch response to the local logs.

use std::sync::Arc;

use futures_util::{StreamExt, stream};
use klamm_log::LogError;
use klamm_log::prefetch::{Visit, prefetch};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, TopicId};
use klamm_protocol::messages::fetch::{FetchResponse, PartitionData};
use klamm_protocol::time::MonoMs;
use klamm_replication::follower::{self, FirstCopyStep, FollowerLog, LeaderResponse, Step};
use klamm_storage::log_dirs::Truncation;
use klamm_storage::partition::follower::LeaderData;
use klamm_storage::partition::{AppendFailure, Partition};
use klamm_storage::retention::delete_delay_ms;
use klamm_storage::shared::{Key, Partitions};

use super::rescue::{end_truncation, may_have_committed_from};
use super::{FetchState, Fetcher, Round};
use crate::broker::Broker;
use crate::broker::throttles::Side;
use crate::replication::replica_reads;

/// The retry delay when the leader has not yet learned that it leads the partition.
const NOT_LEADER_RETRY_MS: u64 = 20;
/// The retry delay while the state of a remote segment is loading.
const REMOTE_STATE_RETRY_MS: u64 = 200;
/// How many partitions of a response are applied at once. This keeps the blocking threads of a log directory busy,
/// and lets the other fetchers have their turn.
const CONCURRENT_PARTITIONS_MAX: usize = 32;

/// The outcome for one partition in a Fetch response.
enum PartitionOutcome {
    /// Fetch the partition again immediately.
    Continue,
    /// Back off before the next fetch. Contains the error, unless the cause is only a leadership change.
    Pause(Option<ReplicationError>),
    /// No correct leader would send this response.
    Invalid(follower::InvalidResponse),
    /// The leader has the fetch offset only in remote storage.
    SkipTiered,
    /// The fetch offset is outside the leader's log, whose start and end must be requested.
    OutOfRange,
}

/// The reason why a follower's log has not followed its leader's.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReplicationError {
    #[error("{}", .0.name())]
    Leader(ErrorCode),
    #[error(transparent)]
    Append(#[from] AppendFailure),
    #[error(transparent)]
    Log(#[from] LogError),
}

impl Fetcher {
    /// Applies a response, and returns the partitions that it has mentioned.
    pub(super) async fn handle_response(
        &mut self,
        partitions: &Partitions,
        round: &Round,
        response: FetchResponse,
    ) -> Vec<(Key, Arc<Partition>)> {
        let received_at = self.broker.host.mono();
        let throttles = self.broker.throttles(Side::Follower);
        let throttles = throttles.as_ref();

        let mut results = Vec::new();
        for topic in response.responses {
            for data in topic.partitions {
                let key = (TopicId(topic.topic_id), PartitionIndex(data.partition_index));
                if let (Some(partition), Some(fetch_state)) =
                    (partitions.get(&key), round.requested.get(&key))
                {
                    results.push((key, partition.clone(), *fetch_state, leader_response(data)));
                }
            }
        }
        prefetch(
            results.iter().map(|(_, partition, ..)| partition),
            |partition| &partition.view,
            Visit::Append,
        );
        let received = results.iter().map(|(key, partition, ..)| (*key, partition.clone())).collect();

        let diverged = results.iter().filter_map(|(_, partition, fetch_state, response)| {
            Some((partition.clone(), truncation_offset(&self.broker, partition, *fetch_state, response)?))
        });
        let truncating = match Vec::from_iter(diverged) {
            diverged if diverged.len() < 2 => Vec::new(),
            diverged => Box::pin(self.broker.dirs.prepare_truncations(&self.broker.host, diverged)).await,
        };

        let work = results.into_iter().map(|(key, partition, fetch_state, response)| {
            let broker = self.broker.clone();
            async move {
                let count_bytes = |bytes: u64| {
                    if let Some(throttles) = throttles
                        && let Some(limit) = throttles.limit(&partition)
                    {
                        throttles.record(limit, bytes, round.throttled.contains(&key), broker.host.mono());
                    }
                };
                let outcome =
                    apply_response(&broker, &partition, fetch_state, response, received_at, count_bytes)
                        .await;
                (key, partition, fetch_state, outcome)
            }
        });
        let work = stream::iter(Vec::from_iter(work));
        let outcomes: Vec<_> = work.buffer_unordered(CONCURRENT_PARTITIONS_MAX).collect().await;
        drop(truncating);

        let mut out_of_range = Vec::new();
        for (key, partition, fetch_state, outcome) in outcomes {
            match outcome {
                PartitionOutcome::Continue => {
                    self.failing_partitions.remove(&key);
                }
                PartitionOutcome::Pause(failure) => {
                    let pause_ms = if failure.is_some() {
                        self.backoff_ms
                    } else {
                        NOT_LEADER_RETRY_MS.min(self.backoff_ms)
                    };
                    // A replica is closed when it is deleted or moved, or after a failure that has been logged.
                    if let Some(error) = failure
                        && !matches!(error, ReplicationError::Append(AppendFailure::Closed))
                        && self.failing_partitions.insert(key)
                    {
                        tracing::warn!(topic = %partition.topic, partition = %partition.index, error = error.to_string(), "failed to replicate a partition; retrying");
                    }
                    self.pause_one(key, fetch_state, pause_ms);
                }
                PartitionOutcome::Invalid(error) => {
                    if self.failing_partitions.insert(key) {
                        tracing::warn!(topic = %partition.topic, partition = %partition.index, error = error.to_string(), "the leader sent invalid records; retrying");
                    }
                    self.have_leader_verify(key, fetch_state.position.offset);
                    self.pause_one(key, fetch_state, self.backoff_ms);
                }
                PartitionOutcome::SkipTiered => {
                    Box::pin(self.handle_tiered(key, &partition, fetch_state)).await
                }
                PartitionOutcome::OutOfRange => out_of_range.push((key, partition, fetch_state)),
            }
        }

        for (key, partition, fetch_state) in out_of_range {
            if let Err(error) = self.handle_out_of_range(&partition, fetch_state).await {
                tracing::warn!(topic = %partition.topic, partition = %partition.index, %error, "failed to fetch the leader's log start and end offsets");
                self.pause_one(key, fetch_state, self.backoff_ms);
            }
        }
        received
    }

    /// Moves a replica past the records that are in remote storage, or pauses it until that is possible.
    async fn handle_tiered(&mut self, key: Key, partition: &Arc<Partition>, fetch_state: FetchState) {
        match self.skip_tiered(partition, fetch_state).await {
            Ok(true) => {}
            Ok(false) => self.pause_one(key, fetch_state, REMOTE_STATE_RETRY_MS),
            Err(error) => {
                if self.failing_partitions.insert(key) {
                    tracing::warn!(topic = %partition.topic, partition = %partition.index, %error, "cannot start a replica from remote storage; retrying");
                }
                self.pause_one(key, fetch_state, self.backoff_ms);
            }
        }
    }

    /// A leader trusts its page cache, so it notices corruption there only when it is made to verify it.
    fn have_leader_verify(&self, key: Key, offset: Offset) {
        let broker = self.broker.clone();
        let leader = self.leader;
        self.broker.host.spawn("verification", async move {
            drop(replica_reads::read(&broker, leader, key, offset).await)
        });
    }

    fn pause_one(&mut self, key: Key, fetch_state: FetchState, pause_ms: u64) {
        let until = self.broker.host.mono().plus_ms(pause_ms);
        self.pauses.insert(key, (fetch_state.position.leader_epoch, until));
    }
}

/// Applies one partition of a Fetch response, and passes the size of its complete batches to `count_bytes`.
async fn apply_response(
    broker: &Arc<Broker>,
    partition: &Arc<Partition>,
    fetch_state: FetchState,
    response: LeaderResponse,
    received_at: MonoMs,
    count_bytes: impl FnOnce(u64),
) -> PartitionOutcome {
    let epochs = epoch_starts(partition);
    let local_log = follower_log(&epochs, fetch_state);
    let leader_epoch = fetch_state.position.leader_epoch;

    let leader_data = |from, batches| LeaderData {
        leader_epoch,
        fetch_offset: from,
        batches,
        high_watermark: response.high_watermark,
        log_start: response.log_start,
        received_at,
    };
    let truncate = async |truncation| {
        broker
            .dirs
            .truncate(&broker.host, partition, leader_epoch, truncation)
            .await
            .map_err(ReplicationError::Log)
    };

    let mut step = follower::next_step(fetch_state.position, local_log, &response);
    if let Ok(appending @ (Step::Append(_) | Step::ResetAndAppend(..))) = &step {
        let is_empty = local_log.start == local_log.end || matches!(appending, Step::ResetAndAppend(..));
        let is_compacted = || {
            broker
                .topics
                .load()
                .by_id(partition.topic_id)
                .is_some_and(|topic| topic.config.load().cleanup_policy.compact)
        };
        let copy = partition.first_copy();
        // An in-sync follower is never below the high watermark, so this costs it nothing.
        if let Step::Append(batches) = appending
            && local_log.end < response.high_watermark
            && is_compacted()
            && follower::has_gap(local_log.end, batches)
        {
            let is_first_copy = is_empty || copy.is_some();
            match Box::pin(check_tombstones(broker, partition, is_first_copy)).await {
                Ok(true) => {}
                checked => return PartitionOutcome::Pause(checked.err()),
            }
        }
        match follower::first_copy_step(
            copy,
            fetch_state.position,
            is_empty && is_compacted(),
            response.high_watermark,
        ) {
            FirstCopyStep::Restart => step = Ok(Step::Reset(response.log_start.max(Offset(0)))),
            FirstCopyStep::Keep(next) if next == copy => {}
            FirstCopyStep::Keep(next) => {
                if let Err(error) = Box::pin(partition.set_first_copy(&broker.host, next)).await {
                    return PartitionOutcome::Pause(Some(error.into()));
                }
            }
        }
    }

    if let Ok(Step::Append(batches) | Step::ResetAndAppend(_, batches)) = &step {
        count_bytes(batches.len() as u64);
        broker.metrics.replication_bytes_in.inc_by(batches.len() as u64);
        partition.counters.set_leader_watermark(response.high_watermark);
    }

    let result = match step {
        Ok(Step::Append(batches)) => copy(broker, partition, leader_data(local_log.end, batches)).await,
        Ok(Step::ResetAndAppend(offset, batches)) => match truncate(Truncation::Reset(offset)).await {
            Ok(()) => copy(broker, partition, leader_data(offset, batches)).await,
            failed => failed,
        },
        Ok(Step::Reset(offset)) => {
            tracing::info!(topic = %partition.topic, partition = %partition.index, %offset, "restarting the copy at the leader's log start offset");
            truncate(Truncation::Reset(offset)).await
        }
        Ok(Step::Truncate(to)) => {
            if to < local_log.end {
                tracing::info!(topic = %partition.topic, partition = %partition.index, %to, "the log has diverged from the leader's; truncating it");
            }
            let leader_end = response.diverging.map_or(to, |(_, end)| end);
            match Box::pin(end_truncation(broker, partition, to, leader_end)).await {
                Ok(truncation) => truncate(truncation).await,
                Err(error) => Err(ReplicationError::Leader(error)),
            }
        }
        Ok(Step::ListOffsets) => return PartitionOutcome::OutOfRange,
        Ok(Step::SkipTiered) => return PartitionOutcome::SkipTiered,
        Ok(Step::Wait) => return PartitionOutcome::Pause(None),
        Ok(Step::Retry(error)) => Err(ReplicationError::Leader(error)),
        Err(reason) => return PartitionOutcome::Invalid(reason),
    };
    match result {
        Ok(()) => PartitionOutcome::Continue,
        Err(error) => PartitionOutcome::Pause(Some(error)),
    }
}

/// Returns false if the leader may have removed tombstones that this follower has missed. It does that only after every replica has
/// had them, so this one has returned to an earlier state, and must copy the whole log again.
async fn check_tombstones(
    broker: &Broker,
    partition: &Arc<Partition>,
    is_first_copy: bool,
) -> Result<bool, ReplicationError> {
    let key = (partition.topic_id, partition.index);
    let Some(leader) = broker.image.load().partition(key.0, key.1).map(|state| state.leader) else {
        return Ok(false);
    };
    let end = replica_reads::tombstone_end(broker, leader, key).await.map_err(ReplicationError::Leader)?;
    if !is_first_copy && partition.view.limits().end.offset < end {
        partition.report_outdated();
        return Ok(false);
    }

    let replica = partition.clone();
    let raised =
        partition.with_log_blocking(&broker.host, move |log| replica.raise_tombstone_end(log, end)).await;
    Ok(raised.transpose()?.is_some())
}

/// Returns the offset to which a partition must be truncated, if the response says that its uncommitted records have diverged.
fn truncation_offset(
    broker: &Broker,
    partition: &Partition,
    fetch_state: FetchState,
    response: &LeaderResponse,
) -> Option<Offset> {
    response.diverging?;
    match follower::next_step(
        fetch_state.position,
        follower_log(&epoch_starts(partition), fetch_state),
        response,
    ) {
        Ok(Step::Truncate(to)) if !may_have_committed_from(broker, partition, to) => Some(to),
        _ => None,
    }
}

fn epoch_starts(partition: &Partition) -> Vec<(LeaderEpoch, Offset)> {
    partition
        .view
        .leader_epochs()
        .entries()
        .iter()
        .map(|entry| (entry.leader_epoch, entry.start_offset))
        .collect()
}

fn follower_log(epochs: &[(LeaderEpoch, Offset)], fetch_state: FetchState) -> FollowerLog<'_> {
    FollowerLog { epochs, start: fetch_state.log_start, end: fetch_state.position.offset }
}

fn leader_response(data: PartitionData) -> LeaderResponse {
    let diverging = &data.diverging_epoch;
    LeaderResponse {
        error: ErrorCode::of(data.error_code),
        diverging: (diverging.epoch >= 0 || diverging.end_offset >= 0)
            .then_some((LeaderEpoch(diverging.epoch), Offset(diverging.end_offset))),
        log_start: Offset(data.log_start_offset),
        high_watermark: Offset(data.high_watermark),
        records: data.records.and_then(|records| records.as_inline().cloned()).unwrap_or_default(),
    }
}

pub(super) async fn copy(
    broker: &Broker,
    partition: &Arc<Partition>,
    data: LeaderData,
) -> Result<(), ReplicationError> {
    if let Some(removal) = partition.append_as_follower(&broker.host, data).await? {
        let topic = broker.topics.load().by_id(partition.topic_id).cloned();
        let delay_ms = topic.map_or(0, |topic| delete_delay_ms(&topic.config.load()));
        broker.removals.push(partition.clone(), removal, delay_ms);
    }
    Ok(())
}
