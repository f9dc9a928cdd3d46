//! The effective configuration of a consumer group: its own overrides, or else the broker's defaults.

use std::sync::Arc;

use klamm_cluster::config::clamped_group_override;
use klamm_cluster::image::{ConfigResource, ConfigResourceType};

use super::super::GroupCtx;

/// The configuration values of one group. Durations are in milliseconds.
pub(super) struct ConsumerGroupConfig {
    pub session_timeout_ms: u64,
    pub heartbeat_interval_ms: i32,
    pub assignment_interval_ms: i32,
}

impl ConsumerGroupConfig {
    /// Looks up the configuration of the group `id`.
    pub fn for_group(cx: &GroupCtx<'_>, id: &Arc<str>) -> Self {
        let broker = &cx.settings.consumer;
        let overrides = cx.image.config(&ConfigResource::new(ConfigResourceType::Group, id.clone()));
        let number = |name, default: i32| {
            let value =
                overrides.and_then(|overrides| clamped_group_override(overrides, name, &cx.settings.layers));
            value.map_or(default, |value| i32::try_from(value).unwrap_or(i32::MAX))
        };
        let session_timeout_ms = number("consumer.session.timeout.ms", broker.session_timeout_ms);
        Self {
            session_timeout_ms: u64::try_from(session_timeout_ms).unwrap_or(0),
            heartbeat_interval_ms: number("consumer.heartbeat.interval.ms", broker.heartbeat_interval_ms),
            assignment_interval_ms: number("consumer.assignment.interval.ms", broker.assignment_interval_ms),
        }
    }
}
