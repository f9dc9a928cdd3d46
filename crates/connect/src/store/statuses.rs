//! The status topic, in which each worker reports its tasks. Only its first partition is used.

use std::collections::BTreeMap;

use klamm_client::{Producer, Record};
use klamm_http::lenient::{from_object, or_default};
use klamm_util::ordered::CollectOrdered;
use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::log::CompactedLog;
use super::topic::{Cluster, TopicSpec};
use crate::error::{TaskError, TaskResult};

const DELIVERY_MS_MAX: u32 = 15_000;

pub struct StatusStore {
    log: CompactedLog,
    producer: tokio::sync::Mutex<Option<Producer>>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StatusKey {
    Connector(String),
    Task(String, u32),
    /// A connector, and a topic that it has used.
    Topic(String, String),
}

/// The status of a connector or a task. It is empty for a topic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Status {
    #[serde(deserialize_with = "or_default")]
    pub state: String,
    #[serde(deserialize_with = "or_default")]
    pub trace: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub worker_id: String,
}

impl StatusStore {
    pub fn new(cluster: &Cluster, topic: &TopicSpec) -> Self {
        Self { log: CompactedLog::new(cluster, topic, 0), producer: None.into() }
    }

    pub async fn read(&self) -> TaskResult<BTreeMap<StatusKey, Status>> {
        let view = self.log.read().await?;
        let statuses = view.entries.iter().filter_map(|(key, entry)| {
            let status: Status = from_object(&entry.value).unwrap_or_default();
            Some((StatusKey::parse(key)?, status))
        });
        Ok(statuses.collect_ordered())
    }

    /// Writes statuses. `None` deletes one.
    pub async fn write(&self, changes: &[(StatusKey, Option<Status>)]) -> TaskResult<()> {
        if changes.is_empty() {
            return Ok(());
        }
        let CompactedLog { cluster, topic, .. } = &self.log;

        // The producer is put back only after a success, because it may not recover from a failure.
        let mut slot = self.producer.lock().await;
        let producer = match slot.take() {
            Some(producer) => producer,
            None => {
                let bootstrap = cluster
                    .bootstrap
                    .clone()
                    .set("max.block.ms", DELIVERY_MS_MAX)
                    .set("request.timeout.ms", DELIVERY_MS_MAX / 2);
                Producer::connect(bootstrap.set("delivery.timeout.ms", DELIVERY_MS_MAX)).await?
            }
        };

        for (key, status) in changes {
            let value = status.as_ref().map(|status| key.value(status, cluster.runtime.wall().0).to_string());
            let record = Record::to(&topic.name).partition(0).key(key.text()).value(value);
            producer.enqueue(record).await?;
        }
        producer.flush().await.map_err(|error| TaskError::from(error.cause))?;
        *slot = Some(producer);
        Ok(())
    }
}

impl StatusKey {
    pub fn connector(&self) -> &str {
        let (Self::Connector(name) | Self::Task(name, _) | Self::Topic(name, _)) = self;
        name
    }

    fn parse(key: &str) -> Option<Self> {
        match key.strip_prefix("status-")?.split_once('-')? {
            ("connector", name) => Some(Self::Connector(name.to_owned())),
            ("task", id) => id
                .rsplit_once('-')
                .and_then(|(name, task)| Some(Self::Task(name.to_owned(), task.parse().ok()?))),
            ("topic", id) => id
                .split_once(":connector-")
                .map(|(topic, name)| Self::Topic(name.to_owned(), topic.to_owned())),
            _ => None,
        }
    }

    fn text(&self) -> String {
        match self {
            Self::Connector(name) => format!("status-connector-{name}"),
            Self::Task(name, task) => format!("status-task-{name}-{task}"),
            Self::Topic(name, topic) => format!("status-topic-{topic}:connector-{name}"),
        }
    }

    fn value(&self, status: &Status, now_ms: i64) -> Json {
        match self {
            Self::Topic(name, topic) => {
                json!({ "topic": { "name": topic, "connector": name, "task": 0, "discoverTimestamp": now_ms } })
            }
            _ => json!({
                "state": status.state,
                "trace": status.trace,
                "worker_id": status.worker_id,
                "generation": 0,
                "version": env!("CARGO_PKG_VERSION"),
            }),
        }
    }
}
