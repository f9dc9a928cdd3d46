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
use klamm_cluster::image::{ConfigResource, ConfigResourceType, MetadataDelta, MetadataImage, TopicImage};
use klamm_log::LogConfig;
use klamm_protocol::ids::{NodeId, PartitionIndex, TopicId};

use super::deletions::Deletions;
use crate::coordinator::{self, BrokerCoordinators};
use klamm_host::Host;
use klamm_storage::log_dirs::{LogDirs, Marked};
use klamm_storage::partition::FlushPolicy;
use klamm_storage::partition::registry::{Topic, TopicIndex};
use klamm_storage::shared::SharedPartitions;

mod partitions;

/// The state that only the applier writes and every part of the broker reads.
#[derive(Clone)]
pub(crate) struct Published {
    pub(crate) image: Arc<ArcSwap<MetadataImage>>,
    pub(crate) topics: Arc<ArcSwap<TopicIndex>>,
    pub(crate) layers: Arc<ArcSwap<ConfigLayers>>,
    pub(crate) shared: Arc<SharedPartitions>,
}

/// Applies metadata images to this broker.
pub(crate) struct Applier<H: Host> {
    host: H,
    node: NodeId,
    dirs: Arc<LogDirs>,
    published: Published,
    coordinators: Arc<BrokerCoordinators<H>>,
    deletions: Deletions,
}

impl<H: Host> Applier<H> {
    pub(crate) fn new(
        host: H,
        node: NodeId,
        dirs: Arc<LogDirs>,
        published: Published,
        coordinators: Arc<BrokerCoordinators<H>>,
    ) -> Self {
        Self { host, node, dirs, published, coordinators, deletions: Deletions::default() }
    }

    /// Applies the first image at startup.
    pub(crate) async fn load(&self, image: &MetadataImage) {
        self.follow(image).await;
        self.remove_later(self.dirs.take_marked());
    }

    /// Applies the changes between the last published image and `image`.
    pub(crate) async fn follow(&self, image: &MetadataImage) {
        let delta = Arc::new(MetadataDelta::between(&self.published.image.load(), image));
        let is_for_all = self.follow_layers(image, &delta);
        let mut index = TopicIndex::clone(&self.published.topics.load());
        for id in delta.topics_deleted.keys() {
            if let Some(topic) = index.remove(*id) {
                // Unpublish the topic first, so that no request finds it while its files are deleted.
                self.published.topics.store(Arc::new(index.clone()));
                self.delete_all(&topic).await;
            }
        }
        self.follow_configs(image, &delta, &index, is_for_all).await;
        let mut by_topic: BTreeMap<TopicId, Vec<PartitionIndex>> = BTreeMap::new();
        for (topic, partition) in &delta.partitions_changed {
            by_topic.entry(*topic).or_default().push(*partition);
        }
        for id in &delta.topics_created {
            by_topic.remove(id);
        }
        let created: Vec<&TopicImage> =
            delta.topics_created.iter().filter_map(|id| image.topic(*id)).map(|topic| &**topic).collect();
        self.create(image, &mut index, &created).await;
        for (id, partitions) in by_topic {
            if let (Some(topic), Some(of)) = (index.by_id(id).cloned(), image.topic(id)) {
                self.change(&topic, of, &partitions).await;
            }
        }
        for (id, partition) in self.dirs.take_to_reopen() {
            if let (Some(topic), Some(of)) = (index.by_id(id).cloned(), image.topic(id)) {
                self.reopen(&topic, of, partition).await;
            } else {
                self.dirs.forget_unopened(id, partition);
            }
        }
        self.published.topics.store(Arc::new(index));
        self.published.image.store(Arc::new(image.clone()));
        self.follow_brokers(image, &delta);
        self.coordinators.follow(&self.published.topics.load(), &self.published.layers.load(), &delta);
    }

    /// Updates the ISR eligibility of changed brokers, so that a fenced or stopping broker does not hold back
    /// the partitions that this broker leads.
    fn follow_brokers(&self, image: &MetadataImage, delta: &MetadataDelta) {
        let others: Vec<NodeId> =
            delta.brokers_changed.iter().copied().filter(|node| *node != self.node).collect();
        if others.is_empty() {
            return;
        }
        for partition in self.published.shared.led().values() {
            for node in &others {
                partition.set_may_join(*node, |epoch| image.may_be_in_sync(*node, epoch));
            }
        }
    }

    fn remove_later(&self, marked: Vec<Marked>) {
        let delay_ms = self.published.layers.load().integer("log.segment.delete.delay.ms").unwrap_or(0);
        let due = self.host.mono().plus_ms(u64::try_from(delay_ms).unwrap_or(0));
        self.deletions.add(&self.host, &self.dirs, marked, due);
    }

    /// Publishes the dynamic cluster-wide and per-broker configuration. Returns whether it changed.
    fn follow_layers(&self, image: &MetadataImage, delta: &MetadataDelta) -> bool {
        let cluster = ConfigResource::broker_default();
        let own = ConfigResource::broker(self.node);
        let has_changed = delta.configs_changed.contains(&cluster) || delta.configs_changed.contains(&own);
        if has_changed {
            let mut layers = ConfigLayers::clone(&self.published.layers.load());
            layers.cluster = Arc::new(values(image, &cluster));
            layers.broker = Arc::new(values(image, &own));
            self.dirs.follow_cordons(&layers);
            self.published.layers.store(Arc::new(layers));
        }
        has_changed
    }

    /// Applies changed topic configurations. `defaults_changed` means that a layer below the topic
    /// configuration changed, which affects every topic.
    async fn follow_configs(
        &self,
        image: &MetadataImage,
        delta: &MetadataDelta,
        index: &TopicIndex,
        is_for_all: bool,
    ) {
        let of_topics =
            delta.configs_changed.iter().filter(|of| of.resource_type == ConfigResourceType::Topic);
        let topics: Vec<&Arc<Topic>> = match is_for_all {
            true => index.topics().collect(),
            false => of_topics.filter_map(|of| index.by_name(&of.name)).collect(),
        };
        for topic in topics {
            let config = self.config_of(image, &topic.name);
            if !is_for_all && config == **topic.config.load() {
                continue;
            }
            for partition in topic.partitions.load().iter().flatten() {
                let log_config = self.log_config(&config);
                partition.with_log(&self.host, move |log| log.set_config(log_config)).await;
                partition.set_flush_policy(&self.host, FlushPolicy::from(&config));
            }
            topic.config.store(Arc::new(config));
        }
    }

    fn config_of(&self, image: &MetadataImage, topic: &str) -> TopicConfig {
        TopicConfig::effective(&values(image, &ConfigResource::topic(topic)), &self.published.layers.load())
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
            is_prefilled: config.durability == Durability::Flushed,
            producer_id_expiration_ms: self.producer_id_expiration_ms(),
            verifies_transactions: coordinator::are_transactions_verified(&self.published.layers.load()),
        }
    }
}

/// Returns the dynamic configuration of a resource.
pub(crate) fn values(image: &MetadataImage, resource: &ConfigResource) -> BTreeMap<String, String> {
    let values = image.config(resource).into_iter().flatten();
    values.map(|(name, value): (&Arc<str>, &Arc<str>)| (name.to_string(), value.to_string())).collect()
}

#[cfg(test)]
mod tests;
