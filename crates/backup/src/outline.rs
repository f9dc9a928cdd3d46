//! Finds out what the topics have lost since an earlier backup. This module is pure.
//!
//! A backup follows its source, mistakes included. Each one therefore names the last backup before such a loss.

use std::collections::BTreeMap;
use std::ops::Range;

use klamm_protocol::ids::Uuid;
use klamm_protocol::schedule::IS_SCHEDULE_SETTING;
use klamm_util::ordered::CollectOrdered;

use crate::keys::BackupId;
use crate::manifest::{Manifest, Setback, SetbackCause, TopicBackup, is_short_lived};

/// A topic whose retention is too short is emptied again and again. The largest losses and the latest one are kept.
const SETBACKS_MAX: usize = 3;

/// A backup without its objects.
#[derive(Default)]
pub(crate) struct Outline {
    id: BackupId,
    pub cluster_id: String,
    pub topics: BTreeMap<String, TopicOutline>,
    setbacks: BTreeMap<String, Vec<Setback>>,
}

pub(crate) struct TopicOutline {
    pub id: Uuid,
    pub offsets: Vec<Range<i64>>,
    retention: [u64; 2],
    /// A schedule topic deletes each record once it has delivered it.
    is_schedule: bool,
}

impl Outline {
    pub(crate) fn of(manifest: &Manifest) -> Self {
        Self {
            id: manifest.summary.id,
            cluster_id: manifest.summary.cluster_id.clone(),
            topics: manifest
                .topics
                .iter()
                .map(|(name, topic)| (name.clone(), TopicOutline::of(topic)))
                .collect_ordered(),
            setbacks: manifest.setbacks.clone(),
        }
    }

    /// Returns where the backup ends in a partition, if it has this very topic and its records are meant to last.
    pub(crate) fn end(&self, name: &str, id: Uuid, index: usize) -> Option<i64> {
        let topic = self
            .topics
            .get(name)
            .filter(|topic| topic.id == id && !topic.is_schedule && !is_short_lived(name))?;
        Some(topic.offsets.get(index).map_or(0, |offsets| offsets.end))
    }

    /// Returns what the selected topics have lost between this backup and `later`.
    pub(crate) fn compare(
        &self,
        later: &Manifest,
        is_selected: &dyn Fn(&str) -> bool,
    ) -> Vec<(String, Setback)> {
        let selected = self.topics.iter().filter(|(name, _)| is_selected(name) && !is_short_lived(name));
        Vec::from_iter(selected.filter_map(|(name, old)| {
            let (cause, offset_count) = old.loss(later.topics.get(name).map(TopicOutline::of))?;
            (offset_count > 0).then(|| (name.clone(), Setback { last_good: self.id, cause, offset_count }))
        }))
    }

    /// Forgets the losses of a topic that a restore of this backup has made good.
    pub(crate) fn note_restore(&mut self, name: &str, backup: BackupId) {
        if let Some(setbacks) = self.setbacks.get_mut(name) {
            setbacks.retain(|setback| setback.last_good != backup);
        }
    }

    /// Returns the `new` setbacks together with the earlier ones whose `backups` still exist.
    pub(crate) fn setbacks_with(
        self,
        new: Vec<(String, Setback)>,
        backups: &[BackupId],
    ) -> BTreeMap<String, Vec<Setback>> {
        let mut all = self.setbacks;
        all.retain(|_, setbacks| {
            setbacks.retain(|setback| backups.contains(&setback.last_good));
            !setbacks.is_empty()
        });

        for (name, setback) in new {
            let setbacks = all.entry(name).or_default();
            if setbacks.len() >= SETBACKS_MAX {
                let smallest = setbacks.iter().rev().min_by_key(|setback| setback.offset_count).copied();
                setbacks.retain(|setback| Some(*setback) != smallest);
            }
            setbacks.push(setback);
        }
        all
    }
}

impl TopicOutline {
    fn of(topic: &TopicBackup) -> Self {
        let expires = topic.setting("cleanup.policy") != Some("compact");
        let limit = |key| {
            topic.setting(key).filter(|_| expires).and_then(|text| text.parse().ok()).unwrap_or(u64::MAX)
        };
        Self {
            id: topic.uuid(),
            offsets: topic.partitions.iter().map(|partition| partition.start..partition.end).collect(),
            retention: ["retention.bytes", "retention.ms"].map(limit),
            is_schedule: topic.has_flag(IS_SCHEDULE_SETTING),
        }
    }

    /// Returns the cause and the size of a loss that does not look like ordinary expiry.
    fn loss(&self, later: Option<Self>) -> Option<(SetbackCause, i64)> {
        let had_count = self.offsets.iter().map(|old| old.end - old.start).fold(0, i64::saturating_add);
        let Some(later) = later.filter(|later| later.id == self.id) else {
            return Some((SetbackCause::Deleted, had_count));
        };

        let pairs = || self.offsets.iter().zip(&later.offsets);
        let kept = pairs().map(|(old, new)| (old.end.min(new.end) - old.start.max(new.start)).max(0));
        let kept_count = kept.fold(0, i64::saturating_add);
        let cause = if pairs().any(|(old, new)| new.end < old.end) {
            SetbackCause::Truncated
        } else if kept_count == 0 && !self.is_schedule {
            SetbackCause::Emptied
        } else if later.retention.iter().zip(&self.retention).any(|(new, old)| new < old) {
            SetbackCause::ShorterRetention
        } else {
            return None;
        };
        Some((cause, had_count - kept_count))
    }
}

impl Setback {
    pub(crate) fn describe(&self, topic: &str) -> String {
        let Self { last_good, cause, offset_count } = self;
        let event = match cause {
            SetbackCause::Deleted => "was deleted",
            SetbackCause::Emptied => "was emptied",
            SetbackCause::ShorterRetention => "got a shorter retention",
            SetbackCause::Truncated => "was truncated",
        };
        format!(
            "{topic} {event}, and lost {offset_count} of its offsets; if that was a mistake, restore it with --backup {last_good}"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delivered_records_of_a_schedule_topic_are_no_loss() {
        for (is_schedule, end, loss) in
            [(false, Some(3), Some((SetbackCause::Emptied, 3))), (true, None, None)]
        {
            let topic = |offsets: Range<i64>| TopicOutline {
                id: Uuid(1),
                offsets: Vec::from([offsets]),
                retention: [u64::MAX; 2],
                is_schedule,
            };
            let outline = Outline { topics: [("t".to_owned(), topic(0..3))].into(), ..Outline::default() };
            assert_eq!(outline.end("t", Uuid(1), 0), end);
            assert_eq!(topic(0..3).loss(Some(topic(6..6))), loss);
        }
    }
}
