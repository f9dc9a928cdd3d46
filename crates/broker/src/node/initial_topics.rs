//! Creates the topics that a container's variables list.

use std::sync::Arc;

use klamm_cluster::controller::{CreateTopics, NewTopic, requests};
use klamm_protocol::error_code::ErrorCode;
use tokio::sync::watch;

use crate::broker::Broker;

const RETRY_MS: u64 = 1_000;
const REQUEST_MS_MAX: u64 = 30_000;

/// Creates the topics before any client can have them created with the default settings. In a cluster, a task goes on trying for
/// those that need more brokers.
pub(super) async fn create(broker: &Arc<Broker>, mut stop: watch::Receiver<bool>) {
    let mut waiting = attempt(broker, broker.config.initial_topics.clone()).await;
    let Some(first) = waiting.first() else { return };
    tracing::warn!(
        "topic {} will be created once {} brokers are running",
        first.name,
        first.replication_factor
    );

    let broker = broker.clone();
    broker.host.clone().spawn("initial topics", async move {
        while !waiting.is_empty() {
            tokio::select! { biased;
                _ = stop.wait_for(|stop| *stop) => return,
                () = broker.host.sleep_until(broker.host.mono().plus_ms(RETRY_MS)) => {}
            }
            waiting = attempt(&broker, waiting).await;
        }
    });
}

/// Returns the topics for which a later attempt may succeed.
async fn attempt(broker: &Broker, mut topics: Vec<NewTopic>) -> Vec<NewTopic> {
    topics.retain(|topic| !broker.image.load().topic_ids().contains_key(topic.name.as_str()));
    if topics.is_empty() {
        return topics;
    }
    let request = requests::create_topics(CreateTopics { topics: topics.clone(), validate_only: false });
    let deadline = broker.host.mono().plus_ms(REQUEST_MS_MAX);
    let Ok(results) = broker.controller.call_with_deadline(&broker.host, deadline, request).await else {
        return topics;
    };

    let mut waiting = Vec::new();
    for topic in topics {
        let Some((_, Err(error))) = results.iter().find(|(name, _)| *name == topic.name) else { continue };
        match error.code {
            ErrorCode::TopicAlreadyExists => {}
            ErrorCode::InvalidReplicationFactor if broker.controller.remote().is_some() => {
                waiting.push(topic)
            }
            _ => tracing::error!(
                "cannot create topic {} from KAFKA_CREATE_TOPICS: {}",
                topic.name,
                error.message.as_deref().unwrap_or(error.code.name())
            ),
        }
    }
    waiting
}
