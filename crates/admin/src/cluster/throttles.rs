//! Reads the replication throttles that moves have set, or have left behind.

use std::collections::{BTreeMap, BTreeSet};

use klamm_balance::Move;
use klamm_client::admin::ConfigKind;
use klamm_client::{Admin, Error};

use super::state::settings_by_broker;

/// The topic setting that lists the replicas which send at the throttled rate.
pub const LEADER_LIST: &str = "leader.replication.throttled.replicas";
/// The topic setting that lists the replicas which receive at the throttled rate.
pub const FOLLOWER_LIST: &str = "follower.replication.throttled.replicas";
/// A broker's list of `KEY:STANDING:TEMPORARY`. `STANDING` is empty if the broker had no rate of its own.
pub const REPLACED: &str = "klamm.throttle.replaced.rates";
/// Limits the size of a DescribeConfigs request, so that it never occupies a broker's thread for long.
pub const TOPICS_PER_REQUEST: usize = 500;

/// The `partition:broker` entries of each topic and list. Empty lists are left out.
pub type Lists = BTreeMap<(String, &'static str), BTreeSet<String>>;

/// Fetches the lists of the topics whose settings the user may read.
pub async fn fetch_lists(admin: &Admin) -> Result<Lists, Error> {
    let mut lists = Lists::new();
    for topics in admin.list_config_resources(ConfigKind::Topic).await?.chunks(TOPICS_PER_REQUEST) {
        let described = admin.describe_config_keys(topics.to_vec(), &[LEADER_LIST, FOLLOWER_LIST]).await?;
        for (topic, configs) in described.successes() {
            for list in [LEADER_LIST, FOLLOWER_LIST] {
                let value =
                    configs.get(list).and_then(|setting| setting.value.as_deref()).unwrap_or_default();
                for entry in value.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
                    lists.entry((topic.name.clone(), list)).or_default().insert(entry.to_owned());
                }
            }
        }
    }
    Ok(lists)
}

/// Returns the partition of an entry, or `None` for `*`.
#[must_use]
pub fn partition_in(entry: &str) -> Option<i32> {
    entry.split_once(':')?.0.parse().ok()
}

/// Returns whether one of `moves` concerns this partition.
#[must_use]
pub fn is_among(moves: &[Move], topic: &str, index: i32) -> bool {
    moves.iter().any(|change| change.index == index && change.topic == topic)
}

/// Returns the topics that list a partition which is not moving.
pub(super) fn stale_topics(lists: &Lists, running: &[Move]) -> Vec<String> {
    let mut topics = Vec::new();
    for ((topic, _), entries) in lists {
        let mut partitions = entries.iter().filter_map(|entry| partition_in(entry));
        if topics.last() != Some(topic) && partitions.any(|index| !is_among(running, topic, index)) {
            topics.push(topic.clone());
        }
    }
    topics
}

/// Returns the IDs of the brokers whose standing rates have not been restored.
pub(super) async fn unrestored_brokers(admin: &Admin) -> Result<Vec<String>, Error> {
    let mut brokers = Vec::new();
    for (broker, settings) in settings_by_broker(admin, &[REPLACED]).await?.successes() {
        if settings.get(REPLACED).and_then(|entry| entry.value.as_ref()).is_some_and(|list| !list.is_empty())
        {
            brokers.push(broker.name);
        }
    }
    Ok(brokers)
}
