//! Translates this broker's own controller commands into API requests to a remote controller.
//!
//! Requests from clients do not pass through here. They are forwarded unchanged (see
//! `handlers/forwarding.rs`).

use std::collections::BTreeMap;

use klamm_cluster::controller::{
    ApiError, BrokerIdentity, ControllerCommand, ControllerReply, CreateTopics, CreatedTopic,
    DirectoryAssignment, NewTopic, ProducerIdBlock, RegisterBroker,
};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{BrokerEpoch, ProducerId, TopicId};
use klamm_protocol::messages::allocate_producer_ids::AllocateProducerIdsRequest;
use klamm_protocol::messages::assign_replicas_to_dirs::{
    AssignReplicasToDirsRequest, RequestDirectoryData, RequestPartitionData, RequestTopicData,
};
use klamm_protocol::messages::broker_registration::{BrokerRegistrationRequest, Feature, Listener};
use klamm_protocol::messages::create_topics::{
    CreatableReplicaAssignment, CreatableTopic, CreatableTopicConfig, CreateTopicsRequest,
};
use klamm_protocol::time::MonoMs;

use super::error::ControllerCallError;
use super::remote::RemoteController;
use crate::kraft::withdrawal;

/// The maximum number of directory assignments in one request, as in Kafka.
const ASSIGNMENTS_PER_REQUEST_MAX: usize = 2_250;

impl RemoteController {
    /// Sends one of this broker's own commands to the controller, and returns the reply.
    pub(super) async fn execute(
        &self,
        command: ControllerCommand,
    ) -> Result<ControllerReply, ControllerCallError> {
        let deadline = self.deadline();
        match command {
            ControllerCommand::CreateTopics(command) => self.create_topics(deadline, command).await,
            ControllerCommand::AllocateProducerIds(broker) => {
                self.allocate_producer_ids(deadline, broker).await
            }
            ControllerCommand::RegisterBroker(broker) => self.register(deadline, &broker).await,
            ControllerCommand::AssignReplicas(broker, assignments) => {
                self.assign_replicas(broker, &assignments).await
            }
            ControllerCommand::WithdrawReplicas(broker, cause, partitions, _) => {
                let response = self.send(deadline, &withdrawal::request(broker, cause, &partitions)).await?;
                Ok(ControllerReply::Done(withdrawal::result(&response)))
            }
            ControllerCommand::OfflineDirectories(..) | ControllerCommand::CordonDirectories(..) => {
                self.directories_changed.notify_one();
                Ok(ControllerReply::Done(Ok(())))
            }
            other => {
                tracing::error!(?other, "this command cannot be sent to a remote controller");
                Err(ControllerCallError::NotController)
            }
        }
    }

    async fn create_topics(
        &self,
        deadline: MonoMs,
        command: CreateTopics,
    ) -> Result<ControllerReply, ControllerCallError> {
        let request = CreateTopicsRequest {
            topics: command.topics.iter().map(to_creatable_topic).collect(),
            validate_only: command.validate_only,
            ..Default::default()
        };
        let response = self.send(deadline, &request).await?;
        let created = response.topics.into_iter().map(|topic| {
            let created = CreatedTopic {
                id: TopicId(topic.topic_id),
                partition_count: topic.num_partitions,
                replication_factor: topic.replication_factor,
                configs: BTreeMap::new(),
            };
            let message = topic.error_message.map(|message| message.to_string());
            (topic.name.to_string(), to_result(topic.error_code, message).map(|()| created))
        });
        Ok(ControllerReply::CreateTopics(created.collect()))
    }

    async fn allocate_producer_ids(
        &self,
        deadline: MonoMs,
        broker: BrokerIdentity,
    ) -> Result<ControllerReply, ControllerCallError> {
        let request = AllocateProducerIdsRequest { broker_id: broker.node.0, broker_epoch: broker.epoch.0 };
        let response = self.send(deadline, &request).await?;
        let block = ProducerIdBlock {
            first: ProducerId(response.producer_id_start),
            count: response.producer_id_len,
        };
        let block = to_result(response.error_code, None).map(|()| block);
        Ok(ControllerReply::AllocateProducerIds(block))
    }

    async fn register(
        &self,
        deadline: MonoMs,
        broker: &RegisterBroker,
    ) -> Result<ControllerReply, ControllerCallError> {
        let node = &broker.node;
        let request = BrokerRegistrationRequest {
            broker_id: node.node.0,
            cluster_id: self.cluster_id().to_owned().into(),
            incarnation_id: node.incarnation_id,
            listeners: node
                .endpoints
                .iter()
                .map(|endpoint| Listener {
                    name: endpoint.name.to_string().into(),
                    host: endpoint.host.to_string().into(),
                    port: endpoint.port,
                    security_protocol: endpoint.security_protocol,
                })
                .collect(),
            features: node
                .features
                .iter()
                .map(|(name, range)| Feature {
                    name: name.clone().into(),
                    min_supported_version: range.level_min,
                    max_supported_version: range.level_max,
                })
                .collect(),
            rack: broker.rack.clone().map(Into::into),
            is_migrating_zk_broker: false,
            log_dirs: broker.directories.iter().map(|directory| directory.0).collect(),
            previous_broker_epoch: broker.previous_epoch.map_or(-1, |epoch| epoch.0),
        };

        let response = self.send(deadline, &request).await?;
        let epoch = to_result(response.error_code, None).map(|()| BrokerEpoch(response.broker_epoch));
        Ok(ControllerReply::RegisterBroker(epoch))
    }

    async fn assign_replicas(
        &self,
        broker: BrokerIdentity,
        assignments: &[DirectoryAssignment],
    ) -> Result<ControllerReply, ControllerCallError> {
        for assignments in assignments.chunks(ASSIGNMENTS_PER_REQUEST_MAX) {
            let request = AssignReplicasToDirsRequest {
                broker_id: broker.node.0,
                broker_epoch: broker.epoch.0,
                directories: by_directory(assignments),
            };
            let response = self.send(self.deadline(), &request).await?;
            if let Err(error) = to_result(response.error_code, None) {
                return Ok(ControllerReply::Done(Err(error)));
            }
        }
        Ok(ControllerReply::Done(Ok(())))
    }
}

fn to_result(code: i16, message: Option<String>) -> Result<(), ApiError> {
    ErrorCode::check(code).map_err(|code| ApiError { code, message })
}

fn by_directory(assignments: &[DirectoryAssignment]) -> Vec<RequestDirectoryData> {
    let mut directories: BTreeMap<_, BTreeMap<TopicId, Vec<RequestPartitionData>>> = BTreeMap::new();
    for DirectoryAssignment { topic, partition, directory } in assignments {
        let partitions = directories.entry(directory.0).or_default().entry(*topic).or_default();
        partitions.push(RequestPartitionData { partition_index: partition.0 });
    }
    let topics = |topics: BTreeMap<TopicId, Vec<RequestPartitionData>>| {
        topics
            .into_iter()
            .map(|(topic, partitions)| RequestTopicData { topic_id: topic.0, partitions })
            .collect()
    };
    directories
        .into_iter()
        .map(|(id, by_topic)| RequestDirectoryData { id, topics: topics(by_topic) })
        .collect()
}

fn to_creatable_topic(topic: &NewTopic) -> CreatableTopic {
    let assignments = topic.assignments.iter().map(|(partition, brokers)| CreatableReplicaAssignment {
        partition_index: *partition,
        broker_ids: brokers.iter().map(|broker| broker.0).collect(),
    });
    let configs = topic.configs.iter().map(|(name, value)| CreatableTopicConfig {
        name: name.clone().into(),
        value: value.clone().map(Into::into),
    });
    CreatableTopic {
        name: topic.name.clone().into(),
        num_partitions: topic.partition_count,
        replication_factor: topic.replication_factor,
        assignments: assignments.collect(),
        configs: configs.collect(),
    }
}
