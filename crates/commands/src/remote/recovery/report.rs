//! Describes a restore from the store.

use std::collections::BTreeMap;

use klamm_protocol::schedule::ENABLE_SETTING;
use serde_json::Value;

use super::{Job, Recovery};
use crate::remote::plan::{self, RETENTION_SETTINGS};
use crate::support::report::row;

impl Recovery {
    pub(crate) fn unfinished_topics(&self) -> Vec<String> {
        self.jobs.iter().filter(|job| !job.is_finished).map(|job| job.name.clone()).collect()
    }

    /// Returns each topic's former limits as `KEY=VALUE`, unless it had none.
    pub(crate) fn lifted_limits(&self) -> impl Iterator<Item = (String, Vec<String>)> {
        self.jobs.iter().filter_map(|job| {
            let former = &job.source.note.as_ref()?.settings;
            let lifted = RETENTION_SETTINGS
                .into_iter()
                .filter(|key| self.args.settings.iter().all(|(chosen, _)| chosen != key));
            let limits = Vec::from_iter(
                lifted.filter_map(|key| Some(format!("{key}={}", former.get(key)?.parse::<u64>().ok()?))),
            );
            (!limits.is_empty()).then(|| (job.name.clone(), limits))
        })
    }

    pub(in crate::remote) fn plan_rows(&self) -> Vec<Vec<Value>> {
        let mut rows = Vec::new();
        for job in self.jobs.iter().filter(|job| !job.is_finished) {
            for (index, plan) in job.partitions.iter().enumerate() {
                let newest = plan
                    .newest_timestamp_ms
                    .and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok())
                    .map(|time| time.to_string());
                rows.push(row![
                    job.name,
                    index,
                    plan.archived.offsets.start,
                    plan.archived.offsets.end,
                    plan.segment_count,
                    plan.size_bytes,
                    newest
                ]);
            }
        }
        rows
    }

    /// Returns what the operator should know, with the topic that each note is about.
    pub(crate) fn notes(&self) -> Vec<(&str, String)> {
        let mut notes = Vec::new();
        for job in &self.jobs {
            let unusable = job.partitions.iter().flat_map(|plan| &plan.unusable).filter(|_| !job.is_finished);
            let unusable = unusable.map(|(key, reason)| format!("{key} is left out: {reason}"));
            let texts = [describe_ownership(job)].into_iter().chain(self.describe_topic(job)).chain(unusable);
            notes.extend(texts.map(|text| (&*job.name, text)));
        }
        notes
    }

    fn describe_topic(&self, job: &Job) -> Vec<String> {
        if job.is_finished {
            return vec!["its records have been restored already".to_owned()];
        }

        let retention = |settings: &BTreeMap<String, String>| {
            RETENTION_SETTINGS
                .map(|key| format!("{key}={}", settings.get(key).map_or("-1", String::as_str)))
                .join(" and ")
        };
        let former = match &job.source.note {
            Some(note) => format!("it had {}", retention(&note.settings)),
            None => "its former settings and its number of partitions are unknown".to_owned(),
        };
        let settings = plan::settings(&job.source, BTreeMap::new(), &self.args.settings);
        let mut notes = vec![format!("it gets {}; {former}", retention(&settings))];

        if job.placeholder.is_some() {
            notes.push("it replaces the empty topic of that name".to_owned());
        }
        if settings.contains_key(ENABLE_SETTING) {
            notes.push(
                "its pending scheduled records are not in the store, so only a backup restores them"
                    .to_owned(),
            );
        }
        notes
    }
}

fn describe_ownership(job: &Job) -> String {
    let folder = &job.source.folder;
    if job.shares {
        format!(
            "it shares the objects in {folder}; the other topic's retention applies to them until that topic is deleted"
        )
    } else if job.hands_over {
        let owner = job.other_owner.as_ref().map(|id| format!(" from cluster {id}"));
        format!("it takes over the objects in {folder}{}", owner.unwrap_or_default())
    } else {
        format!(
            "it only reads the objects in {folder}, which their owner can still delete; --take-over changes that"
        )
    }
}
