//! Lets a follower skip the records that its leader has only in remote storage (KIP-405).
//!
//! The follower restarts its log at the end of a remote segment, with that segment's leader epochs and producer state.
//! The segment must reach the leader's local records, and must not have diverged from the leader's log.

use std::sync::Arc;

use futures_util::FutureExt;
use klamm_cluster::config::ConfigValue;
use klamm_log::LogError;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Offset;
use klamm_protocol::messages::offset_for_leader_epoch::{
    OffsetForLeaderEpochRequest, OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use klamm_protocol::offset_times::{EARLIEST, EARLIEST_LOCAL};
use klamm_storage::log_dirs::Truncation;
use klamm_storage::partition::Partition;
use klamm_tiering::RemoteSegment;
use klamm_util::sort::SharedSort;

use super::{FetchState, Fetcher};
use crate::peers::connection::PeerError;
use crate::remote::{Remote, RemoteError, SegmentObjects, partition_id};

/// How long the fetcher, and thus its other partitions, may wait for the metadata topic.
const METADATA_WAIT_MS: u64 = 200;

/// The reason why a follower cannot restart its log after a remote segment.
#[derive(Debug, thiserror::Error)]
pub(super) enum SkipError {
    #[error("the leader uses remote storage, but klamm.remote.storage.url is not set")]
    NoStore,
    #[error("no remote segment reaches the leader's first local offset {0}")]
    NoSegment(Offset),
    #[error("the leader's response is empty")]
    EmptyResponse,
    #[error("{}", .0.name())]
    Leader(ErrorCode),
    #[error(transparent)]
    Peer(#[from] PeerError),
    #[error(transparent)]
    Remote(#[from] RemoteError),
    #[error(transparent)]
    Log(#[from] LogError),
}

impl Fetcher {
    /// Returns false if the segment's state is still loading. The fetcher never waits for the store, and finds the state
    /// in the cache on a later attempt.
    pub(super) async fn skip_tiered(
        &mut self,
        partition: &Arc<Partition>,
        fetch_state: FetchState,
    ) -> Result<bool, SkipError> {
        let broker = self.broker.clone();
        let remote = Remote::of(&broker).ok_or(SkipError::NoStore)?;

        let requested = [(partition.clone(), fetch_state)];
        let local_start =
            self.leader_offsets(&requested, EARLIEST_LOCAL).await?[0].map_err(SkipError::Leader)?;
        let log_start = self.leader_offsets(&requested, EARLIEST).await?[0].map_err(SkipError::Leader)?;
        if local_start <= log_start.max(fetch_state.position.offset) || !partition.view.is_tiered() {
            return Ok(false);
        }

        let id = partition_id(partition);
        let catalog = tokio::select! { biased;
            catalog = remote.recent_catalog(&id, 0) => catalog?,
            () = broker.host.sleep_until(broker.host.mono().plus_ms(METADATA_WAIT_MS)) => remote.catalog(&id)?,
        };

        let mut candidates = Vec::from_iter(catalog.finished_from(local_start.plus(-1)));
        let skips_local = broker.config_layers.load().value("follower.fetch.last.tiered.offset.enable");
        if skips_local == Some(ConfigValue::Boolean(true)) && partition.view.size_bytes() == 0 {
            candidates.reverse();
        }
        let distrusted = remote.distrusted();
        candidates.shared_sort_by_key(|segment| distrusted.contains(&segment.id));

        for segment in candidates {
            if self.leader_has(partition, fetch_state, segment).await? {
                let Some(state) = SegmentObjects::new(&remote, &id, segment.clone()).state().now_or_never()
                else {
                    return Ok(false);
                };
                let restart = Truncation::RestartAfter { log_start, state: state? };
                broker
                    .dirs
                    .truncate(&broker.host, partition, fetch_state.position.leader_epoch, restart)
                    .await?;
                tracing::info!(topic = %id.topic, partition = %id.index, offset = %segment.offsets.end, "replicating from the end of a remote segment");
                return Ok(true);
            }
        }

        Err(SkipError::NoSegment(local_start))
    }

    /// Returns whether the leader's log has the last record of `segment`, and therefore all earlier ones.
    async fn leader_has(
        &mut self,
        partition: &Partition,
        fetch_state: FetchState,
        segment: &RemoteSegment,
    ) -> Result<bool, SkipError> {
        let query = OffsetForLeaderPartition {
            partition: partition.index.0,
            current_leader_epoch: fetch_state.position.leader_epoch.0,
            leader_epoch: segment.last_epoch().0,
        };
        let topic =
            OffsetForLeaderTopic { topic: partition.topic.to_string().into(), partitions: vec![query] };
        let response = self
            .send(&OffsetForLeaderEpochRequest { replica_id: self.identity.node.0, topics: vec![topic] }, 0)
            .await?;
        let end = response
            .topics
            .first()
            .and_then(|topic| topic.partitions.first())
            .ok_or(SkipError::EmptyResponse)?;
        ErrorCode::check(end.error_code).map_err(SkipError::Leader)?;
        Ok(end.leader_epoch == segment.last_epoch().0 && end.end_offset >= segment.offsets.end.0)
    }
}
