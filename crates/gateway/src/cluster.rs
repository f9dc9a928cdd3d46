//! The clients' settings, and the check of a topic that each endpoint repeats.

use std::time::Duration;

use klamm_client::admin::{ConfigKind, ConfigResource, Operation, TopicDescription};
use klamm_client::schema_registry::{RegistryError, SchemaRegistry};
use klamm_client::{Admin, Bootstrap, Consumer, Error, ErrorCode, Producer, Properties};
use tokio::sync::OnceCell;

/// How often each endpoint checks its topic, and tries again after a failure.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// How long a request waits for its acknowledgement.
pub(crate) const STORE_TIME_MAX: Duration = Duration::from_secs(10);
/// The bodies that one endpoint may have in flight.
pub(crate) const IN_FLIGHT_BYTES_MAX: usize = 64 << 20;
const CALL_MS_MAX: u64 = 5_000;
pub(crate) const REGISTRY_ADVICE: &str = "check the properties schema.registry.url and, on a secure cluster, basic.auth.credentials.source=SASL_INHERIT";

/// The cluster of a gateway. Creating it makes no connection.
pub struct Cluster {
    properties: Properties,
    /// The properties that say how to connect and to authenticate.
    connection: Properties,
    registry_url: Option<String>,
    admin: OnceCell<Admin>,
}

/// The client's properties cannot be used.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the message describes each variant")]
pub enum ClusterError {
    #[error(transparent)]
    Client(#[from] Error),
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error(
        "the gateway responds only after all in-sync replicas have a record; remove {0} from its properties"
    )]
    Acks(String),
}

/// The result of checking a topic.
#[derive(Default)]
pub(crate) struct Inspection {
    /// `None` unless the topic exists, and the gateway may use it.
    pub(crate) topic: Option<TopicDescription>,
    pub(crate) problems: Vec<String>,
}

impl Cluster {
    /// # Errors
    /// Fails if a property or the registry's URL is invalid.
    pub fn new(properties: &Properties, registry_url: Option<&str>) -> Result<Self, ClusterError> {
        let is_weak = |value: &str| !["all", "-1"].contains(&value.trim());
        if let Some(key) =
            ["acks", "request.required.acks"].into_iter().find(|key| properties.get(key).is_some_and(is_weak))
        {
            return Err(ClusterError::Acks(key.to_owned()));
        }

        let properties = Properties::new()
            .set("client.id", "klamm-gateway")
            .set("batch.size", 256 << 10)
            .and(properties)
            .set("allow.auto.create.topics", false)
            .set("socket.connection.setup.timeout.ms", CALL_MS_MAX)
            .set("topic.metadata.propagation.max.ms", 0);
        let bootstrap = Bootstrap::from(&properties);
        bootstrap.check()?;

        let registry_url = registry_url.map(str::to_owned);
        let cluster =
            Self { connection: bootstrap.common()?, registry_url, properties, admin: OnceCell::new() };
        cluster.registry().transpose()?;
        Ok(cluster)
    }

    /// Returns a client with an empty cache, because the IDs of a cluster that was replaced mean other schemas.
    pub(crate) fn registry(&self) -> Option<Result<SchemaRegistry, RegistryError>> {
        self.registry_url.as_ref().map(|url| SchemaRegistry::with_properties(url, &self.properties))
    }

    pub(crate) async fn producer(&self) -> Result<Producer, Error> {
        let builder = Producer::builder(&self.properties)
            .set("delivery.timeout.ms", STORE_TIME_MAX.as_millis())
            .set("request.timeout.ms", CALL_MS_MAX)
            .set("max.block.ms", STORE_TIME_MAX.as_millis())
            .set("buffer.memory", IN_FLIGHT_BYTES_MAX)
            // The largest body needs room for its key and headers. The topic's own limit decides.
            .set("max.request.size", 4 << 20)
            // Gateways that disagree on the number of partitions send one key to two of them.
            .set("metadata.max.age.ms", CHECK_INTERVAL.as_millis());
        builder.connect().await.inspect(klamm_client::wire::isolate_refusals)
    }

    pub(crate) async fn consumer(&self) -> Result<Consumer, Error> {
        let builder = Consumer::builder(&self.connection)
            .set("isolation.level", "read_committed")
            .set("auto.offset.reset", "none")
            .set("request.timeout.ms", CALL_MS_MAX)
            .set("fetch.max.bytes", 1 << 20)
            .set("klamm.fetch.buffer.bytes", 4 << 20);
        builder.connect().await
    }

    /// Checks that the topic exists, that it has leaders, and that the gateway may perform `operation` on it.
    pub(crate) async fn inspect(&self, topic: &str, operation: Operation) -> Inspection {
        let inspection = self.try_inspect(topic, operation).await;
        inspection.unwrap_or_else(|error| Inspection { topic: None, problems: vec![unusable(&error)] })
    }

    /// Returns whether the topic is known to be compacted. The gateway may lack the right to find out.
    pub(crate) async fn is_compacted(&self, topic: &str) -> bool {
        let Ok(admin) = self.admin().await else { return false };
        let operations = admin.topic_operations([topic]).await.and_then(|results| results.one());
        // A denied request would fill the broker's audit log.
        if !operations.is_ok_and(|operations| operations.contains(&Operation::DescribeConfigs)) {
            return false;
        }

        let resources = vec![ConfigResource::new(ConfigKind::Topic, topic)];
        let settings = admin
            .describe_config_keys(resources, &["cleanup.policy"])
            .await
            .and_then(|results| results.one());
        settings.is_ok_and(|settings| {
            settings.values().flat_map(|entry| &entry.value).any(|policy| policy.contains("compact"))
        })
    }

    async fn try_inspect(&self, name: &str, operation: Operation) -> Result<Inspection, Error> {
        let admin = self.admin().await?;
        let mut problems = Vec::new();
        let operations = admin.topic_operations([name]).await?.one()?;
        if !operations.contains(&operation) {
            let operation = operation.to_string().to_lowercase();
            problems.push(format!(
                "the gateway may not {operation} the topic {name}; allow that with `klamm acl add --allow USER \
                 --operation {operation} --topic {name}`"
            ));
        }
        if operations.is_empty() {
            return Ok(Inspection { topic: None, problems });
        }

        let topic = match admin.describe_topics([name]).await?.one() {
            Err(error) if error.code() == Some(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION) => {
                problems.push(format!(
                    "the topic {name} does not exist; create it with `klamm topic create {name}`"
                ));
                return Ok(Inspection { topic: None, problems });
            }
            topic => topic?,
        };
        let is_allowed = problems.is_empty();
        if let Some(partition) = topic.partitions.iter().find(|partition| partition.leader.is_none()) {
            problems
                .push(format!("{name}-{} has no leader; run `klamm cluster health`", partition.partition));
        }
        Ok(Inspection { topic: is_allowed.then_some(topic), problems })
    }

    async fn admin(&self) -> Result<Admin, Error> {
        // Endpoints connect side by side, so that a cluster that is down does not fail them one after the other.
        if !self.admin.initialized() {
            let _ = self.admin.set(Admin::connect(&self.connection).await?);
        }
        Ok(self.admin.get().expect("it was set above").with_time_limit(CALL_MS_MAX))
    }
}

pub(crate) fn unusable(error: &Error) -> String {
    format!("the cluster cannot be used: {}", error.root_cause())
}
