//! Decides when to send a notification about an unhealthy group.
//!
//! An incident opens after two unhealthy rounds and closes after two healthy rounds. It keeps the same ID
//! throughout.
//!
//! Every node tracks incidents, but only one node, the notifier, reports those that are open. The nodes do not
//! learn of a change of notifier at the same moment, and do not know what the others have sent. They therefore
//! prefer a duplicate notification to a lost one:
//!
//! - A node closes every incident that it has reported. If another node is the notifier, it first waits until
//!   the group has caught up, because only the notifier can reopen an incident that was closed too early.
//! - A new notifier reports the open incidents, and those that closed shortly before it took over.

use regex::Regex;

use super::cluster::{ClosedIncident, ClusterLag, Group, Incident};
use super::pair::{Status, Timing};

/// How long a node remembers a closure that it left to the notifier. This covers the time that the cluster
/// needs to replace a notifier that has crashed, even if the controller crashed with it.
const HANDOVER_MS_MIN: i64 = 120_000;
/// The same limit in rounds, for monitors that poll rarely.
const HANDOVER_ROUNDS_MIN: i64 = 3;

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
    /// Updates the incidents after a round, and returns the notifications that this node should send.
    pub(crate) fn update_incidents(&self, lag: &mut ClusterLag, is_notifier: bool) -> Vec<Notification> {
        let now = lag.time;
        let mut incidents = std::mem::take(&mut lag.incidents);
        let mut unreported = std::mem::take(&mut lag.unreported_closures);
        let mut notifications = Vec::new();

        let unhealthy = |name: &str| {
            lag.group(name).filter(|group| group.status() >= self.status_min && self.groups.is_match(name))
        };
        for name in lag.groups.keys().filter(|name| unhealthy(name).is_some()) {
            incidents.entry(name.clone()).or_insert_with(|| Incident { since: now, ..Incident::default() });
        }

        incidents.retain(|name, incident| {
            incident.needs_resend |= !is_notifier;
            if let Some(group) = unhealthy(name) {
                incident.is_calm = false;
                if !incident.is_open() && group.seen_at > incident.since {
                    incident.id = incident_id(&lag.cluster_id, name, group);
                    // A late closure of the previous incident would resolve the alert for this one.
                    unreported.remove(name);
                }
                if is_notifier && incident.is_open() && self.is_due(incident, group.status(), now) {
                    incident.last_sent = Some((group.status(), now));
                    incident.needs_resend = false;
                    notifications.push(incident.notification(name, true));
                }
                return true;
            }

            // An incident is closed only after two healthy rounds in a row.
            if !incident.is_calm {
                incident.is_calm = true;
                return incident.is_open();
            }

            if incident.last_sent.is_some() {
                if !is_notifier && lag.group(name).is_some_and(|group| may_be_late(group, lag.timing)) {
                    return true;
                }
                notifications.push(incident.notification(name, false));
            } else {
                unreported
                    .insert(name.clone(), ClosedIncident { incident: incident.clone(), closed_at: now });
            }
            false
        });

        let handover_ms = HANDOVER_MS_MIN.max(lag.timing.interval_ms.saturating_mul(HANDOVER_ROUNDS_MIN));
        unreported.retain(|_, closed| now - closed.closed_at <= handover_ms);
        if is_notifier {
            notifications
                .extend(unreported.iter().map(|(name, closed)| closed.incident.notification(name, false)));
        } else {
            lag.unreported_closures = unreported;
        }
        lag.incidents = incidents;
        notifications
    }

    /// Returns whether the notifier should report an open incident in this round.
    fn is_due(&self, incident: &Incident, status: Status, now: i64) -> bool {
        let Some((sent_status, sent_at)) = incident.last_sent else { return true };
        let is_repeat_due = self.repeat_ms > 0 && now - sent_at >= self.repeat_ms;
        incident.needs_resend || status > sent_status || is_repeat_due
    }
}

impl Incident {
    fn is_open(&self) -> bool {
        !self.id.is_empty()
    }

    fn notification(&self, group: &str, is_open: bool) -> Notification {
        Notification { id: self.id.clone(), group: group.to_owned(), since: self.since, is_open }
    }
}

/// Returns whether another node, which has observed other commits, might find the group unhealthy.
fn may_be_late(group: &Group, timing: Timing) -> bool {
    group.least_lag() > 0 && group.age_ms().is_none_or(|age_ms| age_ms >= timing.grace_ms)
}

/// Derives an incident ID from the group's committed offset, so that all nodes compute the same ID for a
/// stuck group.
fn incident_id(cluster_id: &str, name: &str, group: &Group) -> String {
    let first = group
        .pairs
        .iter()
        .find(|(_, pair)| pair.status() > Status::Ok)
        .map(|(key, pair)| (key, pair.last().offset));
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(format!("{cluster_id} {name} {first:?}").as_bytes()))
}
