//! Creates topics, and writes and deletes records, on the broker's own behalf.

use std::sync::Arc;

use bytes::Bytes;
use klamm_cluster::controller::{ApiError, CreateTopics, NewTopic, requests};
use klamm_host::Pool;
use klamm_log::{AppendOrigin, LogError};
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{NodeId, Offset, PartitionIndex};
use klamm_protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use klamm_protocol::records::{Scratch, ValidatedBatch, validate_produce};
use klamm_protocol::wire::Records;
use klamm_storage::partition::registry::{PartitionUnavailable, Topic};
use klamm_storage::partition::{AppendFailure, Partition};
use klamm_storage::retention::delete_delay_ms;

use super::Broker;
use crate::request::append_error_code;

/// How long a write waits for the in-sync replicas.
const TIMEOUT_MS: u16 = 10_000;

/// Describes a topic with the controller's default partition count and replication factor.
pub(crate) fn new_topic(name: &str, configs: &[(&str, &str)]) -> NewTopic {
    NewTopic {
        name: name.to_owned(),
        partition_count: -1,
        replication_factor: -1,
        assignments: Vec::new(),
        configs: configs.iter().map(|(key, value)| ((*key).to_owned(), Some((*value).to_owned()))).collect(),
    }
}

impl Broker {
    /// Creates a topic unless it exists. A failure is only logged.
    pub(crate) async fn create_topic(&self, topic: NewTopic) {
        if self.image.load().topic_by_name(&topic.name).is_some() {
            return;
        }
        self.record_needed(&topic);
        let request = requests::create_topics(CreateTopics { topics: vec![topic], validate_only: false });
        for (topic, result) in self.controller.call(request).await.unwrap_or_default() {
            if let Err(ApiError { code, message }) = result
                && code != ErrorCode::TopicAlreadyExists
                && self.creation_log_throttle.should_log_error(self.host.mono())
            {
                let cause = message.as_deref().unwrap_or(code.name());
                tracing::warn!(topic, cause, "cannot create a topic that the broker needs");
            }
        }
    }

    /// Writes a batch like a producer with `acks=all`, and returns its base offset.
    pub(crate) async fn write_batch(
        &self,
        leader: NodeId,
        topic: &Topic,
        index: PartitionIndex,
        batch: Bytes,
    ) -> Result<Offset, ErrorCode> {
        if leader != self.config.node_id {
            return produce(self, leader, topic, index, batch).await;
        }

        let partition = topic.partition(index).map_err(PartitionUnavailable::error_code)?;
        let rules = topic.produce_rules(self.host.wall(), *ApiKey::Produce.versions().end());
        // The topic's configuration may require compression.
        let validate = move || validate_produce(&batch, &rules, &mut Scratch::new());
        let batch = self.host.offload(Pool::Cpu, validate).await.map_err(|reject| reject.error_code())?;
        self.append(&partition, batch).await
    }

    /// Like [`Self::write_batch`], for a partition that this broker leads.
    pub(crate) async fn append(
        &self,
        partition: &Arc<Partition>,
        batch: ValidatedBatch,
    ) -> Result<Offset, ErrorCode> {
        if !partition.has_enough_in_sync() {
            return Err(ErrorCode::NotEnoughReplicas);
        }
        let deadline = self.host.mono().plus_ms(TIMEOUT_MS.into());
        match partition.append_one(&self.host, batch, AppendOrigin::Client, true, deadline).await {
            Ok(appended) => Ok(appended.base_offset),
            Err(AppendFailure::Refused(error)) => Err(append_error_code(&error)),
            Err(AppendFailure::Closed | AppendFailure::TimedOut | AppendFailure::Overtaking) => {
                Err(ErrorCode::NotLeaderOrFollower)
            }
        }
    }

    /// Deletes the records below `to`. If the deletion is lost in a crash, it is only repeated.
    pub(crate) async fn delete_records(&self, log: &Arc<Partition>, to: Offset) {
        let delay_ms =
            self.topics.load().by_id(log.topic_id).map_or(0, |topic| delete_delay_ms(&topic.config.load()));
        let partition = log.clone();
        let removals = self.removals.clone();
        let now = self.host.wall();
        let deletion = log.with_log_offloaded(&self.host, move |log| {
            let removal =
                partition.dir().reserve.with_space(LogError::is_full, || log.delete_records(to, now))?;
            removals.push(partition, removal, delay_ms);
            Ok::<_, LogError>(())
        });
        if let Some(Err(error)) = deletion.await {
            log.dir().record_error(&error);
            tracing::warn!(topic = %log.topic, partition = %log.index, %error, "failed to delete records that the broker no longer needs");
        }
    }
}

async fn produce(
    broker: &Broker,
    leader: NodeId,
    topic: &Topic,
    index: PartitionIndex,
    batch: Bytes,
) -> Result<Offset, ErrorCode> {
    let partition =
        PartitionProduceData { index: index.0, records: Some(Records::Inline(batch)), ..Default::default() };
    let topic = TopicProduceData {
        name: topic.name.to_string().into(),
        topic_id: topic.id.0,
        partition_data: vec![partition],
    };
    let request = ProduceRequest {
        acks: -1,
        timeout_ms: TIMEOUT_MS.into(),
        topic_data: vec![topic],
        ..Default::default()
    };
    let response = broker.brokers.produce(&broker.image.load_full(), leader, &request).await?;
    let result = response.responses.first().and_then(|topic| topic.partition_responses.first());
    let result = result.ok_or(ErrorCode::UnknownServerError)?;
    ErrorCode::check(result.error_code).map(|()| Offset(result.base_offset))
}
