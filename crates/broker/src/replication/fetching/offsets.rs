//! Uses the leader's log start and end offsets when a follower cannot simply fetch.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use klamm_host::Host;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Offset;
use klamm_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use klamm_replication::follower::{self, OutOfRange};
use klamm_storage::log_dirs::Truncation;
use klamm_storage::partition::Partition;
use klamm_storage::partition::follower::LeaderData;
use klamm_storage::shared::Partitions;

use super::response::copy;
use super::{FetchState, Fetcher};
use crate::peers::connection::PeerError;

/// The oldest version that a follower may send to a leader that runs Kafka 4.0.
const LIST_OFFSETS_VERSION_MIN: i16 = 4;
/// The special timestamps that request the log end offset and the log start offset.
const LATEST: i64 = -1;
pub(super) const EARLIEST: i64 = -2;
/// The special timestamp that requests the first offset on the leader's disk.
pub(super) const EARLIEST_LOCAL: i64 = -4;
/// How often partitions in a full directory request their leader's log start offset.
const START_CHECK_INTERVAL_MS: u64 = 2_000;

impl<H: Host> Fetcher<H> {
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
                OutOfRange::Truncate(to) => Truncation::To(to),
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
                reset.await.map_err(|error| error.to_string())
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
                tracing::debug!(topic = %partition.topic, partition = %partition.index, error, "cannot follow the leader's log start offset");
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
