//! Opens the partitions of the first metadata image. This step is the same wherever the metadata comes from.

use std::sync::Arc;

use arc_swap::ArcSwap;
use klamm_cluster::config::ConfigLayers;
use klamm_cluster::controller::BrokerIdentity;
use klamm_cluster::image::{ConfigResource, MetadataImage};
use klamm_config::BrokerConfig;

use crate::broker::conditions::overridden_settings;
use crate::broker::membership::Membership;
use crate::coordinator::{
    BrokerCoordinators, GroupCoordinators, InternalTopic, ShareCoordinators, TransactionCoordinators,
};
use crate::kraft::applier::{Applier, PublishedMetadata, dynamic_configs};
use crate::kraft::client::ControllerClient;
use crate::kraft::follower::FollowerHandle;
use crate::kraft::member::MemberHandle;
use crate::security::NodeSecurity;
use klamm_host::{Host, Pool};
use klamm_storage::log_dirs::LogDirs;
use klamm_storage::partition::registry::TopicIndex;

/// The components that are ready once the node has booted.
pub(crate) struct BootedNode {
    pub(crate) published: PublishedMetadata,
    pub(crate) member: MemberHandle,
    pub(crate) follower: FollowerHandle,
    pub(crate) controller: ControllerClient,
    pub(crate) identity: BrokerIdentity,
    pub(crate) dirs: Arc<LogDirs>,
    pub(crate) coordinators: Arc<BrokerCoordinators>,
    /// The broker's membership in its cluster, or `None` on a standalone node.
    pub(crate) membership: Option<Membership>,
}

/// Returns the configuration including this broker's dynamic settings, for use before any image is published.
pub(super) fn config_layers_from_image(config: &BrokerConfig, image: &MetadataImage) -> ConfigLayers {
    let mut layers = config.layers.clone();
    layers.broker = Arc::new(dynamic_configs(image, &ConfigResource::broker(config.node_id)));
    layers
}

/// Adds the defaults that depend on the machine. Like all that differ from Kafka's, they are described as static settings.
fn with_machine_defaults(host: &Host, layers: &ConfigLayers) -> ConfigLayers {
    let mut layers = layers.clone();
    let fetcher_count = default_fetcher_count(host.core_count());
    if fetcher_count > 1 {
        let values = Arc::make_mut(&mut layers.static_config);
        values.entry("num.replica.fetchers".to_owned()).or_insert_with(|| fetcher_count.to_string());
    }
    layers
}

/// A fetcher can keep one core busy. With three brokers, this lets replication use half of the cores. Each fetcher also
/// takes a fetch session on its leader, which is why large machines get no more than four.
fn default_fetcher_count(core_count: usize) -> usize {
    core_count.div_ceil(4).min(4)
}

/// Opens the partitions in `image`, and returns the components that follow the metadata from then on.
pub(super) async fn open_partitions(
    host: &Host,
    config: &BrokerConfig,
    security: &Arc<NodeSecurity>,
    dirs: &Arc<LogDirs>,
    image: &MetadataImage,
) -> (PublishedMetadata, Arc<BrokerCoordinators>, Applier) {
    let published = PublishedMetadata {
        image: Arc::new(ArcSwap::from_pointee(MetadataImage::default())),
        topics: Arc::new(ArcSwap::from_pointee(TopicIndex::default())),
        layers: Arc::new(ArcSwap::from_pointee(with_machine_defaults(host, &config.layers))),
        replicated_partitions: Arc::default(),
    };

    let layers = &published.layers.load_full();
    let shared_image = || published.image.clone();
    let coordinators = BrokerCoordinators {
        groups: GroupCoordinators::new(
            host.clone(),
            &InternalTopic::for_groups(layers),
            shared_image(),
            layers,
        ),
        shares: ShareCoordinators::new(
            host.clone(),
            &InternalTopic::for_shares(layers),
            shared_image(),
            layers,
        ),
        transactions: TransactionCoordinators::new(
            host.clone(),
            &InternalTopic::for_transactions(layers),
            shared_image(),
            layers,
        ),
    };
    let coordinators = Arc::new(coordinators);

    let applier = Applier::new(
        host.clone(),
        config.node_id,
        dirs.clone(),
        published.clone(),
        coordinators.clone(),
        security.clone(),
    );
    applier.load(image).await;
    for warning in overridden_settings(&published.layers.load(), config) {
        tracing::warn!("{warning}");
    }

    let job_dirs = dirs.clone();
    let settle = move || {
        job_dirs.set_strays_aside();
        job_dirs.settle_journals();
        job_dirs.remove_unowned_records();
        job_dirs.write_missing_checkpoints();
        // Fill the reserve files before appends begin, because appends could use up the remaining disk space.
        job_dirs.fill_reserves();
    };
    host.offload(Pool::Flush, settle).await;
    (published, coordinators, applier)
}

#[cfg(test)]
mod tests {
    #[test]
    fn there_is_one_fetcher_for_every_four_cores_up_to_four() {
        assert_eq!([1, 4, 6, 8, 16, 96].map(super::default_fetcher_count), [1, 1, 2, 2, 4, 4]);
    }
}
