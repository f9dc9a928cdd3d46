//! Operations on the schemas topic itself: checking that it is suitable, creating it, and detecting another
//! registry implementation that writes to it.

use std::sync::Arc;

use klamm_client::admin::{AdminResults, ConfigChange, ConfigKind, ConfigResource, TopicDescription};
use klamm_client::runtime::Runtime;
use klamm_client::{Admin, Bootstrap, Class, ErrorCode, NewTopic, TopicPartition};
use klamm_protocol::ids::Uuid;
use klamm_protocol::mirror_link::{MIRROR_SETTINGS, MirrorLink};
use klamm_protocol::predecessor::{Provenance, SchemaOrigin};
use klamm_protocol::topics::{HIGHEST_SCHEMA_SETTING, MIN_INSYNC_CHOSEN_SETTING, OFFSETS_TOPIC};
use klamm_util::ordered::singleton;

use crate::error::{Code, Error};

const REPLICATION_FACTOR_MAX: usize = 3;
/// These timeouts abandon an unresponsive broker early enough to try its successor within the same request.
const CALL_MS_MAX: u64 = 6_000;
const REQUEST_MS_MAX: u64 = 5_000;
/// A change of the schemas does not wait longer for a cluster that has no controller.
const NOTE_MS_MAX: u64 = 1_000;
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

    /// Returns what the hidden settings of the named topics say, as far as the registry may read them.
    pub(super) async fn provenances(
        &self,
        admin: &Admin,
        names: Vec<String>,
    ) -> Result<Vec<Provenance>, StoreError> {
        let resources = names.into_iter().map(|name| ConfigResource::new(ConfigKind::Topic, name)).collect();
        let mut provenances = Vec::new();
        for (resource, entries) in admin.describe_config_keys(resources, &MIRROR_SETTINGS).await?.0 {
            let entries = if resource.name == self.name { entries? } else { entries.unwrap_or_default() };
            provenances.push(Provenance::of(&|key| entries.get(key)?.value.as_deref()));
        }
        Ok(provenances)
    }

    /// Returns whether a topic has come from elsewhere without the registry's, whose link is `own`. Also returns the highest ID
    /// that the records of such topics are known to need.
    pub(super) async fn find_foreign_topics(
        &self,
        admin: &Admin,
        own: Option<&MirrorLink>,
    ) -> Result<(bool, i32), StoreError> {
        let provenances = self.provenances(admin, admin.list_topics().await?.into_keys().collect()).await?;
        let is_foreign = |topic: &Provenance| match &topic.link {
            Some(link) => own.is_none_or(|own| own.source_cluster != link.source_cluster),
            None => !topic.restored_from.0.is_empty(),
        };
        let highest_id =
            provenances.iter().flat_map(|topic| &topic.schemas).map(|origin| origin.highest_id).max();
        Ok((provenances.iter().any(is_foreign), highest_id.unwrap_or(0)))
    }

    /// Returns the highest ID that the cluster's metadata has for this topic, or `None` if the cluster cannot keep one.
    pub(super) async fn noted_id(&self, admin: &Admin) -> Result<Option<i32>, StoreError> {
        // Only Klamm's brokers return the second setting. Kafka would keep the first as a secret, which nobody can read.
        let keys = [HIGHEST_SCHEMA_SETTING, MIN_INSYNC_CHOSEN_SETTING];
        let entries = match admin.describe_config_keys(vec![all_brokers()], &keys).await?.one() {
            Err(error) if error.class() == Class::Retriable => return Err(error.into()),
            entries => entries.unwrap_or_default(),
        };
        let value = entries.get(HIGHEST_SCHEMA_SETTING).and_then(|entry| entry.value.as_deref());
        let noted = value.and_then(SchemaOrigin::from_setting).filter(|(topic, _)| *topic == self.name);
        let id = noted.map(|(_, origin)| origin.highest_id);
        Ok(entries.contains_key(MIN_INSYNC_CHOSEN_SETTING).then_some(id.unwrap_or(0)))
    }

    /// Repeats the highest ID in the cluster's metadata, which outlasts the topic. The next change makes up for a failure.
    pub(super) async fn note_id(&self, admin: &Admin, topic_id: Option<&str>, highest_id: i32) {
        let registry = topic_id.and_then(|id| Uuid::parse(id).ok()).unwrap_or(Uuid::ZERO);
        let value = SchemaOrigin { registry, highest_id }.to_setting(&self.name);
        let change = singleton((HIGHEST_SCHEMA_SETTING.to_owned(), ConfigChange::Set(value)));
        let noting = async { admin.alter_configs(singleton((all_brokers(), change))).await?.one() };
        if let Some(Err(error)) =
            self.runtime.timeout_at(self.runtime.mono().plus_ms(NOTE_MS_MAX), noting).await
        {
            tracing::warn!(%error, "cannot set {HIGHEST_SCHEMA_SETTING}; the next change of the schemas tries again");
        }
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

fn all_brokers() -> ConfigResource {
    ConfigResource::new(ConfigKind::Broker, "")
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
