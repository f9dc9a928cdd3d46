//! Finds features in a cluster's metadata that this node does not support.

use klamm_cluster::features::SUPPORTED_FEATURES;
use klamm_cluster::image::MetadataImage;
use klamm_config::BrokerConfig;

/// Returns the reason why this node cannot join the cluster, and what to change, if the cluster uses an
/// unsupported feature.
pub(crate) fn unsupported_reason(image: &MetadataImage, config: &BrokerConfig) -> Option<String> {
    for (name, level) in image.features() {
        let supported = SUPPORTED_FEATURES.iter().find(|feature| *feature.name == **name);
        let (level_min, level_max) =
            supported.map_or((0, 0), |feature| (feature.level_min, feature.level_max));
        if *level != 0 && !(level_min..=level_max).contains(level) {
            return Some(format!(
                "has {name} at level {level}, but this build supports only levels {level_min} to \
                 {level_max}; run a newer version of Klamm"
            ));
        }
    }

    if !image.acls().is_empty() && !config.has_authorizer {
        return Some(
            "has ACLs, which this node would not enforce; set authorizer.class.name to the same \
             value as on the other nodes"
                .to_owned(),
        );
    }

    if config.remote.is_some() || !config.is_broker {
        return None;
    }
    let tiered = image.first_tiered_topic()?;
    Some(format!(
        "keeps the topic {tiered} in remote storage, but this node has none; set klamm.remote.storage.url to the \
         store that the other brokers use"
    ))
}
