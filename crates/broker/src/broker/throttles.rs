//! This broker's replication throttles: which replicas they apply to, and their budgets.
//!
//! Each side of replication has one budget for each [`Limit`], which all connections share. The fetch handler and the
//! replica fetchers do the waiting.

use std::num::NonZeroU64;
use std::sync::{Arc, Mutex};

use klamm_cluster::config::ConfigLayers;
use klamm_cluster::image::MetadataImage;
use klamm_config::balancer_rate;
use klamm_protocol::ids::NodeId;
use klamm_protocol::time::MonoMs;
use klamm_replication::throttle::{Budget, Rate};
use klamm_storage::partition::Partition;
use klamm_storage::partition::registry::TopicIndex;
use klamm_util::sync::Poison;

use super::Broker;

/// This broker's part in a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    /// It sends records to the given follower.
    Leader(NodeId),
    /// It receives records.
    Follower,
}

/// The reason why a replica is throttled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reason {
    /// The topic lists it, and Kafka's `replication.throttled.rate` is set.
    Listed,
    /// A reassignment adds it while the balancer is enabled.
    Added,
}

/// The rate that applies to a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limit {
    reason: Reason,
    pub(crate) rate: Rate,
}

/// The budgets of one side.
#[derive(Default)]
struct SideBudgets {
    listed: Budget,
    added: Budget,
}

/// The budgets of a broker.
#[derive(Default)]
pub(crate) struct ReplicationBudgets {
    leader: Arc<Mutex<SideBudgets>>,
    follower: Arc<Mutex<SideBudgets>>,
}

/// The throttles that are configured at one moment for one side.
pub(crate) struct Throttles {
    node: NodeId,
    side: Side,
    listed_rate: Option<Rate>,
    added_rate: Option<Rate>,
    topics: Arc<TopicIndex>,
    image: Arc<MetadataImage>,
    budgets: Arc<Mutex<SideBudgets>>,
}

impl Broker {
    /// Returns the throttles of `side`, or `None` if no rate is set.
    pub(crate) fn throttles(&self, side: Side) -> Option<Throttles> {
        let (setting, budgets) = match side {
            Side::Leader(_) => ("leader.replication.throttled.rate", &self.replication_budgets.leader),
            Side::Follower => ("follower.replication.throttled.rate", &self.replication_budgets.follower),
        };
        let layers = self.config_layers.load();
        let listed_rate = configured_rate(&layers, setting).map(to_rate);
        let added_rate = balancer_rate(&layers).map(to_rate);
        listed_rate.or(added_rate)?;
        Some(Throttles {
            node: self.config.node_id,
            side,
            listed_rate,
            added_rate,
            topics: self.topics.load_full(),
            image: self.image.load_full(),
            budgets: budgets.clone(),
        })
    }
}

impl Throttles {
    /// Returns the limit for `partition`. A throttle that an operator has set takes precedence over the balancer's.
    pub(crate) fn limit(&self, partition: &Partition) -> Option<Limit> {
        if let Some(rate) = self.listed_rate
            && self.is_listed(partition)
        {
            return Some(Limit { reason: Reason::Listed, rate });
        }
        let rate = self.added_rate?;
        let follower = match self.side {
            Side::Leader(follower) => follower,
            Side::Follower => self.node,
        };
        let state = self.image.partition(partition.topic_id, partition.index)?;
        state.adding_replicas.contains(&follower).then_some(Limit { reason: Reason::Added, rate })
    }

    /// Returns when a replica that is catching up under `limit` may next transfer records.
    pub(crate) fn ready_at(&self, limit: Limit, now: MonoMs) -> MonoMs {
        self.with_budget(limit, |budget| budget.ready_at(limit.rate, now))
    }

    /// Records a transfer. As in Kafka, a listed replica uses the budget even if it is in sync.
    pub(crate) fn record(&self, limit: Limit, bytes: u64, is_catching_up: bool, now: MonoMs) {
        if is_catching_up {
            self.with_budget(limit, |budget| budget.record_throttled(bytes, limit.rate, now));
        } else if limit.reason == Reason::Listed {
            self.with_budget(limit, |budget| budget.record_in_sync(bytes, limit.rate, now));
        }
    }

    fn is_listed(&self, partition: &Partition) -> bool {
        let Some(topic) = self.topics.by_id(partition.topic_id) else { return false };
        let config = topic.config.load();
        let listed = match self.side {
            Side::Leader(_) => &config.leader_replication_throttled_replicas,
            Side::Follower => &config.follower_replication_throttled_replicas,
        };
        listed.contains(partition.index, self.node)
    }

    fn with_budget<T>(&self, limit: Limit, action: impl FnOnce(&mut Budget) -> T) -> T {
        let mut budgets = self.budgets.lock().unpoisoned();
        action(match limit.reason {
            Reason::Listed => &mut budgets.listed,
            Reason::Added => &mut budgets.added,
        })
    }
}

/// Returns the rate, unless it has its default value, which means no limit.
fn configured_rate(layers: &ConfigLayers, setting: &str) -> Option<u64> {
    // This runs for every fetch, and checking for the key is cheaper than parsing its default.
    layers.text(setting)?;
    layers.integer(setting).filter(|rate| *rate < i64::MAX).map(i64::unsigned_abs)
}

/// Kafka accepts a rate of 0, which stops a transfer. One byte per second has the same effect.
fn to_rate(bytes_per_second: u64) -> Rate {
    Rate(NonZeroU64::new(bytes_per_second).unwrap_or(NonZeroU64::MIN))
}
