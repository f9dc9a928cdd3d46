//! Describes a restore from the store.

use std::collections::BTreeMap;

use anyhow::Result;
use klamm_protocol::schedule::ENABLE_SETTING;
use klamm_tiering::documents::Marker;
use serde_json::Value;

use super::{Job, Recovery};
use crate::remote::plan::{self, RETENTION_SETTINGS};
use crate::remote::store::last_seen;
use crate::support::report::{counted, row};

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
                    plan.offsets.start.0,
                    plan.offsets.end.0,
                    plan.segment_count,
                    plan.size_bytes,
                    newest
                ]);
            }
        }
        rows
    }

    /// Returns what the operator should know, with the topic that each note is about.
    pub(crate) async fn notes(&self) -> Result<Vec<(&str, String)>> {
        let mut notes = Vec::new();
        for job in &self.jobs {
            notes.push((&*job.name, self.describe_ownership(job).await?));
            notes.extend(
                [self.describe_topic(job), describe_losses(job)]
                    .concat()
                    .into_iter()
                    .map(|note| (&*job.name, note)),
            );
        }
        Ok(notes)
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

    async fn describe_ownership(&self, job: &Job) -> Result<String> {
        let folder = &job.source.folder;
        if job.shares {
            return Ok(format!(
                "it shares the objects in {folder}; the other topic's retention applies to them until that topic is deleted"
            ));
        }
        if !job.hands_over {
            return Ok(format!(
                "it only reads the objects in {folder}, which their owner can still delete; --take-over changes that"
            ));
        }

        let other_cluster =
            job.source.cluster_id().filter(|id| *id != self.standing.cluster_id || self.standing.is_copy());
        let mut text = format!("it takes over the objects in {folder}");
        if let Some(id) = other_cluster
            && let Some(marker) = self.archive.read::<Marker>(&Marker::key(id)).await?
        {
            text += &format!(" from cluster {id}, which was last seen {}", last_seen(&marker));
        }
        Ok(text)
    }
}

fn describe_losses(job: &Job) -> Vec<String> {
    let mut notes = Vec::new();
    for (index, plan) in job.partitions.iter().enumerate() {
        let holes = plan.holes.iter().map(|hole| format!("partition {index} lacks the offsets {hole}"));
        if job.is_finished {
            notes.extend(holes.map(|hole| hole + ", which were archived since"));
            continue;
        }

        notes.extend(holes);
        notes.extend(plan.unusable.iter().map(|(key, reason)| format!("{key} is left out: {reason}")));
        if let count @ 1.. = plan.open_transactions.len() {
            notes.push(format!(
                "partition {index} lacks the end of {}; such a transaction is aborted there, but may be committed in other partitions",
                counted(count, "transaction")
            ));
        }
    }
    notes
}
