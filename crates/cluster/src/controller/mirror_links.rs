//! Guards the setting that makes a topic a read-only mirror.

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::mirror_link::{LINK_SETTING, LinkState, MirrorLink};
use klamm_protocol::topics::REMOTE_LOG_METADATA_TOPIC;

use super::{ApiError, Controller, is_internal};
use crate::features::KLAMM_MIRROR_LINKS;
use crate::image::ConfigResource;

impl Controller {
    /// Checks the value that a topic's link would have after a change.
    pub(super) fn check_mirror_link(
        &self,
        topic: &ConfigResource,
        value: Option<&String>,
    ) -> Result<(), ApiError> {
        let stored = self.image().config_value(topic, LINK_SETTING).and_then(|text| MirrorLink::parse(text));
        let refuse = |message: String| Err(ApiError::new(ErrorCode::PolicyViolation, message));

        match (stored, value.map(|text| MirrorLink::parse(text))) {
            (Some(stored), None) if stored.state != LinkState::Promoted => refuse(
                "The topic is a mirror. Promote it with `klamm mirror finish` or `klamm mirror failover`."
                    .to_owned(),
            ),
            (_, None) => Ok(()),
            (_, Some(None)) => refuse(format!("Only `klamm mirror` can set {LINK_SETTING}.")),
            (Some(stored), Some(Some(link))) if link.may_follow(&stored) => Ok(()),
            (Some(stored), Some(_)) => {
                refuse(format!("The topic's mirror link has changed, and is now {}.", stored.state.name()))
            }
            (None, Some(_)) if is_internal(&topic.name) || &*topic.name == REMOTE_LOG_METADATA_TOPIC => {
                refuse("An internal topic cannot be a mirror.".to_owned())
            }
            (None, Some(_)) => {
                let mut brokers = self.image().brokers().iter();
                match brokers.find(|(_, broker)| !broker.features.contains_key(KLAMM_MIRROR_LINKS)) {
                    Some((id, _)) => refuse(format!(
                        "Broker {id} cannot keep a mirror read-only, because it does not run Klamm. Replace or unregister it first."
                    )),
                    None => Ok(()),
                }
            }
        }
    }
}
