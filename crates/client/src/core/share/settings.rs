//! A share consumer's properties.

use klamm_protocol::wire::WireStr;

use crate::config::Values;
use crate::core::consumer;
use crate::error::Error;

/// What Java's share consumer refuses too, each with what decides in its place.
const FOREIGN: [(&str, &str); 9] = [
    ("auto.offset.reset", "set share.auto.offset.reset of the group"),
    ("isolation.level", "set share.isolation.level of the group"),
    ("session.timeout.ms", "set share.session.timeout.ms of the group"),
    ("heartbeat.interval.ms", "set share.heartbeat.interval.ms of the group"),
    ("enable.auto.commit", "see share.acknowledgement.mode"),
    ("group.instance.id", "leave it out"),
    ("group.protocol", "leave it out"),
    ("group.remote.assignor", "leave it out"),
    ("partition.assignment.strategy", "leave it out"),
];

pub(crate) struct Settings {
    pub(crate) group_id: WireStr,
    /// What it has in common with any consumer.
    pub(crate) consumer: consumer::Settings,
    pub(crate) is_implicit: bool,
    /// `share.acquire.mode` is `record_limit`.
    pub(crate) is_strict: bool,
    pub(crate) renews: bool,
}

impl Settings {
    pub(crate) fn of(values: &Values) -> Result<Self, Error> {
        if let Some((key, mend)) = FOREIGN.iter().find(|(key, _)| values.is_given(key)) {
            return Err(values.error(key, format!("has no meaning in a share group; {mend}")));
        }
        let consumer = consumer::Settings::of(values)?;
        let missing = || values.error("group.id", "a share consumer needs one");
        Ok(Self {
            group_id: consumer.group_id.clone().ok_or_else(missing)?,
            consumer,
            is_implicit: values.text("share.acknowledgement.mode") == "implicit",
            is_strict: values.text("share.acquire.mode") == "record_limit",
            renews: values.flag("klamm.share.auto.renew"),
        })
    }
}
