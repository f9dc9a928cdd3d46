//! What the handlers share for topics that are mirrored copies: who may change them, and how they are rewound.

use std::sync::Arc;

use klamm_cluster::config::TopicConfig;
use klamm_cluster::image::RecoveryState;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, Offset};
use klamm_protocol::mirror_link::LinkState;
use klamm_storage::partition::Partition;

use crate::broker::Broker;

/// Returns whether a topic accepts the mirror with this epoch.
pub(super) fn accepts_mirror(config: &TopicConfig, epoch: i64) -> bool {
    config.mirror_link.as_ref().is_some_and(|link| link.epoch == epoch && !link.state.is_fenced())
}

/// Returns whether a mirror must leave the group offsets in `topic` alone.
pub(super) fn is_promoted(broker: &Broker, topic: &str) -> bool {
    let index = broker.topics.load();
    let state = index
        .by_name(topic)
        .and_then(|topic| topic.config.load().mirror_link.as_ref().map(|link| link.state));
    state == Some(LinkState::Promoted)
}

/// Removes the batch that contains `offset` and all later ones from a leader's log, and returns the log's new end.
pub(super) async fn rewind(
    broker: &Broker,
    partition: &Arc<Partition>,
    offset: Offset,
) -> Result<Offset, ErrorCode> {
    if partition.is_only_remote(offset) {
        return Err(ErrorCode::OffsetMovedToTieredStorage);
    }

    // The records that replace these must have another epoch, even if this node crashes in between.
    let leader_epoch = next_epoch(broker, partition).await?;
    let old_end = partition.view.limits().end.offset;
    match broker.dirs.rewind(&broker.host, partition, leader_epoch, offset).await {
        Ok(true) => {}
        Ok(false) => return Err(ErrorCode::NotLeaderOrFollower),
        Err(_) => return Err(ErrorCode::KafkaStorageError),
    }
    let end = partition.view.limits().end.offset;
    tracing::warn!(topic = %partition.topic, partition = %partition.index, %old_end, %end, "truncated a mirrored log on request");

    // Followers and consumers may have validated their positions in the first new epoch, before the truncation.
    next_epoch(broker, partition).await?;
    Ok(end)
}

async fn next_epoch(broker: &Broker, partition: &Partition) -> Result<LeaderEpoch, ErrorCode> {
    let image = broker.image.load_full();
    let state =
        image.partition(partition.topic_id, partition.index).ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let next = LeaderEpoch(state.leader_epoch.0.saturating_add(1));

    let raising = broker.raise_leader_epoch(
        partition,
        (state.leader_epoch, state.partition_epoch),
        next,
        RecoveryState::Recovered,
    );
    // The client tries again after this error.
    raising.await.map(|()| next).map_err(|_| ErrorCode::NotLeaderOrFollower)
}
