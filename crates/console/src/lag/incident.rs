//! When a group's trouble is worth a message: it opens after two rounds, closes after two good ones, and has one id.

use regex::Regex;

use super::cluster::{ClusterLag, Group, Incident};
use super::pair::Status;

#[derive(Clone)]
pub(crate) struct Policy {
    pub(crate) status_min: Status,
    pub(crate) groups: Regex,
    /// 0 is never.
    pub(crate) repeat_ms: i64,
}

#[derive(Debug, PartialEq)]
pub(crate) struct Notice {
    pub(crate) id: String,
    pub(crate) group: String,
    pub(crate) since: i64,
    pub(crate) is_open: bool,
}

impl Policy {
    /// After a round. Each node of a cluster keeps the incidents; the one that `tells` now tells the open ones once more.
    pub(crate) fn follow(&self, lag: &mut ClusterLag, tells: bool) -> Vec<Notice> {
        let (now, mut incidents, mut notices) = (lag.time, std::mem::take(&mut lag.incidents), Vec::new());
        let troubled = |name: &str| {
            lag.group(name).filter(|group| group.status() >= self.status_min && self.groups.is_match(name))
        };
        for name in lag.groups.keys().filter(|name| troubled(name).is_some()) {
            incidents.entry(name.clone()).or_insert_with(|| Incident { since: now, ..Incident::default() });
        }
        incidents.retain(|name, it| {
            let mut tell = |it: &Incident, is_open| {
                notices.extend(tells.then(|| Notice {
                    id: it.id.clone(),
                    group: name.clone(),
                    since: it.since,
                    is_open,
                }))
            };
            let Some(group) = troubled(name) else {
                let is_over = std::mem::replace(&mut it.is_calm, true);
                if is_over {
                    tell(it, false);
                }
                return !is_over && !it.id.is_empty();
            };
            if it.id.is_empty() && group.seen_at > it.since {
                it.id = id_of(&lag.cluster_id, name, group);
            }
            let is_due = it.told.is_none_or(|(status, at)| {
                status < group.status() || (1..=now - at).contains(&self.repeat_ms)
            });
            if is_due && !it.id.is_empty() {
                it.told = Some((group.status(), now));
                tell(it, true);
            }
            (it.is_calm, it.told) = (false, it.told.filter(|_| tells));
            true
        });
        lag.incidents = incidents;
        notices
    }
}

/// Made of where the group stands, so that all nodes that watch one that hangs come to the same.
fn id_of(cluster_id: &str, name: &str, group: &Group) -> String {
    let first = group
        .pairs
        .iter()
        .find(|(_, pair)| pair.status() > Status::Ok)
        .map(|(at, pair)| (at, pair.last().offset));
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(format!("{cluster_id} {name} {first:?}").as_bytes()))
}
