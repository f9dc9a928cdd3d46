//! Applies metadata images to this broker's partitions and configuration. The `partitions` module handles the
//! files and the role of each partition.
//!
//! The applier compares each new image with the one that it published last. The new image may be the next one
//! in the log, a much later snapshot, or the first image after startup. File operations run on threads that
//! may block. The topic index is published last, so that a client that has learned of a topic can find it.
//!
//! **Invariants:**
//!
//! - Only one task calls the applier.
//! - A partition's directory is durable before the partition is published.
//! - A topic that cannot be opened is published as offline.
//! - Unchanged topics are not touched, unless a default for all topics changed (tested in
//!   `applier/tests.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use klamm_cluster::config::{ConfigLayers, Durability, TopicConfig};
use klamm_cluster::controller::is_internal;
use klamm_cluster::image::{ConfigResource, ConfigResourceType, MetadataDelta, MetadataImage, TopicImage};
use klamm_log::{Log, LogConfig};
use klamm_protocol::ids::{NodeId, PartitionIndex, TopicId};
use klamm_protocol::topics::{REMOTE_LOG_METADATA_RETENTION, REMOTE_LOG_METADATA_TOPIC};
use klamm_storage::log_dir::ChangeFlag;
use klamm_util::ordered::CollectOrdered;

use super::deletions::DeletionQueue;
use crate::coordinator::{self, BrokerCoordinators};
use crate::security::NodeSecurity;
use klamm_host::Host;
use klamm_storage::log_dirs::{LogDirs, PendingDeletion};
use klamm_storage::partition::FlushPolicy;
use klamm_storage::partition::registry::{Topic, TopicIndex};
use klamm_storage::shared::ReplicatedPartitions;

mod partitions;

/// The state that only the applier writes and every part of the broker reads.
#[derive(Clone)]
pub(crate) struct PublishedMetadata {
    pub(crate) image: Arc<ArcSwap<MetadataImage>>,
    pub(crate) topics: Arc<ArcSwap<TopicIndex>>,
    pub(crate) layers: Arc<ArcSwap<ConfigLayers>>,
    pub(crate) replicated_partitions: Arc<ReplicatedPartitions>,
}

/// Applies metadata images to this broker.
pub(crate) struct Applier {
    host: Host,
    node: NodeId,
    dirs: Arc<LogDirs>,
    published: PublishedMetadata,
    coordinators: Arc<BrokerCoordinators>,
    security: Arc<NodeSecurity>,
    deletions: DeletionQueue,
    /// Set if a replica that is about to be published is damaged, incomplete or did not open.
    has_opened_faulty: ChangeFlag,
}

impl Applier {
    pub(crate) fn new(
        host: Host,
        node: NodeId,
        dirs: Arc<LogDirs>,
        published: PublishedMetadata,
        coordinators: Arc<BrokerCoordinators>,
        security: Arc<NodeSecurity>,
    ) -> Self {
        Self {
            host,
            node,
            dirs,
            published,
            coordinators,
            security,
            deletions: DeletionQueue::default(),
            has_opened_faulty: ChangeFlag::default(),
        }
    }

    /// Applies the first image at startup.
    pub(crate) async fn load(&self, image: &MetadataImage) {
        self.apply(image).await;
        self.schedule_removal(self.dirs.take_marked());
    }

    /// Applies the changes between the last published image and `image`.
    pub(crate) async fn apply(&self, image: &MetadataImage) {
        let delta = Arc::new(MetadataDelta::between(&self.published.image.load(), image));
        let earlier_layers = self.published.layers.load_full();
        let defaults_changed = self.apply_broker_configs(image, &delta);
        if defaults_changed {
            // A revoked certificate must stop working before the change is confirmed.
            self.security.apply_change(&self.host, &earlier_layers, &self.published.layers).await;
        }

        let mut index = TopicIndex::clone(&self.published.topics.load());
        let deleted: Vec<_> = delta.topics_deleted.keys().filter_map(|id| index.remove(*id)).collect();
        if !deleted.is_empty() {
            // Unpublish the topics first, so that no request finds them while their files are deleted.
            self.published.topics.store(Arc::new(index.clone()));
            self.delete_topics(&deleted).await;
        }

        self.apply_topic_configs(image, &delta, &index, defaults_changed).await;

        let mut by_topic: BTreeMap<TopicId, Vec<PartitionIndex>> = BTreeMap::new();
        for (topic, partition) in &delta.partitions_changed {
            by_topic.entry(*topic).or_default().push(*partition);
        }
        for id in &delta.topics_created {
            by_topic.remove(id);
        }

        let created: Vec<&TopicImage> =
            delta.topics_created.iter().filter_map(|id| image.topic(*id)).map(|topic| &**topic).collect();
        self.create_topics(image, &mut index, &created).await;

        self.update_roles(image, &index, &mut by_topic).await;
        for (id, partitions) in by_topic {
            if let (Some(topic), Some(topic_image)) = (index.by_id(id).cloned(), image.topic(id)) {
                self.update_partitions(&topic, topic_image, &partitions).await;
            }
        }

        for (id, partition) in self.dirs.take_to_reopen() {
            if let (Some(topic), Some(topic_image)) = (index.by_id(id).cloned(), image.topic(id)) {
                self.reopen(&topic, topic_image, partition).await;
            } else {
                self.dirs.forget_unopened(id, partition);
            }
        }

        self.published.topics.store(Arc::new(index));
        self.published.image.store(Arc::new(image.clone()));

        if self.has_opened_faulty.take() {
            self.dirs.node.has_new_fault.set();
        }
        self.apply_broker_changes(image, &delta);
        self.coordinators.apply_metadata(
            &self.published.topics.load(),
            &self.published.layers.load(),
            &delta,
        );
    }

    /// Updates the ISR eligibility of changed brokers, so that a fenced or stopping broker does not hold back
    /// the partitions that this broker leads.
    fn apply_broker_changes(&self, image: &MetadataImage, delta: &MetadataDelta) {
        let others: Vec<NodeId> =
            delta.brokers_changed.iter().copied().filter(|node| *node != self.node).collect();
        if others.is_empty() {
            return;
        }
        for partition in self.published.replicated_partitions.led().values() {
            for node in &others {
                partition.set_isr_eligible(*node, |epoch| image.is_isr_eligible(*node, epoch));
            }
        }
    }

    fn schedule_removal(&self, marked: Vec<PendingDeletion>) {
        let delay_ms = self.published.layers.load().integer("log.segment.delete.delay.ms").unwrap_or(0);
        let due = self.host.mono().plus_ms(u64::try_from(delay_ms).unwrap_or(0));
        self.deletions.add(&self.host, &self.dirs, marked, due);
    }

    /// Publishes the dynamic cluster-wide and per-broker configuration. Returns whether it changed.
    fn apply_broker_configs(&self, image: &MetadataImage, delta: &MetadataDelta) -> bool {
        let cluster = ConfigResource::broker_default();
        let local_broker = ConfigResource::broker(self.node);
        let has_changed =
            delta.configs_changed.contains(&cluster) || delta.configs_changed.contains(&local_broker);
        if has_changed {
            let mut layers = ConfigLayers::clone(&self.published.layers.load());
            layers.cluster = Arc::new(dynamic_configs(image, &cluster));
            layers.broker = Arc::new(dynamic_configs(image, &local_broker));
            self.dirs.update_cordons(&layers);
            if !self.dirs.cordoned().is_empty() && !image.metadata_version().has_cordoned_directories() {
                tracing::warn!(
                    "the controller ignores cordoned.log.dirs below metadata.version 4.3-IV0, so this broker still gets \
                     new partitions"
                );
            }
            self.published.layers.store(Arc::new(layers));
            // The number of replica fetchers may have changed.
            self.published.replicated_partitions.announce();
        }
        has_changed
    }

    /// Applies changed topic configurations. `defaults_changed` means that a layer below the topic
    /// configuration changed, which affects every topic.
    async fn apply_topic_configs(
        &self,
        image: &MetadataImage,
        delta: &MetadataDelta,
        index: &TopicIndex,
        defaults_changed: bool,
    ) {
        let changed_topics = delta
            .configs_changed
            .iter()
            .filter(|resource| resource.resource_type == ConfigResourceType::Topic);
        let topics: Vec<&Arc<Topic>> = if defaults_changed {
            index.topics().collect()
        } else {
            changed_topics.filter_map(|resource| index.by_name(&resource.name)).collect()
        };

        let mut has_durability_changed = false;
        for topic in topics {
            let config = self.topic_config(image, &topic.name);
            if !defaults_changed && config == **topic.config.load() {
                continue;
            }

            for partition in topic.partitions.load().iter().flatten() {
                let log_config = self.log_config(&config);
                let ends_tiering = partition.view.is_tiered() && !log_config.is_tiered;
                // The roles in this image have not been applied yet.
                let keeps_leading = partition.is_leader()
                    && image
                        .partition(topic.id, partition.index)
                        .is_some_and(|state| state.leader_epoch == partition.leader_epoch());
                let may_lack_head = ends_tiering && !keeps_leading && !partition.is_sole_replica();
                let configure = move |log: &mut Log| {
                    if may_lack_head {
                        log.end_tiering_as_follower();
                    }
                    log.set_config(log_config);
                };
                partition.with_log(&self.host, configure).await;
                if may_lack_head {
                    self.has_opened_faulty.set();
                }
                partition.set_flush_policy(&self.host, FlushPolicy::from(&config));
            }
            has_durability_changed |= config.durability != topic.config.load().durability;
            topic.config.store(Arc::new(config));
        }

        // Each durability has its own replica fetchers.
        if has_durability_changed {
            self.published.replicated_partitions.announce();
        }
    }

    fn topic_config(&self, image: &MetadataImage, topic: &str) -> TopicConfig {
        let layers = self.published.layers.load();
        let mut settings = dynamic_configs(image, &ConfigResource::topic(topic));
        if topic == REMOTE_LOG_METADATA_TOPIC {
            // Kafka and earlier releases have accepted values that would delete the list of remote segments.
            settings
                .extend(REMOTE_LOG_METADATA_RETENTION.map(|(key, value)| (key.to_owned(), value.to_owned())));
        }

        let mut config = TopicConfig::effective(&settings, &layers);
        // Kafka's controller accepts the setting for internal topics, and its brokers ignore it there.
        config.remote_storage_enable &= !is_internal(topic) && topic != REMOTE_LOG_METADATA_TOPIC;
        if config.remote_storage_enable && !layers.has_remote_storage() {
            tracing::error!(
                topic,
                "this broker cannot tier the topic; set klamm.remote.storage.url and restart it"
            );
            config.remote_storage_enable = false;
        }

        // A tiered topic can only inherit compaction from a later change of the brokers' default.
        config.cleanup_policy.compact &= !config.remote_storage_enable;
        // Local segments are deleted on the strength of this topic's records, so a power cut must not lose them.
        if topic == REMOTE_LOG_METADATA_TOPIC {
            config.durability = Durability::Flushed;
        }
        config
    }

    fn producer_id_expiration_ms(&self) -> i64 {
        let configured = self.published.layers.load().integer("producer.id.expiration.ms");
        configured.unwrap_or(LogConfig::default().producer_id_expiration_ms)
    }

    fn log_config(&self, config: &TopicConfig) -> LogConfig {
        let unsigned = |value: i32| u32::try_from(value).unwrap_or(0);
        LogConfig {
            segment_bytes: unsigned(config.segment_bytes),
            segment_ms: config.max_segment_ms(),
            segment_jitter_ms: config.segment_jitter_ms.clamp(0, config.segment_ms),
            jitter_seed: self.host.random() as u64,
            segment_index_bytes: unsigned(config.segment_index_bytes),
            index_interval_bytes: unsigned(config.index_interval_bytes),
            is_compacted: config.cleanup_policy.compact,
            detects_holes: true,
            defers_epochs: true,
            is_tiered: config.remote_storage_enable,
            link_state: config.mirror_link.as_ref().map(|link| link.state),
            producer_id_expiration_ms: self.producer_id_expiration_ms(),
            verifies_transactions: coordinator::are_transactions_verified(&self.published.layers.load()),
        }
    }
}

/// Returns the dynamic configuration of a resource.
pub(crate) fn dynamic_configs(image: &MetadataImage, resource: &ConfigResource) -> BTreeMap<String, String> {
    let dynamic_configs = image.config(resource).into_iter().flatten();
    dynamic_configs
        .map(|(name, value): (&Arc<str>, &Arc<str>)| (name.to_string(), value.to_string()))
        .collect_ordered()
}

#[cfg(test)]
mod tests;
