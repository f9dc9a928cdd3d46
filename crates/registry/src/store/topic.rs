//! Operations on the schemas topic itself: checking that it is suitable, creating it, and detecting another
//! registry implementation that writes to it.

use std::sync::Arc;

use klamm_client::admin::{AdminResults, ConfigKind, ConfigResource, TopicDescription};
use klamm_client::runtime::Runtime;
use klamm_client::{Admin, Bootstrap, Class, ErrorCode, NewTopic, TopicPartition};
use klamm_protocol::mirror_link::MIRROR_SETTINGS;
use klamm_protocol::predecessor::Provenance;
use klamm_protocol::topics::OFFSETS_TOPIC;

use crate::error::{Code, Error};

const REPLICATION_FACTOR_MAX: usize = 3;
/// These timeouts abandon an unresponsive broker early enough to try its successor within the same request.
const CALL_MS_MAX: u64 = 6_000;
const REQUEST_MS_MAX: u64 = 5_000;
/// The protocol type of the group in which Confluent's registries and Karapace elect their writer.
const PROTOCOL_TYPE: &str = "sr";

#[derive(Clone)]
pub struct Topic {
    pub name: String,
    pub group: String,
    pub cluster: Bootstrap,
    pub runtime: Arc<dyn Runtime>,
}

/// The reason why the topic could not be read or written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    #[error("cannot access the schemas topic: {0}")]
    Cluster(#[from] klamm_client::Error),
    #[error("the leader of the schemas topic has changed")]
    LeaderChanged,
    /// The topic's configuration is unsuitable. Nothing is served until an operator fixes it.
    #[error("{0}")]
    Unsuitable(String),
    #[error(transparent)]
    Rejected(#[from] Error),
}

impl StoreError {
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Cluster(error) if error.class() == Class::Retriable)
            || *self == Self::LeaderChanged
    }
}

impl From<StoreError> for Error {
    fn from(store_error: StoreError) -> Self {
        match store_error {
            StoreError::Rejected(error) => error,
            other => Code::StoreFailed.because(other),
        }
    }
}

impl Topic {
    pub(super) fn partition(&self) -> TopicPartition {
        TopicPartition::new(&self.name, 0)
    }

    /// Returns the cached admin client, and connects on first use.
    pub(super) async fn admin(&self, cached: &mut Option<Admin>) -> Result<Admin, StoreError> {
        if let Some(admin) = cached {
            return Ok(admin.clone());
        }
        let bootstrap = self.cluster.clone().set("client.id", "klamm-registry");
        let bootstrap =
            bootstrap.set("default.api.timeout.ms", CALL_MS_MAX).set("request.timeout.ms", REQUEST_MS_MAX);
        let bootstrap = bootstrap
            .set("socket.connection.setup.timeout.ms", REQUEST_MS_MAX / 2)
            .set("socket.connection.setup.timeout.max.ms", REQUEST_MS_MAX);
        Ok(cached.insert(Admin::connect(bootstrap).await?).clone())
    }

    pub(super) async fn pause(&self, ms: u64) {
        self.runtime.sleep_until(self.runtime.mono().plus_ms(ms)).await;
    }

    /// Returns the topic ID, or `None` if the topic does not exist.
    pub(super) async fn id(&self, admin: &Admin) -> Result<Option<String>, StoreError> {
        let name = &self.name;
        match describe_if_exists(admin, name).await? {
            Some(topic) if topic.partitions.len() > 1 => Err(StoreError::Unsuitable(format!(
                "{name} has {} partitions but must have exactly one. If it contains nothing that you \
                 need, run: klamm topic delete {name}; otherwise set klamm.registry.topic to another \
                 topic",
                topic.partitions.len()
            ))),
            topic => Ok(topic.map(|topic| topic.id)),
        }
    }

    pub(super) async fn check_policy(&self, admin: &Admin) -> Result<(), StoreError> {
        let name = &self.name;
        let configs = admin.describe_configs([ConfigResource::new(ConfigKind::Topic, name)]).await?.one()?;
        match configs.get("cleanup.policy").and_then(|entry| entry.value.as_deref()).unwrap_or_default() {
            "compact" => Ok(()),
            policy => Err(StoreError::Unsuitable(format!(
                "{name} has cleanup.policy={policy}, which would lose schemas. To fix it, run: klamm \
                 config set topic {name} cleanup.policy=compact"
            ))),
        }
    }

    /// Returns the epoch of the topic's link if it is a copy that may lack the last records of its original.
    pub(super) async fn lossy_link_epoch(&self, admin: &Admin) -> Result<Option<i64>, StoreError> {
        let resource = ConfigResource::new(ConfigKind::Topic, &self.name);
        let entries = admin.describe_config_keys(vec![resource], &MIRROR_SETTINGS).await?.one()?;
        let Provenance { link, is_complete, .. } = Provenance::of(&|key| entries.get(key)?.value.as_deref());
        Ok(link.filter(|_| !is_complete).map(|link| link.epoch))
    }

    pub(super) async fn create(&self, admin: &Admin) -> Result<(), StoreError> {
        let replication_factor =
            admin.describe_cluster().await?.brokers.len().clamp(1, REPLICATION_FACTOR_MAX);
        let topic = NewTopic::new(&self.name).partitions(1).replication_factor(replication_factor as i16);
        let topic = topic.config("cleanup.policy", "compact").config("unclean.leader.election.enable", false);
        match admin.create_topics([topic]).await?.one() {
            Err(error) if error.code() != Some(ErrorCode::TOPIC_ALREADY_EXISTS) => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Fails if another registry implementation is active. Those append unconditionally, so this registry
    /// must not write alongside one.
    pub(super) async fn check_no_other_registry(&self, admin: &Admin) -> Result<(), StoreError> {
        // Describing a group would create the offsets topic, so check first that it exists.
        if matches!(describe_if_exists(admin, OFFSETS_TOPIC).await, Ok(None)) {
            return Ok(());
        }

        let members = match admin.describe_groups([&self.group]).await.and_then(AdminResults::one) {
            Err(error) if error.code() == Some(ErrorCode::GROUP_ID_NOT_FOUND) => return Ok(()),
            group => group?.members,
        };
        let Some(member) = members.first() else { return Ok(()) };

        let groups = admin.list_groups().await?.successes();
        if groups
            .values()
            .flatten()
            .any(|listing| listing.group_id == self.group && listing.protocol_type != PROTOCOL_TYPE)
        {
            return Ok(());
        }

        Err(StoreError::Rejected(Code::NotPermitted.because(format!(
            "this registry is read-only while another registry is running: the group {} has a member \
             at {}",
            self.group,
            member.host.trim_start_matches('/')
        ))))
    }
}

async fn describe_if_exists(
    admin: &Admin,
    name: &str,
) -> Result<Option<TopicDescription>, klamm_client::Error> {
    match admin.describe_topics([name]).await?.one() {
        Err(error) if error.code() == Some(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION) => Ok(None),
        topic => topic.map(Some),
    }
}
