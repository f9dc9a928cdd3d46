//! Lets a leader ask the controller for a new leader epoch, which it needs before it replaces records in its log.

use klamm_cluster::controller::{AlterPartitions, BrokerIdentity, IsrRequest, requests};
use klamm_cluster::image::RecoveryState;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::LeaderEpoch;
use klamm_protocol::messages::alter_partition::{
    AlterPartitionRequest, RequestPartitionData, RequestTopicData,
};
use klamm_storage::partition::Partition;

use super::Broker;

impl Broker {
    /// Moves a partition from `leader_epoch` and `partition_epoch` to `next`, and waits until this broker has applied that.
    pub(crate) async fn raise_leader_epoch(
        &self,
        replica: &Partition,
        (leader_epoch, partition_epoch): (LeaderEpoch, i32),
        next: LeaderEpoch,
        recovery_state: RecoveryState,
    ) -> Result<(), ErrorCode> {
        let node = self.config.node_id;
        let epoch = self.image.load().broker(node).ok_or(ErrorCode::StaleBrokerEpoch)?.epoch;

        // A controller that does not know the additional field rejects the empty ISR.
        let result = if let Some(controller) = self.controller.remote() {
            let partition = RequestPartitionData {
                partition_index: replica.index.0,
                leader_epoch: leader_epoch.0,
                partition_epoch,
                leader_recovery_state: recovery_state.code(),
                next_leader_epoch: next.0,
                ..Default::default()
            };
            let topics = vec![RequestTopicData { topic_id: replica.topic_id.0, partitions: vec![partition] }];
            let request = AlterPartitionRequest { broker_id: node.0, broker_epoch: epoch.0, topics };

            let response = controller.send(controller.deadline(), &request).await.ok();
            response.and_then(|mut response| {
                Some(ErrorCode::check(response.topics.pop()?.partitions.pop()?.error_code))
            })
        } else {
            let partition = IsrRequest {
                topic: replica.topic_id,
                partition: replica.index,
                leader_epoch,
                partition_epoch,
                isr: Vec::new(),
                recovery_state,
                next_leader_epoch: Some(next),
            };
            let command =
                AlterPartitions { broker: BrokerIdentity { node, epoch }, partitions: vec![partition] };

            let reply = self.controller.call(requests::alter_partitions(command)).await.ok();
            reply.and_then(|results| Some(results.ok()?.pop()?.1.map(drop).map_err(|error| error.code)))
        };
        result.unwrap_or(Err(ErrorCode::NotController))?;

        // The image is published after the roles.
        let is_applied = || {
            self.image
                .load()
                .partition(replica.topic_id, replica.index)
                .is_none_or(|state| state.leader_epoch >= next)
        };
        self.follower.wait_for(is_applied).await;
        Ok(())
    }
}
