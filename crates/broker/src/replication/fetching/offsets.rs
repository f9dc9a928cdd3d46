//! Uses the leader's log start and end offsets when a follower cannot simply fetch.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Offset;
use klamm_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use klamm_protocol::offset_times::{EARLIEST, LATEST};
use klamm_replication::follower::{self, OutOfRange};
use klamm_storage::log_dirs::Truncation;
use klamm_storage::partition::Partition;
use klamm_storage::partition::follower::LeaderData;
use klamm_storage::shared::{Key, Partitions};

use super::rescue::end_truncation;
use super::response::{ReplicationError, copy};
use super::{FetchState, Fetcher, Round};
use crate::peers::connection::PeerError;

/// The oldest version that a follower may send to a leader that runs Kafka 4.0.
const LIST_OFFSETS_VERSION_MIN: i16 = 4;
/// How often partitions in a full directory request their leader's log start offset.
const START_CHECK_INTERVAL_MS: u64 = 2_000;
/// The delay before an empty log's start offset is compared with the leader's again.
const START_RETRY_MS: u64 = 100;

impl Fetcher {
    /// Truncates a log whose end is outside its leader's log.
    pub(super) async fn handle_out_of_range(
        &mut self,
        partition: &Arc<Partition>,
        fetch_state: FetchState,
    ) -> Result<(), PeerError> {
        let requested = [(partition.clone(), fetch_state)];
        let to_peer_error = |error: ErrorCode| PeerError::Io(std::io::Error::other(error.name()));
        let start = self.leader_offsets(&requested, EARLIEST).await?[0].map_err(to_peer_error)?;
        let end = self.leader_offsets(&requested, LATEST).await?[0].map_err(to_peer_error)?;
        let truncation =
            match follower::out_of_range(fetch_state.log_start..fetch_state.position.offset, start..end) {
                OutOfRange::Truncate(to) => {
                    Box::pin(end_truncation(&self.broker, partition, to, end)).await.map_err(to_peer_error)?
                }
                OutOfRange::Reset(offset) if offset < fetch_state.log_start => {
                    Box::pin(end_truncation(&self.broker, partition, offset, end))
                        .await
                        .map_err(to_peer_error)?
                }
                OutOfRange::Reset(offset) => Truncation::Reset(offset),
                OutOfRange::Continue => return Ok(()),
            };
        let broker = &self.broker;
        let truncated = broker
            .dirs
            .truncate(&broker.host, partition, fetch_state.position.leader_epoch, truncation)
            .await;
        truncated.map_err(|error| PeerError::Io(std::io::Error::other(error)))
    }

    /// Restarts the empty logs that begin after their leader's, and leaves them out of `round`.
    ///
    /// The leader cannot check a log without epochs for divergence, so its first fetch could take it into the ISR. After an
    /// unclean election, the leader may have new records below that log's start offset.
    pub(super) async fn check_empty_logs(
        &mut self,
        partitions: &Partitions,
        round: &mut Round,
    ) -> Result<(), PeerError> {
        let image = self.broker.image.load_full();
        let node = self.identity.node;
        self.checked_starts
            .retain(|key, checked| round.requested.get(key).is_some_and(|state| state.position == *checked));
        let is_unchecked = |(key, state): &(&Key, &FetchState)| {
            let is_empty = state.last_epoch.0 < 0 && state.log_start == state.position.offset;
            // A replica that can be elected has every committed record, and its end offset must not decrease.
            let may_lead = || {
                partitions[*key].is_in_isr()
                    || image.partition(key.0, key.1).is_some_and(|known| {
                        known.leader_epoch == state.position.leader_epoch && known.elr.contains(&node)
                    })
            };
            is_empty && state.log_start > Offset(0) && !self.checked_starts.contains_key(key) && !may_lead()
        };
        let unchecked = round.requested.iter().filter(is_unchecked);
        let unchecked: Vec<_> = unchecked.map(|(key, state)| (partitions[key].clone(), *state)).collect();
        if unchecked.is_empty() {
            return Ok(());
        }

        let starts = self.leader_offsets(&unchecked, EARLIEST).await?;
        for ((partition, state), start) in unchecked.iter().zip(starts) {
            let key = (partition.topic_id, partition.index);
            if start.is_ok_and(|start| start >= state.log_start) {
                self.checked_starts.insert(key, state.position);
                continue;
            }
            round.requested.remove(&key);
            round.wait_ms_max = round.wait_ms_max.min(START_RETRY_MS);
            if let Ok(start @ Offset(0..)) = start {
                let broker = &self.broker;
                let reset = broker
                    .dirs
                    .truncate(&broker.host, partition, state.position.leader_epoch, Truncation::Reset(start))
                    .await;
                tracing::info!(topic = %partition.topic, partition = %partition.index, %start, ?reset, "restarting an empty log at the leader's log start offset");
            }
        }
        Ok(())
    }

    /// Deletes the records that the leader has deleted from the partitions in full directories. Failures are
    /// retried later.
    pub(super) async fn follow_log_starts_while_full(&mut self, partitions: &Partitions) {
        let now = self.broker.host.mono();
        if now < self.next_start_check {
            return;
        }
        self.next_start_check = now.plus_ms(START_CHECK_INTERVAL_MS);

        let full = partitions.values().filter(|partition| partition.dir().is_full());
        let requested: Vec<(Arc<Partition>, FetchState)> =
            full.map(|partition| (partition.clone(), FetchState::from_partition(partition))).collect();
        if requested.is_empty() {
            return;
        }

        let Ok(starts) = self.leader_offsets(&requested, EARLIEST).await else { return };
        let broker = &self.broker;
        for ((partition, fetch_state), start) in requested.iter().zip(starts) {
            let Some(log_start) = start.ok().filter(|start| *start > fetch_state.log_start) else { continue };
            let leader_epoch = fetch_state.position.leader_epoch;
            let from = fetch_state.position.offset;

            let result = if log_start >= from {
                let reset =
                    broker.dirs.truncate(&broker.host, partition, leader_epoch, Truncation::Reset(log_start));
                reset.await.map_err(ReplicationError::Log)
            } else {
                let high_watermark = partition.view.limits().high_watermark.offset;
                copy(
                    broker,
                    partition,
                    LeaderData {
                        leader_epoch,
                        fetch_offset: from,
                        batches: Bytes::new(),
                        high_watermark,
                        log_start,
                        received_at: now,
                    },
                )
                .await
            };

            if let Err(error) = result {
                tracing::debug!(topic = %partition.topic, partition = %partition.index, error = error.to_string(), "cannot follow the leader's log start offset");
            }
        }
    }

    /// Returns the leader's offset for `timestamp` in each partition, in order.
    pub(super) async fn leader_offsets(
        &mut self,
        requested: &[(Arc<Partition>, FetchState)],
        timestamp: i64,
    ) -> Result<Vec<Result<Offset, ErrorCode>>, PeerError> {
        let topics =
            requested.chunk_by(|(one, _), (next, _)| one.topic_id == next.topic_id).map(|same_topic| {
                let partitions = same_topic.iter().map(|(partition, fetch_state)| ListOffsetsPartition {
                    partition_index: partition.index.0,
                    current_leader_epoch: fetch_state.position.leader_epoch.0,
                    timestamp,
                });
                ListOffsetsTopic {
                    name: same_topic[0].0.topic.to_string().into(),
                    partitions: partitions.collect(),
                }
            });
        let request = ListOffsetsRequest {
            replica_id: self.identity.node.0,
            topics: topics.collect(),
            ..Default::default()
        };

        let response = self.send(&request, LIST_OFFSETS_VERSION_MIN).await?;
        let mut offsets: BTreeMap<(&str, i32), Result<Offset, ErrorCode>> = BTreeMap::new();
        for topic in &response.topics {
            for partition in &topic.partitions {
                let offset = ErrorCode::check(partition.error_code).map(|()| Offset(partition.offset));
                offsets.insert((&topic.name, partition.partition_index), offset);
            }
        }

        let leader_offset = |(partition, _): &(Arc<Partition>, FetchState)| {
            offsets
                .get(&(&*partition.topic, partition.index.0))
                .copied()
                .unwrap_or(Err(ErrorCode::UnknownServerError))
        };
        Ok(requested.iter().map(leader_offset).collect())
    }
}
