//! The cluster's metadata at one offset of the metadata log, as read by brokers and the controller.
//!
//! A [`MetadataImage`] has value semantics: cloning is cheap, and a clone is unaffected by changes to the
//! original. [`MetadataImage::apply`] advances an image by one record. The image retains every kind of
//! record, including those that nothing acts on yet, because a snapshot would otherwise lose them.
//!
//! This module deliberately does no validation, because a controller has already validated every record that
//! reaches `apply`. A record that refers to an unknown entity has no effect.

mod acl_index;
mod apply;
mod cluster;
mod configs;
mod delta;
mod invariants;
mod principals;
mod topics;

use std::fmt;
use std::sync::Arc;

use imbl::OrdMap;
use klamm_protocol::ids::{BrokerEpoch, NodeId, Offset, PartitionIndex, ProducerId, TopicId, Uuid};

use crate::features::{ELIGIBLE_LEADER_REPLICAS_VERSION, METADATA_VERSION, MetadataVersion};

pub use cluster::{BrokerRegistration, ControllerRegistration, Endpoint, FeatureRange};
pub use configs::{ConfigResource, ConfigResourceType, ConfigValues};
pub use delta::MetadataDelta;
pub use principals::{AclEntry, DelegationToken, Incarnation, QuotaEntity, ScramCredential, Secret};
pub(crate) use topics::NO_LEADER_CHANGE;
pub use topics::{PartitionImage, RecoveryState, TopicImage};

/// All metadata below [`MetadataImage::next_offset`].
#[derive(Clone, Default, PartialEq)]
pub struct MetadataImage {
    next_offset: Offset,
    features: OrdMap<Arc<str>, i16>,
    brokers: OrdMap<NodeId, Arc<BrokerRegistration>>,
    controllers: OrdMap<NodeId, Arc<ControllerRegistration>>,
    topics: OrdMap<TopicId, Arc<TopicImage>>,
    topic_ids: OrdMap<Arc<str>, TopicId>,
    partition_count: usize,
    configs: OrdMap<ConfigResource, ConfigValues>,
    next_producer_id: ProducerId,
    quotas: OrdMap<QuotaEntity, OrdMap<Arc<str>, f64>>,
    acls: OrdMap<Uuid, Arc<AclEntry>>,
    acl_index: acl_index::AclIndex,
    scram: OrdMap<(i8, Arc<str>), Arc<ScramCredential>>,
    scram_incarnations: OrdMap<(i8, Arc<str>), Incarnation>,
    tokens: OrdMap<Arc<str>, Arc<DelegationToken>>,
}

impl MetadataImage {
    /// Returns the name of a topic that has `remote.storage.enable=true`, if there is one.
    #[must_use]
    pub fn first_tiered_topic(&self) -> Option<&str> {
        let mut tiered = self.configs().iter().filter(|(resource, values)| {
            resource.resource_type == ConfigResourceType::Topic
                && values
                    .get("remote.storage.enable")
                    .is_some_and(|value| value.trim().eq_ignore_ascii_case("true"))
        });
        tiered.next().map(|(resource, _)| &*resource.name)
    }

    /// Returns the offset after the last applied record.
    #[must_use]
    pub fn next_offset(&self) -> Offset {
        self.next_offset
    }

    /// Advances the offset past records that are not metadata records, such as leader changes.
    pub fn advance_to(&mut self, next_offset: Offset) {
        self.next_offset = self.next_offset.max(next_offset);
    }

    /// Returns whether the image contains no metadata, regardless of its offset.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self { next_offset: self.next_offset, ..Self::default() }
    }

    /// Returns the finalized feature levels by name. Features at level 0 are never listed.
    #[must_use]
    pub fn features(&self) -> &OrdMap<Arc<str>, i16> {
        &self.features
    }

    /// Returns the finalized level of a feature, or 0 if it has none.
    #[must_use]
    pub fn feature_level(&self, name: &str) -> i16 {
        self.features.get(name).copied().unwrap_or(0)
    }

    /// Returns the finalized `metadata.version`.
    #[must_use]
    pub fn metadata_version(&self) -> MetadataVersion {
        self.features.get(METADATA_VERSION).map_or(MetadataVersion::MIN, |level| MetadataVersion(*level))
    }

    /// Returns whether eligible leader replicas are enabled (KIP-966).
    #[must_use]
    pub fn has_eligible_leader_replicas(&self) -> bool {
        self.metadata_version().has_eligible_leader_replicas()
            && self.feature_level(ELIGIBLE_LEADER_REPLICAS_VERSION) >= 1
    }

    /// Returns the registered brokers.
    #[must_use]
    pub fn brokers(&self) -> &OrdMap<NodeId, Arc<BrokerRegistration>> {
        &self.brokers
    }

    /// Returns the registration of one broker.
    #[must_use]
    pub fn broker(&self, node: NodeId) -> Option<&Arc<BrokerRegistration>> {
        self.brokers.get(&node)
    }

    /// Returns the offline replicas, which are those whose broker is unregistered or fenced, or whose log
    /// directory is offline.
    #[must_use]
    pub fn offline_replicas(&self, partition: &PartitionImage) -> Vec<NodeId> {
        let is_offline = |node: &NodeId| {
            self.broker(*node).is_none_or(|broker| {
                broker.is_fenced || !broker.is_directory_online(partition.directory_of(*node))
            })
        };
        partition.replicas.iter().copied().filter(is_offline).collect()
    }

    /// Returns whether the broker is registered, unfenced and not shutting down. Only active brokers may
    /// lead.
    #[must_use]
    pub fn is_active(&self, node: NodeId) -> bool {
        self.broker(node).is_some_and(|broker| !broker.is_fenced && !broker.in_controlled_shutdown)
    }

    /// Returns whether a broker process is eligible for a partition's ISR. It must be the currently
    /// registered process, and it must be neither fenced nor shutting down. An epoch of -1 means that the
    /// broker did not report its epoch, and it matches any registration.
    #[must_use]
    pub fn is_isr_eligible(&self, node: NodeId, epoch: Option<BrokerEpoch>) -> bool {
        let is_registered = |epoch: BrokerEpoch| {
            epoch.0 == -1 || self.broker(node).is_some_and(|broker| broker.epoch == epoch)
        };
        self.is_active(node) && epoch.is_some_and(is_registered)
    }

    /// Returns the registered controllers.
    #[must_use]
    pub fn controllers(&self) -> &OrdMap<NodeId, Arc<ControllerRegistration>> {
        &self.controllers
    }

    /// Returns whether the controller `node` ran Apache Kafka when it last registered.
    #[must_use]
    pub fn is_kafka_controller(&self, node: NodeId) -> bool {
        self.controllers
            .get(&node)
            .is_some_and(|controller| !controller.features.contains_key(crate::features::KLAMM_CONTROLLER))
    }

    /// Returns all topics by ID.
    #[must_use]
    pub fn topics(&self) -> &OrdMap<TopicId, Arc<TopicImage>> {
        &self.topics
    }

    /// Looks up a topic by ID.
    #[must_use]
    pub fn topic(&self, id: TopicId) -> Option<&Arc<TopicImage>> {
        self.topics.get(&id)
    }

    /// Looks up a topic by name.
    #[must_use]
    pub fn topic_by_name(&self, name: &str) -> Option<&Arc<TopicImage>> {
        self.topics.get(self.topic_ids.get(name)?)
    }

    /// Returns the topic IDs, keyed and sorted by topic name.
    #[must_use]
    pub fn topic_ids(&self) -> &OrdMap<Arc<str>, TopicId> {
        &self.topic_ids
    }

    /// Looks up a partition.
    #[must_use]
    pub fn partition(&self, topic: TopicId, partition: PartitionIndex) -> Option<&Arc<PartitionImage>> {
        self.topic(topic)?.partitions.get(&partition)
    }

    /// Returns the total number of partitions in all topics.
    #[must_use]
    pub fn partition_count(&self) -> usize {
        self.partition_count
    }

    /// Returns the dynamic configs of every resource that has any.
    #[must_use]
    pub fn configs(&self) -> &OrdMap<ConfigResource, ConfigValues> {
        &self.configs
    }

    /// Returns the dynamic configs of one resource.
    #[must_use]
    pub fn config(&self, resource: &ConfigResource) -> Option<&ConfigValues> {
        self.configs.get(resource)
    }

    /// Returns one dynamic config value.
    #[must_use]
    pub fn config_value(&self, resource: &ConfigResource, name: &str) -> Option<&Arc<str>> {
        self.config(resource)?.get(name)
    }

    /// Returns whether a broker accepts no new replicas. The dynamic config counts too, because a broker that is down
    /// cannot report its cordons.
    #[must_use]
    pub fn is_cordoned(&self, node: NodeId) -> bool {
        let configured = self.config_value(&ConfigResource::broker(node), "cordoned.log.dirs");
        self.broker(node).is_some_and(|broker| broker.is_cordoned())
            || self.metadata_version().has_cordoned_directories()
                && configured.is_some_and(|paths| paths.trim() == "*")
    }

    /// Returns the dynamic configs of a topic.
    #[must_use]
    pub fn topic_config(&self, name: &str) -> Option<&ConfigValues> {
        self.config(&ConfigResource::topic(name))
    }

    /// Returns a topic setting from the metadata alone: the topic's override, or otherwise the cluster-wide
    /// dynamic default of the same name.
    #[must_use]
    pub fn topic_setting(&self, topic: &str, name: &str) -> Option<&Arc<str>> {
        self.config_value(&ConfigResource::topic(topic), name)
            .or_else(|| self.config_value(&ConfigResource::broker_default(), name))
    }

    /// Returns the effective `min.insync.replicas` of a topic. Kafka's default is 1.
    #[must_use]
    pub fn min_insync_replicas(&self, topic: &str) -> usize {
        let value = self.topic_setting(topic, "min.insync.replicas");
        value.and_then(|value| value.trim().parse().ok()).unwrap_or(1)
    }

    /// Returns the first producer ID that has not been allocated in a block.
    #[must_use]
    pub fn next_producer_id(&self) -> ProducerId {
        if self.next_producer_id.0 < 0 { ProducerId(0) } else { self.next_producer_id }
    }

    /// Returns the client quotas (KIP-546).
    #[must_use]
    pub fn quotas(&self) -> &OrdMap<QuotaEntity, OrdMap<Arc<str>, f64>> {
        &self.quotas
    }

    /// Returns the ACLs with exactly this resource name and principal, where `None` stands for any.
    pub fn acls_of(
        &self,
        name: Option<&str>,
        principal: Option<&str>,
    ) -> impl Iterator<Item = (Uuid, &Arc<AclEntry>)> + use<'_> {
        self.acl_index.find(name, principal).into_iter().map(|id| (id, &self.acls[&id]))
    }

    /// Returns the ACLs by ID.
    #[must_use]
    pub fn acls(&self) -> &OrdMap<Uuid, Arc<AclEntry>> {
        &self.acls
    }

    /// Returns the SCRAM credentials by mechanism and user (KIP-554).
    #[must_use]
    pub fn scram(&self) -> &OrdMap<(i8, Arc<str>), Arc<ScramCredential>> {
        &self.scram
    }

    /// Returns the incarnation of a user in [`MetadataImage::scram`].
    #[must_use]
    pub fn scram_incarnation(&self, user: &(i8, Arc<str>)) -> Option<&Incarnation> {
        self.scram_incarnations.get(user)
    }

    /// Returns the delegation tokens by ID (KIP-48).
    #[must_use]
    pub fn tokens(&self) -> &OrdMap<Arc<str>, Arc<DelegationToken>> {
        &self.tokens
    }
}

impl fmt::Debug for MetadataImage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MetadataImage")
            .field("next_offset", &self.next_offset)
            .field("features", &self.features)
            .field("brokers", &self.brokers)
            .field("controllers", &self.controllers)
            .field("topics", &self.topics)
            .field("next_producer_id", &self.next_producer_id)
            .field("quotas", &self.quotas)
            .field("acls", &self.acls)
            .field("scram", &self.scram)
            .field("tokens", &self.tokens)
            // Config values may be passwords, and the resource names are enough to debug a test.
            .field(
                "configs",
                &self.configs.iter().map(|(resource, values)| (resource, values.len())).collect::<Vec<_>>(),
            )
            .finish_non_exhaustive()
    }
}
