//! Changes the link, the notes and the settings of a topic on the target.
//!
//! **Invariant:** every change names a link, so the controller refuses it if the topic has moved on since it was read.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use klamm_client::admin::{ConfigChange, ConfigKind, ConfigResource};
use klamm_client::{Admin, Error, TopicPartition};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::mirror_link::{LINK_SETTING, LinkState, MirrorLink, NOTES_SETTING};
use klamm_util::ordered::{CollectOrdered, singleton};
use tokio::time::Instant;

use crate::clusters::{has_code, now_ms};
use crate::layout::Topic;
use crate::notes::{Note, join};

/// The longest value of a setting.
const VALUE_BYTES_MAX: usize = i16::MAX as usize;
const LEADER_WAIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) type Changes = BTreeMap<String, ConfigChange>;

/// Returns a link to `source` that supersedes all earlier ones of both topics.
pub(crate) fn new_link(source: &Topic, source_cluster: &str, target_epoch: i64) -> MirrorLink {
    MirrorLink {
        state: LinkState::Mirroring,
        // The time keeps a topic that has been created again from getting an epoch that an old mirror still holds.
        epoch: now_ms().max(source.epoch().max(target_epoch).saturating_add(1)),
        offsets: vec![0],
        source_topic: source.id,
        source_cluster: source_cluster.to_owned(),
    }
}

/// Returns `link` in another state. With thousands of partitions the offsets do not fit, and a rewind has to search for them.
#[must_use]
pub fn in_state(link: &MirrorLink, state: LinkState, offsets: Vec<i64>) -> MirrorLink {
    let mut link = MirrorLink { state, offsets, ..link.clone() };
    if link.to_string().len() > VALUE_BYTES_MAX {
        link.offsets.clear();
    }
    link
}

/// Sets a topic's link, together with other changes.
///
/// # Errors
/// Fails if the topic's link has moved on, or a setting is invalid.
pub async fn set_link(
    target: &Admin,
    topic: &str,
    link: &MirrorLink,
    mut changes: Changes,
) -> Result<(), Error> {
    changes.insert(LINK_SETTING.to_owned(), ConfigChange::Set(link.to_string()));
    target.alter_configs(singleton((ConfigResource::new(ConfigKind::Topic, topic), changes))).await?.one()
}

/// Changes the settings of a linked topic.
pub(crate) async fn alter(target: &Admin, topic: &Topic, changes: Changes) -> Result<(), Error> {
    let link = topic.link.as_ref().expect("only linked topics are changed");
    if changes.is_empty() { Ok(()) } else { set_link(target, &topic.name, link, changes).await }
}

pub(crate) fn adding(notes: &[Note]) -> Changes {
    notes
        .first()
        .map(|_| (NOTES_SETTING.to_owned(), ConfigChange::Append(join(notes))))
        .into_iter()
        .collect_ordered()
}

pub(crate) fn removing(notes: &[Note]) -> Changes {
    notes
        .first()
        .map(|_| (NOTES_SETTING.to_owned(), ConfigChange::Subtract(join(notes))))
        .into_iter()
        .collect_ordered()
}

/// Waits until each partition's leader has applied `state`, in the given epoch. Returns the partitions whose leader has not.
pub async fn wait_for_leaders(
    target: &Admin,
    mut epochs: BTreeMap<TopicPartition, i64>,
    state: LinkState,
) -> Vec<TopicPartition> {
    let deadline = Instant::now() + LEADER_WAIT;
    loop {
        if let Ok(late) = probe_leaders(target, &epochs, state).await {
            epochs.retain(|name, _| late.contains_key(name));
        }
        if epochs.is_empty() || Instant::now() >= deadline {
            return epochs.into_keys().collect();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Sends each leader an empty append, and returns the responses of those that have not applied `state` in the given epoch.
///
/// # Errors
/// Fails if no leader can be reached.
pub async fn probe_leaders(
    target: &Admin,
    epochs: &BTreeMap<TopicPartition, i64>,
    state: LinkState,
) -> Result<BTreeMap<TopicPartition, Result<(), Error>>, Error> {
    let has_applied = |result: &Result<(), Error>| match (state, result) {
        (LinkState::Stopped, Err(error)) => has_code(error, ErrorCode::PolicyViolation),
        (LinkState::Promoted, Err(error)) => has_code(error, ErrorCode::InvalidTopicException),
        _ => result.is_ok() && !state.is_fenced(),
    };

    let probes = epochs.iter().map(|(name, epoch)| (name.clone(), (*epoch, Bytes::new()))).collect_ordered();
    let mut responses = target.append_mirrored(probes, 0).await?.0;
    responses.retain(|_, response| !has_applied(response));
    Ok(responses)
}
