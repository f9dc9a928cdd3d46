//! The worker's connection to Kafka, and the creation and checking of its topics.

use std::sync::Arc;

use klamm_client::admin::{ConfigKind, ConfigResource, TopicDescription};
use klamm_client::runtime::Runtime;
use klamm_client::{Admin, Bootstrap, ErrorCode, NewTopic};
use klamm_util::ordered::CollectOrdered;

use crate::error::{TaskError, TaskResult};
use crate::settings::Config;

const REPLICATION_FACTOR_MAX: usize = 3;
/// The active segment is never compacted. A small one keeps the topics quick to read.
const SEGMENT_BYTES: u32 = 16 << 20;
/// These timeouts abandon an unresponsive broker early enough to try its successor within one REST request.
const CALL_MS_MAX: u32 = 20_000;
const REQUEST_MS_MAX: u32 = 10_000;

#[derive(Clone)]
pub struct Cluster {
    pub bootstrap: Bootstrap,
    pub runtime: Arc<dyn Runtime>,
    pub admin: Admin,
}

/// How to create one of the worker's topics.
#[derive(Clone)]
pub struct TopicSpec {
    pub name: String,
    pub partitions: i32,
    /// `None` means one replica on each broker, up to three.
    pub replication_factor: Option<i16>,
    pub configs: Vec<(String, String)>,
}

impl Cluster {
    pub async fn connect(bootstrap: Bootstrap, runtime: Arc<dyn Runtime>) -> TaskResult<Self> {
        // A broker would create a deleted topic without compaction.
        let bootstrap = bootstrap.set("allow.auto.create.topics", false);
        let with_timeouts = bootstrap
            .clone()
            .set("default.api.timeout.ms", CALL_MS_MAX)
            .set("request.timeout.ms", REQUEST_MS_MAX);
        Ok(Self { admin: Admin::connect(with_timeouts).await?, bootstrap, runtime })
    }

    pub async fn sleep(&self, ms: u64) {
        self.runtime.sleep_until(self.runtime.mono().plus_ms(ms)).await;
    }

    /// Returns `None` if the topic does not exist.
    pub async fn describe(&self, topic: &str) -> TaskResult<Option<TopicDescription>> {
        match self.admin.describe_topics([topic]).await?.one() {
            Err(error) if error.code() == Some(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION) => Ok(None),
            description => description.map(Some).map_err(|error| TaskError::in_operation("Describe", error)),
        }
    }

    pub async fn configs(&self, topic: &str) -> TaskResult<Config> {
        let configs =
            self.admin.describe_configs([ConfigResource::new(ConfigKind::Topic, topic)]).await?.one();
        let configs = configs.map_err(|error| TaskError::in_operation("DescribeConfigs", error))?;
        Ok(configs.into_iter().filter_map(|(key, entry)| Some((key, entry.value?))).collect_ordered())
    }

    /// Creates a topic, unless another client has just done so.
    pub async fn create(&self, topic: NewTopic) -> TaskResult<()> {
        match self.admin.create_topics([topic]).await?.one() {
            Err(error) if error.code() != Some(ErrorCode::TOPIC_ALREADY_EXISTS) => {
                Err(TaskError::in_operation("Create", error))
            }
            _ => Ok(()),
        }
    }

    pub async fn default_replication_factor(&self) -> TaskResult<i16> {
        Ok(self.admin.describe_cluster().await?.brokers.len().clamp(1, REPLICATION_FACTOR_MAX) as i16)
    }
}

impl TopicSpec {
    /// Describes the topic, and creates it first if it is missing.
    pub(super) async fn ensure(&self, cluster: &Cluster) -> TaskResult<TopicDescription> {
        if let Some(description) = cluster.describe(&self.name).await? {
            return Ok(description);
        }
        let replication_factor = match self.replication_factor {
            Some(factor) => factor,
            None => cluster.default_replication_factor().await?,
        };
        let topic =
            NewTopic::new(&self.name).partitions(self.partitions).replication_factor(replication_factor);
        let topic =
            topic.config("segment.bytes", SEGMENT_BYTES).config("unclean.leader.election.enable", false);
        let topic = self.configs.iter().fold(topic, |topic, (key, value)| topic.config(key, value));
        cluster.create(topic.config("cleanup.policy", "compact")).await?;
        let description = cluster.describe(&self.name).await?;
        description.ok_or_else(|| TaskError::transient(format!("the topic {} is being created", self.name)))
    }

    pub(super) async fn check_policy(&self, cluster: &Cluster) -> TaskResult<()> {
        let name = &self.name;
        match cluster.configs(name).await?.get("cleanup.policy").map_or("", String::as_str) {
            "compact" => Ok(()),
            policy => Err(TaskError::Fatal(format!(
                "{name} has cleanup.policy={policy}, which would lose data. To fix it, run: klamm config set topic {name} \
                 cleanup.policy=compact"
            ))),
        }
    }
}
