//! Moves a partition to a leader epoch that no other copy of the cluster uses.

use klamm_cluster::image::{PartitionImage, RecoveryState};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::LeaderEpoch;

use super::shared::Replica;
use crate::remote::error::RemoteError;

/// How far a restored log skips ahead in its leader epochs. Its original has used later epochs than the archive shows, and may still
/// be running. Records with the same epoch and offset are taken to be the same. Up to as many again are added at random, because the
/// original may skip too.
const EPOCH_GAP: i32 = 10_000;

impl Replica<'_> {
    pub(super) fn partition_state(&self) -> Result<PartitionImage, RemoteError> {
        let image = self.remote.broker.image.load();
        // The image is published after the roles.
        let state = image
            .partition(self.id.topic_id, self.id.index)
            .filter(|state| state.leader_epoch == self.partition.leader_epoch());
        Ok(PartitionImage::clone(state.ok_or(RemoteError::Changed)?))
    }

    /// Has the controller move the partition far past `current` and `archived_epoch`, and waits until this broker has applied that.
    pub(super) async fn skip_epochs(
        &self,
        current: &mut LeaderEpoch,
        archived_epoch: i32,
        restarts_log: bool,
    ) -> Result<(), RemoteError> {
        let broker = &self.remote.broker;
        let leader_epoch = *current;
        let gap = EPOCH_GAP + (broker.host.random() % EPOCH_GAP as u128) as i32;
        let next = LeaderEpoch(leader_epoch.0.max(archived_epoch).saturating_add(gap));
        let partition_epoch = self.partition_state()?.partition_epoch;
        let recovery_state = if restarts_log { RecoveryState::Recovering } else { RecoveryState::Recovered };

        let raising =
            broker.raise_leader_epoch(&self.partition, (leader_epoch, partition_epoch), next, recovery_state);
        raising.await.map_err(RemoteError::Controller)?;
        *current = next;
        Ok(())
    }
}

/// Kafka's controller rejects the request.
pub(super) fn ignore_old_controller(error: RemoteError) -> Result<(), RemoteError> {
    if matches!(error, RemoteError::Controller(ErrorCode::InvalidRequest)) { Ok(()) } else { Err(error) }
}
