//! CreateTopics, versions 2 to 7. The controller creates the topics, and the response waits until their
//! partitions exist.
//!
//! From version 5, the response includes the new topic's configs with their actual sources (KIP-525). The
//! Java admin client fails without them.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;

use klamm_cluster::config::{ConfigLayers, describe_topic};
use klamm_cluster::controller::{
    ApiError, CreateTopics, CreatedTopic, NewTopic, RECORDS_PER_BATCH_MAX, requests,
};
use klamm_cluster::image::MetadataImage;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::NodeId;
use klamm_protocol::messages::create_topics::{
    CreatableTopic, CreatableTopicConfigs, CreatableTopicResult, CreateTopicsRequest, CreateTopicsResponse,
};

use super::context::AdminContext;
use crate::broker::Broker;
use crate::kraft::client::ControllerClient;

pub(super) async fn handle(cx: AdminContext, request: CreateTopicsRequest) -> CreateTopicsResponse {
    let validate_only = request.validate_only;
    let mut mutations = cx.account.mutations(cx.version >= 6, cx.host.mono());
    let (topics, throttled): (Vec<_>, _) =
        request.topics.iter().map(new_topic).partition(|topic| {
            validate_only || mutations.admit(partition_count(topic, &cx.image, &cx.layers))
        });
    let mut results = create(&cx.controller, CreateTopics { topics, validate_only }).await;
    let created = results.iter().flat_map(|(_, result)| result);
    let throttle_time_ms = mutations.settle(created.map(|topic| topic.partition_count as u64).sum());
    results.extend(
        throttled.into_iter().map(|topic| (topic.name, Err(ErrorCode::ThrottlingQuotaExceeded.into()))),
    );
    let topics = results.into_iter().map(|(name, result)| to_response(&cx.layers, name, result)).collect();
    CreateTopicsResponse { throttle_time_ms, topics }
}

/// Returns the number of partitions that creating `topic` would add.
pub(super) fn partition_count(topic: &NewTopic, image: &MetadataImage, layers: &ConfigLayers) -> u64 {
    let count = match (topic.assignments.len(), topic.partition_count) {
        _ if image.topic_by_name(&topic.name).is_some() => 0,
        (0, -1) => layers.integer("num.partitions").unwrap_or(1),
        (0, count) => count.into(),
        (count, _) => count as i64,
    };
    chargeable_count(count)
}

/// Returns the number of new partitions to charge to the quota. A count that the controller will reject costs
/// nothing.
pub(super) fn chargeable_count(count: i64) -> u64 {
    u64::try_from(count).ok().filter(|count| *count <= RECORDS_PER_BATCH_MAX as u64).unwrap_or(0)
}

/// The result of [`auto_create`].
#[derive(Default)]
pub(super) struct AutoCreated {
    pub(super) partition_count: u64,
    /// The topics whose names the controller has refused, so that a retry would not help.
    pub(super) invalid_names: BTreeSet<String>,
}

/// Auto-creates topics that a client has referred to. The response cannot carry the cause of a failure, so it is logged.
pub(super) async fn auto_create(broker: &Arc<Broker>, topics: Vec<NewTopic>) -> AutoCreated {
    topics.iter().for_each(|topic| broker.record_needed(topic));
    let mut created = AutoCreated::default();
    for (topic, result) in create(&broker.controller, CreateTopics { topics, validate_only: false }).await {
        created.partition_count += result.as_ref().map_or(0, |topic| topic.partition_count.max(0) as u64);
        if result.as_ref().is_err_and(|error| error.code == ErrorCode::InvalidTopicException) {
            created.invalid_names.insert(topic.clone());
        }

        // It is fine if another request created the topic first.
        if let Err(error) = result
            && error.code != ErrorCode::TopicAlreadyExists
            && broker.creation_log_throttle.should_log_error(broker.host.mono())
        {
            let cause = error.message.as_deref().unwrap_or(error.code.name());
            tracing::warn!(topic, cause, "cannot auto-create a topic that a client requested");
        }
    }
    created
}

pub(super) async fn create(
    controller: &ControllerClient,
    command: CreateTopics,
) -> Vec<(String, Result<CreatedTopic, ApiError>)> {
    let names: Vec<String> = command.topics.iter().map(|topic| topic.name.clone()).collect();
    controller.call(requests::create_topics(command)).await.unwrap_or_else(|_| {
        names.into_iter().map(|name| (name, Err(ErrorCode::KafkaStorageError.into()))).collect()
    })
}

fn new_topic(topic: &CreatableTopic) -> NewTopic {
    NewTopic {
        name: topic.name.to_string(),
        partition_count: topic.num_partitions,
        replication_factor: topic.replication_factor,
        assignments: topic
            .assignments
            .iter()
            .map(|assignment| {
                (assignment.partition_index, assignment.broker_ids.iter().copied().map(NodeId).collect())
            })
            .collect(),
        configs: topic
            .configs
            .iter()
            .map(|config| (config.name.to_string(), config.value.as_ref().map(ToString::to_string)))
            .collect(),
    }
}

fn to_response(
    layers: &ConfigLayers,
    name: String,
    result: Result<CreatedTopic, ApiError>,
) -> CreatableTopicResult {
    match result {
        Err(error) => CreatableTopicResult {
            name: name.into(),
            error_code: error.code.code(),
            error_message: error.message.map(Into::into),
            configs: Some(Vec::new()),
            ..Default::default()
        },
        Ok(created) => CreatableTopicResult {
            name: name.into(),
            topic_id: created.id.0,
            error_message: None,
            num_partitions: created.partition_count,
            replication_factor: created.replication_factor,
            configs: Some(configs(layers, &created.configs)),
            ..Default::default()
        },
    }
}

fn configs(layers: &ConfigLayers, overrides: &BTreeMap<String, String>) -> Vec<CreatableTopicConfigs> {
    describe_topic(overrides, layers)
        .into_iter()
        .map(|entry| CreatableTopicConfigs {
            name: entry.name.into(),
            value: entry.value.map(Into::into),
            read_only: entry.read_only,
            config_source: entry.source.code(),
            is_sensitive: entry.sensitive,
            ..Default::default()
        })
        .collect()
}
