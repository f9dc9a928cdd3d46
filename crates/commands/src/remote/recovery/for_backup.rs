//! Finds the store's topics that belong with a backup.
//!
//! Several folders can have one name: the topic in the backup, its replacements after earlier disasters, the copies of drills,
//! and unrelated topics.

use std::collections::BTreeSet;

use anyhow::Result;
use klamm_backup::{ArchivedTopic, Manifest, TopicBackup};
use klamm_mirror::NameFilter;
use klamm_util::ordered::CollectOrdered;

use super::Recovery;
use crate::remote::plan;
use crate::remote::sources::Source;

impl Recovery {
    /// Returns the selected topics that the source of a backup, or its replacement, had when it was lost.
    pub(crate) async fn topics_of(
        &self,
        backup: &Manifest,
        selected: &NameFilter,
    ) -> Result<Vec<ArchivedTopic>> {
        let names = self.sources.values().map(|source| &*source.folder.topic);
        let mut topics = Vec::new();
        for name in names.filter(|name| selected.contains(name)).collect_ordered::<BTreeSet<_>>() {
            for source in self.sources_for(backup, name) {
                // The backup alone is enough for a topic that has archived nothing.
                if source.has_offsets || !backup.topics.contains_key(name) {
                    topics.push(self.survey(source).await?);
                }
            }
        }
        Ok(topics)
    }

    fn sources_for(&self, backup: &Manifest, name: &str) -> Vec<&Source> {
        let candidates = self.sources.values().filter(|source| {
            *source.folder.topic == *name && !self.is_live(source) && !self.is_superseded_elsewhere(source)
        });
        let is_current =
            |source: &Source| !source.is_deleted() && source.cluster_id() == Some(&backup.summary.cluster_id);
        let current = Vec::from_iter(candidates.clone().filter(|source| is_current(source)));
        let Some(id) = backup.topic_id(name) else { return current };

        // A deleted topic's objects stay for a short time.
        let wants_deleted = current.iter().all(|source| source.handover.is_some())
            && backup.topics.get(name).is_none_or(TopicBackup::is_tiered);
        let family = candidates.filter(|source| {
            let has_replaced_it =
                source.lineage().find(id).is_some() && (is_current(source) || self.has_taken_over(source));
            (source.folder.topic_id.0 == id || has_replaced_it)
                && (!source.is_deleted()
                    || wants_deleted && (self.holds_objects(source) || source.handover.is_some()))
        });
        family
            .max_by_key(|source| (source.lineage().0.len(), source.size_bytes))
            .map_or(current, |latest| vec![latest])
    }

    async fn survey(&self, source: &Source) -> Result<ArchivedTopic> {
        let mut origins = Vec::new();
        if let Some(id) = self.existing.get(&*source.folder.topic) {
            origins.push(source);
            self.keep_origins(&mut origins, *id, &self.catalogs_of(*id).await?);
        }

        // Only a job knows what an earlier run has restored of it.
        let folder = source.folder.to_string();
        if !origins.is_empty()
            && let Some(job) = self.prepare(&folder).await?
        {
            return Ok(job.archived_topic());
        }
        let partitions = plan::partitions(&self.archive, source).await?;
        Ok(plan::archived_topic(&source.folder.topic, source, &partitions, false))
    }

    /// Tells a replacement from the copy of a drill. One that has been replaced itself is no longer anybody's heir.
    fn has_taken_over(&self, source: &Source) -> bool {
        source.handover.is_some() || self.sources.values().any(|other| other.heir() == Some(&source.folder))
    }

    fn is_superseded_elsewhere(&self, source: &Source) -> bool {
        self.is_superseded(source)
            && source.heir().map(|heir| &heir.topic_id) != self.existing.get(&*source.folder.topic)
    }
}
