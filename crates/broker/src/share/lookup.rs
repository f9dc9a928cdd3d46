//! Looks up what a share partition depends on: its log and its group's settings.

use std::sync::Arc;

use klamm_cluster::acl::Operation::Read;
use klamm_coordinator::share_partition::{DeliveryRules, ShareConfig};
use klamm_protocol::error_code::ErrorCode;
use klamm_storage::partition::Partition;
use klamm_storage::partition::registry::PartitionUnavailable;

use crate::broker::Broker;
use crate::broker::share_partitions::sessions::TopicPartition;
use crate::security::Access;

/// Returns the current rules of `group`.
pub(crate) fn delivery_rules(broker: &Broker, group: &Arc<str>) -> DeliveryRules {
    ShareConfig::for_group(&broker.image.load(), group).rules(&broker.config_layers.load())
}

/// Returns a partition that this broker leads, after checking that the client may read its topic.
pub(crate) fn leader_partition(
    broker: &Broker,
    access: Option<&Access>,
    (topic, partition): TopicPartition,
) -> Result<Arc<Partition>, ErrorCode> {
    let index = broker.topics.load();
    let topic = index.by_id(topic).ok_or(ErrorCode::UnknownTopicId)?;
    if let Some(access) = access {
        access.topic(Read, &topic.name)?;
    }
    let log = topic.partition(partition).map_err(PartitionUnavailable::error_code)?;
    if log.is_closed() || broker.is_stopping() { Err(ErrorCode::NotLeaderOrFollower) } else { Ok(log) }
}
