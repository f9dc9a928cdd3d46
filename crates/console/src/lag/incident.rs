//! Decides when to send a notification about an unhealthy group.
//!
//! An incident opens after two unhealthy rounds and closes after two healthy rounds. It keeps the same id
//! throughout.

use regex::Regex;

use super::cluster::{ClusterLag, Group, Incident};
use super::pair::Status;

#[derive(Clone)]
pub(crate) struct NotificationPolicy {
    pub(crate) status_min: Status,
    pub(crate) groups: Regex,
    /// How often to repeat the notification for an open incident. 0 means never.
    pub(crate) repeat_ms: i64,
}

#[derive(Debug, PartialEq)]
pub(crate) struct Notification {
    pub(crate) id: String,
    pub(crate) group: String,
    pub(crate) since: i64,
    pub(crate) is_open: bool,
}

impl NotificationPolicy {
    /// Updates the incidents after a round, and returns the notifications to send.
    ///
    /// Every node tracks incidents, but only the node for which `is_notifier` is true sends notifications. A
    /// node that takes over this role sends the open incidents once more.
    pub(crate) fn update_incidents(&self, lag: &mut ClusterLag, is_notifier: bool) -> Vec<Notification> {
        let now = lag.time;
        let mut incidents = std::mem::take(&mut lag.incidents);
        let mut notifications = Vec::new();
        let unhealthy = |name: &str| {
            lag.group(name).filter(|group| group.status() >= self.status_min && self.groups.is_match(name))
        };
        for name in lag.groups.keys().filter(|name| unhealthy(name).is_some()) {
            incidents.entry(name.clone()).or_insert_with(|| Incident { since: now, ..Incident::default() });
        }
        incidents.retain(|name, incident| {
            let mut notify = |incident: &Incident, is_open| {
                notifications.extend(is_notifier.then(|| Notification {
                    id: incident.id.clone(),
                    group: name.clone(),
                    since: incident.since,
                    is_open,
                }))
            };
            let Some(group) = unhealthy(name) else {
                let is_over = std::mem::replace(&mut incident.is_calm, true);
                if is_over {
                    notify(incident, false);
                }
                return !is_over && !incident.id.is_empty();
            };
            if incident.id.is_empty() && group.seen_at > incident.since {
                incident.id = incident_id(&lag.cluster_id, name, group);
            }
            let is_due = incident.told.is_none_or(|(status, notified_at)| {
                status < group.status() || (1..=now - notified_at).contains(&self.repeat_ms)
            });
            if is_due && !incident.id.is_empty() {
                incident.told = Some((group.status(), now));
                notify(incident, true);
            }
            incident.is_calm = false;
            if !is_notifier {
                incident.told = None;
            }
            true
        });
        lag.incidents = incidents;
        notifications
    }
}

/// Derives an incident id from the group's committed offset, so that all nodes compute the same id for a
/// stuck group.
fn incident_id(cluster_id: &str, name: &str, group: &Group) -> String {
    let first = group
        .pairs
        .iter()
        .find(|(_, pair)| pair.status() > Status::Ok)
        .map(|(key, pair)| (key, pair.last().offset));
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(format!("{cluster_id} {name} {first:?}").as_bytes()))
}
