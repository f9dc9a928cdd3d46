//! The settings of the automatic balancer, which can change at runtime.

use klamm_cluster::config::{ConfigLayers, ConfigValue};

/// Returns the rate in bytes per second for replicas that are being added, or `None` if the balancer is disabled.
pub(crate) fn balancer_rate(layers: &ConfigLayers) -> Option<u64> {
    if layers.value("klamm.balance.enable") != Some(ConfigValue::Boolean(true)) {
        return None;
    }
    layers.integer("klamm.balance.rate").map(i64::unsigned_abs)
}
