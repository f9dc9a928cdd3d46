//! The settings of a share consumer.

use klamm_protocol::wire::WireStr;

use crate::config::ConfigValues;
use crate::core::consumer;
use crate::error::Error;

/// The properties that do not apply to a share consumer, each with advice on what to do instead. The Java
/// share consumer rejects them too.
const UNSUPPORTED_PROPERTIES: [(&str, &str); 9] = [
    ("auto.offset.reset", "set share.auto.offset.reset on the group instead"),
    ("isolation.level", "set share.isolation.level on the group instead"),
    ("session.timeout.ms", "set share.session.timeout.ms on the group instead"),
    ("heartbeat.interval.ms", "set share.heartbeat.interval.ms on the group instead"),
    ("enable.auto.commit", "use share.acknowledgement.mode instead"),
    ("group.instance.id", "remove it"),
    ("group.protocol", "remove it"),
    ("group.remote.assignor", "remove it"),
    ("partition.assignment.strategy", "remove it"),
];

pub(crate) struct ShareSettings {
    pub(crate) group_id: WireStr,
    /// The settings that are shared with the regular consumer.
    pub(crate) consumer: consumer::ConsumerSettings,
    pub(crate) is_implicit: bool,
    /// Whether `share.acquire.mode` is `record_limit`.
    pub(crate) is_strict: bool,
    pub(crate) auto_renew: bool,
}

impl ShareSettings {
    pub(crate) fn from_values(values: &ConfigValues) -> Result<Self, Error> {
        if let Some((key, advice)) = UNSUPPORTED_PROPERTIES.iter().find(|(key, _)| values.is_set(key)) {
            return Err(values.error(key, format!("does not apply to a share group; {advice}")));
        }
        let consumer = consumer::ConsumerSettings::from_values(values)?;
        let missing = || values.error("group.id", "is required for a share consumer");
        Ok(Self {
            group_id: consumer.group_id.clone().ok_or_else(missing)?,
            consumer,
            is_implicit: values.text("share.acknowledgement.mode") == "implicit",
            is_strict: values.text("share.acquire.mode") == "record_limit",
            auto_renew: values.flag("klamm.share.auto.renew"),
        })
    }
}
