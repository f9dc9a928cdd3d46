//! The settings of the automatic balancer, which can change at runtime.

use klamm_cluster::config::{ConfigLayers, ConfigValue, TopicPatterns};

/// What the balancer may do.
pub struct BalancerSettings {
    /// `klamm.balance.replace.after.ms`.
    pub replace_after_ms: u64,
    /// `klamm.balance.exclude.topics`.
    pub excluded_topics: TopicPatterns,
}

impl BalancerSettings {
    /// How far the bytes of a broker or a disk must be from the mean to cause moves. The planner then goes on to a
    /// smaller distance, and the gap between the two keeps replicas from moving back and forth.
    pub const TRIGGER_PERCENT: u8 = 20;

    /// Returns `None` if the balancer is disabled.
    pub fn read(layers: &ConfigLayers) -> Option<Self> {
        balancer_rate(layers)?;
        let Some(ConfigValue::List(excluded)) = layers.value("klamm.balance.exclude.topics") else {
            return None;
        };
        Some(Self {
            replace_after_ms: layers.integer("klamm.balance.replace.after.ms")?.unsigned_abs(),
            excluded_topics: TopicPatterns::compile(&excluded).ok()?,
        })
    }
}

/// Returns the rate in bytes per second for replicas that are being added, or `None` if the balancer is disabled.
pub fn balancer_rate(layers: &ConfigLayers) -> Option<u64> {
    // This runs for every replica fetch, and checking for the key is cheaper than parsing its default.
    layers.text("klamm.balance.enable")?;
    if layers.value("klamm.balance.enable") != Some(ConfigValue::Boolean(true)) {
        return None;
    }
    layers.integer("klamm.balance.rate").map(i64::unsigned_abs)
}
