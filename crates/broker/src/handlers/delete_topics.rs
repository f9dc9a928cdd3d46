//! DeleteTopics, versions 1 to 6. Version 6 can identify topics by ID (KIP-516).
//!
//! If `delete.topic.enable` is false, the request fails with `TOPIC_DELETION_DISABLED`, or with
//! `INVALID_REQUEST` before version 3.

use klamm_cluster::controller::{DeletedTopic, TopicRef, requests};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::TopicId;
use klamm_protocol::messages::delete_topics::{
    DeletableTopicResult, DeleteTopicState, DeleteTopicsRequest, DeleteTopicsResponse,
};

use super::context::AdminContext;

pub(super) async fn handle(cx: AdminContext, request: DeleteTopicsRequest) -> DeleteTopicsResponse {
    let by_state = request.topics.iter().map(to_topic_ref);
    let by_name = request.topic_names.iter().map(|name| Ok(TopicRef::Name(name.to_string())));
    let requested: Vec<Result<TopicRef, DeletableTopicResult>> = by_state.chain(by_name).collect();

    if !cx.config.delete_topic_enable {
        let error = if cx.version < 3 { ErrorCode::InvalidRequest } else { ErrorCode::TopicDeletionDisabled };
        let responses = requested
            .into_iter()
            .map(|topic| topic.map_or_else(|invalid| invalid, |topic| failed(&topic, error)));
        return DeleteTopicsResponse { responses: responses.collect(), ..Default::default() };
    }

    let mut responses = Vec::with_capacity(requested.len());
    let mut topics = Vec::with_capacity(requested.len());
    let mut mutations = cx.account.mutations(cx.version >= 5, cx.host.mono());
    let partition_count = |topic: &TopicRef| {
        let existing = match topic {
            TopicRef::Name(name) => cx.image.topic_by_name(name),
            TopicRef::Id(id) => cx.image.topic(*id),
        };
        existing.map_or(0, |existing| existing.partitions.len() as u64)
    };
    for topic in requested {
        match topic {
            Ok(topic) if mutations.admit(partition_count(&topic)) => topics.push(topic),
            Ok(topic) => responses.push(failed(&topic, ErrorCode::ThrottlingQuotaExceeded)),
            Err(invalid) => responses.push(invalid),
        }
    }

    match cx.controller.call(requests::delete_topics(topics.clone())).await {
        Ok(deleted) => responses.extend(deleted.into_iter().map(to_response)),
        Err(_) => {
            responses.extend(topics.iter().map(|topic| failed(topic, ErrorCode::KafkaStorageError)));
        }
    }

    let deleted_topics = responses
        .iter()
        .filter(|topic| topic.error_code == 0)
        .map(|topic| TopicRef::Id(TopicId(topic.topic_id)));
    DeleteTopicsResponse {
        throttle_time_ms: mutations.settle(deleted_topics.map(|topic| partition_count(&topic)).sum()),
        responses,
    }
}

/// Returns the topic's name or ID. Specifying both or neither is an error for that topic.
fn to_topic_ref(topic: &DeleteTopicState) -> Result<TopicRef, DeletableTopicResult> {
    let invalid = |message: &'static str| DeletableTopicResult {
        name: topic.name.clone(),
        topic_id: topic.topic_id,
        error_code: ErrorCode::InvalidRequest.code(),
        error_message: Some(message.into()),
        ..Default::default()
    };
    match (&topic.name, TopicId(topic.topic_id)) {
        (Some(name), id) if id == TopicId::default() => Ok(TopicRef::Name(name.to_string())),
        (None, id) if id != TopicId::default() => Ok(TopicRef::Id(id)),
        (Some(_), _) => Err(invalid("You may not specify both topic name and topic id.")),
        (None, _) => Err(invalid("Neither topic name nor id were specified.")),
    }
}

fn to_response(deleted: DeletedTopic) -> DeletableTopicResult {
    match deleted.result {
        Ok((id, name)) => {
            DeletableTopicResult { name: Some(name.into()), topic_id: id.0, ..Default::default() }
        }
        Err(error) => DeletableTopicResult {
            error_message: error.message.map(Into::into),
            ..failed(&deleted.topic, error.code)
        },
    }
}

fn failed(topic: &TopicRef, error: ErrorCode) -> DeletableTopicResult {
    let mut result = DeletableTopicResult { error_code: error.code(), ..Default::default() };
    match topic {
        TopicRef::Name(name) => result.name = Some(name.clone().into()),
        TopicRef::Id(id) => {
            result.name = None;
            result.topic_id = id.0;
        }
    }
    result
}
